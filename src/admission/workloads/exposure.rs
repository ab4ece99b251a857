//! Joins what runs with what is known about it: where an image runs, and which images have a vulnerability or a package.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{Registry, ReportedImage, RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::clusters::Surveyed;
use super::summary::used_by;
use super::{LISTED_MAX, REPORT_WITHIN, RunningWorkloads, unknown, within};
use crate::documents::access::Permission;
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;
use crate::documents::teams::Teams;
use crate::http::error::{HttpError, blocking_http};
use crate::kubernetes::Age;
use crate::kubernetes::survey::{Survey, Usage};
use crate::registry::view::View;
use crate::trust::inspection::{Inspection, Inspector, ReadTimeouts, ReportMatch};
use crate::trust::scans::Question;
use crate::values::timestamp::rfc3339;

/// How long a page waits for the lists of Kubernetes.
const PAGE_WITHIN: Duration = Duration::from_secs(2);

/// How long a search may read reports, after it has begun. Commands give up after a minute.
const SEARCH_WITHIN: Duration = Duration::from_secs(45);

/// How many images are examined before other clients get a turn.
const BATCH_MAX: usize = 50;

/// The most matches of one image, and the most users of one.
const MATCHES_MAX: usize = 20;
const USERS_MAX: usize = 20;

/// Which images that run have a vulnerability or a package.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Exposure {
    /// The images for which a report says so.
    pub(crate) affected: Vec<ExposedImage>,
    /// Those without a complete report for a platform in use. They may be affected, too.
    pub(crate) unknown: Vec<ExposedImage>,
    /// Those that are unaffected according to reports that no signer vouches for.
    pub(crate) unverified: Vec<ExposedImage>,
    /// The number of all images. Pods that run different manifests under one name count separately.
    pub(crate) total: u64,
    /// The time of the oldest report by which an image is unaffected, or of its database if that is known, in RFC 3339 format.
    pub(crate) oldest_report: Option<String>,
    /// How many images are unaffected according to a report that does not say when it was made.
    #[serde(default)]
    pub(crate) undated: u64,
    /// How many images are unaffected according to a scan that does not say how old its database is.
    #[serde(default)]
    pub(crate) unknown_databases: u64,
    /// The clusters that were not searched, or do not report.
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
}

/// An image that runs, or that a workload names.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ExposedImage {
    /// Its name, as workloads write it.
    pub(crate) image: String,
    /// Null if neither a pod nor this registry knows it.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) digest: Option<Digest>,
    pub(crate) pods: u64,
    /// Its workloads and pods.
    pub(crate) used_by: Vec<String>,
    /// The namespaces that use it, if it runs in the cluster that this registry is connected to.
    #[serde(skip)]
    namespaces: Vec<String>,
    /// The first 20 packages that match.
    pub(crate) matches: Vec<ReportMatch>,
    /// Why there may be more; null if its reports are complete.
    pub(crate) gap: Option<String>,
}

/// The images that run, or that workloads name.
#[derive(Debug, Default)]
pub(crate) struct ImagesInUse {
    /// Each with its repository in this registry, and without matches. Each cluster has its own entries.
    pub(crate) images: Vec<(Option<RepositoryName>, ExposedImage)>,
    /// Why there may be more.
    pub(crate) warnings: Vec<String>,
}

/// What uses each manifest. Empty for clients that may not know.
#[derive(Debug, Default)]
pub(crate) struct ImageUsers {
    /// `None` if no cluster could be asked.
    users: Option<HashMap<Digest, Vec<String>>>,
    /// The namespaces that use each manifest in the cluster that this registry is connected to.
    namespaces: HashMap<Digest, Vec<String>>,
    /// Why there may be more.
    pub(crate) failure: Option<String>,
}

impl ImageUsers {
    /// What uses any of the manifests of an image.
    pub(crate) fn of(&self, manifests: &[Digest]) -> Vec<String> {
        let mut all = Vec::new();
        for user in manifests.iter().filter_map(|digest| self.users.as_ref()?.get(digest)).flatten() {
            if all.len() < USERS_MAX && !all.contains(user) {
                all.push(user.clone());
            }
        }
        all
    }

    /// The namespaces that use any of the manifests of an image, in the cluster that this registry is connected to.
    pub(crate) fn namespaces(&self, manifests: &[Digest]) -> Vec<String> {
        let all = manifests.iter().filter_map(|digest| self.namespaces.get(digest)).flatten();
        BTreeSet::from_iter(all).into_iter().cloned().collect()
    }

