//! Finds what `keep_newest` keeps, with memory for no more tags than that.

use std::collections::{BTreeMap, HashMap};

use flotilla_raft::Tag;
use flotilla_storage::Digest;

use crate::documents::retention::{CountedUnit, TagRule};

/// Orders the tags of a repository from the oldest to the newest: by time, revision and name. Several tags may move in
/// the same millisecond, as in an import, and one log entry may move several tags.
pub(super) type TagPosition = (u64, u64, Tag);

/// The newest of the tags that one rule selects.
pub(super) struct NewestTags<'a> {
    rule: &'a TagRule,
    /// If the rule counts images, this only has the newest tag of each.
    tags: BTreeMap<TagPosition, Digest>,
    /// The reverse of `tags`, if the rule counts images.
    images: HashMap<Digest, TagPosition>,
}

impl<'a> NewestTags<'a> {
    pub(super) fn new(rule: &'a TagRule) -> Self {
        Self { rule, tags: BTreeMap::new(), images: HashMap::new() }
    }

    /// Takes note of a tag. The order of the calls does not matter.
    pub(super) fn add(&mut self, position: TagPosition, digest: Digest) {
        if !self.rule.selects(&position.2) || self.images.get(&digest).is_some_and(|known| *known > position) {
            return;
        }
        if self.rule.unit == CountedUnit::Images
            && let Some(older) = self.images.insert(digest, position.clone())
        {
            self.tags.remove(&older);
        }
        self.tags.insert(position, digest);
        if self.tags.len() > self.rule.newest
            && let Some((_, displaced)) = self.tags.pop_first()
        {
            self.images.remove(&displaced);
        }
    }

    /// Whether the rule keeps a tag, which may have been pushed after the others were added.
    pub(super) fn includes(&self, position: &TagPosition, digest: &Digest) -> bool {
        let has_room = self.tags.len() < self.rule.newest;
        let is_new_enough = self.tags.first_key_value().is_some_and(|(oldest, _)| position >= oldest);
        self.rule.selects(&position.2) && (has_room || is_new_enough || self.images.contains_key(digest))
    }
}
