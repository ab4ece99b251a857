//! Lists the images of this registry.

use std::time::{Duration, Instant};

use anyhow::anyhow;

use crate::api::images::{Images, ListedContent};
use crate::client::api::{self, Failure, Node};
use crate::process::progress::{Amount, ProgressBar};

/// How long a manifest may be missing until it counts as lost: its node may only be restarting.
pub(super) const AWAY_MAX: Duration = Duration::from_secs(30);

/// Gets all pages of the images at a revision, or at the current one. Waits once for nodes that may only be restarting.
pub(super) async fn list_images(
    node: &Node,
    revision: Option<u64>,
    repository: &str,
    listed: ListedContent,
    mut each: impl AsyncFnMut(Images) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let revision = revision.map_or_else(String::new, |revision| format!("&revision={revision}"));
    let repository = percent_encoding::utf8_percent_encode(repository, percent_encoding::NON_ALPHANUMERIC);
    let what = listed.parameter();
    let mut next = Some(format!("/api/v1/images?repository={repository}{revision}{what}"));
    let mut missing_since = None;
    let progress = ProgressBar::start("listed", Amount::Unknown("name"));
    while let Some(path) = next {
        let (page, after) = api::with_retries(async || {
            let found = node.page::<Images>(&path).await?;
            let is_complete = found.0.manifests.iter().all(|manifest| manifest.content.is_some());
            if is_complete || missing_since.get_or_insert_with(Instant::now).elapsed() > AWAY_MAX {
                return Ok(found);
            }
            Err(Failure::Temporary(anyhow!("no node that answers has some of the manifests")))
        })
        .await?;
        progress.add((page.tags.len() + page.manifests.len()) as u64);
        each(page).await?;
        next = after;
    }
    Ok(())
}
