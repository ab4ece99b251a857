//! The key with which an import logs in must not outlive the account that started the restore.

use flotilla_storage::StorageError;

use super::{State, keys};
use crate::actor::Actor;
use crate::command::AccountsChange;
use crate::restore::{RestoreRecord, RestoreStage};
use crate::secrets::SecretIndex as _;

/// Ends the login of the import if a change takes a secret from the account that started it, or revokes that account. Call
/// this before the secrets are replaced.
pub(super) fn revoke_key_with_account(state: &mut State<'_>, change: &AccountsChange) -> Result<(), StorageError> {
    let record = state.restore()?;
    // The backup may replace the account.
    let is_by_import = record.stage == RestoreStage::Documents && state.actor() == record.by;
    if record.key.is_none() || is_by_import {
        return Ok(());
    }
    let mut accounts = Vec::new();
    match Actor::parse(&record.by) {
        Actor::Robot(name) => accounts.push(format!("robot/{name}")),
        Actor::User(name) => {
            accounts.push(format!("user/{name}"));
            if let Some((issuer, _)) = name.split_once('/') {
                accounts.push(format!("issuer/{issuer}"));
            }
        }
        _ => return Ok(()),
    }

    let is_own = |name: &str| accounts.iter().any(|account| account == name);
    let mut is_revoked = change.revoked.iter().any(|name| is_own(name));
    is_revoked |= change.documents.changes.iter().any(|it| it.text.is_none() && is_own(it.name.as_str()));
    for held in change.held.iter().filter(|held| is_own(held.account.as_str())) {
        is_revoked |= state.held_by(&held.account)?.iter().any(|secret| !held.secrets.contains(secret));
    }
    for fingerprint in &change.disabled {
        is_revoked |= state.holders(*fingerprint, 1)?.iter().any(|holder| is_own(holder.as_str()));
    }
    if is_revoked {
        state.replace(keys::restore(), &RestoreRecord { key: None, ..record })?;
    }
    Ok(())
}
