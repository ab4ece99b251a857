//! `flotilla export prune`: deletes old exports.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytesize::ByteSize;
use flotilla_storage::Digest;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectMeta;

use super::catalog::Catalog;
use super::console::Console;
use super::holdings::{READS, elsewhere};
use super::layout::{ANCESTORS, EXPORTS, INDEX, PART, STALE};
use super::store::{Archive, blob_path};
use super::summary::{self, Summaries};
use crate::process::progress::{Amount, ProgressBar};
use crate::values::text::counted;
use crate::values::timestamp::now;

/// How old a blob must be to be deleted. A running export may rely on a newer one.
const BLOB_AGE_MS: i64 = 7 * 24 * 60 * 60 * 1000;

/// What was deleted.
#[derive(serde::Serialize)]
pub(crate) struct Pruned {
    exports: usize,
    blobs: u64,
    freed_bytes: u64,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
}

/// How many exports of the same repositories have been found, from the newest on.
#[derive(Default)]
struct Newer {
    all: u32,
    complete: u32,
}

/// As [`prune`], for the archive in a place, which must have the branch.
pub(crate) async fn prune_at(
    place: &str,
    branch: Option<&str>,
    keep: u32,
    dry_run: bool,
    console: &dyn Console,
) -> anyhow::Result<Pruned> {
    let archive = Archive::open(place)?;
    summary::load_heads(&archive, false).await?;
    if branch.is_some() {
        Catalog::of(&archive).await?.choose(&archive, branch, None)?;
    }
    prune(&archive, branch, keep, dry_run, None, console).await
}

/// The files of the exports. Their names are times, but a machine may have had the wrong date, so revisions come first.
async fn newest_first(archive: &Archive) -> anyhow::Result<Vec<ObjectMeta>> {
    let mut files = archive.list(EXPORTS).await?;
    ensure!(!files.is_empty(), "{archive} has no exports, so nothing was deleted");
    files.sort_by(|one, other| other.location.cmp(&one.location));
    let mut exports = Vec::new();
    let mut rank = None;
    for file in files {
        let index = archive.index_head(file.location.as_ref()).await?;
        // What `--after` has left out stays beside the export that was written next.
        if !index.is_elsewhere() || rank.is_none() {
            rank = Some((index.branch().map(str::to_owned), index.revision()));
        }
        exports.push((rank.clone(), file));
    }
    exports.sort_by(|(one, _), (other, _)| other.cmp(one));
    Ok(exports.into_iter().map(|(_, export)| export).collect())
}