    /// Adds the users of an image to its inspection.
    pub(crate) fn add_to(&self, inspection: &mut Inspection, manifests: &[Digest]) {
        let users = self.of(manifests);
        if users.is_empty() && self.failure.is_some() {
            inspection.use_unknown.clone_from(&self.failure);
        } else {
            inspection.used_by = self.users.as_ref().map(|_| users);
        }
    }
}

impl RunningWorkloads {
    /// What uses the manifests of a repository, if the client may audit or owns it. In other clusters, only names that end like its own count,
    /// because all reports together are too large to look up for each page.
    pub(crate) async fn users(&self, view: &View, repository: &RepositoryName, is_urgent: bool) -> ImageUsers {
        if view.client().confined_to(Permission::Audit).is_some_and(|teams| !teams.paths().contains(repository)) {
            return ImageUsers::default();
        }
        let end = repository.as_str().rsplit('/').next().unwrap_or_default().to_owned();
        self.users_among(view, is_urgent, move |entry| entry.image.contains(&end)).await
    }

    /// What uses these manifests, under any name if the client may audit, and otherwise under the names of its teams.
    pub(crate) async fn users_of(&self, view: &View, digests: BTreeSet<Digest>) -> ImageUsers {
        let digests = Arc::new(digests);
        self.users_among(view, false, move |entry| entry.digest.is_none_or(|digest| digests.contains(&digest))).await
    }

    async fn users_among(
        &self,
        view: &View,
        is_urgent: bool,
        is_wanted: impl Fn(&ReportedImage) -> bool + Clone + Send + 'static,
    ) -> ImageUsers {
        let mut found = ImageUsers::default();
        let teams = view.client().confined_to(Permission::Audit);
        let paths = teams.as_ref().map(Teams::paths);
        if teams.is_some_and(|teams| teams.is_empty()) {
            return found;
        }
        let (limit, age) = if is_urgent { (PAGE_WITHIN, Age::Recent) } else { (5 * PAGE_WITHIN, Age::NewIfCheap) };
        for cluster in self.clusters(None).await.unwrap_or_default() {
            match self.images_of(&cluster, limit, age, is_wanted.clone()).await {
                Ok(images) => {
                    let users = found.users.get_or_insert_default();
                    for (repository, image) in images {
                        if paths.as_ref().is_some_and(|paths| !repository.is_some_and(|name| paths.contains(&name))) {
                            continue;
                        }
                        let Some(digest) = image.digest else { continue };
                        users.entry(digest).or_default().extend(image.used_by);
                        found.namespaces.entry(digest).or_default().extend(image.namespaces);
                    }
                    found.failure = found.failure.or(cluster.silence_within(paths.as_ref()));
                }
                Err(error) => found.failure = Some(error.message()),
            }
        }
        found
    }

    /// The images in use in a cluster. `limit` and `age` are for the API server, and `is_wanted` is for a report.
    async fn images_of(
        &self,
        cluster: &Surveyed,
        limit: Duration,
        age: Age,
        is_wanted: impl Fn(&ReportedImage) -> bool + Send + 'static,
    ) -> Result<Vec<(Option<RepositoryName>, ExposedImage)>, HttpError> {
        let registry = self.consensus.registry().clone();
        let rules = self.admission.image_rules().await?;
        let images = move |survey: &Survey| Ok::<_, HttpError>(in_use(survey, &registry, &rules)?);
        if let Surveyed::Reporting(reporter) = cluster {
            let survey = self.report_of(reporter, is_wanted).await?;
            return blocking_http(move || images(&survey)).await;
        }
        let workloads = within(limit, self.kubernetes()?.workloads(age)).await?;
        blocking_http(move || images(workloads.survey().map_err(unknown)?)).await
    }

    /// The images in use in all clusters, as far as a page can wait for them; `None` if no cluster is set up.
    ///
    /// # Errors
    /// 403 without the permission `audit`.
    pub(crate) async fn images_in_use(&self, view: &View) -> Result<Option<ImagesInUse>, HttpError> {
        view.everything()?;
        if !self.is_connected() && self.config.kubeconfig.is_none() && self.reporters.all().await?.is_empty() {
            return Ok(None);
        }
        let mut found = ImagesInUse::default();
        let clusters = self.clusters(None).await.unwrap_or_else(|error| {
            found.warnings.push(error.message());
            Vec::new()
        });
        for cluster in clusters {
            if found.images.len() >= LISTED_MAX {
                found.warnings.push("there are too many images to include all clusters".to_owned());
                break;
            }
            found.warnings.extend(cluster.silence());
            match self.images_of(&cluster, PAGE_WITHIN, Age::Recent, |_| true).await {
                Ok(images) => found.images.extend(images),
                Err(error) => found.warnings.push(error.message()),
            }
        }
        Ok(Some(found))
    }

