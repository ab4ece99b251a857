//! Deletes tags that the retention rules do not keep. Their manifests become untagged, and are collected like all
//! others.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_raft::clock::AHEAD_MAX_MS;
use flotilla_raft::rules::Rules;
use flotilla_raft::{
    Actor, Command, Condition, DocumentKind, ProposeError, Refusal, RepositoryName, Tag, TagChange, TagRecord,
    Untagged, WholeState as _, actor,
};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use super::companions::TagRole;
use super::freeing::{FreedSpace, Freeing, MEASURED_MAX};
use super::in_use::{COMMAND_TIMEOUT, InUse, LEADER_TIMEOUT};
use super::newest::{NewestTags, TagPosition};
use super::notice::NOTICE;
use super::{CollectError, Maintenance};
use crate::documents::in_force::Versioned;
use crate::documents::retention::{RetentionPolicy, RetentionRules};
use crate::documents::teams::Paths;
use crate::process::blocking::blocking;
use crate::process::progress::{Amount, Progress, ProgressBar};
use crate::registry::image::ImageGraph;

/// How much older than the actual last pull of a manifest its recorded pull may be.
const PULLS_LATE: Duration = Duration::from_secs(2 * 60 * 60);

/// Why a tag such as `sha256-….sig` is deleted.
const ORPHANED: &str = "its image no longer exists";

/// The most expired tags in memory. To find more, all tags are read again.
pub(super) const FOUND_MAX: usize = 50_000;

/// The most tags that one log entry deletes, because other entries wait while it is applied.
pub(super) const ONE_ENTRY: usize = 40;

/// The values that the tags of some repositories are about to get; `None` for a tag that will be deleted.
pub(crate) type PlannedTags = BTreeMap<RepositoryName, BTreeMap<Tag, Option<TagRecord>>>;

/// Who has started a run of the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RunBy {
    /// A person, with `retention run` or `gc run`.
    Person,
    /// The leader, by itself.
    Leader,
}

impl RunBy {
    /// How long the run waits for the reports of other clusters.
    pub(super) fn max_wait(self) -> Duration {
        match self {
            Self::Person => COMMAND_TIMEOUT,
            Self::Leader => LEADER_TIMEOUT,
        }
    }

    /// How long the rules must have been in force.
    pub(super) fn notice(self) -> Duration {
        match self {
            Self::Person => Duration::ZERO,
            Self::Leader => NOTICE,
        }
    }
}

/// A tag that no rule keeps.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ExpiredTag {
    pub(crate) repository: RepositoryName,
    pub(crate) tag: Tag,
    pub(crate) digest: Digest,
    /// When the tag last moved, in milliseconds since the Unix epoch.
    pub(crate) moved_ms: u64,
    /// When an import set the tag, in milliseconds since the Unix epoch; otherwise 0.
    imported_ms: u64,
    /// The revision at which the tag last moved to another manifest.
    revision: u64,
    /// Why no rule keeps the tag.
    pub(crate) reason: Arc<str>,
}

/// All tags that no rule keeps.
#[derive(Debug, Default)]
pub(crate) struct Expired {
    /// The first expired tags, up to the requested number.
    pub(crate) tags: Vec<ExpiredTag>,
    pub(crate) total: u64,
    /// What deleting the expired tags and the untagged images frees.
    pub(crate) freed: FreedSpace,
    /// The first images without a tag that a rule deletes now or later, up to the requested number.
    pub(crate) untagged: Vec<(RepositoryName, Untagged)>,
    pub(crate) untagged_total: u64,
    /// When new rules begin to delete, in milliseconds since the Unix epoch; `None` unless the rules are new.
    pub(crate) notice_ends_ms: Option<u64>,
}

impl Maintenance {
    /// The tags that no rule keeps now, with up to `limit` of them in the list. `within` limits the search to some paths.
    pub(crate) async fn expired_tags(&self, limit: usize, within: Option<Paths>) -> Result<Expired, CollectError> {
        let in_force = self.current_rules().await?;
        let changes = self.rule_changes(&in_force).await?;
        let mut rules = Arc::unwrap_or_clone(in_force.content);
        if let Some(paths) = within {
            rules = rules.within(paths);
        }
        let last_end_ms = changes.last_notice_ends_ms(|paths| paths.iter().any(|path| rules.looks_at(path)));
        let expired = self.expired_if(Arc::new(rules), limit, false).await?;
        let notice_ends_ms =
            |tag: &ExpiredTag| changes.notice_ends_ms(&tag.repository).max(tag.imported_ms + NOTICE.as_millis() as u64);
        let first_end_ms = expired.tags.iter().map(notice_ends_ms).min();
        let end_ms = first_end_ms.unwrap_or(last_end_ms);
        let is_new = end_ms > self.consensus.agreed_now_ms();
        Ok(Expired { notice_ends_ms: is_new.then_some(end_ms), ..expired })
    }

