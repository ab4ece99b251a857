//! Compares all images and documents of two sites.
//!
//! The primary keeps changing while it is listed, so the list alone matches no revision. It becomes exact once the
//! changes made during the listing are applied on top of it.

use std::collections::{BTreeSet, VecDeque};

use flotilla_raft::second_site::FollowScope;
use flotilla_raft::{DocumentKind, DocumentName, RepositoryName};
use flotilla_storage::StorageError;

use super::error::FollowError;
use super::link::SiteLink;
use super::offer::Offer;
use super::protocol::{EntryKey, FormerImage, FormerItems, OfferedDocuments, OfferedEntry, OfferedInventory, SiteInfo};
use crate::process::blocking::blocking;

/// The most documents that one request asks the primary about. With the longest names, they fit into its body.
const ASKED_DOCUMENTS_MAX: usize = 1000;

/// A tag or manifest that differs between the sites.
pub(super) struct Difference {
    /// The change that makes this site equal to the primary.
    pub(super) change: OfferedEntry,
    /// The tag or manifest that this site would lose by the change, if any.
    pub(super) lost: Option<OfferedEntry>,
    /// Whether the primary had the lost image before this site did, and has replaced or deleted it since.
    pub(super) is_outdated: bool,
}

/// One page of a comparison.
pub(super) struct ComparedPage {
    pub(super) differences: Vec<Difference>,
    /// How many scans only this site has. They stay: without their dates, images that run here could be denied.
    pub(super) own_scans: u64,
    /// A repository in which the primary has images, but that is a cache here.
    pub(super) left_out: Option<RepositoryName>,
    /// The last entry that was compared; `None` at the end.
    pub(super) last: Option<OfferedEntry>,
}

/// A comparison of the images of two sites.
pub(super) struct Comparison<'a> {
    pub(super) link: &'a SiteLink,
    pub(super) here: &'a Offer,
    /// The description of the primary from before the comparison.
    pub(super) primary: &'a SiteInfo,
    /// Whether to ask the primary if it has had the images that this site would lose, which sets
    /// [`Difference::is_outdated`].
    pub(super) checks_history: bool,
}

impl Comparison<'_> {
    /// Compares the next page of entries after `after`.
    pub(super) async fn next_page(&self, after: Option<&OfferedEntry>) -> Result<ComparedPage, FollowError> {
        let mut query = Vec::new();
        if let Some(entry) = after {
            query.push(("after", entry.name()));
        }
        let OfferedInventory { entries } = self.link.get_json("inventory", None, &query).await?;

        let here = self.here.clone();
        let after = after.map(OfferedEntry::key);
        if !is_valid_page(&entries, after.as_ref(), &here.scope) {
            return Err(FollowError::Temporary(
                "the primary has sent a list that does not match the request".to_owned(),
            ));
        }

        let their_caches = self.primary.caches();
        let mut page = blocking(move || compare_page(&here, after, entries, &their_caches)).await??;
        if self.checks_history {
            self.mark_outdated(&mut page.differences).await?;
        }
        Ok(page)
    }

    /// Asks the primary which of the images that this site would lose it has had, and marks those as outdated.
    async fn mark_outdated(&self, differences: &mut [Difference]) -> Result<(), FollowError> {
        let lost = Vec::from_iter(differences.iter().filter_map(|difference| difference.lost.clone()));
        if lost.is_empty() {
            return Ok(());
        }
        let registry = self.here.registry.clone();
        let describe = move |OfferedEntry { repository, tag, digest, .. }| {
            let time_ms = registry.manifest(&repository, &digest)?.map_or(0, |record| record.time_ms);
            Ok::<_, StorageError>(FormerImage { repository, tag, digest, time_ms })
        };
        let images = blocking(move || lost.into_iter().map(describe).collect::<Result<_, _>>()).await??;
        let answers = self.link.has_had(&FormerItems { images, documents: Vec::new() }).await?;
        let losses = differences.iter_mut().filter(|difference| difference.lost.is_some());
        for (difference, has_had) in losses.zip(answers.images) {
            difference.is_outdated = has_had;
        }
        Ok(())
    }
}

/// Whether a page of the primary's inventory begins after `after`, is strictly ascending, and stays within the scope.
fn is_valid_page(entries: &[OfferedEntry], after: Option<&EntryKey>, scope: &FollowScope) -> bool {
    let keys = after.cloned().into_iter().chain(entries.iter().map(OfferedEntry::key));
    let is_ascending = keys.is_sorted_by(|key, next| key < next);
    is_ascending && entries.iter().all(|entry| scope.covers(entry.repository.as_str()))
}

