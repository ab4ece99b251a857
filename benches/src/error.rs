//! What can go wrong with a request, told apart by what the run does about it.

use std::fmt;

/// The registry served or named other content than was pushed: the run ends at once.
#[derive(Debug)]
pub(crate) struct Mismatch(pub(crate) String);

impl fmt::Display for Mismatch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "MISMATCH: {}", self.0)
    }
}

impl std::error::Error for Mismatch {}

/// Fails with a [`Mismatch`] unless `got` equals `want`.
pub(crate) fn expect_same(what: &str, got: &str, want: &str) -> anyhow::Result<()> {
    if got == want {
        return Ok(());
    }
    Err(Mismatch(format!("{what}: got {got}, expected {want}")).into())
}
