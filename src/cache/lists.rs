//! The tags and referrers that an upstream lists. Each node asks for them itself, and remembers them for `fresh_for`.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Instant;

use flotilla_raft::{RepositoryName, Tag, paging};
use flotilla_storage::{Algorithm, Digest, StorageError};
use futures::future::join_all;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;

use super::single_flight::RunningOnce;
use super::{BEGINS_WITHIN, COMPARED_WITHIN, Cached, Fetcher, RETRY_EVERY};
use crate::cache::client::{Fault, Paged, RemoteError};
use crate::registry::view::Repository;

/// The most tags of a repository, and the most referrers of a manifest. Longer lists are partial.
const TAGS_MAX: usize = 100_000;
const REFERRERS_MAX: usize = 1000;

/// How many stored tags are read at a time.
const STORED_PAGE: usize = 500;

/// How many referrers are fetched at a time.
const FETCHED_AT_ONCE: usize = 4;

/// How many names all remembered lists have together, and as how many names a list itself counts.
const REMEMBERED_MAX: u64 = 500_000;
const LIST_WEIGHT: u64 = 10;

/// The most lists that are read at a time.
const READ_MAX: usize = 400;

/// The tags of a repository, or the digests that refer to a manifest. Nodes send this to each other.
#[derive(Serialize, Deserialize)]
pub(super) struct UpstreamList {
    /// In byte order, once the list is remembered.
    pub(super) names: Vec<String>,
    /// Why there may be more.
    pub(super) error: Option<RemoteError>,
    /// The tags that clients do not get, once one has asked.
    #[serde(skip)]
    pub(super) withheld: OnceCell<Arc<HashSet<String>>>,
}

impl UpstreamList {
    /// Up to `limit` tags after `after`, with those that were pushed here. If the list is partial, all stored tags are added,
    /// and the result is `None` if no tag is known. Does blocking I/O.
    pub(super) fn page(
        &self,
        stored: &Repository,
        withheld: &HashSet<String>,
        after: Option<&str>,
        limit: usize,
        is_pushed: impl Fn(&Tag) -> Result<bool, StorageError>,
    ) -> Result<Option<Vec<String>>, StorageError> {
        if self.error.is_some() && self.names.is_empty() && stored.tags(None, 1)?.is_empty() {
            return Ok(None);
        }
        let first = self.names.partition_point(|name| Some(name.as_str()) <= after);
        let mut page = BTreeSet::from_iter(
            self.names[first..].iter().filter(|name| !withheld.contains(*name)).take(limit).cloned(),
        );
        for tag in paging::rows(|last: Option<&Tag>| stored.tags(last.map(Tag::as_str).or(after), STORED_PAGE)) {
            let tag = tag?;
            if page.len() >= limit && page.last().is_none_or(|last| last.as_str() < tag.as_str()) {
                break;
            }
            if self.error.is_some() || is_pushed(&tag)? {
                page.insert(tag.into());
            }
            if page.len() > limit {
                page.pop_last();
            }
        }
        Ok(Some(page.into_iter().collect()))
    }

    fn is_of_node(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error.fault() == Fault::Node)
    }
}

type Dated = (Instant, Arc<UpstreamList>);

/// The lists that are remembered, and those that are being read.
pub(super) struct Lists {
    known: Cache<(RepositoryName, Option<Digest>), Dated, ByNames>,
    read: RunningOnce<Arc<UpstreamList>>,
}

impl Default for Lists {
    fn default() -> Self {
        // With few expected items, the cache has one shard, in which the longest list fits.
        Self { known: Cache::with_weighter(16, REMEMBERED_MAX, ByNames), read: RunningOnce::up_to(READ_MAX) }
    }
}

#[derive(Clone)]
struct ByNames;

impl<K> Weighter<K, Dated> for ByNames {
    fn weight(&self, _: &K, (_, list): &Dated) -> u64 {
        LIST_WEIGHT + list.names.len() as u64
    }
}

