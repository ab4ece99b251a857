//! containerd pulls through the files that `flotilla node-setup` writes, whatever happens to the first node.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Way, http};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, random_bytes, sha256};
use chaos_tests::process::{self, Signal};
use chaos_tests::wait::until_ok;
use chaos_tests::{namespaces, script, tools};
use parking_lot::Mutex;
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};
use tokio::net::TcpStream;

use crate::fixture::{SOON, block_on, flotilla};
use crate::stand_in::{Proxy, status};

const REGISTRY: &str = "flotilla.flotilla.svc:5000";

/// The Services of the nodes.
const SERVICES: [&str; 3] = ["flotilla-0.flotilla.svc", "flotilla-1.flotilla.svc", "flotilla-2.flotilla.svc"];

/// The size of a layer that takes a while.
const LARGE_BYTES: usize = 64 << 20;

/// The images that are pulled.
const SMALL: &str = "flotilla.flotilla.svc:5000/team/app:small";
const LARGE: &str = "flotilla.flotilla.svc:5000/team/app:large";

/// What the failure of a node may cost a pull.
const LOSS_MAX: Duration = Duration::from_secs(3);

#[test]
#[ignore = "slow"]
fn containerd_pulls_whatever_happens_to_the_first_node() -> Result<()> {
    let programs = tools::find(["containerd", "ctr"])?;
    namespaces::require()?;
    let folder = tempfile::tempdir()?;
    let program = beside_services(folder.path())?;
    // The certificates are only valid for 127.0.0.1 because that is the address of the Services.
    let extra_args = vec!["--tls-enabled=true".to_owned(), format!("--tls-names=localhost,{}", SERVICES.join(","))];
    block_on(async {
        let cluster = Cluster::launch(&Options { extra_args, binary: Some(program.clone()), ..Options::default() })?;
        let result = pulls_from(&cluster, &program, programs, folder.path()).await;
        cluster.judged(result)
    })
}

