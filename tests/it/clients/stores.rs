//! Runs the clients.
//!
//! Every client has stores and settings of its own in a temporary folder, so neither a user's images
//! nor a daemon that runs on this machine is touched. dockerd and containerd are our own as well.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use chaos_tests::process::{self, Signal};
use chaos_tests::tools;
use tempfile::TempDir;

const IMAGE: &str = "localhost/flotilla-test:v1";
/// One layer that rides in the log, one file of usual size, one that takes several pieces.
const LAYERS_BYTES: [u64; 3] = [5_000, 300_000, 6 << 20];
const CALL_LIMIT: Duration = Duration::from_secs(120);
const DAEMON_START_LIMIT: Duration = Duration::from_secs(60);
const DAEMON_END_LIMIT: Duration = Duration::from_secs(20);

/// Turns off the plugins that use paths of the machine.
const CONTAINERD_CONFIG: &str = "version = 2
disabled_plugins = ['io.containerd.grpc.v1.cri', 'io.containerd.internal.v1.opt', 'io.containerd.nri.v1.nri']
";

/// Where the clients keep what they hold, and which registry they talk to.
pub(super) struct Stores {
    home: TempDir,
    search_path: String,
    pub(super) hosts: Vec<String>,
    /// `NAME:PASSWORD`, where the registry wants it.
    login: Option<String>,
}

impl Stores {
    pub(super) fn new(hosts: Vec<String>) -> anyhow::Result<Self> {
        let home =
            tempfile::Builder::new().prefix("flotilla-clients-").tempdir().context("a folder for the clients")?;
        let stores = Self { home, search_path: tools::search_path()?, hosts, login: None };
        let root = stores.path("").display().to_string();
        let storage = format!("[storage]\ndriver = \"vfs\"\ngraphroot = \"{root}/store\"\nrunroot = \"{root}/run\"\n");
        fs::create_dir_all(stores.path(".config/containers"))?;
        fs::write(stores.path("storage.conf"), storage)?;
        fs::write(stores.path("registries.conf"), "unqualified-search-registries = []\n")?;
        // Found there by the clients themselves: not all of them have an option for it.
        let policy = r#"{"default": [{"type": "insecureAcceptAnything"}]}"#;
        fs::write(stores.path(".config/containers/policy.json"), policy)?;
        Ok(stores)
    }

    pub(super) fn log_in(&mut self, login: Option<String>) -> anyhow::Result<()> {
        if let Some(login) = &login {
            self.store_login(login, [])?;
        }
        self.login = login;
        Ok(())
    }

    /// Stores the login as `docker login` does, where all clients look for it: for our hosts and these.
    pub(super) fn store_login<const N: usize>(&self, login: &str, more: [&String; N]) -> anyhow::Result<()> {
        let auth = BASE64_STANDARD.encode(login);
        let hosts = self.hosts.iter().chain(more);
        let auths: serde_json::Map<_, _> =
            hosts.map(|host| (host.clone(), serde_json::json!({ "auth": auth }))).collect();
        fs::create_dir_all(self.path(".docker"))?;
        fs::write(self.path(".docker/config.json"), serde_json::json!({ "auths": auths }).to_string())?;
        Ok(())
    }

    /// Prefers the programs in these folders of the test tools to those of the machine.
    pub(super) fn prefer(&mut self, folders: &[&str]) -> anyhow::Result<()> {
        for folder in folders {
            let folder = tools::folder()?.join(folder);
            ensure!(folder.is_dir(), "{} is missing: run `make tools`", folder.display());
            self.search_path = format!("{}:{}", folder.display(), self.search_path);
        }
        Ok(())
    }

    pub(super) fn path(&self, below: &str) -> PathBuf {
        self.home.path().join(below)
    }

    fn command(&self, program: &str) -> Command {
        let home = self.home.path();
        let mut command = Command::new(program);
        command
            .current_dir(home)
            .env_clear()
            .env("PATH", &self.search_path)
            .env("HOME", home)
            .env("XDG_RUNTIME_DIR", home)
            .env("TMPDIR", home)
            .env("BUILDAH_ISOLATION", "chroot")
            .env("COSIGN_PASSWORD", "only a test")
            .env("CONTAINERS_STORAGE_CONF", home.join("storage.conf"))
            .env("CONTAINERS_REGISTRIES_CONF", home.join("registries.conf"))
            .stdin(Stdio::null());
        command
    }

