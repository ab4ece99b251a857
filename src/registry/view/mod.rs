//! The state as one client may see it. Handlers and pages have no other way to read repositories, so they cannot forget
//! to check a permission (invariant I35), a block or a deletion (invariant I42).

mod blocked_blobs;
mod content;
mod history;
mod repository;
mod space;
mod team;

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use actix_web::{HttpRequest, web};
use flotilla_raft::pull_counts::PullCounts;
use flotilla_raft::second_site::{FollowScope, HistoryMark, PrimaryPosition};
use flotilla_raft::{
    Change, DocumentName, Place, Registry, RepositoryDeletion, RepositoryName, RepositorySize, UpstreamVisibility,
    WholeState as _,
};
use flotilla_storage::{Digest, StorageError};

use crate::access::Client;
use crate::documents::access::{AccessRules, Permission};
use crate::documents::in_force::{DocumentError, InForce};
use crate::documents::registry_names::RegistryNames;
use crate::documents::retention::RetentionRules;
use crate::http::error::HttpError;
use crate::http::guard::Guard;
use crate::http::record::ContentNotes;
use crate::http::request::client;
use crate::registry::image::ShortDigest;
use crate::values::text::bare;
pub(crate) use blocked_blobs::BlockedBlobs;
pub(crate) use content::{Grant, Handout, Item, Purpose};
pub(crate) use repository::Repository;
pub(crate) use team::{TeamPulls, TeamRobot, TeamToken};

/// How many repositories a list reads at a time after its first batch, if that batch contained hidden repositories.
const SCAN_BATCH: usize = 1000;

/// The state as the sender of a request may read it. Cheap to clone. As with [`Registry`], lists must be read on a
/// blocking thread.
#[derive(Clone)]
pub(crate) struct View {
    client: Arc<Client>,
    registry: Registry,
    documents: InForce,
    notes: ContentNotes,
    blocked_blobs: BlockedBlobs,
}

/// A batch of changes, without those that the client may not see.
pub(crate) struct VisibleChanges {
    pub(crate) changes: Vec<(Place, Change)>,
    /// Where the batch ends; `None` if there were no changes at all.
    pub(crate) end: Option<Place>,
    /// Whether more changes may follow in the state.
    pub(crate) is_full: bool,
}

impl View {
    /// The view of the client that sent a request.
    ///
    /// # Errors
    /// 500 if the guard has not identified the client.
    pub(crate) fn of(request: &HttpRequest) -> Result<Self, HttpError> {
        let guard = guard(request)?;
        let registry = guard.consensus.registry().clone();
        let documents = guard.access().documents().clone();
        let notes = ContentNotes::of(request);
        Ok(Self { client: client(request)?, registry, documents, notes, blocked_blobs: BlockedBlobs::of(request)? })
    }

    /// Opens a repository. The caller must have checked the client's permission.
    fn open(&self, name: RepositoryName) -> Repository {
        Repository::new(
            self.registry.clone(),
            name,
            self.client.clone(),
            self.notes.clone(),
            self.blocked_blobs.clone(),
        )
    }

    /// Whether a manifest is blocked, and this client lacks the permission `audit` to examine it.
    pub(crate) fn withholds(&self, digest: &Digest) -> Result<bool, StorageError> {
        Ok(!self.client.may(Permission::Audit, None) && self.registry.blocked_by(digest)?.is_some())
    }

    /// Adds the texts of the blocks that stop a manifest, if the client may audit. Returns how many bytes were added.
    pub(crate) fn add_blocks(
        &self,
        digest: &Digest,
        texts: &mut BTreeMap<DocumentName, String>,
    ) -> Result<u64, StorageError> {
        let mut added_bytes = 0;
        for name in self.registry.blocks_of(digest)? {
            if self.client.may(Permission::Audit, None)
                && !texts.contains_key(&name)
                && let Some(text) = self.registry.document_at(&name, u64::MAX)?.and_then(|(_, version)| version.text)
            {
                added_bytes += text.len() as u64;
                texts.insert(name, text);
            }
        }
        Ok(added_bytes)
    }

    /// The client that this view belongs to.
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Whether the client may pull from a repository.
    pub(crate) fn sees(&self, name: &RepositoryName) -> bool {
        self.client.may(Permission::Pull, Some(name))
    }

    /// A repository, whether it exists or not; `None` if the client may not pull from it.
    pub(crate) fn repository(&self, name: RepositoryName) -> Option<Repository> {
        self.sees(&name).then(|| self.open(name))
    }