#[test]
#[ignore = "slow"]
fn without_the_fallback_containerd_only_gets_what_the_mirror_serves() -> Result<()> {
    let programs = tools::find(["containerd", "ctr"])?;
    namespaces::require()?;
    let folder = tempfile::tempdir()?;
    let one_node = || Options { nodes: 1, ..Options::default() };
    block_on(async {
        let (origin, mirror) = tokio::try_join!(Cluster::start(one_node()), Cluster::start(one_node()))?;
        origin.client().push("app", "refused", &image(&[100])?, Way::Put).await?;
        mirror.client().push("app", "served", &image(&[100])?, Way::Put).await?;
        let registry = origin.node(0).url.replace("http://127.0.0.1", "localhost");
        let containerd =
            Containerd::start(programs, folder.path(), &folder.path().join("etc/containerd/certs.d")).await?;
        let root = folder.path().to_str().context("a path")?;
        for more in [&[][..], &["--no-fallback"]] {
            let arguments = ["node-setup", "--root", root, "--registry", &registry, "--mirror", &mirror.node(0).url];
            let (done, said) = flotilla(&[&arguments, more].concat()).await?;
            ensure!(done, "{said}");
            containerd.pull(&format!("{registry}/app:served")).await?;
            let refused = containerd.pull(&format!("{registry}/app:refused")).await;
            ensure!(refused.is_ok() == more.is_empty(), "{more:?}: {refused:?}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_cache_in_front_is_asked_for_content_but_not_for_tags_and_may_fail() -> Result<()> {
    let programs = tools::find(["containerd", "ctr"])?;
    namespaces::require()?;
    let folder = tempfile::tempdir()?;
    // Bound, so that nothing else listens there.
    let closed = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    closed.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())?;
    let stopped = format!("http://{}", closed.local_addr()?.as_socket().context("an address")?);
    block_on(async {
        let cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        cluster.client().push("team/app", "small", &image(&[100])?, Way::Put).await?;
        let node = cluster.node(0).url.as_str();
        let cache = Proxy::start(node)?;
        let hosts = folder.path().join("etc/containerd/certs.d");
        let containerd = Containerd::start(programs, folder.path(), &hosts).await?;
        let root = format!("--root={}", folder.path().display());
        let pull_behind = async |cache: &str| {
            let arguments = ["node-setup", &root, "--registry", REGISTRY, "--mirror", node, "--before", cache];
            let (done, said) = flotilla(&arguments).await?;
            ensure!(done, "{said}");
            containerd.pull(SMALL).await.with_context(|| format!("behind {cache}"))
        };
        let is_for_blob = |path: &String| path.contains("/blobs/");

        // The second form of 127.0.0.1 changes the form of the whole file.
        for url in [cache.url.clone(), cache.url.replace("127.0.0.1", "[::ffff:127.0.0.1]")] {
            let of_cache = record_paths(&cache, None);
            pull_behind(&url).await?;
            let of_cache = of_cache.lock().clone();
            ensure!(of_cache.iter().any(is_for_blob), "{of_cache:?}");
            ensure!(of_cache.iter().all(|path| path.contains("/sha256:")), "{of_cache:?}");
        }

        for refusal in [404, 500] {
            let of_cache = record_paths(&cache, Some(refusal));
            pull_behind(&cache.url).await?;
            ensure!(of_cache.lock().iter().any(is_for_blob), "the cache that answers {refusal} was not asked");
        }
        pull_behind(&stopped).await?;
        Ok(())
    })
}

/// Records the paths of the requests to a proxy from now on. With a `refusal`, it answers all of them with this status.
fn record_paths(proxy: &Proxy, refusal: Option<u16>) -> Arc<Mutex<Vec<String>>> {
    let paths = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&paths);
    proxy.now(move |request| {
        recorded.lock().push(request.path().to_owned());
        refusal.and_then(status)
    });
    paths
}

#[test]
fn a_cache_in_the_default_file_is_reported_until_it_is_named() -> Result<()> {
    let root = tempfile::tempdir()?;
    let cache = "http://127.0.0.1:30020";
    fs::create_dir_all(root.path().join("certs/_default"))?;
    fs::write(root.path().join("certs/_default/hosts.toml"), format!("[host.'{cache}']\ncapabilities = ['pull']\n"))?;
    let set_up = |more: &[&str]| {
        let root = format!("--root={}", root.path().display());
        let mirror = "--mirror=http://127.0.0.1:5000";
        let arguments =
            ["node-setup", &root, "--hosts-dir=/certs", "--registry=a.example", "--registry=b.example", mirror];
        let (done, said) = block_on(flotilla(&[&arguments, more].concat()))?;
        ensure!(done, "{said}");
        Ok(said)
    };
    let said = set_up(&[])?;
    ensure!(said.matches("/certs/_default/hosts.toml").count() == 1 && said.contains(cache), "{said}");
    let said = set_up(&["--before", cache])?;
    ensure!(!said.contains("_default"), "{said}");
    ensure!(fs::read_to_string(root.path().join("certs/b.example/hosts.toml"))?.contains(cache));
    Ok(())
}

#[test]
fn a_file_of_somebody_else_does_not_keep_other_registries_from_being_set_up() -> Result<()> {
    let root = tempfile::tempdir()?;
    fs::create_dir_all(root.path().join("certs/a.example"))?;
    fs::write(root.path().join("certs/a.example/hosts.toml"), "theirs")?;
    let arguments = format!(
        "node-setup --root {} --hosts-dir /certs --registry a.example --registry b.example --mirror http://127.0.0.1:5000",
        root.path().display()
    );
    let (done, said) = block_on(flotilla(&Vec::from_iter(arguments.split(' '))))?;
    ensure!(!done && said.contains(" /certs/a.example: hosts.toml was not written by this command"), "{said}");
    ensure!(root.path().join("certs/b.example/hosts.toml").exists());
    Ok(())
}

/// `chaos-tests kubernetes pod-logins` does this with a real kubelet.
#[test]
fn the_installed_credential_provider_answers_a_kubelet() -> Result<()> {
    let root = tempfile::tempdir()?;
    fs::create_dir_all(root.path().join("var/lib/rancher/k3s/agent"))?;
    let set_up = |more: &[&str]| {
        let arguments = ["node-setup", "--root", root.path().to_str().context("a path")?, "--registry", REGISTRY];
        let (done, said) = block_on(flotilla(&[&arguments, more].concat()))?;
        ensure!(done, "{said}");
        Ok(said)
    };
    let mirror = "--mirror=https://127.0.0.1:5000";
    let said = set_up(&["--registry=quay.io", mirror, "--credentials-for", REGISTRY, "--kubelet-version=1.34"])?;
    ensure!(said.contains("restart k3s"), "{said}");
    let directory = root.path().join("var/lib/rancher/credentialprovider");
    let provider = || {
        let config: Value = serde_saphyr::from_str(&fs::read_to_string(directory.join("config.yaml"))?)?;
        anyhow::Ok(config["providers"][0].clone())
    };
    let entry = provider()?;
    ensure!(entry["matchImages"] == json!([REGISTRY]), "{entry}");

    let request = root.path().join("request.json");
    let kind = "CredentialProviderRequest";
    let version = &entry["apiVersion"];
    let asked = json!({"kind": kind, "apiVersion": version, "image": SMALL, "serviceAccountToken": "a.b.c"});
    fs::write(&request, asked.to_string())?;
    let mut command = Command::new(directory.join("bin").join(entry["name"].as_str().context("a name")?));
    command.args(serde_json::from_value::<Vec<String>>(entry["args"].clone())?).stdin(fs::File::open(request)?);
    let response: Value = serde_json::from_slice(&command.output()?.stdout)?;
    ensure!(response["auth"][REGISTRY]["password"] == "a.b.c", "{response}");

    ensure!(set_up(&[mirror, "--credentials-for=typo.example:5000"]).is_err());
    fs::remove_dir_all(directory.join("bin"))?;
    set_up(&["--remove"])?;
    ensure!(!directory.join("config.yaml").exists(), "k3s would not start with an entry that has no program");
    Ok(())
}

/// containerd 1 and 2 have different parsers for `hosts.toml`. Debian's `ctr` has the first.
#[test]
#[ignore = "slow"]
fn containerd_1_and_2_pull_from_ipv6_addresses() -> Result<()> {
    let programs = tools::find(["containerd", "ctr"])?;
    namespaces::require()?;
    let folder = tempfile::tempdir()?;
    // Bound, so that nothing else listens there.
    let closed = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    closed.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())?;
    let registry = closed.local_addr()?.as_socket().context("an address")?.to_string();
    block_on(async {
        let cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        cluster.client().push("app", "v1", &image(&[100])?, Way::Put).await?;
        // This form of 127.0.0.1 also works on a machine without IPv6.
        let [dead, alive] = [&format!("http://{registry}"), &cluster.node(0).url]
            .map(|url| format!("--mirror={}", url.replace("127.0.0.1", "[::ffff:127.0.0.1]")));
        let root = format!("--root={}", folder.path().display());
        let (done, said) =
            flotilla(&["node-setup", &root, "--registry", &registry, "--no-fallback", &dead, &alive]).await?;
        ensure!(done, "{said}");
        let hosts = folder.path().join("etc/containerd/certs.d");
        let mut containerd = Containerd::start(programs, folder.path(), &hosts).await?;
        let image = format!("{registry}/app:v1");
        containerd.pull(&image).await?;
        if Path::new("/usr/bin/ctr").exists() {
            containerd.ctr = "/usr/bin/ctr".into();
            containerd.ctr(&["content", "fetch", "--hosts-dir", hosts.to_str().context("a path")?, &image]).await?;
        }
        Ok(())
    })
}

/// A program that runs `flotilla` where the names of the Services can be resolved, as in a pod.
fn beside_services(folder: &Path) -> Result<PathBuf> {
    let hosts = folder.join("hosts");
    let program = folder.join("flotilla");
    fs::write(&hosts, format!("127.0.0.1 localhost {}\n", SERVICES.join(" ")))?;
    script::write_wrapper_with_mount(&program, &format!("--bind {} /etc/hosts", script::quoted(hosts)))?;
    Ok(program)
}

async fn pulls_from(cluster: &Cluster, program: &Path, programs: [PathBuf; 2], folder: &Path) -> Result<()> {
    let root = folder.join("machine");
    let secret = cluster.secret_file().display().to_string();
    let ca = folder.join("ca.crt").display().to_string();
    fs::write(&ca, flotilla(&["ca", "--secret-file", &secret]).await?.1)?;
    let urls: Vec<String> = cluster.urls().iter().map(|url| url.replace("http://", "https://")).collect();
    let trusting = http().tls_certs_only([reqwest::Certificate::from_pem(&fs::read(&ca)?)?]).build()?;
    let client = Client::over(trusting, urls.clone()).with_timeout(Duration::from_secs(60));
    let is_ready = async || {
        for number in 0..urls.len() {
            client.only(number).get("/readyz").await?.expect(&[200])?;
        }
        Ok(())
    };
    until_ok(SOON, "all nodes are ready", is_ready).await?;
    // With more layers than containerd fetches at once.
    client.push("team/app", "small", &image(&[10_000; 12])?, Way::Put).await?;
    client.push("team/app", "large", &image(&[LARGE_BYTES])?, Way::Put).await?;

    let of_service = |(url, service): (&String, &&str)| url.replace("127.0.0.1", service);
    let mirrors: Vec<String> = urls.iter().zip(&SERVICES).map(of_service).collect();
    let set_up = async |mirrors: &[String]| {
        let mut arguments = vec!["node-setup", "--root", root.to_str().context("a path")?];
        arguments.extend(["--registry", REGISTRY, "--node-ca", &ca]);
        arguments.extend(mirrors.iter().flat_map(|mirror| ["--mirror", mirror]));
        let output = tokio::process::Command::new(program).args(arguments).output().await?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success() && said.contains("config_path"), "{said}");
        files(&root)
    };
    let written = set_up(&mirrors).await?;
    ensure!(written.len() == 4 && set_up(&mirrors).await? == written, "{written:?}");

    let containerd = Containerd::start(programs, folder, &root.join("etc/containerd/certs.d")).await?;
    // The first pull takes longer.
    containerd.pull(SMALL).await?;
    let (digest, usual) = containerd.pull(SMALL).await?;
    println!("all nodes answer: {usual:?}");
    let same = async |what: &str| {
        let (pulled, time) = containerd.pull(SMALL).await.context(what.to_owned())?;
        let lost = time.saturating_sub(usual);
        println!("{what}: {time:?}, {lost:?} lost");
        ensure!(pulled == digest && lost < LOSS_MAX, "{what}: {pulled}, {lost:?} lost");
        Ok(())
    };

    let dropping = Dropping::start().await?;
    set_up(&[&[format!("https://{}", dropping.address)], &mirrors[1..]].concat()).await?;
    same("the first node's packets are dropped").await?;
    set_up(&mirrors).await?;

    let first = cluster.node(0);
    let upload = client.only(0).open_upload("team/app").await?;
    // The node waits for this upload before it stops, but only while it continues.
    let uploading = async {
        for _ in 0..100 {
            client.only(0).patch(&upload, None, Bytes::from_static(b"x")).await?.expect(&[202])?;
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
        anyhow::bail!("the pull has not ended")
    };
    let (stopped, pulled) = tokio::join!(first.stop(), async {
        let is_draining = async || Ok(client.only(0).get("/readyz").await?.expect(&[503])?);
        until_ok(SOON, "the first node is draining", is_draining).await?;
        tokio::select! {
            pulled = same("the first node is draining") => pulled?,
            ended = uploading => return ended,
        }
        ensure!(first.alive(), "the node has stopped too early");
        Ok(())
    });
    pulled.and(stopped)?;
    same("the first node is stopped").await?;
    first.restart()?;
    until_ok(SOON, "all nodes are ready again", is_ready).await?;

    let (digest, usual) = containerd.pull(LARGE).await?;
    let began = Instant::now();
    let pull = containerd.start_pull(LARGE)?;
    let arrived = until_ok(SOON, "a part of the blob arrives", async || {
        let arrived = containerd.arriving()?;
        ensure!(arrived > 1 << 20);
        Ok(arrived)
    });
    let arrived = arrived.await?;
    first.kill();
    ensure!(arrived < LARGE_BYTES as u64, "the blob arrived before the node was killed");
    let (pulled, time) = containerd.finish(LARGE, pull, began).await?;
    let lost = time.saturating_sub(usual);
    println!("the first node is killed after {arrived} bytes of a blob: {time:?}, {lost:?} lost");
    ensure!(pulled == digest && lost < LOSS_MAX, "{pulled}, {lost:?} lost");

    let root = root.to_str().context("a path")?;
    let (done, said) = flotilla(&["node-setup", "--remove", "--root", root, "--registry", REGISTRY]).await?;
    ensure!(done && files(Path::new(root))?.is_empty(), "{said}");
    Ok(())
}

/// The files below a directory, with their contents.
fn files(root: &Path) -> Result<BTreeMap<PathBuf, String>> {
    let mut found = BTreeMap::new();
    let mut directories = vec![root.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            if path.is_dir() {
                directories.push(path);
            } else {
                let text = fs::read_to_string(&path)?;
                found.insert(path, text);
            }
        }
    }
    Ok(found)
}

