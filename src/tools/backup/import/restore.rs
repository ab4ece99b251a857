//! Leads a cluster through the stages of a restore (docs/adr/0037).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use flotilla_raft::RepositoryName;
use flotilla_raft::command::{RestoreStart, RestoreStep};
use flotilla_raft::restore::{OWN_BACKUP, RestoreStage};
use flotilla_storage::{Algorithm, Digest};
use futures::{StreamExt as _, TryStreamExt as _};
use reqwest::{Method, RequestBuilder, StatusCode};

use super::deleted::warn;
use super::documents::ArchivedDocuments;
use super::opening::ImportPlan;
use super::options::Import;
use super::present::Present;
use super::repositories::CopiedRepository;
use super::source::ImportSource;
use super::tags::Changed;
use super::window::PUSHES;
use crate::access::RESTORE_KEY_PREFIX;
use crate::api::restore::{PendingRepository, REPOSITORIES_MAX, ReportedStep, RestoreRun, RestoreStatus};
use crate::api::status::ClusterStatus;
use crate::client::api::{self, GaveUp, Node};
use crate::tools::backup::cache_notes;
use crate::tools::backup::console::Console;
use crate::tools::backup::layout::{EVERYTHING, WantedImage};
use crate::tools::backup::store::Archive;
use crate::values::timestamp::to_second;
use flotilla_raft::restore::BackupId;

const PATH: &str = "/api/v1/restore";

/// How often the import says that it still runs.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// How long a report may take. If a node hangs, there is time left to try another.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);

/// How long `--if-awaited` waits for the nodes, which are installed at the same time.
const FOUNDED_WITHIN: Duration = Duration::from_secs(15 * 60);

/// For how long Kubernetes may repeat the job of an incomplete restore, which must not succeed then.
const JOB_RETRIED_FOR: Duration = Duration::from_secs(3 * 60 * 60);

/// The images of each repository.
type ByRepository = BTreeMap<RepositoryName, Vec<WantedImage>>;

/// Reports what abandoning the restore would leave undone. Fails if there is none.
pub(crate) async fn warn_of_abandoning(node: &Node, console: &dyn Console) -> anyhow::Result<()> {
    let last = status(node, "").await?;
    ensure!(last.stage.pauses_deletions(last.has_documents), "the registry is not being restored");
    let pending = Vec::from_iter(pending(node).await?.iter().map(|repository| repository.name.to_string()));
    warn(console, "these repositories are not complete", &pending);
    if !last.is_listed {
        console.warn("warning: without the backup, revoked tokens from Git work again, and blocked images may run");
    }
    if !last.has_documents {
        console.warn(
            "warning: retention may delete what the rules in the backup would keep: check `flotilla retention plan`",
        );
    }
    Ok(())
}

async fn status(node: &Node, after: &str) -> anyhow::Result<RestoreStatus> {
    let (status, _) = api::with_retries(async || node.page(&format!("{PATH}?after={after}")).await).await?;
    Ok(status)
}

async fn pending(node: &Node) -> anyhow::Result<Vec<PendingRepository>> {
    let mut all = Vec::<PendingRepository>::new();
    loop {
        let after = all.last().map_or("", |last| last.name.as_str());
        let page = status(node, after).await?.pending;
        if page.last().is_none_or(|last| last.name.as_str() <= after) {
            return Ok(all);
        }
        all.extend(page);
    }
}

impl Import {
    /// Whether the cluster was founded for a restore that has not ended.
    pub(super) async fn is_awaited(&self) -> anyhow::Result<bool> {
        let began = Instant::now();
        loop {
            match self.ask_last_restore().await {
                Err(error) if error.is::<GaveUp>() && began.elapsed() < FOUNDED_WITHIN => {}
                last => {
                    let Some(last) = last?.filter(|last| last.was_awaited) else { return Ok(false) };
                    ensure!(
                        last.stage != RestoreStage::Finished
                            || !last.is_incomplete
                            || last.age_seconds > JOB_RETRIED_FOR.as_secs(),
                        "the restore has ended without a part of the backup: see `flotilla status`"
                    );
                    return Ok(last.stage.is_running());
                }
            }
        }
    }

    /// Refuses an ordinary import whose pushes would all get 503.
    pub(super) async fn check_not_awaited(&self) -> anyhow::Result<()> {
        ensure!(
            self.ask_last_restore().await?.is_none_or(|last| last.stage != RestoreStage::Awaited),
            "the registry is waiting for its restore: import the whole backup, with --everything"
        );
        Ok(())
    }

