//! What a site offers to a replica. Everything here does blocking I/O.
//!
//! A replica reads its own state through an [`Offer`] as well, to compare the two sites.

use std::collections::BTreeMap;

use flotilla_raft::second_site::{FollowRecord, FollowRole, FollowScope, HistoryMark, PrimaryPosition};
use flotilla_raft::{
    Actor, Change, Changed, DocumentKind, DocumentName, ManifestRecord, Place, Registry, RepositoryName,
};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use super::protocol::{
    Claim, ClaimedRole, EntryKey, FormerImage, OfferedEntry, OfferedManifest, OfferedOrigin, OfferedRevision,
    ReplicaQuery, SiteInfo, SiteTerms,
};
use crate::documents::in_force::Upstreams;
use crate::documents::settings::Settings;
use crate::documents::upstreams::Upstream;

/// How many rows are read at a time, and roughly how many entries a response has.
const PAGE: usize = 500;

/// The maximum number of pages of changes that are read for one response, including changes in other repositories.
const PAGES_MAX: usize = 20;

/// How many revisions back the search for the last change begins. Most often, that change is a recent one.
const RECENT_REVISIONS: u64 = 16;

type Read<T> = Result<T, StorageError>;

/// The part of the state that is followed.
#[derive(Clone)]
pub(crate) struct Offer {
    pub(crate) registry: Registry,
    pub(crate) upstreams: Upstreams,
    pub(crate) scope: FollowScope,
    /// Whether accounts are copied too.
    pub(crate) has_accounts: bool,
    /// The level of the state here, or that of the asking site if it is lower.
    pub(crate) level: u32,
}

/// Some whole revisions of the primary.
pub(crate) struct ChangePage {
    /// The revisions that have changed followed repositories, in order.
    pub(crate) revisions: Vec<OfferedRevision>,
    /// The position up to which `revisions` is complete.
    pub(crate) end: PrimaryPosition,
}

/// Whether an offered manifest still exists, or is only kept for history.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ManifestPresence {
    Present,
    /// The manifest had all its parts when it was deleted.
    DeletedComplete,
    /// The manifest already lacked some parts when it was deleted.
    DeletedPartial,
}

impl Offer {
    /// Whether a repository is followed. Caches never are, because their images are incomplete and get evicted.
    pub(super) fn includes(&self, repository: &RepositoryName) -> Read<bool> {
        Ok(self.scope.covers(repository.as_str()) && self.upstreams.of(&self.registry, repository)?.is_none())
    }

    /// The paths of this site's upstreams that overlap the scope.
    pub(super) fn caches(&self) -> Read<FollowScope> {
        let mut caches = FollowScope::default();
        for upstream in self.upstreams.all(&self.registry)?.iter() {
            let path = FollowScope(vec![upstream.repositories.clone()]);
            if path.overlaps(&self.scope) {
                caches = caches.union(&path);
            }
        }
        Ok(caches)
    }

