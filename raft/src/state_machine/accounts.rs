//! Which account has which password or token, and what has ended (invariant I41). These rows count towards no limit of
//! documents, and no time deletes them.

use std::collections::BTreeSet;

use flotilla_storage::StorageError;

use super::{Applied, State, documents, keys};
use crate::answer::{Outcome, Refusal};
use crate::command::{AccountsChange, DocumentChange};
use crate::names::DocumentName;
use crate::secrets::{
    AccountOrigin, AccountSecret, ENDED_MAX, EndedRecord, EndedRecords, Fingerprint, HeldSecrets, SecretIndex,
    UNKNOWN_ACCOUNT, has_tokens, objections,
};

/// How many rows one scan reads.
const PAGE: usize = 500;

/// Records what the documents of earlier levels say, unless that is complete already. `held` completes it. Until then, no
/// command changes an account, so all nodes that propose this have read the same documents.
pub(super) fn adopt(state: &mut State<'_>, ended: &EndedRecords, held: Option<&[HeldSecrets]>) -> Applied {
    if state.exists(&keys::accounts_adopted())? {
        return Ok(Ok(Outcome::Done));
    }
    merge(state, ended)?;
    if let Some(held) = held {
        for HeldSecrets { account, secrets } in held {
            hold(state, account, secrets)?;
        }
        state.put(keys::accounts_adopted(), &())?;
    }
    Ok(Ok(Outcome::Done))
}

/// Changes documents, unless an account would get a secret that it cannot have. Whatever an account loses has ended.
pub(super) fn change(state: &mut State<'_>, change: &AccountsChange) -> Applied {
    if !state.exists(&keys::accounts_adopted())?
        || !describes_all_accounts(change)
        || !objections(&*state, &change.held, change.terms)?.is_empty()
    {
        return Ok(Err(Refusal::SecretsChanged));
    }
    if let Err(refusal) = documents::change_batch(state, &change.documents)? {
        return Ok(Err(refusal));
    }
    replace_secrets(state, change)?;
    merge(state, &change.ended)?;
    for account in &change.revoked {
        revoke(state, account, change.now_ms)?;
    }
    Ok(Ok(Outcome::Done))
}

fn describes_all_accounts(change: &AccountsChange) -> bool {
    let names = change.documents.changes.iter().map(|DocumentChange { name, .. }| name);
    let accounts = BTreeSet::from_iter(names.filter(|name| matches!(name.kind(), "user" | "robot")));
    accounts == change.held.iter().map(|held| &held.account).collect()
}

fn replace_secrets(state: &mut State<'_>, change: &AccountsChange) -> Result<(), StorageError> {
    let mut lost = Vec::new();
    let mut gained = BTreeSet::new();
    for HeldSecrets { account, secrets } in &change.held {
        let former = state.held_by(account)?;
        for secret in secrets.iter().filter(|secret| !former.contains(secret)) {
            gained.insert(secret.plain);
            let is_revived = forget(state, secret.named)?;
            if has_tokens(account) {
                forget(state, secret.plain)?;
            } else if is_revived && change.terms.origin != AccountOrigin::Copied {
                // Personal tokens are tied to the hash, and nobody has asked for them.
                revoke(state, account.as_str(), change.now_ms)?;
            }
        }
        lost.extend(former.into_iter().filter(|secret| !secrets.contains(secret)).map(|secret| (account, secret)));
        hold(state, account, secrets)?;
    }
    for (account, secret) in lost {
        let has_moved = has_tokens(account) && gained.contains(&secret.plain);
        if !has_moved {
            add(
                state,
                account.as_str(),
                &EndedRecord { revoked_ms: 0, fingerprints: vec![secret.plain, secret.named] },
            )?;
        }
    }
    Ok(())
}

/// Replaces the secrets that an account has.
fn hold(state: &mut State<'_>, account: &DocumentName, secrets: &[AccountSecret]) -> Result<(), StorageError> {
    for fingerprint in state.held_by(account)?.iter().flat_map(|secret| [secret.plain, secret.named]) {
        state.delete(keys::secret_holder(fingerprint, account));
    }
    for fingerprint in secrets.iter().flat_map(|secret| [secret.plain, secret.named]) {
        state.put(keys::secret_holder(fingerprint, account), &())?;
    }
    if secrets.is_empty() {
        state.delete(keys::held_secrets(account));
        return Ok(());
    }
    state.put(keys::held_secrets(account), &secrets)
}

