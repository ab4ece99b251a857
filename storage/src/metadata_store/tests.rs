use std::collections::BTreeMap;
use std::path::PathBuf;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

mod drain;

fn store() -> (tempfile::TempDir, MetadataStore) {
    let dir = tempfile::tempdir().unwrap();
    let store = MetadataStore::open(dir.path()).unwrap();
    (dir, store)
}

fn row(key: &str, value: &str) -> (Vec<u8>, Option<Vec<u8>>) {
    (key.as_bytes().to_vec(), Some(value.as_bytes().to_vec()))
}

fn folders(dir: &Path) -> Vec<PathBuf> {
    let mut folders: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    folders.sort();
    folders
}

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn apply(model: &mut Model, rows: Rows) {
    for (key, value) in rows {
        match value {
            Some(value) => drop(model.insert(key, value)),
            None => drop(model.remove(&key)),
        }
    }
}

/// What a reader of the whole stream ends up with.
fn all(stream: &mut Box<dyn RowStream>, max_bytes: usize) -> Model {
    let mut read = Model::new();
    while let Some(chunk) = stream.next_chunk(max_bytes).unwrap() {
        apply(&mut read, chunk);
    }
    read
}

#[test]
fn rows_are_read_scanned_deleted_and_survive_a_reopen() {
    let (dir, store) = store();
    store.write(&vec![row("a1", "x"), row("b1", "1"), row("b2", "2"), row("b3", "3"), row("c", "")]).unwrap();
    store.write(&vec![(b"b2".to_vec(), None), row("b1", "one")]).unwrap();
    assert!(store.unflushed_bytes() > 0);
    store.flush().unwrap();
    assert_eq!(store.unflushed_bytes(), 0);
    drop(store);
    let store = MetadataStore::open(dir.path()).unwrap();
    assert_eq!(store.get(b"b1").unwrap().as_deref(), Some(&b"one"[..]));
    assert_eq!(store.get(b"b2").unwrap(), None);
    assert_eq!(store.get(b"c").unwrap().as_deref(), Some(&b""[..]));
    let keys = |after: Option<&[u8]>, limit| -> Vec<Vec<u8>> {
        store.scan(b"b", after, limit).unwrap().into_iter().map(|(key, _)| key).collect()
    };
    assert_eq!(keys(None, 10), [b"b1", b"b3"]);
    assert_eq!(keys(None, 1), [b"b1"]);
    assert_eq!(keys(Some(b"b1"), 10), [b"b3"]);
    assert_eq!(keys(Some(b"a"), 10), [b"b1", b"b3"]);
    assert_eq!(keys(Some(b"c"), 10), [] as [Vec<u8>; 0]);
    assert_eq!(keys(None, 0), [] as [Vec<u8>; 0]);
}

#[test]
fn what_is_too_large_is_refused_whole() {
    let (_dir, store) = store();
    let rows = vec![row("small", "x"), (b"large".to_vec(), Some(vec![0; MAX_VALUE_BYTES + 1]))];
    assert!(matches!(store.write(&rows), Err(StorageError::TooLarge { .. })));
    assert_eq!(store.get(b"small").unwrap(), None);
    store.write(&vec![(b"large".to_vec(), Some(vec![0; MAX_VALUE_BYTES]))]).unwrap();
    assert!(matches!(store.write(&vec![(vec![0; MAX_KEY_BYTES + 1], None)]), Err(StorageError::TooLarge { .. })));
}

fn random_rows(random: &mut StdRng) -> Rows {
    (0..random.random_range(1..20))
        .map(|_| {
            let key = format!("k{:03}", random.random_range(0..300)).into_bytes();
            let value = random.random_bool(0.7).then(|| vec![random.random(); random.random_range(0..50)]);
            (key, value)
        })
        .collect()
}

#[test]
fn a_stream_gives_the_state_of_one_moment_while_rows_change() {
    let (_dir, store) = store();
    let seed: u64 = rand::random();
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut written: Vec<Rows> = Vec::new();
    let mut streams: Vec<(Box<dyn RowStream>, Model)> = Vec::new();
    let mut finished = 0;
    for number in 0..3000_u32 {
        let mut rows = random_rows(&mut random);
        rows.push((b"number".to_vec(), Some(number.to_le_bytes().to_vec())));
        store.write(&rows).unwrap();
        written.push(rows);
        if streams.len() < 4 && random.random_bool(0.1) {
            streams.push((store.stream().unwrap(), Model::new()));
        }
        if !streams.is_empty() && random.random_bool(0.5) {
            let chosen = random.random_range(0..streams.len());
            let (stream, read) = &mut streams[chosen];
            if let Some(chunk) = stream.next_chunk(random.random_range(0..3000)).unwrap() {
                apply(read, chunk);
                continue;
            }
            let (_, read) = streams.swap_remove(chosen);
            let last = u32::from_le_bytes(read[&b"number"[..]][..].try_into().unwrap());
            let mut expected = Model::new();
            written[..=last as usize].iter().for_each(|rows| apply(&mut expected, rows.clone()));
            assert_eq!(read, expected, "the state after write {last}");
            finished += 1;
        }
    }
    assert!(finished > 10, "{finished} streams read to the end");
}

