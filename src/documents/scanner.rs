//! The document `scanner`: the account of `flotilla scanner run`, and the keys whose scans count (ADR 0038).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::DocumentKind;
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::account::{RobotToken, is_name};
use super::signer::{Credential, Signer};
#[cfg(test)]
use super::stand_ins;
use super::unknown_authority::UnknownAuthority;
use super::{InvalidDocument, check_time, yaml};
use crate::values::duration;
use crate::values::public_key::PublicKey;
use crate::values::syntax::or_empty;

/// The name of the scanner in the audit log and as a signer. No access rule can name it.
pub(crate) const SCANNER: &str = "flotilla-scanner";

/// The most keys that the document lists.
const KEYS_MAX: usize = 100;

/// The keys of the vulnerability scanner. The Helm chart or `flotilla scanner init` writes this document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct ScannerDocument {
    kind: String,
    /// The public key of the scanner, in PEM format. Without it, no scanner can log in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<String>,
    /// The SHA-256 hash of the token that the scanner derives from its private key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(pattern = "^[0-9a-fA-F]{64}$"))]
    pub(crate) login: Option<String>,
    /// Retired keys. Their scans still count, but they cannot add any.
    #[serde(default, deserialize_with = "or_empty", skip_serializing_if = "Vec::is_empty")]
    former_keys: Vec<String>,
    /// The fingerprints of the keys that were removed from `former_keys`. They never count again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    revoked: BTreeSet<Digest>,
    /// The fingerprints of the former keys that nobody has retired: they were current in an imported backup.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    imported: BTreeSet<Digest>,
    /// The fingerprints of the former keys that this site retired as a replica, so the primary may still use them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    retired_only_here: BTreeSet<Digest>,
    /// The fingerprints of the keys that were still current here when another site had retired them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    retired_elsewhere: BTreeSet<Digest>,
    /// The fingerprints of the keys that still count here, although another site has revoked them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    revoked_elsewhere: BTreeSet<Digest>,
    /// Whether this site has lost its key because the other site retired or revoked it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) awaits_key: bool,
}

impl Default for ScannerDocument {
    fn default() -> Self {
        Self {
            kind: DocumentKind::Scanner.to_string(),
            key: None,
            login: None,
            former_keys: Vec::new(),
            revoked: BTreeSet::new(),
            imported: BTreeSet::new(),
            retired_only_here: BTreeSet::new(),
            retired_elsewhere: BTreeSet::new(),
            revoked_elsewhere: BTreeSet::new(),
            awaits_key: false,
        }
    }
}

impl ScannerDocument {
    /// Makes the current key a former one.
    pub(crate) fn retire_key(&mut self) {
        self.former_keys.extend(self.key.take());
        self.login = None;
        self.awaits_key = false;
    }

    /// Keeps the other site from retiring a key because this document lists it as a former one.
    pub(crate) fn note_retired_only_here(&mut self, key: Digest) {
        if !self.revoked.contains(&key) {
            self.retired_only_here.insert(key);
        }
    }

    /// Adds what another version of the document has noted about the keys. An old file must not erase that.
    fn add_notes_of(&mut self, other: &Self) {
        self.imported.extend(&other.imported);
        self.retired_only_here.extend(&other.retired_only_here);
        self.retired_elsewhere.extend(&other.retired_elsewhere);
        self.revoked_elsewhere.extend(&other.revoked_elsewhere);
    }

    /// Records keys as revoked, and removes all revoked ones.
    fn revoke<'a>(&mut self, fingerprints: impl IntoIterator<Item = &'a Digest>) {
        self.revoked.extend(fingerprints);
        let notes =
            [&mut self.imported, &mut self.retired_only_here, &mut self.retired_elsewhere, &mut self.revoked_elsewhere];
        for keys in notes {
            keys.retain(|key| !self.revoked.contains(key));
        }
        let is_revoked =
            |pem: &String| PublicKey::parse(pem).is_ok_and(|key| self.revoked.contains(&key.fingerprint()));
        self.former_keys.retain(|pem| !is_revoked(pem));
        if self.key.as_ref().is_some_and(is_revoked) {
            self.key = None;
            self.login = None;
        }
    }

    /// The text to store.
    pub(crate) fn text(&self) -> Result<String, InvalidDocument> {
        serde_saphyr::to_string(self).map_err(|error| InvalidDocument(error.to_string()))
    }
}

