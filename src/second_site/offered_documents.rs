//! The blocks, accounts and revoked secrets that a site offers to another one. Everything here does blocking I/O.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::Levels;
use flotilla_raft::secrets::{Fingerprint, RevocationRecord, RevocationRecords, SecretIndex as _};
use flotilla_raft::{Actor, DocumentKind, DocumentName, Place, Provenance, actor};
use flotilla_storage::{Algorithm, Digest, StorageError};

use super::offer::Offer;
use super::protocol::{OfferedOrigin, OfferedRevocations, RevokedByOwners};
use crate::documents::account::team_in;
use crate::documents::block::Block;
use crate::documents::scanner::ScannerKeys;
use crate::documents::source::{for_another_site, keeping_source, original_source_in, without_source};
use crate::documents::{readable, retention_copy};

/// The kinds of documents that are copied, the most urgent first. A team's retention rules precede the access document that puts
/// them into effect.
const KINDS: [DocumentKind; 6] = [
    DocumentKind::Block,
    DocumentKind::User,
    DocumentKind::Robot,
    DocumentKind::Issuer,
    DocumentKind::Retention,
    DocumentKind::Access,
];

/// The most changes of a document that the other site may have missed for the two to count as the same document.
const EARLIER_VERSIONS_MAX: usize = 20;

impl Offer {
    /// Whether a document is of a kind that is copied.
    pub(super) fn offers_document(&self, name: &DocumentName) -> bool {
        name.kind() == DocumentKind::Block || (self.has_accounts && name.is_mirrored())
    }

    /// A sort key that puts the most urgent documents first.
    pub(super) fn urgency(name: &DocumentName) -> Option<usize> {
        KINDS.iter().position(|kind| *kind == name.kind())
    }

    /// The revision at which a copied document last changed, or a secret was revoked.
    pub(crate) fn documents_revision(&self) -> Result<u64, StorageError> {
        let revocations = if self.has_accounts { self.registry.kind_revision(DocumentKind::Revocations)? } else { 0 };
        let blocks = self.registry.kind_revision(DocumentKind::Block)?;
        let accounts = self.accounts_revision()?;
        // The scope does not matter, because a key of the scanner can pull every image.
        let scanner = self.registry.kind_revision(DocumentKind::Scanner)?;
        Ok(blocks.max(revocations).max(accounts).max(scanner))
    }

    /// The keys of this site's scanner.
    pub(crate) fn scanner_keys(&self) -> Result<ScannerKeys, StorageError> {
        let text = self.stored_text(&DocumentName::default_of(DocumentKind::Scanner))?;
        Ok(text.and_then(|text| ScannerKeys::parse(&text).ok()).unwrap_or_default())
    }

    /// Those of some documents that are still as a restore has loaded them.
    pub(super) fn restored_among(&self, names: Vec<DocumentName>) -> Result<Vec<DocumentName>, StorageError> {
        let began = self.registry.restore()?.began;
        let mut restored = Vec::new();
        for name in names {
            if let Some((revision, version)) = self.registry.document_version(&name, None)?
                && began > 0
                && revision > began
                && version.provenance == Provenance::FirstComparison
            {
                restored.push(name);
            }
        }
        Ok(restored)
    }

    /// The revision at which a mirrored document last changed.
    pub(super) fn accounts_revision(&self) -> Result<u64, StorageError> {
        let mut last = 0;
        if self.has_accounts {
            for kind in KINDS.into_iter().filter(|kind| *kind != DocumentKind::Block) {
                last = last.max(self.registry.kind_revision(kind)?);
            }
        }
        Ok(last)
    }

    /// The text of a document as it is stored.
    pub(super) fn stored_text(&self, name: &DocumentName) -> Result<Option<String>, StorageError> {
        Ok(self.registry.document_at(name, u64::MAX)?.and_then(|(_, version)| version.text))
    }

    /// The text of a document for the other site, in a form that it can read.
    pub(crate) fn text(&self, name: &DocumentName) -> Result<Option<String>, StorageError> {
        if !self.offers_document(name) {
            return Ok(None);
        }
        let mut text = self.stored_text(name)?;
        if self.level < Levels::SUPPORTED.highest {
            // A reduced text has no comments. Without that about its source, the replica would fetch it in every round.
            let reduced =
                |text: String| Some(keeping_source(&readable::at_level(name, &text, self.level)?.text, &text));
            text = text.and_then(reduced);
        }
        Ok(text.map(|text| for_another_site(name, text)))
    }