#[test]
fn streams_and_scans_are_consistent_beside_a_writing_thread() {
    let (_dir, store) = store();
    let batch =
        |round: u32| -> Rows { (0..50u8).map(|key| (vec![b'k', key], Some(round.to_le_bytes().to_vec()))).collect() };
    store.write(&batch(0)).unwrap();
    let stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for round in 1.. {
                store.write(&batch(round)).unwrap();
                if stop.load(Ordering::Relaxed) {
                    break;
                }
            }
        });
        for _ in 0..100 {
            let scanned = store.scan(b"k", None, 100).unwrap().into_iter().collect();
            for rows in [all(&mut store.stream().unwrap(), 60), scanned] {
                assert_eq!(rows.len(), 50);
                let first = rows.values().next();
                assert!(rows.values().all(|value| Some(value) == first), "one batch is seen in part");
            }
        }
        stop.store(true, Ordering::Relaxed);
    });
}

#[test]
fn a_stream_ends_although_more_changes_than_memory_holds_unless_nobody_reads_it() {
    const ROWS: u32 = 1000;
    let (_dir, store) = store();
    let batch = |batch: u32, value: u8| -> Rows {
        let row = |i: u32| ([batch.to_be_bytes(), i.to_be_bytes()].concat(), Some(vec![value; MAX_VALUE_BYTES]));
        (0..ROWS).map(row).collect()
    };
    (0..18).for_each(|number| store.write(&batch(number, 1)).unwrap());
    let mut read = store.stream().unwrap();
    let mut unread = store.stream().unwrap();
    let mut rows = Model::new();
    for number in (0..18).rev() {
        store.write(&batch(number, 2)).unwrap();
        apply(&mut rows, read.next_chunk(2 << 20).unwrap().unwrap());
    }
    rows.extend(all(&mut read, 2 << 20));
    assert_eq!(rows.len(), 18 * ROWS as usize);
    assert!(rows.values().all(|value| value[0] == 2));
    assert!(matches!(unread.next_chunk(1), Err(StorageError::ReaderTooSlow)));
}

#[test]
fn an_install_switches_all_clones_and_the_old_folder_goes() {
    let (dir, store) = store();
    store.write(&vec![row("old", "1")]).unwrap();
    let clone = store.clone();
    let mut install = store.begin_install().unwrap();
    install.put(&vec![row("new", "2")]).unwrap();
    assert_eq!(clone.get(b"new").unwrap(), None);
    assert_eq!(folders(dir.path()).len(), 2);
    install.finish().unwrap();
    assert_eq!(clone.generation(), 2);
    assert_eq!(clone.get(b"old").unwrap(), None);
    assert_eq!(clone.get(b"new").unwrap().as_deref(), Some(&b"2"[..]));
    assert_eq!(folders(dir.path()), [dir.path().join("state-2")]);
    drop((store, clone));
    let store = MetadataStore::open(dir.path()).unwrap();
    assert_eq!((store.generation(), store.get(b"new").unwrap().is_some()), (2, true));
}

#[test]
fn an_install_counts_and_returns_only_the_last_value_of_each_row() {
    let (_dir, store) = store();
    store.write(&vec![row("old", "1")]).unwrap();
    let mut install = store.begin_install().unwrap();
    install.put(&vec![row("a", "replaced later"), row("b", "deleted later")]).unwrap();
    install.put(&vec![row("a", "2"), (b"b".to_vec(), None), (b"c".to_vec(), None)]).unwrap();
    assert_eq!(install.scan(b"", None, 10).unwrap(), [(b"a".to_vec(), b"2".to_vec())]);
    assert_eq!(install.rows_bytes(), stored_row_bytes(b"a", Some(b"2".as_slice())));
}

