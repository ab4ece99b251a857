//! The way by which one site asks the other. It can be cut without root.

use anyhow::Result;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::ports;

/// Passes connections on to a node. Dropping it ends them.
pub(super) struct Relay {
    /// The URL under which the node answers through it.
    pub(super) url: String,
    is_cut: watch::Sender<bool>,
    _task: JoinSet<()>,
}

impl Relay {
    pub(super) async fn to(node_url: &str) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", ports::free(1)?[0])).await?;
        let url = format!("http://{}", listener.local_addr()?);
        let is_cut = watch::Sender::new(false);
        let mut task = JoinSet::new();
        task.spawn(accept(listener, node_url.trim_start_matches("http://").to_owned(), is_cut.subscribe()));
        Ok(Self { url, is_cut, _task: task })
    }

    /// While it is cut, it closes all connections, including those that are open.
    pub(super) fn set_cut(&self, is_cut: bool) {
        self.is_cut.send_replace(is_cut);
    }

    pub(super) fn is_cut(&self) -> bool {
        *self.is_cut.borrow()
    }
}

async fn accept(listener: TcpListener, node: String, is_cut: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        connections.spawn(pass_on(client, node.clone(), is_cut.clone()));
    }
}

async fn pass_on(mut client: TcpStream, node: String, mut is_cut: watch::Receiver<bool>) {
    let copy = async {
        let mut server = TcpStream::connect(node).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        copy_bidirectional(&mut client, &mut server).await
    };
    tokio::select! {
        biased;
        _ = is_cut.wait_for(|is_cut| *is_cut) => {}
        _ = copy => {}
    }
}
