//! What takes the space of some repositories: tagged images, untagged ones, deleted ones, or pushes that did not finish.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};

use flotilla_storage::{Digest, Keyspace, StorageError};

use super::{Registry, digest_after};
use crate::names::RepositoryName;
use crate::records::{FormerManifest, LinkRecord, ManifestRecord, RepositoryRecord};
use crate::rules::Rules;
use crate::state_machine::keys;

/// The size of some content in bytes, by why it is stored. What several images need counts once, for the first reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Space {
    /// Images with a tag, with their platforms and attachments.
    pub tagged_bytes: u64,
    /// All other images that can be pulled.
    pub untagged_bytes: u64,
    /// Blobs that were pushed without a manifest.
    pub unfinished_bytes: u64,
    /// Deleted images.
    pub deleted_bytes: u64,
}

/// The space of some repositories.
#[derive(Debug, Clone, Default)]
pub struct PathSpace {
    /// What they hold together.
    pub total: Space,
    /// What each of them holds, by name.
    pub repositories: Vec<(RepositoryName, Space)>,
    /// When the last of the deleted images leaves the disks, in milliseconds since the Unix epoch.
    pub deleted_until_ms: Option<u64>,
    /// False if there was too much to read. The sizes are then too small.
    pub is_complete: bool,
}

/// Why a digest is stored. The first reason that applies counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Tagged,
    Untagged,
    Unfinished,
    Deleted,
}

/// Stands for a digest, in an eighth of its memory.
type DigestId = u64;

/// The reason and the size of each digest.
#[derive(Default)]
struct Contents(HashMap<DigestId, (Reason, u64)>);

/// What the walk needs to know about a manifest.
struct ManifestLinks {
    size: u64,
    blobs: Vec<DigestId>,
    children: Vec<DigestId>,
}

/// Reads repositories until it has read too many rows.
struct SpaceWalk<'a> {
    registry: &'a Registry,
    rules: &'a Rules,
    ids: RandomState,
    rows_left: usize,
    deleted_until_ms: Option<u64>,
}

impl Space {
    /// The size of everything but deleted images, in bytes.
    pub fn present_bytes(&self) -> u64 {
        self.tagged_bytes.saturating_add(self.untagged_bytes).saturating_add(self.unfinished_bytes)
    }
}

impl Registry {
    /// The repositories that have this name or lie below it, and hold anything, if only deleted images. Walks them.
    pub fn holders_in(&self, path: &RepositoryName) -> Result<BTreeSet<RepositoryName>, StorageError> {
        let mut found = BTreeSet::new();
        for key_of in [keys::repository_named, keys::deleted_size] {
            if self.stored(&key_of(path.as_str()))?.is_some() {
                found.insert(path.clone());
            }
            self.each_row(&key_of(&format!("{path}/")), |key, _| {
                if !key.ends_with(b"/**") {
                    found.insert(keys::text_after(key, key_of("").len())?);
                }
                Ok(())
            })?;
        }
        Ok(found)
    }

    /// What a repository holds without deleted images, in bytes. Reads two rows.
    pub fn present_bytes(&self, repository: &RepositoryName) -> Result<u64, StorageError> {
        let record: RepositoryRecord = self.row(&keys::repository(repository))?.unwrap_or_default();
        let deleted_bytes: u64 = self.row(&keys::dormant_size(repository.as_str()))?.unwrap_or(0);
        Ok(record.size.bytes.saturating_sub(deleted_bytes))
    }

    /// The space of some repositories. Reads up to `rows_max` of their tags, manifests and blobs.
    pub fn space(
        &self,
        rules: &Rules,
        repositories: impl IntoIterator<Item = RepositoryName>,
        rows_max: usize,
    ) -> Result<PathSpace, StorageError> {
        let mut walk =
            SpaceWalk { registry: self, rules, ids: RandomState::new(), rows_left: rows_max, deleted_until_ms: None };
        let mut all = Contents::default();
        let mut spaces = Vec::new();
        for repository in repositories {
            let contents = walk.contents(&repository)?;
            spaces.push((repository, contents.space()));
            for (id, (reason, size)) in contents.0 {
                all.add(id, reason, size);
            }
            if walk.rows_left == 0 {
                break;
            }
        }
        Ok(PathSpace {
            total: all.space(),
            repositories: spaces,
            deleted_until_ms: walk.deleted_until_ms,
            is_complete: walk.rows_left > 0,
        })
    }
}

impl Contents {
    fn add(&mut self, id: DigestId, reason: Reason, size: u64) {
        let (known, _) = self.0.entry(id).or_insert((reason, size));
        *known = reason.min(*known);
    }

