//! The ConfigMap in which an installation declares its documents.

use anyhow::Context as _;
use parking_lot::Mutex;

use super::Installation;
use crate::process::problems::Problem;

/// The key with the documents.
const DOCUMENTS_KEY: &str = "documents.yaml";

/// The ConfigMap that the StatefulSet names.
pub(crate) struct Declaration {
    pub(crate) name: String,
    /// Its uid; empty if it cannot be read. While it did not exist, a job may have applied other documents.
    pub(crate) uid: String,
    /// Its `resourceVersion`; empty if it cannot be read.
    pub(crate) version: String,
    /// The documents, or why there are none.
    pub(crate) text: Result<String, String>,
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
}
