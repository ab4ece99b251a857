//! Takes blocks, accounts and ended secrets from the other site (docs/adr/0030). A document is only deleted if that site had exactly
//! this one, so those of this site stay.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use flotilla_raft::command::{AccountsChange, FollowAction};
use flotilla_raft::second_site::{FollowRecord, FollowRole, HistoryMark};
use flotilla_raft::secrets::{
    AccountOrigin, ENDED_MAX, EndedRecord, EndedRecords, SecretIndex as _, SecretTerms, UNKNOWN_ACCOUNT,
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
use super::protocol::{SourceDocuments, SourceEnded, TEXTS_MAX};
use crate::documents::block::Block;
use crate::documents::former_tag::FormerTag;
use crate::documents::revocations::{NO_REVOCATIONS, Revocations, revocations_name};
use crate::documents::{self, Document, account_changes, readable};
use crate::process::blocking::blocking;

/// How many documents one log entry puts. Four of the largest fill it.
const ONE_ENTRY: usize = 4;

/// What a site takes from the other one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    /// Only what allows less: new blocks, and the secrets that have ended. This is safe whichever site is ahead.
    Restrictions,
    /// It makes its accounts and blocks like those of its source.
    Everything,
}

/// The state of both sites after documents were taken.
#[derive(PartialEq, Eq)]
struct Taken {
    /// The revisions at which documents had last changed there and here.
    theirs: u64,
    own: u64,
    selection: Selection,
}

/// Takes documents whenever they have changed.
#[derive(Default)]
pub(super) struct DocumentCopier {
    taken: Option<Taken>,
    /// The revision at which something had last ended there, when that was taken.
    ended: Option<u64>,
    unreadable: BTreeSet<DocumentName>,
}

impl DocumentCopier {
    /// The documents of the other site that this release can only read in part, or not at all.
    pub(super) fn unreadable(&self) -> Vec<DocumentName> {
        self.unreadable.iter().take(TEXTS_MAX).cloned().collect()
    }

    /// Takes what has changed. `theirs` is the revision at which a document last changed at the other site.
    pub(super) async fn take(
        &mut self,
        site: &SecondSites,
        record: &FollowRecord,
        link: &SiteLink,
        theirs: u64,
        selection: Selection,
    ) -> Result<(), FollowError> {
        let here = site.offer(&link.follow);
        let now = Some(Taken { theirs, own: here.documents_revision()?, selection });
        if now == self.taken {
            return Ok(());
        }
        let read_at = site.consensus.applied_index();
        let mut listed = link.documents(&[]).await?;
        listed.digests.retain(|name, _| here.copies(name));
        let round = CopyRound { site, record: site.reread(record)?, link, here, known: listed.known, read_at };
        // After the list and before the texts, so that no account is newer here than the records of what it has lost.
        if listed.known.is_some() && round.here.has_accounts && self.ended != Some(listed.ended) {
            round.take_ended().await?;
            self.ended = Some(listed.ended);
        }
        // Release 0.14 knows no order, so its accounts are taken at once.
        if selection == Selection::Everything || listed.known.is_none() {
            self.unreadable = round.mirror(listed).await?;
        } else {
            round.add_blocks(&listed).await?;
        }
        link.tell(|progress| progress.blocks = theirs);
        self.taken = now;
        Ok(())
    }
}

/// One look at the documents of the other site.
struct CopyRound<'a> {
    site: &'a SecondSites,
    record: FollowRecord,
    link: &'a SiteLink,
    here: Offer,
    /// The point in the history of the other site at which it has listed them; `None` by the rules of release 0.14.
    known: Option<HistoryMark>,
    /// The revision here at which this began.
    read_at: u64,
}

/// What becomes of a document here.
enum Copied {
    Unchanged,
    Put(Box<Document>),
    /// The version of the other site cannot be read, and the one here might grant more.
    Dropped,
}

