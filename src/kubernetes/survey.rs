//! What runs in a Kubernetes cluster, on which platforms, and how much of it this registry controls.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use flotilla_storage::Digest;
use serde_json::Value;

use super::objects::{each_object, get, items, refusal};
use super::{Age, Kubernetes};

/// The most different images in a survey.
const IMAGES_MAX: usize = 100_000;

/// The most pods that are named for each manifest of an image, and the most operators for an image.
const NAMES_MAX: usize = 10;

/// The controllers of Kubernetes itself. They accept that a webhook changes the image of a pod.
const BUILT_IN: [&str; 6] = ["ReplicaSet", "ReplicationController", "StatefulSet", "DaemonSet", "Job", "Node"];

/// The state of a cluster.
#[derive(Debug, Clone, Default)]
pub(crate) struct Survey {
    /// The images of pods and workloads, by their names as workloads write them.
    pub(crate) images: BTreeMap<String, Usage>,
    /// The images of ephemeral containers, which never start again, by their names.
    pub(crate) debuggers: BTreeMap<String, Usage>,
    /// The registries whose images the chart's `node-setup` has machines pull from this one.
    pub(crate) mirrored: BTreeSet<String>,
    /// Whether `node-setup` keeps machines from asking the mirrored registries themselves.
    pub(crate) has_no_fallback: bool,
    /// On how many machines `node-setup` does not run yet.
    pub(crate) not_set_up: u64,
    pub(crate) webhook: WebhookReach,
    /// `NAMESPACE/NAME` of the DaemonSet of `node-setup`.
    pub(super) node_setup: Option<NodeSetupName>,
}

/// What uses an image.
#[derive(Debug, Clone, Default)]
pub(crate) struct Usage {
    /// The name of the cluster, if this comes from a report. Its pods and workloads are not known then.
    pub(crate) cluster: Option<String>,
    /// The number of pods in each namespace that names it.
    pub(crate) pods: BTreeMap<String, u64>,
    /// Such as `Deployment shop/api`.
    pub(crate) workloads: BTreeSet<String>,
    /// The manifests that its pods run.
    pub(crate) digests: BTreeSet<Digest>,
    /// The manifests that the pods of the image run, by namespace.
    pub(super) places: BTreeMap<String, BTreeSet<Digest>>,
    /// The manifests that a machine got for the tag, because the pod names no digest.
    pub(crate) resolved: BTreeSet<Digest>,
    /// The owners of its pods that are not part of Kubernetes, such as `Cluster shop/db`.
    pub(crate) operators: BTreeSet<String>,
    /// The pods that run each manifest. The key `None` is for pods that have no manifest yet.
    by_digest: BTreeMap<Option<Digest>, ManifestPods>,
}

/// The pods that run one manifest.
#[derive(Debug, Clone, Default)]
struct ManifestPods {
    count: u64,
    /// The first pods, as `NAMESPACE/NAME`.
    names: Vec<String>,
}

impl Usage {
    /// Some pods that run the wanted manifests, as `NAMESPACE/NAME`.
    pub(crate) fn pod_names(&self, is_wanted: impl Fn(Option<Digest>) -> bool) -> Vec<String> {
        let wanted = self.by_digest.iter().filter(|(digest, _)| is_wanted(**digest));
        wanted.flat_map(|(_, pods)| pods.names.clone()).collect()
    }

    /// Where another cluster runs the wanted manifests, as `namespace shop in cluster prod-eu`. `None` stands for a workload without pods.
    pub(crate) fn reported_places(&self, is_wanted: impl Fn(&str, Option<Digest>) -> bool) -> Vec<String> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let has_wanted = |namespace: &&String| match self.places.get(*namespace) {
            Some(digests) => digests.iter().any(|digest| is_wanted(namespace, Some(*digest))),
            None => is_wanted(namespace, None),
        };
        self.pods
            .keys()
            .filter(has_wanted)
            .map(|namespace| format!("namespace {namespace} in cluster {cluster}"))
            .collect()
    }

    pub(super) fn add_digests(&mut self, namespace: &str, digests: impl IntoIterator<Item = Digest>) {
        for digest in digests {
            self.digests.insert(digest);
            self.places.entry(namespace.to_owned()).or_default().insert(digest);
        }
    }

    /// The namespaces in which pods run a manifest.
    pub(crate) fn namespaces_with(&self, digest: Digest) -> Vec<String> {
        let places = self.places.iter().filter(|(_, digests)| digests.contains(&digest));
        places.map(|(namespace, _)| namespace.clone()).collect()
    }

    /// How many pods run a manifest.
    pub(crate) fn pods_with(&self, digest: Digest) -> u64 {
        self.by_digest.get(&Some(digest)).map_or(0, |pods| pods.count)
    }

    fn add_pod(&mut self, pod: &Value, digest: Option<Digest>) {
        let pods = self.by_digest.entry(digest).or_default();
        pods.count += 1;
        if pods.names.len() < NAMES_MAX {
            pods.names.push(name_of(pod));
        }
        let namespace = pod["metadata"]["namespace"].as_str().unwrap_or_default();
        *self.pods.entry(namespace.to_owned()).or_default() += 1;
        for owner in items(&pod["metadata"]["ownerReferences"]).filter(|owner| owner["controller"] == true) {
            let [kind, name] = ["kind", "name"].map(|field| owner[field].as_str().unwrap_or_default());
            if !BUILT_IN.contains(&kind) && self.operators.len() < NAMES_MAX {
                self.operators.insert(format!("{kind} {namespace}/{name}"));
            }
        }
    }
}