    /// Whether any manifest or tag was added after a revision, and did not come from an upstream.
    pub(super) fn has_pushes_after(&self, revision: u64) -> Read<bool> {
        let mut page = self.inventory(None)?;
        while let Some(last) = page.last().map(OfferedEntry::key) {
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
        let Some(record) = self.registry.manifest(repository, digest)? else { return Ok(false) };
        for blob in record.blobs {
            if self.registry.link(repository, &blob)?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether this site had an image before the asking site got it. If the image has a tag, that tag must have pointed
    /// at it here too.
    pub(crate) fn has_had_image(&self, image: &FormerImage) -> Read<bool> {
        let FormerImage { repository, tag, digest, time_ms } = image;
        let present = self.registry.manifest(repository, digest)?;
        if !self.includes(repository)? {
            return Ok(false);
        }
        let record = match present {
            Some(record) => Some(record),
            None => self.registry.former_manifest(repository, digest)?.map(|former| former.record),
        };
        if record.is_none_or(|record| record.time_ms > *time_ms) {
            return Ok(false);
        }
        match tag {
            Some(tag) => self.registry.tag_was(repository, tag, digest, u64::MAX),
            None => Ok(true),
        }
    }

    /// Whether a cache has become a followed repository after a revision, because its upstream was removed. Its images
    /// appear in no change, so only a comparison finds them.
    pub(crate) fn has_lost_cache(&self, since: u64) -> Read<bool> {
        let name = DocumentName::default_of(DocumentKind::Settings);
        let current = self.upstreams.all(&self.registry)?;
        let is_lost = |former: &Upstream| {
            current.iter().all(|upstream| upstream.repositories != former.repositories)
                && self.scope.overlaps(&FollowScope(vec![former.repositories.clone()]))
        };

        // Goes back through the versions of the settings that were replaced after `since`.
        let mut began = self.registry.kind_revision(DocumentKind::Settings)?;
        while began > since
            && let Some((earlier, version)) = self.registry.document_version(&name, Some(began))?
        {
            let settings = version.text.and_then(|text| Settings::parse(&text).ok());
            if settings.is_some_and(|settings| settings.upstreams.iter().any(is_lost)) {
                return Ok(true);
            }
            began = earlier;
        }
        Ok(false)
    }

    /// The position of an applied revision. A binary search finds the last change up to that revision.
    pub(crate) fn position(&self, revision: u64) -> Read<PrimaryPosition> {
        let mut low = 0;
        let mut high = revision;
        let mut changed_ms = 0;
        let mut middle = revision.saturating_sub(RECENT_REVISIONS);
        while low < high {
            match self.registry.all_changes(Place::after(middle), 1)?.pop() {
                Some((place, change)) if place.revision <= revision => {
                    low = place.revision;
                    changed_ms = change.time_ms;
                }
                _ => high = middle,
            }
            middle = low + high.saturating_sub(low) / 2;
        }
        Ok(PrimaryPosition { revision, changed_ms })
    }

    /// The point in the history at an applied revision.
    pub(crate) fn mark(&self, revision: u64) -> Read<HistoryMark> {
        Ok(HistoryMark { position: self.position(revision)?, era: self.registry.era_at(revision)? })
    }

    /// Whether the position and the mark that a replica names are part of this site's history up to the revision
    /// `applied`; `None` if there is no proof either way.
    pub(crate) fn has_history(&self, asked: &ReplicaQuery, applied: u64) -> Read<Option<bool>> {
        let position_mark = asked.position().map(|position| HistoryMark { position, era: 0 });
        let mut is_proven = None;
        // A later point proves the earlier ones, but not the other way round. So the verdict on the later mark counts.
        for mark in [position_mark, asked.known()].into_iter().flatten() {
            let PrimaryPosition { revision, changed_ms } = mark.position;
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

    /// The record with which this site follows, or has followed, the cluster `other` for some of the same repositories.
    ///
    /// If there are several, a record that takes no pushes is preferred, and then the one with the newest role.
    pub(crate) fn relation<'a>(&self, records: &'a [FollowRecord], other: Uuid) -> Option<&'a FollowRecord> {
        let is_related = |record: &&FollowRecord| match &record.role {
            FollowRole::Released => false,
            FollowRole::Superseded { scope, .. } => scope.overlaps(&self.scope),
            _ => record.scope.overlaps(&self.scope),
        };
        let related = records.iter().filter(is_related).filter(|record| is_about(record, other));
        related.max_by_key(|record| (!record.role.takes_pushes(), record.since))
    }

    /// Describes this site, as of an applied revision, for the asking site.
    pub(crate) fn site(&self, asked: &ReplicaQuery, revision: u64) -> Read<SiteInfo> {
        // The records are read once, so that no answer mixes the states before and after a switch.
        let records = self.registry.follows()?;
        let relation = self.relation(&records, asked.replica);
        let exact = relation.filter(|record| record.is_exact && !matches!(record.role, FollowRole::Stopped(_)));
        let has_same_repositories =
            relation.is_some_and(|record| record.scope.includes(&self.scope) && self.scope.includes(&record.scope));

        let cluster = self.registry.cluster_id()?.unwrap_or_default();
        let position = self.position(revision)?;
        let took_over_at = match exact {
            Some(record) if record.role == FollowRole::Leading => Some(self.position(record.since)?),
            _ => None,
        };
        Ok(SiteInfo {
            cluster,
            position,
            follows_you: relation.is_some_and(depends_on_primary),
            has_same_repositories,
            reached: exact.and_then(|record| record.position).map(|position| position.revision),
            took_over_at,
            terms: self.terms(&records, asked, revision)?,
            is_restored: self.is_restored()?,
            leads_unused: self.leads_unused()?,
        })
    }

    /// Whether this site was restored from a backup, or is being restored.
    pub(super) fn is_restored(&self) -> Read<bool> {
        Ok(self.registry.restore()?.backup.is_some())
    }

    /// Whether this site has never had an image, and leads without a switch or a backup that says so.
    pub(super) fn leads_unused(&self) -> Read<bool> {
        let mut records = self.registry.follows()?;
        records.retain(|record| record.scope.overlaps(&self.scope));
        let leads_from_start = |record: &FollowRecord| record.role == FollowRole::Leading && !record.has_taken_over();
        if records.is_empty() || !records.iter().all(leads_from_start) || self.is_restored()? {
            return Ok(false);
        }
        for repository in self.registry.walk_repositories_with_deleted() {
            if self.includes(&repository?)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// What this site says about itself at an applied revision. `all` has the
    /// records of all its `follow` documents.
    pub(crate) fn terms(&self, all: &[FollowRecord], asked: &ReplicaQuery, revision: u64) -> Read<SiteTerms> {
        let records = Vec::from_iter(all.iter().filter(|record| record.scope.overlaps(&self.scope)));

        // A replica passes on the clusters that report to its own primary.
        let mut clusters = Vec::from_iter(self.registry.report_heads()?.iter().map(|(name, _)| name.name().to_owned()));
        for record in records.iter().filter(|record| record.role.copies()) {
            clusters.extend_from_slice(&record.standing.clusters);
        }
        clusters.sort();
        clusters.dedup();

        let copies_your_accounts =
            all.iter().any(|record| record.receives_accounts() && record.primary == Some(asked.replica));
        let following = all.iter().filter(|record| record.role == FollowRole::Following);
        Ok(SiteTerms {
            claims: records.iter().filter_map(|record| claim(record, all, &self.scope, asked.replica)).collect(),
            mark: self.mark(revision)?,
            has_your_history: self.has_history(asked, revision)? == Some(true),
            caches: self.caches()?,
            clusters,
            copies_your_accounts,
            documents: self.documents_revision()?,
            asked: self.registry.replicas_asked()?,
            bookkeeping: following.map(|record| record.advanced).collect(),
            level: self.level,
        })
    }

    /// The next whole revisions after a position, up to the applied revision `last` at most.
    pub(crate) fn changes(&self, after: PrimaryPosition, last: u64) -> Read<ChangePage> {
        let mut revisions = Vec::<OfferedRevision>::new();
        let mut end = after;
        let mut entry_count = 0;
        let mut read_until = Place::after(after.revision);
        for pages_read in 0.. {
            let page = self.registry.all_changes(read_until, PAGE)?;
            let is_last_page = page.len() < PAGE || page.last().is_some_and(|(place, _)| place.revision > last);
            for (place, change) in page.into_iter().take_while(|(place, _)| place.revision <= last) {
                // A response only ends between two revisions, so a transaction is never split.
                let begins_revision = place.revision > end.revision;
                if begins_revision && (entry_count >= PAGE || pages_read >= PAGES_MAX) {
                    return Ok(ChangePage { revisions, end });
                }
                read_until = place;
                end = PrimaryPosition { revision: place.revision, changed_ms: change.time_ms };

                let Some(entry) = self.entry(place, change)? else { continue };
                entry_count += 1;
                match revisions.last_mut().filter(|revision| revision.position == end) {
                    Some(revision) => revision.entries.push(entry),
                    None => revisions.push(OfferedRevision { position: end, entries: vec![entry] }),
                }
            }
            if is_last_page {
                break;
            }
        }
        Ok(ChangePage { revisions, end: PrimaryPosition { revision: last, ..end } })
    }

    /// The entry for one change in the history; `None` if the change is not offered.
    fn entry(&self, place: Place, change: Change) -> Read<Option<OfferedEntry>> {
        let Change { what, repository, tag, digest, previous, actor, time_ms, notes } = change;
        let Some(digest) = digest.or(previous) else { return Ok(None) };
        let revision = place.revision;
        let is_deleted = matches!(what, Changed::TagDelete | Changed::ManifestDelete);
        let is_blob = what == Changed::LateBlob;

        // A deletion is offered even in a cache: the repository may have become one since, or be one by mistake.
        let is_own_deletion = is_deleted && Actor::parse(&actor) != Actor::Eviction;
        let is_offered =
            if is_own_deletion { self.scope.covers(repository.as_str()) } else { self.includes(&repository)? };
        if !is_offered {
            return Ok(None);
        }

        let mut push = None;
        let mut bytes = 0;
        if !is_deleted && let Some(tag) = &tag {
            push = match self.registry.tag(&repository, tag)?.filter(|current| current.revision <= revision) {
                Some(current) => Some(current.push()),
                None => self.registry.tag_at(&repository, tag, revision)?.map(|(began, version)| version.push(began)),
            };
        } else if is_blob {
            let Some(link) = self.registry.link(&repository, &digest)? else { return Ok(None) };
            bytes = link.size;
        } else if !is_deleted && let Some(record) = self.registry.manifest(&repository, &digest)? {
            bytes = self.size_share(&repository, &record)?;
        }

        let site = self.registry.cluster_id()?.unwrap_or_default();
        let time_ms = self.registry.clock_history()?.corrected_ms(revision, time_ms);
        let mut entry =
            OfferedEntry { tag, is_deleted, push, bytes, is_blob, ..OfferedEntry::new(repository, digest, revision) };
        entry.origin = Some(OfferedOrigin::new(site, place, &actor, time_ms, notes.provenance));
        entry.deletion = notes.deletion;
        Ok(Some(entry))
    }

    /// The size of an image in bytes. The size of a blob that several images use is divided among them.
    fn size_share(&self, repository: &RepositoryName, record: &ManifestRecord) -> Read<u64> {
        let mut bytes = record.size;
        for blob in &record.blobs {
            if let Some(link) = self.registry.link(repository, blob)? {
                bytes += link.size / link.uses.max(1);
            }
        }
        Ok(bytes)
    }

    /// The next page of manifests and tags after `after`, as they are now. The page after the last one is empty.
    pub(crate) fn inventory(&self, after: Option<EntryKey>) -> Read<Vec<OfferedEntry>> {
        let mut entries = Vec::new();
        let mut next = match after {
            Some(key) => Some(key),
            None => self.next_repository(None)?,
        };
        while entries.len() < PAGE
            && let Some(key) = next
        {
            let rest = if self.includes(&key.repository)? { self.add_entries(&key, &mut entries)? } else { None };
            next = match rest {
                Some(rest) => Some(rest),
                None => self.next_repository(Some(key.repository.as_str()))?,
            };
        }
        Ok(entries)
    }

    /// The key at the start of the first repository after `after`; `None` if there is no further repository.
    fn next_repository(&self, after: Option<&str>) -> Read<Option<EntryKey>> {
        Ok(self.registry.repositories(after, 1)?.pop().map(EntryKey::start_of))
    }

    /// Adds the next entries of one repository after a key. Returns the key to continue after, if the repository may
    /// have more.
    fn add_entries(&self, after: &EntryKey, entries: &mut Vec<OfferedEntry>) -> Read<Option<EntryKey>> {
        let repository = &after.repository;

        // Manifests come before tags, so after a tag there are none left.
        if after.tag.is_none() {
            let manifests = self.registry.manifests_at(repository, u64::MAX, after.digest.as_ref(), PAGE)?;
            for (digest, record) in &manifests {
                let Some(record) = record else { continue };
                let bytes = self.size_share(repository, record)?;
                entries.push(OfferedEntry { bytes, ..OfferedEntry::new(repository.clone(), *digest, record.revision) });
            }
            if let Some((last_of_full_page, _)) = manifests.get(PAGE - 1) {
                return Ok(Some(EntryKey::of_manifest(repository.clone(), *last_of_full_page)));
            }
        }

        let tags = self.registry.tag_records(repository, after.tag.as_ref(), PAGE)?;
        for (tag, record) in &tags {
            let entry = OfferedEntry::new(repository.clone(), record.digest, record.revision);
            entries.push(OfferedEntry { tag: Some(tag.clone()), push: Some(record.push()), ..entry });
        }
        let last_of_full_page = tags.get(PAGE - 1);
        Ok(last_of_full_page.map(|(tag, _)| EntryKey::of_tag(repository.clone(), tag.clone())))
    }

    /// Describes a manifest, even a deleted one that is kept for history. The caller fills in its content.
    ///
    /// Returns `None` if the manifest is not offered, or if it has lost a part that it once had.
    pub(crate) fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> Read<Option<OfferedManifest>> {
        let registry = &self.registry;
        let present = registry.manifest(repository, digest)?;
        let former = registry.readable_former(repository, digest)?;
        if !self.includes(repository)? {
            return Ok(None);
        }
        let (record, presence) = match (present, former) {
            (Some(record), _) => (record, ManifestPresence::Present),
            (None, Some(former)) if former.remains.as_ref().is_some_and(|remains| remains.is_partial) => {
                (former.record, ManifestPresence::DeletedPartial)
            }
            (None, Some(former)) => (former.record, ManifestPresence::DeletedComplete),
            (None, None) => return Ok(None),
        };

        let blobs = BTreeMap::from_iter(registry.blobs_of(repository, &record)?);
        let mut children = Vec::new();
        let mut is_partial = record.blobs.iter().any(|blob| !blobs.contains_key(blob));
        for child in record.manifests.iter().chain(&record.either) {
            let is_available = registry.manifest(repository, child)?.is_some()
                || (presence == ManifestPresence::DeletedComplete
                    && registry.readable_former(repository, child)?.is_some());
            if is_available {
                children.push(*child);
            } else if !blobs.contains_key(child) {
                is_partial = true;
            }
        }

        if is_partial {
            let has_lost_part = match presence {
                // A deletion may have removed the parts while they were read.
                ManifestPresence::Present => {
                    registry.deletions()?.contains(repository)
                        || registry.manifest(repository, digest)?.as_ref() != Some(&record)
                }
                ManifestPresence::DeletedComplete => true,
                ManifestPresence::DeletedPartial => false,
            };
            if has_lost_part {
                return Ok(None);
            }
        }
        let media_type = record.media_type.clone();
        let time_ms = record.time_ms;
        let is_private = registry.was_private(repository)?;
        Ok(Some(OfferedManifest {
            media_type,
            content: String::new(),
            time_ms,
            blobs,
            children,
            is_partial,
            is_private,
        }))
    }
}

/// Whether a record makes this site depend on its primary, so that the primary cannot follow this site in turn.
pub(crate) fn depends_on_primary(record: &FollowRecord) -> bool {
    record.role.copies() || matches!(record.role, FollowRole::Superseded { .. })
}

/// Whether the other site of a record is the cluster `other`. A site that has only led does not know the id of the
/// other site until it gives way.
fn is_about(record: &FollowRecord, other: Uuid) -> bool {
    match &record.role {
        FollowRole::Superseded { by, .. } if by.site == other => true,
        _ => record.primary == Some(other),
    }
}

/// What a record tells the cluster `other` about the repositories that it has `asked` for; `None` if it tells nothing.
fn claim(record: &FollowRecord, all: &[FollowRecord], asked: &FollowScope, other: Uuid) -> Option<Claim> {
    // Another record may make all of these repositories read-only.
    let is_overruled = all.iter().any(|rival| !rival.role.takes_pushes() && rival.scope.includes(&record.scope));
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