impl CopyRound<'_> {
    /// Adds what has ended at the other site.
    async fn take_ended(&self) -> Result<(), FollowError> {
        let mut after = String::new();
        while !Bug::IgnoreEndedSecrets.is_planted() {
            let SourceEnded { accounts } = self.link.ask("ended", None, &[("after", after.clone())]).await?;
            match accounts.keys().next_back() {
                Some(last) if *last > after => after.clone_from(last),
                _ => break,
            }
            account_changes::adopt(&self.site.consensus).await?;
            let registry = self.here.registry.clone();
            let ended = blocking(move || new_records(&registry, accounts)).await??;
            if ended.is_empty() {
                continue;
            }
            let mut change = AccountsChange { terms: self.terms(), ended, ..AccountsChange::default() };
            // People read the revocations in this document.
            let has_revocations = change.ended.values().any(|record| record.revoked_ms > 0);
            let here = self.here.clone();
            if has_revocations && blocking(move || here.stored_text(&revocations_name())).await??.is_none() {
                let text = Some(NO_REVOCATIONS.to_owned());
                change.documents.changes.push(DocumentChange { name: revocations_name(), text });
            }
            self.propose(change, Vec::new()).await?;
        }
        Ok(())
    }

    /// Adds the blocks that are missing here, unless this site has lifted them since they were made.
    async fn add_blocks(&self, listed: &SourceDocuments) -> Result<(), FollowError> {
        let here = self.here.clone();
        let own = blocking(move || here.digests(true)).await??;
        let differing = listed.digests.iter().filter(|(name, digest)| own.get(name) != Some(digest));
        let wanted =
            Vec::from_iter(differing.map(|(name, _)| name.clone()).filter(|name| name.kind() == DocumentKind::Block));
        self.put_all(&wanted, listed, &BTreeSet::new(), Selection::Restrictions).await.map(drop)
    }

    /// Makes the documents here like those in the list. Returns those that could not be read completely.
    async fn mirror(&self, listed: SourceDocuments) -> Result<BTreeSet<DocumentName>, FollowError> {
        let here = self.here.clone();
        let is_current = self.known.is_some();
        let name = self.record.name.clone();
        let read = move || {
            Ok::<_, StorageError>((here.digests(is_current)?, here.sources()?, here.registry.follow_copied(&name)?))
        };
        let (own, own_sources, stored) = blocking(read).await??;
        let copies = self.unchanged_copies(&own, stored.as_deref().unwrap_or_default()).await?;
        let differs = |name: &&DocumentName| {
            own.get(name) != listed.digests.get(name)
                || (is_current && own_sources.get(name) != listed.sources.get(name))
        };
        let mut wanted = Vec::from_iter(listed.digests.keys().filter(differs).cloned());
        wanted.sort_by_key(Offer::urgency);
        let mut deleted = copies.clone();
        deleted.retain(|name| !listed.digests.contains_key(name) && name.kind() != DocumentKind::Revocations);
        // The other site may have deleted documents before this one began to follow.
        if stored.is_none() {
            deleted.extend(DocumentDifferences::of(self.link, &self.here, &listed).await?.deleted);
        }
        // Accounts go first, to make room. A block may have been replaced by another one, which must be here before.
        let (blocks, accounts) = deleted.into_iter().partition(|name| name.kind() == DocumentKind::Block);
        self.change(Vec::new(), accounts, &listed).await?;
        let unreadable = self.put_all(&wanted, &listed, &copies, Selection::Everything).await?;
        self.change(Vec::new(), blocks, &listed).await?;
        let copied = Vec::from_iter(listed.digests);
        if stored.as_ref() != Some(&copied) {
            self.site.act(&self.record, FollowAction::Copied(copied)).await?;
        }
        Ok(unreadable)
    }

    /// The documents here that were copied, and that nobody has changed since.
    async fn unchanged_copies(
        &self,
        own: &BTreeMap<DocumentName, Digest>,
        stored: &[(DocumentName, Digest)],
    ) -> Result<BTreeSet<DocumentName>, FollowError> {
        let here = self.here.clone();
        // The sites may have been upgraded since, and then compute the digests of blocks in another way.
        let is_current = self.known.is_some();
        let other_form = blocking(move || here.digests(!is_current)).await??;
        let is_copy = |(name, digest): &&(DocumentName, Digest)| {
            let is_locked = self.site.is_upgraded() && name.kind() != DocumentKind::Block;
            own.get(name).is_some_and(|own| is_locked || own == digest || other_form.get(name) == Some(digest))
        };
        Ok(stored.iter().filter(is_copy).map(|(name, _)| name.clone()).collect())
    }

    /// Takes the versions of some documents. Returns those that could not be read completely.
    async fn put_all(
        &self,
        names: &[DocumentName],
        listed: &SourceDocuments,
        copies: &BTreeSet<DocumentName>,
        selection: Selection,
    ) -> Result<BTreeSet<DocumentName>, FollowError> {
        let mut unreadable = BTreeSet::new();
        for some in names.chunks(TEXTS_MAX) {
            let mut fetched = self.link.documents(some).await?;
            if fetched.digests.iter().any(|(name, digest)| listed.digests.get(name) != Some(digest)) {
                return Err(FollowError::Temporary("the documents of the other site keep changing".to_owned()));
            }
            let mut put = Vec::new();
            let mut dropped = Vec::new();
            for name in some {
                let Some(text) = fetched.texts.remove(name) else { continue };
                let version = OtherVersion {
                    name: name.clone(),
                    text,
                    former_tags: fetched.former_tags.remove(name).unwrap_or_default(),
                    made_ms: listed.origins.get(name).map_or(0, |origin| origin.time_ms),
                };
                let here = self.here.clone();
                let replaces = copies.contains(name);
                let now_ms = self.site.consensus.now_ms();
                let (copied, is_whole) = blocking(move || version.copied(&here, selection, replaces, now_ms)).await??;
                match copied {
                    Copied::Unchanged => {}
                    Copied::Put(document) => put.push(*document),
                    Copied::Dropped => dropped.push(name.clone()),
                }
                if !is_whole {
                    unreadable.insert(name.clone());
                }
            }
            self.change(Vec::new(), dropped, listed).await?;
            for put in put.chunks(ONE_ENTRY) {
                self.change(put.to_vec(), Vec::new(), listed).await?;
            }
        }
        Ok(unreadable)
    }

    fn terms(&self) -> SecretTerms {
        let origin = if self.known.is_some() { AccountOrigin::Mirrored } else { AccountOrigin::Copied };
        SecretTerms { origin, revives: false }
    }

    async fn change(
        &self,
        put: Vec<Document>,
        deleted: Vec<DocumentName>,
        listed: &SourceDocuments,
    ) -> Result<(), FollowError> {
        if put.is_empty() && deleted.is_empty() {
            return Ok(());
        }
        let names = put.iter().map(|document| &document.name).chain(&deleted);
        let origins = names.map(|name| (name.clone(), self.origin(name, listed))).collect();
        let batch = documents::batch(put, deleted, Some(DocumentCondition::UnchangedSince(self.read_at)), None);
        let consensus = &self.site.consensus;
        if !self.site.is_upgraded() {
            return self.site.propose(account_changes::command(consensus, batch, self.terms()).await?).await.map(drop);
        }
        self.propose(account_changes::change(consensus, batch, self.terms()).await?, origins).await
    }

    fn origin(&self, name: &DocumentName, listed: &SourceDocuments) -> CopyOrigin {
        let is_first = matches!(self.record.role, FollowRole::Following | FollowRole::Joining(_))
            && self.record.position.is_none();
        let provenance = match listed.origins.get(name) {
            _ if is_first => Provenance::FirstComparison,
            Some(origin) => return origin.copy(None),
            None => Provenance::Compared,
        };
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
    /// When it was made, in milliseconds since the Unix epoch.
    made_ms: u64,
}

