//! A small Kubernetes cluster on this machine: a real control plane, and a stand-in for its scheduler and kubelets, which
//! runs each pod of a namespace as a process in a network namespace of its own.
//!
//! Trace of a pod: the controller creates it → [`Pods`] sees it → [`kubelet`] binds it, prepares its [`volumes`], starts
//! its [`container`], asks its [`probe`]s and reports its status → the controllers act on that.
//!
//! There is no kube-proxy and no driver for volumes: clients use the names of the pods, and a claim is a directory.

mod container;
mod kubelet;
mod network;
mod probe;
mod real_kubelet;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::net::SocketAddrV4;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::sleep;

pub(crate) use network::run;
pub use network::{allowed, enclosed};
pub use real_kubelet::RealKubelet;

use crate::client::{Client, Method, trusting_http};
use crate::cluster::binary;
use crate::kubernetes::Kubernetes;
use crate::tools;
use container::{Environment, Pod, list};
use network::{GATEWAY, Network};

const ENTER: &str = include_str!("enter.sh");

/// The name of the stand-in's machine.
const MACHINE: &str = "machine";

/// The directory with the files of that machine.
const HOST: &str = "host";

/// Where the API server listens. The network is separate, so no port is taken.
const API_SERVER: SocketAddrV4 = SocketAddrV4::new(GATEWAY, 6443);

/// The tag of the image of the last release.
pub const FORMER: &str = "former";

/// How often new pods are looked for.
const PACE: Duration = Duration::from_millis(200);

/// How long a kubelet waits for the API server.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The cluster. Dropping it ends all its processes.
#[derive(Debug)]
pub struct Pods {
    /// The control plane.
    pub kubernetes: Kubernetes,
    machine: Arc<Machine>,
    folder: TempDir,
    _task: JoinSet<()>,
}

/// What the pods have in common.
#[derive(Debug)]
struct Machine {
    api: Client,
    /// For probes.
    http: reqwest::Client,
    folder: PathBuf,
    program: PathBuf,
    /// What the image with the tag [`FORMER`] contains.
    former: Option<PathBuf>,
    network: tokio::sync::Mutex<Network>,
    /// Variables that tell containers where the API server is.
    api_server: Environment,
    /// By the names of their pods.
    containers: Mutex<BTreeMap<String, Container>>,
    held_unready: Mutex<BTreeSet<String>>,
    complaints: Mutex<BTreeSet<String>>,
}

/// What is needed to run a command in a container.
#[derive(Clone, Debug)]
struct Container {
    process: u32,
    environment: Environment,
    ids: [String; 3],
}

