//! The level of the state decides by which rules entries are applied. The level is a number in the state, and a command
//! in the log raises it once every member supports the next level. So all nodes apply an entry in the same way,
//! whichever release each of them runs (docs/adr/0010).
//!
//! Each constant is the first level at which a behaviour applies.

use std::sync::{Arc, OnceLock};

use flotilla_storage::StorageError;
use flotilla_storage::format::RELEASE;
use serde::{Deserialize, Serialize};

/// The level of a state that has no row with a level.
pub const FIRST: u32 = 1;

/// Retention rules, recorded pulls, and the deletion of repositories.
pub const RETENTION: u32 = 2;

/// Repositories have sizes, which include what deleted manifests keep.
pub const SIZES: u32 = 2;

/// Neither a blob that a manifest names nor a manifest that an index lists can be deleted.
pub const WHOLE_IMAGES: u32 = 2;

/// Repositories and tags record when they were last pushed.
pub const PUSH_TIMES: u32 = 3;

/// The settings can have upstreams.
pub const UPSTREAMS: u32 = 3;

/// Manifests from upstreams are marked, and can be evicted. An upstream can have `ca` and `min_age`.
pub const EVICTION: u32 = 4;

/// Blocks and signers. The tags of signatures can move although a rule makes them immutable.
pub const BLOCKS: u32 = 5;

/// An upstream can have `login_url`.
pub const LOGIN_URLS: u32 = 5;

/// Documents can have empty lists, and can write times and sizes in more ways.
pub const SPELLINGS: u32 = 5;

/// A change of documents can require that they are unchanged since a revision.
pub const UNCHANGED_SINCE: u32 = 5;

/// Refusals are remembered, so that a late copy of a refused proposal has no effect.
pub const FINAL_REFUSALS: u32 = 5;

/// Abandoned blobs are released early where a quota is reached.
pub const RELEASED_BLOBS: u32 = 5;

/// Blocks have room of their own, [`crate::BLOCKS_MAX`], and no longer count towards [`crate::DOCUMENTS_MAX`].
pub const BLOCK_ROOM: u32 = 6;

/// A manifest of a backup can be restored even if some of the content that it names is missing.
pub const PARTIAL_RESTORE: u32 = 6;

/// The state records which indexes list each manifest.
pub const LISTINGS: u32 = 7;

/// A block with digests can also stop its tag, whichever manifest the tag points at.
pub const UNRESOLVED_BLOCKS: u32 = 7;

/// The webhooks of all nodes pin or deny a tag that has named a blocked image. A block can list such tags, and keeps
/// the indexes that contain its manifests.
pub const FORMER_TAGS: u32 = 7;

/// A shorter history also applies to manifests that were deleted before the rules changed. A collection continues after
/// it has extended the history of a manifest, because the longer history may be over as well.
pub const REQUEUED_HISTORY: u32 = 7;

/// A signer can have an Ed25519 key.
pub const ED25519_SIGNERS: u32 = 7;

/// Documents can have text such as `12e4567` without quotes, and can use an anchor any number of times.
pub const LENIENT_YAML: u32 = 7;

/// An issuer can offer a login in the browser, people have personal tokens that can be revoked, and passwords can have
/// bcrypt hashes.
pub const SIGN_ON: u32 = 7;

/// Hooks and their cursors. The state records up to which revision it has forgotten changes.
pub const HOOKS: u32 = 7;

/// Access rules and retention rules can be split into named documents.
pub const DELEGATIONS: u32 = 7;

/// A signer can be an issuer and an identity.
pub const KEYLESS_SIGNERS: u32 = 7;

/// A rule of a policy can have exceptions, and a policy can leave the pods of some ServiceAccounts unpinned.
pub const EXCEPTIONS: u32 = 7;

/// Retention rules can limit the number of scans.
pub const OLD_SCANS: u32 = 7;

/// An upstream can be below a path of another registry, and can name the hosts of its storage.
pub const NESTED_UPSTREAMS: u32 = 7;

/// Whatever a client deletes is kept for history, whole repositories included, and changes can be undone.
pub const UNDO: u32 = 7;

/// Other Kubernetes clusters report what they run, and retention waits for them.
pub const REPORTERS: u32 = 7;

/// A cluster can follow another one. Pushing a tag again is recorded among the changes.
pub const FOLLOWS: u32 = 7;

/// Revocations, and the hashes of passwords and tokens that have ended, are rows of the state.
pub const ENDED_SECRETS: u32 = 8;

/// A rollback revives an image and moves its tag in one command, and the deletion of a manifest can have conditions.
pub const PRECONDITIONS: u32 = 8;

/// The state records up to which revision it has forgotten versions of blocks, so that a hook can report the events
/// that it has missed.
pub const BLOCKS_FLOOR: u32 = 8;

/// A repository that is deleted again remembers its earlier deletions, so that undoing the last deletion does not
/// reveal what the earlier ones removed.
pub const EARLIER_DELETIONS: u32 = 8;

/// Sites know which of them led last, accounts and blocks are copied in order, and copied changes keep their origin.
pub const SITES: u32 = 8;

/// A deleted manifest cannot be pushed with another media type while it is kept for history.
pub const KEPT_MEDIA_TYPES: u32 = 8;

/// Surplus members are recorded, and are drained at the same time.
pub const SURPLUS_NODES: u32 = 8;

/// The state records which declared documents were applied last.
pub const DECLARED_DOCUMENTS: u32 = 8;

/// The last level that has changed what a document can contain. A later level that does so must raise this.
pub const NEWEST_DOCUMENTS: u32 = 11;

/// Nodes in Kubernetes record the zones of their machines. Earlier releases would erase them at every start.
pub const LEARNT_ZONES: u32 = 9;

/// The state records gaps in its time, and forgets no history for an hour after one. Its clock can be reset, and while
/// it is in the future, nothing is deleted because of it.
pub const CLOCKS: u32 = 9;

/// Delegations can have owners, and robots a team. Their documents have room of their own, [`crate::DELEGABLE_MAX`],
/// and a named retention document only postpones the deletions within its own paths.
pub const TEAMS: u32 = 9;

/// The pulls of manifests and repositories are counted, and the state knows which followers cannot tell what runs.
pub const PULL_COUNTS: u32 = 9;

/// The settings can turn off the actions of the web pages, and the deletion or restoration of a repository can have a
/// condition. Below this level, the pages have no actions.
pub const PAGE_ACTIONS: u32 = 9;

/// An undo or a rollback does not count as a push to its repository. What returns counts with the time that it had.
pub const RESTORED_PUSH_TIMES: u32 = 9;

/// A restore is a state of the cluster, and imported tags keep their place in the order of pushes.
pub const RESTORES: u32 = 10;

/// The retention documents of teams are copied to a second site.
pub const COPIED_RETENTION: u32 = 10;

/// The scanner has a document and repositories of its own, and policies can read its results.
pub const SCANNER: u32 = 10;

/// The state records when a cache first saw a manifest, and `min_age` can count from then.
pub const SIGHTINGS: u32 = 10;

/// A node may report a manifest without requests, which only sets the time of its last pull.
pub const UNCOUNTED_PULLS: u32 = 10;

/// A quota can be for a path, and the blobs of deleted images share the allowance of deleted repositories.
pub const TEAM_QUOTAS: u32 = 10;

/// Retention rules can select tags and count images. The state records the last tag of each manifest.
pub const SELECTED_TAGS: u32 = 10;

/// An issuer can take groups from a claim, and access rules can name them.
pub const CLAIMED_GROUPS: u32 = 10;

/// A document may have comments of any length.
pub const LONG_COMMENTS: u32 = 10;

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