    fn space(&self) -> Space {
        let mut space = Space::default();
        for (reason, size) in self.0.values() {
            let sum = match reason {
                Reason::Tagged => &mut space.tagged_bytes,
                Reason::Untagged => &mut space.untagged_bytes,
                Reason::Unfinished => &mut space.unfinished_bytes,
                Reason::Deleted => &mut space.deleted_bytes,
            };
            *sum = sum.saturating_add(*size);
        }
        space
    }
}

impl SpaceWalk<'_> {
    fn contents(&mut self, repository: &RepositoryName) -> Result<Contents, StorageError> {
        let registry = self.registry;
        let rules = self.rules;
        let ids = self.ids.clone();
        let mut contents = Contents::default();
        let tagged_blobs = self.add_manifests(repository, &mut contents)?;

        let mut until_ms = None;
        self.each(Keyspace::Link, repository, |digest, key, stored| {
            let Some(link) = registry.scanned::<LinkRecord>(key, stored)? else { return Ok(()) };
            let id = ids.hash_one(digest);
            let reason = if tagged_blobs.contains(&id) {
                Reason::Tagged
            } else if link.uses > link.former_uses {
                Reason::Untagged
            } else if link.uses > 0 {
                Reason::Deleted
            } else if registry.stored(&keys::dormant(repository, &digest))?.is_some() {
                until_ms = until_ms.max(Some(link.unused_since_ms));
                Reason::Deleted
            } else {
                Reason::Unfinished
            };
            contents.add(id, reason, link.size);
            Ok(())
        })?;
        self.each(Keyspace::Shelf, repository, |digest, _, _| {
            contents.add(ids.hash_one(digest), Reason::Deleted, registry.content_size(&digest)?);
            Ok(())
        })?;
        self.each(Keyspace::Former, repository, |digest, key, stored| {
            let Some(former) = registry.scanned::<FormerManifest>(key, stored)? else { return Ok(()) };
            contents.add(ids.hash_one(digest), Reason::Deleted, former.record.size);
            until_ms = until_ms.max(Some(former.in_queue_ms().saturating_add(rules.history_ms())));
            Ok(())
        })?;
        let gone_ms = until_ms.map(|time_ms| time_ms.saturating_add(rules.garbage_grace_ms()));
        self.deleted_until_ms = self.deleted_until_ms.max(gone_ms);
        Ok(contents)
    }

    /// Adds the manifests of a repository, and returns the blobs of those that belong to a tagged image.
    fn add_manifests(
        &mut self,
        repository: &RepositoryName,
        contents: &mut Contents,
    ) -> Result<HashSet<DigestId>, StorageError> {
        let registry = self.registry;
        let ids = self.ids.clone();
        let mut manifests = HashMap::new();
        let mut attachments = HashMap::<DigestId, Vec<DigestId>>::new();
        self.each(Keyspace::Manifest, repository, |digest, key, stored| {
            let Some(record) = registry.scanned::<ManifestRecord>(key, stored)? else { return Ok(()) };
            let id = ids.hash_one(digest);
            let blobs = record.named().iter().map(|blob| ids.hash_one(blob)).collect();
            let children = record.children().iter().map(|child| ids.hash_one(child)).collect();
            manifests.insert(id, ManifestLinks { size: record.size, blobs, children });
            if let Some(subject) = record.subject {
                attachments.entry(ids.hash_one(subject)).or_default().push(id);
            }
            Ok(())
        })?;

        let mut open = Vec::new();
        for row in registry.walk_tags(repository).take(self.rows_left) {
            let (tag, record) = row?;
            self.rows_left -= 1;
            match tag.companion_of().map(|subject| ids.hash_one(subject)) {
                Some(subject) if manifests.contains_key(&subject) => {
                    attachments.entry(subject).or_default().push(ids.hash_one(record.digest));
                }
                _ => open.push(ids.hash_one(record.digest)),
            }
        }
        let mut tagged_blobs = HashSet::new();
        while let Some(id) = open.pop() {
            let Some(manifest) = manifests.remove(&id) else { continue };
            contents.add(id, Reason::Tagged, manifest.size);
            tagged_blobs.extend(manifest.blobs);
            open.extend(manifest.children);
            open.extend(attachments.remove(&id).unwrap_or_default());
        }
        for (id, manifest) in manifests {
            contents.add(id, Reason::Untagged, manifest.size);
        }
        Ok(tagged_blobs)
    }

    /// Calls `visit` with the digest, the key and the stored value of a repository's rows in a keyspace.
    fn each(
        &mut self,
        space: Keyspace,
        repository: &RepositoryName,
        mut visit: impl FnMut(Digest, &[u8], &[u8]) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let prefix = keys::repository_prefix(space, repository);
        for row in self.registry.walk_rows(&prefix).take(self.rows_left) {
            let (key, stored) = row?;
            self.rows_left -= 1;
            visit(digest_after(&key, prefix.len(), "key of a digest in a repository")?, &key, &stored)?;
        }
        Ok(())
    }
}
