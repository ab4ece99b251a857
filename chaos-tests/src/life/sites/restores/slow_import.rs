//! An import that gets no answer when it comes to one layer.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::cluster::binary;
use crate::life::sites::site::{PairedSite, TIMEOUT};
use crate::ports;

/// Dropping it kills the import.
pub(super) struct SlowImport {
    child: Child,
    /// `None` until the import reaches the layer, and then whether it may go on.
    may_go_on: watch::Sender<Option<bool>>,
    _relay: JoinSet<()>,
}

impl SlowImport {
    /// Starts an import, and waits until it asks for the layer.
    pub(super) async fn start(site: &PairedSite, archive: &Path, layer: String) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", ports::free(1)?[0])).await?;
        let mut command = Command::new(binary()?);
        command.args(["import", "--everything", "--url", &format!("http://{}", listener.local_addr()?)]).arg(archive);
        command.env("FLOTILLA_SECRET_FILE", site.cluster.secret_file());
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;

        let (may_go_on, mut reached) = watch::channel(None);
        let node = site.cluster.node(0).url.trim_start_matches("http://").to_owned();
        let gate = may_go_on.clone();
        let mut relay = JoinSet::new();
        relay.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(pass_on(client, node.clone(), layer.clone(), gate.clone()));
            }
        });
        let has_reached = tokio::select! {
            reached = tokio::time::timeout(TIMEOUT, reached.changed()) => reached.context("the import hangs")?.is_ok(),
            _ = child.wait() => false,
        };
        ensure!(has_reached, "the import ends early: {:?}", child.wait_with_output().await?);
        Ok(Self { child, may_go_on, _relay: relay })
    }

    /// Lets the import go on. It must succeed.
    pub(super) async fn finish(self) -> Result<()> {
        self.may_go_on.send_replace(Some(true));
        let output = tokio::time::timeout(TIMEOUT, self.child.wait_with_output()).await??;
        ensure!(output.status.success(), "the import fails: {output:?}");
        Ok(())
    }
}

async fn pass_on(mut client: TcpStream, node: String, layer: String, gate: watch::Sender<Option<bool>>) -> Result<()> {
    let mut server = TcpStream::connect(node).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let requests = async {
        let mut buffer = vec![0; 65536];
        while let length @ 1.. = from_client.read(&mut buffer).await? {
            if String::from_utf8_lossy(&buffer[..length]).contains(&layer) {
                gate.send_modify(|may_go_on| *may_go_on = may_go_on.or(Some(false)));
                gate.subscribe().wait_for(|may_go_on| *may_go_on == Some(true)).await?;
            }
            to_server.write_all(&buffer[..length]).await?;
        }
        Ok(())
    };
    tokio::select! {
        result = requests => result,
        result = tokio::io::copy(&mut from_server, &mut to_client) => Ok(result.map(drop)?),
    }
}