/// Compares a page of the primary's inventory with the page of this site that begins at the same key. Does blocking I/O.
fn compare_page(
    here: &Offer,
    after: Option<EntryKey>,
    theirs: Vec<OfferedEntry>,
    their_caches: &FollowScope,
) -> Result<ComparedPage, StorageError> {
    let own = here.inventory(after)?;

    // Both pages are cut where the first of them ends. Beyond that key, only one side is known.
    let last = theirs.last().into_iter().chain(own.last()).min_by_key(|entry| entry.key()).cloned();
    let end = last.as_ref().map(OfferedEntry::key);
    let is_within_page = |entry: &OfferedEntry| Some(entry.key()) <= end;
    let mut theirs = VecDeque::from_iter(theirs.into_iter().take_while(is_within_page));
    let mut own = VecDeque::from_iter(own.into_iter().take_while(is_within_page));

    // The primary does not list its caches, although they may have pushed images.
    own.retain(|entry| !their_caches.covers(entry.repository.as_str()));

    let own_caches = here.caches()?;
    let is_cache = |entry: &OfferedEntry| own_caches.covers(entry.repository.as_str());
    let left_out = theirs.iter().find(|entry| is_cache(entry)).map(|entry| entry.repository.clone());
    theirs.retain(|entry| !is_cache(entry));

    let mut differences = differences(here, theirs, own)?;
    let own_scans =
        differences.extract_if(.., |it| it.change.is_deleted && it.change.repository.holds_scans()).count() as u64;
    Ok(ComparedPage { differences, own_scans, left_out, last })
}

/// Walks through two sorted lists side by side, and returns where they differ. Does blocking I/O.
fn differences(
    here: &Offer,
    mut their_entries: VecDeque<OfferedEntry>,
    mut own_entries: VecDeque<OfferedEntry>,
) -> Result<Vec<Difference>, StorageError> {
    let registry = &here.registry;
    let mut found = Vec::new();
    while let Some(key) = their_entries.front().into_iter().chain(own_entries.front()).map(OfferedEntry::key).min() {
        let theirs = their_entries.pop_front_if(|entry| entry.key() == key);
        let own = own_entries.pop_front_if(|entry| entry.key() == key);
        let Some(own) = own else {
            if let Some(change) = theirs {
                found.push(Difference { change, lost: None, is_outdated: false });
            }
            continue;
        };

        let is_manifest = own.tag.is_none();
        let is_postponed = is_manifest && registry.postponed_at(&own.repository, &own.digest)?.is_some();
        // An image is no loss if the primary has already deleted it, or if it is left over from a cache.
        let is_dispensable = is_postponed || registry.is_fetched(&own.repository, &own.digest)?;

        let change = theirs.unwrap_or_else(|| OfferedEntry { is_deleted: true, ..own.clone() });
        if change.is_deleted || change.digest != own.digest {
            let lost = if is_dispensable { None } else { Some(own) };
            found.push(Difference { change, lost, is_outdated: false });
        } else if change.push != own.push
            || is_dispensable
            || (is_manifest && here.lacks_blobs(&own.repository, &own.digest)?)
        {
            // Both sites have the same image, but the copy here has to be renewed or completed.
            found.push(Difference { change, lost: None, is_outdated: false });
        }
    }
    Ok(found)
}

/// The blocks and accounts of this site that the primary lacks, or has in another version.
#[derive(Debug, Default)]
pub(super) struct DocumentDifferences {
    /// Accounts that differ, and whose version here may be the newer one. Following would lose that version.
    pub(super) replaced: Vec<DocumentName>,
    /// Accounts that differ, and whose version here the primary has had and replaced.
    pub(super) outdated: Vec<DocumentName>,
    /// Documents that the primary has had as they are or were here, and has deleted.
    pub(super) deleted: Vec<DocumentName>,
    /// Those of the deleted ones that have a version here which the primary has not had. Following would lose it.
    pub(super) changed_and_deleted: Vec<DocumentName>,
    /// Access rules and issuers that were deleted here, and that following would bring back.
    pub(super) deleted_here: Vec<DocumentName>,
    /// Documents that the primary lacks, and has never had as they are or were here. Following keeps them.
    pub(super) kept: Vec<DocumentName>,
}