/// An image that can be unpacked, with layers of about these sizes in bytes.
pub(crate) fn image(layers: &[usize]) -> Result<Image> {
    let layer = |size: &usize| {
        let mut archive = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        let content = random_bytes(&mut rand::rng(), *size);
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        archive.append_data(&mut header, "file", &content[..])?;
        Ok(Bytes::from(archive.into_inner()?))
    };
    let layers = layers.iter().map(layer).collect::<Result<Vec<_>>>()?;
    let diff_ids: Vec<_> = layers.iter().map(|layer| sha256(layer)).collect();
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let config =
        json!({"architecture": architecture, "os": "linux", "rootfs": {"type": "layers", "diff_ids": diff_ids}});
    Ok(Image::of(Bytes::from(config.to_string()), layers))
}

/// An address that accepts no more connections: the kernel drops the packets of new ones.
struct Dropping {
    address: SocketAddr,
    _open: (Socket, Vec<TcpStream>),
}

impl Dropping {
    async fn start() -> Result<Self> {
        let listener = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        listener.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())?;
        listener.listen(0)?;
        let address = listener.local_addr()?.as_socket().context("an address")?;
        let mut open = Vec::new();
        while let Ok(connected) = tokio::time::timeout(Duration::from_millis(500), TcpStream::connect(address)).await {
            open.push(connected?);
        }
        Ok(Self { address, _open: (listener, open) })
    }
}

