//! What a client is told about each document of a change.

use flotilla_raft::DocumentName;
use serde::{Deserialize, Serialize};

use super::rights::RightChange;

/// The result for one document.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ChangedDocument {
    /// `KIND/NAME`
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) document: DocumentName,
    /// The revision of the active version, or of the deletion.
    pub(crate) revision: u64,
    pub(crate) result: DocumentResult,
    /// Who gains or loses which right.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) rights: Vec<RightChange>,
    /// Whether a person should read the warnings before the change is made.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) needs_confirmation: bool,
    /// The parts of the document that have no effect for now, and effects that its author may not expect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
    /// What else its author needs to know, such as the redirect URI of an issuer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) notes: Vec<String>,
    /// In a dry run: the text that would be stored, if that is not the declared one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) text: Option<String>,
    /// For the audit log: whether a password or token was revoked, although the change was skipped.
    #[serde(skip)]
    pub(crate) revokes_secrets: bool,
}

impl ChangedDocument {
    pub(crate) fn new(document: DocumentName, revision: u64, result: DocumentResult) -> Self {
        Self {
            document,
            revision,
            result,
            rights: Vec::new(),
            needs_confirmation: false,
            warnings: Vec::new(),
            notes: Vec::new(),
            text: None,
            revokes_secrets: false,
        }
    }

    pub(crate) fn skipped(document: DocumentName, revision: u64, reason: String) -> Self {
        Self { warnings: vec![reason], ..Self::new(document, revision, DocumentResult::Skipped) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum DocumentResult {
    Created,
    Changed,
    /// The document was the same before, so nothing was written.
    Unchanged,
    Deleted,
    /// The change was not made. A warning says why.
    Skipped,
}

impl DocumentResult {
    /// Whether something was written, or would be.
    pub(crate) fn is_made(self) -> bool {
        !matches!(self, Self::Unchanged | Self::Skipped)
    }
}
