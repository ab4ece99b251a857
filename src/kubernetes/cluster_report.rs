//! Turns a survey into the report of a cluster, and back.

use std::collections::{BTreeSet, HashSet};

use anyhow::Context as _;
use flotilla_raft::{ClusterFacts, ReportedImage};

use super::objects::get;
use super::survey::{Survey, WebhookReach};
use super::workloads::ForbiddenLists;
use super::{Age, Kubernetes};
use crate::documents::image_reference::ImageReference;

/// What a reporter has found in its cluster.
pub(crate) struct ClusterListing {
    pub(crate) facts: ClusterFacts,
    pub(crate) entries: BTreeSet<ReportedImage>,
    /// The lists that are left out. They are never those of pods or workloads.
    pub(crate) forbidden: ForbiddenLists,
}

impl Kubernetes {
    /// Lists the cluster for a report.
    ///
    /// # Errors
    /// The API server does not answer, or refuses a list: an incomplete report would let retention delete the rest.
    pub(crate) async fn report(&self) -> anyhow::Result<ClusterListing> {
        let namespace = get(&self.lists, "/api/v1/namespaces/kube-system", "").await?;
        let identity =
            namespace["metadata"]["uid"].as_str().context("the namespace kube-system has no uid")?.to_owned();
        let workloads = self.workloads(Age::New).await?;
        let survey = workloads.survey()?;
        let unchecked_namespaces = match &survey.webhook {
            WebhookReach::All { except, .. } => except.iter().cloned().collect(),
            WebhookReach::None | WebhookReach::Unknown => Vec::new(),
        };
        let facts = ClusterFacts { identity, platforms: self.platforms().await?, unchecked_namespaces };
        let entries = entries(survey, &workloads.images.references);
        Ok(ClusterListing { facts, entries, forbidden: workloads.forbidden.clone() })
    }
}

/// What can start, and whatever else is `mentioned`. Text that names no image is left out, so that no pod can spoil the report.
fn entries(survey: &Survey, mentioned: &HashSet<String>) -> BTreeSet<ReportedImage> {
    let mut entries = BTreeSet::new();
    let mut covered = HashSet::new();
    for (text, usage) in survey.images.iter().chain(&survey.debuggers) {
        let Ok(image) = ImageReference::parse(text) else { continue };
        covered.insert(image.to_string());
        for namespace in usage.pods.keys() {
            let digests = usage.places.get(namespace).into_iter().flatten().copied().map(Some);
            for digest in digests.chain((!usage.places.contains_key(namespace)).then_some(None)) {
                covered.extend(
                    digest
                        .into_iter()
                        .flat_map(|digest| [format!("{}@{digest}", image.name()), format!("{image}@{digest}")]),
                );
                entries.insert(ReportedImage { image: text.clone(), namespace: Some(namespace.clone()), digest });
            }
        }
    }
    let others = mentioned.iter().filter_map(|text| {
        Some(ImageReference::parse(text.trim_start_matches("docker-pullable://")).ok()?.to_string())
    });
    entries.extend(others.filter(|image| !covered.contains(image)).map(|image| ReportedImage {
        image,
        namespace: None,
        digest: None,
    }));
    entries
}

impl Survey {
    /// What another cluster has reported. It has no pods and workloads, and leaves out what is only mentioned.
    pub(crate) fn reported(cluster: &str, facts: &ClusterFacts, entries: Vec<ReportedImage>) -> Self {
        let except = facts.unchecked_namespaces.iter().cloned().collect();
        let mut survey = Self { webhook: WebhookReach::All { except, fails_open: false }, ..Self::default() };
        for ReportedImage { image, namespace, digest } in entries {
            let Some(namespace) = namespace else { continue };
            let usage = survey.images.entry(image).or_default();
            usage.cluster.get_or_insert_with(|| cluster.to_owned());
            usage.add_digests(&namespace, digest);
            usage.pods.insert(namespace, 0);
        }
        survey
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::running_images::MentionedImages;
    use super::*;

    #[test]
    fn a_report_has_each_image_once_however_many_pods_run_it() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let mut survey = Survey::default();
        let mut mentioned = MentionedImages::default();
        for (name, image, phase) in
            [("a", "app:v1", "Running"), ("b", "app:v1", "Running"), ("c", "app:v0", "Failed"), ("d", "?", "Pending")]
        {
            let status = json!({"name": "c", "image": digest, "imageID": format!("docker.io/library/app@{digest}")});
            let pod = json!({
                "metadata": {"namespace": "shop", "name": name},
                "spec": {"containers": [{"name": "c", "image": image}]},
                "status": {"phase": phase, "containerStatuses": [status]},
            });
            survey.add("Pod", &pod, "/spec");
            mentioned.add(&pod).unwrap();
        }
        let running =
            ReportedImage { image: "app:v1".into(), namespace: Some("shop".into()), digest: digest.parse().ok() };
        let ended = ReportedImage { image: "docker.io/library/app:v0".into(), namespace: None, digest: None };
        assert_eq!(entries(&survey, &mentioned.references), [running, ended].into());
    }
}
