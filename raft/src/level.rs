//! The level of the state decides by which rules entries are applied. The level is a number in the state, and a command
//! in the log raises it once every member supports the next level. So all nodes apply an entry in the same way,
//! whichever release each of them runs (docs/adr/0010).
//!
//! Each constant is the first level at which a behaviour applies. Those up to [`FLOOR`] are private to this crate,
//! because only apply meets such a state. To raise the floor, make the public ones private, and delete the code that no
//! longer compiles.

use std::sync::{Arc, OnceLock};

use flotilla_storage::StorageError;
use flotilla_storage::format::RELEASE;
use serde::{Deserialize, Serialize};

/// The level of the previous release. A node whose state is below it only takes part in Raft.
pub const FLOOR: u32 = 10;

/// The level of a state that has no row with a level.
pub(crate) const FIRST: u32 = 1;

/// Retention rules, recorded pulls, and the deletion of repositories.
pub(crate) const RETENTION: u32 = 2;

/// Repositories have sizes, which include what deleted manifests keep.
pub(crate) const SIZES: u32 = 2;

/// Neither a blob that a manifest names nor a manifest that an index lists can be deleted.
pub(crate) const WHOLE_IMAGES: u32 = 2;

/// Repositories and tags record when they were last pushed.
pub(crate) const PUSH_TIMES: u32 = 3;

/// Blocks and signers. The tags of signatures can move although a rule makes them immutable.
pub(crate) const BLOCKS: u32 = 5;

/// Refusals are remembered, so that a late copy of a refused proposal has no effect.
pub(crate) const FINAL_REFUSALS: u32 = 5;

/// Blocks have room of their own, [`crate::BLOCKS_MAX`], and no longer count towards [`crate::DOCUMENTS_MAX`].
pub(crate) const BLOCK_ROOM: u32 = 6;

/// The state records which indexes list each manifest.
pub(crate) const LISTINGS: u32 = 7;

/// The webhooks of all nodes pin or deny a tag that has named a blocked image. A block can list such tags, and keeps
/// the indexes that contain its manifests.
pub(crate) const FORMER_TAGS: u32 = 7;

/// A shorter history also applies to manifests that were deleted before the rules changed. A collection continues after
/// it has extended the history of a manifest, because the longer history may be over as well.
pub(crate) const REQUEUED_HISTORY: u32 = 7;

/// Hooks and their cursors. The state records up to which revision it has forgotten changes.
pub(crate) const HOOKS: u32 = 7;

/// Whatever a client deletes is kept for history, whole repositories included, and changes can be undone.
pub(crate) const UNDO: u32 = 7;

/// A cluster can follow another one. Pushing a tag again is recorded among the changes.
pub(crate) const FOLLOWS: u32 = 7;

/// Revocations, and the hashes of passwords and tokens that have been revoked, are rows of the state.
pub(crate) const REVOKED_SECRETS: u32 = 8;

/// The state records up to which revision it has forgotten versions of blocks, so that a hook can report the events
/// that it has missed.
pub(crate) const BLOCKS_FLOOR: u32 = 8;

/// A repository that is deleted again remembers its earlier deletions, so that undoing the last deletion does not
/// reveal what the earlier ones removed.
pub(crate) const EARLIER_DELETIONS: u32 = 8;

/// Sites know which of them led last, accounts and blocks are copied in order, and copied changes keep their origin.
pub(crate) const SITES: u32 = 8;

/// A deleted manifest cannot be pushed with another media type while it is kept for history.
pub(crate) const KEPT_MEDIA_TYPES: u32 = 8;

/// The state records gaps in its time, and forgets no history for an hour after one. Its clock can be reset, and while
/// it is in the future, nothing is deleted because of it.
pub(crate) const CLOCKS: u32 = 9;

/// Delegations can have owners, and robots a team. Their documents have room of their own, [`crate::DELEGABLE_MAX`],
/// and a named retention document only postpones the deletions within its own paths.
pub(crate) const TEAMS: u32 = 9;

/// The pulls of manifests and repositories are counted, and the state knows which replicas cannot tell what runs.
pub(crate) const PULL_COUNTS: u32 = 9;

/// An undo or a rollback does not count as a push to its repository. What returns counts with the time that it had.
pub(crate) const RESTORED_PUSH_TIMES: u32 = 9;

/// A restore is a state of the cluster, and imported tags keep their place in the order of pushes.
pub(crate) const RESTORES: u32 = 10;