    /// Asks the reports of all images that run, or `only` of those in one cluster.
    pub(crate) async fn exposure(
        &self,
        inspector: &Inspector,
        view: &View,
        question: Question,
        only: Option<&str>,
    ) -> Result<Exposure, HttpError> {
        let mut exposure = Exposure::default();
        let deadline = Instant::now() + SEARCH_WITHIN;
        for cluster in self.clusters(only).await? {
            let is_full = exposure.affected.len() + exposure.unknown.len() + exposure.unverified.len() >= LISTED_MAX;
            if let Surveyed::Reporting(reporter) = &cluster
                && (is_full || Instant::now() >= deadline)
            {
                exposure
                    .warnings
                    .push(format!("the cluster {0} was not searched: add --cluster {0}", reporter.name.name()));
                continue;
            }
            exposure.warnings.extend(cluster.silence());
            self.add_exposure(&mut exposure, &cluster, inspector, view, &question, deadline).await?;
        }
        Ok(exposure)
    }

    async fn add_exposure(
        &self,
        exposure: &mut Exposure,
        cluster: &Surveyed,
        inspector: &Inspector,
        view: &View,
        question: &Question,
        deadline: Instant,
    ) -> Result<(), HttpError> {
        let (survey, machines) =
            futures::try_join!(self.survey_of(cluster, REPORT_WITHIN), self.platforms_of(cluster))?;
        let registry = view.everything()?;
        let rules = self.admission.image_rules().await?;
        let mut images = blocking_http(move || in_use(&survey, &registry, &rules)).await?.into_iter();
        exposure.total += images.len() as u64;
        while images.len() > 0 {
            let batch = Vec::from_iter(images.by_ref().take(BATCH_MAX));
            let question = question.clone();
            let machines = machines.clone();
            let left = deadline.saturating_duration_since(Instant::now());
            let timeouts = ReadTimeouts { all: left, older: left.saturating_sub(SEARCH_WITHIN / 2) };
            let answers = inspector.examine(view, timeouts, move |examiner| {
                let answer = |(repository, image): (Option<RepositoryName>, ExposedImage)| {
                    (image.digest.map(|it| examiner.answer(repository.as_ref(), it, &question, &machines)), image)
                };
                Ok(Vec::from_iter(batch.into_iter().map(answer)))
            });
            for (answer, image) in answers.await? {
                let Some(mut answer) = answer else {
                    let gap = Some("it is not stored here, and no pod reports its digest".to_owned());
                    exposure.unknown.push(ExposedImage { gap, ..image });
                    continue;
                };
                answer.matches.sort_by_key(|found| (found.signers.is_empty(), found.severity));
                answer.matches.truncate(MATCHES_MAX);
                let image = ExposedImage { matches: answer.matches, gap: answer.unknown, ..image };
                if !image.matches.is_empty() {
                    exposure.affected.push(image);
                } else if image.gap.is_some() {
                    exposure.unknown.push(image);
                } else {
                    exposure.oldest_report =
                        exposure.oldest_report.take().into_iter().chain(answer.reported_ms.map(rfc3339)).min();
                    exposure.unknown_databases += u64::from(answer.has_unknown_database);
                    exposure.undated += u64::from(answer.is_undated);
                    if answer.is_unverified {
                        exposure.unverified.push(image);
                    }
                }
            }
        }
        Ok(())
    }
}

