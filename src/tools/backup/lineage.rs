//! Decides which branch of an archive a cluster continues (docs/adr/0037).

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};

use anyhow::Context as _;
use anyhow::bail;
use flotilla_raft::restore::BackupId;
use reqwest::{Method, RequestBuilder, StatusCode};

use super::catalog::{Catalog, ExportSummary};
use super::console::Console;
use super::layout::{CLUSTER, CREATED, MARK, PART, time_ms};
use super::listing::list_images;
use super::store::Archive;
use crate::api::images::{ListedContent, TagOfImage};
use crate::api::restore::ClusterLineage;
use crate::api::tags::{TagHistory, TagVersion};
use crate::client::api::Node;

/// Where the next export belongs.
pub(super) struct Branch {
    pub(super) name: String,
    pub(super) ancestors: BTreeSet<BackupId>,
    /// The last export of this branch or, if it is new, of the one that it comes from.
    pub(super) previous: Option<ExportSummary>,
}

/// Asks the cluster about its history, and whether that has a mark.
pub(super) async fn ask(node: &Node, mark: Option<&str>) -> anyhow::Result<ClusterLineage> {
    let fill = |request: RequestBuilder| request.query(&[("mark", mark)]);
    let lineage = node.json_with_retries(Method::GET, "/api/v1/lineage", fill, &[StatusCode::NOT_FOUND]).await?;
    lineage.context("this is no node of Flotilla 0.17 or later")
}

/// As [`ask`], but fails if the cluster must not be backed up now.
pub(super) async fn ask_for_backup(node: &Node) -> anyhow::Result<ClusterLineage> {
    let lineage = ask(node, None).await?;
    match lineage.no_backups {
        Some(reason) => bail!(reason),
        None => Ok(lineage),
    }
}

/// Whether a tag was pushed after an export, but at a revision that the export covers. That reveals older disks if the
/// export is from before 0.17, and has no marks.
async fn has_reused_revisions(node: &Node, archive: &Archive, export: &ExportSummary) -> anyhow::Result<bool> {
    let index = archive.index(&export.path).await?;
    let Some(made_ms) = index.created_ms() else { return Ok(false) };
    let exported = HashSet::<_>::from_iter(index.manifests.iter().map(|entry| entry.digest));
    let is_later = |time: &str| time_ms(time).is_some_and(|time_ms| time_ms > made_ms);
    let mut is_reused = false;
    list_images(node, None, export.annotation(PART).unwrap_or("**"), ListedContent::Tags, async |page| {
        for tag in page.tags {
            if is_reused || !tag.pushed.as_deref().is_some_and(is_later) {
                continue;
            }
            let mut digest = Some(tag.digest);
            if tag.revision > export.id.revision {
                let version = version_at(node, &tag, export.id.revision).await?;
                digest =
                    version.filter(|version| is_later(&version.time)).and_then(|version| version.digest?.parse().ok());
            }
            is_reused = digest.is_some_and(|digest| !exported.contains(&digest));
        }
        Ok(())
    })
    .await?;
    Ok(is_reused)
}

/// What a tag was at a revision, if its history still says so.
async fn version_at(node: &Node, tag: &TagOfImage, revision: u64) -> anyhow::Result<Option<TagVersion>> {
    let TagOfImage { repository, tag, .. } = tag;
    let path = format!("/api/v1/repositories/{repository}/tags/{tag}/history");
    let fill = |request: RequestBuilder| request.query(&[("before", revision.saturating_add(1))]);
    let found: Option<TagHistory> = node.json_with_retries(Method::GET, &path, fill, &[StatusCode::NOT_FOUND]).await?;
    Ok(found.and_then(|found| found.history.into_iter().next()))
}

impl Branch {
    /// Finds the branch of a cluster. `cluster` is its id, or empty if this user may not see it.
    ///
    /// # Errors
    /// The archive belongs to an unrelated cluster.
    pub(super) async fn of(
        node: &Node,
        cluster: &str,
        archive: &Archive,
        catalog: &Catalog,
        console: &dyn Console,
    ) -> anyhow::Result<Self> {
        let ClusterLineage { restored_from, is_incomplete, .. } = ask_for_backup(node).await?;
        let parent = catalog.newest(|id| Some(id) == restored_from.as_ref()).pop();
        let mut ancestors = parent.map(ExportSummary::ancestors).unwrap_or_default();
        if let Some(ExportSummary { id, .. }) = parent {
            // No export has revision 0, so the parent still counts as knowing more.
            let revision = if is_incomplete { 0 } else { id.revision };
            ancestors.insert(BackupId { revision, ..id.clone() });
            if is_incomplete {
                console.warn(&format!(
                    "warning: only the branch {} has what the last restore has left out. Until `flotilla import --restore` \
                     completes that, the history stays forked",
                    id.branch
                ));
            }
        }

        let mut newest = catalog.newest(|_| true);
        // Without marks, several branches may seem to fit.
        newest.sort_by_key(|export| Reverse(export.annotation(CREATED)));
        let mut forgotten = None;
        for &export in newest.iter().filter(|export| export.annotation(CLUSTER).is_none_or(|other| other == cluster)) {
            let is_known = export.annotation(CLUSTER).is_some_and(|cluster| !cluster.is_empty());
            let mut has_mark = ask(node, export.annotation(MARK)).await?.has_mark;
            if has_mark.is_none() && is_known && has_reused_revisions(node, archive, export).await? {
                has_mark = Some(false);
            }
            match has_mark {
                Some(false) if is_known => forgotten = forgotten.or(Some(export)),
                Some(false) => {}
                None if !is_known && parent.is_some_and(|parent| parent.id.branch == export.id.branch) => {}
                _ => {
                    ancestors.extend(export.ancestors());
                    let name = if export.id.branch.is_empty() { cluster } else { &export.id.branch };
                    return Ok(Self { name: name.to_owned(), ancestors, previous: Some(export.clone()) });
                }
            }
        }

        let previous = parent.or(forgotten);
        if let Some(other) = previous.or(newest.first().copied()).and_then(|export| export.annotation(CLUSTER)) {
            if other.is_empty() != cluster.is_empty() {
                bail!(
                    "{archive} has exports by a user who may see more or less than this one: log in as that user, or choose \
                     another directory"
                );
            }
            if previous.is_none() {
                let other = if other.is_empty() { "or of newer disks" } else { other };
                bail!(
                    "{archive} has exports of another cluster ({other}): restore this one from there, or choose another directory"
                );
            }
        }
        if let Some(ExportSummary { id, .. }) = forgotten.filter(|export| !ancestors.contains(&export.id)) {
            console.warn(&format!(
                "warning: this cluster has gone back in time: it lacks changes that its export of revision {} has. Those exports \
                 stay, and `flotilla import --branch={} {}` brings their images back",
                id.revision,
                id.branch,
                archive.argument()
            ));
        }
        let is_taken = newest.iter().any(|export| export.id.branch == cluster);
        let name = if is_taken { format!("{cluster}-{:08x}", rand::random::<u32>()) } else { cluster.to_owned() };
        Ok(Self { name, ancestors, previous: previous.cloned() })
    }
}