    /// The documents of the copied kinds that a site at this level gets only in part, or not at all.
    pub(super) fn too_new_for(&self, level: u32) -> Result<Vec<DocumentName>, StorageError> {
        let mut found = Vec::new();
        if level >= self.level {
            return Ok(found);
        }
        for name in self.registry.document_names()? {
            if self.offers_document(&name)
                && self.stored_text(&name)?.is_some_and(|text| readable::is_above(&text, level))
            {
                found.push(name);
            }
        }
        Ok(found)
    }

    /// The digest of each document.
    pub(crate) fn digests(&self) -> Result<BTreeMap<DocumentName, Digest>, StorageError> {
        let mut digests = BTreeMap::new();
        for name in self.registry.document_names()? {
            if let Some(text) = self.text(&name)? {
                digests.insert(name.clone(), content_digest(&name, &text));
            }
        }
        Ok(digests)
    }

    /// The digests of the whole texts of blocks. A list of copies that release 0.14 has stored has these.
    pub(super) fn digests_of_whole_blocks(&self) -> Result<BTreeMap<DocumentName, Digest>, StorageError> {
        let mut digests = BTreeMap::new();
        for name in self.registry.document_names_of(DocumentKind::Block)? {
            if let Some(text) = self.stored_text(&name)? {
                digests.insert(name, text_digest(&text));
            }
        }
        Ok(digests)
    }

    /// Where in Git each account is declared, if anywhere.
    pub(crate) fn sources(&self) -> Result<BTreeMap<DocumentName, String>, StorageError> {
        let mut sources = BTreeMap::new();
        for name in self.registry.document_names()? {
            if !self.has_accounts || !name.is_mirrored() {
                continue;
            }
            let text = self.stored_text(&name)?.unwrap_or_default();
            if let Some(source) = original_source_in(&name, &text) {
                sources.insert(name, source);
            }
        }
        Ok(sources)
    }

    /// Where the last change of each block was first made, including the lifted blocks.
    ///
    /// Hooks number the blocks of one revision in the order of their names. To get the same numbers, this counts every
    /// version of every block.
    pub(crate) fn origins(&self) -> Result<BTreeMap<DocumentName, OfferedOrigin>, StorageError> {
        let site = self.registry.cluster_id()?.unwrap_or_default();
        let mut blocks_by_revision = BTreeMap::<u64, u32>::new();
        let mut origins = BTreeMap::new();
        for name in self.registry.document_names_of(DocumentKind::Block)? {
            let mut before = None;
            while let Some((revision, version)) = self.registry.document_version(&name, before)? {
                let count = blocks_by_revision.entry(revision).or_default();
                let place = Place { revision, number: *count };
                *count += 1;
                let is_newest = before.is_none();
                if is_newest {
                    let origin = OfferedOrigin::new(site, place, &version.actor, version.time_ms, version.provenance);
                    origins.insert(name.clone(), origin);
                }
                before = Some(revision);
            }
        }
        Ok(origins)
    }

    /// Whether the history of a document has a version with this digest.
    pub(crate) fn has_had_document(&self, name: &DocumentName, digest: Digest) -> Result<bool, StorageError> {
        if !self.offers_document(name) {
            return Ok(false);
        }
        let mut before = None;
        while let Some((revision, version)) = self.registry.document_version(name, before)? {
            if version.text.is_some_and(|text| content_digest(name, &text) == digest) {
                return Ok(true);
            }
            before = Some(revision);
        }
        Ok(false)
    }

    /// Whether the last change of a document is a deletion that was not copied from another site.
    pub(super) fn was_deleted_here(&self, name: &DocumentName) -> Result<bool, StorageError> {
        let Some((_, version)) = self.registry.document_version(name, None)? else { return Ok(false) };
        let is_copied = matches!(Actor::parse(actor::local(&version.actor)), Actor::Replica(_));
        Ok(version.text.is_none() && !is_copied)
    }

