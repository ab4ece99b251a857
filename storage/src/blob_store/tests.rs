use std::io::Read;

use super::*;
use crate::digest::Algorithm;

fn store() -> (tempfile::TempDir, BlobStore) {
    let dir = tempfile::tempdir().unwrap();
    let store = BlobStore::open(dir.path(), 0).unwrap();
    (dir, store)
}

fn put(store: &BlobStore, algorithm: Algorithm, content: &[u8]) -> Digest {
    let digest = Digest::of(algorithm, content);
    let mut staging = store.stage().unwrap();
    for piece in content.chunks(1000) {
        staging.write(piece).unwrap();
    }
    assert_eq!(staging.seal(&digest).unwrap(), content.len() as u64);
    digest
}

fn content(store: &BlobStore, digest: &Digest) -> Option<Vec<u8>> {
    let mut blob = store.open_blob(digest).unwrap()?;
    let mut bytes = Vec::new();
    blob.file.read_to_end(&mut bytes).unwrap();
    assert_eq!(bytes.len() as u64, blob.size);
    assert!(blob.is_verifiable() && blob.is_intact(0, &bytes));
    Some(bytes)
}

fn aside(store: &BlobStore, digest: &Digest) -> Option<PathBuf> {
    store.set_aside(&store.open_blob(digest).unwrap().unwrap()).unwrap()
}

fn staged_files(dir: &Path) -> usize {
    fs::read_dir(dir.join("staging")).unwrap().count()
}

#[test]
fn damaged_files_are_kept_until_they_are_replaced() {
    let (dir, store) = store();
    let digest = put(&store, Algorithm::Sha256, b"content");
    let kept = aside(&store, &digest).expect("it was there");
    assert_eq!(fs::read(&kept).unwrap(), b"content");
    assert_eq!(store.size(&digest).unwrap(), None);
    let count = || fs::read_dir(dir.path().join("damaged")).unwrap().count();
    for number in 0..ASIDE_MAX as u32 + 5 {
        aside(&store, &put(&store, Algorithm::Sha256, &number.to_be_bytes()));
    }
    assert_eq!((count(), store.not_replaced().unwrap().len()), (ASIDE_MAX + 6, ASIDE_MAX + 6), "the only copies");
    store.take_back(&digest).unwrap();
    assert_eq!(content(&store, &digest).as_deref(), Some(&b"content"[..]));

    for number in 0..ASIDE_MAX as u32 + 5 {
        put(&store, Algorithm::Sha256, &number.to_be_bytes());
    }
    assert_eq!(store.not_replaced().unwrap().len(), 0);
    aside(&store, &digest);
    assert_eq!(count(), ASIDE_MAX, "the oldest of those that were replaced are deleted");
    assert_eq!(content(&store, &put(&store, Algorithm::Sha256, b"content")).as_deref(), Some(&b"content"[..]));
}

#[test]
fn blobs_of_both_algorithms_and_an_empty_one_come_back() {
    let (dir, store) = store();
    let long: Vec<u8> = (0..100_000u32).map(|i| i as u8).collect();
    let mut expected = Vec::new();
    for algorithm in Algorithm::ALL {
        for body in [&b""[..], b"x", &long] {
            let digest = put(&store, algorithm, body);
            assert_eq!(content(&store, &digest).as_deref(), Some(body));
            assert_eq!(store.size(&digest).unwrap(), Some(body.len() as u64));
            expected.push((digest, body.len() as u64));
        }
    }
    drop(store);
    let store = BlobStore::open(dir.path(), 0).unwrap();
    let mut listed = store.list().unwrap();
    listed.sort();
    expected.sort();
    assert_eq!(listed, expected);
    assert_eq!(staged_files(dir.path()), 0);
}

#[test]
fn a_mismatch_leaves_nothing() {
    let (dir, store) = store();
    for algorithm in Algorithm::ALL {
        let claimed = Digest::of(algorithm, b"claimed");
        let mut staging = store.stage().unwrap();
        staging.write(b"something else").unwrap();
        let error = staging.seal(&claimed).unwrap_err();
        let actual = Digest::of(algorithm, b"something else");
        assert!(matches!(error, SealError::DigestMismatch { actual: found } if found == actual));
        assert_eq!(store.size(&claimed).unwrap(), None);
        assert_eq!(store.size(&actual).unwrap(), None);
    }
    assert_eq!(store.list().unwrap(), vec![]);
    assert_eq!(staged_files(dir.path()), 0);
}

#[test]
fn a_dropped_staging_and_a_crash_leave_nothing() {
    let (dir, store) = store();
    let mut staging = store.stage().unwrap();
    staging.write(b"half").unwrap();
    assert_eq!(staged_files(dir.path()), 1);
    drop(staging);
    assert_eq!(staged_files(dir.path()), 0);
    fs::write(dir.path().join("staging/left-by-a-crash"), b"x").unwrap();
    drop(BlobStore::open(dir.path(), 0).unwrap());
    assert_eq!(staged_files(dir.path()), 0);
}

