//! What other Kubernetes clusters run, as commands and rows have it. Encoded by position.

use flotilla_storage::{Algorithm, Digest};
use serde::{Deserialize, Serialize};

use crate::names::DocumentName;

/// One use of an image in a cluster. A report is a set of these.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReportedImage {
    /// Its name, as a pod or workload writes it.
    pub image: String,
    /// Where it runs or can start; `None` if it is only mentioned, as by the old ReplicaSets of a Deployment.
    pub namespace: Option<String>,
    /// A manifest that pods run under this name.
    pub digest: Option<Digest>,
}

impl ReportedImage {
    /// The row of a report that it belongs in.
    pub fn bucket(&self) -> u8 {
        Digest::of(Algorithm::Sha256, self.image.as_bytes()).to_key().last().copied().unwrap_or_default()
    }
}

/// What a report says about the cluster itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFacts {
    /// Tells it from another cluster that reports under the same name.
    pub identity: String,
    /// The platforms of its machines, such as `linux/amd64`.
    pub platforms: Vec<String>,
    /// The namespaces that its webhooks leave out.
    pub unchecked_namespaces: Vec<String>,
}

/// The stored report of a cluster, without its images.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportHead {
    /// The revision at which the report last changed, or at which the cluster was declared.
    pub revision: u64,
    /// The time of that revision, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The revision at which the cluster was declared.
    pub declared: u64,
    /// The number of its entries.
    pub entries: u64,
    /// The number of different names among those that have a namespace.
    pub images: u64,
    /// `None` until the first report.
    pub facts: Option<ClusterFacts>,
}

/// A part of the difference between the stored report of a cluster and a new one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportChange {
    /// The document of the cluster.
    pub cluster: DocumentName,
    /// Applied only if this is still [`ReportHead::revision`].
    pub base: u64,
    /// What the new report says about the cluster.
    pub facts: ClusterFacts,
    /// Entries that only the new report has.
    pub added: Vec<ReportedImage>,
    /// Entries that only the stored one has.
    pub removed: Vec<ReportedImage>,
}