    /// The digests of the last few versions of a document before the current one, back to its creation.
    pub(super) fn earlier_digests(&self, name: &DocumentName) -> Result<Vec<Digest>, StorageError> {
        let mut digests = Vec::new();
        let mut before = self.registry.document_version(name, None)?.map(|(revision, _)| revision);
        while digests.len() < EARLIER_VERSIONS_MAX
            && let Some((revision, version)) = self.registry.document_version(name, before)?
            && let Some(text) = version.text
        {
            digests.push(content_digest(name, &text));
            before = Some(revision);
        }
        Ok(digests)
    }

    /// Whether this site has blocked everything that the other site's `block` does, at the time `made_ms` or later. If
    /// so, that block has nothing to add, even if it has been lifted here since.
    pub(super) fn has_blocked_since(
        &self,
        name: &DocumentName,
        block: &Block,
        made_ms: u64,
    ) -> Result<bool, StorageError> {
        let mut before = None;
        while let Some((revision, version)) = self.registry.document_version(name, before)? {
            if version.text.is_some_and(|text| Block::parse(&text).is_ok_and(|own| own.stops_all_of(block))) {
                return Ok(true);
            }
            if version.provenance.time_ms(version.time_ms) < made_ms {
                break;
            }
            before = Some(revision);
        }
        Ok(false)
    }

    /// Prepares records of revoked secrets for the other site. Secrets that still work here are left out: earlier
    /// releases and backups have left such records behind.
    pub(crate) fn revocations(
        &self,
        records: Vec<(String, RevocationRecord)>,
    ) -> Result<OfferedRevocations, StorageError> {
        let disabled = self.registry.disabled_secrets()?;
        let mut offered = RevocationRecords::new();
        let mut by_owners = RevokedByOwners::default();
        for (account, record) in records {
            self.note_team(&account, &mut by_owners)?;
            let mut fingerprints = Vec::new();
            for fingerprint in record.fingerprints {
                if !self.works_although_revoked(fingerprint, &disabled)? {
                    fingerprints.push(fingerprint);
                }
            }
            offered.insert(account, RevocationRecord { fingerprints, ..record });
        }
        Ok(OfferedRevocations { accounts: offered, by_owners })
    }

    /// Notes an account if it is a robot that has a team, or may have had one. A robot that an administrator has moved
    /// into its team is left out, because the other site may still have it as it was before.
    fn note_team(&self, account: &str, by_owners: &mut RevokedByOwners) -> Result<(), StorageError> {
        let Ok(robot) = account.parse::<DocumentName>() else { return Ok(()) };
        if robot.kind() != DocumentKind::Robot {
            return Ok(());
        }
        let mut newest_first = Vec::new();
        let mut before = None;
        while let Some((revision, version)) = self.registry.document_version(&robot, before)? {
            newest_first.extend(version.text);
            before = Some(revision);
        }
        let (Some(newest), Some(oldest)) = (newest_first.first(), newest_first.last()) else {
            by_owners.unknown.insert(account.to_owned());
            return Ok(());
        };
        if let Some(team) = team_in(newest)
            && team_in(oldest).as_ref() == Some(&team)
        {
            by_owners.teams.insert(account.to_owned(), team);
        }
        Ok(())
    }

    /// Whether a secret is recorded as revoked, but an account here can still log in with it.
    fn works_although_revoked(
        &self,
        fingerprint: Fingerprint,
        disabled: &BTreeSet<Fingerprint>,
    ) -> Result<bool, StorageError> {
        let Some(holder) = self.registry.holders(fingerprint, 1)?.pop() else { return Ok(false) };
        let mut secrets = self.registry.held_by(&holder)?;
        secrets.retain(|secret| {
            let is_match = secret.plain == fingerprint || secret.named == fingerprint;
            is_match && !disabled.contains(&secret.named)
        });
        Ok(!secrets.is_empty() && self.registry.is_revoked(fingerprint)?)
    }
}

/// The digest of what a document means. It ignores the document's source in Git, and the former tags of a block, which
/// each site completes for itself.
pub(crate) fn content_digest(name: &DocumentName, text: &str) -> Digest {
    if name.kind() == DocumentKind::Block
        && let Ok(block) = Block::parse(text)
    {
        return text_digest(&block.without_former_tags().text());
    }
    if name.kind() == DocumentKind::Retention {
        return text_digest(&retention_copy::bare(text));
    }
    text_digest(&without_source(text))
}

fn text_digest(text: &str) -> Digest {
    Digest::of(Algorithm::Sha256, text.trim().as_bytes())
}
