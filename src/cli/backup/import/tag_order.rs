//! Gives imported tags their places in the order of pushes, by which retention rules keep the newest.
//!
//! From level 10 on, each tag carries its original time. Below that, tags are changed in the order in which they were
//! pushed, and newer ones are put again.

use std::time::{Duration, SystemTime};

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;

use crate::api::transaction::{Change, OriginalPush};

/// A tag of the registry here.
#[derive(Debug, Clone)]
pub(super) struct PresentTag {
    pub(super) digest: Digest,
    /// The revision at which it last moved.
    pub(super) revision: u64,
    /// Its place among the tags that have the same time.
    pub(super) rank: u64,
    /// When it was last pushed or moved. Releases before 0.12 do not say it.
    pub(super) pushed: Option<SystemTime>,
}

/// A tag that will be put.
#[derive(Debug)]
pub(super) struct TagPut {
    pub(super) tag: Tag,
    pub(super) digest: Digest,
    /// When it was pushed, here or where the images come from.
    pub(super) pushed: Option<SystemTime>,
    pub(super) present: Option<PresentTag>,
    pub(super) original: Option<OriginalPush>,
}

impl TagPut {
    /// Whether it already points at the image, and only has to stay newer than others.
    pub(super) fn is_again(&self) -> bool {
        self.present.as_ref().is_some_and(|present| present.digest == self.digest)
    }

    /// Its place among tags that are put by the same log entry, and so have the same time.
    pub(super) fn place(&self) -> (u64, &Tag) {
        let rank = match &self.present {
            Some(present) if self.is_again() => present.rank,
            _ => u64::MAX,
        };
        (rank, &self.tag)
    }

    pub(super) fn change(&self, repository: &RepositoryName) -> Change {
        let current = self.present.as_ref().map(|present| present.digest);
        Change {
            repository: repository.clone().into(),
            tag: self.tag.clone().into(),
            digest: Some(self.digest.to_string()),
            if_match: current.map(|current| format!("\"{current}\"")),
            if_none_match: current.is_none().then(|| "*".into()),
            original: self.original,
        }
    }
}

/// The `imported` tags of a repository that have to be put, with their times. Those without one get `made_ms`. `others`
/// are the tags that only the registry has.
pub(super) fn with_times(mut imported: Vec<TagPut>, others: &[TagPut], made_ms: u64, is_restore: bool) -> Vec<TagPut> {
    if imported.iter().all(|put| put.pushed.is_some()) {
        imported.sort_by_key(|put| put.pushed);
    } else {
        imported.sort_by_cached_key(|put| by_number(put.tag.as_str()));
    }
    let time_here = |put: &TagPut| if put.is_again() { put.present.as_ref()?.pushed } else { None };
    // Earlier releases and other tools gave tags the time of their copy. What was pushed after those must still follow them.
    let has_times = is_restore || imported.iter().any(|put| put.pushed.is_some() && time_here(put) == put.pushed);
    let mut own_pushes = Vec::from_iter(others.iter().filter_map(|put| put.pushed));
    own_pushes.sort();

    let tick = Duration::from_millis(1);
    let mut copied = None;
    for (rank, put) in (1..).zip(&mut imported) {
        copied = copied.max(time_here(put));
        let mut time = put.pushed.unwrap_or(SystemTime::UNIX_EPOCH + Duration::from_millis(made_ms));
        if !has_times && let Some(copied) = copied {
            let next_push = own_pushes.get(own_pushes.partition_point(|pushed| *pushed <= time));
            time = time.max(next_push.map_or(copied + tick, |next| (copied + tick).min(*next - tick)));
        }
        let time_ms = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        put.original = Some(OriginalPush { time_ms, rank });
    }
    imported.retain(|put| !put.is_again());
    imported
}

/// The tags of a repository that have to be put, from the oldest to the newest. `tags` are all that it has or will have;
/// those with the same time are in order.
pub(super) fn in_order(mut tags: Vec<TagPut>) -> Vec<TagPut> {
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
pub(super) fn shares_entry(previous: &TagPut, next: &TagPut) -> bool {
    next.original.is_some() || previous.place() < next.place()
}

/// Sorts 1.9.0 before 1.10.0, and 2.0-rc1 before 2.0.
pub(super) fn by_number(tag: &str) -> Vec<u8> {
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
        let present = revision.map(|revision| PresentTag { digest, revision, rank: revision, pushed });
        TagPut { tag: name.parse().unwrap(), digest, pushed, present, original: None }
    }

    /// The names of the tags that are put, with a `|` between log entries.
    fn entries(tags: Vec<TagPut>) -> String {
        let names = |puts: &[TagPut]| puts.iter().map(|put| put.tag.to_string()).collect::<Vec<_>>().join(" ");
        in_order(tags).chunk_by(shares_entry).map(names).collect::<Vec<_>>().join(" | ")
    }

    #[test]
    fn a_tag_follows_those_that_an_earlier_release_has_imported_but_no_newer_push() {
        let time_ms = |others: &[TagPut], is_restore| {
            let copied = TagPut { pushed: tag("v1", Some(1), None).pushed, ..tag("v1", Some(5), Some(9)) };
            with_times(vec![copied, tag("v2", Some(2), None)], others, 0, is_restore)[0].original.unwrap().time_ms
        };
        assert_eq!(time_ms(&[], false), 5001);
        assert_eq!(time_ms(&[tag("hotfix", Some(4), Some(8))], false), 3999);
        assert_eq!(time_ms(&[], true), 2000);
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
