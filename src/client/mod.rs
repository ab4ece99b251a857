//! How commands and tools reach a running node, and log in there.
//!
//! It **never** reads the state of a node except through its API.

pub(crate) mod api;
pub(crate) mod blocks;
pub(crate) mod documents;
pub(crate) mod password;
pub(crate) mod remembered;
