//! An import that gets no answer when it comes to one layer or tag.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, binary};
use crate::ports;

const TIMEOUT: Duration = Duration::from_secs(60);

/// An import that waits. Dropping it kills the import.
#[derive(Debug)]
pub struct SlowImport {
    child: Child,
    /// `None` until the import sends the text, and then whether it may go on.
    may_go_on: watch::Sender<Option<bool>>,
    _relay: JoinSet<()>,
}

impl SlowImport {
    /// Starts an import with these options, and waits until it sends a request that contains `text`.
    pub async fn start(cluster: &Cluster, archive: &Path, options: &[&str], text: String) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", ports::free(1)?[0])).await?;
        let mut command = Command::new(binary()?);
        command.args(["import", "--url", &format!("http://{}", listener.local_addr()?)]).args(options).arg(archive);
        command.env("FLOTILLA_SECRET_FILE", cluster.secret_file());
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;

        let (may_go_on, mut reached) = watch::channel(None);
        let node = cluster.node(0).url.trim_start_matches("http://").to_owned();
        let gate = may_go_on.clone();
        let mut relay = JoinSet::new();
        relay.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(pass_on(client, node.clone(), text.clone(), gate.clone()));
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
    pub async fn finish(self) -> Result<()> {
        self.may_go_on.send_replace(Some(true));
        let output = tokio::time::timeout(TIMEOUT, self.child.wait_with_output()).await??;
        ensure!(output.status.success(), "the import fails: {output:?}");
        Ok(())
    }
}

async fn pass_on(mut client: TcpStream, node: String, text: String, gate: watch::Sender<Option<bool>>) -> Result<()> {
    let mut server = TcpStream::connect(node).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let requests = async {
        let mut buffer = vec![0; 65536];
        let mut recent = Vec::new();
        while let length @ 1.. = from_client.read(&mut buffer).await? {
            // The text may begin in the previous read.
            recent.drain(..recent.len().saturating_sub(text.len()));
            recent.extend_from_slice(&buffer[..length]);
            if String::from_utf8_lossy(&recent).contains(&text) {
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