impl DocumentDifferences {
    /// Compares the documents here with a list of the primary.
    pub(super) async fn of(link: &SiteLink, here: &Offer, theirs: &OfferedDocuments) -> Result<Self, FollowError> {
        let offer = here.clone();
        let mut own = blocking(move || offer.digests()).await??;
        own.retain(|name, digest| theirs.digests.get(name) != Some(digest));
        let documents = Vec::from_iter(own);

        let mut has_had = Vec::new();
        for part in documents.chunks(ASKED_DOCUMENTS_MAX) {
            let items = FormerItems { images: Vec::new(), documents: part.to_vec() };
            has_had.extend(link.has_had(&items).await?.documents);
        }

        let mut found = Self::default();
        for ((name, _), has_had) in documents.into_iter().zip(has_had) {
            let Some(&digest) = theirs.digests.get(&name) else {
                if has_had {
                    found.deleted.push(name)
                } else {
                    found.kept.push(name)
                }
                continue;
            };
            // Two versions of a block are merged, so nothing is lost.
            if name.kind() == DocumentKind::Block {
                continue;
            }
            let offer = here.clone();
            let wanted = name.clone();
            // If each site has had the version of the other one, either may be newer.
            if has_had && !blocking(move || offer.has_had_document(&wanted, digest)).await?? {
                found.outdated.push(name);
            } else {
                found.replaced.push(name);
            }
        }
        found.find_changed_and_deleted(link, here).await?;
        found.find_deleted_here(here, theirs).await?;
        Ok(found)
    }

    /// Fills `deleted_here`. Deleting a user or robot ends its secrets at both sites, so those need no question.
    async fn find_deleted_here(&mut self, here: &Offer, theirs: &OfferedDocuments) -> Result<(), FollowError> {
        let offer = here.clone();
        let mut listed = theirs.digests.clone();
        listed.retain(|name, _| {
            matches!(name.kind(), DocumentKind::Access | DocumentKind::Issuer | DocumentKind::Retention)
        });
        let deleted = blocking(move || {
            let mut deleted = Vec::new();
            for (name, digest) in listed {
                if offer.was_deleted_here(&name)? && offer.has_had_document(&name, digest)? {
                    deleted.push(name);
                }
            }
            Ok::<_, StorageError>(deleted)
        });
        self.deleted_here = deleted.await??;
        Ok(())
    }

    /// Moves those accounts from `kept` to `deleted` of which the primary has had an earlier version. A change that never
    /// reached the other site must not take back a deletion there.
    async fn find_changed_and_deleted(&mut self, link: &SiteLink, here: &Offer) -> Result<(), FollowError> {
        let offer = here.clone();
        let kept = self.kept.clone();
        let earlier = blocking(move || {
            let mut versions = Vec::new();
            for name in kept.into_iter().filter(DocumentName::is_mirrored) {
                versions.extend(offer.earlier_digests(&name)?.into_iter().map(|digest| (name.clone(), digest)));
            }
            Ok::<_, StorageError>(versions)
        });

        let mut shared = BTreeSet::new();
        for part in earlier.await??.chunks(ASKED_DOCUMENTS_MAX) {
            let answers = link.has_had(&FormerItems { images: Vec::new(), documents: part.to_vec() }).await?;
            for ((name, _), has_had) in part.iter().zip(answers.documents) {
                if has_had {
                    shared.insert(name.clone());
                }
            }
        }
        self.kept.retain(|name| !shared.contains(name));
        self.deleted.extend(shared.iter().cloned());
        self.changed_and_deleted = Vec::from_iter(shared);
        Ok(())
    }
}

/// The question for a person if the differences would lose an image within `scope` that the primary has never had.
pub(super) fn image_loss(differences: &[Difference], scope: &FollowScope) -> Option<String> {
    let lost = differences
        .iter()
        .filter(|difference| !difference.is_outdated)
        .filter_map(|difference| difference.lost.as_ref())
        .filter(|entry| scope.covers(entry.repository.as_str()));
    // A tag is a better example than a digest.
    let example = lost.min_by_key(|entry| entry.tag.is_none())?;
    Some(format!("this site has images that the primary lacks, such as {}", example.name()))
}

/// The question for a person if following would lose a version of an account.
pub(super) async fn account_loss(
    link: &SiteLink,
    here: &Offer,
    primary: &SiteInfo,
) -> Result<Option<String>, FollowError> {
    if !here.has_accounts {
        return Ok(None);
    }
    let theirs = link.documents(&[]).await?;
    let differences = DocumentDifferences::of(link, here, &theirs).await?;
    let mut lost = differences.replaced.first().or(differences.changed_and_deleted.first());
    // If the sites have never switched, this one has only deleted its own documents to make way for the copies.
    if primary.lead().number > 0 {
        lost = lost.or(differences.deleted_here.first());
    }
    Ok(lost.map(|name| format!("this site has accounts or rules that differ, such as {name}")))
}

/// The question for a person if this site would lose anything by following. Changes nothing.
pub(super) async fn first_loss(
    link: &SiteLink,
    here: &Offer,
    primary: &SiteInfo,
) -> Result<Option<String>, FollowError> {
    let comparison = Comparison { link, here, primary, checks_history: true };
    let mut after = None;
    loop {
        let page = comparison.next_page(after.as_ref()).await?;
        if let Some(question) = image_loss(&page.differences, &here.scope) {
            return Ok(Some(question));
        }
        after = page.last;
        if after.is_none() {
            return account_loss(link, here, primary).await;
        }
    }
}
