//! Gaps in the time of the state, and the way back from a date in the future.

use flotilla_storage::Keyspace;

use super::memory::Memory;
use super::scenario::{command, digest};
use crate::answer::{Collected, Outcome};
use crate::clock::{ClockAction, ClockGap, ClockHistory, GAP_MIN_MS, GAP_PAUSE_MS};
use crate::command::{Command, FollowAction, FollowCommand};
use crate::records::{TagPush, TagRecord};
use crate::second_site::{FollowScope, Mirrored, PrimaryPosition};
use crate::state_machine::journal::CHANGES;
use crate::state_machine::keys;

const MINUTE: u64 = 60_000;
const DAY: u64 = GAP_MIN_MS;

/// A time whose highest bytes can be recognized in any row, for 49 days.
const FUTURE: u64 = 0x0a7b_7c7d_0000_0000;

/// The time at which the tests begin, and the jump from there to [`FUTURE`].
const START: u64 = 100 * DAY;
const JUMP: u64 = FUTURE - START;

fn play(memory: &mut Memory, lines: &str) {
    for line in lines.split("; ") {
        memory.one(command(line)).result.expect(line);
    }
}

fn started() -> Memory {
    let mut memory = Memory { waited_ms: START, ..Memory::default() };
    play(&mut memory, "level 9");
    memory
}

fn gaps(memory: &Memory) -> Vec<ClockGap> {
    memory.row::<ClockHistory>(&keys::clock()).unwrap_or_default().gaps().to_vec()
}

fn change(memory: &mut Memory, action: ClockAction) -> Outcome {
    memory.one(Command::ChangeClock(action)).result.expect("never refused")
}

/// Resets the clock, and returns how many entries that took.
fn reset(memory: &mut Memory) -> usize {
    let mut outcome = change(memory, ClockAction::Reset);
    let mut entries = 1;
    while outcome == Outcome::Unfinished {
        outcome = change(memory, ClockAction::Resume);
        entries += 1;
    }
    entries
}

fn collect(memory: &mut Memory) -> Collected {
    match memory.one(command("collect 1000")).result {
        Ok(Outcome::Collected(collected)) => collected,
        other => panic!("{other:?}"),
    }
}

/// The keys of the rows that have a time near [`FUTURE`], except for those that are meant to keep it.
fn rows_in_the_future(memory: &Memory) -> Vec<String> {
    let has_future =
        |bytes: &[u8]| bytes.windows(4).any(|part| matches!(part, [0x0a, 0x7b, 0x7c, 0x7d] | [0x7d, 0x7c, 0x7b, 0x0a]));
    let mut found = Vec::new();
    for (key, value) in &memory.rows {
        let keeps_it = key.starts_with(&CHANGES.rows()) || *key == keys::clock() || *key == keys::eras();
        if !keeps_it && (has_future(key) || has_future(value)) {
            found.push(key.escape_ascii().to_string());
        }
    }
    found
}

