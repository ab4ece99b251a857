//! Joins what runs with what is known about it: where an image runs, and which images have a vulnerability or a package.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use flotilla_raft::{Registry, RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use utoipa::ToSchema;

use super::report::used_by;
use super::{REPORT_WITHIN, Running, unknown, within};
use crate::documents::access::Permission;
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;
use crate::http::error::{HttpError, blocking_http};
use crate::http::view::View;
use crate::inspection::{Inspection, Inspector, ReportMatch};
use crate::kubernetes::Age;
use crate::kubernetes::survey::{Survey, Usage};
use crate::reports::Question;
use crate::timestamp::rfc3339;

/// How long a page waits for the lists of Kubernetes.
const PAGE_WITHIN: Duration = Duration::from_secs(2);

/// How long a search may read reports, after it has begun. Commands give up after a minute.
const SEARCH_WITHIN: Duration = Duration::from_secs(45);

/// How many images are examined before other clients get a turn.
const ONE_TURN: usize = 50;

/// The most matches of one image, and the most users of one.
const MATCHES_MAX: usize = 20;
const USERS_MAX: usize = 20;

/// Which images that run have a vulnerability or a package.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub(crate) struct Exposure {
    /// The images for which a report says so.
    pub(crate) affected: Vec<ExposedImage>,
    /// Those without a complete report for a platform in use. They may be affected, too.
    pub(crate) unknown: Vec<ExposedImage>,
    /// Those that are unaffected according to reports that no signer vouches for.
    pub(crate) unverified: Vec<ExposedImage>,
    /// The number of all images. Pods that run different manifests under one name count separately.
    pub(crate) total: u64,
    /// The time of the oldest report by which an image is unaffected, in RFC 3339 format.
    pub(crate) oldest_report: Option<String>,
}

/// An image that runs, or that a workload names.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ExposedImage {
    /// Its name, as workloads write it.
    pub(crate) image: String,
    /// Null if neither a pod nor this registry knows it.
    #[schema(value_type = Option<String>)]
    pub(crate) digest: Option<Digest>,
    pub(crate) pods: u64,
    /// Its workloads and pods.
    pub(crate) used_by: Vec<String>,
    /// The first 20 packages that match.
    pub(crate) matches: Vec<ReportMatch>,
    /// Why there may be more; null if its reports are complete.
    pub(crate) gap: Option<String>,
}

/// What uses each manifest, or why that is not known. Empty for clients that may not know.
#[derive(Debug, Default)]
pub(crate) struct ImageUsers(Option<Result<HashMap<Digest, Vec<String>>, String>>);

impl ImageUsers {
    /// Adds what uses any of the manifests of an image to its inspection.
    pub(crate) fn add_to(&self, inspection: &mut Inspection, manifests: &[Digest]) {
        match &self.0 {
            Some(Ok(users)) => {
                let mut all = Vec::new();
                for user in manifests.iter().filter_map(|digest| users.get(digest)).flatten() {
                    all.extend((all.len() < USERS_MAX && !all.contains(user)).then(|| user.clone()));
                }
                inspection.used_by = Some(all);
            }
            Some(Err(reason)) => inspection.use_unknown = Some(reason.clone()),
            None => {}
        }
    }
}

impl Running {
    /// What uses each manifest, under any name, if the client may audit and there is a Kubernetes cluster.
    pub(crate) async fn users(&self, view: &View, is_urgent: bool) -> ImageUsers {
        let Some(kubernetes) = self.kubernetes.as_ref().filter(|_| view.client().may(Permission::Audit, None)) else {
            return ImageUsers(None);
        };
        let (limit, age) = if is_urgent { (PAGE_WITHIN, Age::Recent) } else { (5 * PAGE_WITHIN, Age::NewIfCheap) };
        let found = async {
            let (workloads, rules) =
                (within(limit, kubernetes.workloads(age)).await?, self.admission.image_rules().await?);
            let registry = self.consensus.registry().clone();
            blocking_http(move || {
                let mut users = HashMap::<Digest, Vec<String>>::new();
                for (_, one) in in_use(workloads.survey().map_err(unknown)?, &registry, &rules)? {
                    one.digest
                        .into_iter()
                        .for_each(|digest| users.entry(digest).or_default().extend(one.used_by.clone()));
                }
                Ok::<_, HttpError>(users)
            })
            .await
        };
        ImageUsers(Some(found.await.map_err(|error| error.message())))
    }

