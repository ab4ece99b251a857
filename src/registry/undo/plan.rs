//! Compares what an incident has touched with the present, and finds the steps that take it back.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::rules::Rules;
use flotilla_raft::{Registry, RepositoryName, Tag, TagPush, TagRecord, UndoAction, UndoStep};
use flotilla_storage::{Digest, StorageError};

use super::incident::{Incident, ManifestHistory, PAGE, Touched, account};
use super::summary::{RevertedTag, UndoConflict, UndoReport};
use super::versions::Untouched;
use super::{documents, pushed};
use crate::http::error::HttpError;
use crate::registry::image::ImageGraph;
use crate::registry::maintenance::{PlannedTags, RETENTION_ACTOR};
use crate::values::timestamp::rfc3339;

/// How many of the tags that stay on a pushed image are named.
const TAGS_NAMED: usize = 10;

/// Why something is left alone; `None` if it is not.
type Conflict = Result<Option<String>, StorageError>;

/// The steps of an undo, and what they mean.
#[derive(Default)]
pub(super) struct UndoPlan {
    pub(super) steps: Vec<UndoStep>,
    pub(super) report: UndoReport,
    /// What the tags become.
    pub(super) tags: PlannedTags,
}

struct UndoPlanner<'a> {
    registry: &'a Registry,
    rules: &'a Rules,
    incident: &'a Incident,
    touched: &'a Touched,
    plan: UndoPlan,
    /// The manifests that have a step.
    planned: BTreeSet<(RepositoryName, Digest)>,
    /// The tags that return to each manifest.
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
        for ((repository, tag), last) in &touched.tags {
            let hindrance = planner.unless_followed(repository, |planner| planner.revert(repository, tag, *last))?;
            planner.note(format!("{repository}:{tag}"), hindrance);
        }
        for ((repository, digest), history) in &touched.manifests {
            let hindrance =
                planner.unless_followed(repository, |planner| planner.take_back(repository, *digest, history))?;
            planner.note(format!("{repository}@{digest}"), hindrance);
        }
        planner.end_deletions()?;
        planner.warn_of_blocks()?;
        if incident.actor.is_some() {
            planner.describe_account()?;
        }
        // No tag returns before its image and the signatures of that. The sort is stable, so parts stay before their indexes.
        planner.plan.steps.sort_by_key(|step| match &step.action {
            UndoAction::Revive(_) => 0,
            UndoAction::Revert { tag, to: 1.., .. } if tag.companion_of().is_some() => 1,
            UndoAction::Revert { tag, .. } if tag.companion_of().is_none() => 2,
            _ => 3,
        });
        Ok(planner.plan)
    }
}

