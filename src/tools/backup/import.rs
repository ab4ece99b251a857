//! `flotilla import`: pushes the images of an archive or of another registry.

mod blob_schedule;
mod blobs;
mod copying;
mod dates;
mod deleted;
mod documents;
mod opening;
mod options;
mod present;
mod progress;
mod provider;
mod remote_images;
mod repair;
mod repositories;
mod restore;
mod source;
mod tag_order;
mod tags;
mod window;

use std::mem::take;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use flotilla_raft::rules::glob;
use futures::{StreamExt as _, future, stream};
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::catalog::Catalog;
use super::layout::{Descriptor, Destination, EVERYTHING, MARK, WantedImage};
use super::lineage;
use super::missing::Missing;
use crate::api::restore::{ClusterLineage, RestoreStatus};
use crate::api::retention::RetentionPlan;
use opening::ImportPlan;
use present::Present;
use provider::Provider;
use source::{ImportSource, name_of};
use tags::Changed;

pub(crate) use options::Import;
pub(crate) use restore::warn_of_abandoning;

/// How often the repositories that are finished get their tags.
const TAGGING_EVERY: Duration = Duration::from_secs(5);

/// Tagging lists the registry. In a large one, the pause is this many times as long as that took.
const TAGGING_PAUSE_FACTOR: u32 = 10;

/// The result of an import.
#[derive(serde::Serialize)]
pub(crate) struct Imported {
    pub(crate) manifests: usize,
    pub(crate) changed_tags: usize,
    /// The reason for each tag that was not changed.
    pub(crate) conflicts: Vec<String>,
    pub(crate) replaced_documents: Vec<String>,
    /// Whether all content was copied.
    pub(crate) complete: bool,
    pub(crate) dry_run: bool,
}

impl Import {
    /// Imports. Reports what could not be copied, even if the import fails.
    pub(crate) async fn run(mut self) -> anyhow::Result<Imported> {
        self.everything |= self.must_restore();
        let missing = Missing::default();
        let done = self.import_all(&missing).await;
        missing.report(self.console);
        let (manifests, Changed { count, conflicts, replaced }) = done?;
        Ok(Imported {
            manifests,
            changed_tags: count,
            conflicts,
            replaced_documents: replaced,
            complete: missing.is_empty(),
            dry_run: self.dry_run,
        })
    }

    /// Returns how many manifests were imported, and what became of the tags.
    async fn import_all(&mut self, missing: &Missing) -> anyhow::Result<(usize, Changed)> {
        if self.archive.starts_with("http://") || self.archive.starts_with("https://") {
            ensure!(!self.must_restore() && !self.repair, "a restore or a repair needs an archive, not a registry");
            return self.carry_out(self.open_registry(missing)?, None).await;
        }
        if self.if_awaited && !self.is_awaited().await? {
            self.console.say("The registry is not waiting for a restore, so nothing was imported.");
            return Ok(Default::default());
        }
        let archive = self.open_archive()?;
        if self.repair {
            return Ok((self.repair(archive, missing).await?, Changed::default()));
        }
        let catalog = Catalog::of_readable(&archive).await?;
        if self.if_awaited && catalog.is_empty() && archive.blobs().await?.is_empty() {
            self.begin_without_backup(&archive).await?;
            return Ok(Default::default());
        }
        let last = self.last_restore().await?;
        let unfinished = last.as_ref().filter(|last| last.stage.is_running() || (self.restore && last.is_incomplete));
        let unfinished = unfinished.and_then(|last| last.backup.as_ref());
        let plan = self.read_archive(archive, &catalog, unfinished, missing).await?;
        self.carry_out(plan, last).await
    }

    /// Restores the cluster, or adds to it. `last` is its last restore, if this import may be one.
    async fn carry_out(
        &mut self,
        mut plan: ImportPlan,
        last: Option<RestoreStatus>,
    ) -> anyhow::Result<(usize, Changed)> {
        self.refuse_own_backup(&plan, last.as_ref()).await?;
        let (mut registry, lineage) = self.compare(&mut plan).await?;
        let is_own_history = lineage.has_mark == Some(true);
        let continues = last.as_ref().is_some_and(|last| last.stage.is_running());
        match &last {
            Some(last) => self.fit_to_last_restore(&mut plan, last).await?,
            None if lineage.no_backups.is_some() && !self.dry_run => self.check_not_awaited().await?,
            None => {}
        }
        if last.as_ref().is_some_and(|last| last.is_listed && (continues || (self.restore && last.is_incomplete))) {
            // An earlier attempt may have stored manifests without all their parts.
            registry.suspect.extend(registry.manifests.get_mut().drain());
        }
        let may_replace = self.restore && !continues && !self.unless_in_use;
        let mut run = None;
        if may_replace && !self.skip_deleted {
            run = self.begin_if_new(&mut plan, last.as_ref()).await?;
        }
        let is_reviewed = self.skip_deleted || (may_replace && run.is_none());
        let mut replaced = Vec::new();
        if is_reviewed {
            replaced = self.review(&mut plan, &registry, is_own_history).await?;
        }
        if run.is_none() {
            run = self.begin_restore(&mut plan, last.as_ref()).await?;
        }
        let changed = if let Some(run) = run {
            if !is_reviewed && last.as_ref().is_none_or(|last| last.backup.is_none()) {
                replaced = self.name_replaced(&plan).await?;
            }
            self.restore(plan, &registry, run).await?
        } else {
            if !is_reviewed {
                replaced = self.review(&mut plan, &registry, is_own_history).await?;
            }
            self.add(plan, &registry).await?
        };
        Ok((registry.imported.into_inner().len(), Changed { replaced, ..changed }))
    }

