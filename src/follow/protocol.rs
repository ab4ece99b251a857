//! What a follower asks its source, and what that answers. The sites may run different releases, so fields are only ever added.

use std::collections::BTreeMap;

use flotilla_raft::follow::{Mirrored, SourcePosition};
use flotilla_raft::{DocumentName, RepositoryName, Tag, TagPush};
use flotilla_storage::{Algorithm, Digest};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use uuid::Uuid;

/// What every request of a follower says.
#[derive(Debug, Clone, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct FollowerQuery {
    /// The id of the follower's cluster
    #[param(value_type = String)]
    pub(crate) follower: Uuid,
    /// The followed repositories, separated by commas
    pub(crate) repositories: String,
    /// Whether it copies the accounts
    pub(crate) accounts: bool,
    /// The id that this cluster must have
    #[param(value_type = Option<String>)]
    pub(crate) source: Option<Uuid>,
    /// From a position, which must be part of this cluster's history
    pub(crate) revision: Option<u64>,
    /// From the same position
    pub(crate) changed_ms: Option<u64>,
}

impl FollowerQuery {
    pub(crate) fn position(&self) -> Option<SourcePosition> {
        Some(SourcePosition { revision: self.revision?, changed_ms: self.changed_ms.unwrap_or_default() })
    }
}

/// A site, and what it is to the one that asks.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct SiteInfo {
    #[schema(value_type = String)]
    pub(crate) cluster: Uuid,
    /// Its current `revision`, confirmed by a majority, and the time of its last change, `changed_ms`.
    #[schema(value_type = Object)]
    pub(crate) position: SourcePosition,
    /// Whether it follows the asking site for any of the repositories.
    pub(crate) follows_you: bool,
    /// Whether it follows, or has followed, that site for exactly these.
    pub(crate) has_same_repositories: bool,
    /// The revision of that site which its tags equal, or did when it took over.
    pub(crate) reached: Option<u64>,
    /// Its own position when it took over.
    #[schema(value_type = Option<Object>)]
    pub(crate) took_over_at: Option<SourcePosition>,
}

/// The changes after a position.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct SourceChanges {
    /// Whole revisions, in order.
    pub(crate) revisions: Vec<SourceRevision>,
    /// Up to where they are complete.
    #[schema(value_type = Object)]
    pub(crate) position: SourcePosition,
    /// The revision at which a copied document last changed.
    pub(crate) documents: u64,
    /// The time at the source, in milliseconds since the Unix epoch.
    pub(crate) now_ms: u64,
    /// Whether these are the last, and the follower is to take over.
    pub(crate) hands_over: bool,
}

/// Changes that were made together.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct SourceRevision {
    #[schema(value_type = Object)]
    pub(crate) position: SourcePosition,
    pub(crate) entries: Vec<SourceEntry>,
}

/// A page of all manifests and tags.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct SourceInventory {
    /// By repository, and then manifests before tags. Empty after the last.
    pub(crate) entries: Vec<SourceEntry>,
}

/// A manifest or a tag.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub(crate) struct SourceEntry {
    #[schema(value_type = String)]
    pub(crate) repository: RepositoryName,
    /// Null for a manifest.
    #[schema(value_type = Option<String>)]
    pub(crate) tag: Option<Tag>,
    #[schema(value_type = String)]
    pub(crate) digest: Digest,
    pub(crate) is_deleted: bool,
    /// The revision at which it became this.
    pub(crate) revision: u64,
    /// For a tag: `time_ms`, `revision` and `actor` of its last push.
    #[schema(value_type = Option<Object>)]
    pub(crate) push: Option<TagPush>,
    /// For a manifest: its size, and its share of the size of its blobs.
    pub(crate) bytes: u64,
}

/// What an entry is about, in the order of an inventory: a repository, and a tag or else a digest.
pub(crate) type EntryKey = (RepositoryName, Option<Tag>, Option<Digest>);

impl SourceEntry {
    pub(crate) fn key(&self) -> EntryKey {
        (self.repository.clone(), self.tag.clone(), self.tag.is_none().then_some(self.digest))
    }

    /// `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
    pub(super) fn name(&self) -> String {
        self.tag
            .as_ref()
            .map_or_else(|| format!("{}@{}", self.repository, self.digest), |tag| format!("{}:{tag}", self.repository))
    }

    /// The change that makes it so here.
    pub(super) fn change(&self) -> (RepositoryName, Mirrored) {
        let push = self.push.clone().unwrap_or(TagPush { time_ms: 0, revision: self.revision, actor: String::new() });
        let change = match &self.tag {
            Some(tag) => Mirrored::Tag(tag.clone(), (!self.is_deleted).then_some((self.digest, push))),
            None => Mirrored::Manifest(self.digest, !self.is_deleted),
        };
        (self.repository.clone(), change)
    }
}

/// A hash of [`SourceEntry::name`] that is the same on all nodes.
pub(super) fn name_hash(name: &str) -> u64 {
    Digest::of(Algorithm::Sha256, name.as_bytes())
        .as_bytes()
        .first_chunk()
        .map_or(0, |first| u64::from_be_bytes(*first))
}

/// A manifest, and the parts of it that the source has.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct SourceManifest {
    pub(crate) media_type: String,
    /// Its bytes in Base64.
    pub(crate) content: String,
    /// When it was pushed, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
    /// Its blobs, with their sizes in bytes.
    #[schema(value_type = BTreeMap<String, u64>)]
    pub(crate) blobs: BTreeMap<Digest, u64>,
    /// The manifests that it lists.
    #[schema(value_type = Vec<String>)]
    pub(crate) children: Vec<Digest>,
    /// Whether it names more than these.
    pub(crate) is_partial: bool,
}

/// The documents that a follower copies.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct SourceDocuments {
    /// The digest of each one's text; empty if texts were asked for.
    #[schema(value_type = BTreeMap<String, String>)]
    pub(crate) digests: BTreeMap<DocumentName, Digest>,
    /// The texts that were asked for, as far as they exist.
    #[schema(value_type = BTreeMap<String, String>)]
    pub(crate) texts: BTreeMap<DocumentName, String>,
}

/// The most texts in one response.
pub(crate) const TEXTS_MAX: usize = 20;