    /// The whole state.
    ///
    /// # Errors
    /// 403 without the permission `audit`.
    pub(crate) fn everything(&self) -> Result<Registry, HttpError> {
        if self.client.may(Permission::Audit, None) {
            return Ok(self.registry.clone());
        }
        Err(HttpError::forbidden("this needs the permission audit"))
    }

    /// The state, for a replica that only reads the repositories in `scope`. The replica gets all of them or nothing,
    /// because it would take missing repositories for deleted ones.
    ///
    /// # Errors
    /// 403 unless the client may follow everything in `scope`.
    pub(crate) fn followed(&self, scope: &FollowScope) -> Result<Registry, HttpError> {
        let Some(pattern) = scope.0.iter().find(|pattern| !self.client.may_follow(pattern)) else {
            return Ok(self.registry.clone());
        };
        let message = format!(
            "{} may not follow {pattern}: an access rule must name this, or a path above it with /**",
            self.client.name()
        );
        Err(HttpError::forbidden(message))
    }

    /// Opens a repository for a replica; `None` if `scope` does not cover the repository.
    ///
    /// # Errors
    /// 403 unless the client may follow everything in `scope`.
    pub(crate) fn followed_repository(
        &self,
        scope: &FollowScope,
        name: RepositoryName,
    ) -> Result<Option<Repository>, HttpError> {
        self.followed(scope)?;
        if !scope.covers(name.as_str()) {
            return Ok(None);
        }
        let mut repository = self.open(name);
        repository.is_followed = true;
        Ok(Some(repository))
    }

    /// The first repository after `after` that `is_wanted` accepts and the client may pull from.
    pub(crate) fn next_repository(
        &self,
        after: Option<&RepositoryName>,
        is_wanted: impl Fn(&RepositoryName) -> bool,
    ) -> Result<Option<Repository>, StorageError> {
        let mut found = self.names(after.map(RepositoryName::as_str), 1, |name| is_wanted(name) && self.sees(name))?;
        Ok(found.pop().map(|name| self.open(name)))
    }

    /// Up to `limit` names of repositories after `after`. An access token for the catalog names no repository, so only
    /// the access rules decide which repositories are listed.
    pub(crate) fn catalog(&self, after: Option<&str>, limit: usize) -> Result<Vec<RepositoryName>, StorageError> {
        self.names(after, limit, |name| self.client.is_permitted(Permission::Pull, Some(name)))
    }

    fn names(
        &self,
        after: Option<&str>,
        limit: usize,
        is_listed: impl Fn(&RepositoryName) -> bool,
    ) -> Result<Vec<RepositoryName>, StorageError> {
        let read = |last: Option<&RepositoryName>, count| {
            self.registry.repositories(last.map(RepositoryName::as_str).or(after), count)
        };
        first_listed(limit, read, is_listed)
    }

    /// The repositories that the client sees in a path.
    pub(crate) fn repositories_in(&self, path: &str) -> Result<Vec<Repository>, StorageError> {
        let mut found = Vec::new();
        for name in self.registry.walk_repositories() {
            let name = name?;
            if is_in_path(&name, path) {
                found.extend(self.repository(name));
            }
        }
        Ok(found)
    }

    /// The manifests in a path whose digests begin like this, and whether all repositories could be searched. One damaged
    /// repository does not end the search.
    pub(crate) fn manifests_beginning(
        &self,
        path: &str,
        digest: &ShortDigest,
    ) -> Result<(Vec<(Repository, Digest)>, bool), StorageError> {
        let mut found = Vec::new();
        let mut is_complete = true;
        for repository in self.repositories_in(path)? {
            match repository.manifests_beginning(digest) {
                Ok(manifests) => found.extend(manifests.into_iter().map(|manifest| (repository.clone(), manifest))),
                Err(error) => {
                    tracing::warn!(%repository, %error, "cannot search the manifests of a repository");
                    is_complete = false;
                }
            }
        }
        Ok((found, is_complete))
    }

    /// Up to `limit` repositories after `after`, with their sizes.
    pub(crate) fn repository_sizes(
        &self,
        after: Option<&RepositoryName>,
        limit: usize,
    ) -> Result<Vec<(RepositoryName, RepositorySize)>, StorageError> {
        let read = |last: Option<&(RepositoryName, RepositorySize)>, count| {
            self.registry.repository_sizes(last.map(|(name, _)| name).or(after), count)
        };
        first_listed(limit, read, |(name, _)| self.sees(name))
    }

