//! What runs in Kubernetes, and whether it could start again: joins the images of pods and workloads with the contents of the
//! repositories and the decisions of admission.

mod clusters;
mod in_use;
mod scanned;
mod stored;
mod summary;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{Consensus, DocumentName, Tasks};
use flotilla_storage::Digest;
use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::admission::Admission;
use crate::admission::preview::{Assumption, Placed, limits_age};
use crate::blobs::Blobs;
use crate::cache::Fetcher;
use crate::documents::Document;
use crate::documents::image_reference::ImageReference;
use crate::documents::policy::Policy;
use crate::documents::teams::Paths;
use crate::http::error::{Code, HttpError};
use crate::kubernetes::survey::{Survey, Usage, WebhookReach};
use crate::kubernetes::{Age, Kubernetes};
use crate::process::config::Config;
use crate::process::problems::Problem;
use crate::registry::image::Platform;
use crate::registry::oci::Oci;
use crate::registry::oci::extract::Reference;
use crate::registry::other_clusters::Reporters;
use clusters::Surveyed;
pub(crate) use in_use::Patience;
pub(crate) use scanned::RunningScans;
pub(crate) use summary::{RunningImage, RunningImages, StoppedImage, used_by};

/// How often the leader counts the images for the metric. It lists all pods for that.
const COUNT_EVERY: Duration = Duration::from_secs(10 * 60);

/// How long a request waits for the lists of Kubernetes. Commands give up after a minute.
const REPORT_WITHIN: Duration = Duration::from_secs(50);

/// How long the preview of a block or a new policy waits for the lists of Kubernetes. The change may be urgent, and can
/// do without the lists.
const PREVIEW_WITHIN: Duration = Duration::from_secs(10);

/// Once a list has this many images, no further cluster is added to it.
const LISTED_MAX: usize = 20_000;

/// The values of the metrics about running images.
#[derive(Clone, Copy)]
struct RunningCounts {
    /// How many images would start if every other registry were down.
    would_start: usize,
    /// How many images would not start if every other registry were down.
    would_not_start: usize,
    /// How many pods run a blocked image.
    blocked_pods: u64,
}

/// Answers questions about what runs. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RunningWorkloads {
    config: Arc<Config>,
    consensus: Consensus,
    blobs: Blobs,
    /// Reads manifests.
    oci: Arc<Oci>,
    fetcher: Fetcher,
    admission: Arc<Admission>,
    kubernetes: Option<Kubernetes>,
    reporters: Reporters,
    /// The result of the last count of the images.
    counted: Arc<Mutex<Option<RunningCounts>>>,
    /// The problems that the last list of the images showed.
    problems: Arc<Mutex<Vec<Problem>>>,
}

impl RunningWorkloads {
    pub(crate) fn new(
        blobs: Blobs,
        oci: Arc<Oci>,
        fetcher: Fetcher,
        admission: Arc<Admission>,
        kubernetes: Option<Kubernetes>,
        reporters: Reporters,
    ) -> Self {
        let config = blobs.config().clone();
        let consensus = blobs.consensus().clone();
        Self {
            config,
            consensus,
            blobs,
            oci,
            fetcher,
            admission,
            kubernetes,
            reporters,
            counted: Arc::default(),
            problems: Arc::default(),
        }
    }

    /// Keeps the metric and the problems up to date. Only the chart is sure to have granted the permissions, so without it this
    /// waits for a policy that needs watching.
    pub(crate) fn start(&self, tasks: &Tasks) {
        tasks.every("running images", COUNT_EVERY, self, |this| async move {
            let needs_watching = |policy: &Policy| limits_age(policy) || policy.exceptions().next().is_some();
            let is_wanted = this.consensus.is_leader()
                && this.clusters(None).await.is_ok()
                && (this.config.kubernetes_release.is_some()
                    || !this.is_connected()
                    || this.admission.policies().await.is_ok_and(|all| all.iter().any(needs_watching)));
            if !is_wanted {
                this.problems.lock().clear();
                return Ok(());
            }
            // Unlike a request, this can wait for a walk however long it takes.
            if let Some(kubernetes) = &this.kubernetes {
                let workloads = kubernetes.workloads(Age::Recent).await.map_err(unknown)?;
                // The chart's values can withhold the lists. If retention needs them, that is a problem of its own.
                if this.config.kubernetes_release.is_some() && workloads.forbidden.check_workloads().is_err() {
                    this.problems.lock().clear();
                    return Ok(());
                }
            }
            this.images(&[], None, None).await.map(drop)
        });
    }

