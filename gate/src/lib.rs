//! The release gate: the long checks that a release must pass, run in as many parts as it takes (docs/adr/0029).
//!
//! Trace: [`steps`] reads the list → [`run`] chooses what is due, and `shell` runs it → [`record`] keeps each result →
//! [`manual`] shows the record to users, and [`releases`] refuses a release without a complete one.
//!
//! This crate knows no step: they are all in `gate/steps.toml`. It never commits.

pub mod checkout;
pub mod manual;
pub mod record;
pub mod releases;
pub mod run;
mod shell;
pub mod steps;
