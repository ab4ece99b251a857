//! Which account has which password or token, and what has ended (invariant I41). These rows count towards no limit of
//! documents, and no time deletes them.

use std::collections::BTreeSet;

use flotilla_storage::StorageError;

use super::{Applied, State, documents, keys};
use crate::answer::{Outcome, Refusal};
use crate::command::{AccountsChange, DocumentChange};
use crate::document_kind::DocumentKind;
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
    let disabled: BTreeSet<Fingerprint> = state.get(&keys::disabled_secrets())?.unwrap_or_default();
    let is_mirrored =
        change.terms.origin == AccountOrigin::Mirrored && !(change.held.is_empty() && change.ended.is_empty());
    // Earlier releases and backups have left accounts with ended secrets that work. Operators are only warned of those.
    let tolerated = if is_mirrored { &ended_among_held(state)? - &disabled } else { BTreeSet::new() };
    replace_secrets(state, change, &disabled)?;
    merge(state, &change.ended)?;
    end_held(state, &change.disabled)?;
    for account in &change.revoked {
        revoke(state, account, change.now_ms)?;
    }
    if is_mirrored || !disabled.is_empty() || !change.disabled.is_empty() {
        let mut now = ended_among_held(state)?;
        now.retain(|secret| {
            disabled.contains(secret)
                || change.disabled.contains(secret)
                || (is_mirrored && !tolerated.contains(secret))
        });
        if now != disabled {
            state.put(keys::kind_revision(DocumentKind::Revocations), &state.index())?;
            state.replace(keys::disabled_secrets(), &now)?;
        }
    }
    Ok(Ok(Outcome::Done))
}

/// The secrets that have ended although an account has them, as the fingerprints with the names.
fn ended_among_held(state: &State<'_>) -> Result<BTreeSet<Fingerprint>, StorageError> {
    let prefix = keys::all_held_secrets();
    let mut found = BTreeSet::new();
    let mut after = None;
    loop {
        for (key, _) in state.scan_some(&prefix, after.take().as_deref(), PAGE)? {
            let account = keys::text_after(&key, prefix.len())?;
            for secret in state.held_by(&account)? {
                if state.has_ended_for(&account, secret)? {
                    found.insert(secret.named);
                }
            }
            after = Some(key);
        }
        if after.is_none() {
            return Ok(found);
        }
    }
}

/// Ends secrets that their accounts keep.
fn end_held(state: &mut State<'_>, named: &[Fingerprint]) -> Result<(), StorageError> {
    for &fingerprint in named {
        for account in state.holders(fingerprint, 1)? {
            for secret in state.held_by(&account)?.into_iter().filter(|secret| secret.named == fingerprint) {
                end(state, &account, secret)?;
            }
        }
    }
    Ok(())
}

fn describes_all_accounts(change: &AccountsChange) -> bool {
    let names = change.documents.changes.iter().map(|DocumentChange { name, .. }| name);
    let accounts =
        BTreeSet::from_iter(names.filter(|name| matches!(name.kind(), DocumentKind::User | DocumentKind::Robot)));
    accounts == change.held.iter().map(|held| &held.account).collect()
}

fn replace_secrets(
    state: &mut State<'_>,
    change: &AccountsChange,
    disabled: &BTreeSet<Fingerprint>,
) -> Result<(), StorageError> {
    let mut lost = Vec::new();
    let mut gained = BTreeSet::new();
    for HeldSecrets { account, secrets } in &change.held {
        let former = state.held_by(account)?;
        for &secret in secrets {
            if !former.contains(&secret) || (change.terms.revives && disabled.contains(&secret.named)) {
                gained.insert(secret.plain);
                gain(state, change, account, secret)?;
            }
        }
        lost.extend(former.into_iter().filter(|secret| !secrets.contains(secret)).map(|secret| (account, secret)));
        hold(state, account, secrets)?;
    }
    // The other site says what has ended. A copy may lose a token in one entry, and get it under another name in the next.
    if change.terms.origin == AccountOrigin::Mirrored {
        return Ok(());
    }
    for (account, secret) in lost {
        let has_moved = has_tokens(account) && gained.contains(&secret.plain);
        if !has_moved {
            end(state, account, secret)?;
        }
    }
    Ok(())
}

/// Makes a secret valid that an account is about to get.
fn gain(
    state: &mut State<'_>,
    change: &AccountsChange,
    account: &DocumentName,
    secret: AccountSecret,
) -> Result<(), StorageError> {
    let fingerprints = if has_tokens(account) { vec![secret.named, secret.plain] } else { vec![secret.named] };
    for fingerprint in fingerprints {
        match change.terms.origin {
            AccountOrigin::Mirrored => {}
            // Nobody has asked for it, so this leaves no mark that would revive the secret at other sites.
            AccountOrigin::Copied => forget(state, fingerprint)?,
            AccountOrigin::Applied | AccountOrigin::Restored => {
                if set_ended(state, account, fingerprint, false)? && !has_tokens(account) {
                    // Personal tokens are tied to the hash, and nobody has asked for them.
                    revoke(state, account.as_str(), change.now_ms)?;
                }
            }
        }
    }
    Ok(())
}

fn end(state: &mut State<'_>, account: &DocumentName, secret: AccountSecret) -> Result<(), StorageError> {
    set_ended(state, account, secret.plain, true)?;
    set_ended(state, account, secret.named, true).map(drop)
}

/// Adds marks until a secret has ended, or is valid. Returns whether that was necessary.
fn set_ended(
    state: &mut State<'_>,
    account: &DocumentName,
    fingerprint: Fingerprint,
    has_ended: bool,
) -> Result<bool, StorageError> {
    let mut is_changed = false;
    // It takes more than one if an earlier mark was dropped, and later ones are still there.
    for _ in 0..ENDED_MAX {
        if state.has_ended(fingerprint)? == has_ended {
            break;
        }
        let fingerprints = vec![fingerprint.mark(state.marks(fingerprint)?)];
        add(state, account.as_str(), &EndedRecord { revoked_ms: 0, fingerprints })?;
        is_changed = true;
    }
    Ok(is_changed)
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
        if !state.is_recorded(fingerprint)? && state.holders(fingerprint, 1)?.is_empty() {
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

/// Removes the mark that has ended a secret from all records.
fn forget(state: &mut State<'_>, secret: Fingerprint) -> Result<(), StorageError> {
    if !state.has_ended(secret)? {
        return Ok(());
    }
    let fingerprint = secret.mark(state.marks(secret)? - 1);
    let prefix = keys::ended_secret(fingerprint);
    let rows = state.scan_some(&prefix, None, PAGE)?;
    for (key, _) in &rows {
        let account: String = keys::text_after(key, prefix.len())?;
        let mut record = record_of(state, &account)?;
        record.fingerprints.retain(|other| *other != fingerprint);
        store(state, &account, &record)?;
        state.delete(key.clone());
    }
    Ok(())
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
    state.put(keys::kind_revision(DocumentKind::Revocations), &state.index())?;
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

    fn is_recorded(&self, mark: Fingerprint) -> Result<bool, StorageError> {
        Ok(self.first_after(&keys::ended_secret(mark), None)?.is_some())
    }
}
