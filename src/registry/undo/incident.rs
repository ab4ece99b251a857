//! Selects the changes to undo, and finds the tags and manifests that they touched.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use flotilla_raft::actor::ANONYMOUS;
use flotilla_raft::rules::GlobMatcher;
use flotilla_raft::{Change, Changed, Place, Provenance, Registry, RepositoryName, Tag, TagVersion, actor};
use flotilla_storage::{Digest, StorageError};

use crate::documents::teams::{Paths, Teams};
use crate::http::error::{Code, HttpError};

/// How many changes, tags or repositories are read at a time.
pub(super) const PAGE: usize = 1000;

/// The most tags and manifests of one undo.
const TOUCHED_MAX: usize = 250_000;

/// The most other accounts that a report names, to help a user who has misspelled the account.
const ACCOUNTS_MAX: usize = 20;

/// The changes to undo.
#[derive(Clone)]
pub(crate) struct Incident {
    /// The account that made the changes; `None` for any account. Without an account, the plan leaves out documents and
    /// other accounts.
    pub(crate) actor: Option<String>,
    /// When the changes were made, in milliseconds since the Unix epoch.
    pub(crate) times_ms: RangeInclusive<u64>,
    pub(crate) revisions: RangeInclusive<u64>,
    /// The repositories in which the changes were made; empty for all repositories.
    pub(crate) repositories: Vec<GlobMatcher>,
    /// Set if an owner asks, who must neither change nor learn anything beyond it.
    pub(crate) owned: Option<OwnedScope>,
    /// If the changes under other names count as well: the logins that the account has gained. An undo finds them.
    pub(crate) other_logins: Option<OtherLogins>,
}

/// Accounts, each with the revisions during which somebody else could log in as it.
pub(crate) type OtherLogins = BTreeMap<String, RangeInclusive<u64>>;

/// What belongs to an owner who is no administrator.
#[derive(Clone)]
pub(crate) struct OwnedScope {
    pub(super) teams: Teams,
    pub(super) paths: Paths,
}

impl OwnedScope {
    pub(crate) fn of(teams: Teams) -> Self {
        Self { paths: teams.paths(), teams }
    }
}

impl Incident {
    /// Whether a change in a covered repository is part of the incident, judged by its time at this site.
    pub(super) fn includes(&self, revision: u64, time_ms: u64, actor: &str) -> bool {
        self.includes_copy(revision, time_ms, actor, Provenance::Own)
    }

    /// Whether a change that may have been copied from another site is part of the incident. A copied change counts for
    /// the replica at the time when it arrived, and for the original account at the time when it was first made.
    pub(super) fn includes_copy(&self, revision: u64, time_ms: u64, actor: &str, provenance: Provenance) -> bool {
        let time_ms = match self.actor.as_deref() {
            None => time_ms,
            Some(own) if own == actor::local(actor) => time_ms,
            Some(own) if own == actor::original(actor) => provenance.time_ms(time_ms),
            Some(_) => {
                let gained = self.other_logins.as_ref().and_then(|logins| logins.get(account(actor::original(actor))));
                return self.revisions.contains(&revision)
                    && gained.is_some_and(|revisions| revisions.contains(&revision));
            }
        };
        self.revisions.contains(&revision) && self.times_ms.contains(&time_ms)
    }

    /// Whether a version of a tag is part of the incident.
    pub(super) fn includes_version(&self, revision: u64, version: &TagVersion) -> bool {
        self.includes_copy(revision, version.time_ms, &version.actor, version.lineage.provenance)
    }

    pub(super) fn covers(&self, repository: &RepositoryName) -> bool {
        let matches = |pattern: &GlobMatcher| pattern.is_match(repository.as_str());
        !self.hides(repository) && (self.repositories.is_empty() || self.repositories.iter().any(matches))
    }

    /// Whether a repository is outside the paths of the owner who asks.
    fn hides(&self, repository: &RepositoryName) -> bool {
        self.owned.as_ref().is_some_and(|owned| !owned.paths.contains(repository))
    }
}

