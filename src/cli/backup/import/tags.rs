//! Changes the tags of an import.
//!
//! Retention rules keep the newest tags of a repository, so its tags are changed in the order in which they were pushed.
//! Tags that were pushed later than those are put again, so that they remain the newest.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use reqwest::Method;

use super::options::Import;
use super::provider::Provider;
use crate::api::images::ListedContent;
use crate::api::images::TagOfImage;
use crate::api::tags::TagHistory;
use crate::api::transaction::{Change, Transaction};
use crate::cache::follows_upstream;
use crate::cli::api::{self, Failure};
use crate::cli::backup::inventory::ImageKey;
use crate::cli::backup::layout::{Descriptor, Destination, EXPORTS, Index, PUSHED, REVISION};
use crate::cli::backup::listing::list_images;
use crate::cli::backup::store::Archive;
use crate::cli::output::{complain, say};
use crate::http::DOCKER_CONTENT_DIGEST;
use crate::registry::oci::restore::Restore;

const TRANSACTIONS: &str = "/api/v1/transactions";

/// How many tags are changed together, in one log entry.
const TOGETHER: usize = 500;

/// The registry only records that a tag was put again if the last time was at least this long ago.
const AGAIN: Duration = Duration::from_secs(60);

/// The registry compares the times of tags in milliseconds.
const TICK: Duration = Duration::from_millis(2);

/// The tags that were changed, and the reason for each that was not.
#[derive(Default)]
pub(super) struct Changed {
    pub(super) count: usize,
    pub(super) conflicts: Vec<String>,
}

/// A tag of the registry here.
#[derive(Debug, Clone)]
struct PresentTag {
    digest: Digest,
    /// The revision at which it last moved.
    revision: u64,
    /// When it was last pushed or moved. Releases before 0.12 do not say it.
    pushed: Option<SystemTime>,
}

/// A tag that will be put.
#[derive(Debug)]
struct TagPut {
    tag: Tag,
    digest: Digest,
    /// When it was pushed, here or where the images come from.
    pushed: Option<SystemTime>,
    present: Option<PresentTag>,
}

impl TagPut {
    /// Whether it already points at the image, and only has to stay newer than others.
    fn is_again(&self) -> bool {
        self.present.as_ref().is_some_and(|present| present.digest == self.digest)
    }

    /// Its place among tags that are put by the same log entry, and so have the same time.
    fn place(&self) -> (u64, &Tag) {
        let revision = match &self.present {
            Some(present) if self.is_again() => present.revision,
            _ => u64::MAX,
        };
        (revision, &self.tag)
    }

    fn change(&self, repository: &RepositoryName) -> Change {
        let current = self.present.as_ref().map(|present| present.digest);
        Change {
            repository: repository.clone().into(),
            tag: self.tag.clone().into(),
            digest: Some(self.digest.to_string()),
            if_match: current.map(|current| format!("\"{current}\"")),
            if_none_match: current.is_none().then(|| "*".into()),
        }
    }
}