    /// Says what the cluster would answer to `--restore` with its own backup, before anything is compared or asked.
    pub(super) async fn refuse_own_backup(
        &self,
        plan: &ImportPlan,
        last: Option<&RestoreStatus>,
    ) -> anyhow::Result<()> {
        let Some(export) = &plan.source.export else { return Ok(()) };
        let unfinished = last.filter(|last| last.stage.is_running() || last.is_incomplete);
        let continues = unfinished.is_some_and(|last| last.backup.as_ref() == Some(&export.id));
        if !self.restore || self.unless_in_use || self.rehearsal || continues {
            return Ok(());
        }
        ensure!(!self.has_made(&export.id).await?, OWN_BACKUP);
        Ok(())
    }

    async fn has_made(&self, backup: &BackupId) -> anyhow::Result<bool> {
        let (ClusterStatus { cluster_id, .. }, _) = self.node.get("/api/v1/cluster").await?;
        Ok(cluster_id.parse().is_ok_and(|cluster| backup.is_of(&cluster)))
    }

    /// Checks that the plan can end the wait for a restore, and takes out what an incomplete one has already done.
    pub(super) async fn fit_to_last_restore(&self, plan: &mut ImportPlan, last: &RestoreStatus) -> anyhow::Result<()> {
        let has_accounts = plan.documents.has_all() || plan.source.annotation(EVERYTHING).is_some();
        ensure!(
            has_accounts || self.restore || last.stage != RestoreStage::Awaited,
            "this backup was made without --everything, so it does not know which tokens are revoked. To use it anyway, \
             import it with --restore"
        );
        let left = BTreeSet::from_iter(pending(&self.node).await?.into_iter().map(|repository| repository.name));
        if !plan.is_whole
            && plan.source.export.is_some()
            && (self.must_restore() || last.stage == RestoreStage::Awaited)
        {
            let offered = BTreeSet::from_iter(plan.images.iter().map(|(to, _)| to.repository.clone()));
            let reason = "this export has only a part of the registry";
            ensure!(offered.is_superset(&left), "{reason}, so it cannot complete the restore: use a plain import");
            ensure!(self.restore, "{reason}. If there is no whole one, import it with --restore");
        }
        let is_same = last.backup.as_ref() == plan.source.export.as_ref().map(|export| &export.id);
        if !(self.must_restore() && is_same && last.is_incomplete && last.is_listed) {
            return Ok(());
        }
        plan.images.retain(|(to, _)| left.contains(&to.repository));
        if last.has_documents {
            plan.documents = ArchivedDocuments::default();
        }
        self.console.say(
            "This completes the last restore. The repositories and documents that it has restored stay as they are.",
        );
        Ok(())
    }

    /// Opens a cluster whose archive is empty.
    pub(super) async fn begin_without_backup(&self, archive: &Archive) -> anyhow::Result<()> {
        ensure!(!self.rehearsal, "{archive} has no backup, so there is nothing to rehearse: check its name");
        let is_unbegun = status(&self.node, "").await?.stage == RestoreStage::Awaited;
        ensure!(is_unbegun, "{archive} has no backup, although the restore has begun: check its name");
        self.report(0, RestoreStep::NoBackup).await?;
        self.console.warn(&format!(
            "warning: {archive} has no backup, so this is a new registry. If it should not be, check that name"
        ));
        Ok(())
    }

    /// The last restore of the cluster; `None` if this import cannot be one.
    pub(super) async fn last_restore(&self) -> anyhow::Result<Option<RestoreStatus>> {
        if !self.everything || self.dry_run || self.repository != "**" || self.into.is_some() {
            return Ok(None);
        }
        self.check_url().await?;
        self.ask_last_restore().await
    }

    async fn ask_last_restore(&self) -> anyhow::Result<Option<RestoreStatus>> {
        self.node.json_with_retries(Method::GET, PATH, |request| request, self.tolerated_refusals()).await
    }

