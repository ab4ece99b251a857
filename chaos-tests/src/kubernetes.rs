//! A real control plane of Kubernetes: an API server with its own etcd, the controller manager where a test needs it, and
//! kubectl. [`crate::machines`] adds all that runs pods.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use tempfile::TempDir;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

use crate::client::{Client, trusting_http};
use crate::ports;
use crate::process::{Process, Signal};
use crate::wait::until_ok;

/// How long it may take until the API server answers.
const START_LIMIT: Duration = Duration::from_secs(120);

/// How long a call of kubectl may take.
const CALL_LIMIT: Duration = Duration::from_secs(240);

/// What the API server asks of whoever calls it.
const TOKEN: &str = "flotilla-test";

const API_SERVER: &str = "api-server";

/// All but those that need heartbeats of kubelets, or a driver for volumes.
const CONTROLLERS: &str = "--controllers=*,-node-lifecycle-controller,-taint-eviction-controller,\
                           -persistentvolume-binder-controller,-persistentvolume-attach-detach-controller";

/// All requests of pods, and everything that changes pods, with what the webhooks add to it.
const AUDIT_POLICY: &str = "\
apiVersion: audit.k8s.io/v1
kind: Policy
rules:
  - level: Metadata
    userGroups: [system:serviceaccounts]
    omitStages: [RequestReceived]
  - level: Metadata
    verbs: [create, update, patch]
    omitStages: [RequestReceived]
  - level: None
";

/// The control plane. Dropping it ends its processes and removes what they stored.
#[derive(Debug)]
pub struct Kubernetes {
    folder: TempDir,
    kubectl: PathBuf,
    /// Where the API server listens.
    address: SocketAddr,
    processes: BTreeMap<&'static str, Process>,
}

/// What kubectl said.
#[derive(Debug, Clone)]
pub struct Said {
    /// Its exit status was 0.
    pub done: bool,
    /// Standard output.
    pub out: String,
    /// Standard error: warnings, and why something was refused.
    pub err: String,
}

impl Kubernetes {
    /// Starts etcd and the API server from these programs on loopback, and waits until it is ready. There are no
    /// controllers: objects are only admitted, stored and shown.
    ///
    /// # Errors
    /// One of them does not start; the end of its log is part of the error.
    pub async fn start([etcd, api_server, kubectl]: [PathBuf; 3]) -> anyhow::Result<Self> {
        let port = ports::free(1)?[0];
        // The API server refuses to announce a loopback address. Nobody uses this one.
        let advertised = ["--advertise-address", "192.0.2.1", "--service-cluster-ip-range", "10.77.255.0/24"];
        // Nobody creates the ServiceAccount that every pod would need.
        let others = [&advertised[..], &["--disable-admission-plugins", "ServiceAccount"]].concat();
        Self::launch([etcd, api_server, kubectl], (Ipv4Addr::LOCALHOST, port).into(), &[], &others).await
    }

    /// [`Kubernetes::start`] at this address, for the kubelets of these machines and this range of Services' addresses.
    pub(crate) async fn for_machines(
        programs: [PathBuf; 3],
        address: SocketAddr,
        machines: &[String],
        services: &str,
    ) -> anyhow::Result<Self> {
        let others = [
            &format!("--advertise-address={}", address.ip()),
            &format!("--service-cluster-ip-range={services}"),
            "--kubelet-preferred-address-types=InternalIP",
            "--allow-privileged",
            // Kubelets may only do what they may in any cluster.
            "--authorization-mode=Node",
            "--enable-admission-plugins=NodeRestriction",
        ];
        Self::launch(programs, address, machines, &others).await
    }

    /// Starts this program as the controller manager.
    pub fn start_controllers(&mut self, manager: &Path) -> anyhow::Result<()> {
        self.start_controllers_with(manager, CONTROLLERS)
    }