    /// Starts a client; what it prints goes to files of the home folder.
    pub(super) fn begin<S: AsRef<OsStr>>(&self, program: &str, arguments: &[S]) -> anyhow::Result<Child> {
        let out = File::create(self.path(&format!("{program}.out")))?;
        let err = File::create(self.path(&format!("{program}.err")))?;
        let mut command = self.command(program);
        command.args(arguments).stdout(out).stderr(err);
        process::spawn(command).with_context(|| program.to_owned())
    }

    /// Runs a client to its end; what it printed.
    pub(super) fn call(&self, program: &str, arguments: &[&str]) -> anyhow::Result<String> {
        let line = format!("{program} {}", arguments.join(" "));
        let out = self.path(&format!("{program}.out"));
        let err = self.path(&format!("{program}.err"));
        let mut child = self.begin(program, arguments)?;
        let status = end_of(&mut child, CALL_LIMIT)?;
        if status.is_none_or(|status| !status.success()) {
            process::send(&mut child, Signal::Kill)?;
            let ending = status.map_or(format!("no end after {CALL_LIMIT:?}"), |status| status.to_string());
            bail!("{line}: {ending}: {}{}", text_of(&err), text_of(&out));
        }
        Ok(text_of(&out).trim().to_owned())
    }

    /// An OCI image FROM scratch whose content nobody has seen before.
    pub(super) fn build_image(&self) -> anyhow::Result<()> {
        fs::create_dir(self.path("context"))?;
        let mut recipe = "FROM scratch\n".to_owned();
        for (number, bytes) in LAYERS_BYTES.into_iter().enumerate() {
            let mut file = File::create(self.path(&format!("context/file{number}")))?;
            io::copy(&mut File::open("/dev/urandom")?.take(bytes), &mut file)?;
            recipe += &format!("COPY file{number} /data/file{number}\n");
        }
        recipe += "LABEL flotilla.test=true\nCMD [\"/none\"]\n";
        fs::write(self.path("context/Containerfile"), recipe)?;
        self.call("buildah", &["bud", "--layers", "--format", "oci", "-t", IMAGE, "context"])?;
        Ok(())
    }

    /// Options for a store that holds nothing: an image that is there already hides what the registry sent.
    pub(super) fn empty(&self, name: &str) -> [String; 6] {
        let folder = |below: &str| self.path(name).join(below).display().to_string();
        ["--root".into(), folder("store"), "--runroot".into(), folder("run"), "--storage-driver".into(), "vfs".into()]
    }

    pub(super) fn skopeo(&self) -> anyhow::Result<usize> {
        let from = format!("containers-storage:{IMAGE}");
        let to = format!("docker://{}/clients/skopeo:v1", self.hosts[0]);
        self.call("skopeo", &["copy", "--dest-tls-verify=false", "--digestfile", "digest", &from, &to])?;
        let pushed = text_of(&self.path("digest"));
        for (number, host) in self.hosts.iter().enumerate() {
            let name = format!("docker://{host}/clients/skopeo:v1");
            let folder = format!("skopeo-{number}");
            self.call("skopeo", &["copy", "--src-tls-verify=false", &name, &format!("dir:{folder}")])?;
            let pulled = self.call("skopeo", &["manifest-digest", &format!("{folder}/manifest.json")])?;
            same(&pushed, &pulled, &name)?;
        }
        Ok(self.hosts.len())
    }

    pub(super) fn podman(&self) -> anyhow::Result<usize> {
        let to = format!("docker://{}/clients/podman:v1", self.hosts[0]);
        self.call("podman", &["push", "--tls-verify=false", "--digestfile", "digest", IMAGE, &to])?;
        let pushed = text_of(&self.path("digest"));
        for (number, host) in self.hosts.iter().enumerate() {
            let name = format!("{host}/clients/podman:v1");
            let store = self.empty(&format!("podman-{number}"));
            self.call("podman", &with(&store, &["pull", "--tls-verify=false", &name]))?;
            let inspect = ["image", "inspect", "--format", "{{.Digest}}", &name];
            same(&pushed, &self.call("podman", &with(&store, &inspect))?, &name)?;
        }
        Ok(self.hosts.len())
    }

