//! SIGTERM and SIGINT end the first process of a container, whatever it is waiting for. A pod only waits for its peers.
//! No client waits for a node that is still starting.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::{Image, sha256};
use chaos_tests::process::Process;
use chaos_tests::wait::{until, until_ok};
use chaos_tests::{namespaces, ports};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::fixture::{SOON, on_cluster_with};
use crate::stand_in::{Proxy, status};

/// The program as the first process of a PID namespace.
struct Container {
    unshare: Process,
    log: PathBuf,
}

impl Container {
    fn start(folder: &Path, arguments: &str) -> Result<Self> {
        let mut command = Command::new("unshare");
        let log = folder.join("container.log");
        command.args(["--pid", "--fork", "--kill-child"]).arg(binary()?.canonicalize()?).args(arguments.split(' '));
        command.current_dir(folder).stderr(File::create(&log)?);
        Ok(Self { unshare: Process::start(command)?, log })
    }

    /// A node on free ports, with its data in `data`.
    fn serve(folder: &Path, arguments: &str) -> Result<Self> {
        let ports = ports::free(2)?;
        let addresses = format!("--listen 127.0.0.1:{} --peer-listen 127.0.0.1:{}", ports[0], ports[1]);
        Self::start(folder, format!("serve --data-dir data {addresses} {arguments}").trim_end())
    }

    fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    async fn logs(&self, text: &str) -> Result<()> {
        until(SOON, text, async || self.log().contains(text).then_some(())).await.with_context(|| self.log())
    }

    /// Sends one signal from outside, as a container runtime does, and expects this exit status.
    async fn ends(mut self, signal: Signal, code: i32) -> Result<()> {
        let child = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.unshare.id()))?;
        kill_process(Pid::from_raw(child.trim().parse().with_context(|| self.log())?).context("a process")?, signal)?;
        let ended = until(SOON, "the process ends", async || self.unshare.ended().ok().flatten()).await;
        ensure!(ended.as_ref().is_ok_and(|ended| ended.code() == Some(code)), "{ended:?}: {}", self.log());
        Ok(())
    }
}

/// A folder with a named pipe at this path. Reading it takes for ever, as on a disk that hangs.
fn with_pipe(name: &str) -> Result<(TempDir, PathBuf)> {
    let folder = tempfile::tempdir()?;
    fs::create_dir(folder.path().join("data"))?;
    let pipe = folder.path().join(name);
    ensure!(Command::new("mkfifo").arg(&pipe).status()?.success());
    Ok((folder, pipe))
}

/// Waits until somebody reads the pipe, and keeps them waiting.
async fn is_read(pipe: &Path) -> Result<std::os::fd::OwnedFd> {
    let flags = rustix::fs::OFlags::WRONLY | rustix::fs::OFlags::NONBLOCK | rustix::fs::OFlags::CLOEXEC;
    until_ok(SOON, "the pipe is read", async || Ok(rustix::fs::open(pipe, flags, rustix::fs::Mode::empty())?)).await
}