impl Pods {
    /// Starts a control plane, and runs the pods that are created in this namespace. The process must be [`enclosed`].
    ///
    /// # Errors
    /// Something cannot be started.
    pub async fn start(programs: [PathBuf; 4], namespace: &str) -> anyhow::Result<Self> {
        let folder = tempfile::Builder::new().prefix("flotilla-pods-").tempdir()?;
        // Pods run as other users than this process.
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755))?;
        fs::write(folder.path().join("enter.sh"), ENTER)?;
        fs::create_dir(folder.path().join("root"))?;
        let network = Network::start(folder.path())?;
        let kubernetes = Kubernetes::with_controllers(programs, API_SERVER).await?;
        let service = [("HOST", API_SERVER.ip().to_string()), ("PORT", API_SERVER.port().to_string())];
        let machine = Arc::new(Machine {
            api: kubernetes.client().with_timeout(ANSWER_WITHIN),
            http: trusting_http(),
            folder: folder.path().to_owned(),
            program: binary()?.canonicalize()?,
            former: tools::former()?,
            network: network.into(),
            api_server: service.map(|(name, value)| (format!("KUBERNETES_SERVICE_{name}"), value)).into(),
            containers: Mutex::default(),
            held_unready: Mutex::default(),
            complaints: Mutex::default(),
        });
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {
            "name": MACHINE, "labels": {"kubernetes.io/os": "linux"},
        }});
        let headers = [("content-type", "application/json")];
        kubernetes
            .client()
            .send(Method::POST, "/api/v1/nodes", &headers, node.to_string().into())
            .await?
            .expect(&[201])?;
        let mut task = JoinSet::new();
        task.spawn(run_all(Arc::clone(&machine), format!("/api/v1/namespaces/{namespace}/pods")));
        Ok(Self { kubernetes, machine, folder, _task: task })
    }

    /// What `kubectl exec POD -- /flotilla …` would print.
    ///
    /// # Errors
    /// The container does not run, or the command fails. Then the error contains its messages.
    pub async fn exec(&self, pod: &str, arguments: &[&str]) -> anyhow::Result<String> {
        let container = self.machine.containers.lock().get(pod).cloned();
        let Container { process, environment, ids } = container.with_context(|| format!("{pod} does not run"))?;
        let mut command = tokio::process::Command::new("nsenter");
        command.args(["--target", &process.to_string(), "--mount", "--net", "--uts", "--root", "--wd"]);
        command.args(["/usr/bin/setpriv", "--reuid", &ids[0], "--regid", &ids[1], "--groups", &ids[2], "/flotilla"]);
        let output = command.args(arguments).env_clear().envs(environment).output().await?;
        let messages = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{pod}: flotilla {}: {messages}", arguments.join(" "));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Reports a pod as not ready, whatever its probe says, until [`Pods::release`].
    pub fn hold_unready(&self, pod: &str) {
        self.machine.held_unready.lock().insert(pod.to_owned());
    }

    /// Reports again what the probe says.
    pub fn release(&self, pod: &str) {
        self.machine.held_unready.lock().remove(pod);
    }

    /// A file of the machine that all pods run on.
    pub fn host_file(&self, path: &str) -> PathBuf {
        self.folder.path().join(HOST).join(path)
    }

    /// Everything that the containers of a pod with this name have written.
    pub fn log(&self, pod: &str) -> String {
        fs::read_to_string(self.machine.log(pod)).unwrap_or_default()
    }

    /// Containers that did not exit cleanly, and probes that failed.
    pub fn complaints(&self) -> Vec<String> {
        self.machine.complaints.lock().iter().cloned().collect()
    }

    /// Keeps data and logs if the result is an error, and says where.
    ///
    /// # Errors
    /// The result's own.
    pub fn judged<T>(mut self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        if result.is_err() {
            self.folder.disable_cleanup(true);
        }
        result.with_context(|| format!("data and logs are kept in {}", self.folder.path().display()))
    }
}

impl Machine {
    fn log(&self, pod: &str) -> PathBuf {
        self.folder.join(format!("{pod}.log"))
    }

    fn complain(&self, complaint: &str) {
        self.complaints.lock().insert(complaint.to_owned());
    }
}

/// Looks for new pods, and runs each of them until it is deleted.
async fn run_all(machine: Arc<Machine>, path: String) {
    let mut tasks = JoinSet::new();
    let mut known = BTreeMap::new();
    loop {
        // The API server may not answer at the moment.
        let listed = machine.api.get(&path).await.map_or(Value::Null, |reply| reply.json());
        for pod in list(&listed["items"]).cloned().filter_map(|pod| Pod::new(pod).ok()) {
            let is_running = known.get(&pod.uid).is_some_and(|task: &tokio::task::AbortHandle| !task.is_finished());
            if is_running || pod.wanted_machine().is_some_and(|name| name != MACHINE) {
                continue;
            }
            let (uid, machine) = (pod.uid.clone(), Arc::clone(&machine));
            let task = tasks.spawn(async move {
                let name = pod.name.clone();
                if let Err(problem) = machine.run(pod).await {
                    machine.complain(&format!("{name}: {problem:#}"));
                }
            });
            known.insert(uid, task);
        }
        sleep(PACE).await;
    }
}