/// The parsed document. The default one trusts no key.
#[derive(Debug, Default)]
pub(crate) struct ScannerKeys {
    pub(crate) document: ScannerDocument,
    /// The fingerprint of the current key.
    pub(crate) current: Option<Digest>,
    /// The hash of its token.
    pub(crate) login: Option<[u8; 32]>,
    /// The current key and the former ones, by their fingerprints.
    pub(crate) signers: BTreeMap<Digest, Arc<Signer>>,
}

/// The fingerprints of a site's scanner keys, by which two sites compare them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default)]
pub(crate) struct KeyFingerprints {
    /// The key that can log in.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) current: Option<Digest>,
    /// The former keys that an import has added.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    imported: BTreeSet<Digest>,
    /// The other former keys.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    retired: BTreeSet<Digest>,
    /// The keys whose scans do not count.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    revoked: BTreeSet<Digest>,
}

impl KeyFingerprints {
    /// See [`ScannerKeys::end_imported_keys`].
    pub(crate) fn end_imported_keys(&mut self) {
        self.retired.append(&mut self.imported);
    }

    /// The keys whose scans count, but that cannot log in.
    pub(crate) fn former(&self) -> impl Iterator<Item = Digest> {
        self.retired.union(&self.imported).copied()
    }
}

impl ScannerKeys {
    /// Parses the document.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let document: ScannerDocument = yaml(text)?;
        if document.former_keys.len() >= KEYS_MAX {
            return Err(InvalidDocument(format!("former_keys: must have fewer than {KEYS_MAX} entries")));
        }
        let mut keys = Self::default();
        for (number, key) in document.former_keys.iter().enumerate() {
            keys.add(key).map_err(|reason| InvalidDocument(format!("former_keys[{number}]: {reason}")))?;
        }
        match (&document.key, &document.login) {
            (Some(key), Some(login)) => {
                keys.current = Some(keys.add(key).map_err(|reason| InvalidDocument(format!("key: {reason}")))?);
                let hash = RobotToken { sha256: login.clone(), expires: None }.hash();
                keys.login = Some(hash.ok_or_else(|| InvalidDocument("login: expected 64 hexadecimal digits".into()))?);
            }
            (None, None) => {}
            _ => return Err(InvalidDocument("`key` and `login` belong together: use `flotilla scanner init`".into())),
        }
        Ok(Self { document, ..keys })
    }

    fn add(&mut self, pem: &str) -> Result<Digest, String> {
        let signer = Signer {
            name: SCANNER.to_owned(),
            credential: Credential::Key(PublicKey::parse(pem)?),
            repository: None,
            unknown_authority: UnknownAuthority::default(),
        };
        let fingerprint = signer.fingerprint();
        self.signers.insert(fingerprint, signer.into());
        Ok(fingerprint)
    }

    /// What another site may know about the keys.
    pub(crate) fn fingerprints(&self) -> KeyFingerprints {
        let retired = self.signers.keys().copied().filter(|key| self.has_ended(*key)).collect();
        let ScannerDocument { imported, revoked, .. } = self.document.clone();
        KeyFingerprints { current: self.current, imported, retired, revoked }
    }

    /// Counts the imported keys as retired. A replica does that with the primary's, because these cannot log in there.
    pub(crate) fn end_imported_keys(&mut self) {
        self.document.imported.clear();
    }

    /// Notes the keys that another site has ended, and this one has not. The warning must outlast the loss of that site.
    pub(crate) fn noting(&self, other: &KeyFingerprints) -> ScannerDocument {
        let mut document = self.document.clone();
        document.retired_elsewhere.extend(self.current.filter(|key| other.retired.contains(key)));
        document.revoked_elsewhere.extend(self.signers.keys().filter(|key| other.revoked.contains(key)));
        document
    }

    /// Whether the current key can log in, although another site has retired or revoked it.
    pub(crate) fn is_current_ended_elsewhere(&self) -> bool {
        let ScannerDocument { retired_elsewhere, revoked_elsewhere, .. } = &self.document;
        self.current.is_some_and(|key| retired_elsewhere.contains(&key) || revoked_elsewhere.contains(&key))
    }

    /// Whether the scans of a key count, although another site has revoked it.
    pub(crate) fn trusts_key_revoked_elsewhere(&self) -> bool {
        self.signers.keys().any(|key| self.document.revoked_elsewhere.contains(key))
    }

    /// Whether the registry has ever had a scanner.
    pub(crate) fn has_had_key(&self) -> bool {
        !self.signers.is_empty() || !self.document.revoked.is_empty()
    }

    /// Whether this is the fingerprint of a revoked key.
    pub(crate) fn has_revoked(&self, key: Digest) -> bool {
        self.document.revoked.contains(&key)
    }

    /// Whether this is the fingerprint of a former or a revoked key.
    pub(crate) fn has_retired(&self, key: Digest) -> bool {
        self.has_revoked(key) || (self.current != Some(key) && self.signers.contains_key(&key))
    }

    /// Whether somebody has retired or revoked this key. An imported one may rightly be in use at another site.
    pub(crate) fn has_ended(&self, key: Digest) -> bool {
        self.has_retired(key) && !self.document.imported.contains(&key)
    }

    /// What to store for a new version of the document. An old file must neither let a retired key log in again, nor drop
    /// any key. A former key that it lacks is only revoked if its author `has_read` the version in force.
    pub(crate) fn successor(&self, new: &Self, has_read: bool) -> Result<ScannerDocument, InvalidDocument> {
        if new.current.is_some_and(|key| self.has_retired(key)) {
            return Err(InvalidDocument("scanner: its key has been retired; leave this document out".to_owned()));
        }
        let ScannerDocument { key, login, former_keys, revoked, awaits_key, .. } = new.document.clone();
        let awaits_key = awaits_key && self.document.awaits_key && new.current.is_none();
        let mut document =
            ScannerDocument { key, login, former_keys, revoked, awaits_key, ..ScannerDocument::default() };
        document.add_notes_of(&self.document);
        if self.current.is_some_and(|key| !new.signers.contains_key(&key)) {
            document.former_keys.extend(self.document.key.clone());
        }
        for pem in &self.document.former_keys {
            let key = PublicKey::parse(pem).map_err(InvalidDocument)?.fingerprint();
            if new.signers.contains_key(&key) {
                continue;
            }
            if has_read {
                document.revoked.insert(key);
            } else {
                document.former_keys.push(pem.clone());
            }
        }
        document.revoke(&self.document.revoked);
        Ok(document)
    }

    /// Adds the keys of a backup, so that the scans of both count. The current key stays, unless the backup has retired it.
    pub(crate) fn merged_with(&self, backup: &Self) -> ScannerDocument {
        let is_valid = |keys: &&Self| keys.current.is_some_and(|key| !self.has_retired(key) && !backup.has_ended(key));
        let awaits_key = if self.has_had_key() { self.document.awaits_key } else { backup.document.awaits_key };
        let mut merged = ScannerDocument { awaits_key, ..ScannerDocument::default() };
        let mut listed = BTreeSet::new();
        let in_force = [self, backup].into_iter().find(is_valid);
        if let Some(keys) = in_force {
            merged = ScannerDocument { former_keys: Vec::new(), ..keys.document.clone() };
            listed.extend(keys.current);
        }
        for document in [&self.document, &backup.document] {
            for pem in document.former_keys.iter().chain(&document.key) {
                if PublicKey::parse(pem).is_ok_and(|key| listed.insert(key.fingerprint())) {
                    merged.former_keys.push(pem.clone());
                }
            }
        }
        merged.add_notes_of(&self.document);
        merged.add_notes_of(&backup.document);
        merged.imported.extend(backup.current);
        let current = in_force.and_then(|keys| keys.current);
        merged.imported.retain(|&key| current != Some(key) && !self.has_ended(key) && !backup.has_ended(key));
        merged.revoke(self.document.revoked.union(&backup.document.revoked));
        // A replica gave the key up, which was no decision to stop scanning at this site.
        if merged.key.is_none() && self.current.is_some_and(|key| backup.document.retired_only_here.contains(&key)) {
            merged.awaits_key = true;
        }
        merged
    }

    /// Adds what the site that leads knows. If this site has a key of its own, it only takes the revocations: the other
    /// site's key would count as retired here.
    pub(crate) fn following(&self, leader: &Self) -> ScannerDocument {
        if self.current.is_none_or(|key| leader.current == Some(key) || leader.has_ended(key)) {
            let mut document = self.merged_with(leader);
            document.retired_only_here.retain(|key| !leader.has_ended(*key));
            return document;
        }
        self.with_revocations_of(leader)
    }

    /// Retires and revokes what the site that leads has, but trusts no new key.
    pub(crate) fn with_ended_keys_of(&self, leader: &Self) -> ScannerDocument {
        let mut document = self.with_revocations_of(leader);
        if self.current.is_some_and(|key| leader.has_ended(key)) {
            document.retire_key();
            document.awaits_key = true;
        }
        document
    }

    /// Like [`Self::with_ended_keys_of`], but keeps a key that the other site did not retire as the primary.
    pub(crate) fn after_former_leader(&self, former: &Self) -> ScannerDocument {
        if self.current.is_some_and(|key| former.document.retired_only_here.contains(&key)) {
            return self.with_revocations_of(former);
        }
        self.with_ended_keys_of(former)
    }

    /// Revokes the keys that another site has revoked. Its former keys may still be in use here.
    pub(crate) fn with_revocations_of(&self, other: &Self) -> ScannerDocument {
        let mut document = self.document.clone();
        document.revoke(&other.document.revoked);
        if self.current.is_some_and(|key| other.has_revoked(key)) {
            document.awaits_key = true;
        }
        document
    }
}