fn merge(state: &mut State<'_>, ended: &EndedRecords) -> Result<(), StorageError> {
    for (account, record) in ended.iter().filter(|(account, _)| *account != UNKNOWN_ACCOUNT) {
        add(state, account, record)?;
    }
    let mut unknown = EndedRecord::default();
    for &fingerprint in ended.get(UNKNOWN_ACCOUNT).iter().flat_map(|record| &record.fingerprints) {
        if !state.has_ended(fingerprint)? && state.holders(fingerprint, 1)?.is_empty() {
            unknown.fingerprints.push(fingerprint);
        }
    }
    add(state, UNKNOWN_ACCOUNT, &unknown)
}

/// Adds to the record of an account.
fn add(state: &mut State<'_>, account: &str, added: &EndedRecord) -> Result<(), StorageError> {
    let mut record = record_of(state, account)?;
    let mut is_changed = added.revoked_ms > record.revoked_ms;
    record.revoked_ms = record.revoked_ms.max(added.revoked_ms);
    for &fingerprint in &added.fingerprints {
        let key = keys::ended_for(fingerprint, account);
        if !state.exists(&key)? {
            state.put(key, &())?;
            record.fingerprints.push(fingerprint);
            is_changed = true;
        }
    }
    let excess = record.fingerprints.len().saturating_sub(ENDED_MAX);
    for fingerprint in record.fingerprints.drain(..excess) {
        state.delete(keys::ended_for(fingerprint, account));
    }
    if is_changed { store(state, account, &record) } else { Ok(()) }
}

/// Removes a fingerprint from all records. Returns whether any had it.
fn forget(state: &mut State<'_>, fingerprint: Fingerprint) -> Result<bool, StorageError> {
    let prefix = keys::ended_secret(fingerprint);
    let rows = state.scan_some(&prefix, None, PAGE)?;
    for (key, _) in &rows {
        let account: String = keys::text_after(key, prefix.len())?;
        let mut record = record_of(state, &account)?;
        record.fingerprints.retain(|other| *other != fingerprint);
        store(state, &account, &record)?;
        state.delete(key.clone());
    }
    Ok(!rows.is_empty())
}

/// A token contains the last revocation that its node knew, and ends when there is a later one. So the new time is later than
/// each that such a token can contain, whatever the clock says.
fn revoke(state: &mut State<'_>, account: &str, now_ms: u64) -> Result<(), StorageError> {
    let mut last_ms = record_of(state, account)?.revoked_ms;
    if let Some((issuer, _)) = account.strip_prefix("user/").and_then(|name| name.split_once('/')) {
        last_ms = last_ms.max(record_of(state, &format!("issuer/{issuer}"))?.revoked_ms);
    }
    if let Some(issuer) = account.strip_prefix("issuer/") {
        let users = keys::ended_record(&format!("user/{issuer}/"));
        let mut after = None;
        while let Some((key, _)) = state.first_after(&users, after.as_deref())? {
            last_ms = last_ms.max(state.get::<EndedRecord>(&key)?.unwrap_or_default().revoked_ms);
            after = Some(key);
        }
    }
    add(state, account, &EndedRecord { revoked_ms: now_ms.max(last_ms.saturating_add(1)), fingerprints: Vec::new() })
}

fn record_of(state: &State<'_>, account: &str) -> Result<EndedRecord, StorageError> {
    Ok(state.get(&keys::ended_record(account))?.unwrap_or_default())
}

fn store(state: &mut State<'_>, account: &str, record: &EndedRecord) -> Result<(), StorageError> {
    // Logins and other sites read the records again when this revision changes.
    state.put(keys::kind_revision("revocations"), &state.index())?;
    state.delete_long(keys::ended_record(account))?;
    if *record == EndedRecord::default() { Ok(()) } else { state.put(keys::ended_record(account), record) }
}

impl SecretIndex for State<'_> {
    fn held_by(&self, account: &DocumentName) -> Result<Vec<AccountSecret>, StorageError> {
        Ok(self.get(&keys::held_secrets(account))?.unwrap_or_default())
    }

    fn holders(&self, fingerprint: Fingerprint, limit: usize) -> Result<Vec<DocumentName>, StorageError> {
        let prefix = keys::secret_holders(fingerprint);
        self.scan_some(&prefix, None, limit)?.iter().map(|(key, _)| keys::text_after(key, prefix.len())).collect()
    }

    fn has_ended(&self, fingerprint: Fingerprint) -> Result<bool, StorageError> {
        Ok(self.first_after(&keys::ended_secret(fingerprint), None)?.is_some())
    }
}