    pub(crate) fn start_controllers_with(&mut self, manager: &Path, option: &str) -> anyhow::Result<()> {
        let mut command = Command::new(manager);
        command.arg("--kubeconfig").arg(self.kubeconfig());
        command.arg("--service-account-private-key-file").arg(self.path("service-accounts.key"));
        // The API server issued its own certificate, and stored it with the authority.
        command.arg("--root-ca-file").arg(self.path("certificates/apiserver.crt"));
        command.args(["--leader-elect=false", "--secure-port=0", option]);
        self.spawn("controller-manager", command)
    }

    async fn launch(
        [etcd, api_server, kubectl]: [PathBuf; 3],
        address: SocketAddr,
        machines: &[String],
        others: &[&str],
    ) -> anyhow::Result<Self> {
        let folder = tempfile::Builder::new().prefix("flotilla-kubernetes-").tempdir()?;
        let mut kubernetes = Self { kubectl, processes: BTreeMap::new(), folder, address };
        let ports = ports::free(2)?;
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let path = |name: &str| kubernetes.path(name).display().to_string();
        fs::write(path("audit.yaml"), AUDIT_POLICY)?;
        let mut tokens = format!("{TOKEN},admin,1,system:masters\n");
        for machine in machines {
            tokens += &format!("{TOKEN}-{machine},system:node:{machine},{machine},system:nodes\n");
            fs::write(path(&format!("{machine}.kubeconfig")), kubeconfig(address, &format!("{TOKEN}-{machine}")))?;
        }
        fs::write(path("tokens.csv"), tokens)?;
        let signing = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        fs::write(path("service-accounts.key"), signing.serialize_pem())?;
        fs::write(path("service-accounts.pub"), signing.public_key_pem())?;
        fs::write(kubernetes.kubeconfig(), kubeconfig(address, TOKEN))?;
        // Helm warns if others can read it.
        fs::set_permissions(kubernetes.kubeconfig(), Permissions::from_mode(0o600))?;
        let mut store = Command::new(etcd);
        store.args(["--data-dir".into(), path("etcd")]);
        store.args(["--listen-client-urls".into(), url(ports[0]), "--advertise-client-urls".into(), url(ports[0])]);
        store.args(["--listen-peer-urls".into(), url(ports[1]), "--initial-advertise-peer-urls".into(), url(ports[1])]);
        store.args(["--initial-cluster".into(), format!("default={}", url(ports[1]))]);
        // It holds nothing that outlives the test.
        store.arg("--unsafe-no-fsync");
        let mut server = Command::new(api_server);
        server.args(["--etcd-servers".into(), url(ports[0]), "--secure-port".into(), address.port().to_string()]);
        server.args(["--bind-address".into(), address.ip().to_string()]);
        server.args(["--cert-dir".into(), path("certificates"), "--token-auth-file".into(), path("tokens.csv")]);
        server.args(["--service-account-key-file".into(), path("service-accounts.pub")]);
        server.args(["--service-account-signing-key-file".into(), path("service-accounts.key")]);
        server.args(["--service-account-issuer", "https://kubernetes.default.svc"]);
        // Volumes of images are on by default from Kubernetes 1.35 on.
        server.args(["--feature-gates", "ImageVolume=true"]);
        server.args(["--authorization-mode", "RBAC"]);
        server.args(["--audit-policy-file".into(), path("audit.yaml"), "--audit-log-path".into(), path("audit.log")]);
        server.args(others);
        for (name, command) in [("etcd", store), (API_SERVER, server)] {
            kubernetes.spawn(name, command)?;
        }
        let ready = kubernetes.wait_ready().await;
        ready.with_context(|| kubernetes.log_tails())?;
        Ok(kubernetes)
    }

    /// Starts a further program of the control plane.
    pub(crate) fn spawn(&mut self, name: &'static str, mut command: Command) -> anyhow::Result<()> {
        let log = File::create(self.path(&format!("{name}.log")))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.processes.insert(name, Process::start(command).context(name)?);
        Ok(())
    }