/// The architectures of worker nodes, as images name them.
const ARCHITECTURES: [&str; 9] = ["386", "amd64", "arm", "arm64", "loong64", "mips64le", "ppc64le", "riscv64", "s390x"];

/// The field `scanning` of the settings.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ScanSettings {
    /// The scanner signs nothing with an older database, and a scan with one is shown as outdated.
    #[serde(deserialize_with = "duration::deserialize")]
    #[cfg_attr(test, schema(value_type = stand_ins::DurationText, default = "7d"))]
    pub(crate) max_database_age: Duration,
    /// The platforms of all your worker nodes, such as `linux/amd64`. If a cached image has them all, its other platforms
    /// are neither fetched for a scan nor checked. Without this, all are.
    pub(crate) cached_platforms: Vec<String>,
    /// Deletes the scans of an image that no repository has, once the last of them is this old. With `0s`, they stay.
    #[serde(deserialize_with = "duration::deserialize")]
    #[cfg_attr(test, schema(value_type = stand_ins::DurationText, default = "0s"))]
    pub(crate) forget_after: Duration,
}

impl Default for ScanSettings {
    fn default() -> Self {
        let week = Duration::from_secs(7 * 24 * 60 * 60);
        Self { max_database_age: week, cached_platforms: Vec::new(), forget_after: Duration::ZERO }
    }
}

