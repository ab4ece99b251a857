//! One pod from its start to its end.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::container::{Pod, list, text};
use super::network::{HOSTS, Sandbox};
use super::probe::{Probe, ask};
use super::{Container, FORMER, MACHINE, Machine};
use crate::client::Method;
use crate::fixture::SOON;
use crate::process::{Process, Signal};

/// How often a pod is looked at.
const PACE: Duration = Duration::from_millis(200);

/// How long a container that has ended waits for its restart. A kubelet waits longer each time.
const BACK_OFF: Duration = Duration::from_secs(1);

/// Where a container's log says why it ended.
const LAST_LINES: usize = 10;

/// How often volumes are updated. A kubelet takes up to a minute, so the first restart may still find the old content.
const UPDATE_EACH: Duration = Duration::from_secs(3);

/// A pod and its current state.
struct Running<'a> {
    machine: &'a Machine,
    pod: Pod,
    sandbox: Sandbox,
    is_bound: bool,
    volumes: BTreeMap<String, PathBuf>,
    updated: Option<Instant>,
    process: Option<Process>,
    restarts: u64,
    restart_at: Instant,
    startup: Option<Probe>,
    readiness: Option<Probe>,
    liveness: Option<Probe>,
    /// The startup probe has succeeded.
    is_started: bool,
    is_ready: bool,
    /// Why the container does not run.
    waits_for: String,
    /// The status that the API server has.
    reported: Value,
}

impl Machine {
    /// Runs a pod until it is deleted.
    pub(super) async fn run(&self, mut pod: Pod) -> anyhow::Result<()> {
        let services = self.services_of(&pod).await?;
        let sandbox = self.network.lock().await.sandbox(&pod.name, &pod.host_names(), &services).await?;
        let address = sandbox.address;
        pod.object["spec"]["nodeName"] = MACHINE.into();
        pod.object["status"]["podIP"] = address.to_string().into();
        let running = Running {
            machine: self,
            startup: Probe::of(pod.container(), "startupProbe", address)?,
            readiness: Probe::of(pod.container(), "readinessProbe", address)?,
            liveness: Probe::of(pod.container(), "livenessProbe", address)?,
            pod,
            sandbox,
            is_bound: false,
            volumes: BTreeMap::new(),
            updated: None,
            process: None,
            restarts: 0,
            restart_at: Instant::now(),
            is_started: false,
            is_ready: false,
            waits_for: String::new(),
            reported: Value::Null,
        };
        let result = running.live().await;
        self.network.lock().await.forget(address)?;
        result
    }

    /// Services that only select this pod. There is no kube-proxy, so the pod itself gets their addresses.
    async fn services_of(&self, pod: &Pod) -> anyhow::Result<Vec<(Ipv4Addr, String)>> {
        // Unlike the other requests of a kubelet, this one is not repeated.
        let services = self.api.clone().with_timeout(SOON).get(&pod.path("services", "")).await?.expect(&[200])?.json();
        let own = list(&services["items"]).filter_map(|service| {
            let selected = &service["spec"]["selector"]["statefulset.kubernetes.io/pod-name"];
            let address = service["spec"]["clusterIP"].as_str().filter(|_| *selected == *pod.name)?;
            let name = service["metadata"]["name"].as_str()?;
            Some((address.parse().ok()?, format!("{name} {name}.{0} {name}.{0}.svc", pod.namespace)))
        });
        Ok(own.collect())
    }
}