impl Import {
    /// Changes the tags of complete images. If an export is restored, `fetched` has the manifests that came from an upstream.
    pub(super) async fn change_tags(
        &self,
        provider: &Provider,
        images: Vec<(Destination, Descriptor)>,
        fetched: Option<HashSet<ImageKey>>,
    ) -> anyhow::Result<Changed> {
        let mut present = self.present_tags().await?;
        let mut puts = BTreeMap::<_, Vec<TagPut>>::new();
        let mut changed = Changed::default();
        let mut earlier = None;
        for (Destination { repository, tag }, image) in images {
            let Some(tag) = tag else { continue };
            let here = present.get_mut(&repository).and_then(|tags| tags.remove(&tag));
            let pushed = image.annotations.get(PUSHED).and_then(|time| humantime::parse_rfc3339(time).ok());
            let mut put = TagPut { tag, digest: image.digest, pushed, present: here };
            if let Some(current) = put.present.clone().filter(|current| current.digest != put.digest) {
                let reason = match self.overwrite || self.keep_tags {
                    true => None,
                    false => self.conflict(provider, &mut earlier, &repository, &put, &current.digest).await?,
                };
                if self.keep_tags || reason.is_some() {
                    put.digest = current.digest;
                    put.pushed = current.pushed;
                }
                let key = (repository.clone(), current.digest);
                let is_fetched = fetched.as_ref().is_some_and(|fetched| fetched.contains(&key));
                if reason.is_some() && !(is_fetched && self.has_followed_upstream(&repository, &put.tag).await?) {
                    changed.conflicts.extend(reason);
                }
            }
            puts.entry(repository).or_default().push(put);
        }

        let in_order = puts.into_iter().map(|(repository, mut puts)| {
            let others = present.remove(&repository).unwrap_or_default().into_iter();
            let mut others: Vec<_> = others
                .map(|(tag, here)| TagPut { tag, digest: here.digest, pushed: here.pushed, present: Some(here) })
                .collect();
            others.sort_by(|one, other| one.place().cmp(&other.place()));
            puts.extend(others);
            (repository, in_order(puts))
        });
        let mut is_guessed = false;
        let in_order: Vec<(RepositoryName, Vec<TagPut>)> = in_order
            .inspect(|(_, puts)| is_guessed |= puts.len() > 1 && puts.iter().any(|put| put.pushed.is_none()))
            .collect();
        if is_guessed {
            complain(
                "warning: the source does not say when its tags were pushed, so higher numbers count as newer. If you use \
                 keep_newest, check `flotilla retention plan`",
            );
        }
        if self.dry_run {
            for (repository, puts) in &in_order {
                for TagPut { tag, digest, .. } in puts.iter().filter(|put| !put.is_again()) {
                    say(format_args!("{repository}:{tag} would point at {digest}"));
                    changed.count += 1;
                }
            }
            return Ok(changed);
        }
        let cached = fetched.map(|fetched| fetched.into_iter().map(|(repository, _)| repository).collect());
        self.put_all(in_order, cached, &mut changed).await?;
        Ok(changed)
    }

    /// Whether the cache moved a tag last. If an earlier import did, nothing else will bring it up to date.
    async fn has_followed_upstream(&self, repository: &RepositoryName, tag: &Tag) -> anyhow::Result<bool> {
        let path = format!("/api/v1/repositories/{repository}/tags/{tag}/history");
        let (versions, _) = self.node.get::<TagHistory>(&path).await?;
        Ok(versions.history.first().is_some_and(|version| follows_upstream(&version.actor)))
    }

    async fn present_tags(&self) -> anyhow::Result<HashMap<RepositoryName, HashMap<Tag, PresentTag>>> {
        let mut present = HashMap::<_, HashMap<_, _>>::new();
        let pattern = self.into.as_ref().map_or(self.repository.as_str(), RepositoryName::as_str);
        list_images(&self.node, None, pattern, ListedContent::Tags, async |page| {
            for TagOfImage { repository, tag, digest, revision, pushed } in page.tags {
                let pushed = pushed.and_then(|time| humantime::parse_rfc3339(&time).ok());
                present.entry(repository).or_default().insert(tag, PresentTag { digest, revision, pushed });
            }
            Ok(())
        })
        .await?;
        Ok(present)
    }

    /// Why a tag that points at another image must not be changed.
    async fn conflict(
        &self,
        provider: &Provider,
        earlier: &mut Option<HashSet<(String, Digest)>>,
        repository: &RepositoryName,
        TagPut { tag, digest, .. }: &TagPut,
        current: &Digest,
    ) -> anyhow::Result<Option<String>> {
        let name = format!("{repository}:{tag}");
        match provider {
            Provider::Archive(archive, _) => {
                let earlier = match earlier {
                    Some(earlier) => earlier,
                    None => earlier.insert(self.earlier(archive).await?),
                };
                let is_known = earlier.contains(&(name.clone(), *current));
                Ok((!is_known).then(|| format!("{name} points at {current}, which no export in this archive contains")))
            }
            // If it has the image, the tag was moved there and not here.
            Provider::Registry(other) => Ok(match other.has(repository, current).await {
                Ok(true) if self.has_left(repository, tag, digest).await? => {
                    Some(format!("{name} would return to an earlier image"))
                }
                Ok(true) => None,
                Ok(false) => Some(format!("{name} points at {current}, which {other} does not have")),
                Err(error) => {
                    Some(format!("{name} points at {current}, and it is unknown whether {other} has it: {error:#}"))
                }
            }),
        }
    }

    /// Whether a tag pointed at a manifest before.
    async fn has_left(&self, repository: &RepositoryName, tag: &Tag, digest: &Digest) -> anyhow::Result<bool> {
        let path = format!("/api/v1/repositories/{repository}/tags/{tag}/history");
        let (TagHistory { history }, _) = api::with_retries(async || self.node.page(&path).await).await?;
        let digest = digest.to_string();
        Ok(history.iter().any(|version| version.digest.as_ref() == Some(&digest)))
    }

