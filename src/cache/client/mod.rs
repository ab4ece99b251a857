//! Reads from other registries. The cache, admission and `flotilla import` all ask through this layer, so they tolerate the
//! same deviations from the distribution specification. It stores nothing, and never waits to repeat a failed request:
//! its callers decide that by the [`Fault`].
//!
//! [`repository`] and [`lists`] know what to ask, and what to try instead. [`sending`] sends one request. It answers a
//! [`challenge`] with a [`login`] from the [`keychain`], and follows [`redirects`] to permitted [`addresses`].

mod addresses;
mod challenge;
mod error;
mod harbor;
mod keychain;
mod lists;
mod login;
mod metrics;
mod outages;
mod proxies;
mod redirects;
mod repository;
mod response;
mod sending;

pub(crate) use error::{Fault, RemoteError};
pub(crate) use harbor::HarborPage;
pub(crate) use lists::{Paged, RemoteReferrer};
pub(crate) use metrics::Metrics;
pub(crate) use repository::{RemoteManifest, RemoteRepository};
pub(crate) use sending::{Observed, RemoteClient};
