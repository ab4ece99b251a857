//! What a site offers to a follower. A follower reads its own state in the same way, to compare the two. Everything here blocks.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::follow::{FollowRecord, FollowRole, FollowScope, SourcePosition};
use flotilla_raft::{Change, Changed, DocumentName, ManifestRecord, Place, Registry, RepositoryName};
use flotilla_storage::{Algorithm, Digest, StorageError};
use uuid::Uuid;

use super::protocol::{EntryKey, SiteInfo, SourceEntry, SourceManifest, SourceRevision};
use crate::documents::in_force::Upstreams;
use crate::documents::revocations::{revocations_name, shown_text};
use crate::documents::settings::Settings;
use crate::documents::source::without_source;
use crate::documents::upstreams::Upstream;

/// About how many entries a response has.
const PAGE: usize = 500;

/// The most pages of changes that are read for one response, whichever repositories they are in.
const PAGES_MAX: usize = 20;

/// The kinds of documents that are copied: the first always, the others on request.
const KINDS: [&str; 6] = ["block", "revocations", "user", "robot", "issuer", "access"];

type Read<T> = Result<T, StorageError>;

/// The part of the state that is followed.
#[derive(Clone)]
pub(crate) struct Offer {
    pub(crate) registry: Registry,
    pub(crate) upstreams: Upstreams,
    pub(crate) scope: FollowScope,
    pub(crate) has_accounts: bool,
}

impl Offer {
    /// Whether a repository is followed. Caches never are: their images are incomplete, and vanish.
    pub(super) fn has(&self, repository: &RepositoryName) -> Read<bool> {
        Ok(self.scope.covers(repository.as_str()) && self.upstreams.of(&self.registry, repository)?.is_none())
    }

