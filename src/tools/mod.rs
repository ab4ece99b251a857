//! The programs that run beside the nodes, each in a folder or file of its own.
//!
//! They **never** parse arguments: `cli` does that, and passes on plain values.

pub(crate) mod backup;
pub(crate) mod credential_provider;
pub(crate) mod dev;
pub(crate) mod drill;
pub(crate) mod node_setup;
pub(crate) mod reporter;
pub(crate) mod scanner;