/// The name under which an actor is shown to people.
pub(crate) fn account(actor: &str) -> &str {
    if actor.is_empty() { ANONYMOUS } else { actor }
}

/// What has happened to a manifest in a repository since an incident first touched it.
#[derive(Default)]
pub(super) struct ManifestHistory {
    /// When the incident added the manifest, if that was the incident's first change to it.
    pub(super) added_ms: Option<u64>,
    /// When somebody else last added the manifest.
    pub(super) added_again_ms: Option<u64>,
    /// Whether the incident has deleted the manifest.
    pub(super) was_deleted: bool,
    /// The account that last deleted the manifest, if that happened after the incident's last change to it.
    pub(super) deleted_again_by: Option<String>,
}

impl ManifestHistory {
    /// Whether the repository got the manifest from the incident. `time_ms` is the time in the manifest's record, which
    /// an undo does not change.
    pub(super) fn is_added_by_incident(&self, time_ms: Option<u64>) -> bool {
        self.added_ms.is_some() && (self.added_again_ms.is_none() || self.added_again_ms != time_ms)
    }
}

/// A change of a tag such as `sha256-….sig`.
pub(super) struct CompanionChange {
    pub(super) repository: RepositoryName,
    pub(super) revision: u64,
    pub(super) previous: Option<Digest>,
    /// The new manifest, if the change is part of the incident.
    pub(super) pushed: Option<Digest>,
}

/// What an incident has touched.
#[derive(Default)]
pub(super) struct Touched {
    /// The tags, each with the revision at which the incident last changed it.
    pub(super) tags: BTreeMap<(RepositoryName, Tag), u64>,
    pub(super) manifests: BTreeMap<(RepositoryName, Digest), ManifestHistory>,
    /// For each manifest that the incident has added, the repositories that got it from then on, from any account.
    pub(super) spread: BTreeMap<Digest, BTreeSet<RepositoryName>>,
    /// For each companion tag that the incident has set: its changes in all repositories from then on, by any account.
    pub(super) companions: BTreeMap<Tag, Vec<CompanionChange>>,
    /// Some other accounts that made changes at the same time.
    pub(super) other_accounts: BTreeSet<String>,
    /// A repository that the account has changed, but that the incident does not cover.
    pub(super) uncovered_repository: Option<RepositoryName>,
    /// Changes up to this revision are forgotten.
    pub(super) floor: u64,
    /// The time of the oldest known change, if the incident may have begun among the forgotten changes.
    pub(super) known_since_ms: Option<u64>,
}

impl Touched {
    /// Reads all changes since the beginning of an incident. Does blocking I/O.
    ///
    /// # Errors
    /// 400 if the incident has touched too many tags and manifests.
    pub(super) fn by(registry: &Registry, incident: &Incident) -> Result<Self, HttpError> {
        let mut touched = Self::default();
        let mut after = Place::after(revision_before(registry, &incident.revisions, *incident.times_ms.start())?);
        loop {
            let page = registry.changes(after, PAGE)?;
            let is_last = page.len() < PAGE;
            for (place, change) in page {
                touched.add(incident, place.revision, change);
                after = place;
            }
            if touched.tags.len() + touched.manifests.len() > TOUCHED_MAX {
                let message = format!(
                    "this concerns more than {TOUCHED_MAX} tags and manifests: take it back in parts with `flotilla undo`, by \
                     --repository, or by --since and --until from the newest to the oldest"
                );
                return Err(HttpError::bad_request(Code::Unsupported, message));
            }
            if is_last {
                touched.add_forgotten(registry, incident)?;
                return Ok(touched);
            }
        }
    }

