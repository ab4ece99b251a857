//! What the documents and their earlier versions say about passwords and tokens. This stands in for the rows of the state until
//! the first change of an account, which then fills them.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::secrets::{
    AccountSecret, Fingerprint, HeldSecrets, REVOKED_MAX, RevocationRecords, SecretIndex, UNKNOWN_ACCOUNT, has_tokens,
};
use flotilla_raft::{DocumentKind, DocumentName, Registry};
use flotilla_storage::StorageError;

use super::account::{is_account, secrets_in};
use super::issuer::Issuer;
use super::revocations::Revocations;

/// The secrets that accounts have, and those that they had.
#[derive(Default)]
pub(super) struct SecretHistory {
    /// What has been revoked.
    pub(super) records: RevocationRecords,
    held: BTreeMap<DocumentName, Vec<AccountSecret>>,
    holders: BTreeMap<Fingerprint, Vec<DocumentName>>,
    revoked: BTreeSet<Fingerprint>,
}

impl SecretHistory {
    /// Reads all versions of all accounts. Does blocking I/O.
    pub(super) fn read(registry: &Registry) -> Result<Self, StorageError> {
        let mut history = Self::default();
        let mut revocations = RevocationRecords::new();
        for name in registry.document_names()? {
            if is_account(&name) {
                history.add_account(&name, &versions(registry, &name)?);
            } else if name.kind() == DocumentKind::Issuer {
                if let Some(time_ms) = login_revoked_ms(registry, &name)? {
                    history.records.entry(name.to_string()).or_default().revoked_ms = time_ms;
                }
            } else if name.kind() == DocumentKind::Revocations {
                revocations = readable_revocations(registry, &name)?.records();
            }
        }
        history.complete(revocations);
        Ok(history)
    }

    /// The secrets of all accounts.
    pub(super) fn all_held(&self) -> Vec<HeldSecrets> {
        let held = self.held.iter();
        held.map(|(account, secrets)| HeldSecrets { account: account.clone(), secrets: secrets.clone() }).collect()
    }

    /// Adds an account with the secrets in each of its versions, newest first.
    fn add_account(&mut self, account: &DocumentName, versions: &[Vec<AccountSecret>]) {
        let Some((current, earlier)) = versions.split_first() else { return };
        for fingerprint in current.iter().flat_map(|secret| [secret.plain, secret.named]) {
            self.holders.entry(fingerprint).or_default().push(account.clone());
        }
        self.held.insert(account.clone(), current.clone());
        let mut seen = BTreeSet::new();
        for secret in earlier.iter().rev().flatten().filter(|secret| !current.contains(secret)) {
            if seen.insert(secret.plain) {
                self.records.entry(account.to_string()).or_default().fingerprints.extend([secret.plain, secret.named]);
            }
        }
    }

    /// Adds the records of the document `revocations`, and removes the tokens that have only moved to another robot.
    fn complete(&mut self, revocations: RevocationRecords) {
        for account in self.held.keys().filter(|account| has_tokens(account)) {
            if let Some(record) = self.records.get_mut(account.as_str()) {
                let lost = record.fingerprints.chunks(2).filter(|pair| !self.holders.contains_key(&pair[0]));
                record.fingerprints = lost.flatten().copied().collect();
            }
        }
        for (account, mut record) in revocations {
            if account == UNKNOWN_ACCOUNT {
                record.fingerprints.retain(|fingerprint| !self.holders.contains_key(fingerprint));
                record.fingerprints.drain(..record.fingerprints.len().saturating_sub(REVOKED_MAX));
                self.records.insert(account, record);
            } else {
                self.records.entry(account).or_default().revoked_ms = record.revoked_ms;
            }
        }
        self.records.retain(|_, record| record.revoked_ms > 0 || !record.fingerprints.is_empty());
        self.revoked = self.records.values().flat_map(|record| &record.fingerprints).copied().collect();
    }
}

/// The secrets in each version of an account that this release can read, newest first. A deletion has none.
fn versions(registry: &Registry, account: &DocumentName) -> Result<Vec<Vec<AccountSecret>>, StorageError> {
    let mut found = Vec::new();
    let mut before = None;
    while let Some((revision, version)) = registry.document_version(account, before)? {
        before = Some(revision);
        match version.text {
            Some(text) => found.extend(secrets_in(account, &text)),
            None => found.push(Vec::new()),
        }
    }
    Ok(found)
}

/// The document `revocations`. If it is unreadable, its newest readable version counts until a corrected one is applied.
fn readable_revocations(registry: &Registry, name: &DocumentName) -> Result<Revocations, StorageError> {
    let mut before = None;
    while let Some((revision, version)) = registry.document_version(name, before)? {
        let Some(text) = version.text else { break };
        if let Ok(revocations) = Revocations::parse(&text) {
            return Ok(revocations);
        }
        before = Some(revision);
    }
    Ok(Revocations::default())
}

/// When an issuer was deleted or lost its `login`, in milliseconds since the Unix epoch; `None` if it has one, or never had.
fn login_revoked_ms(registry: &Registry, issuer: &DocumentName) -> Result<Option<u64>, StorageError> {
    let mut revoked_ms = None;
    let mut before = None;
    while let Some((revision, version)) = registry.document_version(issuer, before)? {
        if version.text.is_some_and(|text| Issuer::parse(&text).is_ok_and(|issuer| issuer.login.is_some())) {
            return Ok(revoked_ms);
        }
        revoked_ms = Some(version.time_ms);
        before = Some(revision);
    }
    Ok(None)
}

impl SecretIndex for SecretHistory {
    fn held_by(&self, account: &DocumentName) -> Result<Vec<AccountSecret>, StorageError> {
        Ok(self.held.get(account).cloned().unwrap_or_default())
    }

    fn holders(&self, fingerprint: Fingerprint, limit: usize) -> Result<Vec<DocumentName>, StorageError> {
        Ok(self.holders.get(&fingerprint).into_iter().flatten().take(limit).cloned().collect())
    }

    fn is_recorded(&self, fingerprint: Fingerprint) -> Result<bool, StorageError> {
        Ok(self.revoked.contains(&fingerprint))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::account::account_secret;

    #[test]
    fn only_what_no_longer_works_is_revoked() {
        let secret = |name: &str, hash: &str| account_secret(name, hash.as_bytes());
        let mut history = SecretHistory::default();
        for (account, versions) in [
            ("robot/old", vec![vec![], vec![secret("old", "moved")], vec![secret("old", "leaked")]]),
            ("robot/new", vec![vec![secret("new", "moved")]]),
            ("user/ann", vec![vec![secret("ann", "own")], vec![secret("ann", "shared")]]),
            ("user/bob", vec![vec![secret("bob", "shared")]]),
        ] {
            history.add_account(&account.parse().unwrap(), &versions);
        }
        let declared = format!("['{}', '{}']", secret("gone", "token").named, secret("bob", "shared").named);
        let text =
            format!("{{kind: revocations, users: [{{name: ann, time: 1970-01-01T00:00:05Z}}], declared: {declared}}}");
        history.complete(Revocations::parse(&text).unwrap().records());

        let is_revoked = |name, hash| history.is_revoked(secret(name, hash).named).unwrap();
        assert!(is_revoked("old", "leaked") && is_revoked("ann", "shared") && is_revoked("gone", "token"));
        assert!(!is_revoked("old", "moved") && !is_revoked("bob", "shared") && !is_revoked("ann", "own"));
        assert!(!history.is_revoked(secret("new", "moved").plain).unwrap());
        assert_eq!(history.records["user/ann"].revoked_ms, 5000);
    }
}
