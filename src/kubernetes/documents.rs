//! The ConfigMap in which an installation declares its documents.

use anyhow::Context as _;
use flotilla_storage::Digest;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::time::timeout;

use super::{ANSWER_LIMIT, Installation};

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

impl Installation {
    /// The declared documents as they are now; `None` if the StatefulSet names no ConfigMap.
    ///
    /// # Errors
    /// The API server does not answer, or fails.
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
    ///
    /// # Errors
    /// The API server does not answer, or refuses.
    pub(crate) async fn noted_applied(&self) -> anyhow::Result<Option<Digest>> {
        let name = self.cluster_map();
        let found = self.read_map(&name).await?.with_context(|| format!("cannot read the ConfigMap {name}"))?;
        let annotations = found.and_then(|found| found.metadata.annotations).unwrap_or_default();
        Ok(annotations.get(APPLIED_ANNOTATION).and_then(|digest| digest.parse().ok()))
    }

    /// Notes which documents were applied while an upgrade is not complete.
    ///
    /// # Errors
    /// The API server does not answer, or refuses.
    pub(crate) async fn note_applied(&self, digest: Digest) -> anyhow::Result<()> {
        let name = self.cluster_map();
        let patch = Patch::Merge(json!({"metadata": {"annotations": {APPLIED_ANNOTATION: digest.to_string()}}}));
        let patched = timeout(ANSWER_LIMIT, self.config_maps().patch(&name, &PatchParams::default(), &patch)).await;
        let patched = patched.with_context(|| format!("cannot write the ConfigMap {name}: no answer"))?;
        patched.map(drop).with_context(|| format!("cannot write the ConfigMap {name}"))
    }

    /// The outer error means that there was no answer.
    async fn read_map(&self, name: &str) -> anyhow::Result<kube::Result<Option<ConfigMap>>> {
        let found = timeout(ANSWER_LIMIT, self.config_maps().get_opt(name)).await;
        found.with_context(|| format!("cannot read the ConfigMap {name}: no answer"))
    }
}
