//! A second machine in the cluster, with a real kubelet and containerd. It shares its files with the first one, where the
//! stand-in runs `node-setup`. There is no scheduler and no network plugin: pods must name it, and use its network.

use std::fs::{self, OpenOptions};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use serde_json::{Value, json};

use super::Pods;
use super::network::{GATEWAY, run};
use crate::process::{self, Signal};

const OWN_CGROUP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/tools/own-cgroup");
const BOOT: &str = include_str!("boot.sh");

/// The running machine. Dropping it ends all its processes, and deletes its images.
#[derive(Debug)]
pub struct RealKubelet {
    process: Child,
    log: PathBuf,
}

impl RealKubelet {
    /// The name of its Node.
    pub const NAME: &str = "real";

    /// Starts the `kubelet` with these further flags. Anonymous clients must be able to pull the `pause` image.
    ///
    /// # Errors
    /// Its files cannot be written. Whether it keeps running is another matter.
    pub async fn start(pods: &Pods, kubelet: &Path, pause: &str, flags: &[String]) -> anyhow::Result<Self> {
        let folder = pods.folder.path().join(Self::NAME);
        fs::create_dir_all(&folder)?;
        fs::write(folder.join("containerd.toml"), containerd(pause, &pods.host_file("etc/containerd/certs.d")))?;
        fs::write(folder.join("kubelet.json"), configuration().to_string())?;
        fs::write(folder.join("kubeconfig"), kubeconfig(pods).await?.to_string())?;
        let log = folder.join("kubelet.log");
        let output = OpenOptions::new().create(true).append(true).open(&log)?;
        let mut command = Command::new(OWN_CGROUP);
        command.args(["bash", "-c", BOOT, "boot.sh"]).arg(&folder).arg(kubelet);
        command.arg("--config").arg(folder.join("kubelet.json")).arg("--kubeconfig").arg(folder.join("kubeconfig"));
        command.args(["--hostname-override", Self::NAME, "--node-ip", &GATEWAY.to_string()]).args(flags);
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        Ok(Self { process: process::spawn(command).context(OWN_CGROUP)?, log })
    }

    /// Its `/proc`, as seen from outside.
    ///
    /// # Errors
    /// It has ended.
    pub fn processes(&self) -> anyhow::Result<PathBuf> {
        let inside = run(Command::new("pgrep").args(["--parent", &self.process.id().to_string()]))?;
        Ok(format!("/proc/{}/root/proc", inside.trim()).into())
    }

    /// The file with its configuration.
    pub fn configuration_file(&self) -> PathBuf {
        self.log.with_file_name("kubelet.json")
    }

    /// What the kubelet has logged, also before restarts.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for RealKubelet {
    fn drop(&mut self) {
        // An error means that it has ended already.
        let _ = process::send(&mut self.process, Signal::Terminate);
        let _ = self.process.wait();
    }
}

/// All releases of containerd in use read version 2.
fn containerd(pause: &str, hosts: &Path) -> String {
    let cri = "plugins.'io.containerd.grpc.v1.cri'";
    format!(
        "version = 2\ndisabled_plugins = ['io.containerd.internal.v1.opt']\n\
         [{cri}]\nsandbox_image = '{pause}'\nrestrict_oom_score_adj = true\ndisable_apparmor = true\n\
         [{cri}.containerd]\nsnapshotter = 'native'\n\
         [{cri}.cni]\nconf_dir = '/run/cni'\n\
         [{cri}.registry]\nconfig_path = {hosts:?}\n"
    )
}

fn configuration() -> Value {
    json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "volumePluginDir": "/var/lib/volume-plugins",
        "resolvConf": "",
        "enableServer": false,
        "healthzPort": 0,
        "failSwapOn": false,
        "failCgroupV1": false,
        "cgroupsPerQOS": false,
        "enforceNodeAllocatable": [],
        "localStorageCapacityIsolation": false,
        "evictionHard": {"memory.available": "0%"},
        "makeIPTablesUtilChains": false,
        "protectKernelDefaults": true,
        "oomScoreAdj": 0,
    })
}

/// The administrator's, but the API server treats all requests as those of the machine.
async fn kubeconfig(pods: &Pods) -> anyhow::Result<Value> {
    let said = pods.kubernetes.kubectl(&["config", "view", "--raw", "--output=json"]).await?;
    let mut config: Value = serde_json::from_str(&said.out).context(said.err)?;
    let user = &mut config["users"][0]["user"];
    user["as"] = json!(format!("system:node:{}", RealKubelet::NAME));
    user["as-groups"] = json!(["system:nodes"]);
    Ok(config)
}