    pub(super) fn buildah(&self) -> anyhow::Result<usize> {
        let to = format!("docker://{}/clients/buildah:v1", self.hosts[0]);
        self.call("buildah", &["push", "--tls-verify=false", "--digestfile", "digest", IMAGE, &to])?;
        let pushed = text_of(&self.path("digest"));
        for (number, host) in self.hosts.iter().enumerate() {
            let name = format!("{host}/clients/buildah:v1");
            let store = self.empty(&format!("buildah-{number}"));
            self.call("buildah", &with(&store, &["pull", "--tls-verify=false", &name]))?;
            let inspect = ["inspect", "--type", "image", "--format", "{{.FromImageDigest}}", &name];
            same(&pushed, &self.call("buildah", &with(&store, &inspect))?, &name)?;
        }
        Ok(self.hosts.len())
    }

    /// The image as a folder in the OCI layout, which crane reads.
    pub(super) fn layout(&self) -> anyhow::Result<()> {
        self.call("skopeo", &["copy", &format!("containers-storage:{IMAGE}"), "oci-archive:crane.tar"])?;
        fs::create_dir_all(self.path("crane"))?;
        self.call("tar", &["-xf", "crane.tar", "-C", "crane"])?;
        Ok(())
    }

    pub(super) fn push(&self, folder: &str, client: &str, host: &str) -> anyhow::Result<String> {
        let arguments = push_arguments(folder, client, host);
        self.call(client, &arguments.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// What a client pushed as `<folder>/<client>:v1` comes back whole from every node, under the same digest.
    pub(super) fn pulled_alike(&self, folder: &str, client: &str) -> anyhow::Result<()> {
        let mut digests = Vec::new();
        for (number, host) in self.hosts.iter().enumerate() {
            let name = format!("docker://{host}/{folder}/{client}:v1");
            digests.push(self.call("skopeo", &["inspect", "--tls-verify=false", "--format", "{{.Digest}}", &name])?);
            // Fetches and hashes every layer.
            let to = format!("dir:{folder}-{client}-{number}");
            self.call("skopeo", &["copy", "--src-tls-verify=false", &name, &to])?;
        }
        digests.iter().try_for_each(|digest| same(&digests[0], digest, client))
    }

    pub(super) fn crane(&self) -> anyhow::Result<usize> {
        let first = format!("{}/clients/crane:v1", self.hosts[0]);
        self.layout()?;
        let said = self.call("crane", &["push", "--insecure", "crane", &first])?;
        let pushed = digest_in(&said).context(said.clone())?.to_owned();
        for (number, host) in self.hosts.iter().enumerate() {
            let name = format!("{host}/clients/crane:v1");
            let folder = format!("crane-{number}");
            self.call("crane", &["pull", "--insecure", "--format", "oci", &name, &folder])?;
            let index = text_of(&self.path(&folder).join("index.json"));
            ensure!(index.contains(&pushed), "{name}: pulled {index}");
            same(&pushed, &self.call("crane", &["digest", "--insecure", &name])?, &name)?;
            // Mounts the layers, and moves no byte.
            let copy = format!("{host}/clients/crane-copy:v{number}");
            self.call("crane", &["copy", "--insecure", &name, &copy])?;
            same(&pushed, &self.call("crane", &["digest", "--insecure", &copy])?, &copy)?;
            let tags = self.call("crane", &["ls", "--insecure", &format!("{host}/clients/crane-copy")])?;
            ensure!(tags.lines().any(|tag| tag == format!("v{number}")), "{tags}");
        }
        let last = format!("{}/clients/crane-copy:v0", self.hosts[0]);
        self.call("crane", &["delete", "--insecure", &last])?;
        ensure!(self.call("crane", &["digest", "--insecure", &last]).is_err(), "{last} was deleted");
        Ok(2 * self.hosts.len())
    }

    pub(super) fn oras(&self) -> anyhow::Result<usize> {
        let first = format!("{}/clients/oras:v1", self.hosts[0]);
        fs::write(self.path("artifact.txt"), "an artifact that no image is")?;
        fs::write(self.path("sbom.json"), "{}")?;
        let kind = "application/vnd.example.artifact";
        self.call("oras", &["push", "--plain-http", "--artifact-type", kind, &first, "artifact.txt:text/plain"])?;
        let pushed = self.call("oras", &["resolve", "--plain-http", &first])?;
        let attach = ["attach", "--plain-http", "--artifact-type", "application/vnd.example.sbom", &first];
        self.call("oras", &[&attach[..], &["sbom.json:application/json"]].concat())?;
        for (number, host) in self.hosts.iter().enumerate() {
            let name = format!("{host}/clients/oras:v1");
            same(&pushed, &self.call("oras", &["resolve", "--plain-http", &name])?, &name)?;
            let folder = format!("oras-{number}");
            self.call("oras", &["pull", "--plain-http", "-o", &folder, &name])?;
            let pulled = text_of(&self.path(&folder).join("artifact.txt"));
            ensure!(pulled == text_of(&self.path("artifact.txt")), "{name}: pulled {pulled:?}");
            let found = self.call("oras", &["discover", "--plain-http", "--format", "json", &name])?;
            ensure!(found.contains("application/vnd.example.sbom"), "{name}: {found}");
        }
        let old = self.call("oras", &["repo", "tags", "--plain-http", &format!("{}/clients/oras", self.hosts[0])])?;
        ensure!(old == "v1", "no tag of the old scheme is written where there is an API: {old}");
        Ok(self.hosts.len())
    }

    pub(super) fn helm(&self) -> anyhow::Result<usize> {
        self.call("helm", &["create", "chart"])?;
        self.call("helm", &["package", "chart"])?;
        let package = fs::read(self.path("chart-0.1.0.tgz"))?;
        let to = format!("oci://{}/clients/charts", self.hosts[0]);
        self.call("helm", &["push", "--plain-http", "chart-0.1.0.tgz", &to])?;
        for (number, host) in self.hosts.iter().enumerate() {
            let name = format!("oci://{host}/clients/charts/chart");
            let folder = format!("helm-{number}");
            fs::create_dir(self.path(&folder))?;
            self.call("helm", &["pull", "--plain-http", "--version", "0.1.0", "-d", &folder, &name])?;
            let pulled = fs::read(self.path(&folder).join("chart-0.1.0.tgz"))?;
            ensure!(pulled == package, "{name}: another chart came back");
            println!("{name}: {} bytes", pulled.len());
        }
        Ok(self.hosts.len())
    }

    pub(super) fn regctl(&self) -> anyhow::Result<usize> {
        for host in &self.hosts {
            self.call("regctl", &["registry", "set", "--tls", "disabled", host])?;
        }
        let image = |host: &str, tag: &str| format!("{host}/clients/regctl:{tag}");
        let from = format!("{}/clients/crane:v1", self.hosts[0]);
        let first = image(&self.hosts[0], "v1");
        self.call("regctl", &["image", "copy", &from, &first])?;
        let pushed = self.call("regctl", &["image", "digest", &first])?;
        // An index of one platform, and a note about the image.
        self.call("regctl", &["index", "create", &image(&self.hosts[0], "multi"), "--ref", &first])?;
        fs::write(self.path("note.txt"), "a note")?;
        let kind = "application/vnd.example.note";
        self.call("regctl", &["artifact", "put", "--artifact-type", kind, "--subject", &first, "-f", "note.txt"])?;
        for (number, host) in self.hosts.iter().enumerate() {
            let name = image(host, "v1");
            same(&pushed, &self.call("regctl", &["image", "digest", &name])?, &name)?;
            let platform =
                ["manifest", "get", "--format", "{{range .Manifests}}{{.Digest}}{{end}}", &image(host, "multi")];
            same(&pushed, &self.call("regctl", &platform)?, "the index's child")?;
            let notes = self.call("regctl", &["artifact", "list", &name])?;
            ensure!(notes.contains(kind), "{name}: {notes}");
            // Reads every blob.
            self.call("regctl", &["image", "export", &name, &format!("regctl-{number}.tar")])?;
        }
        self.call("regctl", &["tag", "rm", &image(&self.hosts[0], "multi")])?;
        let tags = self.call("regctl", &["tag", "ls", &format!("{}/clients/regctl", self.hosts[0])])?;
        ensure!(tags == "v1", "{tags}");
        Ok(self.hosts.len())
    }

    pub(super) fn cosign(&self) -> anyhow::Result<usize> {
        let pushed = self.call("crane", &["digest", "--insecure", &format!("{}/clients/crane:v1", self.hosts[0])])?;
        self.call("cosign", &["generate-key-pair"])?;
        let image = |host: &str| format!("{host}/clients/crane@{pushed}");
        // Nothing of it goes to a service elsewhere.
        let alone = ["--tlog-upload=false", "--use-signing-config=false", "--allow-http-registry", "--yes"];
        self.call("cosign", &[&["sign", "--key", "cosign.key"], &alone[..], &[&image(&self.hosts[0])]].concat())?;
        for host in &self.hosts {
            let verify = ["verify", "--key", "cosign.pub", "--insecure-ignore-tlog", "--allow-http-registry"];
            let said = self.call("cosign", &[&verify[..], &[&image(host)]].concat())?;
            ensure!(said.contains(&pushed), "{host}: {said}");
        }
        let tags = self.call("crane", &["ls", "--insecure", &format!("{}/clients/crane", self.hosts[0])])?;
        ensure!(tags == "v1", "a signature is found by its subject, without a tag: {tags}");
        Ok(self.hosts.len())
    }

    pub(super) fn docker_and_ctr(&self) -> anyhow::Result<usize> {
        let daemon = Dockerd::start(self)?;
        let first = format!("{}/clients/docker:v1", self.hosts[0]);
        let archive = format!("docker-archive:image.tar:{first}");
        self.call("skopeo", &["copy", &format!("containers-storage:{IMAGE}"), &archive])?;
        daemon.docker(&["load", "-i", "image.tar"])?;
        let said = daemon.docker(&["push", &first])?;
        let pushed = digest_in(&said).context(said.clone())?;
        // Only the names and layers go; what a pull finds must come from the registry.
        daemon.docker(&["rmi", &first])?;
        for host in &self.hosts {
            let name = format!("{host}/clients/docker:v1");
            daemon.docker(&["pull", &name])?;
            let pulled = daemon.docker(&["image", "inspect", "--format", "{{index .RepoDigests 0}}", &name])?;
            same(pushed, digest_in(&pulled).context(pulled.clone())?, &name)?;
            daemon.docker(&["rmi", &name])?;

            let login = self.login.iter().flat_map(|login| ["--user", login.as_str()]);
            let pull: Vec<_> = ["pull", "--plain-http", "--snapshotter", "native"].into_iter().chain(login).collect();
            daemon.ctr(&[&pull[..], &[&name]].concat())?;
            let listed = daemon.ctr(&["ls", &format!("name=={name}")])?;
            same(pushed, digest_in(&listed).context(listed.clone())?, &format!("ctr {name}"))?;
            daemon.ctr(&["rm", "--sync", &name])?;
        }
        Ok(2 * self.hosts.len())
    }
}

/// A docker daemon on a private socket, without a bridge and without firewall rules.
pub(super) struct Dockerd<'a> {
    stores: &'a Stores,
    socket: String,
    containerd_socket: String,
    // Dropped in this order.
    _dockerd: Daemon,
    _containerd: Daemon,
}

impl<'a> Dockerd<'a> {
    pub(super) fn start(stores: &'a Stores) -> anyhow::Result<Self> {
        let folder = stores.path("docker");
        fs::create_dir(&folder)?;
        let below = |name: &str| folder.join(name).display().to_string();

        // Left to itself, dockerd would use the containerd of this machine if one is running.
        let containerd_socket = below("containerd.sock");
        fs::write(below("containerd.toml"), CONTAINERD_CONFIG)?;
        let mut command = stores.command("containerd");
        command.args(["--config", &below("containerd.toml"), "--address", &containerd_socket]).args([
            "--root",
            &below("containerd"),
            "--state",
            &below("containerd-state"),
        ]);
        let containerd =
            Daemon::start(command, &folder, || stores.call("ctr", &["-a", &containerd_socket, "version"]))?;

        // It refuses options that the machine's /etc/docker/daemon.json has as well.
        fs::write(below("daemon.json"), "{}")?;
        let socket = format!("unix://{}", below("docker.sock"));
        let mut command = stores.command("dockerd");
        command
            .args(["--config-file", &below("daemon.json"), "--containerd", &containerd_socket])
            .args(["--host", &socket, "--data-root", &below("data"), "--exec-root", &below("exec")])
            .args(["--pidfile", &below("pid"), "--storage-driver=vfs", "--bridge=none"])
            .args(["--iptables=false", "--ip6tables=false", "--ip-forward=false"]);
        let dockerd = Daemon::start(command, &folder, || stores.call("docker", &["-H", &socket, "version"]))?;
        Ok(Self { stores, socket, containerd_socket, _dockerd: dockerd, _containerd: containerd })
    }

