//! What a site offers to a follower. A follower reads its own state in the same way, to compare the two. Everything here blocks.

use std::collections::BTreeMap;

use flotilla_raft::second_site::{FollowRecord, FollowRole, FollowScope, HistoryMark, SourcePosition};
use flotilla_raft::{Change, Changed, DocumentKind, DocumentName, ManifestRecord, Place, Registry, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use super::protocol::{
    Claim, ClaimedRole, EntryKey, FollowerQuery, FormerImage, SiteInfo, SiteTerms, SourceEntry, SourceManifest,
    SourceOrigin, SourceRevision,
};
use crate::documents::in_force::Upstreams;
use crate::documents::settings::Settings;
use crate::documents::upstreams::Upstream;
use crate::registry::maintenance::EVICTION_ACTOR;

/// About how many entries a response has.
const PAGE: usize = 500;

/// The most pages of changes that are read for one response, whichever repositories they are in.
const PAGES_MAX: usize = 20;

type Read<T> = Result<T, StorageError>;

/// The part of the state that is followed.
#[derive(Clone)]
pub(crate) struct Offer {
    pub(crate) registry: Registry,
    pub(crate) upstreams: Upstreams,
    pub(crate) scope: FollowScope,
    pub(crate) has_accounts: bool,
    /// The level of the state here, or that of the site that asks if it is lower.
    pub(crate) level: u32,
}

impl Offer {
    /// Whether a repository is followed. Caches never are: their images are incomplete, and vanish.
    pub(super) fn has(&self, repository: &RepositoryName) -> Read<bool> {
        Ok(self.scope.covers(repository.as_str()) && self.upstreams.of(&self.registry, repository)?.is_none())
    }

    /// The paths of the upstreams that have some of the repositories.
    pub(super) fn caches(&self) -> Read<FollowScope> {
        let paths = self.upstreams.all(&self.registry)?;
        let paths = paths.iter().map(|upstream| FollowScope(vec![upstream.repositories.clone()]));
        Ok(paths.filter(|path| path.overlaps(&self.scope)).fold(FollowScope::default(), |all, path| all.union(&path)))
    }

    /// Whether a manifest has been added after a revision, and did not come from an upstream.
    pub(super) fn has_pushes_after(&self, revision: u64) -> Read<bool> {
        let mut page = self.inventory(None)?;
        while let Some(last) = page.last().map(SourceEntry::key) {
            for entry in page.iter().filter(|entry| entry.revision > revision) {
                if !self.registry.is_fetched(&entry.repository, &entry.digest)? {
                    return Ok(true);
                }
            }
            page = self.inventory(Some(last))?;
        }
        Ok(false)
    }

    /// Whether a manifest is here without some of its blobs, as `missing_content` may allow.
    pub(super) fn lacks_blobs(&self, repository: &RepositoryName, digest: &Digest) -> Read<bool> {
        for blob in self.registry.manifest(repository, digest)?.map(|record| record.blobs).unwrap_or_default() {
            if self.registry.link(repository, &blob)?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether this site had an image before the one that asks, under the same tag if that has one.
    pub(crate) fn has_had_image(&self, image: &FormerImage) -> Read<bool> {
        let FormerImage { repository, tag, digest, time_ms } = image;
        let record = match self.registry.manifest(repository, digest)? {
            _ if !self.has(repository)? => None,
            Some(record) => Some(record),
            None => self.registry.former_manifest(repository, digest)?.map(|former| former.record),
        };
        if record.is_none_or(|record| record.time_ms > *time_ms) {
            return Ok(false);
        }
        tag.as_ref().map_or(Ok(true), |tag| self.registry.tag_was(repository, tag, digest, u64::MAX))
    }

    /// Whether a cache has become a followed repository after a revision. Its images are among no changes.
    pub(crate) fn has_lost_cache(&self, since: u64) -> Read<bool> {
        let name = DocumentName::default_of(DocumentKind::Settings);
        let current = self.upstreams.all(&self.registry)?;
        let is_lost = |former: &Upstream| {
            current.iter().all(|it| it.repositories != former.repositories)
                && self.scope.overlaps(&FollowScope(vec![former.repositories.clone()]))
        };
        let mut began = self.registry.kind_revision(DocumentKind::Settings)?;
        while began > since
            && let Some((earlier, version)) = self.registry.document_version(&name, Some(began))?
        {
            if version
                .text
                .and_then(|text| Settings::parse(&text).ok())
                .is_some_and(|it| it.upstreams.iter().any(is_lost))
            {
                return Ok(true);
            }
            began = earlier;
        }
        Ok(false)
    }

    /// The position of an applied revision.
    pub(crate) fn position(&self, revision: u64) -> Read<SourcePosition> {
        let mut low = 0;
        let mut high = revision;
        let mut changed_ms = 0;
        // Most often, the last change is a recent one.
        let mut middle = revision.saturating_sub(16);
        while low < high {
            match self.registry.all_changes(Place::after(middle), 1)?.pop() {
                Some((place, change)) if place.revision <= revision => {
                    (low, changed_ms) = (place.revision, change.time_ms)
                }
                _ => high = middle,
            }
            middle = low + high.saturating_sub(low) / 2;
        }
        Ok(SourcePosition { revision, changed_ms })
    }

    /// The point in the history at an applied revision.
    pub(crate) fn mark(&self, revision: u64) -> Read<HistoryMark> {
        Ok(HistoryMark { position: self.position(revision)?, era: self.registry.era_at(revision)? })
    }

    /// Whether what a follower has seen is part of the history up to an applied revision; `None` if that cannot be told.
    pub(crate) fn has_history(&self, asked: &FollowerQuery, applied: u64) -> Read<Option<bool>> {
        let mut is_proven = None;
        // A later point proves the earlier ones, but not the other way round.
        for mark in asked.position().map(|position| HistoryMark { position, era: 0 }).into_iter().chain(asked.known()) {
            let SourcePosition { revision, changed_ms } = mark.position;
            if revision > applied {
                return Ok(Some(false));
            }
            let by_change = match self.position(revision)?.changed_ms {
                0 => None,
                own_ms => Some(own_ms == changed_ms),
            };
            let by_era = self.registry.has_history(mark)?;
            if by_change == Some(false) || by_era == Some(false) {
                return Ok(Some(false));
            }
            is_proven = by_era.or(by_change);
        }
        Ok(is_proven)
    }

    /// The state of the document with which this site follows another cluster, or has, for some of the same repositories.
    pub(crate) fn relation<'a>(&self, records: &'a [FollowRecord], other: Uuid) -> Option<&'a FollowRecord> {
        let is_related = |it: &&FollowRecord| match &it.role {
            FollowRole::Released => false,
            FollowRole::Superseded { scope, .. } => scope.overlaps(&self.scope),
            _ => it.scope.overlaps(&self.scope),
        };
        let related = records.iter().filter(is_related).filter(|it| is_about(it, other));
        related.max_by_key(|it| (!it.role.takes_pushes(), it.since))
    }

    /// Describes this site at an applied revision for another one.
    pub(crate) fn site(&self, asked: &FollowerQuery, revision: u64) -> Read<SiteInfo> {
        // They are read once, so that no answer mixes the states before and after a switch.
        let records = self.registry.follows()?;
        let record = self.relation(&records, asked.follower);
        let exact = record.filter(|it| it.is_exact && !matches!(it.role, FollowRole::Stopped(_)));
        Ok(SiteInfo {
            cluster: self.registry.cluster_id()?.unwrap_or_default(),
            position: self.position(revision)?,
            follows_you: record.is_some_and(follows),
            has_same_repositories: record
                .is_some_and(|it| it.scope.includes(&self.scope) && self.scope.includes(&it.scope)),
            reached: exact.and_then(|it| it.position).map(|position| position.revision),
            took_over_at: exact
                .filter(|it| it.role == FollowRole::Leading)
                .map(|it| self.position(it.since))
                .transpose()?,
            terms: self.terms(&records, asked, revision)?,
        })
    }

    /// What this site says about itself at an applied revision; `None` by the rules of release 0.14.
    pub(crate) fn terms(&self, all: &[FollowRecord], asked: &FollowerQuery, revision: u64) -> Read<Option<SiteTerms>> {
        if !self.is_current() {
            return Ok(None);
        }
        let records = Vec::from_iter(all.iter().filter(|record| record.scope.overlaps(&self.scope)));
        let mut clusters = Vec::from_iter(self.registry.report_heads()?.iter().map(|(name, _)| name.name().to_owned()));
        clusters.extend(records.iter().filter(|it| it.role.copies()).flat_map(|it| it.standing.clusters.clone()));
        clusters.sort();
        clusters.dedup();
        Ok(Some(SiteTerms {
            claims: records.iter().filter_map(|record| claim(record, all, &self.scope, asked.follower)).collect(),
            mark: self.mark(revision)?,
            has_your_history: self.has_history(asked, revision)? == Some(true),
            caches: self.caches()?,
            clusters,
            copies_your_accounts: all
                .iter()
                .any(|it| it.role.copies() && it.standing.copies_accounts && it.source == Some(asked.follower)),
            documents: self.documents_revision()?,
            asked: self.registry.followers_asked()?,
            bookkeeping: all.iter().filter(|it| it.role == FollowRole::Following).map(|it| it.advanced).collect(),
        }))
    }

    /// Some whole revisions after a position, up to the applied revision `last`, and the position where they end.
    pub(crate) fn changes(&self, after: SourcePosition, last: u64) -> Read<(Vec<SourceRevision>, SourcePosition)> {
        let mut revisions = Vec::<SourceRevision>::new();
        let mut end = after;
        let mut count = 0;
        let mut place = Place::after(after.revision);
        for pages in 0.. {
            let page = self.registry.all_changes(place, PAGE)?;
            let is_last = page.len() < PAGE || page.last().is_some_and(|(next, _)| next.revision > last);
            for (next, change) in page.into_iter().take_while(|(next, _)| next.revision <= last) {
                if next.revision > end.revision && (count >= PAGE || pages >= PAGES_MAX) {
                    return Ok((revisions, end));
                }
                (place, end) = (next, SourcePosition { revision: next.revision, changed_ms: change.time_ms });
                let Some(entry) = self.entry(next, change)? else { continue };
                count += 1;
                match revisions.last_mut().filter(|revision| revision.position == end) {
                    Some(revision) => revision.entries.push(entry),
                    None => revisions.push(SourceRevision { position: end, entries: vec![entry] }),
                }
            }
            if is_last {
                break;
            }
        }
        Ok((revisions, SourcePosition { revision: last, ..end }))
    }

    fn entry(&self, place: Place, change: Change) -> Read<Option<SourceEntry>> {
        let Change { what, repository, tag, digest, previous, actor, time_ms, notes } = change;
        let Some(digest) = digest.or(previous) else { return Ok(None) };
        let revision = place.revision;
        let is_deleted = matches!(what, Changed::TagDelete | Changed::ManifestDelete);
        let is_blob = what == Changed::LateBlob;
        // The repository may have become a cache since, or be one by mistake.
        let is_own_deletion = is_deleted && self.is_current() && actor != EVICTION_ACTOR;
        let is_offered = if is_own_deletion { self.scope.covers(repository.as_str()) } else { self.has(&repository)? };
        if !is_offered || (is_blob && !self.is_current()) {
            return Ok(None);
        }
        let mut push = None;
        let mut bytes = 0;
        if let Some(tag) = tag.as_ref().filter(|_| !is_deleted) {
            push = match self.registry.tag(&repository, tag)?.filter(|current| current.revision <= revision) {
                Some(current) => Some(current.push()),
                None => self.registry.tag_at(&repository, tag, revision)?.map(|(began, version)| version.push(began)),
            };
        } else if is_blob {
            let Some(link) = self.registry.link(&repository, &digest)? else { return Ok(None) };
            bytes = link.size;
        } else if !is_deleted && let Some(record) = self.registry.manifest(&repository, &digest)? {
            bytes = self.share(&repository, &record)?;
        }
        let mut entry =
            SourceEntry { tag, is_deleted, push, bytes, is_blob, ..SourceEntry::new(repository, digest, revision) };
        if self.is_current() {
            let site = self.registry.cluster_id()?.unwrap_or_default();
            entry.origin = Some(SourceOrigin::new(site, place, &actor, time_ms, notes.provenance));
            entry.deletion = notes.deletion;
        }
        Ok(Some(entry))
    }

    /// The size of an image in bytes. A blob that several images have is divided among them.
    fn share(&self, repository: &RepositoryName, record: &ManifestRecord) -> Read<u64> {
        record.blobs.iter().try_fold(record.size, |sum, blob| {
            Ok(sum + self.registry.link(repository, blob)?.map_or(0, |link| link.size / link.uses.max(1)))
        })
    }

    /// The next manifests and tags after `after`, as they are now; none after the last.
    pub(crate) fn inventory(&self, after: Option<EntryKey>) -> Read<Vec<SourceEntry>> {
        let next = |after: Option<&str>| {
            Ok::<_, StorageError>(self.registry.repositories(after, 1)?.pop().map(|name| (name, None, None)))
        };
        let mut entries = Vec::new();
        let mut key = if after.is_some() { after } else { next(None)? };
        while entries.len() < PAGE
            && let Some(current) = key
        {
            let rest = if self.has(&current.0)? { self.add_entries(&current, &mut entries)? } else { None };
            key = if rest.is_some() { rest } else { next(Some(current.0.as_str()))? };
        }
        Ok(entries)
    }

    /// Adds some entries of one repository. Returns where to continue if it has more.
    fn add_entries(
        &self,
        (repository, tag, digest): &EntryKey,
        entries: &mut Vec<SourceEntry>,
    ) -> Read<Option<EntryKey>> {
        let entry = |digest, revision| SourceEntry::new(repository.clone(), digest, revision);
        if tag.is_none() {
            let page = self.registry.manifests_at(repository, u64::MAX, digest.as_ref(), PAGE)?;
            for (digest, record) in page.iter().filter_map(|(digest, record)| Some((digest, record.as_ref()?))) {
                entries.push(SourceEntry { bytes: self.share(repository, record)?, ..entry(*digest, record.revision) });
            }
            if let Some((last, _)) = page.get(PAGE - 1) {
                return Ok(Some((repository.clone(), None, Some(*last))));
            }
        }
        let page = self.registry.tag_records(repository, tag.as_ref(), PAGE)?;
        entries.extend(page.iter().map(|(tag, it)| SourceEntry {
            tag: Some(tag.clone()),
            push: Some(it.push()),
            ..entry(it.digest, it.revision)
        }));
        Ok(page.get(PAGE - 1).map(|(last, _)| (repository.clone(), Some(last.clone()), None)))
    }

    /// A manifest without its content, even a deleted one; `None` if it has lost a part.
    pub(crate) fn manifest(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Read<Option<(ManifestRecord, SourceManifest)>> {
        let registry = &self.registry;
        let (record, was_partial) =
            match (registry.manifest(repository, digest)?, registry.readable_former(repository, digest)?) {
                _ if !self.has(repository)? => return Ok(None),
                (Some(record), _) => (record, None),
                (None, Some(former)) => (former.record, Some(former.remains.is_some_and(|remains| remains.is_partial))),
                (None, None) => return Ok(None),
            };
        let blobs = BTreeMap::from_iter(registry.blobs_of(repository, &record)?);
        let mut children = Vec::new();
        let mut is_partial = record.blobs.iter().any(|blob| !blobs.contains_key(blob));
        for child in record.manifests.iter().chain(&record.either) {
            if registry.manifest(repository, child)?.is_some()
                || (was_partial == Some(false) && registry.readable_former(repository, child)?.is_some())
            {
                children.push(*child);
            } else {
                is_partial |= !blobs.contains_key(child);
            }
        }
        // A deletion may have taken the parts while they were read.
        let is_settled = || {
            Ok::<_, StorageError>(
                !registry.deletions()?.contains(repository)
                    && registry.manifest(repository, digest)?.as_ref() == Some(&record),
            )
        };
        if is_partial && !was_partial.map_or_else(is_settled, Ok)? {
            return Ok(None);
        }
        let media_type = record.media_type.clone();
        let time_ms = record.time_ms;
        Ok(Some((record, SourceManifest { media_type, content: String::new(), time_ms, blobs, children, is_partial })))
    }
}

/// Whether a site depends on its source in this state, so that the source cannot follow it in turn.
pub(crate) fn follows(record: &FollowRecord) -> bool {
    record.role.copies() || matches!(record.role, FollowRole::Superseded { .. })
}

/// Whether the other site of a record is this cluster. One that has only led does not know its id until it gives way.
fn is_about(record: &FollowRecord, other: Uuid) -> bool {
    match &record.role {
        FollowRole::Superseded { by, .. } if by.site == other => true,
        _ => record.source == Some(other),
    }
}

/// What a record says to the cluster `other` about the repositories that it asks for; `None` if nothing.
fn claim(record: &FollowRecord, all: &[FollowRecord], asked: &FollowScope, other: Uuid) -> Option<Claim> {
    let is_overruled = all.iter().any(|it| !it.role.takes_pushes() && it.scope.includes(&record.scope));
    let (role, scope) = match &record.role {
        FollowRole::Released => return None,
        FollowRole::Leading | FollowRole::Joining(_) if is_overruled => return None,
        FollowRole::Leading => (ClaimedRole::Leads, &record.scope),
        FollowRole::Joining(_) => (ClaimedRole::Joins, &record.scope),
        FollowRole::Following => (ClaimedRole::Follows, &record.scope),
        FollowRole::Stopped(_) => (ClaimedRole::Stopped, &record.scope),
        FollowRole::HandingOver => (ClaimedRole::HandsOver, &record.scope),
        FollowRole::Superseded { scope, .. } if scope.overlaps(asked) => (ClaimedRole::Superseded, scope),
        FollowRole::Superseded { .. } => (ClaimedRole::Leads, &record.scope.intersection(asked)),
    };
    Some(Claim {
        scope: scope.clone(),
        role,
        lead: record.standing.lead.clone(),
        is_about_you: is_about(record, other),
    })
}
