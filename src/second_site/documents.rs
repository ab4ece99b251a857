//! Copies documents and revoked secrets from the other site (docs/adr/0030 and 0045).
//!
//! A document is only deleted here if the other site had exactly this version, so this site's own documents stay.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::command::{AccountsChange, FollowAction};
use flotilla_raft::second_site::{FollowRecord, FollowRole};
use flotilla_raft::secrets::{
    AccountOrigin, REVOKED_MAX, RevocationRecord, RevocationRecords, SecretIndex as _, SecretTerms, UNKNOWN_ACCOUNT,
};
use flotilla_raft::{
    ChangeNotes, CopyOrigin, DocumentChange, DocumentCondition, DocumentKind, DocumentName, Provenance, Registry,
};
use flotilla_storage::planted::Bug;
use flotilla_storage::{Digest, StorageError};

use super::SecondSites;
use super::compare::DocumentDifferences;
use super::error::FollowError;
use super::link::SiteLink;
use super::offer::Offer;
use super::protocol::{OfferedDocuments, OfferedRevocations, TEXTS_MAX};
use super::team_retention::TeamRetention;
use super::team_robots::{OwnAccess, SparedRobots, spare_own_tokens};
use crate::documents::block::Block;
use crate::documents::content::DocumentContent;
use crate::documents::former_tag::FormerTag;
use crate::documents::merge::{Merge, Origin};
use crate::documents::parts::in_changes;
use crate::documents::proposal::Proposal;
use crate::documents::revocations::{NO_REVOCATIONS, revocations_name};
use crate::documents::{ChangeError, Document, account_changes, parse_stored, readable};
use crate::process::blocking::blocking;

/// The most documents that one log entry writes or deletes. Apply looks at all accounts for each entry, so thousands of
/// robots must not take thousands of entries.
const DOCUMENTS_PER_ENTRY: usize = 100;

/// The rules by which apply treats the secrets of the copied accounts.
const MIRRORED: SecretTerms = SecretTerms { origin: AccountOrigin::Mirrored, revives: false };

/// Which documents a site copies from the other one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    /// Only what restricts access: new blocks, revoked secrets and revoked keys. This is safe whichever site is ahead.
    Restrictions,
    /// All accounts and blocks, including their deletions.
    Everything,
}

impl Selection {
    /// Where a version comes from. It `is_newer` if the version here is a copy, or outdated.
    fn origin(self, is_newer: bool) -> Origin {
        match self {
            Self::Restrictions => Origin::OtherSite,
            Self::Everything => Origin::Primary { is_newer },
        }
    }
}

/// What a round of copying was based on. Another round is only needed once any of this changes.
#[derive(PartialEq, Eq)]
struct CopiedRevisions {
    /// The revision at which a document had last changed at the other site.
    theirs: u64,
    /// The revision at which a document had last changed here.
    own: u64,
    selection: Selection,
}

/// Copies the documents of the other site whenever they have changed.
#[derive(Default)]
pub(super) struct DocumentCopier {
    /// What the last successful round was based on; `None` before the first.
    last_round: Option<CopiedRevisions>,
    /// The revision of the other site up to which its revoked secrets have been copied.
    revocations: Option<u64>,
    spared: SparedRobots,
    uncopied: UncopiedDocuments,
}

/// The documents of the other site that are not here as they are there.
#[derive(Default)]
pub(super) struct UncopiedDocuments {
    /// Those that this release can only read in part, or not at all.
    pub(super) unreadable: Vec<DocumentName>,
    /// The robots of teams that would reach what this site has of its own, each with the reason.
    pub(super) refused_robots: Vec<(DocumentName, String)>,
    /// Those that were deleted there before their texts could be fetched.
    vanished: Vec<DocumentName>,
}

impl DocumentCopier {
    /// The first few documents that the last round has not copied.
    pub(super) fn uncopied(&self) -> UncopiedDocuments {
        UncopiedDocuments {
            unreadable: self.uncopied.unreadable.iter().take(TEXTS_MAX).cloned().collect(),
            refused_robots: self.uncopied.refused_robots.iter().take(TEXTS_MAX).cloned().collect(),
            vanished: self.uncopied.vanished.iter().take(TEXTS_MAX).cloned().collect(),
        }
    }