    /// Asks the reports of all images that run.
    ///
    /// # Errors
    /// Those of [`Running::survey`].
    pub(crate) async fn exposure(
        &self,
        inspector: &Inspector,
        view: &View,
        question: Question,
    ) -> Result<Exposure, HttpError> {
        let deadline = Instant::now() + SEARCH_WITHIN;
        let (survey, machines) = futures::try_join!(self.survey_within(REPORT_WITHIN), self.platforms())?;
        let (registry, rules) = (view.everything()?, self.admission.image_rules().await?);
        let mut images = blocking_http(move || in_use(&survey, &registry, &rules)).await?.into_iter();
        let (mut exposure, mut oldest_ms) = (Exposure { total: images.len() as u64, ..Exposure::default() }, None);
        while images.len() > 0 {
            let (some, question, machines) =
                (Vec::from_iter(images.by_ref().take(ONE_TURN)), question.clone(), machines.clone());
            let answers =
                inspector.examine(view, deadline.saturating_duration_since(Instant::now()), move |examiner| {
                    let answer = |(repository, image): (Option<RepositoryName>, ExposedImage)| {
                        (image.digest.map(|it| examiner.answer(repository.as_ref(), it, &question, &machines)), image)
                    };
                    Ok(Vec::from_iter(some.into_iter().map(answer)))
                });
            for (answer, image) in answers.await? {
                let Some(mut answer) = answer else {
                    let gap = Some("it is not stored here, and no pod reports its digest".to_owned());
                    exposure.unknown.push(ExposedImage { gap, ..image });
                    continue;
                };
                answer.matches.truncate(MATCHES_MAX);
                let image = ExposedImage { matches: answer.matches, gap: answer.unknown, ..image };
                if !image.matches.is_empty() {
                    exposure.affected.push(image);
                } else if image.gap.is_some() {
                    exposure.unknown.push(image);
                } else {
                    oldest_ms = oldest_ms.into_iter().chain(answer.reported_ms).min();
                    exposure.unverified.extend(answer.is_unverified.then_some(image));
                }
            }
        }
        Ok(Exposure { oldest_report: oldest_ms.map(rfc3339), ..exposure })
    }
}

/// Each manifest that pods run, and the one that a new pod would get, for each name. Blocks.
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
        if let (None, Some(repository), Some(tag)) = (named, &repository, image.and_then(|image| image.tag)) {
            named = registry.tag(repository, &tag)?.map(|record| record.digest);
        }
        let waiting =
            usage.pods.values().sum::<u64>().saturating_sub(usage.digests.iter().map(|it| usage.pods_with(*it)).sum());
        let mut digests = BTreeSet::from_iter(usage.digests.iter().copied().map(Some));
        if digests.is_empty() || (named.is_some() && (waiting > 0 || !usage.workloads.is_empty())) {
            digests.insert(named);
        }
        for digest in &digests {
            let pods = digest.map_or(0, |it| usage.pods_with(it)) + if *digest == named { waiting } else { 0 };
            let used_by = if digests.len() == 1 { used_by(usage, None) } else { some_users(usage, *digest, pods) };
            let image =
                ExposedImage { image: text.clone(), digest: *digest, pods, used_by, matches: Vec::new(), gap: None };
            all.push((repository.clone(), image));
        }
    }
    Ok(all)
}

/// The users of one of several manifests that go by the same name.
fn some_users(usage: &Usage, digest: Option<Digest>, pods: u64) -> Vec<String> {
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
        let (total, images) = (self.total, if self.total == 1 { "image" } else { "images" });
        let (report, gap) = match question {
            Question::Vulnerability(_) => ("scan", "no complete scan"),
            Question::Package(..) => ("SBOM", "no complete list of packages"),
        };
        let has = |count: usize| if count == 1 { "has" } else { "have" };
        let (affected, unknown, unverified) = (self.affected.len(), self.unknown.len(), self.unverified.len());
        let mut lines = vec![match (affected, unknown) {
            (0, _) if unknown as u64 == total => format!("Nothing is known about {question}."),
            (0, 1..) => format!("No report names {question}."),
            _ => format!("{affected} of {total} {images} {} {question}.", has(affected)),
        }];
        lines.push(match unknown {
            0 => format!("All others have a{} {report}.", if report == "SBOM" { "n" } else { "" }),
            _ => format!("{unknown} of {total} {images} {} {gap}, and may be affected.", has(unknown)),
        });
        lines.extend(
            (unverified > 0).then(|| format!("For {unverified} of the unaffected, no signer vouches for the report.")),
        );
        let oldest = self.oldest_report.as_ref().filter(|_| matches!(question, Question::Vulnerability(_)));
        lines.extend(oldest.map(|time| {
            format!("The oldest scan that does not list it is from {time:.10}, and misses what was published later.")
        }));
        lines
    }
}