    /// The tags that `rules` would not keep, with up to `limit` of them in the list. If `are_new` is set, the rules
    /// count as if they were applied now.
    pub(crate) async fn expired_if(
        &self,
        rules: Arc<RetentionRules>,
        limit: usize,
        are_new: bool,
    ) -> Result<Expired, CollectError> {
        // Pulls are reported first, as in a real run. Without a quorum, the plan only lacks the pulls of the last
        // minute.
        if self.consensus.quorum_reachable() {
            let _ = self.report_pulls().await;
        }
        self.expired_by(rules, limit, are_new).await
    }

    async fn expired_by(
        &self,
        rules: Arc<RetentionRules>,
        limit: usize,
        are_new: bool,
    ) -> Result<Expired, CollectError> {
        let maintenance = self.clone();
        let in_use = self.kept_from_rules().await?;
        let expired = blocking(move || {
            let mut expired = Expired::default();
            let in_force = maintenance.consensus.rules();
            let tried = if are_new {
                Rules::clone(&in_force).with_space(&rules.space, maintenance.consensus.agreed_now_ms()).ok()
            } else {
                None
            };
            let planned = tried.as_ref().unwrap_or(&in_force);
            let mut freeing = Freeing::default();
            maintenance.each_repository(&rules, |repository, kept| {
                let mut manifests = HashMap::new();
                maintenance.each_expired(repository, kept, &in_use, &BTreeMap::new(), |tag| {
                    expired.total += 1;
                    if manifests.len() < MEASURED_MAX {
                        *manifests.entry(tag.digest).or_insert(0) += 1;
                    }
                    if expired.tags.len() < limit {
                        expired.tags.push(tag);
                    }
                    Ok(())
                })?;
                let untagged = match kept {
                    Some(kept) => maintenance.untagged(repository, planned, Some(kept), &in_use)?,
                    None => Vec::new(),
                };
                maintenance.add_expired(planned, repository, manifests, &untagged, &mut freeing)?;
                expired.untagged_total += untagged.len() as u64;
                let left = limit.saturating_sub(expired.untagged.len());
                expired.untagged.extend(untagged.into_iter().take(left).map(|one| (repository.clone(), one)));
                Ok(())
            })?;
            expired.freed = maintenance.freed_space(&in_force, &freeing)?;
            // Owners can only ask about their paths.
            if rules.is_within_paths() {
                expired.freed.hide_sharing();
            }
            Ok::<_, StorageError>(expired)
        });
        Ok(expired.await??)
    }

    /// Deletes all tags that no rule keeps, and returns how many were deleted. Stops early if the rules change.
    ///
    /// # Errors
    /// Fails without a quorum, or if this node's disk fails. Tags that were deleted before the failure stay deleted.
    pub(crate) async fn delete_expired_tags(&self) -> Result<u64, CollectError> {
        self.report_pulls().await?;
        self.check_not_restoring()?;
        let in_force = self.current_rules().await?;
        self.delete_expired_by(in_force, RunBy::Person).await
    }