    /// Copies what has changed. `theirs` is the revision at which a document last changed at the other site.
    pub(super) async fn copy(
        &mut self,
        site: &SecondSites,
        record: &FollowRecord,
        link: &SiteLink,
        theirs: u64,
        selection: Selection,
    ) -> Result<(), FollowError> {
        let here = site.offer(&link.follow);
        let revisions = CopiedRevisions { theirs, own: here.documents_revision()?, selection };
        if self.last_round.as_ref() == Some(&revisions) {
            return Ok(());
        }

        let read_at = site.consensus.applied_index();
        let mut listed = link.documents(&[]).await?;
        listed.digests.retain(|name, _| here.offers_document(name));
        let round = CopyRound { site, record: site.reread(record)?, link, here, read_at };

        // Revoked secrets are copied after the list and before the texts, so that no account here is newer than the
        // records of its revoked secrets.
        if round.here.has_accounts
            && (self.revocations != Some(listed.revocations) || round.have_changed(self.spared.clone()).await?)
        {
            self.spared = round.copy_revoked_secrets().await?;
            self.revocations = Some(listed.revocations);
        }
        if selection == Selection::Everything {
            self.uncopied = round.mirror(listed).await?;
        } else {
            round.add_blocks(&listed).await?;
            round.copy_scanner_keys(&listed, selection).await?;
        }

        link.set_blocks_revision(theirs);
        self.last_round = Some(revisions);
        Ok(())
    }
}

/// One round of copying, based on one list of the other site's documents.
struct CopyRound<'a> {
    site: &'a SecondSites,
    record: FollowRecord,
    link: &'a SiteLink,
    here: Offer,
    /// The revision here at which the round began. Apply refuses to overwrite a document that has changed since.
    read_at: u64,
}

/// What to do about one document of the other site.
struct CopyDecision {
    update: DocumentUpdate,
    /// Whether this release could read all of the other site's version.
    is_fully_read: bool,
}

/// What becomes of a document here.
enum DocumentUpdate {
    Unchanged,
    Put(Box<Document>),
    /// The document is deleted: the other site's version cannot be read, and the version here might grant more.
    Dropped,
}

