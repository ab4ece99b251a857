//! What is kept for an undo, and the steps of one.

use flotilla_storage::Keyspace;

use super::memory::Memory;
use super::scenario::{command, digest};
use crate::answer::{Outcome, Refusal};
use crate::command::{Command, Proposal, UndoAction, UndoStep};
use crate::names::RepositoryName;
use crate::records::{
    BlobRecord, FormerManifest, ManifestRecord, RepositoryDeletion, RepositoryRecord, TagRecord, TagVersion,
};
use crate::state_machine::{EARLIER_DELETIONS_MAX, Reader as _, keys};

pub(super) fn play(memory: &mut Memory, lines: &str) {
    for line in lines.split("; ") {
        memory.one(command(line)).result.expect(line);
    }
}

pub(super) fn after(lines: &str) -> Memory {
    let mut memory = Memory::default();
    play(&mut memory, lines);
    memory
}

fn app() -> RepositoryName {
    "app".parse().unwrap()
}

fn tag(memory: &Memory, name: &str) -> Option<TagRecord> {
    memory.row(&keys::tag(&app(), &name.parse().unwrap()))
}

#[test]
fn from_level_7_on_a_deleted_signature_returns_with_its_deleted_blob() {
    for (level, returns) in [(6, false), (7, true)] {
        let mut memory = after(&format!(
            "level {level}; link app b x; put app s - b - - image; delete-manifest app s; unlink app b"
        ));
        assert_eq!(memory.one(command("mount other b")).result, Err(Refusal::BlobUnknown));
        memory.waited_ms += 2 * 24 * 3600 * 1000;
        play(&mut memory, "collect 100; level 7; revive app s");
        let rows = [keys::link(&app(), &digest("b")), keys::referrer(&app(), &digest("image"), &digest("s"))];
        assert_eq!(rows.map(|key| memory.rows.contains_key(&key)), [returns; 2]);
    }
}

