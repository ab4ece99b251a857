//! What the test knows: what it has done, and what it has seen the registry hold.
//!
//! The model does not predict the next state, because the manual leaves room: a cache may fetch more, and a rule may keep
//! more. It records the facts from which the rules derive what must stay and what must be gone.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::documents::{Clause, Documents, HISTORY, Hours, KEEP};
use super::inventory::{Inventory, Place};
use super::journal::{Journal, JournalStep};
use super::names::{Blob, Layout, Manifest, Reference, Repository, Tag};
use super::operation::Operation;
use crate::undo::Reversal;

#[derive(Clone, Debug)]
pub(super) struct Model {
    pub(super) now: Hours,
    pub(super) held: Inventory,
    pub(super) documents: Documents,
    pub(super) upstream: Upstream,
    pub(super) pods: Vec<Pod>,
    /// The reporter of the second cluster runs.
    pub(super) is_remote_on: bool,
    /// All that each tag has ever named, here or at the upstream.
    pub(super) named: BTreeSet<(Repository, Tag, Manifest)>,
    /// The tags that named a manifest while it was blocked, or within `history` before.
    pub(super) barred: BTreeSet<(Repository, Tag, Manifest)>,
    pub(super) past: Past,
}

/// When things last happened in this registry. A backup has none of it.
#[derive(Clone, Debug, Default)]
pub(super) struct Past {
    /// Changed rules start their times again.
    pub(super) rules_changed: Hours,
    /// Pulls are recorded since then at the latest.
    pub(super) first_retention: Option<Hours>,
    pub(super) moved: BTreeMap<(Repository, Tag), Hours>,
    /// The hour of each time of a push that was listed. An undo gives a tag its former time.
    pub(super) push_hours: BTreeMap<String, Hours>,
    /// The versions of each tag, the oldest first.
    pub(super) versions: BTreeMap<(Repository, Tag), Vec<Version>>,
    pub(super) arrived: BTreeMap<Place, Hours>,
    pub(super) tagged: BTreeMap<Place, Hours>,
    /// When a rule deleted a manifest that has not come back.
    pub(super) collected: BTreeMap<Place, Hours>,
    /// The attachments that were here when the history of their deleted image ended.
    pub(super) orphans: BTreeSet<Place>,
    /// When anything last kept a manifest from the next stage of its deletion.
    pub(super) needed: BTreeMap<Place, Hours>,
    pub(super) blob_needed: BTreeMap<(Repository, Blob), Hours>,
    pub(super) pulled: BTreeMap<Place, Hours>,
    /// Also pulls that were refused, which may or may not count.
    pub(super) requested: BTreeMap<Place, Hours>,
    /// The hours without power, the oldest first.
    pub(super) outages: Vec<Range<Hours>>,
    pub(super) journal: Journal,
    /// The step of the last undo that changed something, and how to undo it.
    pub(super) last_undo: Option<(usize, Reversal)>,
    /// What was deleted with its repository, and has not come back.
    pub(super) withheld: BTreeSet<Place>,
    /// The revisions of the versions of tags from before a deletion of their repository.
    pub(super) withheld_versions: BTreeSet<u64>,
    pub(super) withheld_blobs: BTreeSet<(Repository, Blob)>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Version {
    pub(super) manifest: Manifest,
    pub(super) revision: u64,
    pub(super) since: Hours,
    pub(super) until: Hours,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Upstream {
    pub(super) is_off: bool,
    pub(super) tags: BTreeMap<(Repository, Tag), Manifest>,
    pub(super) manifests: BTreeSet<Place>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Pod {
    /// The image as it was written.
    pub(super) name: Reference,
    /// The image after the webhooks.
    pub(super) spec: Reference,
    /// Nothing if the pull failed.
    pub(super) runs: Option<Manifest>,
    /// It is in the second cluster.
    pub(super) is_remote: bool,
}

impl Past {
    fn record_deletions(&mut self, before: &Inventory, after: &Inventory, now: Hours) {
        let operation = self.journal.steps.last().map(|step| &step.operation);
        if matches!(operation, Some(Operation::Collect | Operation::Retain)) {
            self.collected.extend(before.manifests.difference(&after.manifests).map(|place| (*place, now)));
        }
        self.collected.retain(|place, _| !after.manifests.contains(place));

        for &(repository, image) in before.former.iter().filter(|place| !after.keeps(**place)) {
            let is_found = |one: &Manifest| one.own_tag().is_none_or(|tag| before.tag(repository, tag).is_some());
            self.orphans.extend(image.attachments().filter(is_found).map(|attachment| (repository, attachment)));
        }
        self.orphans.retain(|place| after.manifests.contains(place));
        if let Some(&Operation::Push(repository, _, manifest)) = operation {
            self.orphans.retain(|&(of, orphan)| of != repository || !manifest.tree().contains(&orphan));
        }
    }

    /// Gives this hour to everything that has a later one.
    fn redate(&mut self, now: Hours) {
        let mut times = vec![&mut self.rules_changed];
        times.extend(self.first_retention.as_mut());
        times.extend(self.moved.values_mut());
        times.extend(self.push_hours.values_mut());
        times.extend(self.blob_needed.values_mut());
        times.extend(self.collected.values_mut());
        for record in [&mut self.arrived, &mut self.tagged, &mut self.needed, &mut self.pulled, &mut self.requested] {
            times.extend(record.values_mut());
        }
        for version in self.versions.values_mut().flatten() {
            times.push(&mut version.since);
            times.push(&mut version.until);
        }
        times.extend(self.journal.steps.iter_mut().map(|step| &mut step.hour));
        for time in times {
            *time = now.min(*time);
        }
    }
}

impl Upstream {
    /// What it would answer now.
    pub(super) fn resolve(&self, name: Reference) -> Option<Manifest> {
        let manifest = name.manifest.or_else(|| self.tags.get(&(name.repository, name.tag?)).copied())?;
        self.serves((name.repository, manifest)).then_some(manifest)
    }

    pub(super) fn serves(&self, place: Place) -> bool {
        !self.is_off && self.manifests.contains(&place)
    }

    /// Whether a client that looks for the attachments of an image finds this one.
    pub(super) fn offers(&self, (repository, attachment): Place) -> bool {
        let is_in_fallback = attachment.layout == Some(Layout::Bundle)
            && self.serves((repository, attachment.attachment(Layout::Fallback)));
        self.serves((repository, attachment))
            && (!attachment.is_referrer() || repository == Repository::Hub || is_in_fallback)
    }
}

impl Model {
    pub(super) fn new() -> Self {
        Self {
            now: 0,
            held: Inventory::default(),
            documents: Documents::NONE,
            upstream: Upstream::default(),
            pods: Vec::new(),
            is_remote_on: false,
            named: BTreeSet::new(),
            barred: BTreeSet::new(),
            past: Past::default(),
        }
    }

    /// Records that a step begins.
    pub(super) fn begin(&mut self, operation: &Operation, began_ms: u64) {
        self.past.journal.steps.push(JournalStep { operation: operation.clone(), hour: self.now, began_ms });
    }

    /// Records that days have passed.
    pub(super) fn pass(&mut self, days: u32) {
        self.now += 24 * days;
        // What garbage collection has deleted meanwhile may have needed its parts until a moment ago.
        self.observe(self.held.clone());
    }

    /// Records that days have passed without power.
    pub(super) fn pass_without_power(&mut self, days: u32) {
        let start = self.now;
        self.pass(days);
        self.past.outages.push(start..self.now);
    }

    /// Records that the last outage was a wrong date, and that the time was reset.
    pub(super) fn reset_time(&mut self) {
        if let Some(outage) = self.past.outages.pop() {
            self.now = outage.start;
            self.past.redate(self.now);
        }
    }

    /// Whether retention must wait for the second cluster.
    pub(super) fn is_paused(&self) -> bool {
        self.documents.expects_remote && !self.is_remote_on
    }

    /// Records what the registry holds now.
    pub(super) fn observe(&mut self, held: Inventory) {
        let now = self.now;
        let past = &mut self.past;
        let blocked = held.blocked();
        past.journal.record(&self.held, &held);
        past.record_deletions(&self.held, &held, now);
        past.withheld.retain(|place| !held.manifests.contains(place));
        past.withheld_blobs.retain(|(repository, blob)| {
            !held.manifests.iter().any(|(of, manifest)| of == repository && manifest.blobs().contains(blob))
        });
        for (&(repository, tag), tagged) in &held.tags {
            let manifest = tagged.manifest;
            let revision = held.revisions.get(&(repository, tag)).copied().unwrap_or(tagged.rank);
            let versions = past.versions.entry((repository, tag)).or_default();
            match versions.last_mut().filter(|last| last.revision == revision) {
                Some(last) => last.until = now,
                None => versions.push(Version { manifest, revision, since: now, until: now }),
            }
            if self.held.tags.get(&(repository, tag)) != Some(tagged) {
                let hour = tagged.pushed.clone().map_or(now, |time| *past.push_hours.entry(time).or_insert(now));
                past.moved.insert((repository, tag), hour);
            }
            past.tagged.insert((repository, manifest), now);
            self.named.insert((repository, tag, manifest));
        }
        for &place @ (repository, manifest) in held.manifests.union(&held.former) {
            let has_moved = held.manifests.contains(&place) != self.held.manifests.contains(&place);
            if has_moved && held.manifests.contains(&place) {
                past.arrived.insert(place, now);
            }
            let has_subject =
                manifest.is_referrer() && manifest.subject().is_some_and(|image| held.keeps((repository, image)));
            if has_moved
                || has_subject
                || held.is_tagged(place)
                || held.is_listed(place)
                || !manifest.tree().is_disjoint(&blocked)
            {
                past.needed.insert(place, now);
            }
            past.blob_needed.extend(manifest.blobs().into_iter().map(|blob| ((repository, blob), now)));
        }
        // A manifest that was evicted or forgotten comes back without its tags.
        for (&(repository, _), versions) in &mut past.versions {
            versions.retain(|version| held.keeps((repository, version.manifest)));
        }
        past.tagged.retain(|place, _| held.keeps(*place));
        self.held = held;
        self.bar();
    }

    /// Whether something happened less than `limit` ago.
    pub(super) fn is_within(&self, time: Option<&Hours>, limit: Hours) -> bool {
        // The model from before a reset has later times.
        time.is_some_and(|time| self.now.saturating_sub(*time) < limit)
    }

    /// Whether something happened within the time of `keep_pulled`, which does not count outages.
    pub(super) fn is_within_keep_pulled(&self, time: Option<&Hours>) -> bool {
        self.has_run_less_than(time, KEEP)
    }

    /// Whether the registry has had power for less than `limit` since something happened.
    pub(super) fn has_run_less_than(&self, time: Option<&Hours>, limit: Hours) -> bool {
        let Some(&since) = time else { return false };
        let later = self.past.outages.iter().filter(|outage| outage.start >= since);
        let without_power: Hours = later.map(|outage| outage.end - outage.start).sum();
        self.is_within(time, limit + without_power)
    }

    /// The manifests that pods run or name.
    pub(super) fn running(&self) -> BTreeSet<Place> {
        let of = |pod: &Pod| {
            let repository = pod.spec.repository;
            [pod.runs, self.held.resolve(pod.spec)].into_iter().flatten().map(move |manifest| (repository, manifest))
        };
        self.pods.iter().flat_map(of).collect()
    }

    /// Whether `keep_pulled` keeps a manifest, by one of the records of pulls.
    pub(super) fn was_pulled(&self, record: &BTreeMap<Place, Hours>, place: Place) -> bool {
        self.documents.has(Clause::Pulled)
            && self.held.tree(place).into_iter().any(|part| self.is_within_keep_pulled(record.get(&(place.0, part))))
    }

    /// Whether a manifest, or a part of it, was pulled within the setting `history`, by one of the records of pulls.
    pub(super) fn was_pulled_lately(&self, record: &BTreeMap<Place, Hours>, place: Place) -> bool {
        let is_recent = |part| self.has_run_less_than(record.get(&(place.0, part)), HISTORY);
        self.held.tree(place).into_iter().any(is_recent)
    }

    /// Whether a tag is immutable, or the retention rule keeps it for its name, its age or its rank.
    pub(super) fn rule_keeps(&self, repository: Repository, tag: Tag) -> bool {
        let documents = &self.documents;
        if !documents.selects(tag) {
            return matches!(tag, Tag::Release(_));
        }
        let moved = self.past.moved.get(&(repository, tag));
        documents.is_immutable(tag)
            || self.is_among_newest(repository, tag)
            || (documents.has(Clause::V1) && tag == Tag::Release("v1"))
            || (documents.has(Clause::For) && self.is_within(moved, KEEP))
            || (documents.has(Clause::Pulled) && self.is_within_keep_pulled(moved))
    }

    fn is_among_newest(&self, repository: Repository, tag: Tag) -> bool {
        let newest = self.documents.retention.as_ref().map_or(usize::MAX, |rule| rule.newest);
        let unit = |one: Tag| {
            (self.held.tag(repository, one), if self.documents.has(Clause::Images) { None } else { Some(one) })
        };
        let mut kept = BTreeSet::new();
        for one in self.held.releases(repository) {
            if self.documents.selects(one) && kept.len() < newest {
                kept.insert(unit(one));
            }
        }
        matches!(tag, Tag::Release(_)) && kept.contains(&unit(tag))
    }

    /// The tags that have ever named a manifest, or an index with it.
    pub(super) fn former_tags(&self, (repository, manifest): Place) -> Vec<Tag> {
        let versions = self.named.iter().filter(|(of, _, named)| *of == repository && named.tree().contains(&manifest));
        versions.map(|(_, tag, _)| *tag).collect()
    }

    /// The versions of a tag that its history still has.
    pub(super) fn history(&self, repository: Repository, tag: Tag) -> impl Iterator<Item = Manifest> {
        let versions = self.past.versions.get(&(repository, tag)).into_iter().flatten();
        let recent = versions.filter(|version| self.is_within(Some(&version.until), self.documents.history()));
        recent.map(|version| version.manifest).filter(move |manifest| self.held.keeps((repository, *manifest)))
    }

    /// All manifests that a name stands for, or ever stood for, with those inside them.
    pub(super) fn ever_named(&self, name: Reference) -> BTreeSet<Manifest> {
        let versions =
            self.named.iter().filter(|(repository, tag, _)| *repository == name.repository && Some(*tag) == name.tag);
        versions.map(|(_, _, manifest)| *manifest).chain(name.manifest).flat_map(Manifest::tree).collect()
    }

    /// A manifest and those that the registry can find inside it, by its own indexes or those of the upstream.
    pub(super) fn known_tree(&self, (repository, manifest): Place) -> BTreeSet<Manifest> {
        manifest.tree_through(&|index| {
            self.held.manifests.contains(&(repository, index)) || self.upstream.serves((repository, index))
        })
    }

    /// Updates the tags under which machines may have blocked manifests. Unlike history, they survive a restore.
    fn bar(&mut self) {
        let blocked = self.held.blocked();
        let mut barred = std::mem::take(&mut self.barred);
        barred.retain(|(_, _, manifest)| blocked.contains(manifest));
        for &(repository, tag, _) in &self.named {
            let parts = self.history(repository, tag).flat_map(|version| self.held.tree((repository, version)));
            barred.extend(parts.filter(|part| blocked.contains(part)).map(|part| (repository, tag, part)));
        }
        self.barred = barred;
    }

    /// Whether a block may have any effect on a name.
    pub(super) fn may_be_blocked(&self, name: Reference) -> bool {
        let by_tag = Reference { manifest: None, ..name };
        self.held.blocks.contains_key(&by_tag.in_block()) || !self.ever_named(name).is_disjoint(&self.held.blocked())
    }
}