impl CopyRound<'_> {
    /// See [`SparedRobots::have_changed`].
    async fn have_changed(&self, spared: SparedRobots) -> Result<bool, FollowError> {
        let here = self.here.clone();
        let follow = self.record.name.clone();
        Ok(blocking(move || spared.have_changed(&here, &follow)).await??)
    }

    /// Adds the other site's records of revoked secrets to those here, page by page. Returns the robots of this site for
    /// which some were left out.
    async fn copy_revoked_secrets(&self) -> Result<SparedRobots, FollowError> {
        let mut spared = SparedRobots { names: BTreeSet::new(), read_at: self.read_at };
        let mut after = String::new();
        while !Bug::IgnoreEndedSecrets.is_planted() {
            let OfferedRevocations { accounts, by_owners } =
                self.link.get_json("ended", None, &[("after", after.clone())]).await?;
            match accounts.keys().next_back() {
                Some(last) if *last > after => after.clone_from(last),
                _ => break,
            }

            account_changes::adopt(&self.site.consensus).await?;
            let here = self.here.clone();
            let follow = self.record.name.clone();
            let read = move || {
                let mut revocations = new_records(&here.registry, accounts)?;
                let robots = spare_own_tokens(&here, &follow, &by_owners, &mut revocations)?;
                Ok::<_, StorageError>((revocations, robots))
            };
            let (revocations, robots) = blocking(read).await??;
            spared.names.extend(robots);
            if revocations.is_empty() {
                continue;
            }

            let mut change = AccountsChange { terms: MIRRORED, revocations, ..AccountsChange::default() };
            // People read the revocations through the document `revocations`, so it has to exist.
            let has_revocations = change.revocations.values().any(|record| record.revoked_ms > 0);
            let here = self.here.clone();
            if has_revocations && blocking(move || here.stored_text(&revocations_name())).await??.is_none() {
                let text = Some(NO_REVOCATIONS.to_owned());
                change.documents.changes.push(DocumentChange { name: revocations_name(), text });
            }
            self.propose(change, Vec::new()).await?;
        }
        Ok(spared)
    }

    /// Adds the blocks that are missing here, unless this site has lifted them since they were made.
    async fn add_blocks(&self, listed: &OfferedDocuments) -> Result<(), FollowError> {
        let here = self.here.clone();
        let own = blocking(move || here.digests()).await??;
        let mut wanted = Vec::new();
        for (name, digest) in &listed.digests {
            if name.kind() == DocumentKind::Block && own.get(name) != Some(digest) {
                wanted.push(name.clone());
            }
        }
        self.put_all(&wanted, listed, &BTreeSet::new(), Selection::Restrictions).await.map(drop)
    }

    /// Adds the scanner keys of the other site, which only lists them if the accounts are copied. Otherwise, notes those that
    /// still work here although that site has retired them.
    async fn copy_scanner_keys(&self, listed: &OfferedDocuments, selection: Selection) -> Result<(), FollowError> {
        if self.here.has_accounts
            && let Some(text) = listed.scanner.clone()
        {
            let name = DocumentName::default_of(DocumentKind::Scanner);
            let version = OtherVersion { name, text, former_tags: Vec::new(), made_ms: 0 };
            if let DocumentUpdate::Put(document) = self.decide(version, selection.origin(false)).await?.update {
                return self.put(vec![*document], listed).await;
            }
        }
        let here = self.here.clone();
        let theirs = listed.scanner_keys.clone().unwrap_or_default();
        let noted = blocking(move || {
            let mut keys = here.scanner_keys()?;
            let level = keys.level();
            anyhow::Ok(if keys.note_differences(&theirs) { parse_stored(&keys.text(level)?)? } else { Vec::new() })
        });
        self.put(noted.await??, listed).await
    }

    async fn decide(&self, version: OtherVersion, origin: Origin) -> Result<CopyDecision, FollowError> {
        let here = self.here.clone();
        let in_force = self.site.maintenance.documents().clone();
        let now_ms = self.site.consensus.now_ms();
        let decide = move || {
            let Offer { registry, scope: followed, level, .. } = &here;
            version.decide(&here, &Merge { registry, in_force: &in_force, followed, level: *level, now_ms }, origin)
        };
        Ok(blocking(decide).await??)
    }

    /// Makes the documents here equal to those in the list. Returns the exceptions.
    async fn mirror(&self, listed: OfferedDocuments) -> Result<UncopiedDocuments, FollowError> {
        let here = self.here.clone();
        let name = self.record.name.clone();
        let read = move || {
            let own = here.digests()?;
            let own_sources = here.sources()?;
            let stored = here.registry.follow_copied(&name)?;
            anyhow::Ok((own, own_sources, stored, TeamRetention::read(&here)?))
        };
        let (own, own_sources, stored, retention) = blocking(read).await??;
        let mut copies = self.unchanged_copies(&own, stored.as_deref().unwrap_or_default()).await?;
        copies.extend(retention.copies.iter().cloned());

        let differs = |name: &&DocumentName| {
            own.get(name) != listed.digests.get(name)
                || own_sources.get(name) != listed.sources.get(name)
                || retention.for_other_scope.contains(*name)
        };
        let mut wanted = Vec::from_iter(listed.digests.keys().filter(differs).cloned());
        wanted.sort_by_key(Offer::urgency);

        let mut deleted = copies.clone();
        deleted.retain(|name| !listed.digests.contains_key(name) && name.kind() != DocumentKind::Revocations);
        // The other site may have deleted documents before this one began to follow.
        if stored.is_none() {
            let differences = DocumentDifferences::of(self.link, &self.here, &listed).await?;
            deleted.extend(differences.deleted);
            copies.extend(differences.outdated);
        } else {
            deleted.extend(self.restored_but_deleted(&own, &listed).await?);
        }

        let mut paused = retention.pause_own(|name| listed.digests.contains_key(name) || deleted.contains(name))?;
        paused.extend(retention.pause_instead(&mut deleted, self.here.level)?);
        self.put(paused, &listed).await?;

        // Accounts are deleted first, to make room. Blocks are deleted last, because a block may have been replaced by
        // another one, which must be here before.
        let (deleted_blocks, deleted_accounts) =
            deleted.into_iter().partition(|name| name.kind() == DocumentKind::Block);
        self.delete(deleted_accounts, &listed).await?;
        let uncopied = self.put_all(&wanted, &listed, &copies, Selection::Everything).await?;
        self.delete(deleted_blocks, &listed).await?;
        self.copy_scanner_keys(&listed, Selection::Everything).await?;

        // The next round would replace or delete whatever is recorded as a copy, and nobody here could change it.
        let mut copied = listed.digests;
        let refused = uncopied.refused_robots.iter().map(|(name, _)| name);
        for name in refused.chain(&uncopied.vanished).filter(|name| !copies.contains(*name)) {
            copied.remove(name);
        }
        let copied = Vec::from_iter(copied);
        if stored.as_ref() != Some(&copied) {
            self.site.act(&self.record, FollowAction::Copied(copied)).await?;
        }
        Ok(uncopied)
    }

    /// The documents that a restore has brought back here, and that the other site has deleted since the backup.
    async fn restored_but_deleted(
        &self,
        own: &BTreeMap<DocumentName, Digest>,
        listed: &OfferedDocuments,
    ) -> Result<Vec<DocumentName>, FollowError> {
        let here = self.here.clone();
        let unlisted = own.keys().filter(|name| !listed.digests.contains_key(name)).cloned().collect();
        let mut restored = blocking(move || here.restored_among(unlisted)).await??;
        if !restored.is_empty() {
            let deleted = DocumentDifferences::of(self.link, &self.here, listed).await?.deleted;
            restored.retain(|name| deleted.contains(name));
        }
        Ok(restored)
    }

    /// The documents here that were copied, and that nobody has changed since. `own` has the current digests, and
    /// `stored` the digests from the last time that documents were copied.
    async fn unchanged_copies(
        &self,
        own: &BTreeMap<DocumentName, Digest>,
        stored: &[(DocumentName, Digest)],
    ) -> Result<BTreeSet<DocumentName>, FollowError> {
        let here = self.here.clone();
        let of_whole_texts = blocking(move || here.digests_of_whole_blocks()).await??;

        let mut copies = BTreeSet::new();
        for (name, digest) in stored {
            let Some(own_digest) = own.get(name) else { continue };
            // Apply refuses changes to copied accounts.
            let is_locked = name.kind() != DocumentKind::Block;
            if is_locked || own_digest == digest || of_whole_texts.get(name) == Some(digest) {
                copies.insert(name.clone());
            }
        }
        Ok(copies)
    }

    /// Fetches and stores the other site's versions of some documents, in this order. `copies` are the documents here
    /// that may simply be replaced. Returns the exceptions.
    async fn put_all(
        &self,
        names: &[DocumentName],
        listed: &OfferedDocuments,
        copies: &BTreeSet<DocumentName>,
        selection: Selection,
    ) -> Result<UncopiedDocuments, FollowError> {
        let mut unreadable = Vec::new();
        let mut vanished = Vec::new();
        let mut team_robots = Vec::new();
        // A block must not wait until the accounts have been fetched.
        let kinds = names.chunk_by(|one, other| one.kind() == other.kind());
        let parts: Vec<&[DocumentName]> = kinds.flat_map(|names| names.chunks(DOCUMENTS_PER_ENTRY)).collect();
        for part in parts {
            let mut put = Vec::new();
            let mut dropped = Vec::new();
            let versions = self.fetch(part, listed).await?;
            for name in part {
                if !versions.iter().any(|version| version.name == *name) {
                    vanished.push(name.clone());
                }
            }
            for version in versions {
                let name = version.name.clone();
                let decision = self.decide(version, selection.origin(copies.contains(&name))).await?;
                match decision.update {
                    DocumentUpdate::Unchanged => {}
                    DocumentUpdate::Put(robot) if robot.is_team_robot() => {
                        team_robots.push(*robot);
                    }
                    DocumentUpdate::Put(document) => put.push(*document),
                    DocumentUpdate::Dropped => dropped.push(name.clone()),
                }
                if !decision.is_fully_read {
                    unreadable.push(name);
                }
            }
            self.delete(dropped, listed).await?;
            self.put(put, listed).await?;
        }
        // These come last, because owners can take a name as soon as the rules at their own site no longer have it.
        let refused_robots = self.put_team_robots(team_robots, listed, copies).await?;
        Ok(UncopiedDocuments { unreadable, refused_robots, vanished })
    }

    /// Fetches the other site's versions of some documents, as far as they still exist.
    async fn fetch(&self, names: &[DocumentName], listed: &OfferedDocuments) -> Result<Vec<OtherVersion>, FollowError> {
        let mut versions = Vec::new();
        for chunk in names.chunks(TEXTS_MAX) {
            let mut fetched = self.link.documents(chunk).await?;
            if fetched.digests.iter().any(|(name, digest)| listed.digests.get(name) != Some(digest)) {
                return Err(FollowError::Temporary("the documents of the other site keep changing".to_owned()));
            }
            for name in chunk {
                let Some(text) = fetched.texts.remove(name) else { continue };
                versions.push(OtherVersion {
                    name: name.clone(),
                    text,
                    former_tags: fetched.former_tags.remove(name).unwrap_or_default(),
                    made_ms: listed.origins.get(name).map_or(0, |origin| origin.time_ms),
                });
            }
        }
        Ok(versions)
    }

    /// Stores the robots of the other site's teams. Returns those that are refused, each with the reason.
    async fn put_team_robots(
        &self,
        robots: Vec<Document>,
        listed: &OfferedDocuments,
        copies: &BTreeSet<DocumentName>,
    ) -> Result<Vec<(DocumentName, String)>, FollowError> {
        if robots.is_empty() {
            return Ok(Vec::new());
        }
        let here = self.here.clone();
        let in_force = self.site.maintenance.documents().clone();
        let copies = copies.clone();
        let names = BTreeSet::from_iter(listed.digests.keys().cloned());
        let decide = move || {
            let own = OwnAccess::read(here, &in_force, copies, &names)?;
            let mut accepted = Vec::new();
            let mut refused = Vec::new();
            for robot in robots {
                match own.objection(&robot)? {
                    Some(reason) => refused.push((robot.name, reason)),
                    None => accepted.push(robot),
                }
            }
            Ok::<_, StorageError>((accepted, refused))
        };
        let (accepted, refused) = blocking(decide).await??;
        self.put(accepted, listed).await?;
        Ok(refused)
    }

    async fn put(&self, documents: Vec<Document>, listed: &OfferedDocuments) -> Result<(), FollowError> {
        for part in in_changes(documents, DOCUMENTS_PER_ENTRY) {
            self.change(part, Vec::new(), listed).await?;
        }
        Ok(())
    }

    async fn delete(&self, names: Vec<DocumentName>, listed: &OfferedDocuments) -> Result<(), FollowError> {
        for part in names.chunks(DOCUMENTS_PER_ENTRY) {
            self.change(Vec::new(), part.to_vec(), listed).await?;
        }
        Ok(())
    }

    /// Writes and deletes some documents in one log entry.
    async fn change(
        &self,
        put: Vec<Document>,
        deleted: Vec<DocumentName>,
        listed: &OfferedDocuments,
    ) -> Result<(), FollowError> {
        let names = put.iter().map(|document| &document.name).chain(&deleted);
        let origins = names.map(|name| (name.clone(), self.origin(name, listed))).collect();
        let condition = Some(DocumentCondition::UnchangedSince(self.read_at));
        let proposal = Proposal { put, deleted, condition, terms: MIRRORED };
        let change = proposal.change(&self.site.consensus, self.site.maintenance.documents()).await?;
        self.propose(change, origins).await
    }

    /// The origin to record for the copy of a document.
    fn origin(&self, name: &DocumentName, listed: &OfferedDocuments) -> CopyOrigin {
        let is_first = matches!(self.record.role, FollowRole::Following | FollowRole::Joining(_))
            && self.record.position.is_none();
        if !is_first && let Some(origin) = listed.origins.get(name) {
            return origin.to_copy_origin(None);
        }
        let provenance = if is_first { Provenance::FirstComparison } else { Provenance::Compared };
        CopyOrigin { actor: None, notes: ChangeNotes { provenance, deletion: None } }
    }

    async fn propose(
        &self,
        change: AccountsChange,
        origins: Vec<(DocumentName, CopyOrigin)>,
    ) -> Result<(), FollowError> {
        let action = FollowAction::Documents { change: Box::new(change), origins, known: self.link.known() };
        self.site.act(&self.record, action).await.map(drop)
    }
}

