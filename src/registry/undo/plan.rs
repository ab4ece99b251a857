//! Compares what an incident has touched with the current state, and plans the steps that undo it.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::rules::Rules;
use flotilla_raft::{
    Actor, Registry, RepositoryDeletion, RepositoryName, Tag, TagPush, TagRecord, UndoAction, UndoStep,
};
use flotilla_storage::{Digest, StorageError};

use super::incident::{Incident, ManifestHistory, PAGE, Touched, account};
use super::summary::{PushedManifest, RevertedTag, UndoConflict, UndoReport};
use super::versions::Untouched;
use super::{copies, pushed};
use crate::http::error::HttpError;
use crate::registry::image::ImageGraph;
use crate::registry::maintenance::PlannedTags;
use crate::values::timestamp::{rfc3339, to_second};

/// The most tags that the report names for a pushed image, in one repository.
const TAGS_NAMED: usize = 10;

/// The revision that stands for a tag without a version. Reverting a tag to this revision deletes the tag.
const NO_VERSION: u64 = 0;

/// The result of planning the undo of one tag or manifest.
#[must_use]
enum PlanOutcome {
    /// The plan has the necessary steps.
    Planned,
    /// No step is necessary.
    NothingToDo,
    /// The tag or manifest is left as it is, and the report gives this reason.
    Conflict(String),
}

/// The order in which steps are applied. No tag is restored before its image and the signatures of that image.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum UndoPhase {
    RestoreManifests,
    /// Puts companion tags, such as `sha256-….sig`, back to an earlier version.
    RestoreCompanionTags,
    RevertImageTags,
    /// Deletes referrers and the companion tags that have no earlier version, and forgets the deletions of repositories.
    CleanUp,
}

impl UndoPhase {
    fn of(step: &UndoStep) -> Self {
        match &step.action {
            UndoAction::Revive(_) => Self::RestoreManifests,
            UndoAction::Revert { tag, .. } if tag.companion_of().is_none() => Self::RevertImageTags,
            UndoAction::Revert { to, .. } if *to != NO_VERSION => Self::RestoreCompanionTags,
            UndoAction::Revert { .. } | UndoAction::Withdraw(_) | UndoAction::ForgetDeletion(_) => Self::CleanUp,
        }
    }
}

/// The steps of an undo, and the report that describes them.
#[derive(Default)]
pub(super) struct UndoPlan {
    pub(super) steps: Vec<UndoStep>,
    pub(super) report: UndoReport,
    /// The value that each reverted tag will have after the undo.
    pub(super) tags: PlannedTags,
}

/// Builds an [`UndoPlan`], one tag or manifest at a time.
struct UndoPlanner<'a> {
    registry: &'a Registry,
    rules: &'a Rules,
    incident: &'a Incident,
    touched: &'a Touched,
    plan: UndoPlan,
    /// The manifests that have a step.
    planned: BTreeSet<(RepositoryName, Digest)>,
    /// For each manifest, the tags that the undo points at it again.
    returning: BTreeMap<(RepositoryName, Digest), Vec<String>>,
}

impl UndoPlan {
    /// Plans the undo of an incident. Does blocking I/O.
    pub(super) fn of(registry: &Registry, rules: &Rules, incident: &Incident) -> Result<Self, HttpError> {
        let unchanged_since = rfc3339(registry.last_change_ms()? + 1);
        let touched = &Touched::by(registry, incident)?;
        let report = UndoReport { revision: *incident.revisions.end(), unchanged_since, ..UndoReport::default() };
        let plan = Self { report, ..Self::default() };
        let mut planner = UndoPlanner {
            registry,
            rules,
            incident,
            touched,
            plan,
            planned: BTreeSet::new(),
            returning: BTreeMap::new(),
        };

        for ((repository, tag), last_change) in &touched.tags {
            let outcome =
                planner.unless_followed(repository, |planner| planner.revert(repository, tag, *last_change))?;
            planner.report_conflict(format!("{repository}:{tag}"), outcome);
        }
        for ((repository, digest), history) in &touched.manifests {
            let outcome =
                planner.unless_followed(repository, |planner| planner.undo_manifest(repository, *digest, history))?;
            planner.report_conflict(format!("{repository}@{digest}"), outcome);
        }
        planner.restore_repositories()?;
        planner.warn_of_blocks()?;
        if incident.actor.is_some() {
            planner.describe_account()?;
        }

        // The sort is stable, so the parts of an image stay before their indexes.
        planner.plan.steps.sort_by_key(UndoPhase::of);
        Ok(planner.plan)
    }
}