    fn add(&mut self, incident: &Incident, revision: u64, change: Change) {
        let Change { what, repository, tag, digest, previous, actor, time_ms, notes, .. } = change;
        if incident.hides(&repository) {
            return;
        }
        let is_covered = incident.covers(&repository);
        let is_selected = incident.includes_copy(revision, time_ms, &actor, notes.provenance);
        let is_included = is_covered && is_selected;

        if is_covered
            && !is_included
            && incident.times_ms.contains(&time_ms)
            && self.other_accounts.len() < ACCOUNTS_MAX
        {
            self.other_accounts.insert(account(actor::original(&actor)).to_owned());
        }
        if !is_covered && is_selected {
            self.uncovered_repository = Some(repository.clone());
        }

        if let Some(tag) = tag {
            let pushed = if is_included { digest } else { None };
            if (pushed.is_some() && tag.companion_of().is_some()) || self.companions.contains_key(&tag) {
                let change = CompanionChange { repository: repository.clone(), revision, previous, pushed };
                self.companions.entry(tag.clone()).or_default().push(change);
            }
            if is_included {
                self.tags.insert((repository, tag), revision);
            }
            return;
        }

        let Some(digest) = digest else { return };
        let is_added = what == Changed::ManifestPut;
        let key = (repository.clone(), digest);
        // The record of a copied manifest has the time of its original.
        let time_ms = notes.provenance.time_ms(time_ms);
        if is_included {
            let history = self
                .manifests
                .entry(key)
                .or_insert(ManifestHistory { added_ms: is_added.then_some(time_ms), ..ManifestHistory::default() });
            history.was_deleted |= !is_added;
            history.deleted_again_by = None;
            if history.added_ms.is_some() {
                self.spread.entry(digest).or_default().insert(repository);
            }
        } else if let Some(history) = self.manifests.get_mut(&key) {
            if is_added {
                history.added_again_ms = Some(time_ms);
            } else {
                history.deleted_again_by = Some(actor::original(&actor).to_owned());
            }
        } else if is_added && let Some(repositories) = self.spread.get_mut(&digest) {
            repositories.insert(repository);
        }
    }

    /// Adds the tags that are still as the incident left them, although the history has forgotten that change.
    fn add_forgotten(&mut self, registry: &Registry, incident: &Incident) -> Result<(), StorageError> {
        let oldest = registry.changes(Place::default(), 1)?.pop();
        self.floor = registry.forgotten_until()?;
        let known_ms = oldest.map_or(registry.last_change_ms(), |(_, change)| Ok(change.time_ms))?;
        let is_history_complete =
            self.floor == 0 || self.floor < *incident.revisions.start() || known_ms <= *incident.times_ms.start();
        if is_history_complete {
            return Ok(());
        }

        self.known_since_ms = Some(known_ms);
        for repository in registry.walk_repositories() {
            let repository = repository?;
            if incident.covers(&repository) {
                self.add_forgotten_in(registry, incident, &repository)?;
            }
        }
        Ok(())
    }

    /// Adds the tags of one repository whose last change is forgotten and is part of the incident.
    fn add_forgotten_in(
        &mut self,
        registry: &Registry,
        incident: &Incident,
        repository: &RepositoryName,
    ) -> Result<(), StorageError> {
        let mut page = registry.tag_records(repository, None, PAGE)?;
        while self.tags.len() < TOUCHED_MAX
            && let Some((last, _)) = page.last().cloned()
        {
            for (tag, record) in page {
                if record.revision <= self.floor && incident.includes(record.revision, record.time_ms, &record.actor) {
                    self.tags.insert((repository.clone(), tag), record.revision);
                }
            }
            page = registry.tag_records(repository, Some(&last), PAGE)?;
        }
        Ok(())
    }
}

/// Finds a revision that precedes all changes in `revisions` from a time on. A binary search works because the times of
/// the changes never go back.
pub(super) fn revision_before(
    registry: &Registry,
    revisions: &RangeInclusive<u64>,
    since_ms: u64,
) -> Result<u64, StorageError> {
    let mut low = revisions.start().saturating_sub(1);
    let mut high = *revisions.end();
    while low < high {
        let middle = low + (high - low) / 2;
        match registry.changes(Place::after(middle), 1)?.pop() {
            Some((_, next)) if next.time_ms < since_ms => low = middle + 1,
            _ => high = middle,
        }
    }
    Ok(low)
}
