//! Gives imported tags their places in the order of pushes, by which retention rules keep the newest.

use std::time::{Duration, SystemTime};

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;

use crate::api::transaction::{Change, OriginalPush};

/// A tag of the registry here.
#[derive(Debug, Clone)]
pub(super) struct PresentTag {
    pub(super) digest: Digest,
    /// When it was last pushed or moved.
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
    /// Whether it already points at the image.
    pub(super) fn is_again(&self) -> bool {
        self.present.as_ref().is_some_and(|present| present.digest == self.digest)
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

    /// A tag that was pushed so many seconds after the Unix epoch.
    fn tag(name: &str, pushed_s: Option<u64>, is_here: bool) -> TagPut {
        let digest = Digest::of(Algorithm::Sha256, name.as_bytes());
        let pushed = pushed_s.map(|seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        let present = is_here.then_some(PresentTag { digest, pushed });
        TagPut { tag: name.parse().unwrap(), digest, pushed, present, original: None }
    }

    #[test]
    fn a_tag_follows_those_that_an_earlier_release_has_imported_but_no_newer_push() {
        let time_ms = |others: &[TagPut], is_restore| {
            let copied = TagPut { pushed: tag("v1", Some(1), false).pushed, ..tag("v1", Some(5), true) };
            with_times(vec![copied, tag("v2", Some(2), false)], others, 0, is_restore)[0].original.unwrap().time_ms
        };
        assert_eq!(time_ms(&[], false), 5001);
        assert_eq!(time_ms(&[tag("hotfix", Some(4), true)], false), 3999);
        assert_eq!(time_ms(&[], true), 2000);
    }

    #[test]
    fn tags_without_times_are_put_in_the_order_of_their_numbers() {
        let names = ["v1.10", "latest", "v1.9", "v1.9-rc2", "v1.010", "v2"];
        let tags = with_times(names.map(|name| tag(name, None, false)).into(), &[], 0, false);
        let order = Vec::from_iter(tags.iter().map(|put| put.tag.as_str()));
        assert_eq!(order, ["latest", "v1.9-rc2", "v1.9", "v1.10", "v1.010", "v2"]);
    }
}