    async fn delete_expired_by(&self, mut in_force: Versioned<RetentionRules>, by: RunBy) -> Result<u64, CollectError> {
        let run_began = Instant::now();
        let mut deleted = 0;
        let progress = ProgressBar::empty();
        loop {
            let mut found = self.expired_by(in_force.content.clone(), FOUND_MAX, false).await?;
            if found.total > 0 && self.renew_reports(by.max_wait()).await? {
                let planned = HashSet::<ExpiredTag>::from_iter(found.tags);
                self.report_pulls().await?;
                found = self.expired_by(in_force.content.clone(), FOUND_MAX, false).await?;
                found.tags.retain(|tag| planned.contains(tag));
            }
            progress.set(Some(Progress::new("deleted", deleted, Amount::Count(deleted + found.total, "tag"))));
            let mut round = 0;
            for tags in found.tags.chunks(ONE_ENTRY) {
                if self.consensus.registry().kind_revision(DocumentKind::Retention)? != in_force.revision {
                    // With many teams, some document changes during every run. What was found elsewhere still holds.
                    let unchanged = match by {
                        RunBy::Leader => self.rules_older_than(NOTICE + run_began.elapsed()).await?,
                        RunBy::Person => None,
                    };
                    let Some(unchanged) = unchanged else { return Ok(deleted + round) };
                    in_force = unchanged;
                }
                if !self.may_continue(by)? {
                    return Ok(deleted + round);
                }
                let began = Instant::now();
                let covered = tags.iter().filter(|tag| in_force.content.looks_at(tag.repository.as_str()));
                round += self.delete_tags(covered.cloned().collect()).await?;
                progress.add(tags.len() as u64);
                // Leave half of the time to other writes.
                tokio::time::sleep(began.elapsed()).await;
            }
            deleted += round;
            // Tags that moved in the meantime are left for the next time.
            if round == 0 || found.total <= FOUND_MAX as u64 {
                return Ok(deleted);
            }
        }
    }

    /// The planned tags that the rules in force would delete, as `REPOSITORY:TAG`.
    ///
    /// # Errors
    /// Fails if it is not known what the rules keep, or which images run.
    pub(crate) async fn expired_after(&self, mut planned: PlannedTags) -> Result<Vec<String>, CollectError> {
        let rules = self.current_rules().await?.content;
        planned.retain(|repository, _| self.consensus.rules().untagged_after_ms(repository).is_some());
        if planned.is_empty() {
            return Ok(Vec::new());
        }
        let maintenance = self.clone();
        let in_use = self.kept_from_rules().await?;
        let found = blocking(move || {
            let mut found = Vec::new();
            for (repository, planned) in &planned {
                maintenance.each_expired(repository, rules.kept(repository).as_ref(), &in_use, planned, |expired| {
                    if planned.contains_key(&expired.tag) {
                        found.push(format!("{repository}:{}", expired.tag));
                    }
                    Ok(())
                })?;
            }
            Ok::<_, StorageError>(found)
        });
        Ok(found.await??)
    }

    pub(super) async fn delete_tags(&self, tags: Vec<ExpiredTag>) -> Result<u64, CollectError> {
        let registry = self.consensus.registry().clone();
        let changes = blocking(move || {
            let mut changes = Vec::new();
            for ExpiredTag { repository, tag, digest, moved_ms, .. } in tags {
                // Finding all expired tags may have taken minutes. Meanwhile, a client may have pushed this tag again,
                // or the image that it signs.
                let has_image = tag.companion_of().map_or(Ok(false), |image| registry.manifest_exists(&image))?;
                if !has_image && registry.tag(&repository, &tag)?.is_some_and(|now| now.time_ms == moved_ms) {
                    let condition = Some(Condition::At(digest));
                    changes.push(TagChange { repository, tag, digest: None, condition });
                }
            }
            Ok::<_, StorageError>(changes)
        });
        let mut changes = changes.await??;
        while !changes.is_empty() {
            let proposed = self.consensus.propose(Uuid::new_v4(), Command::MoveTags(changes.clone()));
            match actor::on_behalf_of(Actor::Retention.into(), proposed).await?.result {
                Ok(_) => break,
                // This tag was moved or deleted in the meantime.
                Err(Refusal::InChange { number, .. }) if (number as usize) < changes.len() => {
                    changes.remove(number as usize);
                }
                Err(refusal) => {
                    tracing::warn!(%refusal, "cannot delete expired tags");
                    return Ok(0);
                }
            }
        }
        Ok(changes.len() as u64)
    }

    /// Whether a run may delete what it has found. Finding it may take minutes, in which the time may have jumped.
    pub(super) fn may_continue(&self, by: RunBy) -> Result<bool, StorageError> {
        let is_restoring = self.consensus.registry().restore()?.pauses_deletions();
        Ok(!is_restoring && (by == RunBy::Person || self.consensus.timeline()?.allows_deletions()))
    }

    /// Refuses to begin a run during a restore.
    pub(super) fn check_not_restoring(&self) -> Result<(), CollectError> {
        if self.consensus.registry().restore()?.pauses_deletions() { Err(CollectError::Restoring) } else { Ok(()) }
    }

