//! What reporters and nodes send each other.

use std::fmt;
use std::marker::PhantomData;

use flotilla_raft::{ClusterFacts, ReportedImage};
use flotilla_storage::Digest;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// The most entries in a report.
pub(crate) const ENTRIES_MAX: usize = 50_000;

/// The longest name of an image in a report, in bytes.
const IMAGE_MAX: usize = 2048;

/// The longest text in a report other than the name of an image, in bytes.
const TEXT_MAX: usize = 253;

/// The most entries in a report's list of platforms, and in its list of namespaces without the webhooks.
const FACTS_MAX: usize = 1000;

/// A moment at the registry. A reporter gets it before it lists its cluster, and returns it with the report, so its own
/// clock and delays on the way do not matter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ReportTicket {
    pub(crate) revision: u64,
    pub(crate) time_ms: u64,
}

/// Whether to report now. Only list the cluster after this response has arrived.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ReportTurn {
    /// The current revision, for the report.
    pub(crate) revision: u64,
    /// The current time in milliseconds since the Unix epoch, for the report.
    pub(crate) time_ms: u64,
    pub(crate) is_due: bool,
}

/// Everything that a Kubernetes cluster uses. It replaces the last report.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ClusterReport {
    /// From the response to `GET` before the cluster was listed.
    pub(crate) revision: u64,
    /// From the same response.
    pub(crate) time_ms: u64,
    /// The uid of the namespace kube-system.
    pub(crate) identity: String,
    /// The platforms of the worker nodes, such as `linux/amd64`.
    #[serde(deserialize_with = "at_most::<FACTS_MAX, _, _>")]
    pub(crate) platforms: Vec<String>,
    /// The namespaces that the webhooks leave out.
    #[serde(deserialize_with = "at_most::<FACTS_MAX, _, _>")]
    pub(crate) unchecked_namespaces: Vec<String>,
    /// Up to 50,000 entries.
    #[serde(deserialize_with = "at_most::<ENTRIES_MAX, _, _>")]
    pub(crate) images: Vec<UsedImage>,
}

/// One use of an image.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct UsedImage {
    /// Its name, as a pod or workload writes it.
    pub(crate) image: String,
    /// Where it runs or can start; null if it is only mentioned, as by the old ReplicaSets of a Deployment.
    pub(crate) namespace: Option<String>,
    /// A manifest that pods run under this name.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) digest: Option<Digest>,
}

/// By how many entries a report differs from the last one.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ReportReceipt {
    pub(crate) added: usize,
    pub(crate) removed: usize,
    /// What the reporter's operator should know, if this site follows another one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<String>,
}

impl ClusterReport {
    /// Checks the lengths of the texts, and converts the report to the form in which the state stores it.
    pub(super) fn into_parts(self) -> Result<(ClusterFacts, Vec<ReportedImage>), String> {
        let Self { identity, mut platforms, mut unchecked_namespaces, images, .. } = self;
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

/// Reads a list, and stops at the first entry beyond `MAX`. Short entries take many times their size in memory.
pub(super) fn at_most<'de, const MAX: usize, T: Deserialize<'de>, D: Deserializer<'de>>(
    list: D,
) -> Result<Vec<T>, D::Error> {
    struct Entries<const MAX: usize, T>(PhantomData<T>);

    impl<'de, const MAX: usize, T: Deserialize<'de>> Visitor<'de> for Entries<MAX, T> {
        type Value = Vec<T>;

        fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
            out.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
            let mut entries = Vec::new();
            while let Some(entry) = list.next_element()? {
                if entries.len() == MAX {
                    return Err(A::Error::custom(format_args!(
                        "a report may have {ENTRIES_MAX} images, and {FACTS_MAX} entries in its other lists"
                    )));
                }
                entries.push(entry);
            }
            Ok(entries)
        }
    }

    list.deserialize_seq(Entries::<MAX, T>(PhantomData))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn each_list_of_a_report_is_refused_before_its_end_is_read() {
        let report = ClusterReport {
            revision: 1,
            time_ms: 1,
            identity: "a".to_owned(),
            platforms: vec!["linux/amd64".to_owned()],
            unchecked_namespaces: vec!["a".to_owned()],
            images: vec![UsedImage { image: "a".to_owned(), namespace: None, digest: None }],
        };
        let Value::Object(fields) = json!(report) else { unreachable!("a report is an object") };
        for (name, list) in fields.iter().filter(|(_, value)| value.is_array()) {
            let endless = format!("{{\"{name}\": [{}", format!("{},", list[0]).repeat(ENTRIES_MAX + 1));
            let error = serde_json::from_str::<ClusterReport>(&endless).unwrap_err();
            assert!(error.to_string().starts_with("a report may have"), "{name}: {error}");
        }
        let mut full = json!(report);
        full["platforms"] = json!(vec!["a"; FACTS_MAX]);
        assert!(serde_json::from_value::<ClusterReport>(full).is_ok());
    }
}
