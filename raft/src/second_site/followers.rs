//! What a source stores about its followers (docs/adr/0030). Encoded by position.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::FollowScope;
use crate::other_clusters::ReportedImage;

/// One `follow` document of another site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerIdentity {
    /// The id of its cluster, as it says itself.
    pub cluster: Uuid,
    /// The account that it logs in with.
    pub account: String,
    /// The groups of that account.
    pub groups: Vec<String>,
    /// The repositories that it follows.
    pub scope: FollowScope,
}

/// The last report of a follower, without its images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerRecord {
    /// Who has sent it.
    pub follower: FollowerIdentity,
    /// The revision at which it was last written.
    pub revision: u64,
    /// The time of that revision, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// A change to what is known about followers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowersAction {
    /// Stores a part of the difference between the last report of a follower and a new one.
    Report {
        /// The key of its rows.
        key: String,
        /// Who has sent it.
        follower: FollowerIdentity,
        /// Applied only if this is still [`FollowerRecord::revision`]; 0 without a record.
        base: u64,
        /// Images that only the new report has, as `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
        added: Vec<ReportedImage>,
        /// Images that only the stored one has.
        removed: Vec<ReportedImage>,
    },
    /// Deletes the report with this key.
    Forget(String),
    /// Asks all followers for a new report.
    Ask,
}