impl OtherVersion {
    /// What becomes of the document here, and whether all of this version could be read. Unless it `replaces` a copy, a block or a
    /// list of revocations here keeps what it forbids. Does blocking I/O.
    fn copied(self, here: &Offer, selection: Selection, replaces: bool, now_ms: u64) -> anyhow::Result<(Copied, bool)> {
        let own = here.stored_text(&self.name)?;
        let is_block = self.name.kind() == DocumentKind::Block;
        let Some(theirs) = readable::at_level(&self.name, &self.text, here.level) else {
            let grants = own.is_some() && !is_block && self.name.kind() != DocumentKind::Revocations;
            return Ok((if grants { Copied::Dropped } else { Copied::Unchanged }, false));
        };
        let is_whole = theirs.text.trim() == self.text.trim();
        let kept = if replaces { None } else { own.as_deref() };
        let text = match self.name.kind() {
            DocumentKind::Block => self.block(here, theirs.text, kept, selection)?,
            DocumentKind::Revocations => revocations(&here.registry, theirs.text, kept, now_ms)?,
            _ => Some(theirs.text),
        };
        let Some(text) = text.filter(|text| own.as_deref().map(str::trim) != Some(text.trim())) else {
            return Ok((Copied::Unchanged, is_whole));
        };
        match readable::at_level(&self.name, &text, here.level) {
            Some(document) => Ok((Copied::Put(Box::new(document)), is_whole)),
            // Two versions of a block may be too large together.
            None => Ok((Copied::Unchanged, false)),
        }
    }

