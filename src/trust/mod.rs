//! What is known about an image, and who vouches for it. [`signatures`] verifies signatures and attestations, [`scans`] reads scans,
//! SBOMs and records of builds, and [`inspection`] puts both together for people. [`helm`] reads the README and the
//! values of a chart. [`scanning`] has the results of Flotilla's own scanner.
//!
//! It **never** decides whether an image may run: `admission/` does. It never asks another server, not even a transparency log.

pub(crate) mod helm;
pub(crate) mod inspection;
pub(crate) mod scanning;
pub(crate) mod scans;
pub(crate) mod signatures;
