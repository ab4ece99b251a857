//! The report that operators get about an undo.

use std::collections::BTreeSet;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

/// What an undo would change, or has changed.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct UndoReport {
    /// The last revision whose changes are taken back.
    pub(crate) revision: u64,
    /// Since when nothing had changed when the plan was made, in RFC 3339 format.
    pub(crate) unchanged_since: String,
    /// False for a dry run.
    pub(crate) applied: bool,
    /// For an owner who is no administrator: the paths to which everything here is limited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) paths: Option<Vec<String>>,
    pub(crate) tags: Vec<RevertedTag>,
    /// The deleted manifests that return, as `REPOSITORY@DIGEST`.
    pub(crate) restored: Vec<String>,
    /// The attachments that are deleted, as `REPOSITORY@DIGEST`.
    pub(crate) removed: Vec<String>,
    /// The deleted repositories that return.
    pub(crate) repositories: Vec<String>,
    /// What is left alone.
    pub(crate) conflicts: Vec<UndoConflict>,
    /// The manifests that the account has pushed.
    pub(crate) pushed: Vec<PushedManifest>,
    /// The other accounts as which it could log in. Their changes are only taken back with `other_logins`.
    #[serde(default)]
    pub(crate) other_logins: Vec<String>,
    /// What else of its work stays active, apart from documents.
    #[serde(default)]
    pub(crate) leftovers: Vec<UndoLeftover>,
    /// The documents that it has changed. They stay as they are. One that needs several commands has an entry for each.
    pub(crate) documents: Vec<TouchedDocument>,
    pub(crate) warnings: Vec<String>,
    /// Why the plan cannot be carried out; null if it can.
    pub(crate) refusal: Option<String>,
    /// What to ask for to undo this undo; null for a dry run.
    pub(crate) reversal: Option<Reversal>,
}

/// A tag that returns to an earlier version. If both digests are the same, only its place in the order of pushes changes.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RevertedTag {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) repository: RepositoryName,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) tag: Tag,
    /// Its manifest before the undo; null if it did not exist.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) from: Option<Digest>,
    /// Its manifest after the undo; null if it is deleted.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) to: Option<Digest>,
}

/// A change that is not taken back.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct UndoConflict {
    /// `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
    pub(crate) name: String,
    pub(crate) reason: String,
}

/// Something that the account has caused, and that an undo does not end.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct UndoLeftover {
    /// A tag, a manifest, an account, a node or a site.
    pub(crate) name: String,
    pub(crate) reason: String,
    /// The command that ends it; null if there is none.
    pub(crate) command: Option<String>,
}

/// A manifest that the account has added to a repository.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PushedManifest {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) repository: RepositoryName,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    pub(crate) kind: PushedKind,
    /// Whether another repository had it before. A block would stop it there as well. Always false for an owner.
    pub(crate) is_copy: bool,
    /// Some of the tags that still point at it after the undo; as `REPOSITORY:TAG` where somebody else has copied it.
    pub(crate) tags: Vec<String>,
    /// Where it runs.
    pub(crate) used_by: Vec<String>,
}

/// What a pushed manifest is: an image, a part of an index that was pushed as well, or a signature or another attachment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum PushedKind {
    Image,
    Part,
    Attachment,
}

/// A document that the account has changed.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TouchedDocument {
    pub(crate) document: String,
    /// A command that returns it to what it was before, or revokes a password or token that the account has made.
    pub(crate) command: String,
    /// Somebody else who has changed it since, and whose change that command would take back as well.
    pub(crate) changed_since_by: Option<String>,
}

/// The account and the time of an undo.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Reversal {
    pub(crate) by: String,
    pub(crate) since: String,
    pub(crate) until: String,
}

impl RevertedTag {
    /// The name of the tag, as `REPOSITORY:TAG`.
    pub(crate) fn name(&self) -> String {
        format!("{}:{}", self.repository, self.tag)
    }
}

impl UndoReport {
    /// Whether the undo changes nothing.
    pub(crate) fn is_empty(&self) -> bool {
        self.tags.is_empty() && self.restored.is_empty() && self.removed.is_empty() && self.repositories.is_empty()
    }

    /// Turns the report of a plan into the report of a completed undo, in which everything was done except for
    /// `conflicts`.
    pub(crate) fn mark_applied(&mut self, conflicts: Vec<UndoConflict>) {
        let names = BTreeSet::from_iter(conflicts.iter().map(|conflict| &conflict.name));
        self.tags.retain(|tag| !names.contains(&tag.name()));
        self.restored.retain(|name| !names.contains(name));
        self.removed.retain(|name| !names.contains(name));
        self.conflicts = conflicts;
        self.applied = true;
    }
}