    fn block(
        &self,
        here: &Offer,
        text: String,
        own: Option<&str>,
        selection: Selection,
    ) -> anyhow::Result<Option<String>> {
        let mut theirs = Block::parse(&text)?;
        if selection == Selection::Restrictions && here.has_stopped(&self.name, &theirs, self.made_ms)? {
            return Ok(None);
        }
        theirs.add_former_tags(self.former_tags.iter().cloned());
        let Some(own) = own else { return Ok(Some(if self.former_tags.is_empty() { text } else { theirs.text() })) };
        let mut merged = Block::parse(own).with_context(|| format!("{} cannot be read here", self.name))?;
        Ok(if merged.widen(&theirs) { Some(merged.text()) } else { None })
    }
}

/// The text to store for the document `revocations` of release 0.14; `None` if it has nothing new.
fn revocations(registry: &Registry, text: String, own: Option<&str>, now_ms: u64) -> anyhow::Result<Option<String>> {
    let theirs = Revocations::parse(&text)?;
    if registry.has_adopted_accounts()? {
        // Apply adds its entries to the rows here.
        return Ok(if theirs.adds_to(registry)? { Some(text) } else { None });
    }
    let Some(own) = own else { return Ok(Some(text)) };
    Ok(theirs.text_keeping(&Revocations::parse(own)?, now_ms)?.or(Some(text)))
}

/// What the records of the other site add to those here. Does blocking I/O.
fn new_records(registry: &Registry, offered: EndedRecords) -> Result<EndedRecords, StorageError> {
    let mut found = EndedRecords::new();
    for (account, EndedRecord { revoked_ms, mut fingerprints }) in offered {
        let own = registry.ended_record(&account)?;
        // Otherwise two full records would displace each other's oldest entries for ever.
        if own.fingerprints.len() >= ENDED_MAX {
            fingerprints.drain(..fingerprints.len().saturating_sub(ENDED_MAX / 2));
        }
        let mut new = EndedRecord { revoked_ms, fingerprints: Vec::new() };
        for fingerprint in fingerprints {
            let is_valid = account == UNKNOWN_ACCOUNT && !registry.holders(fingerprint, 1)?.is_empty();
            if !is_valid && !registry.is_recorded(fingerprint)? {
                new.fingerprints.push(fingerprint);
            }
        }
        if revoked_ms > own.revoked_ms || !new.fingerprints.is_empty() {
            found.insert(account, new);
        }
    }
    Ok(found)
}