    /// A user who is no administrator gets an ordinary import, unless a restore was asked for.
    fn tolerated_refusals(&self) -> &'static [StatusCode] {
        if self.must_restore() { &[] } else { &[StatusCode::FORBIDDEN] }
    }

    /// Begins or continues a restore, and returns the number of this run; `None` if this is an ordinary import.
    pub(super) async fn begin_restore(
        &mut self,
        plan: &mut ImportPlan,
        last: Option<&RestoreStatus>,
    ) -> anyhow::Result<Option<u64>> {
        let is_possible = last.is_some() && (plan.is_whole || self.must_restore());
        let export = match &plan.source.export {
            Some(export) if is_possible => export,
            _ if self.dry_run || !self.must_restore() => return Ok(None),
            _ => bail!("only what `flotilla export` has written can be restored: import this without that option"),
        };
        let is_unfinished = last.is_some_and(|last| last.is_incomplete && last.backup.as_ref() == Some(&export.id));
        let backup = export.id.clone();
        let is_forced = self.restore && (is_unfinished || !self.unless_in_use);
        if let Some(run) = self.begin(plan, backup.clone(), is_forced).await? {
            return Ok(Some(run));
        }
        ensure!(!self.rehearsal, "this cluster is not new, so it cannot be used for a rehearsal: check --url");
        ensure!(
            !self.unless_in_use,
            "nothing was restored, because this cluster is neither new nor being restored. To bring back single \
             repositories, import them with --repository (docs/backup.md)"
        );
        ensure!(!self.must_restore(), "this cluster is not new: check --url, or add --restore");
        if self.has_made(&backup).await? {
            self.console
                .warn("this cluster made the backup, so this is an ordinary import. A restore needs new volumes");
        } else if last.is_some_and(|last| last.backup.is_none()) {
            self.console.warn(
                "this cluster is not new, so this is an ordinary import. If it replaces a lost one, use --restore",
            );
        }
        Ok(None)
    }

    /// Begins a restore if the cluster is new, so that nobody has to be asked.
    pub(super) async fn begin_if_new(
        &mut self,
        plan: &mut ImportPlan,
        last: Option<&RestoreStatus>,
    ) -> anyhow::Result<Option<u64>> {
        match (&plan.source.export, last) {
            (Some(export), Some(RestoreStatus { backup: None, .. })) => {
                let backup = export.id.clone();
                self.begin(plan, backup, false).await
            }
            _ => Ok(None),
        }
    }

    /// Begins a restore, and from then on logs in with its key; `None` if the cluster refuses that.
    async fn begin(&mut self, plan: &mut ImportPlan, backup: BackupId, is_forced: bool) -> anyhow::Result<Option<u64>> {
        let key = format!("{RESTORE_KEY_PREFIX}{:032x}", rand::random::<u128>());
        let start = RestoreStart {
            backup,
            made_ms: plan.source.made_ms,
            key: Digest::of(Algorithm::Sha256, key.as_bytes()),
            is_forced,
            is_rehearsal: self.rehearsal,
        };
        let refusals = [self.tolerated_refusals(), &[StatusCode::PRECONDITION_FAILED]].concat();
        let begun = self.node.json_with_retries(Method::POST, PATH, |request| request.json(&start), &refusals).await?;
        let Some(RestoreRun { run }) = begun else { return Ok(None) };
        self.node = self.node.with_login("restore", &key);
        plan.source.is_restore = true;
        self.console.say(&format!(
            "Restoring the backup of {} (revision {}).",
            to_second(start.made_ms / 1000),
            start.backup.revision
        ));
        Ok(Some(run))
    }

    /// Restores what is left, and ends the restore if everything was tried.
    pub(super) async fn restore(&self, plan: ImportPlan, registry: &Present, run: u64) -> anyhow::Result<Changed> {
        let missing = plan.source.missing.clone();
        let restored = tokio::select! {
            changed = self.take_stages(plan, registry, run) => changed,
            error = self.keep_reporting(run) => Err(error),
        };
        let changed = restored.context("the restore is not complete (`flotilla status` says how to continue)")?;
        let is_incomplete = !missing.is_empty() || !changed.conflicts.is_empty();
        self.report(run, RestoreStep::Finish { is_incomplete }).await?;
        if is_incomplete {
            self.console.warn(
                "the restore has ended without the following. Correct the cause, and import again with --restore",
            );
        } else if self.rehearsal {
            self.console.say("The rehearsal is complete. Backups, hooks and following stay off.");
        } else {
            self.console.say("The restore is complete. Backups can continue in the same archive.");
        }
        Ok(changed)
    }

    async fn take_stages(&self, plan: ImportPlan, registry: &Present, run: u64) -> anyhow::Result<Changed> {
        let ImportPlan { source, images, documents, .. } = plan;
        cache_notes::import(&self.node, &source.cache_notes).await?;
        let mut repositories = ByRepository::new();
        for image in images {
            repositories.entry(image.0.repository.clone()).or_default().push(image);
        }
        let RestoreStatus { stage, mut has_documents, .. } = status(&self.node, "").await?;
        if stage == RestoreStage::Documents {
            let lacks = |(to, image): &WantedImage| image.as_ref().is_some_and(|image| !registry.has(to, image.digest));
            let incomplete = repositories.iter().filter(|(_, images)| images.iter().any(lacks));
            let names = Vec::from_iter(incomplete.map(|(name, _)| name.clone()));
            self.report_each(run, &names, RestoreStep::Expect).await?;
            has_documents = has_documents || self.apply_documents(&source, documents).await?;
            self.report(run, RestoreStep::Open { has_documents }).await?;
        } else if !has_documents {
            source.missing.note("the configuration", &anyhow!("an earlier import could not apply all documents"));
        }

        let (copies, pending): (Vec<_>, Vec<_>) = pending(&self.node).await?.into_iter().partition(|it| it.is_copy);
        let copies = Vec::from_iter(copies.into_iter().map(|repository| repository.name));
        if !copies.is_empty() {
            // The replica may have made its first copy since `registry` was listed.
            let with_copies = self.present(&source.provider).await?;
            if is_left_to_replica(&source, &with_copies, &repositories, &copies, self.console) {
                self.report_each(run, &copies, RestoreStep::Complete).await?;
            }
        }
        let pending = BTreeSet::from_iter(pending.into_iter().map(|repository| repository.name));
        let of_other_backup = Vec::from_iter(pending.iter().filter(|name| !repositories.contains_key(*name)).cloned());
        self.report_each(run, &of_other_backup, RestoreStep::Complete).await?;
        repositories.retain(|name, _| pending.contains(name));
        let changed = self.restore_images(&source, registry, repositories, run).await?;
        self.tell_result(&source, registry, &changed);
        ensure!(!source.missing.has_given_up(), "the archive or the registry was not available");
        Ok(changed)
    }

    /// Completes one repository after the other. One that lacks something stays pending, so that the next run tries it too.
    async fn restore_images(
        &self,
        source: &ImportSource,
        registry: &Present,
        repositories: ByRepository,
        run: u64,
    ) -> anyhow::Result<Changed> {
        source.progress.start("restored", repositories.values().flatten());
        let mut present = self.present_tags().await?;
        let mut groups = BTreeMap::<usize, Vec<_>>::new();
        for (name, images) in repositories {
            groups.entry(self.urgency(&name)).or_default().extend(images);
        }

        let mut all = Changed::default();
        for group in groups.into_values() {
            let restores = self.copy_all(source, registry, group).map(|copied| {
                let CopiedRepository { name, images, has_all } = copied;
                let tags = HashMap::from_iter(present.remove_entry(&name));
                async move {
                    let is_complete = has_all && !registry.incomplete.lock().contains(&name);
                    let changed = self.change_tags(source, registry, images, tags).await?;
                    if is_complete && changed.conflicts.is_empty() {
                        self.report(run, RestoreStep::Complete(vec![name])).await?;
                    }
                    anyhow::Ok(changed)
                }
            });
            let mut restores = pin!(restores.buffer_unordered(PUSHES));
            while let Some(changed) = restores.try_next().await? {
                all.add(changed);
            }
        }
        source.progress.end();
        Ok(all)
    }

    /// Returns once the restore is no longer that of this import, or the registry stays away.
    async fn keep_reporting(&self, run: u64) -> anyhow::Error {
        loop {
            tokio::time::sleep(REPORT_EVERY).await;
            if let Err(error) = self.report(run, RestoreStep::Complete(Vec::new())).await {
                return error;
            }
        }
    }

    async fn report_each(
        &self,
        run: u64,
        names: &[RepositoryName],
        step: fn(Vec<RepositoryName>) -> RestoreStep,
    ) -> anyhow::Result<()> {
        for part in names.chunks(REPOSITORIES_MAX) {
            self.report(run, step(part.to_vec())).await?;
        }
        Ok(())
    }

    async fn report(&self, run: u64, step: RestoreStep) -> anyhow::Result<()> {
        let reported = ReportedStep { run, step };
        let fill = |request: RequestBuilder| request.json(&reported).timeout(REPORT_TIMEOUT);
        api::with_retries(async || self.request(Method::POST, "/api/v1/restore/steps", fill).await).await.map(drop)
    }
}

/// Says which repositories are `copies` of another site. If that site has none of the backup, it cannot be the successor
/// of the one that made it, and they count as missing.
fn is_left_to_replica(
    source: &ImportSource,
    registry: &Present,
    all: &ByRepository,
    copies: &[RepositoryName],
    console: &dyn Console,
) -> bool {
    let is_here = |(to, image): &WantedImage| {
        image.as_ref().is_some_and(|image| registry.lists(&(to.repository.clone(), image.digest)))
    };
    if all.values().flatten().any(is_here) {
        let names = Vec::from_iter(copies.iter().map(ToString::to_string));
        warn(console, "these repositories differ from the backup, but stay as they are at the site that leads", &names);
        return true;
    }
    for name in copies {
        let reason =
            anyhow!("it follows a site that has nothing of this backup: run `flotilla follow take-over` first");
        source.missing.note(name, &reason);
    }
    false
}