    /// Adds the metric. Only the leader has values, so that a sum over all nodes is right.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let images = Family::<[(&str, &str); 1], Gauge>::default();
        let counted = if self.consensus.is_leader() { *self.counted.lock() } else { None };
        if let Some(counts) = counted {
            images.get_or_create(&[("would_start", "true")]).set(counts.would_start as i64);
            images.get_or_create(&[("would_start", "false")]).set(counts.would_not_start as i64);
        }
        let help = "Images of pods and workloads, by whether they would start if every other registry were down";
        registry.register("running_images", help, images);
        let pods: Gauge = Gauge::default();
        pods.set(counted.map_or(0, |counts| counts.blocked_pods as i64));
        registry.register("running_blocked_pods", "Pods that run a blocked image; 0 on all nodes but the leader", pods);
    }

    /// The problems that the last count has found. Only the leader has any.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        if self.consensus.is_leader() { self.problems.lock().clone() } else { Vec::new() }
    }

    /// Whether this node knows a Kubernetes cluster.
    pub(crate) fn is_connected(&self) -> bool {
        self.kubernetes.is_some()
    }

    fn kubernetes(&self) -> Result<&Kubernetes, HttpError> {
        match &self.kubernetes {
            Some(kubernetes) => Ok(kubernetes),
            None if self.config.kubeconfig.is_some() => Err(HttpError::unavailable(
                "this node cannot use its `kubeconfig`: its log says why; correct the file, and restart the node",
            )),
            None => Err(HttpError::not_found(
                Code::Unsupported,
                "the registry is not connected to a Kubernetes cluster: install it with the chart, set `kubeconfig`, or add a reporter",
            )),
        }
    }

    /// What runs, for a change that must not wait long.
    ///
    /// # Errors
    /// 404 without Kubernetes, 503 if it does not answer in time or refuses.
    pub(crate) async fn survey(&self) -> Result<Survey, HttpError> {
        self.survey_within(PREVIEW_WITHIN).await
    }

    async fn survey_within(&self, limit: Duration) -> Result<Survey, HttpError> {
        within(limit, self.kubernetes()?.workloads(Age::NewIfCheap)).await?.survey().cloned().map_err(unknown)
    }

    /// Lists the images of all clusters, or `only` of one that reports. Machines pull those of the `mirrored` registries from here,
    /// besides those that the chart has set up. With `paths`, only the images of those repositories are listed.
    ///
    /// # Errors
    /// [`RunningWorkloads::survey`] fails, or no decision is possible.
    pub(crate) async fn images(
        &self,
        mirrored: &[String],
        only: Option<&str>,
        paths: Option<&Paths>,
    ) -> Result<RunningImages, HttpError> {
        let mut report = RunningImages { revision: self.consensus.applied_index(), ..RunningImages::default() };
        let mut left_out = Vec::new();
        let mut has_webhooks = false;
        let mut has_old_report = false;
        for cluster in self.clusters(only).await? {
            if let Surveyed::Reporting(reporter) = &cluster
                && report.images.len() >= LISTED_MAX
            {
                left_out.push(reporter.name.name().to_owned());
                continue;
            }
            let (mut survey, platforms) =
                futures::try_join!(self.survey_of(&cluster, REPORT_WITHIN), self.platforms_of(&cluster))?;
            if let Some(paths) = paths {
                let rules = self.admission.image_rules().await?;
                let is_inside = |text: &String, _: &mut Usage| {
                    let image = ImageReference::parse(text).ok();
                    let repository = image.and_then(|image| rules.repository_of(&image.registry, &image.repository));
                    repository.is_some_and(|repository| paths.contains(&repository))
                };
                survey.images.retain(is_inside);
                survey.debuggers.retain(is_inside);
            }
            survey.mirrored.extend(mirrored.iter().cloned());
            has_webhooks |= survey.webhook != WebhookReach::None;
            if let Some(doubt) = cluster.doubt_within(paths) {
                has_old_report = true;
                report.warnings.push(doubt);
            }
            self.add_images(&mut report, &survey, &platforms).await?;
        }
        report.complete = !has_old_report && left_out.is_empty();
        if !left_out.is_empty() {
            report.warnings.push(format!(
                "the list is full, so it leaves out {}: use `flotilla running --cluster NAME`",
                left_out.join(", ")
            ));
        }
        if only.is_some() || paths.is_some() {
            return Ok(report);
        }

        let policies = self.admission.policies().await?;
        if has_webhooks && left_out.is_empty() {
            let used = BTreeSet::from_iter(report.images.iter().flat_map(|image| &image.exceptions));
            for policy in policies.iter() {
                let lasting =
                    policy.exceptions().filter(|(_, exception)| !exception.has_ended(self.consensus.now_ms()));
                let names = lasting.map(|(rule, exception)| policy.name_of(rule, exception));
                report.unused_exceptions.extend(names.filter(|name| !used.contains(name)));
            }
        }

        *self.problems.lock() = report.problems();
        if mirrored.is_empty() {
            *self.counted.lock() = Some(RunningCounts {
                would_start: report.would_start,
                would_not_start: report.images.len() - report.would_start,
                blocked_pods: report.blocked_pods,
            });
        }
        Ok(report)
    }

    async fn add_images(
        &self,
        report: &mut RunningImages,
        survey: &Survey,
        platforms: &[Platform],
    ) -> Result<(), HttpError> {
        let placed = placed(survey);
        let rules = self.admission.image_rules().await?;
        let verdicts = self.admission.verdicts(placed.clone(), Assumption::Offline).await?;
        let policies = self.admission.policies().await?;
        let mut images = Vec::with_capacity(survey.images.len());
        for (text, usage) in &survey.images {
            let supply = self.supply(text, &rules, &survey.mirrored, platforms).await?;
            let first = placed.partition_point(|(_, image)| image < text);
            let own = placed[first..].iter().zip(&verdicts[first..]).take_while(|((_, image), _)| image == text);
            let mut exceptions = BTreeSet::from_iter(own.clone().flat_map(|(_, verdict)| verdict.exceptions.clone()));
            if !usage.operators.is_empty() && !text.contains('@') {
                exceptions.extend(unpinning(&policies, usage));
            }
            let expiring = own.clone().find_map(|(_, verdict)| verdict.expiring.clone());
            let refusal = own
                .clone()
                .find_map(|((namespace, _), verdict)| Some(format!("{} (in {namespace})", verdict.refusal.as_ref()?)));
            let (count, names) = self.blocked_pods(usage, supply.repository.clone()).await?;
            report.blocked_pods += count;
            images.push(RunningImage {
                blocked_pods: names,
                exceptions,
                expiring,
                ..RunningImage::new(text, usage, supply, refusal)
            });
        }
        report.add(platforms, images, survey);

        for (text, usage) in &survey.debuggers {
            let image = ImageReference::parse(text).ok();
            let repository = image.and_then(|image| rules.repository_of(&image.registry, &image.repository));
            let (count, names) = self.blocked_pods(usage, repository).await?;
            report.blocked_pods += count;
            if count > 0 {
                let pods = names.join(", ");
                report.warnings.push(format!("the blocked image {text} runs in an ephemeral container of {pods}"));
            }
        }
        Ok(())
    }

    /// The images that are admitted now, but would not be if these documents were applied and deleted.
    pub(crate) async fn stopped_by(
        &self,
        applied: Vec<Document>,
        deleted: Vec<DocumentName>,
    ) -> Result<Vec<StoppedImage>, HttpError> {
        let mut stopped = Vec::new();
        for cluster in self.clusters(None).await? {
            if stopped.len() < LISTED_MAX {
                let survey = self.survey_of(&cluster, PREVIEW_WITHIN).await?;
                stopped.extend(self.stopped_in(&survey, applied.clone(), deleted.clone()).await?);
            }
        }
        Ok(stopped)
    }

    async fn stopped_in(
        &self,
        survey: &Survey,
        applied: Vec<Document>,
        deleted: Vec<DocumentName>,
    ) -> Result<Vec<StoppedImage>, HttpError> {
        let placed = placed(survey);
        // This one first: it fetches what the documents need, and both should see the same tags.
        let after = self.admission.verdicts(placed.clone(), Assumption::Changed { applied, deleted }).await?;
        let unchanged = Assumption::Changed { applied: Vec::new(), deleted: Vec::new() };
        let before = self.admission.verdicts(placed.clone(), unchanged).await?;

        let mut stopped = Vec::new();
        for ((namespace, image), (before, after)) in placed.iter().zip(before.into_iter().zip(after)) {
            if before.refusal.is_none()
                && let Some(refusal) = after.refusal
                && let Some(usage) = survey.images.get(image)
            {
                stopped.push(StoppedImage { image: image.clone(), used_by: used_by(usage, Some(namespace)), refusal });
            }
        }
        Ok(stopped)
    }

    /// Stores an image for the platforms of all machines, and the manifests that its pods run: the tag may have moved or be gone.
    ///
    /// # Errors
    /// The first of the upstream.
    pub(crate) async fn store(&self, image: &ImageReference, digests: &BTreeSet<Digest>) -> Result<(), HttpError> {
        let rules = self.admission.image_rules().await?;
        let mut platforms = Vec::new();
        for cluster in self.clusters(None).await? {
            platforms.extend(self.platforms_of(&cluster).await?);
        }
        platforms.sort_by_cached_key(Platform::to_string);
        platforms.dedup();
        let Some(repository) = rules.repository_of(&image.registry, &image.repository) else { return Ok(()) };
        let mut result = Ok(());
        for reference in digests.iter().copied().map(Reference::Digest).chain(Reference::of(image)) {
            match self.fetcher.store_image(&repository, &reference, &platforms).await {
                Err(error) if error.is_temporary() => return Err(error.into()),
                stored => result = result.and(stored),
            }
        }
        Ok(result?)
    }
}

