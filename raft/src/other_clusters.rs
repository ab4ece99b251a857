//! The reports of what other Kubernetes clusters run, in the form that commands and rows contain. Encoded by position.

use flotilla_storage::{Algorithm, Digest};
use serde::{Deserialize, Serialize};

use crate::names::DocumentName;

/// One use of an image in a cluster. A report is a set of such entries.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReportedImage {
    /// The name of the image, as a pod or workload writes it.
    pub image: String,
    /// The namespace in which the image runs or can start; `None` if the image is only mentioned, as by the old
    /// ReplicaSets of a Deployment.
    pub namespace: Option<String>,
    /// A manifest that pods run under this name.
    pub digest: Option<Digest>,
}

impl ReportedImage {
    /// The number of the report's row that this entry belongs in: the last byte of a hash of the image's name.
    pub fn bucket(&self) -> u8 {
        let hash = Digest::of(Algorithm::Sha256, self.image.as_bytes()).to_key();
        hash.last().copied().unwrap_or_default()
    }
}

/// What a report says about the cluster itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterFacts {
    /// Distinguishes the cluster from another cluster that reports under the same name.
    pub identity: String,
    /// The platforms of the cluster's machines, such as `linux/amd64`.
    pub platforms: Vec<String>,
    /// The namespaces that the cluster's webhooks do not check.
    pub unchecked_namespaces: Vec<String>,
}

/// The stored report of a cluster, without its images.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportHead {
    /// The revision at which the report last changed, or at which the cluster was declared.
    pub revision: u64,
    /// The time of `revision`, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The revision at which the cluster was declared.
    pub declared: u64,
    /// The number of entries in the report.
    pub entries: u64,
    /// The number of different image names among the entries that have a namespace.
    pub images: u64,
    /// What the report says about the cluster; `None` until the first report.
    pub facts: Option<ClusterFacts>,
}

/// A part of the difference between the stored report of a cluster and a new report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportChange {
    /// The document of the cluster.
    pub cluster: DocumentName,
    /// The change is only applied if this is still the [`ReportHead::revision`] of the stored report.
    pub base: u64,
    /// What the new report says about the cluster.
    pub facts: ClusterFacts,
    /// Entries that only the new report has.
    pub added: Vec<ReportedImage>,
    /// Entries that only the stored report has.
    pub removed: Vec<ReportedImage>,
}
