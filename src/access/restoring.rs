//! Logins while the cluster is being restored (docs/adr/0037).

use std::sync::Arc;

use flotilla_raft::WholeState as _;
use flotilla_storage::{Algorithm, Digest};

use super::accounts::Identity;
use super::client::{Client, Login};
use super::{Access, LoginError};

/// The beginning of the password that an import makes up for one run of a restore.
pub(crate) const RESTORE_KEY_PREFIX: &str = "flotilla-restore-";

impl Access {
    /// Refuses accounts while the cluster does not know which of their secrets have ended. Call this before the accounts
    /// are read.
    pub(super) fn check_not_locked(&self) -> Result<(), LoginError> {
        let registry = self.0.consensus.registry();
        if registry.restore()?.is_locked() { Err(LoginError::Restoring) } else { Ok(()) }
    }

    /// Lets the import act for the administrator who started it, even if the backup replaces that account.
    pub(super) async fn log_in_restore(&self, key: &str) -> Result<Arc<Client>, LoginError> {
        let consensus = &self.0.consensus;
        let digest = Some(Digest::of(Algorithm::Sha256, key.as_bytes()));
        let mut restore = consensus.registry().restore()?;
        if restore.key != digest {
            // This node may not know yet that the import has begun.
            consensus.read_barrier().await.map_err(|_| LoginError::Unavailable("the leader".to_owned()))?;
            restore = consensus.registry().restore()?;
        }
        if restore.key != digest {
            return Err(LoginError::RestoreEnded);
        }
        let identity = Arc::new(Identity::new(&restore.by, Vec::new()));
        Ok(Arc::new(Client { identity, login: Login::RestoreKey, ..Client::unrestricted() }))
    }
}
