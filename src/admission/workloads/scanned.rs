//! How the images in use stand with the scanner, and with a policy that is about to be applied.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::WholeState as _;
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::clusters::Surveyed;
use super::{LISTED_MAX, PREVIEW_WITHIN, RunningWorkloads, placed, within};
use crate::admission::basis::DecisionBasis;
use crate::admission::decide::scans::{ImageScans, ScanCheck};
use crate::admission::decide::{Facts as _, Subject, covers, exceptions_for, known};
use crate::admission::lookups::Lookups;
use crate::admission::state::AsOf;
use crate::documents::policy::{CompiledVerb, Policy, rule_in_words};
use crate::documents::scan_limit::ScanLimit;
use crate::http::error::{HttpError, blocking_http};
use crate::kubernetes::survey::{Survey, WebhookReach};
use crate::trust::scanning::summary::ScanResult;
use crate::values::text::first_of;

/// How long the summaries of one cluster may be read.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// How many images a warning names.
const NAMED_MAX: usize = 5;

/// The scans of the images in use.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RunningScans {
    /// One entry for each name and manifest in each cluster.
    pub(crate) images: Vec<RunningScan>,
    /// Why there may be more.
    pub(crate) warnings: Vec<String>,
}

/// The scans of an image that runs, or that a workload names.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RunningScan {
    /// Its name, with its digest if that is known.
    pub(crate) image: String,
    /// Why it may have more findings; null if each platform has a complete and recent scan.
    pub(crate) gap: Option<String>,
    /// Whether the scanner cannot get it.
    pub(crate) is_unreachable: bool,
    /// Whether it has a critical finding that no exception accepts.
    pub(crate) is_critical: bool,
    /// Those of them that its first scan did not have. An image that has lost its complete scan also has the reason here, such
    /// as `end-of-life`.
    pub(crate) new_findings: BTreeSet<String>,
    /// When the oldest scan of its platforms was made, in milliseconds since the Unix epoch.
    #[serde(skip)]
    pub(crate) scanned_ms: Option<u64>,
}

impl RunningWorkloads {
    /// Calls `read` on a blocking thread with what runs in a cluster. `limit` is for the API server.
    async fn with_survey<T: Send + 'static>(
        &self,
        cluster: &Surveyed,
        limit: Duration,
        read: impl FnOnce(&AsOf<'_>, &Survey) -> Result<T, StorageError> + Send + 'static,
    ) -> Result<T, HttpError> {
        let survey = self.survey_of(cluster, limit).await?;
        let admission = self.admission.clone();
        let lookups = Lookups::within(&admission, READ_TIMEOUT).offline();
        blocking_http(move || {
            let DecisionBasis { revision, documents, .. } = admission.decidable()?;
            let facts = AsOf::new(admission.consensus.registry().clone(), documents, revision, &lookups);
            Ok::<_, HttpError>(read(&facts, &survey)?)
        })
        .await
    }

    /// The scans of the images in all clusters. `limit` is for the API server.
    pub(crate) async fn scans(&self, limit: Duration) -> RunningScans {
        let mut found = RunningScans::default();
        let now_ms = self.consensus.now_ms();
        for cluster in self.clusters(None).await.unwrap_or_default() {
            if found.images.len() >= LISTED_MAX {
                found.warnings.push("there are too many images to include all clusters".to_owned());
                break;
            }
            // These warnings become a problem, which a restart alone must not cause.
            if let Surveyed::Reporting(reporter) = &cluster {
                found.warnings.extend(reporter.silence());
            }
            match self.with_survey(&cluster, limit, move |facts, survey| scans_in(facts, survey, now_ms)).await {
                Ok(images) => found.images.extend(images),
                Err(error) => found.warnings.push(error.message()),
            }
        }
        found
    }

    /// Warns of policies that are about nothing that runs, or that require scans of tags that can move.
    pub(crate) async fn policy_warnings(&self, policies: Arc<[Policy]>) -> Result<Vec<String>, HttpError> {
        let mut reaches = vec![PolicyReach::default(); policies.len()];
        for cluster in self.clusters(None).await? {
            let policies = policies.clone();
            let read = move |facts: &AsOf<'_>, survey: &Survey| {
                for (reach, policy) in reaches.iter_mut().zip(policies.iter()) {
                    reach.add(facts, survey, policy)?;
                }
                Ok(reaches)
            };
            reaches = self.with_survey(&cluster, PREVIEW_WITHIN, read).await?;
        }
        let mut warnings = Vec::new();
        for (reach, policy) in reaches.iter().zip(policies.iter()) {
            warnings.extend(reach.warnings(policy).iter().map(|warning| format!("policy/{}: {warning}", policy.name)));
        }
        Ok(warnings)
    }

    /// Which pods of this node's own Kubernetes cluster the webhooks see.
    pub(crate) async fn webhook_reach(&self) -> WebhookReach {
        let Some(kubernetes) = &self.kubernetes else { return WebhookReach::Unknown };
        within(PREVIEW_WITHIN / 5, kubernetes.webhook()).await.unwrap_or_default()
    }
}