    /// Up to `limit` repositories after `after` of which it is known whether their upstreams serve them without credentials.
    pub(crate) fn visibilities(
        &self,
        after: Option<&RepositoryName>,
        limit: usize,
    ) -> Result<Vec<(RepositoryName, UpstreamVisibility)>, StorageError> {
        let read = |last: Option<&(RepositoryName, UpstreamVisibility)>, count| {
            self.registry.visibilities(last.map(|(name, _)| name).or(after), count)
        };
        first_listed(limit, read, |(name, _)| self.sees(name))
    }

    /// Up to `limit` deleted repositories after `after` that `is_wanted` accepts, each with its deletion and the number
    /// of bytes that it keeps. A client that may not audit only sees the repositories that it may restore.
    pub(crate) fn deleted_repositories(
        &self,
        after: Option<&RepositoryName>,
        limit: usize,
        is_wanted: impl Fn(&RepositoryName, &RepositoryDeletion) -> bool,
    ) -> Result<Vec<(RepositoryName, RepositoryDeletion, u64)>, StorageError> {
        let read = |last: Option<&(RepositoryName, RepositoryDeletion)>, count| {
            self.registry.deleted_repositories(last.map(|(name, _)| name).or(after), count)
        };
        let may_know = |name: &RepositoryName| {
            self.client.may(Permission::Audit, None) || self.client.may(Permission::Manage, Some(name))
        };
        let found = first_listed(limit, read, |(name, deletion)| may_know(name) && is_wanted(name, deletion))?;

        let mut deleted = Vec::with_capacity(found.len());
        for (name, deletion) in found {
            let kept_bytes = self.registry.deleted_bytes(&name)?;
            deleted.push((name, deletion, kept_bytes));
        }
        Ok(deleted)
    }

    /// Reads the next `limit` changes, and keeps the ones that the client may see.
    pub(crate) fn changes(&self, after: Place, limit: usize) -> Result<VisibleChanges, StorageError> {
        let mut changes = self.registry.changes(after, limit)?;
        let end = changes.last().map(|(place, _)| *place);
        let is_full = changes.len() == limit;
        changes.retain(|(_, change)| self.sees(&change.repository));
        Ok(VisibleChanges { changes, end, is_full })
    }

    /// How many days the counts of pulls cover.
    pub(crate) fn counted_days(&self, now_ms: u64) -> Result<u64, StorageError> {
        self.registry.counted_days(now_ms)
    }

    /// The pulls of a repository; `None` unless the client may pull from it, or may audit.
    pub(crate) fn pull_counts(&self, name: &RepositoryName) -> Result<Option<PullCounts>, StorageError> {
        if !self.sees(name) && !self.client.may(Permission::Audit, None) {
            return Ok(None);
        }
        self.registry.repository_pull_counts(name).map(Some)
    }

    /// The access rules; `None` unless the client may audit.
    pub(crate) fn access_rules(&self) -> Result<Option<Arc<AccessRules>>, StorageError> {
        if !self.client.may(Permission::Audit, None) {
            return Ok(None);
        }
        self.documents.access(&self.registry).map(Some)
    }

    /// Whom the access rules allow what in a repository. A client that may not audit only learns the rules of its own
    /// teams.
    pub(crate) fn subjects_with_access(
        &self,
        name: &RepositoryName,
    ) -> Result<Vec<(String, Permission)>, StorageError> {
        let teams = self.client.confined_to(Permission::Audit);
        Ok(self.documents.access(&self.registry)?.clients(name, teams.as_ref()))
    }

    /// The retention rules in force; `None` if this release cannot read one of their documents.
    pub(crate) fn retention(&self) -> Result<Option<Arc<RetentionRules>>, StorageError> {
        Ok(if_readable(self.documents.retention(&self.registry))?.map(|rules| rules.content))
    }

    /// The repositories of signers that the client sees.
    pub(crate) fn signature_repositories(&self) -> Result<HashSet<RepositoryName>, StorageError> {
        let mut repositories = self.documents.signature_repositories(&self.registry)?;
        repositories.retain(|repository| self.sees(repository));
        Ok(repositories)
    }

    /// See [`history_mark`].
    pub(crate) fn history_mark(&self, revision: u64) -> Result<HistoryMark, StorageError> {
        history_mark(&self.registry, revision)
    }

    /// See [`has_history`].
    pub(crate) fn has_history(&self, mark: HistoryMark) -> Result<bool, StorageError> {
        has_history(&self.registry, mark)
    }

