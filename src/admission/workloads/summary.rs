//! What operators are told about the images that run.

use std::collections::BTreeSet;

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::stored::ImageSupply;
use crate::kubernetes::survey::{Survey, Usage, WebhookReach};
use crate::process::problems::{Problem, ProblemKind};
use crate::registry::image::Platform;

/// How many workloads and namespaces are named for an image.
const USERS_MAX: usize = 10;

/// How many unused exceptions are reported as problems.
const UNUSED_MAX: usize = 10;

/// The images of all pods and workloads.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RunningImages {
    /// The revision of the data.
    pub(crate) revision: u64,
    /// The platforms of the worker nodes, such as `linux/amd64`.
    pub(crate) platforms: Vec<String>,
    /// Those with blocked pods come first, and then those that would not start.
    pub(crate) images: Vec<RunningImage>,
    /// How many of them would start if every other registry were down.
    pub(crate) would_start: usize,
    /// How many pods run a blocked manifest, also in an ephemeral container. In other clusters, each namespace counts as one.
    #[serde(default)]
    pub(crate) blocked_pods: u64,
    /// Whether every cluster is included, with a recent report.
    #[serde(default)]
    pub(crate) complete: bool,
    /// What limits these answers, or needs attention.
    pub(crate) warnings: Vec<String>,
    /// The exceptions of policies that have not ended, but apply to none of the images.
    #[serde(default)]
    pub(crate) unused_exceptions: Vec<String>,
}

/// An image that runs, or that a workload names.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RunningImage {
    /// Its name, as workloads write it.
    pub(crate) image: String,
    /// The cluster that has reported it; null for the one that this registry is connected to.
    pub(crate) cluster: Option<String>,
    /// 0 in other clusters, which do not report their pods.
    pub(crate) pods: u64,
    /// Its workloads, and its pods in each namespace.
    pub(crate) used_by: Vec<String>,
    /// The manifests that its pods run.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    pub(crate) digests: BTreeSet<Digest>,
    /// The manifest that a new pod would get; null if that is not known.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) next_digest: Option<Digest>,
    /// The repository of this registry that its name refers to; null if there is none.
    pub(crate) repository: Option<String>,
    /// Whether that repository has an upstream, so that the image can be fetched.
    pub(crate) cached: bool,
    /// Why not all of it is stored here for the platforms in use; null if it is.
    pub(crate) missing: Option<String>,
    /// Whether the reason is a block.
    #[serde(default)]
    pub(crate) blocked: bool,
    /// Some of its pods that run a blocked manifest, as `NAMESPACE/NAME`. Its tag may name another one by now.
    #[serde(default)]
    pub(crate) blocked_pods: Vec<String>,
    /// Whether worker nodes ask this registry for it.
    pub(crate) pulled_here: bool,
    /// Why a new pod would be refused; null if it would be admitted.
    pub(crate) refusal: Option<String>,
    /// Whether a new pod would start if every other registry were down.
    pub(crate) would_start: bool,
    /// The exceptions of policies that apply to it.
    #[serde(default)]
    pub(crate) exceptions: BTreeSet<String>,
    /// Which attestation or grace expires soon, after which a new pod would be refused; null if none does.
    pub(crate) expiring: Option<String>,
}

/// An image that is admitted now, but would be refused.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct StoppedImage {
    pub(crate) image: String,
    /// Its workloads and pods in one namespace.
    pub(crate) used_by: Vec<String>,
    /// The policy or block that would refuse it there, and why.
    pub(crate) refusal: String,
}

impl RunningImages {
    /// What operators should see to before pods are refused, or before an exception is forgotten.
    pub(super) fn problems(&self) -> Vec<Problem> {
        let expiring = Vec::from_iter(self.images.iter().filter_map(|one| Some((&one.image, one.expiring.as_ref()?))));
        let expiring = expiring.first().map(|(image, expiry)| {
            let more =
                if expiring.len() > 1 { format!(", and {} more like it", expiring.len() - 1) } else { String::new() };
            let remedy =
                "Update the images that `flotilla running` marks, or renew their attestations. Otherwise, their new pods will be denied";
            Problem::new(ProblemKind::AttestationExpiring, "", format!("{image} is in use, but {expiry}{more}"), remedy)
        });
        let unused = self.unused_exceptions.iter().take(UNUSED_MAX).map(|name| {
            let remedy = "Correct its patterns, or remove it from the policy";
            Problem::new(ProblemKind::ExceptionUnused, name, format!("no pod or workload needs {name}"), remedy)
        });
        expiring.into_iter().chain(unused).collect()
    }