/// A containerd of its own, and its client.
pub(crate) struct Containerd {
    process: Child,
    ctr: PathBuf,
    socket: PathBuf,
    content: PathBuf,
    hosts: PathBuf,
    /// How it logs in if a registry wants that, as `NAME:PASSWORD`.
    pub(crate) login: Option<String>,
}

impl Containerd {
    pub(crate) async fn start([containerd, ctr]: [PathBuf; 2], folder: &Path, hosts: &Path) -> Result<Self> {
        let root = folder.join("root");
        let socket = folder.join("socket");
        let config = folder.join("config.toml");
        let platform = if cfg!(target_arch = "aarch64") { "linux/arm64" } else { "linux/amd64" };
        let text = format!(
            "version = 3\nroot = {root:?}\nstate = {:?}\ndisabled_plugins = ['io.containerd.grpc.v1.cri', \
             'io.containerd.cri.v1.images', 'io.containerd.cri.v1.runtime', 'io.containerd.nri.v1.nri']\n\
             [grpc]\naddress = {socket:?}\n\
             [[plugins.'io.containerd.transfer.v1.local'.unpack_config]]\nplatform = '{platform}'\nsnapshotter = 'native'\n",
            folder.join("state")
        );
        fs::write(&config, text)?;
        let log = fs::File::create(folder.join("containerd.log"))?;
        let mut command = Command::new(containerd);
        command.arg("--config").arg(config).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let content = root.join("io.containerd.content.v1.content/ingest");
        let containerd =
            Self { process: process::spawn(command)?, ctr, socket, content, hosts: hosts.to_owned(), login: None };
        let started = until_ok(SOON, "containerd starts", async || containerd.ctr(&["version"]).await);
        started.await.with_context(|| fs::read_to_string(folder.join("containerd.log")).unwrap_or_default())?;
        Ok(containerd)
    }