/// Each manifest that pods run, and the one that a new pod would get, for each name. Does blocking I/O.
fn in_use(
    survey: &Survey,
    registry: &Registry,
    rules: &ImageRules,
) -> Result<Vec<(Option<RepositoryName>, ExposedImage)>, StorageError> {
    let mut all = Vec::new();
    for (text, usage) in survey.images.iter().chain(&survey.debuggers) {
        let image = ImageReference::parse(text).ok();
        let repository = image.as_ref().and_then(|image| rules.repository_of(&image.registry, &image.repository));
        let mut named = image.as_ref().and_then(|image| image.digest);
        // While this registry has no name, any host may be this registry.
        let likely = match (&repository, &image) {
            (None, Some(image)) if usage.digests.is_empty() && rules.names.is_empty() => Some(image.repository.clone()),
            _ => repository.clone(),
        };
        if let (None, Some(repository), Some(tag)) = (named, &likely, image.and_then(|image| image.tag)) {
            named = registry.tag(repository, &tag)?.map(|record| record.digest);
        }

        let all_pods: u64 = usage.pods.values().sum();
        let running: u64 = usage.digests.iter().map(|digest| usage.pods_with(*digest)).sum();
        let waiting = all_pods.saturating_sub(running);
        let may_start_pods = waiting > 0 || !usage.workloads.is_empty() || usage.cluster.is_some();
        let mut digests = BTreeSet::from_iter(usage.digests.iter().copied().map(Some));
        if digests.is_empty() || (named.is_some() && may_start_pods) {
            digests.insert(named);
        }
        for digest in &digests {
            let pods = digest.map_or(0, |it| usage.pods_with(it)) + if *digest == named { waiting } else { 0 };
            let used_by = if digests.len() == 1 { used_by(usage, None) } else { some_users(usage, *digest, pods) };
            let namespaces = match digest {
                _ if usage.cluster.is_some() => Vec::new(),
                Some(running) if *digest != named => usage.namespaces_with(*running),
                _ => usage.pods.keys().cloned().collect(),
            };
            let image = ExposedImage {
                image: text.clone(),
                digest: *digest,
                pods,
                used_by,
                namespaces,
                matches: Vec::new(),
                gap: None,
            };
            all.push((repository.clone(), image));
        }
    }
    Ok(all)
}

/// The users of one of several manifests that go by the same name.
fn some_users(usage: &Usage, digest: Option<Digest>, pods: u64) -> Vec<String> {
    if usage.cluster.is_some() {
        let places = usage.reported_places(|_, runs| runs == digest);
        let later = || used_by(usage, None).iter().map(|place| format!("new pods of {place}")).collect();
        return if places.is_empty() { later() } else { places.into_iter().take(USERS_MAX).collect() };
    }
    let names = usage.pod_names(|runs| runs == digest);
    if names.is_empty() {
        let workloads = usage.workloads.iter().take(USERS_MAX).map(|name| format!("new pods of {name}"));
        return workloads.chain((pods > 0).then(|| format!("{pods} starting pods"))).collect();
    }
    let more = pods.saturating_sub(names.len() as u64);
    names.into_iter().map(|name| format!("Pod {name}")).chain((more > 0).then(|| format!("{more} more pods"))).collect()
}

impl Exposure {
    /// What the search has found, and what it could not tell. `question` is what was asked.
    pub(crate) fn summary(&self, question: &Question) -> Vec<String> {
        let total = self.total;
        let images = if self.total == 1 { "image" } else { "images" };
        let (report, gap) = match question {
            Question::Vulnerability(_) | Question::Severity(_) => ("scan", "no complete scan"),
            Question::Package(..) => ("SBOM", "no complete list of packages"),
        };
        let has = |count: usize| if count == 1 { "has" } else { "have" };
        let affected = self.affected.len();
        let unknown = self.unknown.len();
        let unverified = self.unverified.len();
        let mut lines = vec![match (affected, unknown) {
            (0, _) if unknown as u64 == total => format!("Nothing is known about {question}."),
            (0, 1..) => format!("No report names {question}."),
            _ => format!("{affected} of {total} {images} {} {question}.", has(affected)),
        }];
        lines.push(match unknown {
            0 => format!("All others have a{} {report}.", if report == "SBOM" { "n" } else { "" }),
            _ => format!("{unknown} of {total} {images} {} {gap}, and may be affected.", has(unknown)),
        });
        if unverified > 0 {
            lines.push(format!("For {unverified} of the unaffected, no signer vouches for the report."));
        }
        let is_about_scans = !matches!(question, Question::Package(..));
        if is_about_scans && let Some(time) = &self.oldest_report {
            lines.push(format!(
                "The oldest scan that does not list it is from {time:.10}, and misses what was published later."
            ));
        }
        if is_about_scans && self.unknown_databases > 0 {
            lines.push(format!(
                "For {} of the unaffected, the database may be older than the scan.",
                self.unknown_databases
            ));
        }
        if is_about_scans && self.undated > 0 {
            lines.push(format!("For {} of the unaffected, the scan does not say how old it is.", self.undated));
        }
        lines.extend(self.warnings.iter().map(|warning| format!("Note that {warning}.")));
        lines
    }
}