    /// See [`Registry::marked_revisions`]. The mark must be derived from the name of an account that has asked for this.
    pub(crate) fn marked_revisions(&self, mark: u64, since: u64) -> Result<Option<Vec<u64>>, StorageError> {
        self.registry.marked_revisions(mark, since)
    }

    /// Whether the settings let the pages change anything; `None` if this release cannot read them.
    pub(crate) fn allows_page_actions(&self) -> Result<Option<bool>, StorageError> {
        Ok(if_readable(self.documents.settings(&self.registry))?.map(|settings| settings.allows_page_actions()))
    }

    /// The names of this registry.
    pub(crate) fn registry_names(&self) -> Result<RegistryNames, StorageError> {
        self.documents.registry_names(&self.registry)
    }
}

/// A mark by which [`has_history`] recognizes a revision that this node has just applied.
pub(crate) fn history_mark(registry: &Registry, revision: u64) -> Result<HistoryMark, StorageError> {
    let position = PrimaryPosition { revision, changed_ms: registry.last_change_ms()? };
    Ok(HistoryMark { position, era: registry.era_at(revision)? })
}

/// Whether a mark is part of this cluster's history. After its disks have been restored, a cluster reaches the same
/// revisions with other changes. The revision of the mark must have been applied.
pub(crate) fn has_history(registry: &Registry, mark: HistoryMark) -> Result<bool, StorageError> {
    // A restored cluster only begins its new era with its first proposal.
    if mark.position.changed_ms > registry.last_change_ms()? {
        return Ok(false);
    }
    match registry.has_history(mark)? {
        Some(is_part) => Ok(is_part),
        // Just after an upgrade, there may be no era yet.
        None => Ok(registry.era_at(mark.position.revision)? == mark.era),
    }
}

/// A path as somebody has typed it, in the form that [`is_in_path`] needs.
pub(crate) fn parse_path(text: &str) -> String {
    bare(text).trim_end_matches('*').trim_matches('/').to_lowercase()
}

/// Whether a repository has the name of a path or is below it, as for the paths of a team. The empty path has all of them.
pub(crate) fn is_in_path(repository: &RepositoryName, path: &str) -> bool {
    let rest = repository.as_str().strip_prefix(path);
    path.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// What a document says; `None` if this release cannot read it.
fn if_readable<T>(read: Result<T, DocumentError>) -> Result<Option<T>, StorageError> {
    match read {
        Ok(content) => Ok(Some(content)),
        Err(DocumentError::Unreadable(_)) => Ok(None),
        Err(DocumentError::Storage(error)) => Err(error),
    }
}

fn guard(request: &HttpRequest) -> Result<&web::Data<Guard>, HttpError> {
    request.app_data().ok_or_else(HttpError::internal)
}

/// The first `limit` rows that `is_listed` accepts. `read(last, count)` returns up to `count` rows after `last`.
fn first_listed<Row: Clone>(
    limit: usize,
    read: impl Fn(Option<&Row>, usize) -> Result<Vec<Row>, StorageError>,
    is_listed: impl Fn(&Row) -> bool,
) -> Result<Vec<Row>, StorageError> {
    let mut found = Vec::new();
    let mut last = None;
    let mut count = limit;
    while found.len() < limit {
        let rows = read(last.as_ref(), count)?;
        let is_last_batch = rows.len() < count;
        last = rows.last().cloned();
        found.extend(rows.into_iter().filter(&is_listed));
        if is_last_batch {
            break;
        }
        // With small batches, a client that may see few of many repositories would cause a read for each hidden one.
        count = limit.max(SCAN_BATCH);
    }
    found.truncate(limit);
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_the_repository_with_its_name_and_those_below_it() {
        let repository = "shop/cart".parse().unwrap();
        for path in ["", "shop", "shop/cart"] {
            assert!(is_in_path(&repository, path), "{path}");
        }
        for path in ["sho", "cart", "shop/car", "shop/cart/cache"] {
            assert!(!is_in_path(&repository, path), "{path}");
        }
    }

    #[test]
    fn a_list_is_filled_across_long_runs_of_hidden_rows() {
        let read = |last: Option<&usize>, count| Ok((last.map_or(0, |last| last + 1)..5000).take(count).collect());
        let listed = |limit| first_listed(limit, read, |row| row % 2100 == 0).unwrap();
        assert_eq!([listed(0), listed(2), listed(9)], [vec![], vec![0, 2100], vec![0, 2100, 4200]]);
    }
}
