//! Records which account has which password or token, and which of these secrets have been revoked (invariant I41). The rows
//! do not count towards any limit on documents, and never expire.

use std::collections::BTreeSet;

use flotilla_storage::StorageError;

use super::{Applied, State, documents, keys, restore_key};
use crate::answer::{Outcome, Refusal};
use crate::command::{AccountsChange, DocumentChange};
use crate::document_kind::DocumentKind;
use crate::names::DocumentName;
use crate::provenance::Provenance;
use crate::secrets::{
    AccountOrigin, AccountSecret, Fingerprint, HeldSecrets, REVOKED_MAX, RevocationRecord, RevocationRecords,
    SecretIndex, UNKNOWN_ACCOUNT, has_tokens, objections,
};

/// How many rows one scan reads.
const PAGE: usize = 500;

/// Records the secrets from the documents of earlier levels, unless their adoption is already complete. A command with
/// `held` completes the adoption. Until then, no command changes an account, so all nodes that propose the adoption
/// have read the same documents.
pub(super) fn adopt(state: &mut State<'_>, revocations: &RevocationRecords, held: Option<&[HeldSecrets]>) -> Applied {
    if state.exists(&keys::accounts_adopted())? {
        return Ok(Ok(Outcome::Done));
    }
    merge(state, revocations)?;
    if let Some(held) = held {
        for HeldSecrets { account, secrets } in held {
            hold(state, account, secrets)?;
        }
        state.put(keys::accounts_adopted(), &())?;
    }
    Ok(Ok(Outcome::Done))
}

/// Changes documents, unless an account would get a secret that it may not have. The secrets that accounts lose end.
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
    let has_secrets = !change.held.is_empty() || !change.revocations.is_empty();
    let is_mirrored = change.terms.origin == AccountOrigin::Mirrored && has_secrets;
    // Earlier releases and backups have left accounts with secrets that work although they have been revoked. These secrets
    // are not disabled, and operators only get a warning.
    let mut tolerated = BTreeSet::new();
    if is_mirrored {
        tolerated = revoked_among_held(state)?;
        tolerated.retain(|secret| !disabled.contains(secret));
    }

    restore_key::revoke_key_with_account(state, change)?;
    replace_secrets(state, change, &disabled)?;
    merge(state, &change.revocations)?;
    revoke_held(state, &change.disabled)?;
    for account in &change.revoked {
        revoke(state, account, change.now_ms)?;
    }

    if is_mirrored || !disabled.is_empty() || !change.disabled.is_empty() {
        let mut disabled_after = revoked_among_held(state)?;
        disabled_after.retain(|secret| {
            let is_revoked_at_primary = is_mirrored && !tolerated.contains(secret);
            disabled.contains(secret) || change.disabled.contains(secret) || is_revoked_at_primary
        });
        if disabled_after != disabled {
            state.put(keys::kind_revision(DocumentKind::Revocations), &state.index())?;
            state.replace(keys::disabled_secrets(), &disabled_after)?;
        }
    }
    Ok(Ok(Outcome::Done))
}

/// The [named](AccountSecret::named) fingerprints of the secrets that have been revoked although an account still has them.
fn revoked_among_held(state: &State<'_>) -> Result<BTreeSet<Fingerprint>, StorageError> {
    let prefix = keys::all_held_secrets();
    let mut found = BTreeSet::new();
    for row in state.scan_all(&prefix, PAGE) {
        let (key, _) = row?;
        let account: DocumentName = keys::text_after(&key, prefix.len())?;
        for secret in state.held_by(&account)? {
            if state.is_revoked_for(&account, secret)? {
                found.insert(secret.named);
            }
        }
    }
    Ok(found)
}

/// Ends the secrets with these [named](AccountSecret::named) fingerprints, although their accounts keep them.
fn revoke_held(state: &mut State<'_>, named: &[Fingerprint]) -> Result<(), StorageError> {
    for &fingerprint in named {
        for account in state.holders(fingerprint, 1)? {
            for secret in state.held_by(&account)? {
                if secret.named == fingerprint {
                    end(state, &account, secret)?;
                }
            }
        }
    }
    Ok(())
}

