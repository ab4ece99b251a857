//! How nodes recognise each other: every node of a cluster has the same secret file (docs/cluster-secret.md).
//!
//! [`mod@file`] reads the file and derives a key from each of its lines. [`tls`] presents the first key to other nodes
//! and accepts all of them. This module reloads the file if it changes while the node runs. Anyone with the secret is
//! trusted completely.

mod file;
mod provider;
mod sealed;
#[cfg(test)]
mod tests;
mod tls;

use std::any::Any;
use std::io::Read as _;
use std::net::{IpAddr, Shutdown};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use actix_tls::accept::rustls_0_23::TlsStream;
use actix_web::HttpRequest;
use actix_web::dev::Extensions;
use actix_web::rt::net::TcpStream;
use anyhow::{Context as _, ensure};
use flotilla_raft::network::Dialer;
use flotilla_raft::{Consensus, Tasks};
use flotilla_storage::durable_file;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, DnsName};
use socket2::{SockRef, Socket};

pub(crate) use file::{KeyPurpose, Secret, decode, encode, generate};
pub(crate) use provider::crypto_provider;
use tls::Keys;

use crate::process::blocking::blocking;
use crate::process::config::Config;

/// How often the file is read again. Kubernetes replaces symbolic links, so file events would not be reliable.
const READ_EVERY: Duration = Duration::from_secs(2);

/// The largest secret file, in bytes.
const FILE_MAX: u64 = 64 << 10;

/// The cluster secret of this node, with the keys derived from it and the connections that use them. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ClusterSecret {
    file: PathBuf,
    keys: Arc<Keys>,
    connections: Arc<Mutex<Vec<Weak<Connection>>>>,
}

/// Whether this node creates its own secret. Only a node without peers does, at its first start.
fn is_written_at_start(config: &Config) -> bool {
    let is_alone = config.peers.iter().all(|peer| *peer == config.peer_advertise);
    is_alone && config.secret_file.parent() == Some(&config.data_dir) && !config.secret_file.exists()
}

/// Writes a new secret, whose authority is valid for the names of this node.
pub(crate) fn generate_for(config: &Config) -> anyhow::Result<String> {
    // `localhost` and addresses are always included.
    let is_other = |name: &&String| *name != "localhost" && name.parse::<IpAddr>().is_err();
    let names = config.tls.names.iter().filter(is_other).filter(|name| DnsName::try_from(name.as_str()).is_ok());
    generate(&names.cloned().collect::<Vec<_>>())
}

impl ClusterSecret {
    /// Reads the configured secret file. A node without peers creates it at its first start. Does blocking I/O.
    ///
    /// # Errors
    /// The file is missing or invalid. The error says what to do.
    pub(crate) fn open(config: &Config) -> anyhow::Result<Self> {
        let file = &config.secret_file;
        if is_written_at_start(config) {
            durable_file::write_secret_atomically(file, generate_for(config)?.as_bytes())?;
            tracing::info!(file = %file.display(), "wrote a new cluster secret; every node that joins needs a copy of it");
        }
        Self::existing(file)
    }

    /// Checks that a node with this configuration can open its secret. Does blocking I/O.
    pub(crate) fn check(config: &Config) -> anyhow::Result<()> {
        if is_written_at_start(config) { Ok(()) } else { Self::existing(&config.secret_file).map(drop) }
    }

    fn existing(file: &Path) -> anyhow::Result<Self> {
        ensure!(
            file.exists(),
            "there is no cluster secret at {0} (`secret_file`). To join a cluster, copy the file from one of its nodes. To form a \
             new one, run `(umask 077; flotilla secret new > {0})` and give the same file to every node",
            file.display()
        );
        Self::read(file)
    }

    /// Reads a secret file. Does blocking I/O.
    pub(crate) fn read(file: &Path) -> anyhow::Result<Self> {
        Ok(Self { file: file.to_owned(), keys: Keys::new(read(file)?), connections: Arc::default() })
    }

    /// The secret in use.
    pub(crate) fn get(&self) -> Arc<Secret> {
        self.keys.get()
    }

    /// How many nodes that this one calls have another secret.
    pub(crate) fn strangers(&self) -> usize {
        self.keys.strangers()
    }