impl ScanSettings {
    pub(super) fn check(&self, is_new: bool) -> Result<(), InvalidDocument> {
        check_time("scanning.max_database_age", self.max_database_age)?;
        for (number, platform) in self.cached_platforms.iter().enumerate() {
            let parts = Vec::from_iter(platform.split('/'));
            let has_shape = (2..=3).contains(&parts.len()) && parts.iter().copied().all(is_name);
            if has_shape && (!is_new || (matches!(parts[0], "linux" | "windows") && ARCHITECTURES.contains(&parts[1])))
            {
                continue;
            }
            let advice = match parts.last().copied() {
                Some("aarch64") => "write linux/arm64",
                Some("x86_64" | "x86-64" | "x64") => "write linux/amd64",
                _ => "expected a platform such as linux/amd64",
            };
            return Err(InvalidDocument(format!("scanning.cached_platforms[{number}]: {advice}")));
        }
        Ok(())
    }

    /// Whether a database of this time is too old.
    pub(crate) fn is_outdated(&self, database_ms: u64, now_ms: u64) -> bool {
        Duration::from_millis(now_ms.saturating_sub(database_ms)) > self.max_database_age
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trust::scanning::key::ScannerKey;

    fn stored(document: &ScannerDocument) -> ScannerKeys {
        ScannerKeys::parse(&document.text().unwrap()).unwrap()
    }

    /// A document with a new key, and the same one after the key has been retired.
    fn current_and_retired() -> (ScannerKeys, ScannerDocument) {
        let none = ScannerKeys::default();
        let key = ScannerKey::parse(ScannerKey::generate(&none).unwrap().as_bytes()).unwrap();
        let current = ScannerKeys::parse(&key.registration(&none).unwrap().unwrap()).unwrap();
        let mut retired = current.document.clone();
        retired.retire_key();
        (current, retired)
    }

    #[test]
    fn a_key_that_a_replica_has_retired_is_only_lost_once_that_site_leads() {
        let (own, mut other) = current_and_retired();
        let turned_off = own.following(&stored(&other));
        assert!(turned_off.key.is_none() && !turned_off.awaits_key);

        other.note_retired_only_here(own.current.unwrap());
        assert_eq!(own.after_former_leader(&stored(&other)), own.document);
        let lost = own.following(&stored(&other));
        assert!(lost.key.is_none() && lost.awaits_key);
        assert!(own.merged_with(&stored(&other)).awaits_key);
    }

    #[test]
    fn a_key_that_another_site_has_revoked_stays_noted_until_it_is_revoked_here() {
        let (own, mut other) = current_and_retired();
        let noted = stored(&own.noting(&stored(&other).fingerprints()));
        assert!(noted.is_current_ended_elsewhere() && !noted.trusts_key_revoked_elsewhere());

        let retired = stored(&other);
        other.revoke(&own.current);
        let noted = stored(&own.noting(&stored(&other).fingerprints()));
        let after_old_file = stored(&noted.successor(&own, true).unwrap());
        assert!(after_old_file.is_current_ended_elsewhere());
        let replaced = stored(&after_old_file.successor(&retired, true).unwrap());
        assert!(!replaced.is_current_ended_elsewhere() && replaced.trusts_key_revoked_elsewhere());
        assert_eq!(replaced.successor(&ScannerKeys::default(), true).unwrap(), other);
    }

    #[test]
    fn importing_the_backup_of_a_site_does_not_end_its_key() {
        let (one, retired) = current_and_retired();
        let (other, _) = current_and_retired();
        let seeded = stored(&other.merged_with(&one));
        assert_eq!((seeded.current, seeded.signers.len()), (other.current, 2));
        assert_eq!(one.noting(&seeded.fingerprints()), one.document);
        assert_eq!(one.with_ended_keys_of(&seeded), one.document);
        assert_eq!(one.following(&seeded), one.document);
        assert_eq!(stored(&one.merged_with(&seeded)).current, one.current);

        assert!(stored(&seeded.merged_with(&stored(&retired))).has_ended(one.current.unwrap()));
    }

    #[test]
    fn neither_a_restore_nor_a_switch_ends_the_wait_for_a_key() {
        let (backup, retired) = current_and_retired();
        let waiting = stored(&backup.after_former_leader(&stored(&retired)));
        assert!(waiting.current.is_none() && waiting.document.awaits_key);
        assert!(waiting.merged_with(&backup).awaits_key);
        assert!(waiting.following(&stored(&retired)).awaits_key);
        assert!(ScannerKeys::default().merged_with(&waiting).awaits_key);

        let (rotated, _) = current_and_retired();
        assert!(!waiting.following(&rotated).awaits_key);
    }
}