/// Deletes all but the newest `keep` exports of a branch, by default that of the last export, and says so. A dry run only
/// says it. `just_written` is the path of an index that this process has written.
pub(super) async fn prune(
    archive: &Archive,
    branch: Option<&str>,
    keep: u32,
    dry_run: bool,
    just_written: Option<&str>,
    console: &dyn Console,
) -> anyhow::Result<Pruned> {
    let exports = newest_first(archive).await?;
    let present = archive.blobs().await?;
    let elsewhere = elsewhere(archive).await?;
    let has = |digest: &Digest| present.contains_key(digest) || elsewhere.contains(digest);
    let newest = summary::current_head(archive, INDEX).await?;
    let branch = branch.or(newest.branch());
    ensure!(keep > 0 || branch != newest.branch(), "this branch has the last export, so nothing was deleted");
    // Releases before 0.8 did not record their cluster. Only one that was never restored can be the same.
    let owns_unmarked = keep > 0 && newest.annotations.get(ANCESTORS).is_none_or(|ancestors| ancestors == "[]");
    let mut summaries = Summaries::new(archive);
    let mut used: HashSet<Digest> = summaries.contents(INDEX).await?.digests.into_iter().collect();
    let mut parts = HashMap::<_, Newer>::new();
    let mut old = Vec::new();
    let mut newest_complete = Vec::new();
    let mut spared = 0;
    let mut foreign = 0_usize;
    let mut is_next_kept = false;
    let progress = ProgressBar::start("read", Amount::Count(exports.len() as u64, "export"));
    for export in exports {
        let path = export.location.as_ref();
        let index = archive.index_head(path).await?;
        let needed = summaries.contents(path).await?.digests;
        progress.add(1);
        if index.branch().map_or(!owns_unmarked, |other| Some(other) != branch) {
            foreign += 1;
            used.extend(needed);
            continue;
        }
        // An export of some repositories does not take the place of one of all.
        let newer = parts.entry(index.annotations.get(PART).cloned()).or_default();
        let is_recent = newer.all < keep;
        newer.all += 1;
        let is_kept = if index.is_elsewhere() {
            // It belongs to the export that was written next.
            is_recent || is_next_kept
        } else if index.annotations.contains_key(STALE) {
            is_recent
        } else if newer.complete < keep && !index.had_losses() && needed.iter().all(has) {
            if newer.complete == 0 {
                newest_complete.push(path.to_owned());
            }
            newer.complete += 1;
            spared += u32::from(!is_recent);
            true
        } else {
            is_recent
        };
        is_next_kept = is_kept && !index.is_elsewhere();
        if is_kept {
            used.extend(needed);
        } else {
            old.push(export);
        }
    }

    let mut unused = Vec::new();
    for (digest, blob) in present {
        let age_ms = now().as_millis() as i64 - blob.written_ms;
        if !used.contains(&digest) && age_ms > BLOB_AGE_MS {
            unused.push((digest, blob));
        }
    }
    drop(progress);
    if !old.is_empty() {
        for path in newest_complete {
            if Some(path.as_str()) != just_written {
                archive.index(&path).await?;
            }
            let mut manifests = summaries.contents(&path).await?.manifests;
            manifests.retain(|digest| !elsewhere.contains(digest));
            check_manifests(archive, manifests).await?;
        }
    }
    if !dry_run {
        let progress = ProgressBar::start("deleted", Amount::Count((old.len() + unused.len()) as u64, "file"));
        // The exports first, so that none is left without its blobs.
        for export in &old {
            archive.delete(&export.location).await?;
            progress.add(1);
        }
        for (digest, _) in &unused {
            archive.delete(&blob_path(digest)).await?;
            progress.add(1);
        }
        // They are only a cache, which another account may have written.
        summary::delete_unused(archive).await.ok();
        archive.remove_unfinished(Duration::from_millis(BLOB_AGE_MS as u64))?;
    }

    let blobs = unused.len() as u64;
    let bytes: u64 = unused.iter().map(|(_, blob)| blob.size).sum();
    let pruned = Pruned { exports: old.len(), blobs, freed_bytes: bytes, dry_run };
    let exports = counted(old.len(), "export");
    let blobs = counted(blobs, "blob");
    if dry_run {
        console.say(&format!("This would delete {exports} and {blobs}, and free {}.", ByteSize(bytes)));
    } else {
        console.say(&format!("Deleted {exports} and {blobs}; freed {}.", ByteSize(bytes)));
    }
    let kept = if dry_run { "It would keep" } else { "Kept" };
    if foreign > 0 && keep > 0 {
        let exports = counted(foreign, "export");
        console.say(&format!(
            "{kept} {exports} of another cluster or history. `flotilla export prune --delete-branch` deletes them."
        ));
    }
    if spared > 0 {
        console.say(&format!("{kept} {}, because newer ones are incomplete.", counted(spared, "older export")));
    }
    Ok(pruned)
}

/// Fails if a manifest is damaged. Its summary says that an export is complete, but an older one may be the last that works.
async fn check_manifests(archive: &Archive, digests: BTreeSet<Digest>) -> anyhow::Result<()> {
    let progress = ProgressBar::start("checked", Amount::Count(digests.len() as u64, "manifest"));
    let mut reads = stream::iter(&digests).map(|digest| archive.manifest(digest)).buffer_unordered(READS);
    while reads.try_next().await.context("nothing was deleted")?.is_some() {
        progress.add(1);
    }
    Ok(())
}
