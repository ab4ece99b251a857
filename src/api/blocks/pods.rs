//! What a block means for Kubernetes: what uses the image, and which new pods it would not stop.

use std::collections::BTreeSet;

use flotilla_storage::Digest;

use super::plan::BlockPlan;
use crate::admission::preview::{Assumption, Placed};
use crate::admission::workloads::used_by;
use crate::documents::block::BlockTarget;
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;
use crate::documents::parse_stored;
use crate::http::error::HttpError;
use crate::kubernetes::survey::{Survey, Usage, WebhookReach};
use crate::node::Node;
use crate::node::scanning::enforcement::NoWebhook;

/// The most pods that a plan names.
const PODS_MAX: usize = 100;

/// What is known about the Kubernetes cluster.
pub(super) enum KubernetesState {
    /// This node knows none, or was told not to ask.
    Unknown,
    Failed(String),
    Listed(Survey),
}

impl KubernetesState {
    pub(super) async fn of(node: &Node) -> Self {
        if !node.workloads.is_connected() {
            return Self::Unknown;
        }
        node.workloads.survey().await.map_or_else(|error| Self::Failed(error.message()), Self::Listed)
    }

    fn images(&self) -> impl Iterator<Item = (&String, &Usage)> {
        let survey = if let Self::Listed(survey) = self { Some(survey) } else { None };
        survey.into_iter().flat_map(|survey| survey.images.iter().chain(&survey.debuggers))
    }

    /// What uses a tag, under any name of its repository, with or without a digest.
    pub(super) fn with_tag(&self, image: &ImageReference, is_same: impl Fn(&ImageReference) -> bool) -> Vec<&Usage> {
        let names_tag = |other: ImageReference| other.tag == image.tag && is_same(&other);
        self.images()
            .filter(|(text, _)| ImageReference::parse(text).is_ok_and(names_tag))
            .map(|(_, usage)| usage)
            .collect()
    }
}

impl BlockPlan {
    /// Adds what uses the image, and what the block cannot stop.
    pub(super) async fn add_pods(
        &mut self,
        node: &Node,
        cluster: &KubernetesState,
        target: &BlockTarget,
        rules: &ImageRules,
    ) {
        let users: Vec<_> =
            cluster.images().filter(|(text, usage)| self.concerns(text, usage, target, rules)).collect();
        self.used_by = users.iter().flat_map(|(_, usage)| used_by(usage, None)).collect();
        // A pod that has not pulled its image yet may get the blocked one.
        let is_stopped = |digest: Option<Digest>| digest.is_none_or(|digest| self.stops(&digest));
        self.pods = users.iter().flat_map(|(_, usage)| usage.pod_names(is_stopped)).take(PODS_MAX).collect();
        self.pods_not_stopped = unchecked(node, cluster, &users).or(self.pods_not_stopped.take());
        if matches!(cluster, KubernetesState::Unknown) && self.pods_not_stopped.is_none() {
            self.pods_not_stopped = NoWebhook::find(node).await.map(|lack| lack.reason().to_owned());
        }
        let KubernetesState::Listed(survey) = cluster else { return };
        if node.config.admission.listen.is_none() {
            return;
        }
        let by_tag = users.into_iter().filter(|(text, _)| !text.contains('@'));
        let owners: BTreeSet<&str> =
            by_tag.clone().flat_map(|(_, usage)| &usage.operators).map(String::as_str).collect();
        if !owners.is_empty() {
            self.warnings.push(format!(
                "once the tag names a fix, new pods of {} get its digest. An operator that compares images may then keep \
                 replacing its pods: give the fix another tag",
                Vec::from_iter(owners).join(", ")
            ));
        }
        let placed =
            by_tag.flat_map(|(text, usage)| usage.pods.keys().map(|namespace| (namespace.clone(), text.clone())));
        self.check_new_pods(node, placed.filter(|(namespace, _)| survey.webhook.includes(namespace)).collect()).await;
    }

    /// Adds where other clusters use the image. Their reports never decide what is blocked: a reporter has no such permission.
    pub(super) async fn add_other_clusters(
        &mut self,
        node: &Node,
        target: &BlockTarget,
        rules: &ImageRules,
    ) -> Result<(), HttpError> {
        for reporter in node.maintenance.reporters().all().await? {
            let survey = node.workloads.report_of(&reporter, |_| true).await?;
            let users = survey.images.iter().filter(|(text, usage)| self.concerns(text, usage, target, rules));
            let places = BTreeSet::from_iter(users.flat_map(|(_, usage)| used_by(usage, None)));
            self.used_by.extend(places.into_iter().take(PODS_MAX));
            self.warnings.extend(reporter.doubt());
        }
        Ok(())
    }

