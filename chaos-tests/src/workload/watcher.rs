//! A client that follows the changes of one repository. When its stream ends, it continues on the next node.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::client::plain_http;
use crate::cluster::Cluster;

/// Nodes send a comment every 15 s, even if nothing changes.
const SILENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(20);

/// The watcher, until this is dropped.
#[derive(Debug)]
pub struct Watcher {
    seen: Arc<Mutex<Vec<Option<String>>>>,
    connections: Arc<AtomicUsize>,
    _task: JoinSet<()>,
}

impl Watcher {
    /// Follows all changes since the cluster was founded.
    pub fn start(cluster: &Cluster, repository: &str) -> Self {
        let seen = Arc::default();
        let connections = Arc::default();
        let mut feed = Feed { since: "0".to_owned(), seen: Arc::clone(&seen) };
        let paths: Vec<_> =
            cluster.urls().iter().map(|url| format!("{url}/api/v1/watch?repository={repository}")).collect();
        let count = Arc::clone(&connections);
        let mut task = JoinSet::new();
        task.spawn(async move {
            for path in paths.iter().cycle() {
                // Its nodes are killed, so it expects its streams to break. What matters is what it saw in the end.
                let _ = feed.follow(path, &count).await;
                tokio::time::sleep(PAUSE).await;
            }
        });
        Self { seen, connections, _task: task }
    }

    /// The digest that each change gave to the tag, or `None` if it was deleted.
    pub fn seen(&self) -> Vec<Option<String>> {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// How often it was connected.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }
}

#[derive(Debug)]
struct Feed {
    /// The id of the last event.
    since: String,
    seen: Arc<Mutex<Vec<Option<String>>>>,
}

impl Feed {
    async fn follow(&mut self, path: &str, connections: &AtomicUsize) -> anyhow::Result<()> {
        let path = format!("{path}&since={}", self.since);
        let reply = plain_http(Duration::from_secs(600)).get(path).send().await?.error_for_status()?;
        connections.fetch_add(1, Ordering::Relaxed);
        let mut text = Vec::new();
        let mut chunks = reply.bytes_stream();
        while let Some(chunk) = tokio::time::timeout(SILENCE, chunks.next()).await? {
            text.extend_from_slice(&chunk?);
            while let Some(end) = text.windows(2).position(|pair| pair == b"\n\n") {
                let event: Vec<u8> = text.drain(..end + 2).collect();
                self.take(std::str::from_utf8(&event)?)?;
            }
        }
        Ok(())
    }

    fn take(&mut self, event: &str) -> anyhow::Result<()> {
        let field = |name: &str| event.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let Some(id) = field("id:") else { return Ok(()) };
        let change = match field("event:") {
            Some("tag.put") => {
                let data: Value = serde_json::from_str(field("data:").context("no data")?)?;
                Some(Some(data["digest"].as_str().context("no digest")?.to_owned()))
            }
            Some("tag.delete") => Some(None),
            _ => None,
        };
        self.since = id.to_owned();
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).extend(change);
        Ok(())
    }
}
