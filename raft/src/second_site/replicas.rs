//! What a primary stores about its replicas (docs/adr/0030). Encoded by position.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::FollowScope;
use crate::other_clusters::ReportedImage;

/// A replica as its primary sees it: one `follow` document of another site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaIdentity {
    /// The id of the replica's cluster, as the replica states it.
    pub cluster: Uuid,
    /// The account that the replica logs in with.
    pub account: String,
    /// The groups of the replica's account.
    pub groups: Vec<String>,
    /// The repositories that the replica copies.
    pub scope: FollowScope,
}

/// The last report of a replica, without its images.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// The replica that sent the report.
    pub replica: ReplicaIdentity,
    /// The revision at which the report was last written.
    pub revision: u64,
    /// When the report was last written, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// A change to what is known about replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicasAction {
    /// Stores a part of the difference between the last report of a replica and a new one.
    Report {
        /// The key under which the replica's rows are stored.
        key: String,
        /// The replica that sent the report.
        replica: ReplicaIdentity,
        /// The action is only applied if this still equals [`ReplicaRecord::revision`]; 0 if there is no record yet.
        base: u64,
        /// Images that only the new report has, as `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
        added: Vec<ReportedImage>,
        /// Images that only the stored report has.
        removed: Vec<ReportedImage>,
    },
    /// Deletes the report with this key.
    Forget(String),
    /// Asks all replicas for a new report.
    Ask,
    /// Records whether the report of a replica may lack images that run there. From level 9 on.
    SetUnsure {
        /// The key under which the replica's rows are stored.
        key: String,
        /// Whether images may be missing.
        is_unsure: bool,
    },
}
