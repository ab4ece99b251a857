//! What a source stores about its followers (docs/adr/0030). Encoded by position.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::FollowScope;
use crate::other_clusters::ReportedImage;

/// A follower as its source sees it: one `follow` document of another site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerIdentity {
    /// The id of the follower's cluster, as the follower states it.
    pub cluster: Uuid,
    /// The account that the follower logs in with.
    pub account: String,
    /// The groups of the follower's account.
    pub groups: Vec<String>,
    /// The repositories that the follower copies.
    pub scope: FollowScope,
}

/// The last report of a follower, without its images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerRecord {
    /// The follower that sent the report.
    pub follower: FollowerIdentity,
    /// The revision at which the report was last written.
    pub revision: u64,
    /// When the report was last written, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// A change to what is known about followers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowersAction {
    /// Stores a part of the difference between the last report of a follower and a new one.
    Report {
        /// The key under which the follower's rows are stored.
        key: String,
        /// The follower that sent the report.
        follower: FollowerIdentity,
        /// The action is only applied if this still equals [`FollowerRecord::revision`]; 0 if there is no record yet.
        base: u64,
        /// Images that only the new report has, as `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
        added: Vec<ReportedImage>,
        /// Images that only the stored report has.
        removed: Vec<ReportedImage>,
    },
    /// Deletes the report with this key.
    Forget(String),
    /// Asks all followers for a new report.
    Ask,
    /// Records whether the report of a follower may lack images that run there. From level 9 on.
    SetUnsure {
        /// The key under which the follower's rows are stored.
        key: String,
        /// Whether images may be missing.
        is_unsure: bool,
    },
}
