//! `flotilla export verify`: reads an archive to find damage before it is needed.

use std::collections::BTreeSet;

use anyhow::{anyhow, ensure};
use flotilla_storage::{Digest, Hasher};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::catalog::{Catalog, choices};
use super::console::Console;
use super::holdings::Holdings;
use super::inventory::ImageKey;
use super::layout::INDEX;
use super::store::{Archive, blob_path};
use crate::process::progress::{Amount, ProgressBar};

/// How many blobs are read at a time.
const READS: usize = 4;

/// What is wrong with an archive.
#[derive(serde::Serialize)]
pub(crate) struct Verification {
    /// Its name.
    #[serde(skip)]
    pub(crate) archive: String,
    pub(crate) blobs: usize,
    pub(crate) damaged: BTreeSet<Digest>,
    pub(crate) missing: BTreeSet<Digest>,
    pub(crate) unreadable: BTreeSet<Digest>,
    pub(crate) bad_indexes: Vec<String>,
    /// The images of old exports that lack blobs which the registry may never have had.
    #[serde(skip)]
    pub(crate) doubtful: BTreeSet<ImageKey>,
}

/// Compares all that the archive in a place has with its digests. Reports each damaged file as soon as it is found.
pub(crate) async fn verify(place: &str, console: &dyn Console) -> anyhow::Result<Verification> {
    let archive = &Archive::open(place)?;
    let mut blobs = archive.blobs().await?;
    let count = blobs.len();
    let progress = ProgressBar::start("verified", Amount::Bytes(blobs.values().map(|blob| blob.size).sum()));
    let read = async |digest: Digest| (digest, is_intact(archive, &digest, &progress).await);
    let digests: Vec<_> = blobs.keys().copied().collect();
    let mut found = stream::iter(digests).map(read).buffer_unordered(READS);
    let mut damaged = BTreeSet::new();
    let mut unreadable = BTreeSet::new();
    while let Some((digest, is_intact)) = found.next().await {
        match is_intact {
            Ok(true) => continue,
            Ok(false) => {
                damaged.insert(digest);
                let path = blob_path(&digest);
                console.warn(&format!("{archive}/{path} is damaged: move it out of the archive, and export again"));
            }
            // A bad sector must not hide what else is damaged.
            Err(error) if archive.has(INDEX).await.is_ok() => {
                unreadable.insert(digest);
                console.warn(&format!("{error:#}"));
            }
            Err(error) => return Err(error),
        }
        blobs.remove(&digest);
    }
    drop(found);
    drop(progress);

    let catalog = Catalog::of(archive).await?;
    ensure!(!catalog.is_empty() || count == 0, "no export has finished in {archive}: run `flotilla export` again");
    ensure!(!catalog.is_empty(), "{archive} has no {INDEX}: name exactly the place that `flotilla export` was given");
    let bad_indexes = check_indexes(archive, &catalog, console);
    let mut paths = Vec::from_iter(catalog.exports.iter().map(|export| export.path.as_str()));
    if catalog.is_foreign {
        paths.push(INDEX);
    }
    let mut holdings = Holdings::of(archive, blobs.into_keys().collect()).with_elsewhere().await?;
    let mut missing = BTreeSet::new();
    let mut doubtful = BTreeSet::new();
    let progress = ProgressBar::start("checked", Amount::Count(paths.len() as u64, "export"));
    for path in paths {
        let shortfall = holdings.shortfall(&archive.index(path).await?).await?;
        missing.extend(shortfall.missing);
        doubtful.extend(shortfall.doubtful);
        progress.add(1);
    }
    drop(progress);
    missing.retain(|digest| !damaged.contains(digest) && !unreadable.contains(digest));
    Ok(Verification { archive: archive.to_string(), blobs: count, damaged, missing, unreadable, bad_indexes, doubtful })
}

/// Reports the indexes that are damaged or outdated, and returns their files.
fn check_indexes(archive: &Archive, catalog: &Catalog, console: &dyn Console) -> Vec<String> {
    catalog.damaged.values().for_each(|error| console.warn(&format!("{error:#}")));
    let mut bad = Vec::from_iter(catalog.damaged.keys().cloned());
    if catalog.has_outdated_copy() {
        console.warn(&format!("{archive}/{INDEX} is missing or outdated, which misleads other tools: export again"));
        bad.push(INDEX.to_owned());
    }
    let tips = catalog.tips();
    if tips.len() > 1 {
        console.warn(&format!("warning: the history has forked, so a restore will need {}", choices(&tips)));
    }
    bad
}

async fn is_intact(archive: &Archive, digest: &Digest, progress: &ProgressBar) -> anyhow::Result<bool> {
    let mut hasher = Hasher::new(digest.algorithm());
    let mut pieces = archive.blob(digest).await?;
    let unreadable = |error| anyhow!("cannot read the blob {digest} in {archive}: {error}");
    while let Some(piece) = pieces.try_next().await.map_err(unreadable)? {
        hasher.update(&piece);
        progress.add(piece.len() as u64);
    }
    Ok(hasher.finish() == *digest)
}