    pub(super) fn docker(&self, arguments: &[&str]) -> anyhow::Result<String> {
        self.stores.call("docker", &with(&["-H".to_owned(), self.socket.clone()], arguments))
    }

    pub(super) fn ctr(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let options = ["-a", &self.containerd_socket, "-n", "flotilla", "images"].map(str::to_owned);
        self.stores.call("ctr", &with(&options, arguments))
    }
}

/// dockerd or containerd, which is stopped when this is dropped.
struct Daemon {
    process: Child,
}

impl Daemon {
    /// Starts it with its log in `folder`, and waits until `probe` succeeds.
    fn start(mut command: Command, folder: &Path, probe: impl Fn() -> anyhow::Result<String>) -> anyhow::Result<Self> {
        let name = command.get_program().display().to_string();
        let log_file = folder.join(format!("{name}.log"));
        let log = File::create(&log_file)?;
        command.stdout(log.try_clone()?).stderr(log);
        let mut daemon = Self { process: process::spawn(command).context(name.clone())? };
        let began = Instant::now();
        while let Err(reason) = probe() {
            let ended = daemon.process.try_wait()?;
            if ended.is_some() || began.elapsed() > DAEMON_START_LIMIT {
                return Err(reason.context(format!("{name} does not start ({ended:?}): {}", text_of(&log_file))));
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(daemon)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Asked first: killed at once it would leave mounts behind. Errors mean that it is gone already.
        let _ = process::send(&mut self.process, Signal::Terminate);
        if !matches!(end_of(&mut self.process, DAEMON_END_LIMIT), Ok(Some(_))) {
            let _ = process::send(&mut self.process, Signal::Kill);
            let _ = self.process.wait();
        }
    }
}

/// How the process ended; `None` if it still runs after that time.
fn end_of(child: &mut Child, within: Duration) -> io::Result<Option<std::process::ExitStatus>> {
    let began = Instant::now();
    loop {
        let status = child.try_wait()?;
        if status.is_some() || began.elapsed() > within {
            return Ok(status);
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn same(pushed: &str, pulled: &str, name: &str) -> anyhow::Result<()> {
    ensure!(pushed.starts_with("sha256:"), "no digest of what was pushed: {pushed:?}");
    ensure!(pushed == pulled, "{name}: pushed {pushed}, pulled {pulled}");
    println!("{name}: {pulled}");
    Ok(())
}

/// The first digest in what a client printed.
fn digest_in(text: &str) -> Option<&str> {
    let start = text.find("sha256:")?;
    text.get(start..start + "sha256:".len() + 64)
}

pub(super) fn with<'a>(options: &'a [String], arguments: &[&'a str]) -> Vec<&'a str> {
    options.iter().map(String::as_str).chain(arguments.iter().copied()).collect()
}

fn text_of(path: &Path) -> String {
    fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
}

/// How a client is told to push the image as `<folder>/<client>:v1`.
pub(super) fn push_arguments(folder: &str, client: &str, host: &str) -> Vec<String> {
    let from = format!("containers-storage:{IMAGE}");
    let (first, prefix) = match client {
        "skopeo" => (&["copy", "--dest-tls-verify=false", &from][..], "docker://"),
        "crane" => (&["push", "--insecure", "crane"][..], ""),
        _ => (&["push", "--tls-verify=false", IMAGE][..], "docker://"),
    };
    let to = format!("{prefix}{host}/{folder}/{client}:v1");
    first.iter().map(|argument| (*argument).to_owned()).chain([to]).collect()
}