impl Running<'_> {
    async fn live(mut self) -> anyhow::Result<()> {
        let path = self.pod.path("pods", &self.pod.name);
        loop {
            match self.machine.object(&path).await {
                Ok(Some(pod)) if pod["metadata"]["uid"] == *self.pod.uid => {
                    if let Some(seconds) = pod["metadata"]["deletionGracePeriodSeconds"].as_u64() {
                        self.stop(Duration::from_secs(seconds)).await?;
                        self.machine.delete(&format!("{path}?gracePeriodSeconds=0")).await;
                        return Ok(());
                    }
                }
                // Deleted without a grace period.
                Ok(_) => return Ok(()),
                // Pods run without the API server, too.
                Err(_) => {}
            }
            if let Err(problem) = self.step().await {
                self.waits_for = format!("{problem:#}");
            }
            self.report().await;
            sleep(PACE).await;
        }
    }

    /// Starts the container if it does not run. If it does, asks its probes.
    async fn step(&mut self) -> anyhow::Result<()> {
        if !self.is_bound {
            self.bind().await?;
        }
        if self.updated.is_none_or(|updated| updated.elapsed() > UPDATE_EACH) {
            match self.machine.volumes(&self.pod).await {
                Ok(volumes) => self.volumes = volumes,
                Err(problem) if self.volumes.is_empty() => return Err(problem),
                // The container keeps what it has.
                Err(_) => {}
            }
            self.updated = Some(Instant::now());
        }
        let ended = self.process.as_mut().map(Process::ended).transpose()?.flatten();
        if let Some(status) = ended {
            self.end(&format!("the container ended: {status}"));
        }
        match self.process {
            Some(_) => self.probe().await,
            None if self.restart_at > Instant::now() => {}
            None => self.start().await?,
        }
        Ok(())
    }

    /// Binds the pod to the machine once its claims exist, as the scheduler does.
    async fn bind(&mut self) -> anyhow::Result<()> {
        for volume in list(&self.pod.object["spec"]["volumes"]) {
            if let Some(claim) = volume["persistentVolumeClaim"]["claimName"].as_str() {
                self.machine.claim(&self.pod, claim).await?;
            }
        }
        let binding = json!({
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": {"name": self.pod.name, "uid": self.pod.uid},
            "target": {"apiVersion": "v1", "kind": "Node", "name": MACHINE},
        });
        let path = self.pod.path("pods", &format!("{}/binding", self.pod.name));
        self.machine.send(Method::POST, &path, &binding).await?;
        self.is_bound = true;
        Ok(())
    }

    async fn start(&mut self) -> anyhow::Result<()> {
        let (machine, pod) = (self.machine, &self.pod);
        let mut maps = BTreeMap::new();
        for source in list(&pod.container()["envFrom"]) {
            let name = text(&source["configMapRef"]["name"])?;
            maps.extend(machine.object(&pod.path("configmaps", name)).await?.map(|map| (name.to_owned(), map)));
        }
        let mut environment = pod.environment(&maps)?;
        environment.insert("HOSTNAME".to_owned(), pod.name.clone());
        environment.insert("PATH".to_owned(), "/usr/sbin:/usr/bin:/sbin:/bin".to_owned());
        environment.extend(machine.api_server.clone());
        let log = OpenOptions::new().create(true).append(true).open(machine.log(&pod.name))?;
        let ids = pod.ids()?.map(|id| id.to_string());
        let is_former = text(&pod.container()["image"])?.ends_with(&format!(":{FORMER}"));
        let program = machine.former.as_ref().filter(|_| is_former).unwrap_or(&machine.program);
        let mut command = self.sandbox.command(&["--net", "--uts"]);
        command.args(["unshare", "--mount", "sh"]).arg(machine.folder.join("enter.sh"));
        command.arg(machine.folder.join("root")).arg(program).arg(machine.folder.join(HOSTS)).args(&ids);
        for mount in list(&pod.container()["volumeMounts"]) {
            command.arg(&self.volumes[text(&mount["name"])?]).arg(text(&mount["mountPath"])?);
        }
        command.arg("--").args(pod.arguments(&environment)?);
        command.env_clear().envs(&environment).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let process = Process::start(command)?;
        let container = Container { process: process.id(), environment, ids };
        machine.containers.lock().insert(pod.name.clone(), container);
        self.process = Some(process);
        Ok(())
    }

    async fn probe(&mut self) {
        let http = &self.machine.http;
        if !self.is_started {
            match ask(&mut self.startup, http).await {
                Some(true) => self.is_started = true,
                Some(false) => self.fail("startup"),
                None => {}
            }
            return;
        }
        self.is_ready = ask(&mut self.readiness, http).await.unwrap_or(self.is_ready);
        if ask(&mut self.liveness, http).await == Some(false) {
            self.fail("liveness");
        }
    }

    fn fail(&mut self, probe: &str) {
        self.machine.complain(&format!("the {probe} probe of {} failed", self.pod.name));
        self.end(&format!("the {probe} probe failed"));
    }

    /// Kills the container if it still runs. It will be restarted.
    fn end(&mut self, reason: &str) {
        self.process = None;
        self.machine.containers.lock().remove(&self.pod.name);
        (self.is_started, self.is_ready) = (false, false);
        self.restarts += 1;
        self.restart_at = Instant::now() + BACK_OFF;
        self.waits_for = reason.to_owned();
    }

    /// Stops the container before the pod is deleted: the hook, SIGTERM, and what is left of the grace period.
    async fn stop(&mut self, grace: Duration) -> anyhow::Result<()> {
        let Some(process) = &mut self.process else { return Ok(()) };
        let hook = self.pod.container()["lifecycle"]["preStop"]["sleep"]["seconds"].as_u64().unwrap_or(0);
        let hook = Duration::from_secs(hook).min(grace);
        sleep(hook).await;
        if let Some(status) = process.ended()? {
            // A node stops when the others have removed it from the cluster.
            let log = std::fs::read_to_string(self.machine.log(&self.pod.name))?;
            if !log.lines().rev().take(LAST_LINES).any(|line| line.contains("was removed from the cluster")) {
                self.machine.complain(&format!("{} ended before SIGTERM with {status}", self.pod.name));
            }
            self.end("deleted");
            return Ok(());
        }
        process.send(Signal::Terminate)?;
        let ended = async {
            loop {
                match process.ended() {
                    Ok(None) => sleep(PACE).await,
                    ended => return ended,
                }
            }
        };
        match timeout(grace - hook, ended).await {
            Ok(Ok(Some(status))) if status.success() => {}
            Ok(status) => self.machine.complain(&format!("{} ended after SIGTERM with {status:?}", self.pod.name)),
            Err(_) => self.machine.complain(&format!("{} did not end within its grace period", self.pod.name)),
        }
        self.end("deleted");
        Ok(())
    }

    /// Tells the API server the status of the pod if it has changed.
    async fn report(&mut self) {
        let is_ready = self.is_ready && !self.machine.held_unready.lock().contains(&self.pod.name);
        let condition =
            |kind: &str, is_true: bool| json!({"type": kind, "status": if is_true { "True" } else { "False" }});
        let state = match self.process {
            Some(_) => json!({"running": {}}),
            None => json!({"waiting": {"reason": "Waiting", "message": self.waits_for}}),
        };
        let container = self.pod.container();
        let address = self.sandbox.address;
        let status = json!({"status": {
            "phase": if self.process.is_some() || self.restarts > 0 { "Running" } else { "Pending" },
            "podIP": address,
            "podIPs": [{"ip": address}],
            "conditions": [
                condition("PodScheduled", self.is_bound),
                condition("Initialized", true),
                condition("ContainersReady", is_ready),
                condition("Ready", is_ready),
            ],
            "containerStatuses": [{
                "name": container["name"],
                "image": container["image"],
                "imageID": "",
                "ready": is_ready,
                "started": self.is_started,
                "restartCount": self.restarts,
                "state": state,
            }],
        }});
        let path = self.pod.path("pods", &format!("{}/status", self.pod.name));
        // If this fails, the next round repeats it.
        if status != self.reported && self.machine.send(Method::PATCH, &path, &status).await.is_ok() {
            self.reported = status;
        }
    }
}