    /// Deletes expired tags if the rules have been in force for long enough. Returns how many tags were deleted.
    pub(super) async fn retain(&self) -> Result<u64, CollectError> {
        let Some(in_force) = self.noticed_rules().await? else { return Ok(0) };
        if !in_force.content.limits_tags() {
            return Ok(0);
        }
        self.report_pulls().await?;
        self.delete_expired_by(in_force, RunBy::Leader).await
    }

    /// Calls `each` for every repository that a retention rule or `collect_untagged` covers, unless it follows another
    /// site.
    pub(super) fn each_repository(
        &self,
        rules: &RetentionRules,
        mut each: impl FnMut(&RepositoryName, Option<&RetentionPolicy<'_>>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let registry = self.consensus.registry();
        for repository in registry.walk_repositories() {
            let repository = repository?;
            if !rules.looks_at(repository.as_str()) || repository.holds_scans() {
                continue;
            }
            let kept = rules.kept(&repository);
            let is_covered = kept.is_some() || self.consensus.rules().untagged_after_ms(&repository).is_some();
            if is_covered && registry.follow_of(&repository)?.is_none() {
                each(&repository, kept.as_ref())?;
            }
        }
        Ok(())
    }

    /// Calls `each` for every tag of a repository that no rule keeps. Without a retention rule, these are only the
    /// companions of deleted images. The `planned` changes count as made.
    pub(super) fn each_expired(
        &self,
        repository: &RepositoryName,
        kept: Option<&RetentionPolicy<'_>>,
        in_use: &InUse,
        planned: &BTreeMap<Tag, Option<TagRecord>>,
        mut each: impl FnMut(ExpiredTag) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let role = |tag: &ExpiredTag| self.role_of(repository, &tag.tag, &tag.digest, in_use);
        // A tag from the future would push out those that are pushed after it. It stays, and takes no place.
        let future_ms = self.consensus.agreed_now_ms().saturating_add(AHEAD_MAX_MS);
        // The same gives an import its notice, without holding up the rest of its repository.
        let imports_until_ms = kept.and_then(|kept| kept.imports_until_ms).unwrap_or(u64::MAX);
        let is_left_alone = |tag: &ExpiredTag| tag.moved_ms > future_ms || tag.imported_ms > imports_until_ms;
        let rules = kept.map_or(&[][..], |kept| &kept.rules);
        let mut newest = BTreeMap::<TagRole, Vec<NewestTags<'_>>>::new();
        self.each_tag(repository, planned, |tag| {
            let of_role =
                newest.entry(role(&tag)?).or_insert_with(|| rules.iter().copied().map(NewestTags::new).collect());
            if !is_left_alone(&tag) {
                for of_rule in of_role {
                    of_rule.add(position(&tag), tag.digest);
                }
            }
            Ok(())
        })?;

        let is_among_newest = |role: TagRole, tag: &ExpiredTag| {
            // A tag that has changed its role since the first pass waits for the next run.
            let Some(of_role) = newest.get(&role) else { return true };
            of_role.iter().any(|of_rule| of_rule.includes(&position(tag), &tag.digest))
        };
        self.each_tag(repository, planned, |tag| {
            let kept = kept.and_then(|kept| kept.for_tag(&tag.tag));
            let reason = match role(&tag)? {
                _ if is_left_alone(&tag) => None,
                TagRole::Companion => None,
                TagRole::Orphan if !self.has_waited(repository, &tag.tag, &tag.digest, self.arrived_ms(&tag)?)? => None,
                TagRole::Orphan => Some(ORPHANED.into()),
                other if is_among_newest(other, &tag) => None,
                _ => kept.as_ref().map(|kept| kept.reason().into()),
            };
            match reason {
                Some(reason) if !self.is_kept(&tag, kept.as_ref(), in_use)? => each(ExpiredTag { reason, ..tag }),
                _ => Ok(()),
            }
        })
    }

    /// The time from which the age of a tag counts. Copies and backups of an imported tag only have its original time,
    /// but its manifest says when it arrived.
    fn arrived_ms(&self, tag: &ExpiredTag) -> Result<u64, StorageError> {
        let manifest = self.consensus.registry().manifest(&tag.repository, &tag.digest)?;
        Ok(tag.moved_ms.max(tag.imported_ms).max(manifest.map_or(0, |manifest| manifest.time_ms)))
    }

    /// Whether a tag is kept for any reason other than its place among the newest tags.
    fn is_kept(
        &self,
        tag: &ExpiredTag,
        kept: Option<&RetentionPolicy<'_>>,
        in_use: &InUse,
    ) -> Result<bool, StorageError> {
        let arrived_ms = self.arrived_ms(tag)?;
        let ExpiredTag { repository, tag, digest, .. } = tag;
        let runs = in_use.has_tag(repository, tag)
            || in_use.has_tag_anywhere(tag, digest)
            || in_use.has_digest(repository, digest);
        let is_evidence = ImageGraph::new(self.consensus.registry(), repository).has_blocked(*digest)?;
        if runs || is_evidence || self.consensus.rules().immutable(repository, tag).is_some() {
            return Ok(true);
        }
        let Some(kept) = kept else { return Ok(false) };
        let age = Duration::from_millis(self.consensus.agreed_now_ms().saturating_sub(arrived_ms));
        Ok(kept.keeps(tag, age) || self.was_pulled(repository, kept, digest, arrived_ms)?)
    }

    /// Whether a rule keeps a manifest because it, or one of the manifests below it, was pulled recently. Putting or
    /// moving a tag counts as well: `used_ms` is the time, in milliseconds since the Unix epoch.
    fn was_pulled(
        &self,
        repository: &RepositoryName,
        kept: &RetentionPolicy<'_>,
        digest: &Digest,
        used_ms: u64,
    ) -> Result<bool, StorageError> {
        let Some(within) = kept.pulled() else { return Ok(false) };
        let timeline = self.consensus.timeline()?;
        let is_recent = |time_ms| Duration::from_millis(timeline.running_since_ms(time_ms)) < within;
        // Until pulls have been recorded for that long, the last pull may be unknown.
        if is_recent(used_ms) || self.consensus.registry().pulls_recorded_since_ms()?.is_none_or(is_recent) {
            return Ok(true);
        }
        Ok(self.time_without_pull(repository, digest)?.is_some_and(|idle| idle < within))
    }

    /// How long the registry has certainly run without a pull of a manifest, or of one below it; `None` if there was
    /// never any. No client could pull while the registry was off.
    fn time_without_pull(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<Duration>, StorageError> {
        let registry = self.consensus.registry();
        let timeline = self.consensus.timeline()?;
        let since = |time_ms| Duration::from_millis(timeline.running_since_ms(time_ms));
        let mut times = Vec::new();
        // The pulls from before a restore are unknown, and so are those at the site that has led before this one.
        let restored_ms = registry.restore()?.restored_ms();
        if restored_ms > 0 {
            times.push(since(restored_ms));
        }
        for record in registry.follows()?.iter().filter(|record| record.scope.covers(repository.as_str())) {
            times.push(since(self.taken_over_ms(record)?.unwrap_or(record.since_ms)));
        }
        for digest in ImageGraph::new(registry, repository).digests(*digest)? {
            if let Some(pulled_ms) = registry.pulled_ms(repository, &digest)? {
                times.push(since(pulled_ms).saturating_sub(PULLS_LATE));
            }
        }
        Ok(times.into_iter().min())
    }

    /// The images of a repository without a tag that a rule deletes, now or later.
    pub(super) fn untagged(
        &self,
        repository: &RepositoryName,
        rules: &Rules,
        kept: Option<&RetentionPolicy<'_>>,
        in_use: &InUse,
    ) -> Result<Vec<Untagged>, StorageError> {
        let registry = self.consensus.registry();
        let images = ImageGraph::new(registry, repository);
        let mut found = Vec::new();
        for mut untagged in registry.untagged(repository, rules)? {
            let digest = untagged.digest;
            let is_kept = match kept {
                Some(kept) => self.was_pulled(repository, kept, &digest, untagged.since_ms)?,
                None => false,
            };
            let is_signature = match images.subject_of(&digest)? {
                Some(subject) => {
                    in_use.holds_signatures(repository)
                        || !registry.is_orphaned(repository, &digest)?
                        || registry.former_manifest(repository, &subject)?.is_some()
                }
                None => false,
            };
            let runs = in_use.has_digest(repository, &digest) || in_use.needs_signatures_of(repository, &digest);
            if is_kept || is_signature || runs || images.has_blocked(digest)? {
                continue;
            }
            untagged.due_ms = self.postponed_by_pulls(repository, &digest, untagged.due_ms, rules)?;
            found.push(untagged);
        }
        Ok(found)
    }

    /// When a rule deletes an untagged image that would be due at `due_ms` if nobody had pulled it. Does blocking I/O.
    pub(crate) fn postponed_by_pulls(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        due_ms: u64,
        rules: &Rules,
    ) -> Result<u64, StorageError> {
        let pull_keeps = Duration::from_millis(rules.pull_keeps_ms(repository));
        let Some(idle) = self.time_without_pull(repository, digest)?.filter(|idle| *idle < pull_keeps) else {
            return Ok(due_ms);
        };
        let left_ms = (pull_keeps - idle).as_millis() as u64;
        Ok(due_ms.max(self.consensus.agreed_now_ms().saturating_add(left_ms.max(1))))
    }

    /// Makes all nodes report which manifests their clients pulled, and waits until this node has applied the reports.
    ///
    /// # Errors
    /// Fails without a quorum, or if a reachable node has not reported.
    pub(crate) async fn report_pulls(&self) -> Result<(), CollectError> {
        let own = self.blobs.node_id();
        let members = self.consensus.members();
        let others = members.iter().filter(|member| member.id != own && self.consensus.reachable(member.id));
        let asked = others.map(|member| self.blobs.peers().report_pulls(member));
        let (here, elsewhere) =
            futures::join!(self.pulls().report(&self.consensus), futures::future::try_join_all(asked));
        self.consensus.read_barrier().await.map_err(|_| ProposeError::NoQuorum)?;
        here.and(elsewhere.map(drop).map_err(Into::into)).map_err(CollectError::Pulls)
    }

    /// Calls `each` for every tag of a repository, expired or not, as if the `planned` changes had been made.
    fn each_tag(
        &self,
        repository: &RepositoryName,
        planned: &BTreeMap<Tag, Option<TagRecord>>,
        mut each: impl FnMut(ExpiredTag) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let registry = self.consensus.registry();
        let mut visit = |tag: &Tag, record: &TagRecord| {
            let repository = repository.clone();
            let tag = tag.clone();
            let revision = record.pushed_revision();
            each(ExpiredTag {
                repository,
                tag,
                digest: record.digest,
                moved_ms: record.time_ms,
                imported_ms: record.imported_ms,
                revision,
                reason: Arc::default(),
            })
        };
        for (tag, record) in planned {
            if let Some(record) = record {
                visit(tag, record)?;
            }
        }
        for row in registry.walk_tags(repository) {
            let (tag, record) = row?;
            if !planned.contains_key(&tag) {
                visit(&tag, &record)?;
            }
        }
        Ok(())
    }
}

fn position(tag: &ExpiredTag) -> TagPosition {
    (tag.moved_ms, tag.revision, tag.tag.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_tags_that_moved_at_the_same_time_the_one_of_the_later_revision_is_newer() {
        let position = |tag: &str, moved_ms, revision| {
            let repository = "app".parse().unwrap();
            let tag = tag.parse().unwrap();
            let digest = Digest::of(flotilla_storage::Algorithm::Sha256, b"");
            position(&ExpiredTag {
                repository,
                tag,
                digest,
                moved_ms,
                imported_ms: 0,
                revision,
                reason: Arc::default(),
            })
        };
        assert!(position("1.9.0", 5, 7) < position("1.10.0", 5, 8));
        assert!(position("1.10.0", 5, 8) < position("1.8.0", 6, 7), "it was pushed again");
        assert!(position("a", 5, 8) < position("b", 5, 8));
    }

    #[test]
    fn signatures_belong_to_their_image() {
        let hex = "ab".repeat(32);
        let companion = |tag: &str| tag.parse::<Tag>().expect("a tag").companion_of().map(|digest| digest.to_string());
        let digest = Some(format!("sha256:{hex}"));
        assert_eq!(companion(&format!("sha256-{hex}.sig")), digest);
        assert_eq!(companion(&format!("sha256-{hex}")), digest);
        assert_eq!(companion("v1-rc.2"), None);
        assert_eq!(companion(&format!("sha256-{}", &hex[1..])), None);
    }
}
