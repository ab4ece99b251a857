//! The chart in a cluster, and what operators and clients do with it.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use super::SOON;
use crate::client::{Client, Way, http};
use crate::cluster::{Status, binary};
use crate::machines::{Machine, Machines, images, is_ready};
use crate::wait::with_retries;

/// The chart under test. `FLOTILLA_CHART` names that of a release.
pub(super) static CHART: LazyLock<String> = LazyLock::new(|| {
    std::env::var("FLOTILLA_CHART").unwrap_or(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart").to_owned())
});

/// The name of the image that the chart runs by default.
pub(super) const IMAGE: &str = concat!("localhost/flotilla:", env!("CARGO_PKG_VERSION"));

/// The name of the registry in the images of pods.
pub(super) const REGISTRY: &str = "flotilla.flotilla.svc:5000";

/// Where a machine's containerd looks for the registry.
pub(super) const HOSTS_FILE: &str = "/etc/containerd/certs.d/flotilla.flotilla.svc:5000/hosts.toml";

pub(super) const PODS: &str = "/api/v1/namespaces/flotilla/pods";
const APPS: &str = "/apis/apps/v1/namespaces/flotilla";

/// How long it may take until all pods are up to date and ready, or the cluster is healthy.
const READY_WITHIN: Duration = Duration::from_secs(400);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Lets everybody pull the images below `public/`.
pub(super) const PUBLIC: &str = "kind: access\nrules: [{who: [anonymous], may: pull, repositories: ['public/**']}]";

/// The release `flotilla` in the namespace `flotilla`.
pub(super) struct Installation {
    pub(super) cluster: Machines,
    pub(super) seed: u64,
    helm: PathBuf,
}

/// An administrator.
pub(super) struct Login {
    /// Uses the Service, with a new connection for each request.
    pub(super) client: Client,
    /// The name of its StatefulSet and its Service.
    pub(super) release: &'static str,
    pub(super) authority: String,
    pub(super) password: String,
}

impl Login {
    /// A client of the Service or the pod with this address.
    pub(super) fn at(&self, address: &Value) -> anyhow::Result<Client> {
        client(self.release, &self.authority, &self.password, address)
    }

    /// The problems in the status with this name, as text.
    pub(super) async fn problems(&self, name: &str) -> anyhow::Result<String> {
        let status = self.client.get("/api/v1/cluster").await?.expect(&[200])?.json();
        let named = status["problems"].as_array().into_iter().flatten().filter(|problem| problem["name"] == name);
        Ok(named.map(|problem| format!("{}. {}\n", problem["message"], problem["remedy"])).collect())
    }

    /// Waits for a problem with this name that contains these words.
    pub(super) async fn has_problem(&self, name: &str, words: &str) -> anyhow::Result<()> {
        with_retries(SOON, &format!("the problem {name} mentions {words}"), async || {
            let problems = self.problems(name).await?;
            ensure!(problems.contains(words), "it says {problems:?}");
            Ok(())
        })
        .await
    }

    /// Waits until no problem has this name.
    pub(super) async fn has_no_problem(&self, name: &str) -> anyhow::Result<()> {
        with_retries(SOON, &format!("the problem {name} ends"), async || {
            let problems = self.problems(name).await?;
            ensure!(problems.is_empty(), "{problems}");
            Ok(())
        })
        .await
    }
}

fn client(release: &str, authority: &str, password: &str, address: &Value) -> anyhow::Result<Client> {
    let address = SocketAddr::new(address.as_str().context("no address")?.parse()?, 5000);
    let host = format!("{release}.flotilla.svc");
    let http = http().tls_certs_only([reqwest::Certificate::from_pem(authority.as_bytes())?]);
    let http = http.resolve(&host, address).pool_max_idle_per_host(0).build()?;
    let client = Client::over(http, vec![format!("https://{host}:5000")]);
    Ok(client.with_timeout(REQUEST_TIMEOUT).logged_in("alice", password))
}

impl Installation {
    pub(super) fn new(cluster: Machines, helm: PathBuf, seed: u64) -> Self {
        Self { cluster, seed, helm }
    }

    /// The archive of [`IMAGE`].
    pub(super) fn archive(&self) -> PathBuf {
        self.cluster.path("flotilla.tar")
    }

    /// Gives all machines this archive, or else an image of the program under test.
    pub(super) async fn load_image(&self, archive: Option<PathBuf>) -> anyhow::Result<()> {
        match archive {
            Some(named) => fs::copy(&named, self.archive()).map(drop).with_context(|| named.display().to_string())?,
            None => images::write_archive(&images::flotilla(&binary()?)?, IMAGE, &self.archive())?,
        }
        self.cluster.load(&self.archive(), IMAGE).await
    }

    /// Runs kubectl in the namespace. It must succeed without a warning.
    pub(super) async fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.kubectl_with(arguments, "").await
    }

    pub(super) async fn create(&self, objects: &str) -> anyhow::Result<()> {
        self.kubectl_with(&["create", "-f", "-"], objects).await.map(drop)
    }

    pub(super) async fn kubectl_with(&self, arguments: &[&str], input: &str) -> anyhow::Result<String> {
        let arguments = [&["--namespace", "flotilla"], arguments].concat();
        let said = self.cluster.kubernetes.kubectl_with(&arguments, input).await?;
        ensure!(said.done && !said.err.contains("Warning"), "kubectl {}: {}", arguments.join(" "), said.err);
        Ok(said.out)
    }

    /// Runs a command of Flotilla in the first pod.
    pub(super) async fn flotilla(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.flotilla_in("flotilla-0", arguments).await
    }

    pub(super) async fn flotilla_in(&self, pod: &str, arguments: &[&str]) -> anyhow::Result<String> {
        self.kubectl(&[&["exec", pod, "--", "/flotilla"], arguments].concat()).await
    }

    pub(super) async fn helm(&self, arguments: &[&str]) -> anyhow::Result<()> {
        self.helm_output(arguments).await.map(drop)
    }

    /// Installs or upgrades a release of today's chart with these values, and further arguments of Helm.
    pub(super) async fn release(&self, name: &str, values: &Value, arguments: &[&str]) -> anyhow::Result<()> {
        let file = self.cluster.path("values.json");
        fs::write(&file, values.to_string())?;
        let file = format!("--values={}", file.display());
        let upgrade = ["upgrade", "--install", "--create-namespace", "--force-conflicts", name, &CHART, &file];
        self.helm(&[&upgrade, arguments, &["--set=image.repository=localhost/flotilla"]].concat()).await
    }

    /// Creates the namespace, and the Secret `flotilla-secret` with a new cluster secret.
    pub(super) async fn create_secret(&self) -> anyhow::Result<()> {
        let secret = printed(&["secret", "new", "--name", "registry.example.com"]).await?;
        self.kubectl(&["create", "namespace", "flotilla"]).await?;
        let literal = format!("--from-literal=cluster.secret={secret}");
        self.kubectl(&["create", "secret", "generic", "flotilla-secret", &literal]).await.map(drop)
    }

    /// Waits for an Event with this reason that contains these words.
    pub(super) async fn has_event(&self, reason: &str, words: &str) -> anyhow::Result<()> {
        with_retries(SOON, &format!("an Event {reason} mentions {words}"), async || {
            let selector = format!("--field-selector=reason={reason}");
            let messages = self.kubectl(&["get", "events", &selector, "-o=jsonpath={.items[*].message}"]).await?;
            ensure!(messages.contains(words), "they say {messages:?}");
            Ok(())
        })
        .await
    }

    pub(super) async fn helm_output(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let arguments = [&["--namespace", "flotilla"], arguments].concat();
        let said = self.cluster.kubernetes.run(&self.helm, &arguments, "").await?;
        ensure!(said.done && !said.err.to_lowercase().contains("warn"), "helm {}: {}", arguments.join(" "), said.err);
        Ok(said.out)
    }

    /// Installs a chart with these values, as in `a=1,b=2`, or upgrades to it. Does not wait.
    pub(super) async fn apply(&self, chart: &str, values: &str) -> anyhow::Result<()> {
        let values = format!("--set=image.repository=localhost/flotilla,{values}");
        let values = values.trim_end_matches(',');
        self.helm(&["upgrade", "--install", "--create-namespace", "--force-conflicts", "flotilla", chart, values]).await
    }

    /// Installs today's chart, waits until machines can pull, and creates an administrator.
    pub(super) async fn install(&self, values: &str) -> anyhow::Result<Login> {
        let began = Instant::now();
        self.apply(&CHART, values).await?;
        self.rolled_out().await?;
        self.machines_are_set_up().await?;
        println!("install the chart ({:.1} s)", began.elapsed().as_secs_f64());
        self.first_administrator().await
    }

    /// Removes the release, and waits until its pods are gone.
    pub(super) async fn uninstall(&self) -> anyhow::Result<()> {
        self.helm(&["uninstall", "flotilla"]).await?;
        self.has_no_pods("flotilla").await?;
        self.has_no_pods("flotilla-node-setup").await
    }

    pub(super) async fn first_administrator(&self) -> anyhow::Result<Login> {
        let said = self.flotilla(&["user", "add", "alice", "--admin"]).await?;
        let password = said.lines().find_map(|line| line.strip_prefix("password: ")).context("no password")?;
        self.log_in(password.to_owned()).await
    }

    /// Creates a robot, and returns its token.
    pub(super) async fn add_robot(&self, name: &str) -> anyhow::Result<String> {
        let said = self.flotilla(&["robot", "add", name]).await?;
        let token = said.split_whitespace().find(|word| word.starts_with("flotilla-robot-"));
        Ok(token.context("no token")?.to_owned())
    }

    /// After a new installation, the Service has another address, and the authority may be another one.
    pub(super) async fn log_in_again(&self, login: Login) -> anyhow::Result<Login> {
        self.log_in(login.password).await
    }

    pub(super) async fn log_in(&self, password: String) -> anyhow::Result<Login> {
        self.log_in_at("flotilla", password).await
    }

    /// Logs in at a release in the same namespace.
    pub(super) async fn log_in_at(&self, release: &'static str, password: String) -> anyhow::Result<Login> {
        let authority = self.flotilla_in(&format!("{release}-0"), &["ca"]).await?;
        let service = self.get(&format!("/api/v1/namespaces/flotilla/services/{release}")).await?;
        let client = client(release, &authority, &password, &service["spec"]["clusterIP"])?;
        with_retries(SOON, "the Service answers", async || Ok(client.get("/v2/").await?.expect(&[200])?)).await?;
        Ok(Login { client, release, authority, password })
    }

    pub(super) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.cluster.get(path).await
    }

    /// The pods with this name in their label, in the order of their own names.
    pub(super) async fn pods(&self, name: &str) -> anyhow::Result<Vec<Value>> {
        let list = self.get(&format!("{PODS}?labelSelector=app.kubernetes.io/name={name}")).await?;
        Ok(list["items"].as_array().cloned().unwrap_or_default())
    }

    pub(super) async fn machine_of(&self, pod: &str) -> anyhow::Result<&Machine> {
        let pod = self.get(&format!("{PODS}/{pod}")).await?;
        self.cluster.named(pod["spec"]["nodeName"].as_str().unwrap_or_default())
    }

    /// Waits until all nodes are up to date and ready.
    pub(super) async fn rolled_out(&self) -> anyhow::Result<()> {
        with_retries(READY_WITHIN, "all pods are up to date and ready", async || {
            let set = self.get(&format!("{APPS}/statefulsets/flotilla")).await?;
            let wanted = &set["spec"]["replicas"];
            let status = &set["status"];
            let is_new = status["observedGeneration"] == set["metadata"]["generation"];
            ensure!(is_new && status["updateRevision"] == status["currentRevision"], "{status}");
            // The status of the set is a moment behind that of a pod.
            let pods = self.pods("flotilla").await?;
            let ready = pods.iter().filter(|pod| is_ready(pod) && pod["metadata"]["deletionTimestamp"].is_null());
            ensure!(*wanted == pods.len() && *wanted == ready.count(), "{status}");
            Ok(())
        })
        .await
    }

    /// Waits until `node-setup` is up to date and ready everywhere, and containerd knows the registry.
    pub(super) async fn machines_are_set_up(&self) -> anyhow::Result<()> {
        with_retries(READY_WITHIN, "all machines are set up", async || {
            let set = self.get(&format!("{APPS}/daemonsets/flotilla-node-setup")).await?;
            let machines = self.cluster.all.len();
            let status = &set["status"];
            let is_new = status["observedGeneration"] == set["metadata"]["generation"];
            ensure!(is_new && status["updatedNumberScheduled"] == machines, "{status}");
            ensure!(status["numberReady"] == machines, "{status}");
            for machine in &self.cluster.all {
                ensure!(machine.file(HOSTS_FILE)?.exists(), "{} has no hosts.toml", machine.name);
            }
            Ok(())
        })
        .await
    }

    /// Waits until no pod has this name in its label.
    pub(super) async fn has_no_pods(&self, name: &str) -> anyhow::Result<()> {
        with_retries(SOON, "all pods are gone", async || {
            let left = self.pods(name).await?.len();
            ensure!(left == 0, "{left} of {name} are left");
            Ok(())
        })
        .await
    }

    /// No container has crashed. One of a new installation may exit once, to get the cluster secret mounted.
    pub(super) async fn none_restarted(&self) -> anyhow::Result<()> {
        for pod in [self.pods("flotilla").await?, self.pods("flotilla-node-setup").await?].concat() {
            let status = &pod["status"]["containerStatuses"][0];
            let allowed = u64::from(status["lastState"]["terminated"]["exitCode"] == 0);
            let is_fine = status["restartCount"].as_u64().unwrap_or_default() <= allowed;
            ensure!(is_fine, "{} was restarted: {}", pod["metadata"]["name"], status["lastState"]);
        }
        Ok(())
    }

    /// Pushes an image that everybody may pull, and runs it on each of these machines.
    pub(super) async fn runs_pushed_image(&self, login: &Login, tag: &str, on: &[&Machine]) -> anyhow::Result<()> {
        login.client.apply(PUBLIC).await?;
        login.client.push("public/app", tag, &images::sleeper(tag)?, Way::Put).await?;
        for machine in on {
            self.run_pod("default", machine, &format!("public/app:{tag}")).await?.map_err(anyhow::Error::msg)?;
        }
        Ok(())
    }

    /// Starts a pod with an image of the registry. The inner error is the reason why it cannot be pulled.
    pub(super) async fn run_pod(
        &self,
        namespace: &str,
        machine: &Machine,
        image: &str,
    ) -> anyhow::Result<Result<(), String>> {
        self.run_image(namespace, machine, &format!("{REGISTRY}/{image}")).await
    }

    /// As [`Self::run_pod`], with the full name of an image.
    pub(super) async fn run_image(
        &self,
        namespace: &str,
        machine: &Machine,
        image: &str,
    ) -> anyhow::Result<Result<(), String>> {
        let container = json!({"name": "app", "image": image, "imagePullPolicy": "Always"});
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "app-"},
            "spec": {"nodeName": machine.name, "containers": [container]},
        });
        let create = ["create", "-n", namespace, "--validate=false", "-o=jsonpath={.metadata.name}", "-f", "-"];
        let name = self.kubectl_with(&create, &pod.to_string()).await?;
        with_retries(SOON, "the pod runs, or its pull fails", async || {
            let status = &self.get(&format!("/api/v1/namespaces/{namespace}/pods/{name}")).await?["status"];
            let state = &status["containerStatuses"][0]["state"];
            match state["waiting"]["reason"].as_str() {
                None if state["running"].is_object() => Ok(Ok(())),
                Some("ErrImagePull" | "ImagePullBackOff") => Ok(Err(state["waiting"]["message"].to_string())),
                _ => bail!("{status}"),
            }
        })
        .await
    }
}

/// What the program under test prints on this computer.
pub(super) async fn printed(arguments: &[&str]) -> anyhow::Result<String> {
    let output = tokio::process::Command::new(binary()?).args(arguments).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Waits until this many nodes vote and have all their blobs.
pub(super) async fn is_healthy(client: &Client, nodes: usize) -> anyhow::Result<Status> {
    with_retries(READY_WITHIN, "the cluster is healthy", async || {
        let status = client.get("/api/v1/cluster").await?.expect(&[200])?;
        let status: Status = serde_json::from_slice(&status.body)?;
        let voters = status.nodes.iter().filter(|member| member.role != "learner").count();
        let is_whole = status.nodes.iter().all(|member| member.blobs.as_ref().is_some_and(|blobs| blobs.missing == 0));
        let is_complete = status.nodes.len() == nodes && voters == nodes && is_whole;
        ensure!(status.verdict == "healthy" && is_complete, "{status:?}");
        Ok(status)
    })
    .await
}
