//! The entries of a list of referrers. Rows store them, and a rollback may carry them.

use serde::{Deserialize, Serialize};

use crate::annotations::Annotations;

/// A manifest in the list of its subject's referrers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Referrer {
    /// The media type of the manifest.
    pub media_type: String,
    /// The size of the manifest in bytes.
    pub size: u64,
    /// The artifact type of the manifest.
    pub artifact_type: Option<String>,
    /// The annotations of the manifest. They may be abridged if it [is large](Self::is_large).
    pub annotations: Annotations,
}

impl Referrer {
    /// Whether a manifest of this size in bytes has too much room for annotations to repeat them in the log and the state.
    /// Lists then take them from the manifest itself, which they rely on: never raise this size.
    pub fn is_large(size: u64) -> bool {
        size > 64 << 10
    }
}
