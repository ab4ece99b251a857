//! `flotilla export verify`: reads an archive to find damage before it is needed.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{anyhow, ensure};
use flotilla_storage::{Digest, Hasher};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;

use super::catalog::{Catalog, choices};
use super::holdings::Holdings;
use super::layout::INDEX;
use super::store::{Archive, blob_path};
use crate::process::progress::{Amount, ProgressBar};
use crate::terminal::output::{complain, counted, say, say_json};

/// How many blobs are read at a time.
const READS: usize = 4;

/// How many missing blobs are named.
const NAMED_MAX: usize = 20;

/// Compares all that the archive in a place has with its digests, and prints what is damaged or missing.
pub(crate) async fn verify(place: &str, json: bool) -> anyhow::Result<ExitCode> {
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
                complain(format_args!("{archive}/{path} is damaged: move it out of the archive, and export again"));
            }
            // A bad sector must not hide what else is damaged.
            Err(error) if archive.has(INDEX).await.is_ok() => {
                unreadable.insert(digest);
                complain(format_args!("{error:#}"));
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
    let bad_indexes = check_indexes(archive, &catalog);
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
    let result = json!({
        "blobs": count,
        "damaged": damaged,
        "missing": missing,
        "unreadable": unreadable,
        "bad_indexes": bad_indexes,
    });
    if json {
        say_json(&result)?;
    }
    let missing_count = missing.len();
    let damaged = damaged.len();
    let unreadable = unreadable.len();
    say(format_args!("Read {}; {damaged} damaged, {missing_count} missing.", counted(count, "blob")));
    missing.iter().take(NAMED_MAX).for_each(|digest| complain(format_args!("{archive} lacks {digest}")));
    if missing_count > 0 {
        complain(format_args!("{archive} is incomplete: export again, while the registry still has these images"));
    }
    if !doubtful.is_empty() {
        complain(format_args!(
            "warning: exports of releases before 0.13 lack blobs of {}. A cache only has the blobs that were pulled, but \
                 these exports do not record which:",
            counted(doubtful.len(), "image")
        ));
        doubtful.iter().take(NAMED_MAX).for_each(|(name, digest)| complain(format_args!("{name}@{digest}")));
    }
    if unreadable > 0 {
        let blobs = counted(unreadable, "blob");
        complain(format_args!(
            "{blobs} could not be read: run this again. If it still fails, move them out of the archive, and export again"
        ));
    }
    Ok(if damaged + missing_count + unreadable + bad_indexes.len() == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Reports the indexes that are damaged or outdated, and returns their files.
fn check_indexes<'a>(archive: &Archive, catalog: &'a Catalog) -> Vec<&'a str> {
    catalog.damaged.values().for_each(|error| complain(format_args!("{error:#}")));
    let mut bad = Vec::from_iter(catalog.damaged.keys().map(String::as_str));
    if catalog.has_outdated_copy() {
        complain(format_args!("{archive}/{INDEX} is missing or outdated, which misleads other tools: export again"));
        bad.push(INDEX);
    }
    let tips = catalog.tips();
    if tips.len() > 1 {
        complain(format_args!("warning: the history has forked, so a restore will need {}", choices(&tips)));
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
