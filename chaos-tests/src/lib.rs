//! Proof: faults against real `flotilla serve` processes, and checks of what clients were promised.
//!
//! Sees only what clients and operators see. It **never** imports a crate of the product: shared
//! types would hide mistakes on the wire.
//!
//! Trace of a scenario: [`scenarios`] → [`cluster`] starts the nodes → [`workload`] pushes and
//! pulls through [`client`] and writes down every operation in [`history`] → [`nemesis`] does the
//! harm → [`checkers`] read the history.

#![warn(missing_docs)]

pub mod audit_export;
pub mod balancer;
mod browser;
pub mod checkers;
pub mod cluster;
pub mod dev;
pub mod disk;
pub mod distribution;
mod etcd;
pub mod fixture;
pub mod generated;
pub mod history;
pub mod issuer;
pub mod kubernetes;
pub mod life;
pub mod machines;
pub mod namespaces;
pub mod nemesis;
pub mod offered;
mod originals;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod raw;
pub mod reports;
pub mod scanner;
pub mod scenarios;
pub mod script;
pub mod signing;
pub mod slow_import;
pub mod tools;
mod undo;
pub mod wait;
pub mod webhooks;
pub mod workload;

pub use registry_client::{self as client, image};