/// Whether a change states the secrets of exactly the users and robots whose documents it changes.
fn describes_all_accounts(change: &AccountsChange) -> bool {
    let mut changed = BTreeSet::new();
    for DocumentChange { name, .. } in &change.documents.changes {
        if matches!(name.kind(), DocumentKind::User | DocumentKind::Robot) {
            changed.insert(name);
        }
    }
    let described: BTreeSet<&DocumentName> = change.held.iter().map(|held| &held.account).collect();
    changed == described
}

/// Gives the accounts of a change their new secrets, and revokes the secrets that they lose. A token that moves to another
/// robot does not end.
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
            let is_revived = change.terms.revives && disabled.contains(&secret.named);
            if !former.contains(&secret) || is_revived {
                gained.insert(secret.plain);
                gain(state, change, account, secret)?;
            }
        }
        for secret in former {
            if !secrets.contains(&secret) {
                lost.push((account, secret));
            }
        }
        hold(state, account, secrets)?;
    }

    // For mirrored accounts, the other site says which secrets have been revoked. A copied account may lose a token in one
    // entry, and the token may return under another name in the next entry.
    if change.terms.origin == AccountOrigin::Mirrored {
        return Ok(());
    }
    // The site that leads may still use a secret that the backup does not know, and would copy its end.
    if state.notes().provenance == Provenance::FirstComparison && change.terms.origin == AccountOrigin::Restored {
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

/// Revives a secret that an account is about to get, if the secret has been revoked.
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
            // Nobody has asked for the revival, so it must not add an entry that would revive the secret at other sites.
            AccountOrigin::Copied => forget(state, fingerprint)?,
            AccountOrigin::Applied | AccountOrigin::Restored => {
                let was_revived = set_revoked(state, account, fingerprint, false)?;
                if was_revived && !has_tokens(account) {
                    // Personal tokens are tied to the password's hash, and nobody has asked to revive them.
                    revoke(state, account.as_str(), change.now_ms)?;
                }
            }
        }
    }
    Ok(())
}

/// Ends a secret under both of its fingerprints.
fn end(state: &mut State<'_>, account: &DocumentName, secret: AccountSecret) -> Result<(), StorageError> {
    set_revoked(state, account, secret.plain, true)?;
    set_revoked(state, account, secret.named, true)?;
    Ok(())
}

/// Adds entries until a secret has been revoked or is valid, as `is_revoked` demands. Returns whether any entry was added.
fn set_revoked(
    state: &mut State<'_>,
    account: &DocumentName,
    fingerprint: Fingerprint,
    is_revoked: bool,
) -> Result<bool, StorageError> {
    let mut is_changed = false;
    // Several entries are needed if an earlier entry was dropped while later entries are still recorded.
    for _ in 0..REVOKED_MAX {
        if state.is_revoked(fingerprint)? == is_revoked {
            break;
        }
        let next_entry = fingerprint.entry(state.entry_count(fingerprint)?);
        add(state, account.as_str(), &RevocationRecord { revoked_ms: 0, fingerprints: vec![next_entry] })?;
        is_changed = true;
    }
    Ok(is_changed)
}

/// Replaces the secrets that an account has.
fn hold(state: &mut State<'_>, account: &DocumentName, secrets: &[AccountSecret]) -> Result<(), StorageError> {
    for secret in state.held_by(account)? {
        state.delete(keys::secret_holder(secret.plain, account));
        state.delete(keys::secret_holder(secret.named, account));
    }
    for secret in secrets {
        state.put(keys::secret_holder(secret.plain, account), &())?;
        state.put(keys::secret_holder(secret.named, account), &())?;
    }
    if secrets.is_empty() {
        state.delete(keys::held_secrets(account));
        return Ok(());
    }
    state.put(keys::held_secrets(account), &secrets)
}

/// Merges records into the stored records. A fingerprint of [`UNKNOWN_ACCOUNT`] is skipped if it is already recorded,
/// or if an account has that secret.
fn merge(state: &mut State<'_>, revocations: &RevocationRecords) -> Result<(), StorageError> {
    for (account, record) in revocations {
        if account != UNKNOWN_ACCOUNT {
            add(state, account, record)?;
        }
    }

    let mut unknown = RevocationRecord::default();
    if let Some(record) = revocations.get(UNKNOWN_ACCOUNT) {
        for &fingerprint in &record.fingerprints {
            if !state.is_recorded(fingerprint)? && state.holders(fingerprint, 1)?.is_empty() {
                unknown.fingerprints.push(fingerprint);
            }
        }
    }
    add(state, UNKNOWN_ACCOUNT, &unknown)
}

