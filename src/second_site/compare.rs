//! Compares everything that two sites have.
//!
//! The source keeps changing while it is listed. The list is exact again once the changes of that time are applied on top of it.

use std::collections::VecDeque;

use flotilla_raft::second_site::FollowScope;
use flotilla_raft::{DocumentKind, DocumentName, RepositoryName};
use flotilla_storage::StorageError;

use super::error::FollowError;
use super::link::SiteLink;
use super::offer::Offer;
use super::protocol::{FormerImage, FormerItems, SiteInfo, SourceDocuments, SourceEntry, SourceInventory};
use crate::process::blocking::blocking;

/// Something that differs between the sites.
pub(super) struct Difference {
    /// What would make this site like the source.
    pub(super) change: SourceEntry,
    /// What this site would no longer have then.
    pub(super) lost: Option<SourceEntry>,
    /// Whether the source had that before this site did, and has replaced or deleted it since.
    pub(super) is_outdated: bool,
}

/// A part of a comparison.
pub(super) struct ComparedPage {
    pub(super) differences: Vec<Difference>,
    /// A repository in which the source has images, but that is a cache here.
    pub(super) left_out: Option<RepositoryName>,
    /// The last entry that was compared; `None` at the end.
    pub(super) last: Option<SourceEntry>,
}

/// A comparison of the images of two sites.
pub(super) struct Comparison<'a> {
    pub(super) link: &'a SiteLink,
    pub(super) here: &'a Offer,
    pub(super) source: &'a SiteInfo,
    /// Whether to find out what [`Difference::is_outdated`].
    pub(super) vouches: bool,
}

impl Comparison<'_> {
    /// Compares some entries after `after`.
    pub(super) async fn next_page(&self, after: Option<&SourceEntry>) -> Result<ComparedPage, FollowError> {
        let query = Vec::from_iter(after.map(|entry| ("after", entry.name())));
        let SourceInventory { entries } = self.link.ask("inventory", None, &query).await?;
        let here = self.here.clone();
        let after = after.map(SourceEntry::key);
        let is_ordered =
            after.iter().cloned().chain(entries.iter().map(SourceEntry::key)).is_sorted_by(|one, next| one < next);
        if !is_ordered || !entries.iter().all(|entry| here.scope.covers(entry.repository.as_str())) {
            return Err(FollowError::Temporary(
                "the source has sent a list that does not match the request".to_owned(),
            ));
        }
        let their_caches = self.source.caches();
        let page = blocking(move || {
            let own = here.inventory(after)?;
            // Beyond the end of the shorter page, it is not known what the other site has.
            let last = entries.last().into_iter().chain(own.last()).min_by_key(|entry| entry.key()).cloned();
            let end = last.as_ref().map(SourceEntry::key);
            let [mut theirs, mut own]: [VecDeque<_>; 2] =
                [entries, own].map(|all| all.into_iter().take_while(|entry| Some(entry.key()) <= end).collect());
            // The source does not list its caches, although they may have pushed images.
            own.retain(|entry| !their_caches.covers(entry.repository.as_str()));
            let own_caches = here.caches()?;
            let is_cache = |entry: &SourceEntry| own_caches.covers(entry.repository.as_str());
            let left_out = theirs.iter().find(|entry| is_cache(entry)).map(|entry| entry.repository.clone());
            theirs.retain(|entry| !is_cache(entry));
            Ok::<_, StorageError>(ComparedPage { differences: differences(&here, theirs, own)?, left_out, last })
        });
        let mut page = page.await??;
        if self.vouches && self.source.terms.is_some() {
            self.mark_outdated(&mut page.differences).await?;
        }
        Ok(page)
    }

    async fn mark_outdated(&self, differences: &mut [Difference]) -> Result<(), FollowError> {
        let lost = Vec::from_iter(differences.iter().filter_map(|difference| difference.lost.clone()));
        if lost.is_empty() {
            return Ok(());
        }
        let registry = self.here.registry.clone();
        let describe = move |SourceEntry { repository, tag, digest, .. }| {
            let time_ms = registry.manifest(&repository, &digest)?.map_or(0, |record| record.time_ms);
            Ok::<_, StorageError>(FormerImage { repository, tag, digest, time_ms })
        };
        let images = blocking(move || lost.into_iter().map(describe).collect::<Result<_, _>>()).await??;
        let known = self.link.had(&FormerItems { images, documents: Vec::new() }).await?;
        for (difference, has_had) in differences.iter_mut().filter(|it| it.lost.is_some()).zip(known.images) {
            difference.is_outdated = has_had;
        }
        Ok(())
    }
}