#[test]
fn sealing_what_is_there_takes_the_place_of_what_may_be_damaged() {
    let (dir, store) = store();
    let digest = put(&store, Algorithm::Sha256, b"same");
    let path = store.path(&digest);
    for damaged in ["same", "some", "sam"] {
        fs::write(&path, damaged).unwrap();
        put(&store, Algorithm::Sha256, b"same");
        assert_eq!(content(&store, &digest).as_deref(), Some(&b"same"[..]));
    }
    // A file that cannot even be opened does not prevent the others from being read.
    fs::remove_file(&path).unwrap();
    std::os::unix::fs::symlink(&path, &path).unwrap();
    let other = put(&store, Algorithm::Sha256, b"other");
    assert!(store.open_blob(&digest).is_err());
    assert_eq!(store.list().unwrap(), [(other, 5)]);
    put(&store, Algorithm::Sha256, b"same");
    assert_eq!(content(&store, &digest).as_deref(), Some(&b"same"[..]));
    // A good file that has replaced it is not moved.
    let opened = store.open_blob(&digest).unwrap().unwrap();
    put(&store, Algorithm::Sha256, b"same");
    assert_eq!(store.set_aside(&opened).unwrap(), None);
    assert_eq!(staged_files(dir.path()), 0);
}

#[test]
fn many_threads_seal_the_same_blob() {
    let (dir, store) = store();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for round in 0..10u8 {
                    let digest = put(&store, Algorithm::Sha256, &[round; 5000]);
                    assert!(store.open_blob(&digest).is_ok());
                }
            });
        }
    });
    assert_eq!(store.list().unwrap().len(), 10);
    assert!(store.inner.unsynced.lock().is_empty());
    assert_eq!(staged_files(dir.path()), 0);
}

#[test]
fn truncate_and_read_at_see_what_will_be_sealed() {
    let (_dir, store) = store();
    let mut staging = store.stage().unwrap();
    staging.write(b"0123456789").unwrap();
    staging.sync().unwrap();
    staging.truncate(4).unwrap();
    staging.truncate(100).unwrap();
    staging.write(b"abc").unwrap();
    assert_eq!(staging.len(), 7);
    let mut buffer = [0; 10];
    assert_eq!(staging.read_at(2, &mut buffer).unwrap(), 5);
    assert_eq!(&buffer[..5], b"23abc");
    assert_eq!(staging.read_at(7, &mut buffer).unwrap(), 0);
    let digest = Digest::of(Algorithm::Sha256, b"0123abc");
    assert_eq!(staging.digests(Algorithm::Sha256).unwrap().content, digest);
    staging.seal(&digest).unwrap();
    assert_eq!(content(&store, &digest).unwrap(), b"0123abc");
}

#[test]
fn write_back_starts_early_and_changes_nothing() {
    let (_dir, store) = store();
    let mut staging = store.stage().unwrap();
    let piece = vec![7; 1 << 20];
    for _ in 0..20 {
        staging.write(&piece).unwrap();
    }
    assert_eq!(staging.len(), 20 << 20);
    let digest = Digest::of(Algorithm::Sha256, &vec![7; 20 << 20]);
    assert_eq!(staging.seal(&digest).unwrap(), 20 << 20);
}

#[test]
fn a_removed_blob_is_gone_but_an_open_file_reads_on() {
    let (_dir, store) = store();
    let digest = put(&store, Algorithm::Sha256, b"short-lived");
    let mut file = store.open_blob(&digest).unwrap().unwrap().file;
    assert!(store.take_out(&digest).unwrap().is_some());
    assert!(store.take_out(&digest).unwrap().is_none());
    assert_eq!(store.size(&digest).unwrap(), None);
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).unwrap();
    assert_eq!(bytes, b"short-lived");
    put(&store, Algorithm::Sha256, b"short-lived");
}

#[test]
fn a_flipped_bit_is_found_where_it_is_and_checksums_go_with_their_blob() {
    let (dir, store) = store();
    let bytes = long(3 * SUMMED_BYTES + 5);
    let digest = put(&store, Algorithm::Sha256, &bytes);
    let path = store.path(&digest);
    let mut damaged = bytes.clone();
    damaged[2 * SUMMED_BYTES] ^= 1;
    fs::write(&path, &damaged).unwrap();
    let blob = store.open_blob(&digest).unwrap().unwrap();
    let second = SUMMED_BYTES as u64;
    assert!(
        blob.is_intact(0, &damaged[..2 * SUMMED_BYTES]) && blob.is_intact(3 * second, &damaged[3 * SUMMED_BYTES..])
    );
    assert!(!blob.is_intact(2 * second, &damaged[2 * SUMMED_BYTES..]) && !blob.is_intact(0, &damaged));

    let small = put(&store, Algorithm::Sha512, b"small");
    let blob = store.open_blob(&small).unwrap().unwrap();
    assert!(blob.is_verifiable() && blob.is_intact(0, b"small") && !blob.is_intact(0, b"smell"));

    drop(store.take_out(&digest).unwrap());
    let left = || fs::read_dir(path.parent().unwrap()).unwrap().count();
    assert_eq!((left(), staged_files(dir.path())), (0, 0));
    // A crash between the two deletions.
    put(&store, Algorithm::Sha256, &bytes);
    fs::remove_file(&path).unwrap();
    assert_eq!(left(), 1);
    assert_eq!(store.list().unwrap(), [(small, 5)]);
    assert_eq!(left(), 0);
}

