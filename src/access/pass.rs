//! What a session or a personal token says about its user.

use serde::{Deserialize, Serialize};

/// The signed content of a session or a personal token. Its encoding is permanent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Pass {
    pub(super) who: String,
    /// The groups from an issuer, as the beginnings of their hashes: a hundred names would not fit into a cookie.
    pub(super) groups: Vec<[u8; 4]>,
    /// Whether the issuer has left out the groups.
    pub(super) lacks_groups: bool,
    /// What the person had logged in with, as [`super::token::source_tag`] signs it.
    pub(super) source: Vec<u8>,
    /// The person's last revocation when they logged in. This and the next are milliseconds since the Unix epoch.
    pub(super) revoked_ms: u64,
    pub(super) issued_ms: u64,
    pub(super) expires_ms: u64,
}
