use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::{Algorithm, Digest};
use tokio::time::Instant;

use super::*;
use crate::level::Levels;
use crate::machine::open_state;
use crate::state_machine::long_rows;
use crate::state_store::StateStore;
use crate::store_tests::{apply, founding, link, manifest};
use crate::types::Entry;
use crate::wire::{self, Kind};

/// How many bytes are flipped in each file, one at a time.
const FLIPS: usize = 60;

fn entries(from: u64) -> impl Iterator<Item = Entry> {
    [founding()]
        .into_iter()
        .chain((1..600).map(|index| if index % 3 == 0 { manifest(index) } else { link(index) }))
        .skip(from as usize)
}

/// All files in a folder and below.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

/// A copy of a data directory in which one byte is different.
fn flipped(from: &Path, file: &Path, at: usize) -> tempfile::TempDir {
    let copy = tempfile::tempdir().expect("a folder");
    for path in files(from) {
        let target = copy.path().join(path.strip_prefix(from).expect("below"));
        fs::create_dir_all(target.parent().expect("a parent")).expect("a folder");
        let mut bytes = fs::read(&path).expect("read");
        if path == file {
            bytes[at] ^= 1;
        }
        fs::write(target, bytes).expect("written");
    }
    copy
}

/// The last entries may be missing after damage: the log has them, and applies them again.
#[tokio::test(flavor = "multi_thread")]
async fn with_any_flipped_byte_a_state_is_refused_or_has_every_row() {
    let dir = tempfile::tempdir().expect("a folder");
    // At its second start, sled reads where the pages of the first one are, and adds what was written since.
    for (from, to) in [(0, 300), (300, 600)] {
        let (mut state, store, _) = StateStore::open(dir.path(), Levels::SUPPORTED, 0).expect("a state");
        apply(&mut state, entries(from).take((to - from) as usize)).await;
        store.flush().expect("flushed");
    }
    let store = open_state(dir.path()).expect("closed by now");
    let expected = Checksum::of(&store).expect("a checksum");
    assert!(Registry::new(store).verify().expect("intact") > 600);

    let mut refused = 0;
    let mut intact = 0;
    for file in files(dir.path()) {
        let size = fs::metadata(&file).expect("a file").len() as usize;
        for number in 0..FLIPS.min(size) {
            let at = number * size / FLIPS.min(size) + number % 7;
            let place = format!("byte {at} of {}", file.display());
            let Some(at) = Some(at).filter(|at| *at < size) else { continue };
            let opened = StateStore::open(flipped(dir.path(), &file, at).path(), Levels::SUPPORTED, 0);
            let checked =
                open_state(flipped(dir.path(), &file, at).path()).and_then(|store| Registry::new(store).verify());
            assert_eq!(opened.is_err(), checked.is_err(), "{place}: fsck finds {checked:?}");
            let Ok((mut state, store, watches)) = opened else {
                refused += 1;
                continue;
            };
            let next = watches.progress.borrow().index + 1;
            apply(&mut state, entries(next)).await;
            assert_eq!(Checksum::of(&store).expect("readable"), expected, "{place}: entries from {next} on");
            intact += 1;
        }
    }
    println!("{refused} refused, {intact} intact");
    assert!(refused > 20 && intact > 20, "{refused} refused, {intact} intact");
}

#[test]
fn a_damaged_row_closes_the_state_with_the_reason() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open_state(dir.path()).expect("a state");
    let digest = Digest::of(Algorithm::Sha256, b"manifest");
    let mut row = wire::encode(Kind::Row, &7u64).expect("encoded");
    *row.last_mut().expect("a byte") ^= 1;
    store.write(&vec![(keys::file(&digest), Some(row))]).expect("written");
    let registry = Registry::new(store.clone());
    assert!(store.busy_for().is_ok());
    assert!(matches!(registry.file_blob(&digest), Err(StorageError::Corrupt { .. })));
    assert!(matches!(store.busy_for(), Err(StorageError::Corrupt { .. })));
    assert!(matches!(registry.cluster_id(), Err(StorageError::Closed)), "not «no cluster»");
}

/// Otherwise, a busy node would stop.
#[test]
fn a_long_row_that_is_replaced_while_it_is_read_is_not_damaged() {
    let dir = tempfile::tempdir().expect("a folder");
    let store = open_state(dir.path()).expect("a state");
    let key = keys::layout();
    let version = |number: u8| {
        let value = wire::encode(Kind::Row, &Bytes::from(vec![number; 40_000])).expect("encoded");
        let rows = long_rows::split(key.clone(), value).expect("split");
        rows.into_iter().map(|(key, value)| (key, Some(value))).collect()
    };
    let versions = [version(1), version(2)];
    store.write(&versions[0]).expect("written");
    let registry = Registry::new(store.clone());
    let ended = AtomicBool::new(false);
    let mut torn = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !ended.load(Ordering::Relaxed) {
                versions.iter().for_each(|rows| store.write(rows).expect("open"));
            }
        });
        let until = Instant::now() + Duration::from_secs(60);
        while torn < 100 && Instant::now() < until {
            torn += u32::from(registry.row_once::<Bytes>(&key).is_err());
            match registry.row::<Bytes>(&key) {
                Ok(found) => assert!(found.is_some_and(|bytes| bytes.iter().all(|byte| *byte == bytes[0]))),
                // It was replaced during each attempt.
                Err(problem) => assert!(matches!(problem, StorageError::Corrupt { .. }), "{problem}"),
            }
        }
        ended.store(true, Ordering::Relaxed);
    });
    assert!(torn > 0 && store.busy_for().is_ok(), "{torn} reads met a write");
}
