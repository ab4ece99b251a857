//! The scanner: scans images with Trivy, and signs the results (ADR 0038).
//!
//! [`run`] has the key and talks to the registry. [`trivy`] is another process, which has neither, and reads the images.
//! They only share a [`socket`].

mod backlog;
mod connection;
mod run;
mod scan;
mod socket;
mod trivy;

pub(crate) use run::Scanner;
pub(crate) use scan::ScanOptions;
pub(crate) use trivy::ServeTrivy;
