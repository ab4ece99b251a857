//! Drives an operation from many clients at once, and takes the time.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use hdrhistogram::Histogram;
use registry_client::RequestError;
use tokio::task::JoinSet;

use crate::{
    process::{Cost, Meter},
    registry::Registry,
};

const ERRORS_KEPT: usize = 3;
/// A server that answers nothing but errors would otherwise be asked until the time is up.
const ERRORS_TOLERATED: u64 = 1000;

/// How much work, by how many.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RoundSize {
    /// Clients that work at the same time.
    pub(crate) concurrency: usize,
    /// Operations at most.
    pub(crate) count: u64,
    /// Time after which no operation begins.
    pub(crate) duration: Duration,
}

/// What one round did.
#[derive(Debug)]
pub(crate) struct Tally {
    /// Operations that succeeded.
    pub(crate) operations: u64,
    /// Content bytes they moved.
    pub(crate) bytes: u64,
    /// Operations that failed.
    pub(crate) errors: u64,
    /// The first few failures.
    pub(crate) error_texts: Vec<String>,
    /// Wall time.
    pub(crate) elapsed: Duration,
    /// Latency of the operations that succeeded, microseconds.
    pub(crate) latencies: Histogram<u64>,
    /// Cost of the server processes.
    pub(crate) server: Option<Cost>,
    /// Cost of this program.
    pub(crate) client_cpu_seconds: f64,
    /// Things worth knowing that are no errors.
    pub(crate) notes: Vec<String>,
}

struct Share {
    operations: u64,
    bytes: u64,
    errors: u64,
    error_texts: Vec<String>,
    latencies: Histogram<u64>,
}

/// Runs `operation(client, index)` under `load`; it answers the content bytes moved.
///
/// Failures are counted. Wrong content ends the round at once and is the answer.
pub(crate) async fn drive<Operation, Running>(
    registry: &Registry,
    load: RoundSize,
    operation: Operation,
) -> Result<Tally>
where
    Operation: Fn(usize, u64) -> Running + Send + Sync + 'static,
    Running: Future<Output = Result<u64>> + Send + 'static,
{
    let operation = Arc::new(operation);
    let next = Arc::new(AtomicU64::new(0));
    let server = Meter::start(&registry.pids)?;
    let client = Meter::start(&[std::process::id() as i32])?;
    let start = Instant::now();
    let mut clients = JoinSet::new();
    for client in 0..load.concurrency {
        clients.spawn(work(client, load, start, next.clone(), operation.clone()));
    }
    let mut shares = Vec::new();
    while let Some(share) = clients.join_next().await {
        shares.push(share??);
    }
    let elapsed = start.elapsed();
    let mut tally = Tally {
        operations: 0,
        bytes: 0,
        errors: 0,
        error_texts: Vec::new(),
        elapsed,
        latencies: new_histogram(),
        server: server.stop()?,
        client_cpu_seconds: client.stop()?.map_or(0.0, |cost| cost.cpu_seconds),
        notes: Vec::new(),
    };
    for share in shares {
        tally.operations += share.operations;
        tally.bytes += share.bytes;
        tally.errors += share.errors;
        tally.error_texts.extend(share.error_texts);
        tally.latencies.add(share.latencies).expect("histograms of one form");
    }
    tally.error_texts.truncate(ERRORS_KEPT);
    if tally.operations == 0 {
        return Err(anyhow!("no operation succeeded; first failures: {:#?}", tally.error_texts));
    }
    Ok(tally)
}

async fn work<Operation, Running>(
    client: usize,
    load: RoundSize,
    start: Instant,
    next: Arc<AtomicU64>,
    operation: Arc<Operation>,
) -> Result<Share>
where
    Operation: Fn(usize, u64) -> Running,
    Running: Future<Output = Result<u64>>,
{
    let mut share = Share { operations: 0, bytes: 0, errors: 0, error_texts: Vec::new(), latencies: new_histogram() };
    loop {
        let index = next.fetch_add(1, Ordering::Relaxed);
        if index >= load.count || start.elapsed() >= load.duration || share.errors >= ERRORS_TOLERATED {
            return Ok(share);
        }
        let begun = Instant::now();
        match operation(client, index).await {
            Ok(bytes) => {
                share.operations += 1;
                share.bytes += bytes;
                share.latencies.saturating_record(begun.elapsed().as_micros() as u64);
            }
            Err(error) if matches!(error.downcast_ref(), Some(RequestError::Wrong(_))) => return Err(error),
            Err(error) => {
                share.errors += 1;
                if share.error_texts.len() < ERRORS_KEPT {
                    share.error_texts.push(format!("{error:#}"));
                }
            }
        }
    }
}

fn new_histogram() -> Histogram<u64> {
    // One microsecond to one hour at three digits.
    Histogram::new_with_bounds(1, 3_600_000_000, 3).expect("valid bounds")
}
