//! What a list of referrers shows. Rows store it, and a rollback may carry it.

use serde::{Deserialize, Serialize};

/// A manifest in the list of its subject's referrers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Referrer {
    /// Its media type.
    pub media_type: String,
    /// Its size in bytes.
    pub size: u64,
    /// Its artifact type.
    pub artifact_type: Option<String>,
    /// Its annotations.
    pub annotations: Vec<(String, String)>,
}