/// The version of a document at the other site.
struct OtherVersion {
    name: DocumentName,
    text: String,
    /// For a block: the tags that have named its image there.
    former_tags: Vec<FormerTag>,
    /// When this version was made, in milliseconds since the Unix epoch; 0 if that is not known.
    made_ms: u64,
}

impl OtherVersion {
    /// Decides what becomes of the document here. Does blocking I/O.
    fn decide(self, here: &Offer, merge: &Merge<'_>, origin: Origin) -> anyhow::Result<CopyDecision> {
        let own = here.stored_text(&self.name)?;
        let Some(mut theirs) = readable::at_level(&self.name, &self.text, here.level) else {
            // Without a team's retention rules, the default ones might delete more.
            let may_grant_more =
                own.is_some() && self.name.is_mirrored() && self.name.kind() != DocumentKind::Retention;
            let update = if may_grant_more { DocumentUpdate::Dropped } else { DocumentUpdate::Unchanged };
            return Ok(CopyDecision { update, is_fully_read: false });
        };
        let is_fully_read = theirs.text.trim() == self.text.trim();

        let unchanged = |is_fully_read| Ok(CopyDecision { update: DocumentUpdate::Unchanged, is_fully_read });
        if let DocumentContent::Block(block) = &theirs.content {
            if origin == Origin::OtherSite && here.has_blocked_since(&self.name, block, self.made_ms)? {
                return unchanged(is_fully_read);
            }
            if !self.former_tags.is_empty() {
                let mut block = Block::clone(block);
                block.add_former_tags(self.former_tags);
                theirs = theirs.rewritten(block.text())?;
            }
        }
        match merge.document(theirs, origin) {
            Ok(Some(document)) if own.as_deref().map(str::trim) != Some(document.text.trim()) => {
                Ok(CopyDecision { update: DocumentUpdate::Put(Box::new(document)), is_fully_read })
            }
            Ok(_) => unchanged(is_fully_read),
            // Two versions may be too large together.
            Err(ChangeError::Invalid(_)) => unchanged(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// The parts of the other site's records of revoked secrets that are new here. Does blocking I/O.
fn new_records(registry: &Registry, offered: RevocationRecords) -> Result<RevocationRecords, StorageError> {
    let mut found = RevocationRecords::new();
    for (account, RevocationRecord { revoked_ms, mut fingerprints }) in offered {
        let own = registry.revocation_record(&account)?;
        // A full record only takes the newest fingerprints. Otherwise two full records would displace each other's
        // oldest entries forever.
        if own.fingerprints.len() >= REVOKED_MAX {
            fingerprints.drain(..fingerprints.len().saturating_sub(REVOKED_MAX / 2));
        }
        let mut new = RevocationRecord { revoked_ms, fingerprints: Vec::new() };
        for fingerprint in fingerprints {
            let is_in_use_here = account == UNKNOWN_ACCOUNT && !registry.holders(fingerprint, 1)?.is_empty();
            if !is_in_use_here && !registry.is_recorded(fingerprint)? {
                new.fingerprints.push(fingerprint);
            }
        }
        if revoked_ms > own.revoked_ms || !new.fingerprints.is_empty() {
            found.insert(account, new);
        }
    }
    Ok(found)
}