impl UndoPlanner<'_> {
    /// Adds the tag or manifest `name` to the conflicts of the report, if its outcome is a conflict.
    fn report_conflict(&mut self, name: String, outcome: PlanOutcome) {
        if let PlanOutcome::Conflict(reason) = outcome {
            self.plan.report.conflicts.push(UndoConflict { name, reason });
        }
    }

    /// Calls `plan`, unless the repository follows another site, which is a conflict.
    fn unless_followed(
        &mut self,
        repository: &RepositoryName,
        plan: impl FnOnce(&mut Self) -> Result<PlanOutcome, StorageError>,
    ) -> Result<PlanOutcome, StorageError> {
        match self.registry.follow_of(repository)? {
            Some(_) if self.incident.owned.is_some() => Ok(PlanOutcome::Conflict("it follows another site".to_owned())),
            Some(record) => Ok(PlanOutcome::Conflict(format!("it follows another site ({})", record.name))),
            None => plan(self),
        }
    }

    fn add_step(&mut self, repository: &RepositoryName, action: UndoAction) {
        self.plan.steps.push(UndoStep { repository: repository.clone(), action });
    }

    /// Plans to revert a tag that the incident last changed at the revision `last_change`.
    fn revert(
        &mut self,
        repository: &RepositoryName,
        tag: &Tag,
        last_change: u64,
    ) -> Result<PlanOutcome, StorageError> {
        let version_at = |revision: u64| {
            let mut versions = self.registry.tag_history(repository, tag, revision.checked_add(1), 1)?;
            Ok::<_, StorageError>(versions.pop())
        };
        let floor = || Ok::<_, StorageError>(self.registry.changes_floor()?.max(self.touched.floor));
        let newest = version_at(u64::MAX)?.map_or(NO_VERSION, |(revision, _)| revision);

        match Untouched::find(self.incident, newest, version_at, floor)? {
            Untouched::Forgotten => Ok(PlanOutcome::Conflict("its earlier version is older than `history`".to_owned())),
            Untouched::Absent => self.revert_to(repository, tag, newest, NO_VERSION, None),
            // Somebody else has changed the tag after the incident.
            Untouched::Version(revision, version) if revision > last_change => {
                let before_incident = Untouched::find(self.incident, last_change, version_at, floor)?;
                let is_repaired = before_incident.digest() == version.digest;
                if is_repaired {
                    return Ok(PlanOutcome::NothingToDo);
                }
                let verb = if version.digest.is_some() { "changed" } else { "deleted" };
                let reason = format!(
                    "{} has {verb} it since, at {}",
                    account(&version.actor),
                    to_second(version.time_ms / 1000)
                );
                Ok(PlanOutcome::Conflict(reason))
            }
            Untouched::Version(revision, version) => {
                let wanted = version.digest.map(|digest| tag_record(digest, version.push(revision)));
                self.revert_to(repository, tag, newest, revision, wanted)
            }
        }
    }

    /// Plans to revert a tag from its version at the revision `from` to its version at the revision `to`. `wanted` is
    /// the value of the tag afterwards, or `None` to delete the tag.
    fn revert_to(
        &mut self,
        repository: &RepositoryName,
        tag: &Tag,
        from: u64,
        to: u64,
        wanted: Option<TagRecord>,
    ) -> Result<PlanOutcome, StorageError> {
        let current = self.registry.tag(repository, tag)?;
        let current_digest = current.as_ref().map(|record| record.digest);
        let wanted_digest = wanted.as_ref().map(|record| record.digest);
        let current_push = current.as_ref().map(TagRecord::pushed_revision);
        let wanted_push = wanted.as_ref().map(|record| record.revision);
        if current_digest == wanted_digest && current_push == wanted_push {
            return Ok(PlanOutcome::NothingToDo);
        }

        let rule = if wanted.is_some() {
            self.rules.forbids_move(repository, tag)
        } else {
            self.rules.immutable(repository, tag)
        };
        let leaves_its_manifest = current_digest.is_some() && current_digest != wanted_digest;
        if leaves_its_manifest && let Some(rule) = rule {
            return Ok(PlanOutcome::Conflict(format!("it is immutable (rule '{rule}')")));
        }

        if let Some(digest) = wanted_digest {
            if let PlanOutcome::Conflict(reason) = self.revive(repository, digest)? {
                return Ok(PlanOutcome::Conflict(reason));
            }
            self.returning.entry((repository.clone(), digest)).or_default().push(tag.to_string());
        }
        self.add_step(repository, UndoAction::Revert { tag: tag.clone(), from, to });
        self.plan.report.tags.push(RevertedTag {
            repository: repository.clone(),
            tag: tag.clone(),
            from: current_digest,
            to: wanted_digest,
        });
        self.plan.tags.entry(repository.clone()).or_default().insert(tag.clone(), wanted);
        Ok(PlanOutcome::Planned)
    }

    /// Plans to restore a manifest with everything below it, unless the repository has the manifest.
    fn revive(&mut self, repository: &RepositoryName, digest: Digest) -> Result<PlanOutcome, StorageError> {
        if self.planned.contains(&(repository.clone(), digest))
            || self.registry.manifest(repository, &digest)?.is_some()
        {
            return Ok(PlanOutcome::NothingToDo);
        }
        let Some(former) = self.registry.former_manifest(repository, &digest)? else {
            return Ok(PlanOutcome::Conflict("its manifest is no longer kept".to_owned()));
        };
        if let Some(deletion) = self.registry.deletion(repository)?
            && deletion.ended >= former.deleted_at
            && !self.is_part_of_incident(&deletion)
        {
            let by = account(&deletion.actor);
            return Ok(PlanOutcome::Conflict(format!(
                "{by} has deleted the repository: run `flotilla repository restore {repository}` first"
            )));
        }

        for (part, _) in ImageGraph::new(self.registry, repository).deleted_parts(digest)? {
            if self.planned.insert((repository.clone(), part)) {
                self.add_step(repository, UndoAction::Revive(part));
                self.plan.report.restored.push(format!("{repository}@{part}"));
            }
        }
        Ok(PlanOutcome::Planned)
    }

    /// Plans to restore a manifest that the incident has deleted, or to delete a referrer that the incident has added.
    fn undo_manifest(
        &mut self,
        repository: &RepositoryName,
        digest: Digest,
        history: &ManifestHistory,
    ) -> Result<PlanOutcome, StorageError> {
        let images = ImageGraph::new(self.registry, repository);
        let stored_ms = images.with_deleted().record(&digest)?.map(|record| record.time_ms);
        if history.is_added_by_incident(stored_ms) {
            let is_referrer = images.subject_of(&digest)?.is_some();
            return if is_referrer { self.withdraw(repository, digest) } else { Ok(PlanOutcome::NothingToDo) };
        }

        let is_restored = self.planned.contains(&(repository.clone(), digest)) || images.record(&digest)?.is_some();
        let remains = self.registry.former_manifest(repository, &digest)?.and_then(|former| former.remains);
        if is_restored || !history.was_deleted {
            return Ok(PlanOutcome::NothingToDo);
        }
        if remains.is_some_and(|remains| remains.is_withdrawn) {
            return self.revive(repository, digest);
        }
        match history.deleted_again_by.as_deref() {
            None => self.revive(repository, digest),
            Some(actor) if Actor::parse(actor) == Actor::Retention => Ok(PlanOutcome::NothingToDo),
            Some(other) => Ok(PlanOutcome::Conflict(format!("{} has deleted it again since", account(other)))),
        }
    }

    /// Plans to delete a referrer. The indexes of referrers in which the incident has listed it are deleted first.
    fn withdraw(&mut self, repository: &RepositoryName, referrer: Digest) -> Result<PlanOutcome, StorageError> {
        let images = ImageGraph::new(self.registry, repository);
        let mut outermost_first = images.containers(referrer, PAGE)?;
        outermost_first.reverse();
        outermost_first.push(referrer);

        for digest in &outermost_first {
            let history = self.touched.manifests.get(&(repository.clone(), *digest));
            if history.is_none_or(|history| history.added_ms.is_none()) {
                return Ok(PlanOutcome::Conflict("an index of somebody else lists it".to_owned()));
            }
            // BuildKit's attestations are parts of their image.
            if *digest != referrer && !images.is_index_of_referrers(digest)? {
                return Ok(PlanOutcome::NothingToDo);
            }
            if images.has_blocked(*digest)? {
                return Ok(PlanOutcome::Conflict("a block keeps it as evidence".to_owned()));
            }
            if let Some(tag) = self.tags_after(repository, *digest)?.first() {
                return Ok(PlanOutcome::Conflict(format!("the tag {tag} needs it")));
            }
        }

        for digest in outermost_first {
            if self.planned.insert((repository.clone(), digest)) {
                self.add_step(repository, UndoAction::Withdraw(digest));
                self.plan.report.removed.push(format!("{repository}@{digest}"));
            }
        }
        Ok(PlanOutcome::Planned)
    }

    /// Returns up to [`TAGS_NAMED`] of the tags that will point at a manifest after the undo.
    fn tags_after(&self, repository: &RepositoryName, digest: Digest) -> Result<Vec<String>, StorageError> {
        let mut tags = self.returning.get(&(repository.clone(), digest)).cloned().unwrap_or_default();
        let stays = |tag: &&Tag| self.plan.tags.get(repository).is_none_or(|planned| !planned.contains_key(tag));
        let mut page = self.registry.tags_of(repository, &digest, None, PAGE)?;
        while tags.len() < TAGS_NAMED && !page.is_empty() {
            tags.extend(page.iter().filter(stays).map(Tag::to_string));
            page = self.registry.tags_of(repository, &digest, page.last(), PAGE)?;
        }
        tags.truncate(TAGS_NAMED);
        Ok(tags)
    }

    /// Plans to restore the repositories that the incident has deleted.
    fn restore_repositories(&mut self) -> Result<(), StorageError> {
        let mut page = self.registry.deleted_repositories(None, PAGE)?;
        while let Some((last, _)) = page.last() {
            for (repository, deletion) in &page {
                if self.incident.covers(repository)
                    && self.registry.follow_of(repository)?.is_none()
                    && self.is_part_of_incident(deletion)
                {
                    self.restore_repository(repository, deletion)?;
                }
            }
            page = self.registry.deleted_repositories(Some(last), PAGE)?;
        }
        Ok(())
    }

    /// Plans to forget the last deletion of a repository, and the deletions by the incident that directly precede it.
    fn restore_repository(
        &mut self,
        repository: &RepositoryName,
        deletion: &RepositoryDeletion,
    ) -> Result<(), StorageError> {
        let has_steps = self.plan.steps.iter().any(|step| step.repository == *repository);
        if !has_steps && self.registry.manifests_beginning(repository, &[], 1)?.is_empty() {
            let warning = format!("{repository} stays deleted, because it has no image that would return");
            self.plan.report.warnings.push(warning);
            return Ok(());
        }

        self.add_step(repository, UndoAction::ForgetDeletion(deletion.began));
        for earlier in self.registry.earlier_deletions(repository)? {
            if !self.is_part_of_incident(&earlier) {
                break;
            }
            self.add_step(repository, UndoAction::ForgetDeletion(earlier.began));
        }
        self.plan.report.repositories.push(repository.to_string());
        Ok(())
    }

    fn is_part_of_incident(&self, deletion: &RepositoryDeletion) -> bool {
        self.incident.includes(deletion.began, deletion.time_ms, &deletion.actor)
    }

    /// Adds a warning if reverted tags will point at a blocked image.
    fn warn_of_blocks(&mut self) -> Result<(), StorageError> {
        let mut blocked = Vec::new();
        for ((repository, digest), tags) in &self.returning {
            if let Some(block) = self.registry.blocked_by(digest)? {
                // The name of a block may be that of another team's image.
                let block = if self.incident.owned.is_some() { String::new() } else { format!(" ({block})") };
                blocked.extend(tags.iter().map(|tag| format!("{repository}:{tag}{block}")));
            }
        }
        if let Some(first) = blocked.first() {
            self.plan.report.warnings.push(format!(
                "{} of these tags will point at a blocked image, and cannot be pulled, such as {first}",
                blocked.len()
            ));
        }
        Ok(())
    }

    /// Adds to the report what the account has done that an undo does not revert.
    fn describe_account(&mut self) -> Result<(), StorageError> {
        self.plan.report.pushed = self.pushed_manifests()?;
        self.plan.report.leftovers = copies::leftovers(self.registry, self.touched, &self.plan.report)?;
        self.warn_of_restored_images();
        self.warn_of_short_history()?;
        if self.incident.owned.is_none() {
            self.warn_of_unknown_account()?;
        }
        self.warn_if_nothing_changed();
        Ok(())
    }

    /// Lists the manifests that the account has pushed, each with the tags that will point at it after the undo.
    fn pushed_manifests(&self) -> Result<Vec<PushedManifest>, StorageError> {
        let mut pushed = pushed::list(self.registry, self.incident, self.touched)?;
        for manifest in &mut pushed {
            manifest.tags = self.tags_after(&manifest.repository, manifest.digest)?;
            // Somebody may have promoted the image to other repositories, and a block would stop their tags, too.
            let Some(repositories) = self.touched.spread.get(&manifest.digest) else { continue };
            for other in repositories.iter().take(TAGS_NAMED) {
                if !self.touched.manifests.contains_key(&(other.clone(), manifest.digest)) {
                    let tags = self.tags_after(other, manifest.digest)?;
                    manifest.tags.extend(tags.iter().map(|tag| format!("{other}:{tag}")));
                }
            }
        }
        Ok(pushed)
    }

    /// Adds a warning if the account has added a manifest that the report does not list as pushed, and that stays.
    fn warn_of_restored_images(&mut self) {
        let pushed = &self.plan.report.pushed;
        let listed = BTreeSet::from_iter(pushed.iter().map(|manifest| (manifest.repository.clone(), manifest.digest)));
        for (key, history) in &self.touched.manifests {
            let is_added = history.added_ms.is_some() && !history.was_deleted;
            if is_added && !listed.contains(key) && !self.planned.contains(key) {
                let (repository, _) = key;
                self.plan.report.warnings.push(format!(
                    "images that this account has restored, as in {repository}, stay available by digest, because pods may run them"
                ));
                return;
            }
        }
    }

    /// Adds a warning if the incident may have begun before the history does.
    fn warn_of_short_history(&mut self) -> Result<(), StorageError> {
        // On a quiet registry, the oldest known change can be much newer than the beginning of the history.
        let kept_since_ms = self.registry.last_change_ms()?.saturating_sub(self.rules.history_ms());
        if let Some(time_ms) = self.touched.known_since_ms
            && *self.incident.times_ms.start() < kept_since_ms.max(self.rules.since_ms())
        {
            // The oldest known change may be another team's.
            let beginning = match self.incident.owned {
                Some(_) => "after --since".to_owned(),
                None => format!("at {}", to_second(time_ms / 1000)),
            };
            self.plan.report.warnings.push(format!(
                "the history begins {beginning}: earlier changes cannot be undone, and may not be listed"
            ));
        }
        Ok(())
    }

    /// If the incident has touched nothing, adds a warning if its user or robot is unknown. A deleted one still has versions.
    fn warn_of_unknown_account(&mut self) -> Result<(), StorageError> {
        let touched = self.touched;
        if !touched.tags.is_empty() || !touched.manifests.is_empty() || touched.uncovered_repository.is_some() {
            return Ok(());
        }
        let actor = self.incident.actor.as_deref().unwrap_or_default();
        let Some(document) = Actor::parse(actor).account_document() else { return Ok(()) };
        if self.registry.document_version(&document, None)?.is_none() {
            let kind = document.kind();
            let warning = format!("there is no account {actor}: `flotilla {kind} list` prints the names");
            self.plan.report.warnings.push(warning);
        }
        Ok(())
    }

    /// If the incident has touched nothing, adds a warning that helps to correct the repositories or the account.
    fn warn_if_nothing_changed(&mut self) {
        let touched = self.touched;
        if !touched.tags.is_empty() || !touched.manifests.is_empty() {
            return;
        }
        let warnings = &mut self.plan.report.warnings;
        let place = if self.incident.owned.is_some() { "in your paths, " } else { "" };
        if let Some(other) = &touched.uncovered_repository {
            warnings.push(format!(
                "{place}this account only changed other repositories, such as {other}: a pattern for all below a path ends \
                 with /**"
            ));
        } else if !touched.other_accounts.is_empty() {
            let others = Vec::from_iter(touched.other_accounts.iter().map(String::as_str)).join(", ");
            warnings.push(format!("{place}this account changed no image in that time, but these did: {others}"));
        }
    }
}

/// The value of a tag that got the manifest `digest` with this push.
fn tag_record(digest: Digest, push: TagPush) -> TagRecord {
    TagRecord {
        digest,
        revision: push.revision,
        time_ms: push.time_ms,
        actor: push.actor,
        restored_from: None,
        imported_ms: 0,
    }
}