    fn command(&self, arguments: &[&str]) -> tokio::process::Command {
        let mut command = tokio::process::Command::new(&self.ctr);
        command.arg("--address").arg(&self.socket).args(arguments).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    async fn ctr(&self, arguments: &[&str]) -> Result<String> {
        let output = self.command(arguments).output().await?;
        ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Starts to pull an image as the kubelet does.
    fn start_pull(&self, image: &str) -> Result<tokio::process::Child> {
        let mut command = self.command(&["images", "pull", "--snapshotter", "native", "--hosts-dir"]);
        command.arg(&self.hosts).args(self.login.iter().flat_map(|login| ["--user", login])).arg(image);
        Ok(command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?)
    }

    /// Waits for a pull. Returns the digest and how long it took, and deletes the image so that it can be pulled again.
    async fn finish(&self, image: &str, pull: tokio::process::Child, began: Instant) -> Result<(String, Duration)> {
        let output = pull.wait_with_output().await?;
        let time = began.elapsed();
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let listed = self.ctr(&["images", "ls", &format!("name=={image}")]).await?;
        let digest = listed.split_whitespace().find(|word| word.starts_with("sha256:")).context("a digest")?;
        self.ctr(&["images", "rm", "--sync", image]).await?;
        Ok((digest.to_owned(), time))
    }

    /// Pulls an image. Returns its digest and how long that took.
    pub(crate) async fn pull(&self, image: &str) -> Result<(String, Duration)> {
        let began = Instant::now();
        self.finish(image, self.start_pull(image)?, began).await
    }

    /// How many bytes of blobs have arrived that are not complete.
    fn arriving(&self) -> Result<u64> {
        // A blob may be complete, and its file gone, before its size is read.
        let size = |entry: fs::DirEntry| fs::metadata(entry.path().join("data")).map_or(0, |data| data.len());
        Ok(fs::read_dir(&self.content)?.flatten().map(size).sum())
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        // It unmounts everything before it ends. An error means that it has ended already.
        let _ = process::send(&mut self.process, Signal::Terminate);
        let _ = self.process.wait();
    }
}
