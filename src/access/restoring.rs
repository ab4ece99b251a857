//! Logins while the cluster is being restored (docs/adr/0037).

use std::sync::Arc;

use flotilla_raft::restore::RestoreRecord;
use flotilla_raft::{DocumentKind, DocumentName, Provenance, WholeState as _};
use flotilla_storage::{Algorithm, Digest, StorageError};

use super::accounts::Identity;
use super::client::{Client, Login};
use super::{Access, LoginError};
use crate::documents::access::Permission;
use crate::process::blocking::blocking;

/// The beginning of the password that an import makes up for one run of a restore.
pub(crate) const RESTORE_KEY_PREFIX: &str = "flotilla-restore-";

impl Access {
    /// Refuses accounts while the cluster does not know which of their secrets have been revoked. Call this before the accounts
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
        if restore.key != digest || self.is_demoted(&restore).await? {
            return Err(LoginError::RestoreEnded);
        }
        let identity = Arc::new(Identity::new(&restore.by, Vec::new()));
        Ok(Arc::new(Client { identity, login: Login::RestoreKey, ..Client::unrestricted() }))
    }

    /// Whether the account that started an import is no administrator, after a change that is not from the backup.
    async fn is_demoted(&self, restore: &RestoreRecord) -> Result<bool, StorageError> {
        let accounts = self.accounts().await?;
        let Some(account) = accounts.account(&restore.by) else { return Ok(false) };
        if accounts.reason(&account.identity, Permission::Admin, None).is_some() {
            return Ok(false);
        }
        let mut deciding = vec![DocumentName::default_of(DocumentKind::Access)];
        deciding.extend(restore.by.replacen(':', "/", 1).parse::<DocumentName>());
        for name in deciding {
            let registry = self.0.consensus.registry().clone();
            let newest = blocking(move || registry.document_version(&name, None)).await??;
            if newest.is_some_and(|(revision, version)| revision > restore.run && version.provenance == Provenance::Own)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
