//! When manifests were last pulled.

use flotilla_storage::{Digest, Keyspace, StorageError};

use super::Registry;
use crate::command::Pulled;
use crate::names::RepositoryName;
use crate::state_machine::keys;

impl Registry {
    /// When a manifest was last pulled, in milliseconds since the Unix epoch, as far as that is recorded.
    pub fn pulled_ms(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<u64>, StorageError> {
        self.row(&keys::pulled(repository, digest))
    }

    /// Visits the manifests that were last pulled at this time or later, in milliseconds since the Unix epoch.
    pub fn each_pull(&self, since_ms: u64, mut visit: impl FnMut(Pulled)) -> Result<(), StorageError> {
        self.each_row(&[Keyspace::Pulled.prefix()], |key, stored| {
            let time_ms = self.decoded(stored)?;
            if time_ms >= since_ms {
                let (repository, digest) = keys::parse_held(key)?;
                visit(Pulled { repository, digest, time_ms });
            }
            Ok(())
        })
    }

    /// Since when pulls are recorded, in milliseconds since the Unix epoch; `None` if they are not.
    pub fn pulls_recorded_since_ms(&self) -> Result<Option<u64>, StorageError> {
        self.row(&keys::pulls_recorded())
    }
}
