//! The liveness probe of a kubelet, with the chart's limits. It asks more often, so that a short rollout is covered, too.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use reqwest::Certificate;
use tokio::task::JoinHandle;

use crate::client::{Client, http};

const PAUSE: Duration = Duration::from_secs(2);
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// After this many failures in a row, the kubelet restarts the pod.
pub(super) const FAILURE_THRESHOLD: usize = 3;

/// Probes one node from a thread of its own, because the machines keep the runtime of the scenario busy.
pub(super) struct Probes {
    running: Sender<()>,
    thread: JoinHandle<anyhow::Result<Probed>>,
}

/// What the probes have seen.
#[derive(Default)]
pub(super) struct Probed {
    pub(super) slowest: Duration,
    pub(super) most_failures_in_a_row: usize,
}

impl Probes {
    pub(super) fn start(url: String, authority: Certificate) -> Self {
        let (running, ended) = mpsc::channel();
        Self { running, thread: tokio::task::spawn_blocking(move || probe(&url, &authority, &ended)) }
    }

    pub(super) async fn end(self) -> anyhow::Result<Probed> {
        drop(self.running);
        self.thread.await?
    }
}

fn probe(url: &str, authority: &Certificate, ended: &Receiver<()>) -> anyhow::Result<Probed> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut probed = Probed::default();
    let mut failures = 0;
    while ended.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
        // Each probe opens a new connection.
        let http = http().tls_certs_only([authority.clone()]).connect_timeout(ANSWER_WITHIN).build()?;
        let client = Client::over(http, vec![url.to_owned()]).with_timeout(ANSWER_WITHIN);
        let began = Instant::now();
        let is_alive = runtime.block_on(client.get("/healthz")).is_ok_and(|reply| reply.status == 200);
        failures = if is_alive { 0 } else { failures + 1 };
        probed.slowest = probed.slowest.max(began.elapsed());
        probed.most_failures_in_a_row = probed.most_failures_in_a_row.max(failures);
    }
    Ok(probed)
}
