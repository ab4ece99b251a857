//! A real Kubernetes cluster on this machine: etcd, API server, controllers, scheduler and CoreDNS, and machines with
//! kubelet, kube-proxy, containerd, runc and a CNI bridge. Nothing enforces NetworkPolicies.
//!
//! The process that starts it runs in an [`ENCLOSURE`], together with the control plane, and reaches pods and Services from
//! there. All names and addresses only exist in that enclosure, and no route leads out of it.
//!
//! Trace: `lan` builds the network → [`Kubernetes`] starts the control plane → `boot` starts each [`Machine`] → it gets
//! [`images`] → the scheduler and its kubelet do the rest.

pub mod images;
mod machine;

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::kubernetes::Kubernetes;
use crate::namespaces::run;
use crate::tools;
use crate::wait::with_retries;
pub use machine::Machine;

/// What the process must be started with, in new network and mount namespaces. If the test is killed, even with its whole
/// process group, `own-cgroup` gets SIGTERM: it ends all processes and deletes the control groups.
pub const ENCLOSURE: [&str; 5] = ["setsid", "setpriv", "--pdeathsig", "TERM", OWN_CGROUP];

const OWN_CGROUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/tools/own-cgroup");
const LAN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/machines/lan");
const PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";

/// How long a machine may take for a step, on a very busy computer.
const SOON: Duration = Duration::from_secs(180);

/// Local volumes on each machine. One that was used is not used again.
const VOLUMES: usize = 8;

/// The size and the network of a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// How many machines there are, at most 9.
    pub machines: u8,
    /// Machines, pods and Services have IPv6 addresses, and no others.
    pub ipv6_only: bool,
    /// For how long the Node of a dead machine stays ready. Kubernetes' default is 50 seconds.
    pub node_grace: Duration,
    /// The machines run containerd 2 from the test tools, instead of the containerd of this computer.
    pub containerd_2: bool,
}

/// The addresses in a cluster. `@` stands for the number of a machine.
struct Addresses {
    control: &'static str,
    machine: &'static str,
    prefix: &'static str,
    pods: &'static str,
    all_pods: &'static str,
    services: &'static str,
}

const IPV4: Addresses = Addresses {
    control: "10.99.0.1",
    machine: "10.99.0.1@",
    prefix: "24",
    pods: "10.244.@.0/24",
    all_pods: "10.244.0.0/16",
    services: "10.96.0.0/16",
};

const IPV6: Addresses = Addresses {
    control: "fd00:99::1",
    machine: "fd00:99::1@",
    prefix: "64",
    pods: "fd00:244:@::/64",
    all_pods: "fd00:244::/32",
    services: "fd00:96::/112",
};

/// The cluster. Dropping it ends its processes and removes what they stored.
#[derive(Debug)]
pub struct Machines {
    /// The machines `m1`, `m2` and so on. They come first, so that they end before their folder is removed.
    pub all: Vec<Machine>,
    /// The control plane.
    pub kubernetes: Kubernetes,
    /// Where the machines reach this process.
    pub address: IpAddr,
}

impl Machines {
    /// Starts a cluster, and waits until it can run pods.
    ///
    /// # Errors
    /// Something does not start, or a program is missing.
    pub async fn start(options: Options) -> anyhow::Result<Self> {
        let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
        let needed = ["conda/bin/coredns", "conda/bin/kubelet", "/usr/bin/containerd", "/usr/lib/cni/bridge"];
        let [dns, ..] = tools::find(needed)?;
        ensure!(std::process::id() == 1, "a cluster only starts in an enclosure of its own");
        let conda = dns.ancestors().nth(2).context("the folder of conda")?;
        let addresses = if options.ipv6_only { IPV6 } else { IPV4 };
        let mut variables = vec![
            ("PATH", PATH.to_owned()),
            ("MACHINES", options.machines.to_string()),
            ("CONTROL_ADDRESS", addresses.control.to_owned()),
            ("MACHINE_ADDRESS", addresses.machine.to_owned()),
            ("PREFIX", addresses.prefix.to_owned()),
            ("POD_ADDRESSES", addresses.pods.to_owned()),
            ("ALL_POD_ADDRESSES", addresses.all_pods.to_owned()),
            ("SERVICE_ADDRESSES", addresses.services.to_owned()),
            ("OWN_CGROUP", OWN_CGROUP.to_owned()),
            ("PROGRAMS", conda.display().to_string()),
        ];
        if options.containerd_2 {
            let [containerd, shim] = tools::find(["containerd", "containerd-shim-runc-v2"])?;
            variables.push(("CONTAINERD", containerd.display().to_string()));
            variables.push(("CONTAINERD_SHIM", shim.display().to_string()));
        }
        run(Command::new(LAN).envs(variables.clone()))?;

        let address = addresses.control.parse()?;
        let names: Vec<String> = (1..=options.machines).map(Machine::name_of).collect();
        let api_server = SocketAddr::new(address, 6443);
        let kubernetes = Kubernetes::for_machines(programs, api_server, &names, addresses.services).await?;
        variables.push(("FOLDER", kubernetes.path("").display().to_string()));
        let all = (1..=options.machines).map(|number| Machine::new(number, kubernetes.path(""), variables.clone()));
        let mut cluster = Self { all: all.collect(), kubernetes, address };
        let started = cluster.complete(&conda.join("bin"), &addresses, options.node_grace).await;
        cluster.judged(started).await?;
        Ok(cluster)
    }