    /// Creates the client for connections to other nodes.
    pub(crate) fn dialer(&self) -> anyhow::Result<Dialer> {
        let config = self.keys.client_config()?;
        Ok(Dialer::new(move || reqwest::Client::builder().tls_backend_preconfigured(config.clone())))
    }

    /// The TLS configuration of the peer port.
    pub(crate) fn server_config(&self) -> anyhow::Result<ServerConfig> {
        Ok(self.keys.server_config()?)
    }

    /// Adds the number of refused connections to the metrics.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Connections refused because the other node does not use this cluster's secret";
        registry.register("peer_refused", help, self.keys.refused.clone());
    }

    /// Reloads the file when it changes, for as long as the node runs, and reports to the other nodes which lines are
    /// in use.
    pub(crate) fn follow(&self, tasks: &Tasks, consensus: Consensus) {
        consensus.set_secret_fingerprint(self.get().fingerprint());
        tasks.every("secret file", READ_EVERY, &(self.clone(), consensus), |(secret, consensus)| async move {
            let reload = move || secret.reload().map(|()| consensus.set_secret_fingerprint(secret.get().fingerprint()));
            blocking(reload).await?.context("the changed secret file is not used; this node keeps the previous secret")
        });
    }

    fn reload(&self) -> anyhow::Result<()> {
        let text = read_text(&self.file)?;
        // Deriving and checking the keys takes more than a millisecond.
        if !self.keys.get().is_parsed_from(&text) {
            self.replace(parse(&self.file, &text)?)?;
        }
        // A handshake that was under way during the last change may have used a deleted line.
        self.close_deleted();
        Ok(())
    }

    fn replace(&self, new: Secret) -> anyhow::Result<()> {
        let former = self.keys.get();
        // Without a common line, this node would lose the connections to all others at once.
        ensure!(
            new.peers.iter().any(|key| former.accepts(&key.cert[0])),
            "{} has none of the secret lines in use: add the new line first, and delete the old one last",
            self.file.display()
        );
        if new.fingerprint() != former.fingerprint() {
            tracing::info!(lines = new.peers.len(), "reloaded the cluster secret");
        }
        self.keys.replace(new);
        Ok(())
    }
}

/// Reads a secret file. Does blocking I/O.
pub(crate) fn read(file: &Path) -> anyhow::Result<Secret> {
    parse(file, &read_text(file)?)
}

fn read_text(file: &Path) -> anyhow::Result<Vec<u8>> {
    let mut text = Vec::new();
    let read = std::fs::File::open(file).and_then(|opened| opened.take(FILE_MAX).read_to_end(&mut text));
    read.with_context(|| file.display().to_string())?;
    Ok(text)
}

fn parse(file: &Path, text: &[u8]) -> anyhow::Result<Secret> {
    Secret::parse(text).with_context(|| file.display().to_string())
}

/// A connection to the peer port.
struct Connection {
    /// The public key of the other side.
    key: CertificateDer<'static>,
    socket: Socket,
}

impl ClusterSecret {
    /// Remembers the key with which a new connection was accepted.
    pub(crate) fn remember(&self, connection: &dyn Any, data: &mut Extensions) {
        let Some(stream) = connection.downcast_ref::<TlsStream<TcpStream>>() else { return };
        let (socket, session) = stream.get_ref();
        let key = session.peer_certificates().and_then(|keys| keys.first());
        if let (Some(key), Ok(socket)) = (key, SockRef::from(socket).try_clone()) {
            let connection = Arc::new(Connection { key: key.clone().into_owned(), socket });
            let mut connections = self.connections.lock();
            connections.retain(|other| other.strong_count() > 0);
            connections.push(Arc::downgrade(&connection));
            data.insert(connection);
        }
    }

    /// Whether the connection of a request uses the first line of the secret.
    pub(crate) fn is_current(&self, request: &HttpRequest) -> bool {
        let used = request.conn_data::<Arc<Connection>>().map(|connection| &connection.key);
        used == self.get().peers.first().and_then(|first| first.cert.first())
    }

    /// Closes the connections whose secret line was deleted.
    fn close_deleted(&self) {
        let keys = self.keys.get();
        for connection in self.connections.lock().iter().filter_map(Weak::upgrade) {
            if !keys.accepts(&connection.key) {
                // It may already be closed.
                let _ = connection.socket.shutdown(Shutdown::Both);
            }
        }
    }
}
