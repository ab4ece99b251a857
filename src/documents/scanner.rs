//! The document `scanner`: the account of `flotilla scanner run`, and the keys whose scans count (ADR 0038).
//!
//! The trusted, the retired and the revoked keys are sets that only grow, so versions combine in any order. The login
//! belongs to one site (ADR 0045).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_raft::{DocumentKind, level};
use flotilla_storage::Digest;
use flotilla_storage::planted::Bug;
use serde::{Deserialize, Serialize};

use super::account::RobotToken;
use super::signer::{Credential, Signer};
use super::unknown_authority::UnknownAuthority;
use super::{InvalidDocument, yaml};
use crate::values::public_key::PublicKey;
use crate::values::syntax::or_empty;

/// The name of the scanner in the audit log and as a signer. No access rule can name it.
pub(crate) const SCANNER: &str = "flotilla-scanner";

/// The most keys that the document lists.
const KEYS_MAX: usize = 100;

/// The keys of the vulnerability scanner. The Helm chart or `flotilla scanner init` writes this document.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct ScannerDocument {
    kind: String,
    /// The public key of the scanner, in PEM format. Without it, no scanner can log in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// The SHA-256 hash of the token that the scanner derives from its private key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(pattern = "^[0-9a-fA-F]{64}$"))]
    login: Option<String>,
    /// The other keys whose scans count. Unless `imported` lists them, they are retired, and can never log in again.
    #[serde(default, deserialize_with = "or_empty", skip_serializing_if = "Vec::is_empty")]
    former_keys: Vec<String>,
    /// The fingerprints of the keys that were removed from `former_keys`. They never count again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    revoked: BTreeSet<Digest>,
    /// The fingerprints of those `former_keys` that nobody has retired. They come from a backup or from the primary site.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    imported: BTreeSet<Digest>,
    /// The fingerprints of retired keys that are not among `former_keys`, because only another site has trusted them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    retired: BTreeSet<Digest>,
    /// Left by an upgrade: the fingerprints of retired keys that other sites may keep using.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    retired_only_here: BTreeSet<Digest>,
    /// The fingerprints of keys that keep working here, although another site has retired them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    retired_elsewhere: BTreeSet<Digest>,
    /// The fingerprints of keys that still count here, although another site has revoked them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    revoked_elsewhere: BTreeSet<Digest>,
    /// Whether this site has lost its key because another site, or a backup, has retired or revoked it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    awaits_key: bool,
}

/// The parsed document. The default one trusts no key.
#[derive(Debug, Clone, Default)]
pub(crate) struct ScannerKeys {
    /// The keys whose scans count, by their fingerprints.
    pub(crate) signers: BTreeMap<Digest, Arc<Signer>>,
    /// The same keys in PEM format, the oldest first.
    written: Vec<(Digest, String)>,
    /// The keys that can never log in again, apart from the revoked ones.
    retired: BTreeSet<Digest>,
    /// The keys whose scans never count again.
    revoked: BTreeSet<Digest>,
    pub(crate) login: Option<ScannerLogin>,
    /// Whether the login was lost without a decision at this site.
    pub(crate) awaits_key: bool,
    exceptions: KeyDifferences,
}

/// The key with which this site's scanner logs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ScannerLogin {
    /// The fingerprint of the key.
    pub(crate) key: Digest,
    /// The hash of its token.
    pub(crate) hash: [u8; 32],
}

/// The keys about which two sites disagree: since release 0.17, or because they do not share their accounts. They keep
/// working where they did.
#[derive(Debug, Clone, Default)]
struct KeyDifferences {
    retired_only_here: BTreeSet<Digest>,
    retired_elsewhere: BTreeSet<Digest>,
    revoked_elsewhere: BTreeSet<Digest>,
}

/// The fingerprints of a site's scanner keys.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default)]
pub(crate) struct KeyFingerprints {
    /// The key that can log in.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    current: Option<Digest>,
    /// The other trusted keys that nobody has retired.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    imported: BTreeSet<Digest>,
    /// The keys that can never log in again.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    retired: BTreeSet<Digest>,
    /// The keys whose scans do not count.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    revoked: BTreeSet<Digest>,
}

