//! The newest sign that the root of a keyless signer is out of date. Each node remembers what it has seen itself.

use std::time::{Duration, Instant};

use flotilla_raft::RepositoryName;
use parking_lot::Mutex;

/// How long a signature counts after it was last looked at. Anybody who may push can attach one, so it must not count for ever.
const REMEMBERED_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// Where a signature was last seen that claims a signer's identity, but names an authority or a log that its root lacks.
#[derive(Debug, Default)]
pub(crate) struct UnknownAuthority(Mutex<Option<(RepositoryName, Instant)>>);

impl UnknownAuthority {
    /// Notes that this repository has such a signature.
    pub(crate) fn note(&self, repository: &RepositoryName) {
        *self.0.lock() = Some((repository.clone(), Instant::now()));
    }

    /// The repository of the last such signature, unless that was long ago.
    pub(crate) fn seen_in(&self) -> Option<RepositoryName> {
        let (repository, seen) = self.0.lock().clone()?;
        if seen.elapsed() < REMEMBERED_FOR { Some(repository) } else { None }
    }
}