impl UndoPlanner<'_> {
    fn note(&mut self, name: String, hindrance: Option<String>) {
        self.plan.report.conflicts.extend(hindrance.map(|reason| UndoConflict { name, reason }));
    }

    fn unless_followed(&mut self, repository: &RepositoryName, plan: impl FnOnce(&mut Self) -> Conflict) -> Conflict {
        match self.registry.follow_of(repository)? {
            Some(record) => Ok(Some(format!("it follows another site ({})", record.name))),
            None => plan(self),
        }
    }

    fn step(&mut self, repository: &RepositoryName, action: UndoAction) {
        self.plan.steps.push(UndoStep { repository: repository.clone(), action });
    }

    /// Plans the return of a tag, which the incident last changed at the revision `last`.
    fn revert(&mut self, repository: &RepositoryName, tag: &Tag, last: u64) -> Conflict {
        let version_at =
            |revision: u64| Ok(self.registry.tag_history(repository, tag, revision.checked_add(1), 1)?.pop());
        let floor = || Ok(self.registry.changes_floor()?.max(self.touched.floor));
        let from = version_at(u64::MAX)?.map_or(0, |(revision, _)| revision);
        let (to, wanted) = match Untouched::find(self.incident, from, version_at, floor)? {
            Untouched::Forgotten => return Ok(Some("its earlier version is older than `history`".to_owned())),
            Untouched::Absent => (0, None),
            Untouched::Version(revision, version) if revision > last => {
                let is_repaired = Untouched::find(self.incident, last, version_at, floor)?.digest() == version.digest;
                let verb = if version.digest.is_some() { "changed" } else { "deleted" };
                return Ok((!is_repaired).then(|| {
                    format!("{} has {verb} it since, at {}", account(&version.actor), rfc3339(version.time_ms))
                }));
            }
            Untouched::Version(revision, version) => {
                (revision, version.digest.map(|digest| (digest, version.push(revision))))
            }
        };
        let current = self.registry.tag(repository, tag)?;
        let now = current.as_ref().map(|record| record.digest);
        let then = wanted.as_ref().map(|(digest, _)| *digest);
        if now == then
            && current.map(|record| record.pushed_revision()) == wanted.as_ref().map(|(_, push)| push.revision)
        {
            return Ok(None);
        }
        let rule =
            if then.is_some() { self.rules.immovable(repository, tag) } else { self.rules.immutable(repository, tag) };
        if let Some(rule) = rule.filter(|_| now.is_some() && now != then) {
            return Ok(Some(format!("it is immutable (rule '{rule}')")));
        }
        if let Some(digest) = then {
            if let Some(hindrance) = self.revive(repository, digest)? {
                return Ok(Some(hindrance));
            }
            self.returning.entry((repository.clone(), digest)).or_default().push(tag.to_string());
        }
        self.step(repository, UndoAction::Revert { tag: tag.clone(), from, to });
        self.plan.report.tags.push(RevertedTag {
            repository: repository.clone(),
            tag: tag.clone(),
            from: now,
            to: then,
        });
        let record = |(digest, TagPush { time_ms, revision, actor })| TagRecord {
            digest,
            revision,
            time_ms,
            actor,
            restored_from: None,
        };
        self.plan.tags.entry(repository.clone()).or_default().insert(tag.clone(), wanted.map(record));
        Ok(None)
    }

    /// Plans the return of a manifest with everything below it, unless it is here.
    fn revive(&mut self, repository: &RepositoryName, digest: Digest) -> Conflict {
        if self.planned.contains(&(repository.clone(), digest))
            || self.registry.manifest(repository, &digest)?.is_some()
        {
            return Ok(None);
        }
        let Some(former) = self.registry.former_manifest(repository, &digest)? else {
            return Ok(Some("its manifest is no longer kept".to_owned()));
        };
        if let Some(deletion) = self.registry.deletion(repository)?
            && deletion.ended >= former.deleted_at
            && !self.incident.includes(deletion.began, deletion.time_ms, &deletion.actor)
        {
            let by = account(&deletion.actor);
            return Ok(Some(format!(
                "{by} has deleted the repository: run `flotilla repository restore {repository}` first"
            )));
        }
        for (part, _) in ImageGraph::new(self.registry, repository).deleted_parts(digest)? {
            if self.planned.insert((repository.clone(), part)) {
                self.step(repository, UndoAction::Revive(part));
                self.plan.report.restored.push(format!("{repository}@{part}"));
            }
        }
        Ok(None)
    }

    /// Plans the return of a manifest that the incident has deleted, or the deletion of a referrer that it has added.
    fn take_back(&mut self, repository: &RepositoryName, digest: Digest, history: &ManifestHistory) -> Conflict {
        let images = ImageGraph::new(self.registry, repository);
        if history.is_own(images.with_deleted().record(&digest)?.map(|record| record.time_ms)) {
            return if images.subject_of(&digest)?.is_some() { self.withdraw(repository, digest) } else { Ok(None) };
        }
        let is_back = self.planned.contains(&(repository.clone(), digest)) || images.record(&digest)?.is_some();
        let remains = self.registry.former_manifest(repository, &digest)?.and_then(|former| former.remains);
        match history.deleted_again_by.as_deref().filter(|_| !remains.is_some_and(|it| it.is_withdrawn)) {
            _ if is_back || !history.was_deleted => Ok(None),
            None => self.revive(repository, digest),
            Some(RETENTION_ACTOR) => Ok(None),
            Some(other) => Ok(Some(format!("{} has deleted it again since", account(other)))),
        }
    }

    /// Plans the deletion of a referrer, after the indexes of referrers in which the incident has listed it.
    fn withdraw(&mut self, repository: &RepositoryName, digest: Digest) -> Conflict {
        let images = ImageGraph::new(self.registry, repository);
        let all = Vec::from_iter(images.containers(digest, PAGE)?.into_iter().rev().chain([digest]));
        for one in &all {
            if self.touched.manifests.get(&(repository.clone(), *one)).is_none_or(|history| history.added_ms.is_none())
            {
                return Ok(Some("an index of somebody else lists it".to_owned()));
            }
            // BuildKit's attestations are parts of their image.
            if *one != digest && !images.is_index_of_referrers(one)? {
                return Ok(None);
            }
            if images.has_blocked(*one)? {
                return Ok(Some("a block keeps it as evidence".to_owned()));
            }
            if let Some(tag) = self.tags_after(repository, *one)?.first() {
                return Ok(Some(format!("the tag {tag} needs it")));
            }
        }
        for one in all {
            if self.planned.insert((repository.clone(), one)) {
                self.step(repository, UndoAction::Withdraw(one));
                self.plan.report.removed.push(format!("{repository}@{one}"));
            }
        }
        Ok(None)
    }

    /// Some of the tags that point at a manifest after the undo.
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

    /// Plans that the repositories which the incident has deleted no longer count as deleted.
    fn end_deletions(&mut self) -> Result<(), StorageError> {
        let mut page = self.registry.deleted_repositories(None, PAGE)?;
        while let Some((last, _)) = page.last() {
            for (repository, deletion) in &page {
                if self.incident.covers(repository)
                    && self.registry.follow_of(repository)?.is_none()
                    && self.incident.includes(deletion.began, deletion.time_ms, &deletion.actor)
                {
                    let returns = |step: &UndoStep| step.repository == *repository;
                    if !self.plan.steps.iter().any(returns)
                        && self.registry.manifests_beginning(repository, &[], 1)?.is_empty()
                    {
                        self.plan
                            .report
                            .warnings
                            .push(format!("{repository} stays deleted, because it has no image that would return"));
                        continue;
                    }
                    self.step(repository, UndoAction::ForgetDeletion(deletion.began));
                    for earlier in self.registry.earlier_deletions(repository)? {
                        if !self.incident.includes(earlier.began, earlier.time_ms, &earlier.actor) {
                            break;
                        }
                        self.step(repository, UndoAction::ForgetDeletion(earlier.began));
                    }
                    self.plan.report.repositories.push(repository.to_string());
                }
            }
            page = self.registry.deleted_repositories(Some(last), PAGE)?;
        }
        Ok(())
    }

    fn warn_of_blocks(&mut self) -> Result<(), StorageError> {
        let mut blocked = Vec::new();
        for ((repository, digest), tags) in &self.returning {
            if let Some(block) = self.registry.blocked_by(digest)? {
                blocked.extend(tags.iter().map(|tag| format!("{repository}:{tag} ({block})")));
            }
        }
        self.plan.report.warnings.extend(blocked.first().map(|first| {
            format!(
                "{} of these tags will point at a blocked image, and cannot be pulled, such as {first}",
                blocked.len()
            )
        }));
        Ok(())
    }

    /// Adds what the account has done that an undo does not take back.
    fn describe_account(&mut self) -> Result<(), StorageError> {
        let mut pushed = pushed::list(self.registry, self.touched)?;
        for one in &mut pushed {
            one.tags = self.tags_after(&one.repository, one.digest)?;
            // Somebody may have promoted it, and a block would stop those tags, too.
            for other in self.touched.spread.get(&one.digest).into_iter().flatten().take(TAGS_NAMED) {
                if !self.touched.manifests.contains_key(&(other.clone(), one.digest)) {
                    one.tags.extend(self.tags_after(other, one.digest)?.iter().map(|tag| format!("{other}:{tag}")));
                }
            }
        }
        let listed = BTreeSet::from_iter(pushed.iter().map(|one| (one.repository.clone(), one.digest)));
        let mut added =
            self.touched.manifests.iter().filter(|(_, history)| history.added_ms.is_some() && !history.was_deleted);
        if let Some(((repository, _), _)) = added.find(|(key, _)| !listed.contains(key) && !self.planned.contains(key))
        {
            self.plan.report.warnings.push(format!(
                "images that this account has restored, as in {repository}, stay available by digest, because pods may run them"
            ));
        }
        let report = &mut self.plan.report;
        let Touched { tags, manifests, others, known_since_ms, .. } = self.touched;
        report.pushed = pushed;
        report.documents = documents::changed_by(self.registry, self.incident)?;
        // A quiet registry has no change for a long time, although it has forgotten none of that time.
        let kept_since_ms = self.registry.last_change_ms()?.saturating_sub(self.rules.history_ms());
        if let Some(time_ms) =
            known_since_ms.filter(|_| *self.incident.times_ms.start() < kept_since_ms.max(self.rules.since_ms()))
        {
            report.warnings.push(format!(
                "the history begins at {}: earlier changes cannot be undone, and may not be listed",
                rfc3339(time_ms)
            ));
        }
        if tags.is_empty()
            && manifests.is_empty()
            && let Some(other) = &self.touched.elsewhere
        {
            report.warnings.push(format!("this account only changed other repositories, such as {other}: a pattern for all below a path ends with /**"));
        } else if tags.is_empty() && manifests.is_empty() && !others.is_empty() {
            let others = Vec::from_iter(others.iter().map(String::as_str)).join(", ");
            report.warnings.push(format!("this account changed no image in that time, but these did: {others}"));
        }
        Ok(())
    }
}