/// Each image with each namespace in which the webhook checks it, sorted by image.
fn placed(survey: &Survey) -> Arc<[Placed]> {
    let all = survey
        .images
        .iter()
        .flat_map(|(image, usage)| usage.pods.keys().map(|namespace| (namespace.clone(), image.clone())));
    all.filter(|(namespace, _)| survey.webhook.includes(namespace)).collect()
}

/// The policies that may have left the pods of an operator unpinned. A pod does not say who has created it.
fn unpinning(policies: &[Policy], usage: &Usage) -> Vec<String> {
    let lenient =
        policies.iter().filter(|it| !it.unpinned.is_empty() && usage.pods.keys().any(|name| it.selects(name)));
    let name = |policy: &Policy| {
        let accounts = Vec::from_iter(policy.unpinned.iter().map(|pattern| pattern.as_str()));
        format!("policy {}, unpinned for {}", policy.name, accounts.join(" and "))
    };
    lenient.map(name).collect()
}

/// Waits for a list. After the limit, it is still completed for the next request.
async fn within<T>(limit: Duration, listed: impl Future<Output = anyhow::Result<T>>) -> Result<T, HttpError> {
    let late = |_| Err(anyhow::anyhow!("the API server has not sent all lists within {limit:?}; try again"));
    tokio::time::timeout(limit, listed).await.unwrap_or_else(late).map_err(unknown)
}

fn unknown(error: anyhow::Error) -> HttpError {
    HttpError::unavailable(format!("cannot find out what runs in Kubernetes: {error:#}"))
}