/// Writes `kubeconfig` for this API server.
fn kubeconfig(folder: &Path, server: &str) -> Result<()> {
    let contexts = "current-context: a\ncontexts: [{name: a, context: {cluster: a}}]";
    Ok(fs::write(
        folder.join("kubeconfig"),
        format!("{contexts}\nclusters: [{{name: a, cluster: {{server: '{server}'}}}}]"),
    )?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn a_node_ends_while_it_reads_a_file_that_never_arrives() -> Result<()> {
    namespaces::require()?;
    for (file, arguments, signal, code) in [
        ("flotilla.toml", "--config flotilla.toml", Signal::TERM, 143),
        ("data/format", "", Signal::TERM, 0),
        ("data/format", "", Signal::INT, 0),
        ("kubeconfig", "--kubeconfig kubeconfig", Signal::TERM, 0),
    ] {
        let (folder, pipe) = with_pipe(file)?;
        let container = Container::serve(folder.path(), arguments)?;
        let _writer = is_read(&pipe).await.with_context(|| container.log())?;
        container.ends(signal, code).await.context(file)?;
    }
    Ok(())
}

/// A client that gets a connection would wait for this node, instead of trying another one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_refuses_connections_while_it_opens_its_data() -> Result<()> {
    let (folder, pipe) = with_pipe("data/format")?;
    let ports = ports::free(2)?;
    let address = format!("127.0.0.1:{}", ports[0]);
    let peer_address = format!("127.0.0.1:{}", ports[1]);
    let mut command = Command::new(binary()?.canonicalize()?);
    command.args(["serve", "--data-dir", "data", "--listen", &address, "--peer-listen", &peer_address]);
    command.current_dir(folder.path());
    let _node = Process::start(command)?;
    let _writer = is_read(&pipe).await?;

    let error = TcpStream::connect(&address).await.err().context("the node accepts connections")?;
    ensure!(error.kind() == ErrorKind::ConnectionRefused, "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn a_node_ends_while_it_asks_for_its_secret_or_needs_another_release() -> Result<()> {
    namespaces::require()?;
    // The proxy needs one, and another test may have installed it.
    #[expect(deprecated, reason = "the registry uses ring, too")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let folder = tempfile::tempdir()?;
    let api_server = Proxy::start("")?;
    let (asked, mut was_asked) = tokio::sync::watch::channel(());
    api_server.now(move |_| asked.send(()).ok().and(status(429)));
    kubeconfig(folder.path(), &api_server.url)?;
    let container = Container::serve(folder.path(), "--kubeconfig kubeconfig --kubernetes-release a")?;
    timeout(SOON, was_asked.changed()).await.with_context(|| container.log())??;
    container.ends(Signal::TERM, 0).await?;

    fs::write(folder.path().join("data/format"), "flotilla 999\nrelease 99.0.0\n")?;
    let container = Container::serve(folder.path(), "")?;
    container.logs("needs another release").await?;
    container.ends(Signal::TERM, 0).await
}

/// If it had a quorum, the pod would wait until the others can do without it.
#[test]
#[ignore = "needs test tools"]
fn a_pod_ends_while_it_waits_for_its_peers() -> Result<()> {
    namespaces::require()?;
    on_cluster_with(Options::default(), async |cluster| {
        cluster.settled(&cluster.nodes().iter().collect::<Vec<_>>(), SOON).await?;
        cluster.nodes().iter().for_each(|node| node.kill());
        let node = cluster.node(0);
        let api_server = Proxy::start("")?;
        api_server.now(|_| status(500));
        kubeconfig(cluster.folder(), &api_server.url)?;
        let arguments = format!(
            "serve --name {} --data-dir {} --secret-file {} --listen {} --peer-listen {4} --peer-advertise {4} --auth off \
             --kubeconfig kubeconfig --kubernetes-release a --shutdown-timeout 10m",
            node.name,
            node.data_dir.display(),
            cluster.secret_file().display(),
            node.url.trim_start_matches("http://"),
            node.peer_address,
        );
        let container = Container::start(cluster.folder(), &arguments)?;
        let client = cluster.client_of(node);
        let alive = until_ok(SOON, "the node is alive", async || Ok(client.get("/healthz").await?.expect(&[200])?));
        alive.await.with_context(|| container.log())?;
        container.ends(Signal::TERM, 0).await
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_does_not_count_on_another_that_is_stopping() -> Result<()> {
    let mut cluster = Cluster::start(Options::default()).await?;
    turn_into_pods(&mut cluster).await?;
    let result = stop_two_nodes(&cluster).await;
    cluster.judged(result)
}

/// Restarts the nodes as pods whose API server is down. Only the creation of a cluster needs that.
async fn turn_into_pods(cluster: &mut Cluster) -> Result<()> {
    cluster.settled(&Vec::from_iter(cluster.nodes()), SOON).await?;
    kubeconfig(cluster.folder(), &format!("http://127.0.0.1:{}", ports::free(1)?[0]))?;
    let kubeconfig = cluster.folder().join("kubeconfig").display().to_string();
    for index in 0..cluster.nodes().len() {
        let node = cluster.node_mut(index);
        node.kill();
        node.set_argument("--kubeconfig", &kubeconfig);
        node.set_argument("--kubernetes-release", "a");
        node.set_argument("--shutdown-timeout", "10m");
        node.restart()?;
    }
    cluster.wait_ready(SOON).await
}

async fn stop_two_nodes(cluster: &Cluster) -> Result<()> {
    let first = cluster.node(0);
    let second = cluster.node(1);
    let readiness = async |node| cluster.client_of(node).get("/readyz").await;

    // A node that stops before it has checked its blobs never does, and the second one would wait for that instead.
    until_ok(SOON, "all nodes have checked their blobs", async || {
        let status = cluster.client_of(second).get("/api/v1/cluster").await?.json();
        ensure!((0..3).all(|number| status["nodes"][number]["blobs"]["compared"] == true), "{status}");
        Ok(())
    })
    .await?;

    // This request keeps the first node running, and it answers pings meanwhile.
    let mut request = TcpStream::connect(first.url.trim_start_matches("http://")).await?;
    let start = "PUT /v2/app/manifests/v1 HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\nExpect: 100-continue\r\n\r\n{";
    request.write_all(start.as_bytes()).await?;
    request.read_exact(&mut [0; 12]).await?;
    first.terminate()?;
    until_ok(SOON, "the first node is stopping", async || Ok(readiness(first).await?.expect(&[503])?)).await?;

    second.terminate()?;
    let waits = async || second.log().contains("only 1 of 3 voters would be left").then_some(());
    until(SOON, "the second node waits", waits).await?;
    readiness(second).await?.expect(&[200])?;
    ensure!(first.alive(), "the first node has not waited for its request");

    drop(request);
    until(SOON, "the first node ends", async || (!first.alive()).then_some(())).await?;
    let image = Image::random(&mut rand::rng(), &[2_000_000; 8]);
    until_ok(SOON, "a push", async || Ok(cluster.client_of(second).push("app", "v2", &image, Way::Put).await?)).await?;
    first.restart()?;
    until(SOON, "the second node ends", async || (!second.alive()).then_some(())).await?;
    for layer in image.blobs.iter().filter(|blob| blob.len() == 2_000_000) {
        ensure!(first.blob_file(&sha256(layer)).exists(), "the second node has left before the first had caught up");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn commands_end_while_they_wait_for_a_node() -> Result<()> {
    namespaces::require()?;
    for (command, signal, code) in
        [("export archive", Signal::TERM, 143), ("export archive", Signal::INT, 130), ("import URL", Signal::TERM, 143)]
    {
        let folder = tempfile::tempdir()?;
        let silent = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", silent.local_addr()?);
        let container = Container::start(folder.path(), &format!("{command} --url URL").replace("URL", &url))?;
        let _connection = timeout(SOON, silent.accept()).await.with_context(|| container.log())??;
        container.ends(signal, code).await.context(command)?;
    }
    Ok(())
}