/// Which pods the validating webhook sees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum WebhookReach {
    /// The chart did not install this registry, so the name of the webhook's configuration is not known.
    #[default]
    Unknown,
    None,
    All {
        /// The namespaces that are left out.
        except: BTreeSet<String>,
        /// Whether pods are admitted while no node answers.
        fails_open: bool,
    },
}

impl WebhookReach {
    /// Whether policies and blocks may apply to the pods of a namespace.
    pub(crate) fn includes(&self, namespace: &str) -> bool {
        match self {
            Self::Unknown => true,
            Self::None => false,
            Self::All { except, .. } => !except.contains(namespace),
        }
    }
}

/// How the DaemonSet of this installation is recognized.
#[derive(Debug, Clone)]
pub(super) struct NodeSetupName {
    name: String,
    /// The namespace of the nodes.
    namespace: String,
    /// The argument that it has if it is in another namespace.
    argument: String,
}

impl NodeSetupName {
    fn matches(&self, daemon_set: &Value) -> bool {
        let metadata = &daemon_set["metadata"];
        let mut arguments = items(&daemon_set["spec"]["template"]["spec"]["containers"][0]["args"]);
        metadata["name"] == self.name
            && (metadata["namespace"] == self.namespace || arguments.any(|argument| *argument == self.argument))
    }
}

impl Kubernetes {
    /// A survey to which no workload has been added yet.
    pub(super) async fn empty_survey(&self) -> anyhow::Result<Survey> {
        let release = self.release.as_deref();
        let node_setup = release.map(|release| NodeSetupName {
            name: format!("{release}-node-setup"),
            namespace: self.client.default_namespace().to_owned(),
            argument: format!("--registry={release}.{}.svc:5000", self.client.default_namespace()),
        });
        let webhook = self.webhook().await?;
        Ok(Survey { webhook, node_setup, ..Survey::default() })
    }

    /// Which pods the validating webhook sees.
    pub(crate) async fn webhook(&self) -> anyhow::Result<WebhookReach> {
        Ok(match self.release.as_deref() {
            Some(release) => self.webhook_reach(release).await?,
            // The name that `flotilla policy webhooks` uses. They may have another one.
            None => match self.webhook_reach("flotilla").await? {
                WebhookReach::None => WebhookReach::Unknown,
                reach => reach,
            },
        })
    }

    /// The platforms of the worker nodes, such as `linux/amd64`.
    pub(crate) async fn platforms(&self) -> anyhow::Result<Vec<String>> {
        Ok(self.platforms.get(Age::NewIfCheap, || self.clone().list_platforms()).await?.to_vec())
    }

    async fn list_platforms(self) -> anyhow::Result<Vec<String>> {
        let mut platforms = BTreeSet::new();
        each_object(&self.lists, "/api/v1/nodes", |node| {
            let label = |name: &str| node["metadata"]["labels"][name].as_str();
            let both = label("kubernetes.io/os").zip(label("kubernetes.io/arch"));
            platforms.extend(both.map(|(os, architecture)| format!("{os}/{architecture}")));
            Ok(())
        })
        .await?;
        Ok(platforms.into_iter().collect())
    }

    async fn webhook_reach(&self, release: &str) -> anyhow::Result<WebhookReach> {
        let path = format!("/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations/{release}");
        let found = match get(&self.lists, &path, "").await {
            // The chart only grants the permission together with the webhooks.
            Err(error) if refusal(&error).is_some_and(|refusal| matches!(refusal.code, 403 | 404)) => {
                return Ok(WebhookReach::None);
            }
            found => found?,
        };
        let webhook = &found["webhooks"][0];
        let excludes = |term: &&Value| term["key"] == "kubernetes.io/metadata.name" && term["operator"] == "NotIn";
        let except = items(&webhook["namespaceSelector"]["matchExpressions"]).filter(excludes);
        let except =
            except.flat_map(|term| items(&term["values"])).filter_map(Value::as_str).map(str::to_owned).collect();
        Ok(WebhookReach::All { except, fails_open: webhook["failurePolicy"] == "Ignore" })
    }
}

