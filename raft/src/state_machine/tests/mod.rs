//! Runs commands on a state in memory.

mod accounts;
mod clock;
mod follows;
mod memory;
mod owners;
mod preconditions;
mod pull_counts;
mod quota_counts;
mod replicas;
mod scenario;
mod space;
mod undo;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_storage::{Algorithm, Digest, Keyspace, StorageError};
use uuid::Uuid;

use super::journal::{CHANGES, REQUESTS, envelopes};
use super::{BLOCKS_MAX, DOCUMENTS_MAX, VERSIONS_MAX};
use super::{ClusterLayout, Reader, Requests, State, apply, keys};
use crate::answer::{Answer, Outcome, Refusal};
use crate::command::{Body, Command, INLINE_BODY_MAX, Proposal};
use crate::cursor::Place;
use crate::records::{
    BlobRecord, Change, Changed, LinkRecord, ManifestRecord, Referrer, RepositoryRecord, TagRecord, TotalSize,
};
use crate::rules::Rules;
use crate::wire::{self, Kind};
use memory::Memory;
use scenario::{body, check, command, digest};

#[test]
fn blocked_manifests_are_kept() {
    check("blocks");
    check("blocked-platforms");
}

#[test]
fn a_cursor_begins_and_ends_with_its_hook_and_never_moves_back() {
    use crate::{Cursor, RevisionGap};
    let mut memory = Memory::default();
    let document = "hook/a".parse::<crate::DocumentName>().expect("a name");
    let to = |cursor| Command::MoveCursor { document: document.clone(), cursor };
    let at = |revision| Cursor::at(Place::after(revision));
    let with_gap = |revision| Cursor { gap: Some(RevisionGap { first: 3, last: 4, time_ms: 5 }), ..at(revision) };
    for (change, wanted) in [
        (to(at(1)), None),
        (command("document hook/a - one"), Some(at(2))),
        (command("document hook/a - two"), Some(at(2))),
        (to(with_gap(4)), Some(with_gap(4))),
        (to(at(3)), Some(with_gap(4))),
        (to(at(5)), Some(with_gap(5))),
        (command("document hook/a -"), None),
        (command("document hook/a - three"), Some(at(8))),
    ] {
        memory.one(change.clone()).result.expect("done");
        let stored = memory.rows.get(&keys::cursor(&document));
        assert_eq!(stored.map(|row| wire::decode(Kind::Row, row).expect("a cursor")), wanted, "{change:?}");
    }
}

#[test]
fn a_backup_makes_a_public_cache_private_but_never_the_reverse() {
    use crate::{CacheNotes, RepositoryName, UpstreamVisibility};
    let mut memory = Memory::default();
    memory.one(command("level 11")).result.expect("done");
    let repository: RepositoryName = "app".parse().expect("a name");
    for (is_public, expected) in [(true, true), (false, false), (true, false)] {
        let visibility = UpstreamVisibility { source: digest("source"), is_public };
        let notes = CacheNotes::for_repository(repository.clone(), visibility);
        memory.one(Command::AddCacheNotes(notes)).result.expect("done");
        let row = &memory.rows[&keys::visibility(&repository)];
        let stored: UpstreamVisibility = wire::decode(Kind::Row, row).expect("a visibility");
        assert_eq!(stored.is_public, expected);
    }
}

#[test]
fn a_backup_brings_back_partial_images() {
    check("restore");
}

#[test]
fn a_full_quota_does_not_prevent_signing() {
    check("signatures");
}

#[test]
fn a_cache_without_layers_stays_private_while_it_can_be_restored() {
    use crate::{CacheNotes, RepositoryName, UpstreamVisibility};
    let mut memory = Memory::default();
    for line in ["level 11", "fetch app m v1 -"] {
        memory.one(command(line)).result.expect(line);
    }
    let repository: RepositoryName = "app".parse().expect("a name");
    let notes = CacheNotes::for_repository(repository.clone(), UpstreamVisibility::assumed_private());
    memory.one(Command::AddCacheNotes(notes)).result.expect("done");
    memory.one(command("delete-manifest app m")).result.expect("done");
    assert!(memory.rows.contains_key(&keys::visibility(&repository)));
}

#[test]
fn only_blobs_that_no_push_can_need_are_released() {
    let mut memory = Memory::default();
    for line in ["level 5", "link app old x", "link app named x", "link app touched x", "put app m v1 named"] {
        memory.one(command(line)).result.expect(line);
    }
    memory.waited_ms += crate::rules::PUSH_MS;
    for line in ["link app new x", "touch app touched", "release app old,named,touched,new,absent"] {
        memory.one(command(line)).result.expect(line);
    }
    let is_held = |name| memory.rows.contains_key(&keys::link(&"app".parse().expect("a name"), &digest(name)));
    assert_eq!(["old", "named", "touched", "new"].map(is_held), [false, true, true, true]);
}