    /// Asks what the registry has and where its history comes from, and completes the plan.
    async fn compare(&self, plan: &mut ImportPlan) -> anyhow::Result<(Present, ClusterLineage)> {
        let ImportPlan { source, images, documents, .. } = plan;
        let provider = &source.provider;
        let here = async {
            let registry = self.present(provider).await?;
            anyhow::Ok((registry, lineage::ask(&self.node, source.annotation(MARK)).await?))
        };
        let (mut registry, lineage) = match provider {
            Provider::Archive(..) => here.await?,
            Provider::Registry(other) => {
                let here = async { Ok((here.await?, self.running().await)) };
                // Listing another registry may take long. Without a login here, this still fails at once.
                let (((registry, lineage), running), mut contents) =
                    future::try_join(here, other.contents(&self.repository)).await?;
                let notes = take(&mut contents.cache_notes);
                images.extend(self.list_other(other, &source.missing, &registry, contents, running).await?);
                source.cache_notes = super::cache_notes::for_import(notes, images, false);
                (registry, lineage)
            }
        };
        source.blobs.holders = take(&mut registry.holders);
        if self.everything && !documents.has_all() && source.annotation(EVERYTHING).is_none() {
            self.console.warn(&format!("{provider} has no users, access rules, policies or settings"));
        }
        ensure!(
            !images.is_empty() || !source.missing.is_empty() || self.repository == "**",
            "{provider} has no image in {}",
            self.repository
        );
        for first in &self.first {
            if !images.iter().any(|(to, _)| first.is_match(to.repository.as_str())) {
                self.console.warn(&format!("warning: --first {} matches no repository of this import", first.as_str()));
            }
        }
        let wanted = glob(&self.repository)?;
        for key in source.export.iter().flat_map(|export| &export.lost) {
            if wanted.is_match(key.0.as_str()) && !registry.lists(key) {
                source.missing.note(name_of(key, &[]), &anyhow!("the registry had lost it when it was exported"));
            }
        }
        Ok((registry, lineage))
    }

    /// Imports into a registry that goes on as usual. The documents come last, because they may end this login.
    async fn add(&self, plan: ImportPlan, registry: &Present) -> anyhow::Result<Changed> {
        let ImportPlan { source, images, documents, .. } = plan;
        if !self.dry_run {
            super::cache_notes::import(&self.node, &source.cache_notes).await?;
        }
        self.apply_blocks_of(&source, &documents, &images).await?;
        source.progress.start("imported", &images);
        let changed = self.copy_and_tag(&source, registry, images).await?;
        source.progress.end();
        self.tell_result(&source, registry, &changed);
        if !self.dry_run && (changed.count > 0 || !registry.imported.lock().is_empty()) {
            self.warn_of_deletions().await;
        }
        if self.everything {
            self.apply_documents(&source, documents).await?;
        } else if documents.has_all() {
            self.console.say(
                "The archive also contains users, access rules, policies and settings. Apply them with --everything.",
            );
        }
        Ok(changed)
    }

    /// Copies images. Meanwhile, each repository that is finished gets its tags, so that clients can use it.
    async fn copy_and_tag(
        &self,
        source: &ImportSource,
        registry: &Present,
        images: Vec<WantedImage>,
    ) -> anyhow::Result<Changed> {
        let finished = Mutex::new(Vec::new());
        let end = CancellationToken::new();
        let copying = async {
            let repositories = self.copy_all(source, registry, images);
            repositories.for_each(async |copied| finished.lock().extend(copied.images)).await;
            end.cancel();
            anyhow::Ok(())
        };
        let tagging = async {
            let mut changed = Changed::default();
            let mut pause = TAGGING_EVERY;
            loop {
                let is_last = timeout(pause, end.cancelled()).await.is_ok();
                let began = Instant::now();
                let images = take(&mut *finished.lock());
                if !images.is_empty() {
                    changed.add(self.tag_copied(source, registry, images).await?);
                }
                if is_last {
                    return anyhow::Ok(changed);
                }
                pause = TAGGING_EVERY.max(began.elapsed() * TAGGING_PAUSE_FACTOR);
            }
        };
        let ((), changed) = future::try_join(copying, tagging).await?;
        Ok(changed)
    }

    /// Changes the tags of some repositories. `images` are all that were copied into them.
    async fn tag_copied(
        &self,
        source: &ImportSource,
        registry: &Present,
        mut images: Vec<(Destination, Descriptor)>,
    ) -> anyhow::Result<Changed> {
        let Provider::Registry(other) = &source.provider else {
            return self.change_tags(source, registry, images, self.present_tags().await?).await;
        };
        let displaced = remote_images::displaced(other, &source.missing, registry, &images).await;
        let copied = self.copy_all(source, registry, displaced);
        images.extend(copied.flat_map(|copied| stream::iter(copied.images)).collect::<Vec<_>>().await);
        let present = self.add_dates(other, registry, &mut images).await?;
        self.change_tags(source, registry, images, present).await
    }

    /// Names what the rules in force will delete, after an import.
    async fn warn_of_deletions(&self) {
        match self.node.get::<RetentionPlan>("/api/v1/retention/plan").await {
            Ok((RetentionPlan { total: 0, untagged_total: 0, .. }, _)) => {}
            Ok((plan, _)) => self.console.warn_of_deletions(&plan),
            Err(error) => self.console.warn(&format!(
                "note: cannot tell what retention will delete, so check `flotilla retention plan`: {error:#}"
            )),
        }
    }
}
