//! A quota counts each digest once, and treats condemned images like deleted ones. A name is as long as its content.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::{Digest, Keyspace};
use uuid::Uuid;

use super::memory::Memory;
use super::scenario::{command, digest};
use super::space::{is_full, quota};
use super::undo::{after, play};
use crate::answer::Outcome;
use crate::command::{Command, HistoryCopy, Proposal};
use crate::records::{BlobRecord, ManifestRecord, TagRecord};
use crate::rules::Quota;
use crate::state_machine::quotas::{QuotaContent, complete_count, content};
use crate::state_machine::{Reader, keys};

fn with_rule(pattern: &str, repositories: &str, bytes: u64) -> String {
    let retained = format!(r#"[{{"repositories":"{pattern}","history_ms":null}}]"#);
    quota(repositories, bytes).replace("[]", &retained)
}

/// Returns the number of entries that it took.
fn finish_counting(memory: &mut Memory) -> usize {
    (1..1000).find(|_| memory.one(Command::CountQuotas).result == Ok(Outcome::Done)).expect("the count ends")
}

fn counted(memory: &Memory, repositories: &str) -> QuotaContent {
    let quota = Quota { repositories: repositories.to_owned(), bytes: 0 };
    let count = complete_count(memory, &quota).unwrap().expect("a complete count");
    content(memory, &quota, Some(&count)).unwrap()
}

fn sizes(in_use_bytes: u64, set_aside_bytes: u64) -> QuotaContent {
    QuotaContent { in_use_bytes, set_aside_bytes }
}

#[test]
fn a_shared_layer_counts_once_after_the_upgrade() {
    let mut memory = after(&format!("level 10; {}", quota("t/**", 100)));
    for service in 0..10 {
        play(&mut memory, &format!("link t/s{service} base56789 x; put t/s{service} {service} v1 base56789"));
    }
    assert!(is_full(&mut memory, "mount t/more base56789 t/s0"));

    play(&mut memory, "level 11");
    assert!(is_full(&mut memory, "link t/more z x"), "a quota that is not counted yet errs towards refusing");
    assert!(finish_counting(&mut memory) > 3, "no entry counts everything");
    assert_eq!(counted(&memory, "t/**"), sizes(9 + 10, 0));

    play(&mut memory, &quota("t/**", 19));
    play(&mut memory, "mount t/more base56789 t/s0; put t/more 0 v1 base56789");
    assert!(is_full(&mut memory, "link t/more z x"));
}

#[test]
fn a_condemned_image_makes_room_until_it_gets_a_tag_or_loses_its_rule() {
    let mut memory = after(&format!("level 11; {}", with_rule("t/**", "t/**", 12)));
    play(&mut memory, "link t/a 123456789 x; put t/a p - 123456789");
    assert_eq!(counted(&memory, "t/**"), sizes(10, 0), "its index may be on the way");
    play(&mut memory, "put t/a i v1 - p");
    assert!(is_full(&mut memory, "link t/a abcdefghi x"));

    play(&mut memory, "delete-tag t/a v1");
    assert_eq!(counted(&memory, "t/**"), sizes(0, 11));
    play(&mut memory, "link t/a abcdefghi x; put t/a n v2 abcdefghi");
    assert!(is_full(&mut memory, "put t/a o v3 123456789"), "its layers need room again");

    play(&mut memory, "move t/a:v1=i");
    assert_eq!(counted(&memory, "t/**"), sizes(21, 0), "a rollback to an image that is still there always works");
    play(&mut memory, "delete-tag t/a v1");
    play(&mut memory, &quota("t/**", 12));
    finish_counting(&mut memory);
    assert_eq!(counted(&memory, "t/**"), sizes(21, 0));
}

#[test]
fn an_old_image_without_a_last_tag_is_condemned_when_its_quota_is_counted() {
    let mut memory = after("level 11; link t/a 123456789 x; put t/a m - 123456789");
    memory.waited_ms += crate::rules::PUSH_MS;
    play(&mut memory, "put t/a n - -");
    play(&mut memory, &with_rule("t/**", "t/**", 12));
    finish_counting(&mut memory);
    assert_eq!(counted(&memory, "t/**"), sizes(1, 10));
}

#[test]
fn a_copy_gets_the_past_of_its_original_but_keeps_later_pushes() {
    let mut memory = after("level 11; put old m b10 -; put old n b9,latest -; put old u gone -; delete-tag old gone");
    play(&mut memory, "pull old m 77; put new m - -; put new n - -; put new u - -; put new own latest -");
    let tags = ["b9", "b10", "latest", "absent"].map(|tag| tag.parse().unwrap()).to_vec();
    let manifests = ["m", "n", "u"].map(digest).to_vec();
    let [from, to] = ["old", "new"].map(|name| name.parse::<crate::RepositoryName>().unwrap());
    let copy = HistoryCopy { from: from.clone(), to: to.clone(), tags, manifests, pulled: Vec::new() };
    memory.one(Command::CopyHistory(Box::new(copy))).result.unwrap();

    let tag = |repository, tag: &str| memory.row::<TagRecord>(&keys::tag(repository, &tag.parse().unwrap())).unwrap();
    for name in ["b9", "b10"] {
        assert_eq!(tag(&to, name).push(), tag(&from, name).push());
    }
    assert_eq!(tag(&to, "latest").digest, digest("own"));
    let time_ms = |repository| memory.row::<ManifestRecord>(&keys::manifest(repository, &digest("u"))).unwrap().time_ms;
    assert_eq!(time_ms(&to), time_ms(&from));
    assert_eq!(memory.row(&keys::pulled(&to, &digest("m"))), Some(77_u64));
    assert_eq!(memory.row(&keys::last_tag(&to, &digest("u"))), Some("gone".to_owned()));
}

/// What a walk over the state finds for `a{,/**}`. Without a rule, every manifest is in use.
fn walked(memory: &Memory, has_rule: bool) -> QuotaContent {
    let quota = Quota::for_path("a", 0);
    let held = |space: Keyspace| {
        let rows = memory.scan(&[space.prefix()], None, usize::MAX).unwrap();
        let all = rows.into_iter().map(|(key, _)| keys::parse_held(&key).unwrap());
        Vec::from_iter(all.filter(|(repository, _)| quota.covers(repository)))
    };
    let has_rows = |prefix: Vec<u8>| !memory.scan(&prefix, None, 1).unwrap().is_empty();
    let mut named = BTreeSet::new();
    let mut needed = BTreeSet::new();
    let mut in_use = BTreeSet::<Digest>::new();
    for (repository, digest) in held(Keyspace::Manifest) {
        let record: ManifestRecord = memory.row(&keys::manifest(&repository, &digest)).unwrap();
        let is_condemned = has_rows(keys::condemned(&repository, &digest));
        let is_tagged = has_rows(keys::tags_of(&repository, &digest));
        let has_lost_tag = has_rows(keys::last_tag(&repository, &digest)) && !is_tagged;
        assert!(!is_condemned || (has_rule && !is_tagged));
        assert!(is_condemned || !has_rule || !has_lost_tag || has_rows(keys::listings(&repository, &digest)));
        named.extend(record.named().into_iter().map(|blob| (repository.clone(), blob)));
        if !is_condemned {
            assert!(record.children().iter().all(|child| !has_rows(keys::condemned(&repository, child))));
            in_use.insert(digest);
            needed.extend(record.named().into_iter().map(|blob| (repository.clone(), blob)));
        }
    }
    for (repository, digest) in held(Keyspace::Former) {
        let former: crate::FormerManifest = memory.row(&keys::former(&repository, &digest)).unwrap();
        named.extend(former.record.named().into_iter().map(|blob| (repository.clone(), blob)));
    }
    for link in held(Keyspace::Link) {
        let is_unfinished = !named.contains(&link) && !has_rows(keys::dormant(&link.0, &link.1));
        if needed.contains(&link) || is_unfinished {
            in_use.insert(link.1);
        }
    }

    let spaces = [Keyspace::Manifest, Keyspace::Link, Keyspace::Former, Keyspace::Shelf];
    let all = BTreeSet::from_iter(spaces.into_iter().flat_map(held).map(|(_, digest)| digest));
    let size = |digest: &Digest| memory.row::<BlobRecord>(&keys::blob(digest)).unwrap().size;
    sizes(in_use.iter().map(size).sum(), all.difference(&in_use).map(size).sum())
}

fn history(choices: Vec<(u8, usize, usize, usize)>) -> Vec<Command> {
    let places = ["a", "a/b", "a/c", "a-b"];
    let mut commands = vec![command("level 10"), command(r#"rules - {"history_ms":30000,"garbage_grace_ms":10000}"#)];
    for (what, place, name, other) in choices {
        let from = places[other];
        let place = places[place];
        let blob = ["x", "blob2", "blob003", "b4"][name];
        let line = match what {
            0..=2 => format!("link {place} {blob} {blob}"),
            3 => format!("mount {place} {blob} {from}"),
            4 => format!("unlink {place} {blob}"),
            5..=7 => format!("put {place} m{name} t{other} {blob}"),
            8 => format!("put {place} m{name} - {blob}"),
            9 | 10 => format!("put {place} index{name} t{other} - m{name}"),
            11 | 12 => format!("delete-tag {place} t{other}"),
            13 => format!("delete-manifest {place} {}{name}", ["m", "index"][other % 2]),
            14 => format!("{} {place}", ["shelve", "shelve", "resume", "delete-repository"][other]),
            15 => format!("revive {place} m{name}"),
            16 => format!("collect-untagged {place} index{name},m{name}"),
            17 => "collect 10".to_owned(),
            18 => "level 11".to_owned(),
            19 => with_rule("**", "a{,/**}", 1000),
            20 => quota(["a{,/**}", "a/**"][other % 2], 1000),
            _ => {
                commands.push(Command::CountQuotas);
                continue;
            }
        };
        commands.push(command(&line));
    }
    commands
}

proptest::proptest! {
    #[test]
    fn a_count_is_what_a_walk_finds_wherever_chunks_begin_and_leaves_nothing(
        choices in proptest::collection::vec((0..23_u8, 0..4_usize, 0..4_usize, 0..4_usize), 30..160),
        has_rule: bool,
    ) {
        let mut commands = history(choices);
        commands.push(command("level 11"));
        commands.push(command(&if has_rule { with_rule("**", "a{,/**}", 1000) } else { quota("a{,/**}", 1000) }));
        let proposal = |(index, command): (u64, Command)| Proposal {
            request_id: Uuid::from_u128(index.into()),
            base_index: 0,
            time_ms: 1000 * index,
            actor: String::new(),
            command,
        };
        let proposals = Vec::from_iter((1..).zip(commands).map(proposal));
        let [mut memory, in_chunks] = [1, 16].map(|length| {
            let mut memory = Memory::default();
            proposals.chunks(length).for_each(|chunk| drop(memory.apply(chunk)));
            memory
        });
        assert!(memory.rows == in_chunks.rows);

        finish_counting(&mut memory);
        assert_eq!(counted(&memory, "a{,/**}"), walked(&memory, has_rule));

        play(&mut memory, r#"space {"retained":[],"quotas":[]}"#);
        finish_counting(&mut memory);
        for place in ["a", "a/b", "a/c"] {
            while memory.one(command(&format!("delete-repository {place}"))).result == Ok(Outcome::Unfinished) {}
        }
        let spaces = [Keyspace::Quota, Keyspace::Condemned, Keyspace::CondemnedUse].map(Keyspace::prefix);
        let left = BTreeMap::from_iter(memory.rows.iter().filter(|(key, _)| spaces.contains(&key[0])));
        assert_eq!(Vec::from_iter(left.into_keys()), [&keys::last_count_number()]);
    }
}
