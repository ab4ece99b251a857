//! The counts of pulls.

use flotilla_storage::Keyspace;
use uuid::Uuid;

use super::memory::Memory;
use super::scenario::{command, digest};
use crate::clock::ClockAction;
use crate::command::Command;
use crate::names::RepositoryName;
use crate::pull_counts::{DAY_MS, DailyPulls, ManifestRequests, PullCounts, PullReport, RequestedManifest};
use crate::second_site::ReplicasAction;
use crate::state_machine::keys;

const START_MS: u64 = 100 * DAY_MS;

fn app() -> RepositoryName {
    "app".parse().unwrap()
}

fn play(memory: &mut Memory, lines: &str) {
    for line in lines.split("; ") {
        memory.one(command(line)).result.expect(line);
    }
}

/// A repository with the images `one` and `index`. The index has the platforms `amd` and `arm`.
fn started() -> Memory {
    let mut memory = Memory { waited_ms: START_MS, ..Memory::default() };
    play(&mut memory, "level 9; put app one v1 -; put app amd - -; put app arm - -; put app index v2 - amd,arm");
    memory
}

fn request(memory: &mut Memory, name: &str, heads: u32, gets: u32) {
    let requests = ManifestRequests { gets, heads };
    let manifests = vec![RequestedManifest { repository: app(), digest: digest(name), requests }];
    // A time in the future counts as the present.
    memory.one(Command::CountPulls(PullReport::Node { time_ms: u64::MAX, manifests })).result.expect("never refused");
}

fn report(memory: &mut Memory, cluster: u128, time_ms: u64, pulls: u32) {
    let totals = vec![DailyPulls { repository: app(), digest: digest("one"), time_ms, pulls }];
    let report = PullReport::Replica { cluster: Uuid::from_u128(cluster), totals };
    memory.one(Command::CountPulls(report)).result.expect("never refused");
}

fn counts(memory: &Memory, name: &str) -> PullCounts {
    memory.row(&keys::pull_counts(&app(), &digest(name))).unwrap_or_default()
}

fn pulls(memory: &Memory, name: &str) -> u64 {
    counts(memory, name).total(memory.time_ms)
}

fn pulls_of_repository(memory: &Memory) -> u64 {
    memory.row::<PullCounts>(&keys::repository_pull_counts(&app())).unwrap_or_default().total(memory.time_ms)
}

fn rows(memory: &Memory) -> usize {
    memory.rows.keys().filter(|key| key[0] == Keyspace::PullCount.prefix()).count()
}

#[test]
fn counting_begins_with_level_9() {
    let mut memory = Memory::default();
    play(&mut memory, "level 8");
    assert_eq!(memory.row::<u64>(&keys::pulls_counted()), None);
    play(&mut memory, "level 9; put app one v1 -");
    request(&mut memory, "one", 1, 1);
    assert_eq!(memory.row::<u64>(&keys::pulls_counted()), Some(2000));
}

#[test]
fn the_requests_of_one_pull_count_once_whichever_nodes_report_them() {
    let mut memory = started();
    request(&mut memory, "arm", 0, 1);
    request(&mut memory, "index", 0, 1);
    request(&mut memory, "index", 1, 0);
    assert_eq!([pulls(&memory, "index"), pulls(&memory, "arm"), pulls_of_repository(&memory)], [1, 1, 1]);

    request(&mut memory, "index", 2, 0);
    request(&mut memory, "one", 0, 4);
    request(&mut memory, "amd", 1, 1);
    request(&mut memory, "absent", 9, 9);
    assert_eq!([pulls(&memory, "index"), pulls(&memory, "one"), pulls_of_repository(&memory)], [3, 4, 8]);
    assert_eq!(pulls(&memory, "absent"), 0);
    assert_eq!(memory.row::<u64>(&keys::pulled(&app(), &digest("one"))), None, "retention has its own rows");
}

#[test]
fn days_age_out_and_a_row_stops_growing() {
    let mut memory = started();
    let mut sizes = Vec::new();
    for _ in 0..40 {
        memory.waited_ms += DAY_MS;
        request(&mut memory, "one", 0, 2);
        sizes.push(memory.rows[&keys::pull_counts(&app(), &digest("one"))].len());
    }
    assert_eq!([pulls(&memory, "one"), pulls_of_repository(&memory)], [60, 60]);
    assert_eq!(sizes[29], sizes[39]);

    let counts = counts(&memory, "one");
    assert_eq!([29, 30].map(|days| counts.total(memory.time_ms + days * DAY_MS)), [2, 0]);
    assert_eq!(counts.last_ms(), Some(memory.time_ms));
}

