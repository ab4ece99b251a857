//! After the load: reads every acknowledged push from every node, and deletes everything.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use tokio::time::Instant;

use super::failover::{FailoverClient, Mode, Pull, Trouble};
use super::ledger::Pushed;
use super::load::Rehearsal;
use super::report::{MAX_EXAMPLES, ReadBack};

const AT_ONCE: usize = 16;
/// A push that cannot be read within this time is lost.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);
/// The time limit for deleting all images.
const DELETE_WITHIN: Duration = Duration::from_secs(60);

/// Reads every acknowledged push from each node separately, by digest (with its blobs) and by tag.
pub(super) async fn read_back(rehearsal: &Rehearsal) -> ReadBack {
    let pushes = rehearsal.ledger.lock().acknowledged.clone();
    let nodes = &rehearsal.registry.nodes;
    let deadline = Instant::now() + READ_TIMEOUT;
    let readers: Vec<FailoverClient> = (0..nodes.len()).map(|node| rehearsal.registry.only(node)).collect();
    let all = pushes.iter().enumerate().flat_map(|(number, pushed)| {
        readers.iter().zip(nodes).map(move |(reader, node)| (number, pushed, reader, &node.name))
    });
    let missing = stream::iter(all)
        .map(|(number, pushed, reader, node)| async move {
            let trouble = with_retries(reader, pushed, deadline).await.err()?;
            let place = &pushed.place;
            Some((number, format!("{}:{} from {node}: {}", place.repository, place.tag, trouble.reason)))
        })
        .buffer_unordered(AT_ONCE)
        .filter_map(std::future::ready);
    let missing: Vec<(usize, String)> = missing.collect().await;
    let lost: BTreeSet<usize> = missing.iter().map(|(number, _)| *number).collect();
    ReadBack {
        pushes: pushes.len() as u64,
        nodes: nodes.len() as u64,
        lost: lost.len() as u64,
        examples: missing.into_iter().map(|(_, example)| example).take(MAX_EXAMPLES).collect(),
    }
}

async fn with_retries(reader: &FailoverClient, pushed: &Pushed, deadline: Instant) -> Result<(), Trouble> {
    loop {
        match read(reader, pushed).await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(PAUSE).await,
            other => return other,
        }
    }
}

async fn read(reader: &FailoverClient, pushed: &Pushed) -> Result<(), Trouble> {
    let by = |reference, blobs| Pull { repository: &pushed.place.repository, reference, digest: &pushed.digest, blobs };
    reader.pull(0, &by(&pushed.digest, &pushed.blobs[..])).await?;
    reader.pull(0, &by(&pushed.place.tag, &[])).await
}

/// Deletes every repository of the drill. Returns how many could not be deleted.
pub(super) async fn delete_all(rehearsal: &Rehearsal) -> u64 {
    let repositories = rehearsal.repositories();
    let deadline = Instant::now() + DELETE_WITHIN;
    let deleted = stream::iter(repositories.iter().enumerate())
        .map(|(number, repository)| async move {
            let delete = delete(&rehearsal.registry, number, repository);
            matches!(tokio::time::timeout_at(deadline, delete).await, Ok(Ok(())))
        })
        .buffer_unordered(AT_ONCE);
    deleted.filter(|is_deleted| std::future::ready(!is_deleted)).count().await as u64
}

/// Through the URL, there is no next node to try, so this tries again until the caller gives up.
async fn delete(registry: &FailoverClient, first: usize, repository: &str) -> Result<(), Trouble> {
    loop {
        match registry.delete(first, repository).await {
            Err(trouble) if registry.mode == Mode::ThroughUrl && trouble.status != Some(403) => {
                tokio::time::sleep(PAUSE).await
            }
            other => return other,
        }
    }
}