impl Fetcher {
    /// The referrers of `subject`, which are in the repository afterwards; without one, the tags.
    pub(super) async fn list(&self, cached: &Cached, subject: Option<Digest>) -> Arc<UpstreamList> {
        let lists = &self.0.lists;
        let fresh_for = cached.upstream.fresh_for;
        let lasts = |list: &UpstreamList| if list.error.is_none() { fresh_for } else { fresh_for.min(RETRY_EVERY) };
        let known = match lists.known.get(&(cached.repository.clone(), subject)) {
            Some((at, list)) if at.elapsed() < lasts(&list) => return list,
            known => known.map(|(_, list)| list),
        };
        let fetcher = self.clone();
        let of = cached.clone();
        let before = known.clone();
        let read =
            lists.read.start(cached, &name(subject), async move { Ok(fetcher.refresh(&of, subject, before).await) });
        let limit = if known.is_some() { COMPARED_WITHIN } else { BEGINS_WITHIN };
        let read = tokio::time::timeout(limit, read).await.unwrap_or_else(|_| Err(cached.late()));
        read.unwrap_or_else(|error| {
            Arc::new(UpstreamList {
                names: known.map(|list| list.names.clone()).unwrap_or_default(),
                error: Some(error),
                withheld: OnceCell::new(),
            })
        })
    }

    /// Forgets the referrers of a manifest, so that the upstream is asked for them again.
    pub(super) fn forget_referrers(&self, cached: &Cached, subject: Digest) {
        self.0.lists.known.remove(&(cached.repository.clone(), Some(subject)));
    }

    async fn refresh(
        &self,
        cached: &Cached,
        subject: Option<Digest>,
        before: Option<Arc<UpstreamList>>,
    ) -> Arc<UpstreamList> {
        let mut list = self.list_at_any_node(cached, subject).await;
        if subject.is_some() {
            list.error = self.fetch_referrers(cached, &list.names).await.err().or(list.error);
        } else if let Some(before) = before
            && list.error.as_ref().is_some_and(|error| !error.is_missing())
        {
            // Otherwise, whoever chooses the newest version would return to an older one.
            list.names.extend_from_slice(&before.names);
        }
        list.names.sort();
        list.names.dedup();
        list.names.truncate(TAGS_MAX);
        let list = Arc::new(list);
        self.0.lists.known.insert((cached.repository.clone(), subject), (Instant::now(), list.clone()));
        list
    }

    async fn list_at_any_node(&self, cached: &Cached, subject: Option<Digest>) -> UpstreamList {
        let own = self.list_at_upstream(cached, subject).await;
        if own.is_of_node() {
            let order = Digest::of(Algorithm::Sha256, format!("{}:{}", cached.repository, name(subject)).as_bytes());
            for peer in self.nodes_for(order.as_bytes()).into_iter().flatten() {
                let answer = self.0.blobs.peers().upstream_list::<UpstreamList>(&peer, &cached.repository, subject);
                if let Ok(list) = self.through(&peer, answer).await
                    && !list.is_of_node()
                {
                    return list;
                }
            }
        }
        own
    }

    /// Asks the upstream from this node.
    pub(super) async fn list_at_upstream(&self, cached: &Cached, subject: Option<Digest>) -> UpstreamList {
        let mut tags = Paged::up_to(TAGS_MAX);
        let mut referrers = Paged::up_to(REFERRERS_MAX);
        let listed = match (self.remote(cached), subject) {
            (Ok(remote), Some(subject)) => remote.referrers(&subject, |_| None, &mut referrers).await,
            (Ok(remote), None) => remote.tags(false, &mut tags).await,
            (Err(error), _) => Err(error),
        };
        let tags = tags.items.into_iter().filter(|tag| tag.parse::<Tag>().is_ok());
        let names = tags.chain(referrers.items.iter().map(|referrer| referrer.digest.to_string())).collect();
        UpstreamList { names, error: listed.err(), withheld: OnceCell::new() }
    }

    async fn fetch_referrers(&self, cached: &Cached, digests: &[String]) -> Result<(), RemoteError> {
        let mut result = Ok(());
        for some in digests.chunks(FETCHED_AT_ONCE) {
            for fetched in join_all(some.iter().map(|digest| self.keep_manifest(cached, digest))).await {
                match fetched {
                    Err(error) if error.fault() == Fault::Item => result = Err(error),
                    fetched => fetched?,
                }
            }
        }
        result
    }
}

/// Tells the lists of a repository apart.
fn name(subject: Option<Digest>) -> String {
    subject.map_or("tags".to_owned(), |subject| format!("referrers/{subject}"))
}
