//! The entries of a list of referrers. Rows store them, and a rollback may carry them.

use serde::{Deserialize, Serialize};

/// A manifest in the list of its subject's referrers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Referrer {
    /// The media type of the manifest.
    pub media_type: String,
    /// The size of the manifest in bytes.
    pub size: u64,
    /// The artifact type of the manifest.
    pub artifact_type: Option<String>,
    /// The annotations of the manifest, as keys and values.
    pub annotations: Vec<(String, String)>,
}