    async fn wait_ready(&mut self) -> anyhow::Result<()> {
        let client = self.client().with_timeout(Duration::from_secs(2));
        let ended = until_ok(START_LIMIT, "the API server is ready", async || {
            if self.processes.values_mut().any(|process| !matches!(process.ended(), Ok(None))) {
                return Ok(true);
            }
            client.get("/readyz").await?.expect(&[200])?;
            Ok(false)
        });
        ensure!(!ended.await?, "etcd or the API server has ended");
        Ok(())
    }

    /// A file in the folder with the logs and data.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Keeps that folder after the end.
    pub(crate) fn keep(&mut self) {
        self.folder.disable_cleanup(true);
    }

    /// How clients reach the API server: the path of a kubeconfig.
    pub fn kubeconfig(&self) -> PathBuf {
        self.path("kubeconfig")
    }

    /// Writes a kubeconfig that logs in with this token instead, and returns its path.
    pub(crate) fn kubeconfig_with(&self, token: &str) -> anyhow::Result<PathBuf> {
        let path = self.path("token.kubeconfig");
        fs::write(&path, kubeconfig(self.address, token))?;
        Ok(path)
    }

    /// A client of the API server with all permissions.
    pub fn client(&self) -> Client {
        let client = Client::over(trusting_http(), vec![format!("https://{}", self.address)]);
        client.authorized(&format!("Bearer {TOKEN}"))
    }

    /// The API server neither answers nor closes its connections.
    pub fn hang(&mut self) -> anyhow::Result<()> {
        self.send(Signal::Stop)
    }

    /// The API server continues after [`Kubernetes::hang`].
    pub fn resume(&mut self) -> anyhow::Result<()> {
        self.send(Signal::Continue)
    }

    fn send(&mut self, signal: Signal) -> anyhow::Result<()> {
        Ok(self.processes.get_mut(API_SERVER).context("an API server")?.send(signal)?)
    }

    /// Runs kubectl.
    ///
    /// # Errors
    /// It cannot be started, or does not end. What the API server refuses is no error.
    pub async fn kubectl(&self, arguments: &[&str]) -> anyhow::Result<Said> {
        self.kubectl_with(arguments, "").await
    }

    /// Runs kubectl with this on its standard input.
    pub async fn kubectl_with(&self, arguments: &[&str], input: &str) -> anyhow::Result<Said> {
        self.run(&self.kubectl, arguments, input).await
    }

    /// Runs another program that understands `--kubeconfig`, such as helm.
    pub async fn run(&self, program: &Path, arguments: &[&str], input: &str) -> anyhow::Result<Said> {
        let mut child = tokio::process::Command::new(program)
            .env_clear()
            .env("HOME", self.folder.path())
            .arg("--kubeconfig")
            .arg(self.kubeconfig())
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            stdin.write_all(input.as_bytes()).await?;
        }
        let output = timeout(CALL_LIMIT, child.wait_with_output()).await;
        let output = output.with_context(|| format!("{} {arguments:?} does not end", program.display()))??;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(Said { done: output.status.success(), out: text(&output.stdout), err: text(&output.stderr) })
    }

    /// The audit log: one JSON document a line.
    pub fn audit_log(&self) -> anyhow::Result<String> {
        Ok(fs::read_to_string(self.folder.path().join("audit.log"))?)
    }

    fn log_tails(&self) -> String {
        let tail = |name: &str| {
            let log = fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            format!("{name}: {}", lines[lines.len().saturating_sub(8)..].join("\n"))
        };
        self.processes.keys().map(|name| tail(name)).collect::<Vec<_>>().join("\n")
    }
}

fn kubeconfig(address: SocketAddr, token: &str) -> String {
    // Its certificate is made at its start; the connection stays on this machine.
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: test\n\
         clusters: [{{name: test, cluster: {{server: 'https://{address}', insecure-skip-tls-verify: true}}}}]\n\
         users: [{{name: test, user: {{token: {token}}}}}]\n\
         contexts: [{{name: test, context: {{cluster: test, user: test}}}}]\n"
    )
}
