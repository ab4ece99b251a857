//! What rows and commands say about the push of a tag. Encoded by position.

use serde::{Deserialize, Serialize};

/// The place of a tag in the order of pushes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagPush {
    /// When the tag was last pushed, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The revision at which the tag was pointed at its manifest.
    pub revision: u64,
    /// The actor who pointed the tag at its manifest.
    pub actor: String,
}