#[test]
fn a_tag_returns_to_the_place_of_its_last_push_unless_it_has_changed_again() {
    let mut memory = after("level 7; put app one v1 -");
    memory.waited_ms += 100_000;
    play(&mut memory, "put app one v1 -");
    let before = tag(&memory, "v1").unwrap();
    play(&mut memory, "put app two v1 -; put app three v1 -; revert app v1 4 2");
    assert_eq!(tag(&memory, "v1").unwrap().digest, digest("three"));
    play(&mut memory, "revert app v1 5 2");
    let now = tag(&memory, "v1").unwrap();
    assert_eq!((now.digest, now.push(), now.revision), (before.digest, before.push(), 7));
    play(&mut memory, r#"rules - {"immutable_tags":[{"name":"n","repositories":"**","tags":"*"}]}; revert app v1 7 0"#);
    assert_eq!(tag(&memory, "v1"), Some(now));
}

#[test]
fn from_level_9_on_a_restored_repository_has_the_time_of_its_last_push() {
    let pushed_ms = |memory: &Memory| memory.row::<RepositoryRecord>(&keys::repository(&app())).unwrap().size.pushed_ms;
    for level in [8, 9] {
        let mut memory = after(&format!("level {level}"));
        memory.waited_ms += 100_000;
        play(&mut memory, "put app m v1 -");
        let first_ms = pushed_ms(&memory);
        memory.waited_ms += 100_000;
        play(&mut memory, "put app m v2 -");
        let last_ms = pushed_ms(&memory);

        memory.waited_ms += 100_000;
        play(&mut memory, "shelve app; resume app; revive app m");
        let revived_ms = memory.time_ms;
        assert_eq!(pushed_ms(&memory), if level == 9 { first_ms } else { revived_ms });

        play(&mut memory, "revert app v2 4 3");
        assert!(tag(&memory, "v2").is_some());
        assert_eq!(pushed_ms(&memory), if level == 9 { last_ms } else { revived_ms });
    }
}

#[test]
fn deleted_repositories_hold_as_much_again_as_their_quota() {
    let mut memory = after(r#"level 7; space {"retained":[],"quotas":[{"repositories":"t/**","bytes":10}]}"#);
    play(&mut memory, "link t/a 123456789 x; put t/a m v1 123456789; shelve t/a; resume t/a");
    play(&mut memory, "link t/b abcdefghi x; put t/b n v1 abcdefghi; shelve t/b; resume t/b");
    assert!(matches!(memory.one(command("link t/c z x")).result, Err(Refusal::QuotaExceeded { used_bytes: 10, .. })));
    play(&mut memory, "delete-repository t/a; link t/c 0123456789 x; revive t/b n");
    assert_eq!(memory.row(&keys::folder("t")), Some(20_u64));
}

#[test]
fn the_undo_of_an_owner_is_refused_if_a_push_has_taken_its_room() {
    let revive = |repository: &str, name: &str| UndoStep {
        repository: repository.parse().unwrap(),
        action: UndoAction::Revive(digest(name)),
    };
    let undo = Command::UndoAsOwner(vec![revive("t/a", "m"), revive("t/b", "n")]);
    // In these tests, a name is as long as its content. Each of the two images has 4 bytes.
    for (pushed, fits) in [("12", true), ("123", false)] {
        let mut memory = after(r#"level 9; space {"retained":[],"quotas":[{"repositories":"t/**","bytes":10}]}"#);
        play(&mut memory, "link t/a abc x; put t/a m v1 abc; shelve t/a; resume t/a");
        play(&mut memory, "link t/b def x; put t/b n v1 def; shelve t/b; resume t/b");
        play(&mut memory, &format!("link t/c {pushed} x"));
        // What has returned does not count again when the entry is repeated.
        for _ in 0..2 {
            let result = memory.one(undo.clone()).result;
            if fits {
                assert_eq!(result, Ok(Outcome::Done));
            } else {
                assert!(matches!(result, Err(Refusal::QuotaExceeded { needed_bytes: 8, .. })), "{result:?}");
            }
        }
        let expected_bytes: u64 = if fits { 10 } else { 3 };
        assert_eq!(memory.row(&keys::folder("t")), Some(expected_bytes));
    }
}

#[test]
fn a_deletion_is_continued_under_the_name_that_began_it_and_never_begun_again() {
    let tags = Vec::from_iter((100..250).map(|number| format!("t{number}"))).join(",");
    let mut memory = after(&format!("level 7; put app m {tags} -"));
    let begin = Proposal {
        request_id: uuid::Uuid::max(),
        base_index: 0,
        time_ms: 0,
        actor: "robot:ci".into(),
        command: command("shelve app"),
    };
    assert_eq!(memory.apply(&[begin])[0].result, Ok(Outcome::Unfinished));
    play(&mut memory, "resume app; resume app; put app new v1 -");
    assert_eq!(
        memory.row::<TagVersion>(&keys::version(&app(), &"t249".parse().unwrap(), 4)).unwrap().actor,
        "robot:ci"
    );
    assert_eq!(memory.one(command("resume app")).result, Err(Refusal::RepositoryUnknown));
    assert!(tag(&memory, "v1").is_some());
}

/// Pushes to `app` and deletes it, and returns that deletion.
fn delete_again(memory: &mut Memory) -> RepositoryDeletion {
    play(memory, "put app m v1 -; shelve app; resume app");
    memory.row(&keys::deleted(&app())).unwrap()
}

#[test]
fn from_level_8_on_an_earlier_deletion_counts_again_when_the_last_is_taken_back() {
    for level in [7, 8] {
        let mut memory = after(&format!("level {level}"));
        let first = delete_again(&mut memory);
        let second = delete_again(&mut memory);
        let step = UndoStep { repository: app(), action: UndoAction::ForgetDeletion(second.began) };
        memory.one(Command::Undo(vec![step])).result.unwrap();
        let expected = if level == 8 { Some(first) } else { None };
        assert_eq!(memory.row::<RepositoryDeletion>(&keys::deleted(&app())), expected);
        assert_eq!(memory.scan(&keys::all_earlier_deletions(), None, 1).unwrap(), []);
    }
}

#[test]
fn earlier_deletions_are_limited_and_erased_with_their_repository() {
    let mut memory = after("level 8");
    for _ in 0..EARLIER_DELETIONS_MAX + 3 {
        delete_again(&mut memory);
    }
    assert_eq!(memory.scan(&keys::all_earlier_deletions(), None, 100).unwrap().len(), EARLIER_DELETIONS_MAX);
    play(&mut memory, "delete-repository app");
    assert_eq!(memory.scan(&keys::all_earlier_deletions(), None, 1).unwrap(), []);
}

/// Checks that every manifest has its parts, and that every deleted one could get its blobs back.
fn check_whole(memory: &Memory) {
    for space in [Keyspace::Manifest, Keyspace::Former] {
        for (key, _) in memory.scan(&[space.prefix()], None, usize::MAX).unwrap() {
            let (repository, _) = keys::parse_held(&key).unwrap();
            let is_deleted = space == Keyspace::Former;
            let record: ManifestRecord =
                if is_deleted { memory.row::<FormerManifest>(&key).unwrap().record } else { memory.row(&key).unwrap() };
            let has = |key| memory.rows.contains_key::<Vec<u8>>(&key);
            for blob in &record.blobs {
                assert!(has(keys::link(&repository, blob)) || (is_deleted && has(keys::shelved(&repository, blob))));
                assert!(!memory.row::<BlobRecord>(&keys::blob(blob)).unwrap().is_unused());
            }
            assert!(is_deleted || record.manifests.iter().all(|child| has(keys::manifest(&repository, child))));
        }
    }
}

proptest::proptest! {
    #[test]
    fn whatever_is_deleted_stays_whole_for_its_time_and_then_leaves_nothing(
        choices in proptest::collection::vec((0..16_u8, 0..2_u8, 0..3_u8), 20..150),
    ) {
        let mut memory = after(r#"level 7; rules - {"history_ms":30000,"garbage_grace_ms":10000}"#);
        let finish = |memory: &mut Memory, line: &str| (0..9).any(|_| memory.one(command(line)).result != Ok(Outcome::Unfinished));
        for (what, place, name) in choices {
            let place = format!("t/r{place}");
            let blob = name % 2;
            let line = match what {
                0..=2 => format!("link {place} b{blob} x"),
                3 => format!("unlink {place} b{blob}"),
                4 | 5 => format!("put {place} m{name} t{name} b{blob}"),
                6 => format!("put {place} i{name} - - m{name}"),
                7 => format!("delete-manifest {place} m{name}"),
                8 => format!("withdraw {place} i{name}"),
                9 => format!("shelve {place}"),
                10 if name == 0 => format!("delete-repository {place}"),
                10..=12 => format!("revive {place} m{name}"),
                13 => format!("revive {place} i{name}"),
                _ => "collect 100".to_owned(),
            };
            assert!(finish(&mut memory, &line));
            check_whole(&memory);
        }
        assert!(finish(&mut memory, "shelve t/r0") && finish(&mut memory, "shelve t/r1"));
        for _ in 0..3 {
            memory.waited_ms += 60_000;
            play(&mut memory, "collect 100");
        }
        let spaces = [Keyspace::Blob, Keyspace::Shelf, Keyspace::Use, Keyspace::Child, Keyspace::Garbage, Keyspace::Folder];
        for prefix in spaces.map(|space| vec![space.prefix()]).into_iter().chain([keys::deleted_size("")]) {
            assert_eq!(memory.scan(&prefix, None, 1).unwrap(), []);
        }
    }
}