#[test]
fn from_level_5_on_signatures_are_added_although_all_tags_are_immutable() {
    let name = digest("image").to_string().replace(':', "-");
    for (level, pattern, suffix, moves) in [
        (4, "*", ".sig", false),
        (5, "*", ".sig", true),
        (5, "*", ".att", true),
        (5, "*", "", false),
        (5, "*", "0.sig", false),
        (5, "*.sig", ".sig", false),
        (5, "sha256-*", ".att", false),
    ] {
        let mut memory = Memory::default();
        let mut works = |line: String| memory.one(command(&line)).result.is_ok();
        assert!(works(format!("level {level}")));
        assert!(works(format!(
            r#"rules - {{"immutable_tags":[{{"name":"n","repositories":"**","tags":"{pattern}"}}]}}"#
        )));
        assert!(works(format!("put app one {name}{suffix} -")));
        assert_eq!(works(format!("put app two {name}{suffix} -")), moves, "{level} {pattern} {suffix}");
        assert!(!works(format!("delete-tag app {name}{suffix}")));
    }
}

#[test]
fn blobs_are_linked_mounted_and_unlinked() {
    check("blobs");
}

#[test]
fn tags_change_on_conditions_and_together() {
    check("conditions");
}

#[test]
fn rules_decide_what_may_move_and_what_may_be_missing() {
    check("rules");
}

#[test]
fn what_nothing_uses_is_collected_after_its_time() {
    check("garbage");
}

#[test]
fn manifests_without_a_tag_are_collected_where_a_rule_says_so() {
    check("untagged");
}

#[test]
fn repositories_have_sizes_quotas_and_an_end() {
    check("space");
}

#[test]
fn an_evicted_manifest_makes_room_at_once() {
    check("eviction");
}

#[test]
fn the_last_push_is_recorded_to_the_minute_from_level_3_on() {
    let mut memory = Memory::default();
    let mut pushed_ms = |line: &str, waited_ms| {
        memory.waited_ms += waited_ms;
        memory.one(command(line));
        let record: Option<RepositoryRecord> = memory.row(&keys::repository(&"a".parse().expect("a name")));
        record.map(|record| record.size.pushed_ms)
    };
    assert_eq!(pushed_ms("put a image v1", 100_000), Some(0));
    assert_eq!(pushed_ms("level 3", 0), Some(0));
    assert_eq!(pushed_ms("put a image v1", 0), Some(103_000));
    assert_eq!(pushed_ms("put a other v1", 50_000), Some(103_000));
    assert_eq!(pushed_ms("put a other v1", 10_000), Some(165_000));
    assert_eq!(pushed_ms("delete-tag a v1", 100_000), Some(165_000));
}

/// What a walk over all links and manifests adds up, as `RepositorySize` counts it, and the total.
fn walked(memory: &Memory) -> (BTreeMap<String, (u64, u64)>, TotalSize) {
    let mut holders = BTreeMap::<Digest, Vec<String>>::new();
    for space in [b"f", b"l"] {
        for (key, _) in memory.scan(space, None, usize::MAX).expect("in memory") {
            let (repository, digest) = keys::parse_held(&key).expect("a key");
            holders.entry(digest).or_default().push(repository.into());
        }
    }
    let mut sizes = BTreeMap::<String, (u64, u64)>::new();
    let mut total = TotalSize::default();
    for (digest, repositories) in holders {
        let size = memory.row::<BlobRecord>(&keys::blob(&digest)).expect("a record").size;
        total.bytes += size;
        total.shared_bytes += if repositories.len() > 1 { size } else { 0 };
        for repository in &repositories {
            let sum = sizes.entry(repository.clone()).or_default();
            *sum = (sum.0 + size, sum.1 + if repositories.len() > 1 { size } else { 0 });
        }
    }
    (sizes, total)
}