#[test]
fn a_stream_outlives_an_install() {
    let (dir, store) = store();
    store.write(&vec![row("old", "1")]).unwrap();
    let mut stream = store.stream().unwrap();
    store.begin_install().unwrap().finish().unwrap();
    assert_eq!(all(&mut stream, 1), Model::from([(b"old".to_vec(), b"1".to_vec())]));
    assert_eq!(folders(dir.path()).len(), 2);
    drop(stream);
    assert_eq!(folders(dir.path()), [dir.path().join("state-2")]);
}

#[test]
fn an_interrupted_install_leaves_the_old_generation() {
    let (dir, store) = store();
    store.write(&vec![row("old", "1")]).unwrap();
    let mut install = store.begin_install().unwrap();
    install.put(&vec![row("new", "2")]).unwrap();
    drop(install);
    assert_eq!(folders(dir.path()), [dir.path().join("state-1")]);
    // As after a crash: the directory exists, but not its marker.
    let mut install = store.begin_install().unwrap();
    install.put(&vec![row("new", "2")]).unwrap();
    let number = install.generation();
    std::mem::forget(install);
    store.flush().unwrap();
    drop(store);
    assert!(dir.path().join(format!("state-{number}")).is_dir());
    let kept: Vec<PathBuf> = vec![dir.path().join("state-1")];
    // The leaked install keeps the store alive in this process, so the next start is simulated with a copy of the
    // directory.
    let copy = tempfile::tempdir().unwrap();
    copy_tree(dir.path(), copy.path());
    let store = MetadataStore::open(copy.path()).unwrap();
    assert_eq!(store.generation(), 1);
    assert!(store.get(b"old").unwrap().is_some());
    assert_eq!(folders(copy.path()).len(), kept.len());
}

fn copy_tree(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for path in folders(from) {
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_tree(&path, &target);
        } else {
            std::fs::copy(&path, &target).unwrap();
        }
    }
}

#[test]
fn an_install_that_was_overtaken_never_becomes_current() {
    let (dir, store) = store();
    let early = store.begin_install().unwrap();
    let late = store.begin_install().unwrap();
    late.finish().unwrap();
    assert!(matches!(early.finish(), Err(StorageError::Superseded { generation: 2 })));
    assert_eq!(store.generation(), 3);
    assert_eq!(folders(dir.path()), [dir.path().join("state-3")]);
}

#[test]
fn split_bodies_leave_none_of_sleds_unsynced_files() {
    let (dir, store) = store();
    let mut random = StdRng::seed_from_u64(7);
    let mut keys = Vec::new();
    for _ in 0..150 {
        let mut rows = Rows::new();
        for _ in 0..20 {
            let key: [u8; 32] = random.random();
            for part in 0..3u8 {
                rows.push(([&key[..], &[part]].concat(), Some(vec![random.random(); MAX_VALUE_BYTES])));
            }
        }
        keys.extend(rows.iter().map(|(key, _)| key.clone()));
        store.write(&rows).unwrap();
    }
    for chunk in keys.chunks(200) {
        store.write(&chunk.iter().map(|key| (key.clone(), None)).collect()).unwrap();
    }
    store.flush().unwrap();
    assert_eq!(store.scan(b"", None, 1).unwrap(), []);
    assert_eq!(std::fs::read_dir(dir.path().join("state-1/blobs")).unwrap().count(), 0);
}

#[test]
fn a_damaged_page_closes_the_store_with_the_reason_when_it_is_read() {
    let (dir, store) = store();
    store.write(&vec![row("a", "the value in question"), row("b", "another one")]).unwrap();
    store.flush().unwrap();
    drop(store);
    // The first start only knows where the page is. It is read when somebody needs it.
    let store = MetadataStore::open(dir.path()).unwrap();
    let path = dir.path().join("state-1/db");
    let mut bytes = std::fs::read(&path).unwrap();
    let places: Vec<_> = bytes.windows(21).enumerate().filter(|(_, found)| found == b"the value in question").collect();
    let places: Vec<usize> = places.into_iter().map(|(at, _)| at).collect();
    assert!(!places.is_empty());
    places.into_iter().for_each(|at| bytes[at] ^= 1);
    // Written in place, as sled has the file open.
    std::fs::write(&path, bytes).unwrap();
    assert!(store.busy_for().is_ok(), "nobody has read it");
    assert!(matches!(store.get(b"a"), Err(StorageError::Sled { .. })));
    assert!(matches!(store.get(b"b"), Err(StorageError::Closed)));
    let reason = store.busy_for().unwrap_err();
    assert!(matches!(&reason, StorageError::Sled { path, .. } if *path == dir.path().join("state-1")), "{reason}");
}