impl Survey {
    /// Fails if the survey has stopped counting images.
    pub(super) fn check_size(&self) -> anyhow::Result<()> {
        ensure!(self.images.len() <= IMAGES_MAX, "more than {IMAGES_MAX} images are in use");
        Ok(())
    }

    /// Adds a pod or workload, which has the specification of a pod at `place`.
    pub(super) fn add(&mut self, kind: &str, object: &Value, place: &str) {
        let spec = object.pointer(place).unwrap_or(&Value::Null);
        if kind == "DaemonSet" && self.node_setup.as_ref().is_some_and(|wanted| wanted.matches(object)) {
            self.add_node_setup(spec, &object["status"]);
        }
        if !can_start(kind, object) || self.images.len() > IMAGES_MAX {
            return;
        }
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
        let containers = ["containers", "initContainers"].into_iter().flat_map(|list| items(&spec[list]));
        let containers = containers.map(|container| (&container["image"], digest_of(object, &container["name"])));
        let volumes = items(&spec["volumes"]).map(|volume| (&volume["image"]["reference"], None));
        let mut counted = BTreeSet::new();
        for (text, running) in containers.chain(volumes) {
            let Some(text) = text.as_str() else { continue };
            // The webhook adds a digest to the tag in a template. A new pod would be made from that tag.
            let (name, pinned) = match text.split_once('@') {
                Some((name, digest)) if kind == "Pod" && is_owned(object) && self.images.contains_key(name) => {
                    (name, digest.parse().ok())
                }
                _ => (text, None),
            };
            let usage = self.images.entry(name.to_owned()).or_default();
            usage.add_digests(namespace, running.into_iter().chain(pinned));
            if !text.contains('@') {
                usage.resolved.extend(running);
            }
            usage.pods.entry(namespace.to_owned()).or_default();
            if kind != "Pod" {
                usage.workloads.insert(format!("{kind} {}", name_of(object)));
            } else if counted.insert(name) {
                usage.add_pod(object, running.or(pinned));
            }
        }

        if kind != "Pod" {
            return;
        }
        for container in items(&spec["ephemeralContainers"]) {
            let status = status_of(object, &container["name"]);
            let has_ended = status.is_some_and(|status| status["state"]["terminated"].is_object());
            if has_ended || self.debuggers.len() >= IMAGES_MAX {
                continue;
            }
            let Some(text) = container["image"].as_str() else { continue };
            let usage = self.debuggers.entry(text.to_owned()).or_default();
            let running = digest_of(object, &container["name"]);
            usage.add_digests(namespace, running);
            if !text.contains('@') {
                usage.resolved.extend(running);
            }
            usage.add_pod(object, running);
        }
    }

    fn add_node_setup(&mut self, spec: &Value, status: &Value) {
        let arguments = || items(&spec["containers"][0]["args"]).filter_map(Value::as_str);
        self.mirrored
            .extend(arguments().filter_map(|argument| argument.strip_prefix("--registry=")).map(str::to_owned));
        self.has_no_fallback = arguments().any(|argument| argument == "--no-fallback");
        let count = |field: &str| status[field].as_u64().unwrap_or(0);
        self.not_set_up = count("desiredNumberScheduled").saturating_sub(count("numberReady"));
    }
}

/// Whether an object runs, or says what will run. Deployments keep ReplicaSets of long ago, StatefulSets their
/// ControllerRevisions, and CronJobs their old Jobs.
fn can_start(kind: &str, object: &Value) -> bool {
    let has_ended = |condition: &Value| {
        condition["status"] == "True" && (condition["type"] == "Complete" || condition["type"] == "Failed")
    };
    match kind {
        "Pod" => !matches!(object["status"]["phase"].as_str(), Some("Succeeded" | "Failed")),
        "ReplicaSet" => !items(&object["metadata"]["ownerReferences"])
            .any(|owner| owner["kind"] == "Deployment" || object["spec"]["replicas"] == 0),
        "ControllerRevision" => false,
        "Job" => !is_owned(object) && !items(&object["status"]["conditions"]).any(has_ended),
        _ => true,
    }
}

fn is_owned(object: &Value) -> bool {
    items(&object["metadata"]["ownerReferences"]).next().is_some()
}

/// `NAMESPACE/NAME`
fn name_of(object: &Value) -> String {
    let field = |name: &str| object["metadata"][name].as_str().unwrap_or_default();
    format!("{}/{}", field("namespace"), field("name"))
}

/// The manifest that a container of a pod runs, once it has been pulled.
pub(super) fn digest_of(pod: &Value, container: &Value) -> Option<Digest> {
    status_of(pod, container)?["imageID"].as_str()?.split_once('@')?.1.parse().ok()
}

fn status_of<'a>(pod: &'a Value, container: &Value) -> Option<&'a Value> {
    let lists = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];
    lists.into_iter().flat_map(|list| items(&pod["status"][list])).find(|status| status["name"] == *container)
}