    /// Asks admission about pods like those that use the image. One that keeps its tag could start the copy on its machine.
    async fn check_new_pods(&mut self, node: &Node, placed: Vec<Placed>) {
        if placed.is_empty() {
            return;
        }
        let verdicts = async {
            let applied = parse_stored(&self.block("planned").text()).map_err(|invalid| invalid.to_string())?;
            let assumption = Assumption::Changed { applied, deleted: Vec::new() };
            node.admission.verdicts(placed.as_slice().into(), assumption).await.map_err(|error| error.message())
        };
        let verdicts = match verdicts.await {
            Ok(verdicts) => verdicts,
            Err(reason) => {
                self.pods_not_stopped.get_or_insert(format!("admission cannot decide: {reason}"));
                return;
            }
        };
        let admitted =
            placed.iter().zip(verdicts).filter(|(_, verdict)| verdict.refusal.is_none() && !verdict.is_pinned);
        let names: BTreeSet<&str> = admitted.map(|((_, image), _)| image.as_str()).collect();
        if !names.is_empty() {
            self.add_incomplete(format!(
                "pods run it as {}, and new ones would be admitted under that name. Block it as NAME:TAG@DIGEST as well",
                Vec::from_iter(names).join(" and ")
            ));
        }
    }

    /// Lists the pods that name the tag with a digest that is not a known version of it. Anybody can write any digest after a tag,
    /// and must not get an image blocked that way.
    pub(super) fn add_written_digests(&mut self, users: &[&Usage]) {
        let is_known =
            |digest: &Digest| self.stops(digest) || self.versions.iter().any(|version| version.digest == *digest);
        let unknown = users.iter().flat_map(|usage| usage.digests.iter().map(move |digest| (usage, *digest)));
        let lines = unknown.filter(|(_, digest)| !is_known(digest)).filter_map(|(usage, digest)| {
            let pod = usage.pod_names(|runs| runs == Some(digest)).into_iter().next()?;
            Some(format!("the pod {pod} names this tag with {digest}, which is not blocked. If it is bad, block it by that digest"))
        });
        let lines: Vec<String> = lines.take(PODS_MAX).collect();
        self.warnings.extend(lines);
    }

    fn stops(&self, digest: &Digest) -> bool {
        self.digests.contains(digest) || self.places.iter().any(|place| place.digest == *digest)
    }

    /// Whether pods with this name of an image run the blocked manifests, or would.
    fn concerns(&self, text: &str, usage: &Usage, target: &BlockTarget, rules: &ImageRules) -> bool {
        let is_named = |image: ImageReference| match (&image.digest, &image.tag) {
            (Some(digest), _) => self.stops(digest),
            (None, tag) => {
                // This registry may have names that it does not know.
                let repository =
                    rules.repository_of(&image.registry, &image.repository).unwrap_or(image.repository.clone());
                let tag = tag.as_ref().map(ToString::to_string).unwrap_or_default();
                matches!(target, BlockTarget::Image(blocked) if *blocked == image)
                    || self.places.iter().any(|place| place.repository == repository && place.tags.contains(&tag))
            }
        };
        usage.digests.iter().any(|digest| self.stops(digest)) || ImageReference::parse(text).is_ok_and(is_named)
    }

    /// Adds the usual limits of a block before those of this plan.
    pub(super) fn add_gaps(&mut self, cluster: &KubernetesState, is_cached: bool) {
        let mut gaps = Vec::new();
        if self.digests.is_empty() {
            gaps.push(
                "the same image under another tag or its digest, because no digest is known: block that as well"
                    .to_owned(),
            );
        }
        gaps.push(match cluster {
            KubernetesState::Failed(error) => format!("pods that run it, which are not listed: {error}"),
            _ => "pods that are already running: delete them".to_owned(),
        });
        match cluster {
            // The plan says so already.
            KubernetesState::Listed(Survey { webhook: WebhookReach::None, .. }) => {}
            KubernetesState::Listed(Survey { webhook: WebhookReach::All { except, fails_open }, .. }) => {
                let except = Vec::from_iter(except.iter().map(String::as_str)).join(", ");
                if !except.is_empty() {
                    gaps.push(format!("new pods in namespaces without the webhooks: {except}"));
                }
                if *fails_open {
                    gaps.push("new pods while no node answers the webhooks (failurePolicy: Ignore)".to_owned());
                }
                gaps.push("new pods in other clusters, unless they call these webhooks".to_owned());
            }
            _ => gaps.push("new pods in clusters and namespaces without the webhooks".to_owned()),
        }
        if is_cached && !matches!(cluster, KubernetesState::Listed(survey) if survey.has_no_fallback) {
            gaps.push("pulls by digest on worker nodes, which then ask the upstream, unless `flotilla node-setup` runs with --no-fallback".to_owned());
        }
        self.gaps.splice(..0, gaps);
    }
}

/// Why new pods with the image may not be checked, if there is a reason to think so.
fn unchecked(node: &Node, cluster: &KubernetesState, users: &[(&String, &Usage)]) -> Option<String> {
    match cluster {
        _ if node.config.admission.listen.is_none() => Some("this node does not serve the webhooks".to_owned()),
        KubernetesState::Unknown => None,
        KubernetesState::Failed(_) => Some("it is not known which images pods run".to_owned()),
        KubernetesState::Listed(Survey { webhook: WebhookReach::None, .. }) => {
            Some("the webhooks are not installed".to_owned())
        }
        KubernetesState::Listed(survey) => {
            let mut namespaces = users.iter().flat_map(|(_, usage)| usage.pods.keys());
            let namespace = namespaces.find(|namespace| !survey.webhook.includes(namespace))?;
            Some(format!("it is used in {namespace}, which the webhooks leave out"))
        }
    }
}