/// Adds entries and a revocation to the record of an account. Beyond [`REVOKED_MAX`] entries, the oldest are dropped.
fn add(state: &mut State<'_>, account: &str, added: &RevocationRecord) -> Result<(), StorageError> {
    let mut record = record_of(state, account)?;
    let mut is_changed = added.revoked_ms > record.revoked_ms;
    record.revoked_ms = record.revoked_ms.max(added.revoked_ms);
    for &fingerprint in &added.fingerprints {
        let key = keys::revoked_for(fingerprint, account);
        if !state.exists(&key)? {
            state.put(key, &())?;
            record.fingerprints.push(fingerprint);
            is_changed = true;
        }
    }
    let excess = record.fingerprints.len().saturating_sub(REVOKED_MAX);
    for fingerprint in record.fingerprints.drain(..excess) {
        state.delete(keys::revoked_for(fingerprint, account));
    }
    if is_changed { store(state, account, &record) } else { Ok(()) }
}

/// Removes the entry that has revoked a secret from all records.
fn forget(state: &mut State<'_>, secret: Fingerprint) -> Result<(), StorageError> {
    if !state.is_revoked(secret)? {
        return Ok(());
    }
    let last_entry = secret.entry(state.entry_count(secret)? - 1);
    let prefix = keys::revoked_secret(last_entry);
    let rows = state.scan_some(&prefix, None, PAGE)?;
    for (key, _) in &rows {
        let account: String = keys::text_after(key, prefix.len())?;
        let mut record = record_of(state, &account)?;
        record.fingerprints.retain(|other| *other != last_entry);
        store(state, &account, &record)?;
        state.delete(key.clone());
    }
    Ok(())
}

/// Revokes the personal tokens and sessions of a user, or of all users of an issuer.
///
/// A token contains the time of the last revocation that its node knew, and ends when there is a later revocation. So
/// the new time must be later than every time that such a token can contain, whatever the clock says.
fn revoke(state: &mut State<'_>, account: &str, now_ms: u64) -> Result<(), StorageError> {
    let mut last_ms = record_of(state, account)?.revoked_ms;
    if let Some(user) = account.strip_prefix("user/")
        && let Some((issuer, _)) = user.split_once('/')
    {
        let issuer_record = record_of(state, &format!("issuer/{issuer}"))?;
        last_ms = last_ms.max(issuer_record.revoked_ms);
    }
    if let Some(issuer) = account.strip_prefix("issuer/") {
        let users = keys::revocation_record(&format!("user/{issuer}/"));
        let mut after = None;
        while let Some((key, _)) = state.first_after(&users, after.as_deref())? {
            let user_record: RevocationRecord = state.get(&key)?.unwrap_or_default();
            last_ms = last_ms.max(user_record.revoked_ms);
            after = Some(key);
        }
    }

    let revoked_ms = now_ms.max(last_ms.saturating_add(1));
    add(state, account, &RevocationRecord { revoked_ms, fingerprints: Vec::new() })
}

fn record_of(state: &State<'_>, account: &str) -> Result<RevocationRecord, StorageError> {
    Ok(state.get(&keys::revocation_record(account))?.unwrap_or_default())
}

fn store(state: &mut State<'_>, account: &str, record: &RevocationRecord) -> Result<(), StorageError> {
    // Logins and other sites read the records again when this revision changes.
    state.put(keys::kind_revision(DocumentKind::Revocations), &state.index())?;
    state.delete_long(keys::revocation_record(account))?;
    if *record == RevocationRecord::default() { Ok(()) } else { state.put(keys::revocation_record(account), record) }
}

impl SecretIndex for State<'_> {
    fn held_by(&self, account: &DocumentName) -> Result<Vec<AccountSecret>, StorageError> {
        Ok(self.get(&keys::held_secrets(account))?.unwrap_or_default())
    }

    fn holders(&self, fingerprint: Fingerprint, limit: usize) -> Result<Vec<DocumentName>, StorageError> {
        let prefix = keys::secret_holders(fingerprint);
        let rows = self.scan_some(&prefix, None, limit)?;
        rows.iter().map(|(key, _)| keys::text_after(key, prefix.len())).collect()
    }

    fn is_recorded(&self, entry: Fingerprint) -> Result<bool, StorageError> {
        self.has_rows(&keys::revoked_secret(entry))
    }
}