#[test]
fn a_follower_only_adds_the_increase_of_its_totals() {
    let mut memory = started();
    request(&mut memory, "one", 1, 1);
    let yesterday_ms = START_MS - 1;
    for (cluster, time_ms, total, expected) in [
        (1, START_MS - 40 * DAY_MS, 50, 1),
        (1, START_MS + DAY_MS, 50, 1),
        (1, yesterday_ms, 2, 3),
        (1, START_MS, 3, 6),
        (1, START_MS, 3, 6),
        (1, yesterday_ms, 2, 6),
        (1, START_MS, 5, 8),
        (2, START_MS, 5, 13),
    ] {
        report(&mut memory, cluster, time_ms, total);
        assert_eq!([pulls(&memory, "one"), pulls_of_repository(&memory)], [expected; 2], "{cluster} {time_ms} {total}");
    }

    let passed_on = |source| {
        let totals = counts(&memory, "one").totals_for(Uuid::from_u128(source), 0);
        Vec::from_iter(totals.into_iter().map(|(time_ms, pulls)| (time_ms / DAY_MS, pulls)))
    };
    assert_eq!(passed_on(3), [(99, 2), (100, 11)]);
    assert_eq!(passed_on(1), [(100, 1)], "the sites have swapped roles");
}

#[test]
fn the_largest_row_needs_no_parts() {
    let mut memory = started();
    // While the clock of the state is ahead, nodes with the right time still report the right day.
    for day in (0..200).rev() {
        let requests = ManifestRequests { gets: 1, heads: 1 };
        let manifests = vec![RequestedManifest { repository: app(), digest: digest("one"), requests }];
        let time_ms = day * DAY_MS / 2;
        memory.one(Command::CountPulls(PullReport::Node { time_ms, manifests })).result.expect("never refused");
    }
    let key = keys::pull_counts(&app(), &digest("one"));
    let days_bytes = memory.rows[&key].len();
    let mut memory = started();
    for cluster in 1..200 {
        report(&mut memory, cluster, START_MS, 1);
    }
    assert_eq!(pulls(&memory, "one"), 100);
    assert!(days_bytes + memory.rows[&key].len() < keys::ROW_PART);
}

#[test]
fn counts_return_with_an_undo_and_are_deleted_with_the_history() {
    let mut memory = started();
    request(&mut memory, "one", 0, 3);
    request(&mut memory, "index", 0, 1);
    play(&mut memory, "delete-manifest app one; revive app one");
    assert_eq!(pulls(&memory, "one"), 3);

    play(&mut memory, "delete-manifest app one");
    memory.waited_ms += 8 * DAY_MS;
    play(&mut memory, "collect 100");
    // The hour after a gap has to pass.
    memory.waited_ms += DAY_MS / 2;
    play(&mut memory, "collect 100; collect 100");
    assert_eq!([pulls(&memory, "one"), pulls_of_repository(&memory)], [0, 4]);

    play(&mut memory, "shelve app; resume app");
    assert_eq!(rows(&memory), 2);
    while memory.one(command("delete-repository app")).result.is_ok() {}
    assert_eq!(rows(&memory), 0);
}

#[test]
fn a_reset_of_the_clock_moves_pulls_to_the_present() {
    let mut memory = Memory { waited_ms: START_MS + 365 * DAY_MS, ..Memory::default() };
    play(&mut memory, "level 9; put app one v1 -");
    request(&mut memory, "one", 0, 3);
    memory.waited_ms = START_MS;
    memory.one(Command::ChangeClock(ClockAction::Reset)).result.expect("never refused");

    let now_ms = memory.time_ms;
    assert_eq!(now_ms / DAY_MS, 100);
    assert_eq!(memory.row::<u64>(&keys::pulls_counted()), Some(now_ms));
    let counts = counts(&memory, "one");
    assert_eq!((counts.last_ms(), counts.total(now_ms), counts.total(now_ms + 30 * DAY_MS)), (Some(now_ms), 3, 0));
}

#[test]
fn a_follower_is_unsure_until_it_says_otherwise_or_is_forgotten() {
    let unsure = |is_unsure| ReplicasAction::SetUnsure { key: "b".into(), is_unsure };
    let mut memory = started();
    for (action, expected) in [
        (unsure(true), true),
        (unsure(false), false),
        (unsure(true), true),
        (ReplicasAction::Forget("b".into()), false),
    ] {
        memory.one(Command::ChangeReplicas(Box::new(action))).result.expect("never refused");
        assert_eq!(memory.rows.contains_key(&keys::replica_unsure("b")), expected);
    }
}
