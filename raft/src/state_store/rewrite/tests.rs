use std::fs;
use std::path::Path;

use flotilla_storage::{Keyspace, MAX_VALUE_BYTES, Rows};
use openraft::storage::RaftStateMachine as _;
use tempfile::TempDir;

use super::*;
use crate::level::Levels;
use crate::machine::open_state;
use crate::state_machine::keys;
use crate::state_store::snapshot::SnapshotRows;
use crate::state_store::{Checksum, StateStore, StateWatches};
use crate::store_tests::{apply, founding, link, manifest};

/// Makes the first generation oversized. Deleting rows would take seconds, and sled decides how much of their space stays.
fn inflate(dir: &Path) {
    fs::File::create(dir.join("state-1/ballast")).unwrap().set_len(1 << 30).unwrap();
}

/// A data directory with an oversized state.
async fn oversized() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let (mut state, store, _) = StateStore::open(dir.path(), Levels::SUPPORTED, 0).unwrap();
    apply(&mut state, [founding()].into_iter().chain((1..200).map(link))).await;
    store.flush().unwrap();
    inflate(dir.path());
    dir
}

fn generations(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_state_is_rewritten_once_and_keeps_its_rows() {
    let dir = oversized().await;
    let rows = open_state(dir.path()).unwrap().scan(b"", None, usize::MAX).unwrap();
    let checksum = {
        let (mut state, store, watches) = StateStore::open(dir.path(), Levels::SUPPORTED, 0).unwrap();
        assert_eq!(generations(dir.path()), ["state-2"]);
        assert_eq!(store.scan(b"", None, usize::MAX).unwrap(), rows);
        assert!(!watches.space.measure(&store).unwrap().is_oversized());
        apply(&mut state, (200..210).map(link)).await;
        store.flush().unwrap();
        Checksum::of(&store).unwrap()
    };

    let (_, store, watches) = StateStore::open(dir.path(), Levels::SUPPORTED, 0).unwrap();
    assert_eq!(generations(dir.path()), ["state-2"]);
    assert_eq!(watches.progress.borrow().index, 209);
    assert_eq!(Checksum::of(&store).unwrap(), checksum);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_room_a_node_starts_with_its_old_state() {
    let dir = oversized().await;
    let (_, store, watches) = StateStore::open(dir.path(), Levels::SUPPORTED, u64::MAX).unwrap();
    assert_eq!(generations(dir.path()), ["state-1"]);
    assert_eq!(watches.progress.borrow().index, 199);
    let space = watches.space.measure(&store).unwrap();
    assert!(space.is_worth_a_restart() && space.rewrite_failure.is_none(), "{space:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_deleted_if_the_room_runs_out() {
    let dir = oversized().await;
    let store = open_state(dir.path()).unwrap();
    let totals = Checksum::verify(&store).unwrap();
    assert!(matches!(verified_copy(&store, totals, u64::MAX), Err(RewriteError::NoRoom)));
    assert_eq!(generations(dir.path()), ["state-1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_differs_is_not_used() {
    let dir = oversized().await;
    let store = open_state(dir.path()).unwrap();
    // The checksum of the state leaves out the second row.
    for key in [vec![Keyspace::Blob.prefix()], keys::snapshot_marker()] {
        store.write(&vec![(key.clone(), Some(vec![1]))]).unwrap();
        let totals = RowTotals::of_state(&store).unwrap();
        store.write(&vec![(key, Some(vec![2]))]).unwrap();
        let failure = rewrite_if_oversized(&store, totals, 0).unwrap();
        assert_eq!(failure, Some(RewriteError::Differs.to_string()));
        assert_eq!(generations(dir.path()), ["state-1"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_state_stays_in_use_if_the_copy_cannot_be_written() {
    let dir = oversized().await;
    let store = open_state(dir.path()).unwrap();
    let totals = Checksum::verify(&store).unwrap();
    fs::write(dir.path().join("state-2"), "in the way").unwrap();
    assert!(rewrite_if_oversized(&store, totals, 0).unwrap().is_some());
    assert_eq!(store.generation(), 1);
    assert_eq!(Checksum::verify(&store).unwrap(), totals);
}

/// Otherwise, a large state would be rewritten at every start.
#[test]
fn a_new_copy_is_less_than_six_times_as_large_as_its_rows() {
    for (count, value_bytes) in [(10_000_u32, 60), (500, MAX_VALUE_BYTES)] {
        let dir = tempfile::tempdir().unwrap();
        let store = open_state(dir.path()).unwrap();
        let key = |number: u32| [&[Keyspace::Blob.prefix()][..], &number.to_be_bytes()[..]].concat();
        let rows: Rows = (0..count).map(|number| (key(number), Some(vec![7; value_bytes]))).collect();
        store.write(&rows).unwrap();
        let totals = RowTotals::of_state(&store).unwrap();
        verified_copy(&store, totals, 0).unwrap().finish().unwrap();
        let disk_bytes = store.disk_usage().unwrap().used_bytes;
        // The file grows in segments.
        let limit_bytes = 6 * totals.bytes + (1 << 20);
        assert!((totals.bytes / 2..limit_bytes).contains(&disk_bytes), "{disk_bytes} bytes for {totals:?}");
    }
}

#[test]
fn a_copy_that_would_take_too_long_is_given_up_early() {
    let is_given_up = |seconds, percent| is_too_slow(Duration::from_secs(seconds), percent, 100);
    assert!(!is_given_up(10, 0) && !is_given_up(90, 50) && !is_given_up(190, 100));
    assert!(is_given_up(30, 2) && is_given_up(210, 100));
    assert!(!is_too_slow(Duration::ZERO, 0, 0));
}

/// The gauge does not follow the few rows that the state store keeps for itself.
#[track_caller]
fn assert_gauge_is_right(store: &StateRows, watches: &StateWatches) {
    let followed = watches.space.measure(store).unwrap().rows_bytes;
    let counted = RowTotals::of_state(store).unwrap().bytes;
    assert!(followed.abs_diff(counted) < 1024, "the gauge has {followed} bytes, the rows have {counted}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_size_of_the_rows_is_known_after_applies_and_snapshots() {
    let from = tempfile::tempdir().unwrap();
    let (mut source, source_rows, source_watches) = StateStore::open(from.path(), Levels::SUPPORTED, 0).unwrap();
    apply(&mut source, [founding()]).await;
    // One by one, so that rows are replaced.
    for index in 1..100 {
        apply(&mut source, [manifest(index)]).await;
    }
    assert_gauge_is_right(&source_rows, &source_watches);

    let to = tempfile::tempdir().unwrap();
    let (mut target, store, watches) = StateStore::open(to.path(), Levels::SUPPORTED, 0).unwrap();
    let meta = source.applied.meta();
    target.install_snapshot(&meta, SnapshotRows::State(source_rows)).await.unwrap();
    assert_gauge_is_right(&store, &watches);
    apply(&mut target, (100..200).map(link)).await;
    assert_gauge_is_right(&store, &watches);
}
