//! A client of OCI registries, and images to push with it. `flotilla drill`, the demo of `flotilla dev`, the tests and
//! the benchmarks all use it.
//!
//! It **never** imports a crate of the product, because shared types would hide mistakes on the wire. It keeps no record
//! of what was acknowledged and gives no verdict: each user has its own, so that one mistake cannot blind all of them.
//!
//! Trace: an [`image`] → `push.rs` or `pull.rs` → [`Client::send`] chooses a node → a [`Reply`] or a [`RequestError`].

#![warn(missing_docs)]

mod client;
pub mod image;
mod login;
mod pull;
mod push;
mod reply;

pub use client::{Client, http, plain_http, trusting_http};
pub use push::{OCTETS, Pushed, Way, with_query};
pub use reply::{Outcome, Reply, RequestError, path_of};
pub use reqwest::Method;