/// A quota can be for a path, and the blobs of deleted images share the allowance of deleted repositories.
pub(crate) const TEAM_QUOTAS: u32 = 10;

/// Retention rules can select tags and count images. The state records the last tag of each manifest.
pub(crate) const SELECTED_TAGS: u32 = 10;

/// A rule keeps every manifest that it deletes for history, and spares those that were pulled recently. The state
/// records which attachments have lost their image.
pub const UNTAGGED_HISTORY: u32 = 11;

/// The state records which cached repositories are public at their upstream, and anonymous clients only get those. An
/// upstream can have `share_private`, and `age_from: image`.
pub const PRIVATE_CACHES: u32 = 11;

/// The state records the sessions that have been ended by logging out.
pub const LOGOUTS: u32 = 11;

/// The admission webhooks only tell digests to a caller that has their key.
pub const WEBHOOK_KEYS: u32 = 11;

/// An exception can accept `end-of-life`, and the scanner needs evidence to call a scan complete.
pub const PROVEN_SCANS: u32 = 11;

/// A cluster is not restored from its own backup.
pub(crate) const OWN_BACKUPS: u32 = 11;

/// A replica cannot change its copy of a team's retention document, and the scanner's document can list retired keys that
/// it does not trust.
pub const ONE_WRITER: u32 = 11;

/// A primary without a `follow` document stops taking pushes when a replica says that it has taken over.
pub const TAKE_OVER_NOTICES: u32 = 11;

/// Lists take the annotations of a large referrer from its manifest, so the log only needs their beginnings.
pub const LARGE_REFERRERS: u32 = 11;

/// A quota counts each digest once, and treats the untagged images that a rule deletes like deleted ones.
pub const DISTINCT_QUOTAS: u32 = 11;

/// The copy of a repository can get the tags, ages and last pulls of its original.
pub const COPIED_HISTORY: u32 = 11;

/// A rollback that takes back the deletion of a tag does not count as a push. An undo does not look through it, nor
/// through the restoration of a tag.
pub const RESTORING_ROLLBACKS: u32 = 11;

/// The levels that a release supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Levels {
    /// The lowest level.
    pub lowest: u32,
    /// The highest level.
    pub highest: u32,
}

impl Default for Levels {
    fn default() -> Self {
        Self::SUPPORTED
    }
}

impl Levels {
    /// The levels that this release supports.
    pub const SUPPORTED: Self = Self { lowest: FIRST, highest: UNTAGGED_HISTORY };

    /// Returns an `Incompatible` error if a state of this level is not supported. Its text says what to do.
    pub(crate) fn check(self, level: u32) -> Result<(), StorageError> {
        let Self { lowest, highest } = self;
        if (lowest..=highest).contains(&level) {
            return Ok(());
        }
        let other = if level > highest { "a newer" } else { "an older" };
        let what = format!(
            "the cluster's state is at level {level}, but Flotilla {RELEASE} supports levels {lowest} to {highest}: \
             run {other} release on this node, the same as on the other nodes"
        );
        Err(StorageError::Incompatible { what })
    }
}

/// The message for a node whose release does not support the level of the cluster's state. `release` is a release that
/// supports the level.
pub(crate) fn unsupported(level: u32, release: &str) -> String {
    format!(
        "the cluster's state is at level {level}, which the release on this node does not support: install Flotilla {release}"
    )
}

/// Why this release cannot use its data directory, once that is known. openraft only passes errors on as text, but a
/// node with the wrong release must behave differently from a node with a failed disk.
#[derive(Clone, Default)]
pub(crate) struct Incompatibility(Arc<OnceLock<StorageError>>);

impl Incompatibility {
    pub(crate) fn get(&self) -> Option<&StorageError> {
        self.0.get()
    }

    /// Remembers the error if it is `Incompatible`. Returns any error unchanged.
    pub(crate) fn noted(&self, problem: StorageError) -> StorageError {
        if matches!(problem, StorageError::Incompatible { .. }) {
            let _ = self.0.set(problem.clone());
        }
        problem
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_that_is_not_supported_is_refused_with_both_numbers_and_what_to_do() {
        let levels = Levels { lowest: 2, highest: 3 };
        assert!(levels.check(2).is_ok() && levels.check(3).is_ok());
        let refusal = |level| levels.check(level).expect_err("refused").to_string();
        assert!(
            refusal(4).contains("level 4")
                && refusal(4).contains("levels 2 to 3")
                && refusal(4).contains("a newer release")
        );
        assert!(refusal(1).contains("an older release"));
    }
}