    /// Whether a cache has become a followed repository after a revision. Its images are among no changes.
    pub(crate) fn has_lost_cache(&self, since: u64) -> Read<bool> {
        let (Ok(name), current) = ("settings/default".parse(), self.upstreams.all(&self.registry)?) else {
            return Ok(false);
        };
        let is_lost = |former: &Upstream| {
            current.iter().all(|it| it.repositories != former.repositories)
                && self.scope.overlaps(&FollowScope(vec![former.repositories.clone()]))
        };
        let mut began = self.registry.kind_revision("settings")?;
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
        let (mut low, mut high, mut changed_ms) = (0, revision, 0);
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

    /// The state of the document with which this site follows another cluster, or has, for some of the same repositories.
    pub(crate) fn relation(&self, other: Uuid) -> Read<Option<FollowRecord>> {
        let records = self
            .registry
            .follows()?
            .into_iter()
            .filter(|it| it.source == Some(other) && it.scope.overlaps(&self.scope));
        Ok(records.max_by_key(|it| (it.role != FollowRole::Leading, it.since)))
    }

    /// Describes this site at an applied revision for another one.
    pub(crate) fn site(&self, other: Uuid, revision: u64) -> Read<SiteInfo> {
        let record = self.relation(other)?;
        let exact = record.as_ref().filter(|it| it.is_exact && !matches!(it.role, FollowRole::Stopped(_)));
        Ok(SiteInfo {
            cluster: self.registry.cluster_id()?.unwrap_or_default(),
            position: self.position(revision)?,
            follows_you: record.as_ref().is_some_and(follows),
            has_same_repositories: record
                .as_ref()
                .is_some_and(|it| it.scope.includes(&self.scope) && self.scope.includes(&it.scope)),
            reached: exact.and_then(|it| it.position).map(|position| position.revision),
            took_over_at: exact
                .filter(|it| it.role == FollowRole::Leading)
                .map(|it| self.position(it.since))
                .transpose()?,
        })
    }

    /// Some whole revisions after a position, up to the applied revision `last`, and the position where they end.
    pub(crate) fn changes(&self, after: SourcePosition, last: u64) -> Read<(Vec<SourceRevision>, SourcePosition)> {
        let (mut revisions, mut end, mut count) = (Vec::<SourceRevision>::new(), after, 0);
        let mut place = Place::after(after.revision);
        for pages in 0.. {
            let page = self.registry.all_changes(place, PAGE)?;
            let is_last = page.len() < PAGE || page.last().is_some_and(|(next, _)| next.revision > last);
            for (next, change) in page.into_iter().take_while(|(next, _)| next.revision <= last) {
                if next.revision > end.revision && (count >= PAGE || pages >= PAGES_MAX) {
                    return Ok((revisions, end));
                }
                (place, end) = (next, SourcePosition { revision: next.revision, changed_ms: change.time_ms });
                let Some(entry) = self.entry(next.revision, change)? else { continue };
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

    fn entry(&self, revision: u64, change: Change) -> Read<Option<SourceEntry>> {
        let Change { what, repository, tag, digest, previous, .. } = change;
        let (Some(digest), true) = (digest.or(previous), self.has(&repository)?) else { return Ok(None) };
        let is_deleted = matches!(what, Changed::TagDelete | Changed::ManifestDelete);
        let (mut push, mut bytes) = (None, 0);
        if let Some(tag) = tag.as_ref().filter(|_| !is_deleted) {
            push = match self.registry.tag(&repository, tag)?.filter(|current| current.revision <= revision) {
                Some(current) => Some(current.push()),
                None => self.registry.tag_at(&repository, tag, revision)?.map(|(began, version)| version.push(began)),
            };
        } else if !is_deleted && let Some(record) = self.registry.manifest(&repository, &digest)? {
            bytes = self.share(&repository, &record)?;
        }
        Ok(Some(SourceEntry { repository, tag, digest, is_deleted, revision, push, bytes }))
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
        let (mut entries, mut key) = (Vec::new(), if after.is_some() { after } else { next(None)? });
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
        let entry = |digest, revision| SourceEntry {
            repository: repository.clone(),
            tag: None,
            digest,
            is_deleted: false,
            revision,
            push: None,
            bytes: 0,
        };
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
        let (blobs, mut children) = (BTreeMap::from_iter(registry.blobs_of(repository, &record)?), Vec::new());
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
        let (media_type, time_ms) = (record.media_type.clone(), record.time_ms);
        Ok(Some((record, SourceManifest { media_type, content: String::new(), time_ms, blobs, children, is_partial })))
    }

    /// The kinds of documents that are copied, the most urgent first.
    pub(super) fn kinds(&self) -> &'static [&'static str] {
        if self.has_accounts { &KINDS } else { &KINDS[..1] }
    }

    /// The revision at which one of them last changed.
    pub(crate) fn documents_revision(&self) -> Read<u64> {
        self.kinds().iter().try_fold(0, |last, kind| Ok(self.registry.kind_revision(kind)?.max(last)))
    }

    /// The text of one. It does not name the repository in Git that it came from, whose sync might prune it at the other site.
    pub(crate) fn text(&self, name: &DocumentName) -> Read<Option<String>> {
        if !self.kinds().contains(&name.kind()) {
            return Ok(None);
        }
        let stored = self.registry.document_at(name, u64::MAX)?.and_then(|(_, version)| version.text);
        let text = if *name == revocations_name() { shown_text(&self.registry, stored)? } else { stored };
        Ok(text.map(|text| without_source(&text)))
    }

    /// The digests of all these texts.
    pub(crate) fn documents(&self) -> Read<BTreeMap<DocumentName, Digest>> {
        let mut digests = BTreeMap::new();
        // Ended secrets are offered in the document `revocations`, even if none is stored.
        for name in BTreeSet::from_iter(self.registry.document_names()?.into_iter().chain([revocations_name()])) {
            digests.extend(self.text(&name)?.map(|text| (name, Digest::of(Algorithm::Sha256, text.trim().as_bytes()))));
        }
        Ok(digests)
    }
}

/// Whether a site depends on its source in this state, so that the source cannot follow it in turn.
pub(crate) fn follows(record: &FollowRecord) -> bool {
    matches!(record.role, FollowRole::Following | FollowRole::Stopped(_))
}
