//! Following another site, as commands and rows have it (docs/adr/0027). Encoded by position.

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::names::{DocumentName, Tag};
use crate::tag_push::TagPush;

/// Some repositories: names, `PATH/**`, or `**`. Unlike arbitrary patterns, these can be compared with each other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowScope(pub Vec<String>);

impl FollowScope {
    /// Whether it has a repository, or all of a pattern.
    pub fn covers(&self, wanted: &str) -> bool {
        self.0.iter().any(|own| own.strip_suffix("**").map_or(own == wanted, |path| wanted.starts_with(path)))
    }

    /// Whether it has all of another one.
    pub fn includes(&self, other: &Self) -> bool {
        other.0.iter().all(|pattern| self.covers(pattern))
    }

    /// Whether a repository can be in both.
    pub fn overlaps(&self, other: &Self) -> bool {
        other.0.iter().any(|pattern| self.covers(pattern)) || self.0.iter().any(|pattern| other.covers(pattern))
    }
}

/// A revision of the source, with the last change up to it. A source whose disks were restored has other changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcePosition {
    /// The revision.
    pub revision: u64,
    /// The time of that change, in milliseconds since the Unix epoch; 0 if the source knew none.
    pub changed_ms: u64,
}

/// What a site does with the repositories of a `follow` document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowRole {
    /// It copies them.
    Following,
    /// It waits for a person, for this reason.
    Stopped(String),
    /// It has led, and waits until the other site does.
    HandingOver,
    /// It takes pushes. In every other role, they are read-only.
    Leading,
}

/// The state of a `follow` document. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowRecord {
    /// The document.
    pub name: DocumentName,
    /// The revision of its version that is in effect.
    pub document: u64,
    /// Its repositories.
    pub scope: FollowScope,
    /// What this site does with them.
    pub role: FollowRole,
    /// The revision at which the role or the scope last changed.
    pub since: u64,
    /// The time of that revision.
    pub since_ms: u64,
    /// The id of the other cluster, once it has answered.
    pub source: Option<Uuid>,
    /// Where the tags last equalled the source's.
    pub position: Option<SourcePosition>,
    /// Whether they still do.
    pub is_exact: bool,
    /// Whether everything here came from the source, or a person has agreed to lose the rest.
    pub may_delete: bool,
    /// The revision of the last `Advance` or `Lead`.
    pub advanced: u64,
    /// When `position` was reached.
    pub reached_ms: u64,
}

/// What the leader last knew about the work that is left. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowLag {
    /// When the source last answered; 0 if never.
    pub contact_ms: u64,
    /// The source's revision of the last change that waits; 0 if none does.
    pub waiting_until: u64,
    /// When the first of them was made.
    pub waiting_since_ms: u64,
    /// About how many bytes they need.
    pub bytes: u64,
    /// Why the last attempt has failed.
    pub error: Option<String>,
    /// Whether the source refuses this site's account.
    pub is_denied: bool,
}

/// What the source has under one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mirrored {
    /// Whether it has a manifest.
    Manifest(Digest, bool),
    /// The manifest and the place of a tag; `None` if there is no such tag.
    Tag(Tag, Option<(Digest, TagPush)>),
}

impl Mirrored {
    /// The manifest that has to be here before this change is made.
    pub fn needs(&self) -> Option<Digest> {
        match self {
            Self::Manifest(digest, true) | Self::Tag(_, Some((digest, _))) => Some(*digest),
            Self::Manifest(_, false) | Self::Tag(_, None) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scopes_end_at_the_segments_of_a_name() {
        let scope = |pattern: &str| FollowScope(vec![pattern.to_owned()]);
        for (one, other, includes, overlaps) in [
            ("**", "a/**", true, true),
            ("a/**", "a/b/c", true, true),
            ("a/b/**", "a/**", false, true),
            ("a/**", "a", false, false),
            ("a/**", "ab/**", false, false),
            ("a", "a", true, true),
        ] {
            assert_eq!(
                (scope(one).includes(&scope(other)), scope(one).overlaps(&scope(other))),
                (includes, overlaps),
                "{one} {other}"
            );
        }
    }
}