/// Content in which no two positions are alike.
fn long(length: usize) -> Vec<u8> {
    (0..length.div_ceil(8) as u64)
        .flat_map(|word| word.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes())
        .take(length)
        .collect()
}

#[test]
fn a_large_file_is_read_cut_and_sealed_as_it_was_written() {
    let dir = tempfile::tempdir().unwrap();
    let store = BlobStore::open(dir.path(), 0).unwrap();
    let content = long(5_000_003);
    let mut staging = store.stage().unwrap();
    for piece in content.chunks(77_777) {
        staging.write(piece).unwrap();
    }
    staging.write(b"to be cut off, past the last whole buffer").unwrap();
    staging.truncate(content.len() as u64).unwrap();
    staging.sync().unwrap();
    let read = |staging: &Staging| {
        let mut read = Vec::new();
        let mut buffer = vec![0; 10_000];
        while let Ok(count @ 1..) = staging.read_at(read.len() as u64, &mut buffer) {
            read.extend_from_slice(&buffer[..count]);
        }
        read
    };
    assert!(read(&staging) == content);
    // Back into the part that was written directly, then continue from there.
    staging.truncate(2_000_001).unwrap();
    assert!(read(&staging) == content[..2_000_001]);
    staging.write(&content[2_000_001..]).unwrap();
    let digest = Digest::of(Algorithm::Sha512, &content);
    assert_eq!(staging.seal(&digest).unwrap(), content.len() as u64);
    assert!(fs::read(store.path(&digest)).unwrap() == content);
}

#[test]
fn a_copy_is_compared_by_its_checksums_and_hashed_if_they_differ() {
    let dir = tempfile::tempdir().unwrap();
    let store = BlobStore::open(dir.path(), 0).unwrap();
    let content = vec![7; 3 * SUMMED_BYTES + 5];
    let mut original = store.stage().unwrap();
    original.write(&content).unwrap();
    let StagedDigests { content: digest, sums } = original.digests(Algorithm::Sha256).unwrap();
    let copy = |changed: &dyn Fn(&mut Vec<u8>), sums: &Digest| {
        let mut staging = store.stage_copy().unwrap();
        let mut content = content.clone();
        changed(&mut content);
        staging.write(&content).unwrap();
        staging.seal_copy(&digest, sums)
    };
    let damaged = copy(&|content| content[SUMMED_BYTES] ^= 1, &sums);
    assert!(matches!(damaged, Err(SealError::DigestMismatch { .. })), "{damaged:?}");
    assert!(matches!(copy(&|content| content.truncate(SUMMED_BYTES), &sums), Err(SealError::DigestMismatch { .. })));
    assert_eq!(copy(&|_| {}, &sums).unwrap(), content.len() as u64);
    assert!(store.open_blob(&digest).unwrap().unwrap().is_verifiable());
    assert_eq!(copy(&|_| {}, &digest).unwrap(), content.len() as u64, "other checksums of the same content");
}

#[test]
fn blobs_and_unfinished_ones_together_stay_within_the_limit() {
    let (dir, store) = store();
    let first = put(&store, Algorithm::Sha256, &[1; 4000]);
    let store = BlobStore::open(dir.path(), 0).unwrap();
    store.measure().unwrap();
    store.set_limit(Some(10_000));
    put(&store, Algorithm::Sha256, &[1; 4000]);
    assert_eq!(store.used_bytes(), 4000, "the same blob counts once");

    let mut upload = store.stage().unwrap();
    let mut copy = store.stage_copy().unwrap();
    upload.write(&[2; 5000]).unwrap();
    assert!(!store.is_at_limit());
    assert!(matches!(copy.write(&[3; 2000]), Err(StorageError::Full { .. })) && store.is_at_limit());
    upload.truncate(4000).unwrap();
    copy.write(&[3; 2000]).unwrap();
    assert!(matches!(store.stage(), Err(StorageError::Full { .. })));

    let mut passing = store.stage_in_transit().unwrap();
    passing.write(&[4; 3000]).unwrap();
    let sealed = passing.seal(&Digest::of(Algorithm::Sha256, &[4; 3000]));
    assert!(matches!(sealed, Err(SealError::Storage(StorageError::Full { .. }))));

    drop((upload, copy));
    store.set_aside(&store.open_blob(&first).unwrap().unwrap()).unwrap();
    assert_eq!((store.used_bytes(), store.is_at_limit()), (0, false));
    store.take_back(&first).unwrap();
    assert_eq!(store.used_bytes(), 4000);
    store.take_out(&first).unwrap();
    assert_eq!(store.used_bytes(), 0);
}
