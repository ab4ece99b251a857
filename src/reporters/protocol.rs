//! What reporters and nodes send each other.

use flotilla_raft::{ClusterFacts, ReportedImage};
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The most entries in a report.
const ENTRIES_MAX: usize = 50_000;

/// The longest name of an image, and the longest of the other texts, in bytes.
const IMAGE_MAX: usize = 2048;
const TEXT_MAX: usize = 253;

/// The most platforms, and the most namespaces without the webhooks.
const FACTS_MAX: usize = 1000;

/// A moment at the registry. A reporter gets it before it lists its cluster, and returns it with the report, so its own clock and
/// delays on the way do not matter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ReportTicket {
    pub(crate) revision: u64,
    pub(crate) time_ms: u64,
}

/// Whether to report now. Only list the cluster after this response has arrived.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ReportTurn {
    /// The current revision, for the report.
    pub(crate) revision: u64,
    /// The current time in milliseconds since the Unix epoch, for the report.
    pub(crate) time_ms: u64,
    pub(crate) is_due: bool,
}

/// Everything that a Kubernetes cluster uses. It replaces the last report.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ClusterReport {
    /// From the response to `GET` before the cluster was listed.
    pub(crate) revision: u64,
    /// From the same response.
    pub(crate) time_ms: u64,
    /// The uid of the namespace kube-system.
    pub(crate) identity: String,
    /// The platforms of the machines, such as `linux/amd64`.
    pub(crate) platforms: Vec<String>,
    /// The namespaces that the webhooks leave out.
    pub(crate) unchecked_namespaces: Vec<String>,
    /// Up to 50,000 entries.
    pub(crate) images: Vec<UsedImage>,
}

/// One use of an image.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct UsedImage {
    /// Its name, as a pod or workload writes it.
    pub(crate) image: String,
    /// Where it runs or can start; null if it is only mentioned, as by the old ReplicaSets of a Deployment.
    pub(crate) namespace: Option<String>,
    /// A manifest that pods run under this name.
    #[schema(value_type = Option<String>)]
    pub(crate) digest: Option<Digest>,
}

/// By how many entries a report differs from the last one.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ReportReceipt {
    pub(crate) added: usize,
    pub(crate) removed: usize,
}

impl ClusterReport {
    /// The report in the form of the state.
    ///
    /// # Errors
    /// It exceeds a limit.
    pub(super) fn into_parts(self) -> Result<(ClusterFacts, Vec<ReportedImage>), String> {
        let Self { identity, mut platforms, mut unchecked_namespaces, images, .. } = self;
        if images.len() > ENTRIES_MAX || platforms.len().max(unchecked_namespaces.len()) > FACTS_MAX {
            return Err(format!("a report may have {ENTRIES_MAX} images, and {FACTS_MAX} entries in its other lists"));
        }
        let texts = platforms
            .iter()
            .chain(&unchecked_namespaces)
            .chain([&identity])
            .chain(images.iter().flat_map(|it| &it.namespace));
        if texts.map(String::len).max() > Some(TEXT_MAX) || images.iter().any(|it| it.image.len() > IMAGE_MAX) {
            return Err(format!("the name of an image may have {IMAGE_MAX} bytes, and any other text {TEXT_MAX}"));
        }
        platforms.sort();
        unchecked_namespaces.sort();
        let entries =
            images.into_iter().map(|UsedImage { image, namespace, digest }| ReportedImage { image, namespace, digest });
        Ok((ClusterFacts { identity, platforms, unchecked_namespaces }, entries.collect()))
    }
}