    /// The images of all exports in the archive up to the chosen one, by name.
    async fn earlier(&self, archive: &Archive) -> anyhow::Result<HashSet<(String, Digest)>> {
        let mut earlier = HashSet::new();
        for export in archive.list(EXPORTS).await? {
            let index: Index = archive.get(export.location.as_ref()).await?;
            let revision = index.annotations.get(REVISION).and_then(|revision| revision.parse().ok());
            if self.revision.is_some_and(|chosen| revision.is_none_or(|revision: u64| revision > chosen)) {
                continue;
            }
            for image in index.manifests {
                if let Ok(Destination { repository, tag: Some(tag) }) = self.reference(&image) {
                    earlier.insert((format!("{repository}:{tag}"), image.digest));
                }
            }
        }
        Ok(earlier)
    }

    /// Puts the tags of each repository in order. Different repositories share log entries. If an export is restored, `cached`
    /// has the repositories with images of an upstream.
    async fn put_all(
        &self,
        puts: Vec<(RepositoryName, Vec<TagPut>)>,
        cached: Option<HashSet<RepositoryName>>,
        changed: &mut Changed,
    ) -> anyhow::Result<()> {
        let again = puts.iter().flat_map(|(_, puts)| puts).filter(|put| put.is_again());
        let newest = again.filter_map(|put| put.present.as_ref()?.pushed).max();
        let pause = newest.map_or(Duration::ZERO, |newest| AGAIN.saturating_sub(newest.elapsed().unwrap_or_default()));
        if !pause.is_zero() {
            complain(format_args!(
                "waiting for {} s, so that tags that were pushed a moment ago remain the newest",
                pause.as_secs() + 1
            ));
            tokio::time::sleep(pause + TICK).await;
        }
        let mut steps: Vec<_> = puts.iter().map(|(name, puts)| (name, puts.chunk_by(shares_entry))).collect();
        loop {
            let step = steps.iter_mut().filter_map(|(name, steps)| Some((*name, steps.next()?)));
            let step: Vec<_> = step.flat_map(|(name, puts)| puts.iter().map(move |put| (name, put))).collect();
            if step.is_empty() {
                return Ok(());
            }
            let (fetched, pushed): (Vec<_>, Vec<_>) =
                step.into_iter().partition(|(name, _)| cached.as_ref().is_some_and(|cached| cached.contains(*name)));
            for (step, is_fetched) in [(pushed, false), (fetched, true)] {
                let restore = Restore { is_fetched, is_partial: false };
                let path = if cached.is_some() { restore.added_to(TRANSACTIONS) } else { TRANSACTIONS.to_owned() };
                for together in step.chunks(TOGETHER) {
                    if together.iter().any(|(_, put)| put.is_again()) {
                        tokio::time::sleep(TICK).await;
                    }
                    self.put(&path, together, changed).await?;
                }
            }
        }
    }

    /// Puts tags in one log entry, or in several if some are refused.
    async fn put(&self, path: &str, puts: &[(&RepositoryName, &TagPut)], changed: &mut Changed) -> anyhow::Result<()> {
        let mut batches = vec![puts];
        while let Some(batch) = batches.pop() {
            let changes = batch.iter().map(|(repository, put)| put.change(repository)).collect();
            let body = Transaction { changes, dry_run: false };
            let refusal = api::with_retries(async || {
                let post = self.node.open(Method::POST, path, |request| request.json(&body));
                match api::succeeded(post.await.map_err(Failure::Temporary)?).await {
                    Ok(_) => Ok(None),
                    Err(Failure::Final(reason)) => Ok(Some(reason)),
                    Err(temporary) => Err(temporary),
                }
            })
            .await
            .context("cannot change tags: run the import again")?;
            match (refusal, batch) {
                (None, _) => changed.count += batch.iter().filter(|(_, put)| !put.is_again()).count(),
                // Somebody else moved or deleted it.
                (Some(_), [(_, put)]) if put.is_again() => {}
                (Some(reason), [(repository, TagPut { tag, digest, .. })]) => {
                    // The answer to an earlier attempt may have been lost.
                    let path = format!("/v2/{repository}/manifests/{tag}");
                    let now = self.node.open(Method::HEAD, &path, |request| request).await?;
                    match now.headers().get(DOCKER_CONTENT_DIGEST.as_str()).and_then(|now| now.to_str().ok()) {
                        Some(now) if now == digest.to_string() => changed.count += 1,
                        _ => changed.conflicts.push(format!("{repository}:{tag}: {reason:#}")),
                    }
                }
                // A refused tag must not keep the others from being changed.
                (Some(_), _) => {
                    let (first, second) = batch.split_at(batch.len() / 2);
                    batches.extend([second, first]);
                }
            }
        }
        Ok(())
    }
}

