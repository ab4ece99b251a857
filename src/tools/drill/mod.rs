//! `flotilla drill`: puts load on a running cluster, runs a command that causes a failure, and reports what clients
//! saw.
//!
//! Trace: [`run`] waits for a healthy [`cluster`], starts the [`load`], runs the command, waits until the cluster is
//! healthy again, reads everything back ([`read_back`]), and compares the [`figures`] with the [`objectives`]. With
//! `--through-url`, it also counts single [`requests`].

mod cluster;
pub(crate) mod failover;
mod figures;
mod ledger;
mod load;
mod moving_tag;
pub(crate) mod objectives;
mod read_back;
mod report;
mod requests;
pub(crate) mod run;
