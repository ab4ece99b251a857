//! The results of Flotilla's own scanner (ADR 0038).
//!
//! Each scan of a platform is a referrer in one of the scanner's repositories, with a signed [`summary`] and Trivy's report.
//! [`stored`] finds and verifies them, and [`protocol`] has what the scanner and the nodes tell each other.

pub(crate) mod findings;
pub(crate) mod key;
pub(crate) mod protocol;
pub(crate) mod stored;
pub(crate) mod summary;
