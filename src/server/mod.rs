//! Runs a node: [`lifecycle`] starts and stops its parts in order, and [`ports`] listens for clients, other nodes and
//! Kubernetes. [`peer_api`] answers the other nodes, and [`incompatible`] runs instead of a node whose data needs
//! another release.
//!
//! It **never** implements a feature. It only hands each request to the folder that does.

pub(crate) mod incompatible;
pub(crate) mod lifecycle;
pub(crate) mod peer_api;
pub(crate) mod ports;
mod restoring;
