//! The ConfigMap in which an installation declares its documents.

use anyhow::Context as _;
use flotilla_raft::DocumentName;
use flotilla_storage::Digest;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Installation;
use crate::process::problems::Problem;

/// The key with the documents.
const DOCUMENTS_KEY: &str = "documents.yaml";

/// The annotation of the nodes' own ConfigMap that says what was applied, until the state can record that.
const APPLIED_ANNOTATION: &str = "flotilla.dev/applied-documents";

/// The ConfigMap that the StatefulSet names.
pub(crate) struct Declaration {
    pub(crate) name: String,
    /// Its uid; empty if it cannot be read. While it did not exist, an earlier release may have applied other documents.
    pub(crate) uid: String,
    /// Its `resourceVersion`; empty if it cannot be read.
    pub(crate) version: String,
    /// The documents, or why there are none.
    pub(crate) text: Result<String, String>,
}

/// What stands in for the record in the state until an upgrade is complete.
#[derive(Serialize, Deserialize)]
pub(crate) struct AppliedNote {
    pub(crate) digest: Digest,
    /// The document that had changed last, with its revision. A state without that version comes from older disks.
    pub(crate) newest: Option<(DocumentName, u64)>,
}

/// What has become of the declared documents, as this node last found.
#[derive(Default)]
pub(crate) struct Declared {
    problems: Mutex<Vec<Problem>>,
    /// Locked while this node applies them.
    pub(crate) turn: tokio::sync::Mutex<()>,
}

impl Declared {
    /// The problems of the declared documents: they have a mistake, or some are not in force.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.problems.lock().clone()
    }

    /// Replaces the problems after the ConfigMap has been read again.
    pub(crate) fn set_problems(&self, problems: Vec<Problem>) {
        *self.problems.lock() = problems;
    }
}

impl Installation {
    /// The declared documents as they are now; `None` if the StatefulSet names no ConfigMap.
    pub(crate) async fn declaration(&self) -> anyhow::Result<Option<Declaration>> {
        let Some(name) = self.size().await?.and_then(|size| size.documents) else { return Ok(None) };
        let unread = |reason: &str| Declaration {
            name: name.clone(),
            uid: String::new(),
            version: String::new(),
            text: Err(reason.to_owned()),
        };
        let found = match self.read_map(&name).await? {
            Ok(Some(found)) => found,
            Ok(None) => return Ok(Some(unread("it does not exist"))),
            Err(kube::Error::Api(refused)) if refused.code == 403 => {
                return Ok(Some(unread("the nodes may not read it: grant their ServiceAccount `get` on it")));
            }
            Err(error) => return Err(error).with_context(|| format!("cannot read the ConfigMap {name}")),
        };
        let text = found.data.unwrap_or_default().remove(DOCUMENTS_KEY);
        Ok(Some(Declaration {
            name,
            uid: found.metadata.uid.unwrap_or_default(),
            version: found.metadata.resource_version.unwrap_or_default(),
            text: text.ok_or_else(|| format!("it has no key {DOCUMENTS_KEY}")),
        }))
    }

    /// What [`Installation::note_applied`] has noted last.
    pub(crate) async fn noted_applied(&self) -> anyhow::Result<Option<AppliedNote>> {
        Ok(self.annotation(APPLIED_ANNOTATION).await?.and_then(|text| serde_json::from_str(&text).ok()))
    }

    /// Notes which documents were applied while an upgrade is not complete.
    pub(crate) async fn note_applied(&self, note: &AppliedNote) -> anyhow::Result<()> {
        self.annotate(json!({APPLIED_ANNOTATION: serde_json::to_string(note)?})).await
    }
}