fn tags_by_age(memory: &Memory, names: &[&'static str]) -> Vec<&'static str> {
    let mut names = names.to_vec();
    names.sort_by_key(|name| {
        let record: TagRecord = memory.row(&keys::tag(&"app".parse().unwrap(), &name.parse().unwrap())).expect("a tag");
        (record.time_ms, record.pushed_revision())
    });
    names
}

#[test]
fn a_gap_of_more_than_a_day_is_recorded_from_level_9_on() {
    for (level, waited_ms, is_recorded) in [(8, 3 * DAY, false), (9, DAY - MINUTE, false), (9, DAY, true)] {
        let mut memory = Memory::default();
        play(&mut memory, &format!("level {level}"));
        let from_ms = memory.time_ms;
        memory.waited_ms += waited_ms;
        play(&mut memory, "link app a x; link app b x");
        let gap = ClockGap { from_ms, until_ms: from_ms + waited_ms + 1000 };
        assert_eq!(gaps(&memory), if is_recorded { vec![gap] } else { vec![] }, "{level} {waited_ms}");
    }
}

#[test]
fn history_is_not_forgotten_in_the_hour_after_a_gap() {
    let mut memory = started();
    play(&mut memory, "link app a x; put app one v1 a; put app two v1 a");
    let has_history_after = |memory: &mut Memory, waited_ms| {
        memory.waited_ms += waited_ms;
        for _ in 0..130 {
            play(memory, "touch app a");
        }
        memory.rows.keys().any(|key| key.starts_with(&CHANGES.rows()))
    };
    assert!(has_history_after(&mut memory, 40 * DAY));
    assert!(!has_history_after(&mut memory, GAP_PAUSE_MS));
}

#[test]
fn a_clock_in_the_future_makes_nothing_due_once_the_nodes_know_better() {
    let mut memory = started();
    play(&mut memory, "link app a x; link app unused x; put app one v1 a; delete-manifest app one");
    memory.waited_ms += 365 * DAY;
    play(&mut memory, "link app b x");
    memory.waited_ms -= 365 * DAY;
    assert_eq!(collect(&mut memory), Collected::default());
}

#[test]
fn a_reset_leaves_no_time_in_the_future() {
    let mut memory = started();
    memory.waited_ms += JUMP;
    play(
        &mut memory,
        r#"rules - {"collect_untagged":[{"repositories":"**","after_ms":5000}]}; space {"retained":[],"quotas":[]}; surplus 3"#,
    );
    play(&mut memory, "link app a x; link app unused x; link app gone x; unlink app gone; document cluster/eu - x");
    play(&mut memory, &format!("put app one v1 a; pull app one {FUTURE}; put app two v1 a; put app three v3 a"));
    play(&mut memory, &format!("pull app three {FUTURE}; delete-manifest app three"));
    for image in ["one", "two"] {
        play(&mut memory, &format!("link old a x; put old {image} {image} a"));
        while memory.one(command("shelve old")).result == Ok(Outcome::Unfinished) {}
    }
    let spaces = std::collections::BTreeSet::from_iter(rows_in_the_future(&memory).iter().map(|key| key.as_bytes()[0]));
    assert_eq!(String::from_utf8_lossy(&Vec::from_iter(spaces)), "Pbdfghlmnort", "the test covers these keyspaces");

    memory.waited_ms -= JUMP;
    assert_eq!(reset(&mut memory), 1);
    assert_eq!(rows_in_the_future(&memory), [""; 0]);
    assert_eq!(gaps(&memory), []);
    assert!(memory.time_ms < 101 * DAY);
}

#[test]
fn after_a_reset_everything_is_kept_for_its_whole_time_and_then_collected() {
    let mut memory = started();
    play(&mut memory, r#"rules - {"history_ms":600000,"garbage_grace_ms":300000}"#);
    memory.waited_ms += 365 * DAY;
    play(&mut memory, "link app a x; link app unused x; put app one v1 a; delete-manifest app one");
    memory.waited_ms -= 365 * DAY;
    reset(&mut memory);

    let mut collected_after = |minutes| {
        memory.waited_ms += minutes * MINUTE;
        let collected = collect(&mut memory);
        (collected.manifests, collected.links)
    };
    assert_eq!([4, 2, 3, 2, 6].map(&mut collected_after), [(0, 0), (0, 1), (0, 0), (1, 0), (0, 1)]);
    collected_after(6);
    assert!(!memory.rows.contains_key(&keys::blob(&digest("a"))));
    assert!(!memory.rows.keys().any(|key| key[0] == Keyspace::Garbage.prefix()));
}

#[test]
fn tags_keep_their_order_although_one_was_pushed_again_and_the_clocks_jumped_twice() {
    let mut memory = started();
    play(&mut memory, "put app one before -");
    memory.waited_ms += 365 * DAY;
    play(&mut memory, "put app one first -");
    memory.waited_ms += 365 * DAY;
    play(&mut memory, "put app one again -; put app one second -; put app one a-third -");
    memory.waited_ms += 5 * MINUTE;
    play(&mut memory, "put app one again -");
    memory.waited_ms -= 2 * 365 * DAY;
    reset(&mut memory);
    play(&mut memory, "put app one after -");
    let order = ["before", "first", "second", "a-third", "again", "after"];
    assert_eq!(tags_by_age(&memory, &["after", "again", "a-third", "second", "first", "before"]), order);
}

#[test]
fn a_tag_that_is_pushed_again_while_the_clock_stands_still_is_the_newest() {
    let mut memory = started();
    play(&mut memory, "put app one stable -");
    memory.waited_ms += 365 * DAY;
    play(&mut memory, "put app one first -");
    memory.waited_ms -= 365 * DAY;
    play(&mut memory, "put app one second -; put app one stable -; put app one third -; put app one second -");
    reset(&mut memory);
    let order = ["first", "stable", "third", "second"];
    assert_eq!(tags_by_age(&memory, &["second", "third", "stable", "first"]), order);
}

#[test]
fn a_large_state_is_corrected_in_steps_while_the_clock_stands_still() {
    let mut memory = started();
    memory.waited_ms += JUMP;
    for number in 0..700 {
        play(&mut memory, &format!("put app image{number} t{number} -"));
    }
    memory.waited_ms -= JUMP;
    assert_eq!(change(&mut memory, ClockAction::Reset), Outcome::Unfinished);
    let reset_ms = memory.time_ms;
    play(&mut memory, "put app new new -; delete-manifest app image699");
    assert!(reset(&mut memory) > 1);
    assert_eq!(memory.time_ms, reset_ms);
    assert_eq!(rows_in_the_future(&memory), [""; 0]);
    assert_eq!(tags_by_age(&memory, &["new", "t698", "t0"]), ["t0", "t698", "new"]);

    assert_eq!(change(&mut memory, ClockAction::Resume), Outcome::Done);
    assert!(memory.time_ms > reset_ms);
}

#[test]
fn a_gap_that_a_reset_has_overtaken_is_not_recorded() {
    let mut memory = started();
    let past = ClockGap { from_ms: DAY, until_ms: 5 * DAY };
    change(&mut memory, ClockAction::RecordGaps(vec![past, ClockGap { from_ms: 99 * DAY, until_ms: 500 * DAY }]));
    assert_eq!(gaps(&memory), [past]);
}

/// A site that follows another one, with one manifest.
struct Replica {
    memory: Memory,
    since: u64,
    advanced: u64,
}

impl Replica {
    fn new() -> Self {
        let mut memory = started();
        play(&mut memory, "put app one - -; document follow/a - text");
        let document = memory.index;
        let mut follower = Self { memory, since: 0, advanced: 0 };
        let scope = FollowScope(vec!["**".into()]);
        follower.since = follower.act(FollowAction::Declare { document, scope, leads: false });
        follower
    }

    fn act(&mut self, action: FollowAction) -> u64 {
        let command = FollowCommand { name: "follow/a".parse().unwrap(), since: self.since, action };
        let answer = self.memory.one(Command::Follow(Box::new(command)));
        answer.result.expect("accepted");
        answer.revision
    }

    fn copy(&mut self, tag: &str, time_ms: u64, revision: u64) {
        let push = TagPush { time_ms, revision, actor: String::new() };
        let changes = vec![("app".parse().unwrap(), Mirrored::Tag(tag.parse().unwrap(), Some((digest("one"), push))))];
        let position = Some(PrimaryPosition::default());
        self.advanced = self.act(FollowAction::Advance { base: self.advanced, changes, postpones: false, position });
    }
}

#[test]
fn copies_from_the_future_stay_older_than_the_pushes_after_a_take_over() {
    let mut follower = Replica::new();
    follower.copy("second", FUTURE + 5, 9001);
    follower.copy("first", FUTURE, 9000);
    follower.act(FollowAction::Lead);
    play(&mut follower.memory, "put app one own -");
    reset(&mut follower.memory);
    assert_eq!(rows_in_the_future(&follower.memory), [""; 0]);
    assert_eq!(tags_by_age(&follower.memory, &["own", "second", "first"]), ["first", "second", "own"]);
}

#[test]
fn a_follower_corrects_its_rows_when_its_source_dates_a_tag_back() {
    let mut follower = Replica::new();
    follower.copy("v1", FUTURE, 9000);
    follower.copy("v1", FUTURE + MINUTE, 9000);
    assert!(!follower.memory.rows.contains_key(&keys::redating()));
    follower.copy("v1", follower.memory.time_ms, 9000);
    assert_ne!(rows_in_the_future(&follower.memory), [""; 0]);
    let later_ms = follower.memory.time_ms + 5000;
    follower.copy("v2", later_ms, 9001);
    assert_eq!(change(&mut follower.memory, ClockAction::Resume), Outcome::Done);
    let later: Option<TagRecord> = follower.memory.row(&keys::tag(&"app".parse().unwrap(), &"v2".parse().unwrap()));
    assert_eq!(later.map(|record| record.time_ms), Some(later_ms), "it arrived while the clock stood still");
    assert_eq!(rows_in_the_future(&follower.memory), [""; 0]);
}
