//! Copies blobs from the registry to an archive.

use std::collections::HashSet;
use std::sync::OnceLock;
use std::time::Instant;

use anyhow::anyhow;
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use futures::{StreamExt as _, stream};
use reqwest::{Method, StatusCode};

use crate::client::api::{self, Failure, Node};
use crate::process::progress::{Amount, ProgressBar};
use crate::tools::backup::console::Console;
use crate::tools::backup::listing::AWAY_MAX;
use crate::tools::backup::store::Archive;

/// How many blobs are copied at a time.
const COPIES: usize = 8;

/// The result of copying a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Copied {
    Done,
    /// The blob no longer belongs to the repository.
    Deleted,
    /// No node that answers has it.
    Lost,
}

/// Copies blobs to the archive. Returns those that no node has, or `None` if one was deleted.
pub(super) async fn copy(
    node: &Node,
    archive: &Archive,
    blobs: Vec<(&Digest, &(RepositoryName, u64))>,
    bytes: u64,
    console: &dyn Console,
) -> anyhow::Result<Option<HashSet<Digest>>> {
    let copied = ProgressBar::start("copied", Amount::Bytes(bytes));
    let missing_since = OnceLock::new();
    let copy = async |(digest, blob): (&Digest, &(RepositoryName, u64))| {
        (*digest, copy_blob(node, archive, blob, digest, &copied, &missing_since, console).await)
    };
    let mut copies = stream::iter(blobs).map(copy).buffer_unordered(COPIES);
    let mut lost = HashSet::new();
    let mut is_deleted = false;
    while let Some((digest, result)) = copies.next().await {
        match result? {
            Copied::Done => {}
            Copied::Deleted => is_deleted = true,
            Copied::Lost => lost.extend([digest]),
        }
    }
    Ok(if is_deleted { None } else { Some(lost) })
}

/// Copies a blob to the archive. Waits once for nodes that may only be restarting.
async fn copy_blob(
    node: &Node,
    archive: &Archive,
    (repository, size): &(RepositoryName, u64),
    digest: &Digest,
    copied: &ProgressBar,
    missing_since: &OnceLock<Instant>,
    console: &dyn Console,
) -> anyhow::Result<Copied> {
    let path = format!("/v2/{repository}/blobs/{digest}");
    api::with_retries(async || {
        let open = async |method| node.open(method, &path, |request| request).await.map_err(Failure::Temporary);
        let answer = open(Method::GET).await?;
        if answer.status() == StatusCode::NOT_FOUND {
            return Ok(Copied::Deleted);
        }
        if answer.status() == StatusCode::SERVICE_UNAVAILABLE
            && open(Method::HEAD).await?.status() == StatusCode::NOT_FOUND
        {
            let missing = format!("no node that answers has the blob {digest} of {repository}");
            if missing_since.get_or_init(Instant::now).elapsed() < AWAY_MAX {
                return Err(Failure::Temporary(anyhow!(missing)));
            }
            console.warn(&missing);
            return Ok(Copied::Lost);
        }
        let pieces = api::succeeded(answer).await?.bytes_stream().map(|piece| {
            let piece = piece.map_err(reqwest::Error::without_url)?;
            copied.add(piece.len() as u64);
            anyhow::Ok(piece)
        });
        archive.put_blob(digest, *size, pieces).await?;
        Ok(Copied::Done)
    })
    .await
}
