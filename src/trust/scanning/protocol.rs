//! What the scanner and the nodes tell each other. Times are in milliseconds since the Unix epoch.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use flotilla_raft::{NodeId, Place, RepositoryName};
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::summary::ScanSummary;

/// How long a node waits for news before it answers that there are none.
pub(crate) const NEWS_WITHIN: Duration = Duration::from_secs(15);

/// A manifest that may need a scan.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ScanJob {
    pub(crate) repository: RepositoryName,
    pub(crate) digest: Digest,
}

impl fmt::Display for ScanJob {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}@{}", self.repository, self.digest)
    }
}

/// What the scanner says about itself.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default)]
pub(crate) struct ScannerReport {
    /// When its database was built, in milliseconds since the Unix epoch; null if it has none.
    pub(crate) database_ms: Option<u64>,
    /// When its Java index was built; null if it has none.
    pub(crate) java_index_ms: Option<u64>,
    /// The version of the rules by which it calls a scan complete.
    pub(crate) rules: u32,
    /// Why it cannot scan, or lacks or cannot update a database; null if it can.
    pub(crate) trouble: Option<String>,
    /// How many images it knows to be waiting.
    pub(crate) waiting: u64,
    /// For how long a new image has been waiting, in seconds.
    pub(crate) longest_wait_seconds: u64,
    /// For how long its current round has lasted, in seconds.
    pub(crate) round_seconds: u64,
    /// Up to 20 images that it could not read, or whose scans it could not store, with the reasons.
    pub(crate) unreachable: Vec<String>,
}

/// How far the scanner has read the news. It only keeps this in memory.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct NewsCursor {
    /// The last change; `None` at the start.
    pub(crate) change: Option<Place>,
    /// The number of the last request of each node.
    pub(crate) requests: BTreeMap<NodeId, u64>,
}

/// Asks for the images that were just pushed, cached or denied.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NewsRequest {
    pub(crate) report: ScannerReport,
    /// Whether the node waits if there are none.
    pub(crate) waits: bool,
    pub(crate) cursor: NewsCursor,
}

/// The answer to a [`NewsRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ScanNews {
    /// What a pod or a pipeline waits for.
    pub(crate) awaited: Vec<ScanJob>,
    pub(crate) pushed: Vec<ScanJob>,
    pub(crate) cursor: NewsCursor,
}

/// A part of the daily round.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RoundPage {
    pub(crate) jobs: Vec<ScanJob>,
    /// What the round leaves out, and why.
    pub(crate) warnings: Vec<String>,
    /// The value of `after` for the next page; `None` on the last.
    pub(crate) next: Option<String>,
}

/// What to do about a [`ScanJob`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ScanOrder {
    /// It has a fresh scan.
    Skip,
    /// It is an index with these platforms.
    Split(Vec<ScanJob>),
    Scan {
        /// The time of the scan.
        time_ms: u64,
        /// A database that was built before this time is outdated.
        #[serde(default)]
        oldest_ms: u64,
        /// The scans whose dates of first sight it takes over.
        earlier: Vec<ScanSummary>,
        /// Where to store it.
        repository: RepositoryName,
    },
}