    /// Adds the images of a cluster.
    pub(super) fn add(&mut self, platforms: &[Platform], images: Vec<RunningImage>, survey: &Survey) {
        self.would_start += images.iter().filter(|image| image.would_start).count();
        self.images.extend(images);
        self.images.sort_by_key(|image| (image.blocked_pods.is_empty(), image.would_start));
        self.platforms.extend(platforms.iter().map(ToString::to_string));
        self.platforms.sort();
        self.platforms.dedup();
        let warnings = &mut self.warnings;
        if survey.not_set_up > 0 {
            warnings.push(format!(
                "node-setup is not ready on {} of the worker nodes, so they may not pull from here: `kubectl describe \
                 pod` says why",
                survey.not_set_up
            ));
        }
        if survey.webhook == WebhookReach::None {
            warnings.push("the webhooks are not installed, so policies refuse nothing".to_owned());
        }
    }

    /// The one sentence to read before maintenance.
    pub(crate) fn summary(&self) -> String {
        let total = self.images.len();
        let images = if self.images.len() == 1 { "image" } else { "images" };
        let blocked = match self.blocked_pods {
            0 => String::new(),
            1 => " 1 pod runs a blocked image: delete it.".to_owned(),
            pods => format!(" {pods} pods run blocked images: delete them."),
        };
        format!("{} of {total} {images} would start if every other registry were down.{blocked}", self.would_start)
    }
}

impl RunningImage {
    pub(super) fn new(text: &str, usage: &Usage, supply: ImageSupply, refusal: Option<String>) -> Self {
        Self {
            image: text.to_owned(),
            cluster: usage.cluster.clone(),
            pods: usage.pods.values().sum(),
            used_by: used_by(usage, None),
            digests: usage.digests.clone(),
            next_digest: supply.digest,
            would_start: supply.lack.is_none() && supply.is_pulled_here && refusal.is_none(),
            repository: supply.repository.map(String::from),
            cached: supply.is_cached,
            missing: supply.lack,
            blocked: supply.is_blocked,
            blocked_pods: Vec::new(),
            pulled_here: supply.is_pulled_here,
            refusal,
            exceptions: BTreeSet::new(),
            expiring: None,
        }
    }

    /// Where it comes from, in a word or two.
    pub(crate) fn origin(&self) -> &'static str {
        match (&self.repository, self.cached) {
            (None, _) => "elsewhere",
            (Some(_), true) => "cached",
            (Some(_), false) => "pushed here",
        }
    }

    /// Whether fetching it may help. A policy may only lack a signature.
    pub(crate) fn can_be_fetched(&self) -> bool {
        self.cached && !self.blocked && (self.missing.is_some() || self.refusal.is_some())
    }

    /// Which of its pods must be deleted; `None` if there are none.
    pub(crate) fn alarm(&self) -> Option<String> {
        (!self.blocked_pods.is_empty()).then(|| format!("a blocked image runs in {}", self.blocked_pods.join(", ")))
    }

    /// What it owes its admission to, and what will end that.
    pub(crate) fn remarks(&self) -> impl Iterator<Item = String> {
        self.expiring.clone().into_iter().chain(self.exceptions.iter().map(|name| format!("exception: {name}")))
    }

    /// Why it would not start; empty if it would.
    pub(crate) fn obstacles(&self) -> String {
        let mut all: Vec<&str> = Vec::new();
        // The refusal names the block.
        if !self.blocked || self.refusal.is_none() {
            all.extend(self.missing.as_deref());
        }
        if self.repository.is_some() && !self.pulled_here {
            all.push("worker nodes are not set up to pull it from here");
        }
        all.extend(self.refusal.as_deref());
        all.join("; ")
    }
}

/// The workloads that name an image, and its pods: in one namespace, or in all.
pub(crate) fn used_by(usage: &Usage, namespace: Option<&str>) -> Vec<String> {
    let workloads =
        usage.workloads.iter().filter(|name| namespace.is_none_or(|wanted| name.contains(&format!(" {wanted}/"))));
    let pods = usage.pods.iter().filter(|(name, count)| **count > 0 && namespace.is_none_or(|wanted| wanted == *name));
    let pods = pods.map(|(name, count)| format!("{count} {} in {name}", if *count == 1 { "pod" } else { "pods" }));
    let reported = usage.reported_places(|name, _| namespace.is_none_or(|wanted| wanted == name));
    let mut all: Vec<_> = workloads.cloned().chain(pods).chain(reported).collect();
    if all.len() > USERS_MAX {
        let more = all.split_off(USERS_MAX - 1).len();
        all.push(format!("{more} more"));
    }
    all
}