impl ScannerKeys {
    /// Parses the document.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let document: ScannerDocument = yaml(text)?;
        if document.former_keys.len() >= KEYS_MAX {
            return Err(InvalidDocument(format!("former_keys: must have fewer than {KEYS_MAX} entries")));
        }
        let ScannerDocument { retired, revoked, awaits_key, .. } = document;
        let ScannerDocument { retired_only_here, retired_elsewhere, revoked_elsewhere, .. } = document;
        let exceptions = KeyDifferences { retired_only_here, retired_elsewhere, revoked_elsewhere };
        let mut keys = Self { retired, revoked, awaits_key, exceptions, ..Self::default() };
        for (number, pem) in document.former_keys.iter().enumerate() {
            let key = keys.trust(pem).map_err(|reason| InvalidDocument(format!("former_keys[{number}]: {reason}")))?;
            if !document.imported.contains(&key) {
                keys.retired.insert(key);
            }
        }
        match (document.key, document.login) {
            (Some(pem), Some(hash)) => keys.set_login(&pem, hash)?,
            (None, None) => {}
            _ => return Err(InvalidDocument("`key` and `login` belong together: use `flotilla scanner init`".into())),
        }
        keys.drop_revoked();
        Ok(keys)
    }

    /// The text to store, in the form that all nodes understand at a level.
    pub(crate) fn text(&self, level: u32) -> Result<String, InvalidDocument> {
        let KeyDifferences { retired_only_here, retired_elsewhere, revoked_elsewhere } = self.exceptions.clone();
        let mut document = ScannerDocument {
            kind: DocumentKind::Scanner.to_string(),
            login: self.login.map(|login| hex::encode(login.hash)),
            revoked: self.revoked.clone(),
            imported: self.imported(),
            retired_only_here,
            retired_elsewhere,
            revoked_elsewhere,
            awaits_key: self.awaits_key,
            ..ScannerDocument::default()
        };
        for (key, pem) in &self.written {
            if self.current() == Some(*key) {
                document.key = Some(pem.clone());
            } else {
                document.former_keys.push(pem.clone());
            }
        }
        if level >= level::ONE_WRITER {
            document.retired = self.retired.iter().copied().filter(|key| !self.signers.contains_key(key)).collect();
        }
        serde_saphyr::to_string(&document).map_err(|error| InvalidDocument(error.to_string()))
    }

    /// The level from which on all nodes understand the whole document.
    pub(crate) fn level(&self) -> u32 {
        if self.retired.iter().all(|key| self.signers.contains_key(key)) { level::FLOOR } else { level::ONE_WRITER }
    }

    /// The fingerprint of the key that can log in.
    pub(crate) fn current(&self) -> Option<Digest> {
        self.login.map(|login| login.key)
    }

    /// Lets a key log in. `hash` is that of its token.
    pub(crate) fn set_login(&mut self, pem: &str, hash: String) -> Result<(), InvalidDocument> {
        let key = self.trust(pem).map_err(|reason| InvalidDocument(format!("key: {reason}")))?;
        let hash = RobotToken { sha256: hash, expires: None }.hash();
        let hash = hash.ok_or_else(|| InvalidDocument("login: expected 64 hexadecimal digits".into()))?;
        self.login = Some(ScannerLogin { key, hash });
        self.awaits_key = false;
        Ok(())
    }

    /// Retires the key that can log in.
    pub(crate) fn retire_key(&mut self) {
        self.retired.extend(self.login.take().map(|login| login.key));
        self.awaits_key = false;
    }

    /// Whether this is the fingerprint of a revoked key.
    pub(crate) fn has_revoked(&self, key: Digest) -> bool {
        self.revoked.contains(&key)
    }

    /// Whether this is the fingerprint of a retired or a revoked key.
    pub(crate) fn has_retired(&self, key: Digest) -> bool {
        self.has_revoked(key) || self.retired.contains(&key)
    }

    /// Whether the current key can log in, although another site has retired or revoked it.
    pub(crate) fn is_current_retired_elsewhere(&self) -> bool {
        let KeyDifferences { retired_elsewhere, revoked_elsewhere, .. } = &self.exceptions;
        self.current().is_some_and(|key| retired_elsewhere.contains(&key) || revoked_elsewhere.contains(&key))
    }

    /// Whether the scans of a key count, although another site has revoked it.
    pub(crate) fn trusts_key_revoked_elsewhere(&self) -> bool {
        self.signers.keys().any(|key| self.exceptions.revoked_elsewhere.contains(key))
    }

    /// Notes the keys that work here although another site has retired or revoked them, so that `flotilla status` warns.
    /// Returns whether any is new.
    pub(crate) fn note_differences(&mut self, other: &KeyFingerprints) -> bool {
        let mut is_new = false;
        if let Some(key) = self.current()
            && other.retired.contains(&key)
        {
            is_new |= self.exceptions.retired_elsewhere.insert(key);
        }
        for key in other.revoked.iter().filter(|key| self.signers.contains_key(key)) {
            is_new |= self.exceptions.revoked_elsewhere.insert(*key);
        }
        is_new
    }

    /// Leaves out the keys that are only trusted, which a site of the previous release would take for retired ones.
    pub(crate) fn drop_imported(&mut self) {
        let imported = self.imported();
        self.signers.retain(|key, _| !imported.contains(key));
        self.written.retain(|(key, _)| !imported.contains(key));
    }

    /// What any site that follows this one may know about the keys.
    pub(crate) fn fingerprints(&self) -> KeyFingerprints {
        let Self { retired, revoked, .. } = self.clone();
        KeyFingerprints { current: self.current(), imported: self.imported(), retired, revoked }
    }

    /// Takes a version that somebody applies. Its login replaces this one, whose key is then retired. A key that the version
    /// lacks is only revoked if its author `has_read` this one.
    pub(super) fn apply(&mut self, new: &Self, has_read: bool) -> Result<(), InvalidDocument> {
        if new.current().is_some_and(|key| self.has_retired(key)) {
            return Err(InvalidDocument("scanner: its key has been retired; leave this document out".to_owned()));
        }
        if has_read {
            let is_removed = |key: &Digest| !new.signers.contains_key(key) && self.current() != Some(*key);
            let removed = Vec::from_iter(self.signers.keys().copied().filter(is_removed));
            self.revoked.extend(removed);
        }
        let awaits_key = self.awaits_key && new.awaits_key;
        if self.current() != new.current() {
            self.retire_key();
        }
        self.login = new.login;
        self.add(new);
        self.awaits_key = awaits_key;
        Ok(())
    }

    /// Adds the keys of a backup. Its login only fills an empty one.
    pub(super) fn add_backup(&mut self, backup: &Self) {
        self.awaits_key |= backup.awaits_key && self.signers.is_empty();
        self.exceptions.retired_only_here.extend(&backup.exceptions.retired_only_here);
        self.exceptions.retired_elsewhere.extend(&backup.exceptions.retired_elsewhere);
        self.exceptions.revoked_elsewhere.extend(&backup.exceptions.revoked_elsewhere);
        self.add(backup);
        if self.login.is_none() && backup.current().is_some_and(|key| !self.has_retired(key)) {
            self.login = backup.login;
            self.awaits_key = false;
        }
    }

    /// Adds the keys that another site has retired or revoked and, if that site `is_trusted`, those that it trusts.
    pub(super) fn add_site(&mut self, other: &Self, is_trusted: bool) {
        let mut taken = if is_trusted { other.clone() } else { Self::default() };
        let retired = &other.retired - &other.exceptions.retired_only_here;
        // The sites now agree about these.
        self.exceptions.retired_only_here.retain(|key| !other.retired.contains(key));
        taken.retired = &retired - &self.exceptions.retired_elsewhere;
        taken.revoked = &other.revoked - &self.exceptions.revoked_elsewhere;
        if Bug::IgnoreRetiredKeys.is_planted() {
            taken.retired.clear();
        }
        self.add(&taken);
    }

    /// Unites the three sets, and ends the login if its key is now retired.
    fn add(&mut self, other: &Self) {
        self.written.extend(other.written.iter().filter(|(key, _)| !self.signers.contains_key(key)).cloned());
        self.signers.extend(other.signers.clone());
        self.retired.extend(&other.retired);
        self.revoked.extend(&other.revoked);
        self.awaits_key |= self.current().is_some_and(|key| self.has_retired(key));
        self.drop_revoked();
    }

    /// Removes the revoked keys from everything else, and a login that no longer works.
    fn drop_revoked(&mut self) {
        if self.current().is_some_and(|key| self.has_retired(key)) {
            self.login = None;
        }
        self.signers.retain(|key, _| !self.revoked.contains(key));
        self.written.retain(|(key, _)| !self.revoked.contains(key));
        let KeyDifferences { retired_only_here, retired_elsewhere, revoked_elsewhere } = &mut self.exceptions;
        for keys in [&mut self.retired, retired_only_here, retired_elsewhere, revoked_elsewhere] {
            keys.retain(|key| !self.revoked.contains(key));
        }
    }

    fn trust(&mut self, pem: &str) -> Result<Digest, String> {
        let signer = Signer {
            name: SCANNER.to_owned(),
            credential: Credential::Key(PublicKey::parse(pem)?),
            repository: None,
            unknown_authority: UnknownAuthority::default(),
        };
        let key = signer.fingerprint();
        if self.signers.insert(key, signer.into()).is_none() {
            self.written.push((key, pem.to_owned()));
        }
        Ok(key)
    }

    /// The trusted keys that neither log in here nor are retired.
    fn imported(&self) -> BTreeSet<Digest> {
        self.signers.keys().copied().filter(|key| self.current() != Some(*key) && !self.has_retired(*key)).collect()
    }
}

#[cfg(test)]
mod tests;