/// The tags of a repository that have to be put, from the oldest to the newest. `tags` are all that it has or will have;
/// those with the same time are in order.
fn in_order(mut tags: Vec<TagPut>) -> Vec<TagPut> {
    let is_dated = |tags: &[TagPut]| tags.iter().all(|put| put.pushed.is_some());
    if !is_dated(&tags) {
        // Nobody knows which of the others are newer.
        tags.retain(|put| !put.is_again());
    }
    match is_dated(&tags) {
        true => tags.sort_by_key(|put| put.pushed),
        false => tags.sort_by_cached_key(|put| by_number(put.tag.as_str())),
    }
    let first = tags.iter().position(|put| !put.is_again()).unwrap_or(tags.len());
    tags.split_off(first)
}

/// Whether a tag can be put by the same log entry as the previous one, and still counts as newer.
fn shares_entry(previous: &TagPut, next: &TagPut) -> bool {
    previous.place() < next.place()
}

/// Sorts 1.9.0 before 1.10.0, and 2.0-rc1 before 2.0.
fn by_number(tag: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(2 * tag.len());
    for part in tag.as_bytes().chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit()) {
        if part[0].is_ascii_digit() {
            let zeros = part.iter().take_while(|digit| **digit == b'0').count();
            // A longer number is larger. Tags have at most 128 characters.
            key.extend([b'0', (part.len() - zeros) as u8]);
            key.extend(&part[zeros..]);
        } else {
            key.extend(part);
        }
    }
    // After `-`, and before any longer version.
    key.push(b'.');
    key
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;

    /// A tag that was pushed so many seconds after the Unix epoch. `revision` is the one of a tag that is here.
    fn tag(name: &str, pushed_s: Option<u64>, revision: Option<u64>) -> TagPut {
        let digest = Digest::of(Algorithm::Sha256, name.as_bytes());
        let pushed = pushed_s.map(|seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        let present = revision.map(|revision| PresentTag { digest, revision, pushed });
        TagPut { tag: name.parse().unwrap(), digest, pushed, present }
    }

    /// The names of the tags that are put, with a `|` between log entries.
    fn entries(tags: Vec<TagPut>) -> String {
        let names = |puts: &[TagPut]| puts.iter().map(|put| put.tag.to_string()).collect::<Vec<_>>().join(" ");
        in_order(tags).chunk_by(shares_entry).map(names).collect::<Vec<_>>().join(" | ")
    }

    #[test]
    fn tags_share_a_log_entry_if_their_names_are_in_order() {
        let pushed = [("1.9.0", 2), ("1.11.0", 4), ("1.8.0", 1), ("1.10.0", 3), ("1.12.0", 5)];
        let tags = pushed.map(|(name, pushed_s)| tag(name, Some(pushed_s), None));
        assert_eq!(entries(tags.into()), "1.8.0 1.9.0 | 1.10.0 1.11.0 1.12.0");
    }

    #[test]
    fn tags_without_times_are_put_in_the_order_of_their_numbers() {
        let names = ["v1.10", "latest", "v1.9", "v1.9-rc2", "v1.010", "v2"];
        let tags = names.map(|name| tag(name, None, None)).into_iter().chain([tag("local", Some(9), Some(7))]);
        assert_eq!(entries(tags.collect()), "latest v1.9-rc2 | v1.9 | v1.10 | v1.010 v2");
    }

    #[test]
    fn what_was_pushed_after_a_restored_tag_is_put_again() {
        let tags = |restored_s| {
            let here = [("1.8.0", 1, 3), ("1.10.0", 3, 9), ("1.11.0", 4, 10), ("refreshed", 5, 4)];
            let here = here.map(|(name, pushed_s, revision)| tag(name, Some(pushed_s), Some(revision)));
            here.into_iter().chain([tag("1.9.0", Some(restored_s), None)]).collect()
        };
        assert_eq!(entries(tags(2)), "1.9.0 | 1.10.0 1.11.0 | refreshed");
        assert_eq!(entries(tags(6)), "1.9.0");
        assert_eq!(entries(vec![tag("here", Some(1), Some(1))]), "");
    }
}
