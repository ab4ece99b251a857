//! What rows and commands say about the push of a tag. Encoded by position.

use serde::{Deserialize, Serialize};

/// The place of a tag in the order of pushes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagPush {
    /// When it was last pushed, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The revision at which it got its manifest.
    pub revision: u64,
    /// Who gave it that manifest.
    pub actor: String,
}
