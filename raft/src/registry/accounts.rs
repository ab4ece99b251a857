//! The passwords and tokens that accounts have, and the secrets and sessions that have been revoked.

use std::collections::BTreeSet;

use flotilla_storage::StorageError;

use super::Registry;
use crate::names::DocumentName;
use crate::secrets::{AccountSecret, Fingerprint, RevocationRecord, RevocationRecords, SecretIndex};
use crate::state_machine::keys;
use crate::state_machine::logouts::Logouts;

impl Registry {
    /// The sessions that an account such as `user:alice` has ended by logging out.
    pub fn logouts(&self, account: &str) -> Result<Logouts, StorageError> {
        Ok(self.row(&keys::logouts(account))?.unwrap_or_default())
    }

    /// Whether the rows about secrets are complete. Until they are, only the documents and their history are complete.
    pub fn has_adopted_accounts(&self) -> Result<bool, StorageError> {
        Ok(self.stored(&keys::accounts_adopted())?.is_some())
    }

    /// The record of the secrets and sessions that have been revoked for one account. The account is named as in
    /// [`RevocationRecords`].
    pub fn revocation_record(&self, account: &str) -> Result<RevocationRecord, StorageError> {
        Ok(self.row(&keys::revocation_record(account))?.unwrap_or_default())
    }

    /// Visits the records of the accounts after `after`, in order, for as long as `visit` returns `true`. Accounts are
    /// named as in [`RevocationRecords`].
    pub fn each_revocation_record(
        &self,
        after: &str,
        mut visit: impl FnMut(String, RevocationRecord) -> bool,
    ) -> Result<(), StorageError> {
        let prefix = keys::revocation_record("");
        let mut after = keys::revocation_record(after);
        while let Some((key, stored)) = self.stored_rows(&prefix, Some(after.as_slice()), 1)?.pop() {
            if let Some(record) = self.scanned(&key, &stored)?
                && !visit(keys::text_after(&key, prefix.len())?, record)
            {
                break;
            }
            after = key;
        }
        Ok(())
    }

    /// The secrets that have been revoked and do not work, although accounts have them. Each fingerprint covers the secret's
    /// hash and the name of its account.
    pub fn disabled_secrets(&self) -> Result<BTreeSet<Fingerprint>, StorageError> {
        Ok(self.row(&keys::disabled_secrets())?.unwrap_or_default())
    }

    /// The records of the revoked secrets and sessions of all accounts.
    pub fn revocation_records(&self) -> Result<RevocationRecords, StorageError> {
        let mut records = RevocationRecords::new();
        self.each_revocation_record("", |account, record| {
            records.insert(account, record);
            true
        })?;
        Ok(records)
    }
}

impl SecretIndex for Registry {
    fn held_by(&self, account: &DocumentName) -> Result<Vec<AccountSecret>, StorageError> {
        Ok(self.row(&keys::held_secrets(account))?.unwrap_or_default())
    }

    fn holders(&self, fingerprint: Fingerprint, limit: usize) -> Result<Vec<DocumentName>, StorageError> {
        self.stored_names(&keys::secret_holders(fingerprint), None, limit)
    }

    fn is_recorded(&self, fingerprint: Fingerprint) -> Result<bool, StorageError> {
        Ok(!self.stored_rows(&keys::revoked_secret(fingerprint), None, 1)?.is_empty())
    }
}