fn scans_in(facts: &AsOf<'_>, survey: &Survey, now_ms: u64) -> Result<Vec<RunningScan>, StorageError> {
    let mut images = Vec::new();
    for (text, usage) in survey.images.iter().chain(&survey.debuggers) {
        if usage.digests.is_empty() {
            images.push(scan_of(facts, text.clone(), &Vec::from_iter(usage.pods.keys().cloned()), now_ms)?);
        }
        let name = text.split('@').next().unwrap_or_default();
        for digest in &usage.digests {
            images.push(scan_of(facts, format!("{name}@{digest}"), &usage.namespaces_with(*digest), now_ms)?);
        }
    }
    Ok(images)
}

fn scan_of(facts: &AsOf<'_>, image: String, namespaces: &[String], now_ms: u64) -> Result<RunningScan, StorageError> {
    let mut found = RunningScan { image, ..RunningScan::default() };
    let settings = &facts.rules().scanning;
    for namespace in namespaces {
        let Ok(image) = known(facts, &Subject::pod(namespace, &found.image, now_ms), &found.image, true)? else {
            return Ok(RunningScan { gap: Some("its name is not valid".to_owned()), is_unreachable: true, ..found });
        };
        let platforms = match facts.scans(&image)? {
            ImageScans::Platforms(platforms) => platforms,
            ImageScans::Unreachable(reason) => {
                return Ok(RunningScan { gap: Some(reason), is_unreachable: true, ..found });
            }
            ImageScans::Unread(reason) => return Ok(RunningScan { gap: Some(reason), ..found }),
        };
        let policies = facts.documents.policies.iter().filter(|policy| policy.selects(namespace));
        let exceptions = policies.flat_map(|policy| policy.rules.iter()).flat_map(|rule| exceptions_for(rule, &image));
        let check = ScanCheck { limit: ScanLimit::default(), exceptions: exceptions.collect(), settings, now_ms };
        for (_, result) in platforms {
            match result {
                Some(result) => found.add(&result, &check),
                None => found.gap = Some("it has not been scanned yet".to_owned()),
            }
        }
        if facts.block(&image)?.is_some() {
            // Not even the scanner can pull it.
            found.scanned_ms = None;
        }
    }
    Ok(found)
}

impl RunningScan {
    fn add(&mut self, result: &ScanResult, check: &ScanCheck<'_>) {
        let scan = result.best.scan;
        self.gap = self.gap.take().or_else(|| result.gap(check.settings, check.now_ms));
        self.scanned_ms = Some(self.scanned_ms.unwrap_or(u64::MAX).min(result.checked().scanned_ms));
        if let Some((flaw, _)) = result.later_flaw()
            && !check.accepts([flaw])
        {
            self.new_findings.insert(flaw.to_owned());
        }
        for finding in &result.best.findings {
            if let Some(since_ms) = finding.exceeds_since_ms(&check.limit)
                && !check.accepts(finding.ids())
            {
                self.is_critical = true;
                if since_ms > scan.first_scanned_ms {
                    self.new_findings.insert(finding.id.clone());
                }
            }
        }
    }
}

/// What a policy has to do with the images in use.
#[derive(Clone, Default)]
struct PolicyReach {
    /// The namespaces that the webhooks see, and that have workloads.
    namespaces: BTreeSet<String>,
    /// The numbers of the rules that are about an image in use.
    rules: BTreeSet<usize>,
    /// The images that need a scan, and that workloads name by a tag that can move.
    movable: BTreeSet<String>,
}

impl PolicyReach {
    fn add(&mut self, facts: &AsOf<'_>, survey: &Survey, policy: &Policy) -> Result<(), StorageError> {
        for (namespace, text) in placed(survey).iter() {
            self.namespaces.insert(namespace.clone());
            if !policy.selects(namespace) {
                continue;
            }
            let Ok(image) = known(facts, &Subject::pod(namespace, text, 0), text, true)? else { continue };
            let tag = image.repository.as_ref().zip(image.reference.tag.as_ref());
            let can_move = image.reference.digest.is_none()
                && tag.is_some_and(|(repository, tag)| !facts.rules().is_immutable(repository, tag));
            for (number, rule) in policy.rules.iter().enumerate().filter(|(_, rule)| covers(rule, &image)) {
                self.rules.insert(number);
                if can_move && image.scan_check(rule, facts.rules()).is_some() {
                    self.movable.insert(text.clone());
                }
            }
        }
        Ok(())
    }

    fn warnings(&self, policy: &Policy) -> Vec<String> {
        if self.namespaces.is_empty() {
            return Vec::new();
        }
        if !self.namespaces.iter().any(|namespace| policy.selects(namespace)) {
            return vec![format!(
                "it applies to no workload yet, because `namespaces` matches none of the checked namespaces with workloads: {}",
                first_of(&Vec::from_iter(&self.namespaces), NAMED_MAX)
            )];
        }
        let mut warnings = Vec::new();
        for (number, rule) in policy.rules.iter().enumerate() {
            // A denial that matches nothing has done its job.
            if matches!(rule.verb, CompiledVerb::Require { .. })
                && !self.rules.contains(&number)
                && warnings.len() < NAMED_MAX
            {
                warnings.push(format!(
                    "{} matches no image in use; `flotilla running` lists them",
                    rule_in_words(&rule.name)
                ));
            }
        }
        if !self.movable.is_empty() {
            warnings.push(format!(
                "workloads name tags that are not pinned: {}. If such a tag moves, new pods get an image that may be denied. \
                 Name digests, or set `pin: templates` and deploy again",
                first_of(&Vec::from_iter(&self.movable), NAMED_MAX)
            ));
        }
        warnings
    }
}