    /// Starts everything besides the API server.
    async fn complete(&mut self, programs: &Path, addresses: &Addresses, node_grace: Duration) -> anyhow::Result<()> {
        let kubeconfig = self.kubernetes.kubeconfig();
        let corefile = self.kubernetes.path("Corefile");
        let grace = format!("--node-monitor-grace-period={}s", node_grace.as_secs());
        self.kubernetes.start_controllers_with(&programs.join("kube-controller-manager"), &grace)?;
        let command = |name: &str, arguments: &[&str]| {
            let mut command = Command::new(programs.join(name));
            command.env_clear().env("PATH", PATH).args(arguments);
            command
        };
        let config = format!("--kubeconfig={}", kubeconfig.display());
        let scheduler = command("kube-scheduler", &[&config, "--leader-elect=false", "--secure-port=0"]);
        self.kubernetes.spawn("scheduler", scheduler)?;
        // With the cache and the time to live that kubeadm configures.
        let zones = format!("kubernetes cluster.local {{\nkubeconfig {} test\nttl 30\n}}", kubeconfig.display());
        fs::write(&corefile, format!(".:53 {{\n{zones}\ncache 30\n}}\n"))?;
        self.kubernetes.spawn("coredns", command("coredns", &["-conf", &corefile.display().to_string()]))?;
        // Leads the API server and the test to Services. It needs the name of some Node.
        let mut proxy = command("kube-proxy", &[&config, "--hostname-override=m1", "--oom-score-adj=0"]);
        proxy.args(["--conntrack-max-per-core=0", "--cluster-cidr", addresses.all_pods]);
        self.kubernetes.spawn("kube-proxy", proxy)?;

        try_join_all(self.all.iter().map(Machine::power_on)).await?;
        let pause = self.kubernetes.path("pause.tar");
        images::write_archive(&images::sleeper("pause")?, "localhost/pause:1", &pause)?;
        self.load(&pause, "localhost/pause:1").await?;
        self.create_volumes().await?;
        with_retries(SOON, "all machines are ready", async || {
            for machine in &self.all {
                ensure!(self.is_ready(machine).await?, "{} is not", machine.name);
            }
            self.get("/api/v1/namespaces/default/serviceaccounts/default").await.map(drop)
        })
        .await
    }

    async fn create_volumes(&self) -> anyhow::Result<()> {
        let mut items = vec![json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass",
            "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
            "allowVolumeExpansion": true,
        })];
        for machine in &self.all {
            let here = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [machine.name]});
            for number in 1..=VOLUMES {
                let path = format!("/var/lib/volumes/{number}");
                fs::create_dir_all(machine.file(&path)?)?;
                items.push(json!({
                    "apiVersion": "v1", "kind": "PersistentVolume",
                    "metadata": {"name": format!("{}-{number}", machine.name)},
                    "spec": {
                        "storageClassName": "local", "capacity": {"storage": "100Gi"}, "accessModes": ["ReadWriteOnce"],
                        "local": {"path": path},
                        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
                    },
                }));
            }
        }
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string();
        let said = self.kubernetes.kubectl_with(&["create", "--validate=false", "-f", "-"], &list).await?;
        ensure!(said.done, "{}", said.err);
        Ok(())
    }

    /// Gives all machines the image in an OCI archive, under this name.
    pub async fn load(&self, archive: &Path, name: &str) -> anyhow::Result<()> {
        let original = images::name_in(archive)?;
        try_join_all(self.all.iter().map(async |machine| {
            machine.run_with("ctr -n k8s.io images import -", fs::File::open(archive)?.into()).await?;
            if original != name {
                machine.run(&format!("ctr -n k8s.io images tag --force {original} {name}")).await?;
            }
            anyhow::Ok(())
        }))
        .await
        .map(drop)
    }

    /// The machine of this name.
    pub fn named(&self, name: &str) -> anyhow::Result<&Machine> {
        self.all.iter().find(|machine| machine.name == name).with_context(|| format!("no machine {name:?}"))
    }

    /// What the API server has at this path.
    pub async fn get(&self, path: &str) -> anyhow::Result<Value> {
        Ok(self.kubernetes.client().get(path).await?.expect(&[200])?.json())
    }

    /// Whether Kubernetes considers the machine ready.
    pub async fn is_ready(&self, machine: &Machine) -> anyhow::Result<bool> {
        Ok(is_ready(&self.get(&format!("/api/v1/nodes/{}", machine.name)).await?))
    }

    /// A file beside the logs of the cluster.
    pub fn path(&self, name: &str) -> PathBuf {
        self.kubernetes.path(name)
    }

    /// Adds the pods and the latest warnings to an error, and keeps the logs.
    pub async fn judged<T>(&mut self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        if result.is_ok() && env::var_os("FLOTILLA_KEEP").is_none() {
            return result;
        }
        self.kubernetes.keep();
        let warnings = ["events", "--field-selector=type=Warning", "--sort-by=.lastTimestamp"];
        for what in [&["pods", "-o=wide"][..], &warnings] {
            let said = self.kubernetes.kubectl(&[&["get", "-A", "--request-timeout=10s"], what].concat()).await?;
            let lines: Vec<&str> = said.out.lines().collect();
            println!("{}", lines[lines.len().saturating_sub(20)..].join("\n"));
        }
        println!("data and logs are kept in {}", self.path("").display());
        result
    }
}

/// Whether the condition `Ready` of a pod or a Node is true.
pub fn is_ready(object: &Value) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}