proptest::proptest! {
    #[test]
    fn sizes_are_what_a_walk_over_the_state_adds_up(
        choices in proptest::collection::vec((0..14_u8, 0..3_u8, 0..6_u8, 0..3_u8), 20..150),
        raised_after in 0..60_usize,
    ) {
        let mut memory = Memory::default();
        memory.one(command(r#"rules - {"history_ms":20000,"garbage_grace_ms":10000}"#));
        for (number, (what, place, name, other)) in choices.into_iter().enumerate() {
            if number == raised_after {
                memory.one(command("level 2"));
            }
            let place = ["a", "a/b", "a/b/c"][usize::from(place)];
            let name = ["x", "blob2", "blob03", "blob004", "m0005", "m00006"][usize::from(name)];
            let from = ["a", "a/b", "a/b/c"][usize::from(other)];
            let line = match what {
                0..=2 => format!("link {place} {name} {name}"),
                3 | 4 => format!("mount {place} {name} {from}"),
                5 => format!("unlink {place} {name}"),
                6 | 7 => format!("put {place} m{other} t{other} {name}"),
                8 => format!("put {place} i{other} i{other} - m{other}"),
                9 => format!("delete-manifest {place} m{other}"),
                10 => format!("delete-repository {place}"),
                11 => format!("evict {place} m{other}"),
                12 => format!("fetch {place} m{other} t{other} {name}"),
                _ => "collect 10".to_owned(),
            };
            memory.one(command(&line));
        }
        memory.one(command("level 2"));
        while matches!(memory.one(command("collect 10")).result, Ok(Outcome::Collected(collected)) if collected.more) {}
        let (sizes, total) = walked(&memory);
        let mut below = BTreeMap::<&str, u64>::new();
        for (name, (bytes, shared)) in &sizes {
            let record: RepositoryRecord = memory.row(&keys::repository(&name.parse().expect("a name"))).expect("a row");
            proptest::prop_assert_eq!((record.size.bytes, record.size.shared_bytes), (*bytes, *shared), "{}", name);
            name.match_indices('/').for_each(|(end, _)| *below.entry(&name[..end]).or_default() += bytes);
        }
        for path in ["a", "a/b"] {
            proptest::prop_assert_eq!(memory.row(&keys::folder(path)).unwrap_or(0), below.get(path).copied().unwrap_or(0));
        }
        proptest::prop_assert_eq!(memory.row::<TotalSize>(&keys::total_size()).unwrap_or_default(), total);
    }
}

#[test]
fn older_indexes_are_listed_step_by_step_while_others_come_and_go() {
    let index = |number: usize| format!("put app index{number} - - child");
    let mut memory = Memory::default();
    for line in ["level 6".to_owned(), "put app child - -".to_owned()].into_iter().chain((0..1200).map(index)) {
        done(&memory.one(command(&line)));
    }
    let listed = |memory: &Memory| {
        let prefix = keys::listings(&"app".parse().unwrap(), &digest("child"));
        memory.rows.keys().filter(|key| key.starts_with(&prefix)).count()
    };
    assert_eq!(listed(&memory), 0);
    done(&memory.one(command("level 7")));
    assert!((1..=500).contains(&listed(&memory)), "{}", listed(&memory));
    for number in 0..100 {
        done(&memory.one(command(&format!("delete-manifest app index{number}"))));
        done(&memory.one(command(&index(2000 + number / 2))));
    }
    let steps =
        (0..10).take_while(|_| matches!(done(&memory.one(command("collect 10"))), Outcome::Collected(it) if it.more));
    assert!((1..10).contains(&steps.count()));
    assert_eq!(listed(&memory), 1200 - 100 + 50);
}

#[test]
fn documents_keep_their_versions() {
    check("documents");
    check("unchanged");
}

#[test]
fn a_new_document_takes_the_room_of_the_one_that_was_deleted_first() {
    let mut memory = Memory::default();
    let mut play = |line: &str| memory.one(command(line)).result;
    let some = |range: std::ops::Range<usize>| range.map(|number| format!(" a/d{number}=x")).collect::<String>();
    assert_eq!(play(&format!("documents -{}", some(0..DOCUMENTS_MAX))), Ok(Outcome::Done));
    assert_eq!(play("document a/new - x"), Err(Refusal::DocumentsFull { limit: DOCUMENTS_MAX as u32 }));
    for name in ["a/d7", "a/d3"] {
        assert_eq!(play(&format!("document {name} -")), Ok(Outcome::Done));
    }
    assert_eq!(play("document a/new - x"), Ok(Outcome::Done));
    assert_eq!(play("document a/d3 - x"), Ok(Outcome::Done));
    assert_eq!(play("document a/d7 - x"), Err(Refusal::DocumentsFull { limit: DOCUMENTS_MAX as u32 }));
    let versions = |memory: &Memory, name: &str| {
        memory.scan(&keys::document(&name.parse().expect("a name")), None, usize::MAX).expect("in memory").len()
    };
    assert_eq!((versions(&memory, "a/d7"), versions(&memory, "a/d3")), (0, 3));
    for _ in 0..2 * VERSIONS_MAX {
        memory.one(command("document a/new - x"));
    }
    assert_eq!(versions(&memory, "a/new"), VERSIONS_MAX);
}

#[test]
fn from_level_6_on_blocks_and_other_documents_do_not_take_each_others_room() {
    let mut memory = Memory::default();
    let mut play = |line: &str| memory.one(command(line)).result;
    let some = |kind, count: usize| (1..count).map(|number| format!(" {kind}/d{number}=x")).collect::<String>();
    let documents_full = Err(Refusal::DocumentsFull { limit: DOCUMENTS_MAX as u32 });
    let blocks_full = Err(Refusal::BlocksFull { limit: BLOCKS_MAX as u32 });
    for (line, expected) in [
        ("level 5", Ok(Outcome::Done)),
        (&format!("documents - block/first=x{}", some("robot", DOCUMENTS_MAX)), Ok(Outcome::Done)),
        ("block second m", documents_full.clone()),
        ("document robot/last - x", documents_full.clone()),
        ("level 6", Ok(Outcome::Done)),
        ("document robot/last - x", Ok(Outcome::Done)),
        ("document robot/more - x", documents_full.clone()),
        (&format!("documents -{}", some("block", BLOCKS_MAX)), Ok(Outcome::Done)),
        ("block second m", blocks_full.clone()),
        ("block first -", Ok(Outcome::Done)),
        ("document robot/more - x", documents_full),
        ("block second m", Ok(Outcome::Done)),
        ("document robot/last -", Ok(Outcome::Done)),
        ("documents - robot/more=x block/third=x", blocks_full),
    ] {
        assert_eq!(play(line), expected, "{line:.40}");
    }
    let versions = |name: &str| {
        memory.scan(&keys::document(&name.parse().expect("a name")), None, usize::MAX).expect("in memory").len()
    };
    assert_eq!(["block/first", "robot/last"].map(versions), [0, 2], "a refused change forgets nothing");
}

#[test]
fn nodes_are_placed_and_drained_one_at_a_time() {
    check("layout");
}

#[test]
fn surplus_members_are_drained_together_and_a_drain_by_hand_outlasts_that() {
    check("surplus");
}

#[test]
fn who_leaves_the_membership_has_no_seat() {
    let mut memory = Memory::default();
    memory.one(command("place 3 b 2"));
    let mut requests = Requests::default();
    let rules = std::sync::Arc::default();
    let layout = ClusterLayout::load(&memory).expect("a sound row");
    let mut state = State::new(&memory, BTreeSet::from([1, 2, 3]), 0, rules, layout, &mut requests);
    state.set_index(9);
    state.set_members(BTreeSet::from([1, 2, 3])).expect("applied");
    assert_eq!(state.layout().revision, 1);
    state.set_members(BTreeSet::from([1, 2])).expect("applied");
    assert_eq!(*state.layout(), ClusterLayout { revision: 9, ..ClusterLayout::default() });
}

#[test]
fn a_tag_that_pointed_at_a_manifest_is_known_as_long_as_the_manifest() {
    let mut memory = Memory::default();
    let mut play = |lines: &str| lines.lines().for_each(|line| drop(memory.one(command(line.trim()))));
    play(
        r#"rules - {"history_ms":10000}
        link r layer content
        put r image v1 layer
        put r other v1,v2 layer
        put r image v2 layer
        delete-tag r v2"#,
    );
    for _ in 0..130 {
        play("touch r layer");
    }
    let pairs = |memory: &Memory| {
        let rows = memory.scan(&[Keyspace::Pair.prefix()], None, usize::MAX).expect("in memory");
        rows.into_iter().map(|(key, _)| key).collect::<Vec<_>>()
    };
    let repository = "r".parse().expect("a repository");
    let was = |name: &str, tag: &str| keys::pair(&repository, &digest(name), &tag.parse().expect("a tag"));
    let mut expected = vec![was("image", "v1"), was("other", "v2"), was("image", "v2")];
    expected.sort();
    assert_eq!(pairs(&memory), expected, "no version of a tag says so any more");
    memory.one(command("delete-manifest r image"));
    assert_eq!(pairs(&memory), expected, "history may still be asked for it");
    memory.waited_ms = 10_000;
    memory.one(command("collect 100"));
    assert_eq!(pairs(&memory), [was("other", "v2")]);
}

#[test]
fn manifests_and_tags_are_put_and_deleted() {
    check("manifests");
}

#[test]
fn changes_lie_in_the_order_in_which_they_were_made() {
    let mut memory = Memory::default();
    memory.one(command("link r layer content"));
    for number in 0..200 {
        // Of different lengths: a short one may fit where a long one did not.
        let tag = "t".repeat(1 + number * 7 % 100);
        memory.one(command(&format!("put r image{number} {tag},other layer")));
    }
    let rows = memory.scan(&CHANGES.rows(), None, usize::MAX).expect("in memory");
    let places: Vec<Place> = rows
        .iter()
        .flat_map(|(_, row)| envelopes(row))
        .map(|envelope| wire::decode::<(Place, Change)>(Kind::Row, envelope.expect("whole")).expect("a change").0)
        .collect();
    assert_eq!(places.len(), 600);
    assert!(places.is_sorted(), "{:?}", places.windows(2).find(|pair| pair[0] > pair[1]));
}

/// `r:PREFIX0=NAME r:PREFIX1=NAME …`
fn moves(prefix: &str, tags: std::ops::Range<u32>, name: &str) -> Command {
    let changes: Vec<_> = tags.map(|tag| format!("r:{prefix}{tag:05}={name}")).collect();
    command(&format!("move {}", changes.join(" ")))
}

fn done(answer: &Answer) -> Outcome {
    answer.result.clone().expect("accepted")
}

#[test]
fn a_manifest_with_thousands_of_tags_goes_in_entries_of_a_thousand_tags_each_and_last_of_all() {
    let mut memory = Memory::default();
    memory.one(command("put r m - -"));
    memory.one(command("put r other stays -"));
    for thousand in 0..3 {
        memory.one(moves("t", thousand * 1000..(thousand + 1) * 1000, "m"));
    }
    let first = memory.one(command("delete-manifest r m"));
    assert_eq!(done(&first), Outcome::Unfinished);
    // Pushed during the deletion: this tag is removed as well.
    memory.one(command("put r m late -"));
    assert_eq!(done(&memory.one(command("delete-manifest r m"))), Outcome::Unfinished);
    assert_eq!(done(&memory.one(command("delete-manifest r m"))), Outcome::Unfinished);
    let last = memory.one(command("delete-manifest r m"));
    assert_eq!(done(&last), Outcome::Done);
    let tags = memory.scan(&keys::tags(&"r".parse().expect("a name")), None, usize::MAX).expect("in memory");
    assert_eq!(tags.len(), 1);
    assert!(memory.scan(&[Keyspace::Tagged.prefix()], None, usize::MAX).expect("in memory").len() == 1);

    // One event for each tag, in order, and then one for the manifest.
    let mut removed = BTreeMap::<u64, usize>::new();
    let rows = memory.scan(&CHANGES.rows(), None, usize::MAX).expect("in memory");
    for envelope in rows.iter().flat_map(|(_, row)| envelopes(row)) {
        let (place, change): (Place, Change) = wire::decode(Kind::Row, envelope.expect("whole")).expect("sound");
        match change.what {
            Changed::TagDelete => *removed.entry(place.revision).or_default() += 1,
            Changed::ManifestDelete => assert_eq!(place, Place { revision: last.revision, number: 1 }),
            Changed::TagPut | Changed::ManifestPut | Changed::TagRenew | Changed::LateBlob => {}
        }
    }
    assert_eq!(removed.into_values().collect::<Vec<_>>(), [1000, 1000, 1000, 1]);
}

#[test]
fn a_collection_leaves_to_the_next_entry_what_would_make_it_too_large() {
    let mut memory = Memory::default();
    memory.one(command(r#"rules - {"missing_content":[{"repositories":"r","mode":"all"}],"history_ms":10000,"collect_untagged":[{"repositories":"r","after_ms":10000}]}"#));
    for (name, tags) in [("a", "-"), ("b", "-"), ("c", "-"), ("d", "v1"), ("e", "v2"), ("f", "v3")] {
        let Command::PutManifest(mut put) = command(&format!("put r {name} {tags} -")) else { panic!("a manifest") };
        put.blobs = (0..5000).map(|number| digest(&format!("{name} {number}"))).collect();
        assert_eq!(done(&memory.one(Command::PutManifest(put))), Outcome::Done);
    }
    for name in ["d", "e", "f"] {
        memory.one(command(&format!("delete-manifest r {name}")));
    }
    memory.waited_ms = 20_000;
    for (line, counts) in [("collect-untagged r a,b,c", [2, 1]), ("collect 100", [2, 1])] {
        for (count, more) in counts.into_iter().zip([true, false]) {
            let Outcome::Collected(collected) = done(&memory.one(command(line))) else { panic!("a collection") };
            assert_eq!((collected.untagged + collected.manifests, collected.more), (count, more), "{line}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn history_does_not_outgrow_its_time_under_large_transactions() {
    let mut memory = Memory::default();
    memory.one(command(r#"rules - {"history_ms":10000}"#));
    memory.one(command("put r one - -"));
    memory.one(command("put r two - -"));
    let rows = |memory: &Memory| {
        let count = |space: Keyspace| memory.scan(&[space.prefix()], None, usize::MAX).expect("in memory").len();
        (count(Keyspace::Change), count(Keyspace::History))
    };
    let mut play = |count: u32| {
        for number in 0..count {
            // Each takes a second.
            memory.one(moves("t", 0..500, if number % 2 == 0 { "one" } else { "two" }));
        }
        rows(&memory)
    };
    let before = play(60);
    let after = play(200);
    assert!(after.0 <= before.0 * 11 / 10 && after.1 <= before.1 * 11 / 10, "{before:?} → {after:?}");
}

#[test]
fn changes_keep_their_order_when_older_ones_of_their_block_expire() {
    let mut memory = Memory::default();
    memory.one(command(r#"rules - {"history_ms":1000}"#));
    while memory.index < 16 {
        memory.one(command("put r one - -"));
    }
    memory.one(moves("a", 0..200, "one"));
    memory.waited_ms += 60_000;
    memory.one(moves("b", 0..200, "one"));
    memory.one(moves("c", 0..1, "one"));
    let rows = memory.scan(&[Keyspace::Change.prefix()], None, usize::MAX).expect("in memory");
    let revisions: Vec<u64> = rows
        .iter()
        .flat_map(|(_, row)| envelopes(row).collect::<Vec<_>>())
        .map(|envelope| wire::decode::<(Place, Change)>(Kind::Row, envelope.expect("whole")).expect("sound").0.revision)
        .collect();
    assert!(revisions.is_sorted(), "{revisions:?}");
    assert_eq!(revisions.iter().filter(|revision| **revision == 18).count(), 200);
}

#[test]
fn a_request_that_comes_again_is_answered_and_not_applied_again() {
    let mut memory = Memory::default();
    let link = |id: u128, base_index| Proposal {
        request_id: Uuid::from_u128(id),
        base_index,
        time_ms: 5,
        actor: String::new(),
        command: command("link a/b blob body"),
    };
    let first = memory.apply(&[link(1, 0)]);
    memory.one(command("unlink a/b blob"));
    let again = memory.apply(&[link(1, 0), link(1, 0)]);
    assert_eq!(again, [first[0].clone(), first[0].clone()]);
    assert_eq!(memory.row::<LinkRecord>(&keys::link(&"a/b".parse().expect("a name"), &digest("blob"))), None);
}

#[test]
fn a_request_twice_in_one_chunk_is_applied_once() {
    let mut memory = Memory::default();
    let put = Proposal {
        request_id: Uuid::from_u128(7),
        base_index: 0,
        time_ms: 5,
        actor: String::new(),
        command: command("put r manifest a -"),
    };
    let answers = memory.apply(&[put.clone(), put]);
    assert_eq!(answers[0], answers[1]);
    assert_eq!(answers[0].revision, 1);
}

#[test]
fn a_refused_request_may_be_tried_again_under_its_id() {
    let mut memory = Memory::default();
    let mut link = Proposal {
        request_id: Uuid::from_u128(7),
        base_index: 0,
        time_ms: 5,
        actor: String::new(),
        command: command("link r blob file:8,9"),
    };
    assert_eq!(memory.apply(std::slice::from_ref(&link))[0].result, Err(Refusal::HoldersGone));
    link.command = command("link r blob file:1,9,2");
    assert_eq!(memory.apply(&[link])[0].result, Ok(Outcome::Done));
}

#[test]
fn from_level_5_on_a_late_copy_of_a_refused_request_has_no_effect() {
    for (level, is_deleted) in [(4, true), (5, false)] {
        let mut memory = Memory::default();
        memory.one(command(&format!("level {level}")));
        memory.one(command("put app one v1 -"));
        let request_id = Uuid::from_u128(7);
        let actor = String::new();
        let delete = [Proposal { request_id, base_index: 0, time_ms: 5, actor, command: command("delete-tag app v2") }];
        assert_eq!(memory.apply(&delete)[0].result, Err(Refusal::TagUnknown));
        memory.one(command("put app two v2 -"));
        assert_eq!(memory.apply(&delete)[0].result.is_ok(), is_deleted, "level {level}");
    }
}

#[test]
fn requests_below_the_floor_are_refused_and_forgotten() {
    let mut memory = Memory { index: super::requests::WINDOW - 10, ..Memory::default() };
    let old = Proposal {
        request_id: Uuid::from_u128(1),
        base_index: 3,
        time_ms: 5,
        actor: String::new(),
        command: command("link r blob body"),
    };
    assert!(memory.apply(std::slice::from_ref(&old))[0].result.is_ok());
    for _ in 0..200 {
        memory.one(command("delete-tag r none"));
    }
    assert_eq!(memory.apply(std::slice::from_ref(&old))[0].result, Err(Refusal::RequestExpired));
    let kept = memory.rows.keys().find(|key| key[0] == b'q').expect("requests");
    assert!(
        REQUESTS.end_of(kept).expect("a row") > memory.index - super::requests::WINDOW - 64,
        "the first is forgotten"
    );
}

#[test]
fn the_clock_of_state_never_goes_back() {
    let mut memory = Memory::default();
    let put = |id: u128, time_ms, name: &str| Proposal {
        request_id: Uuid::from_u128(id),
        base_index: 0,
        time_ms,
        actor: "x".into(),
        command: command(&format!("put r {name} t -")),
    };
    memory.apply(&[put(1, 5000, "one")]);
    memory.apply(&[put(2, 4000, "two")]);
    let tag: TagRecord =
        memory.row(&keys::tag(&"r".parse().expect("a name"), &"t".parse().expect("a tag"))).expect("a tag");
    assert_eq!((tag.time_ms, tag.revision, tag.actor.as_str()), (5000, 2, "x"));
}

#[test]
fn pushing_a_tag_again_changes_its_time_from_level_3_on() {
    let mut memory = Memory::default();
    let key = keys::tag(&"r".parse().expect("a name"), &"t".parse().expect("a tag"));
    let mut after = |minutes: u64, line: &str| {
        memory.waited_ms = minutes * 60_000;
        memory.one(command(line));
        let tag: TagRecord = memory.row(&key).expect("a tag");
        (tag.time_ms / 60_000, tag.revision)
    };
    assert_eq!(after(0, "put r image t -"), (0, 1));
    assert_eq!(after(5, "put r image t -"), (0, 1));
    after(5, "level 3");
    assert_eq!(after(7, "put r image t -"), (7, 1));
}

#[test]
fn bodies_are_split_into_rows_that_sled_keeps_in_its_pages() {
    for size in [0, 1, keys::ROW_PART, INLINE_BODY_MAX as usize] {
        let mut memory = Memory::default();
        let bytes = Bytes::from(vec![7u8; size]);
        let digest = Digest::of(Algorithm::Sha512, &bytes);
        memory.one(Command::LinkBlob {
            repository: "r".parse().expect("a name"),
            digest,
            size: size as u64,
            body: Body::Inline(bytes.clone()),
        });
        assert!(memory.rows.values().all(|value| value.len() <= keys::ROW_PART));
        let key = keys::blob(&digest);
        let whole =
            super::long_rows::join(&key, memory.rows[&key].clone(), |part| memory.get(part)).expect("all parts");
        let record: BlobRecord = wire::decode(Kind::Row, &whole).expect("a sound row");
        assert_eq!(record.body, Some(bytes));
        memory.waited_ms = Rules::default().history_ms();
        memory.one(command("collect 100"));
        assert!(
            memory.rows.keys().all(|key| matches!(key[0], b'q' | b'm' | b'e' | b'g')),
            "collected with all its parts"
        );
    }
}

#[test]
fn a_manifest_record_keeps_what_was_parsed() {
    let mut memory = Memory::default();
    memory.one(command("link r layer body"));
    memory.one(command("put r image v1 layer"));
    let record: ManifestRecord =
        memory.row(&keys::manifest(&"r".parse().expect("a name"), &digest("image"))).expect("a manifest");
    assert_eq!((record.blobs, record.inline, record.revision), (vec![digest("layer")], true, 2));
    let blob: BlobRecord = memory.row(&keys::blob(&digest("image"))).expect("a blob");
    assert_eq!(
        blob,
        BlobRecord {
            size: 5,
            body: Some("image".into()),
            file: false,
            links: 0,
            manifests: 1,
            ..BlobRecord::default()
        }
    );
}

#[test]
fn a_manifest_that_names_thousands_of_digests_fits_into_rows_and_leaves_none_behind() {
    let mut memory = Memory::default();
    let empty = memory.one(command("put r child - -"));
    assert!(empty.result.is_ok());
    let repository: crate::RepositoryName = "r".parse().expect("a name");
    let Command::PutManifest(mut put) = command("put r index v1 -") else { panic!("a manifest") };
    for number in 0..10_000 {
        let layer = digest(&format!("layer {number}"));
        memory.one(Command::LinkBlob { repository: repository.clone(), digest: layer, size: 1, body: body("x") });
        put.blobs.push(layer);
    }
    let before: BTreeSet<_> = memory.rows.keys().filter(|key| key[0] != b'q').cloned().collect();
    assert!(memory.one(Command::PutManifest(put.clone())).result.is_ok());
    assert!(memory.rows.values().all(|value| value.len() <= keys::ROW_PART), "sled keeps no longer value in its pages");
    let key = keys::manifest(&repository, &put.digest);
    let head = memory.rows[&key].clone();
    let whole = super::long_rows::join(&key, head, |part| memory.get(part)).expect("all parts");
    let record: ManifestRecord = wire::decode(Kind::Row, &whole).expect("a sound row");
    assert_eq!(record.blobs, put.blobs);
    // Put again and deleted: the parts are deleted with the head.
    assert!(memory.one(Command::PutManifest(put.clone())).result.is_ok());
    assert!(memory.one(Command::DeleteManifest { repository, digest: put.digest }).result.is_ok());
    let after: BTreeSet<_> = memory.rows.keys().filter(|key| key[0] != b'q').cloned().collect();
    let left: Vec<_> = after.difference(&before).map(|key| key[0]).collect();
    let may_stay = |space: &u8| matches!(space, b'a' | b'b' | b'h' | b'c' | b'd' | b'p' | b'g');
    assert!(left.iter().all(may_stay), "only what history holds for its time: {left:?}");
    // First forgotten by history, then unused for long enough.
    for _ in 0..2 {
        memory.waited_ms += Rules::default().history_ms();
        while matches!(done(&memory.one(command("collect 100000"))), Outcome::Collected(collected) if collected.more) {}
    }
    let after: BTreeSet<_> = memory.rows.keys().filter(|key| key[0] != b'q').cloned().collect();
    assert!(
        !after.iter().any(|key| matches!(key[0], b'a' | b'd' | b'p' | b'g' | b'l' | b'u')),
        "nothing is left of it"
    );
}

#[test]
fn changes_are_forgotten_after_their_time_but_not_what_a_tag_is() {
    let day = 24 * 60 * 60 * 1000;
    let mut memory = Memory::default();
    let at = |memory: &mut Memory, days: u64, line: &str| {
        let index = memory.index;
        let proposal = Proposal {
            request_id: Uuid::from_u128(u128::from(index)),
            base_index: index,
            time_ms: days * day,
            actor: String::new(),
            command: command(line),
        };
        memory.apply(&[proposal]).remove(0)
    };
    for (days, line) in [(0, "put r one a,b,gone -"), (0, "put r two a -"), (1, "delete-tag r gone")] {
        assert!(at(&mut memory, days, line).result.is_ok());
    }
    // Changes are only forgotten together with the whole block that they share.
    while memory.index < CHANGES.span {
        at(&mut memory, 1, "delete-tag r none");
    }
    let later = at(&mut memory, 20, "put r one a -").revision;
    // Requests are only forgotten at certain indexes.
    for number in 0..64 {
        at(&mut memory, 20, &format!("put r m{number} x -"));
    }
    let versions = |memory: &Memory, tag: &str| -> Vec<u64> {
        let prefix = keys::history(&"r".parse().expect("a name"), &tag.parse().expect("a tag"));
        let rows = memory.scan(&prefix, None, usize::MAX).expect("in memory");
        rows.iter().map(|(key, _)| keys::revision_of_version(key).expect("a version")).collect()
    };
    assert_eq!(versions(&memory, "a"), [later, 2], "what it is, and what it was at the oldest revision that is kept");
    assert_eq!(versions(&memory, "b"), [1], "a tag that never moved");
    assert_eq!(versions(&memory, "gone"), [] as [u64; 0]);
    let rows = memory.scan(&CHANGES.rows(), None, usize::MAX).expect("in memory");
    let (oldest, _): (Place, Change) =
        wire::decode(Kind::Row, envelopes(&rows[0].1).next().expect("a change").expect("whole")).expect("sound");
    assert_eq!(oldest.revision, later);
    assert_eq!(memory.row::<u64>(&keys::history_floor()), Some(3));
}

#[test]
fn a_referrer_is_listed_as_long_as_it_is_there() {
    let mut memory = Memory::default();
    assert!(memory.one(command("put r sbom - - - - image")).result.is_ok());
    let key = keys::referrer(&"r".parse().expect("a name"), &digest("image"), &digest("sbom"));
    assert_eq!(memory.row::<Referrer>(&key).map(|referrer| referrer.size), Some(4));
    assert!(memory.one(command("delete-manifest r sbom")).result.is_ok());
    assert_eq!(memory.row::<Referrer>(&key), None);
}

#[test]
fn the_rows_do_not_depend_on_where_chunks_begin() {
    let start = super::requests::WINDOW - 100;
    let proposals: Vec<_> = (0..2000u64)
        .map(|number| Proposal {
            request_id: Uuid::from_u128(number.into()),
            // Many requests with the same base index, as from a node that lagged slightly.
            base_index: if number < 1500 { 3 } else { start + number - 1 },
            time_ms: number,
            actor: String::new(),
            command: command(&format!("put r manifest{} t{} -", number % 40, number % 7)),
        })
        .collect();
    let rows = |chunk: usize| {
        let mut memory = Memory { index: start, ..Memory::default() };
        let answers: Vec<_> = proposals.chunks(chunk).flat_map(|chunk| memory.apply(chunk)).collect();
        assert_eq!(Requests::load(&memory).expect("sound rows"), memory.requests, "as after a restart");
        (answers, memory.rows)
    };
    let one = rows(1);
    let many = rows(256);
    assert_eq!(one.0, many.0);
    assert!(one.1 == many.1, "{} and {} rows", one.1.len(), many.1.len());
}

/// A future release that supports level 2, at which zones are written in capitals.
fn next_release(state: &mut State<'_>, proposal: &Proposal) -> Result<Answer, StorageError> {
    match &proposal.command {
        Command::PlaceNode { node, zone } if state.level()? > 1 => {
            let command = Command::PlaceNode { node: *node, zone: zone.to_uppercase() };
            apply(state, &Proposal { command, ..proposal.clone() })
        }
        _ => apply(state, proposal),
    }
}

#[test]
fn nodes_that_change_the_release_at_different_places_of_the_log_have_the_same_state() {
    let place = |zone: &str| Command::PlaceNode { node: 1, zone: zone.into() };
    // The level is raised twice, as if by two leaders, and is never lowered.
    let raise = |level| Command::RaiseLevel { level };
    let commands = [place("a"), place("b"), raise(2), place("c"), raise(1), raise(2), place("d")];
    let log: Vec<Proposal> = (1..)
        .zip(commands)
        .map(|(number, command)| Proposal {
            request_id: Uuid::from_u128(number),
            base_index: 0,
            time_ms: 1000,
            actor: String::new(),
            command,
        })
        .collect();
    let stopped_after = |entries: usize| {
        let mut memory = Memory::default();
        memory.apply(&log[..entries]);
        memory.apply_by(next_release, &log[entries..]);
        memory
    };
    let expected = stopped_after(0);
    assert_eq!(ClusterLayout::load(&expected).expect("a sound row").seat(1).zone, "D");
    // This release stops before it stores the third entry, because of a check in `StateStore`.
    for entries in 1..3 {
        assert!(stopped_after(entries).rows == expected.rows, "a node that stopped after {entries} entries differs");
    }
    let mut before = Memory::default();
    before.apply_by(next_release, &log[..2]);
    assert_eq!(
        ClusterLayout::load(&before).expect("a sound row").seat(1).zone,
        "b",
        "the release alone changes nothing"
    );
}