fn differences(
    here: &Offer,
    mut theirs: VecDeque<SourceEntry>,
    mut own: VecDeque<SourceEntry>,
) -> Result<Vec<Difference>, StorageError> {
    let registry = &here.registry;
    let mut found = Vec::new();
    while let Some(key) = theirs.front().into_iter().chain(own.front()).map(SourceEntry::key).min() {
        let theirs = theirs.pop_front_if(|entry| entry.key() == key);
        let Some(own) = own.pop_front_if(|entry| entry.key() == key) else {
            found.extend(theirs.map(|change| Difference { change, lost: None, is_outdated: false }));
            continue;
        };
        let is_manifest = own.tag.is_none();
        // The source has deleted it already, or it is left over from a cache.
        let is_dispensable = (is_manifest && registry.postponed_at(&own.repository, &own.digest)?.is_some())
            || registry.is_fetched(&own.repository, &own.digest)?;
        let change = theirs.unwrap_or_else(|| SourceEntry { is_deleted: true, ..own.clone() });
        if change.is_deleted || change.digest != own.digest {
            let lost = if is_dispensable { None } else { Some(own) };
            found.push(Difference { change, lost, is_outdated: false });
        } else if change.push != own.push
            || is_dispensable
            || (is_manifest && here.lacks_blobs(&own.repository, &own.digest)?)
        {
            found.push(Difference { change, lost: None, is_outdated: false });
        }
    }
    Ok(found)
}

/// The blocks and accounts that following would not leave as they are, and those that only this site has.
#[derive(Debug, Default)]
pub(super) struct DocumentDifferences {
    /// Accounts that differ. The source has had each of the `outdated` ones as it is here.
    pub(super) replaced: Vec<DocumentName>,
    pub(super) outdated: Vec<DocumentName>,
    /// The source has had them as they are here, and has deleted them.
    pub(super) deleted: Vec<DocumentName>,
    /// The source has never had them, so they stay.
    pub(super) kept: Vec<DocumentName>,
}

impl DocumentDifferences {
    /// Compares the documents here with a list of the source.
    pub(super) async fn of(link: &SiteLink, here: &Offer, theirs: &SourceDocuments) -> Result<Self, FollowError> {
        let offer = here.clone();
        let is_current = theirs.known.is_some();
        let mut own = blocking(move || offer.digests(is_current)).await??;
        own.retain(|name, digest| name.kind() != DocumentKind::Revocations && theirs.digests.get(name) != Some(digest));
        let documents = Vec::from_iter(own);
        let mut has_had = vec![false; documents.len()];
        if is_current && !documents.is_empty() {
            has_had = link.had(&FormerItems { images: Vec::new(), documents: documents.clone() }).await?.documents;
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
            // Two versions of a block are merged.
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
        Ok(found)
    }
}

/// The question for a person if this site would lose one of these images in some repositories.
pub(super) fn image_loss(differences: &[Difference], scope: &FollowScope) -> Option<String> {
    let lost = differences.iter().filter(|it| !it.is_outdated).filter_map(|it| it.lost.as_ref());
    let lost = lost.filter(|entry| scope.covers(entry.repository.as_str()));
    let example = lost.min_by_key(|entry| entry.tag.is_none())?;
    Some(format!("this site has images that the source lacks, such as {}", example.name()))
}

/// The question for a person if this site would lose a version of an account. By the rules of release 0.14, there is none.
pub(super) async fn account_loss(
    link: &SiteLink,
    here: &Offer,
    source: &SiteInfo,
) -> Result<Option<String>, FollowError> {
    if source.terms.is_none() || !here.has_accounts {
        return Ok(None);
    }
    let theirs = link.documents(&[]).await?;
    let replaced = DocumentDifferences::of(link, here, &theirs).await?.replaced;
    Ok(replaced.first().map(|name| format!("this site has accounts or access rules that differ, such as {name}")))
}

/// The question for a person if this site would lose anything by following. Changes nothing.
pub(super) async fn first_loss(
    link: &SiteLink,
    here: &Offer,
    source: &SiteInfo,
) -> Result<Option<String>, FollowError> {
    let comparison = Comparison { link, here, source, vouches: true };
    let mut after = None;
    loop {
        let page = comparison.next_page(after.as_ref()).await?;
        if let Some(question) = image_loss(&page.differences, &here.scope) {
            return Ok(Some(question));
        }
        after = page.last;
        if after.is_none() {
            return account_loss(link, here, source).await;
        }
    }
}
