//! The manifests of the images to block, wherever they are: in any repository, kept for history, or only at the upstream.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use super::places::PlaceSearch;
use crate::documents::block::DIGESTS_MAX;
use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;
use crate::registry::image::{Descent, Manifest, Platform};
use crate::registry::oci::extract::Reference;
use crate::registry::oci::manifests;

/// How long all questions to the upstream may take together.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// The most manifests that one search looks at. With a narrowed block, more are read than blocked.
const READ_MAX: usize = 10 * DIGESTS_MAX;

/// Reads the manifests for one plan.
pub(super) struct ManifestSearch<'a> {
    node: &'a Node,
    pub(super) holders: Arc<Mutex<PlaceSearch>>,
    /// The repository whose upstream may be asked, and until when.
    upstream: Option<(RepositoryName, Instant)>,
    fetched: HashMap<Digest, Manifest>,
    /// The platforms that the indexes which were read give to their entries.
    pub(super) platforms: HashMap<Digest, String>,
    /// Why the upstream did not answer.
    pub(super) failure: Option<String>,
}

impl<'a> ManifestSearch<'a> {
    pub(super) fn new(node: &'a Node, holders: PlaceSearch, cached: Option<RepositoryName>) -> Self {
        let upstream = cached.map(|repository| (repository, Instant::now() + UPSTREAM_TIMEOUT));
        let holders = Arc::new(Mutex::new(holders));
        Self { node, holders, upstream, fetched: HashMap::new(), platforms: HashMap::new(), failure: None }
    }

    /// The digest that the upstream has for a reference; `None` if it has none, or is not asked, or fails.
    pub(super) async fn at_upstream(&mut self, reference: &Reference) -> Option<Digest> {
        if self.failure.is_some() {
            return None;
        }
        let (repository, until) = self.upstream.as_ref()?;
        let found = match timeout_at(*until, self.node.fetcher.manifest_at_upstream(repository, reference)).await {
            Ok(found) => found.map_err(|error| error.to_string()),
            Err(_) => Err("it does not answer".to_owned()),
        };
        let (digest, manifest) = match found {
            Ok(found) => found?,
            Err(reason) => {
                self.failure = Some(reason);
                return None;
            }
        };
        self.fetched.insert(digest, manifest);
        Some(digest)
    }

    /// Returns `images` and all manifests below them. With `platforms`, returns only their images, and no index.
    pub(super) async fn below(
        &mut self,
        images: &[Digest],
        platforms: &[Platform],
    ) -> Result<BTreeSet<Digest>, HttpError> {
        let mut descent = Descent::new(images.iter().copied());
        let mut found = BTreeSet::new();
        let mut perhaps_indexes: HashSet<Digest> = images.iter().copied().collect();
        while descent.added() <= READ_MAX
            && let Some(digest) = descent.next()
        {
            let index = self.read(digest, perhaps_indexes.contains(&digest)).await?;
            perhaps_indexes
                .extend(index.manifests.iter().filter(|entry| entry.is_nested_index()).map(|entry| entry.digest));
            self.platforms.extend(index.manifests.iter().filter_map(|entry| {
                Some((entry.digest, entry.platform.as_ref().filter(|platform| platform.is_real())?.to_string()))
            }));
            if platforms.is_empty() {
                descent.add(index.manifests.iter().map(|entry| entry.digest));
            } else {
                descent.add(index.entries_for(platforms).map(|entry| entry.digest));
            }
            if platforms.is_empty() || index.manifests.is_empty() {
                found.insert(digest);
            }
        }
        // More than a block can have, so that nothing is left out unnoticed.
        found.extend(descent);
        Ok(found)
    }

    /// An index; empty if the manifest is not an index, or cannot be found.
    async fn read(&mut self, digest: Digest, may_be_index: bool) -> Result<Manifest, HttpError> {
        if !self.fetched.contains_key(&digest) {
            let holders = self.holders.clone();
            match blocking_http(move || holders.lock().of(&digest)).await?.pop() {
                Some((_, record)) if record.manifests.is_empty() => {}
                Some((_, record)) => {
                    // A block must not depend on a node that is away.
                    let Ok(body) = manifests::bytes(&self.node.oci, &digest, &record).await else {
                        return Ok(Manifest::listing(&record.manifests));
                    };
                    return blocking_http(move || Ok::<_, HttpError>(Manifest::read(&body))).await;
                }
                None if may_be_index => drop(self.at_upstream(&Reference::Digest(digest)).await),
                None => {}
            }
        }
        Ok(self.fetched.get(&digest).cloned().unwrap_or_default())
    }
}
