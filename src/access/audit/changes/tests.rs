use std::fs;
use std::path::Path;

use super::*;
use crate::access::audit::{AuditFilter, ClusterCoverage};
use crate::access::fairness::Pool;
use crate::values::timestamp::rfc3339;

fn start(dir: &Path, node: &str) -> ChangeStore {
    let store = ChangeStore::open(&dir.join(node), node, 100_000, Gaps::default());
    store.begin(false).unwrap();
    store
}

fn add(store: &ChangeStore, who: &str, count: usize) {
    let record = AuditRecord { time: rfc3339(now_ms()).into(), who: who.into(), ..AuditRecord::default() };
    store.add(&vec![record; count]).unwrap();
}

/// Returns the bytes that were exchanged.
fn copy(from: &ChangeStore, to: &ChangeStore) -> usize {
    copy_without(from, to, "")
}

/// The receiver does not know the field `unknown` of offers.
fn copy_without(from: &ChangeStore, to: &ChangeStore, unknown: &str) -> usize {
    let mut held = HeldChanges::new();
    let mut bytes = 0;
    for _ in 0..5 {
        let offer = from.offer(&held).unwrap();
        let mut sent = serde_json::to_value(&offer).unwrap();
        bytes += sent.to_string().len();
        sent.as_object_mut().unwrap().remove(unknown);
        held = to.accept(serde_json::from_value(sent).unwrap()).unwrap();
        bytes += serde_json::to_string(&held).unwrap().len();
        if offer.is_covered_by(&held) {
            return bytes;
        }
    }
    panic!("the exchange does not end");
}

impl ChangeReader for Vec<String> {
    fn wants(&self, _: u64, _: u64) -> bool {
        true
    }

    fn read(&mut self, json: &str) -> bool {
        serde_json::from_str::<AuditRecord<'_>>(json).map(|record| self.push(record.who.into())).is_ok()
    }
}

fn count(store: &ChangeStore, who: &str) -> usize {
    let mut accounts = Vec::<String>::new();
    store.read(&mut accounts).unwrap();
    accounts.iter().filter(|account| *account == who).count()
}

/// Why changes of an account may be missing.
fn causes(store: &ChangeStore, who: &str) -> Vec<GapCause> {
    store.set_through(now_ms()).unwrap();
    let coverage = ClusterCoverage { answers: vec![store.coverage().unwrap()], ..ClusterCoverage::default() };
    let wanted = AuditFilter {
        only_changes: true,
        who: Some(crate::access::audit::WantedAccount::new(who)),
        ..AuditFilter::default()
    };
    coverage.completeness(&wanted, now_ms()).gaps.iter().map(|gap| gap.cause).collect()
}

#[test]
fn changes_pass_from_node_to_node_once_and_only_a_crash_leaves_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second, third] = ["n1", "n2", "n3"].map(|node| start(dir.path(), node));
    add(&first, "user:ann", 60);
    copy(&first, &second);
    add(&first, "user:ann", 5);
    assert_eq!(causes(&second, "user:ann"), [GapCause::Crashed]);

    first.close().unwrap();
    copy(&first, &second);
    second.close().unwrap();
    copy(&second, &third);
    copy(&first, &third);
    assert_eq!(count(&third, "user:ann"), 65);
    assert_eq!(causes(&third, "user:ann"), []);
}

#[test]
fn ended_runs_are_only_listed_to_a_node_that_lacks_something_of_them() {
    let dir = tempfile::tempdir().unwrap();
    for _ in 0..30 {
        add(&start(dir.path(), "n1"), "user:ann", 2);
    }
    let [first, second] = ["n1", "n2"].map(|node| start(dir.path(), node));
    assert!(copy(&first, &second) > 5000);
    copy(&second, &first);
    add(&first, "user:ann", 1);
    for (from, to) in [(&first, &second), (&second, &first)] {
        assert!(copy(from, to) < 3000);
    }
    assert_eq!(count(&second, "user:ann"), 61);

    let mut files = second.files().unwrap();
    let of_ended_run = files.index.segments.iter().find(|segment| segment.last == 2).unwrap();
    fs::remove_file(of_ended_run.path(&second.dir)).unwrap();
    files.check();
    drop(files);
    assert_eq!(count(&second, "user:ann"), 59);
    copy(&first, &second);
    assert_eq!(count(&second, "user:ann"), 61);
}

#[test]
fn a_node_that_ignores_summaries_gets_all_runs_and_changes() {
    let dir = tempfile::tempdir().unwrap();
    add(&start(dir.path(), "n1"), "user:ann", 2);
    let [first, second] = ["n1", "n2"].map(|node| start(dir.path(), node));
    add(&first, "user:ann", 3);
    first.close().unwrap();
    copy_without(&first, &second, "summary");
    assert_eq!(count(&second, "user:ann"), 5);
    assert_eq!(causes(&second, "user:ann"), [GapCause::Crashed]);
}

#[test]
fn a_flood_only_displaces_its_own_changes_and_the_gap_is_copied() {
    let dir = tempfile::tempdir().unwrap();
    let store = start(dir.path(), "n1");
    for days_ago in (1..=70).rev() {
        let time = rfc3339(now_ms() - days_ago * 24 * 60 * 60 * 1000).into();
        store.add(&vec![AuditRecord { time, who: "user:ann".into(), ..AuditRecord::default() }; 4]).unwrap();
    }
    for _ in 0..10 {
        add(&store, "robot:loop", 200);
        add(&store, "user:bob", 1);
        store.prune(&Shortage::of(Pool::AuditLog)).unwrap();
    }
    // The flood has ended, and still gives way first.
    add(&store, "user:bob", 50);
    store.prune(&Shortage::of(Pool::AuditLog)).unwrap();
    assert!(store.files().unwrap().bytes() <= 100_000);
    store.close().unwrap();
    let other = start(dir.path(), "n2");
    copy(&store, &other);
    for store in [start(dir.path(), "n1"), other] {
        assert_eq!([count(&store, "user:ann"), count(&store, "user:bob")], [280, 60]);
        assert_eq!(causes(&store, "user:ann"), []);
        assert_eq!(causes(&store, "robot:loop"), [GapCause::Displaced]);
    }
}

#[test]
fn deleted_and_expired_files_leave_gaps() {
    let dir = tempfile::tempdir().unwrap();
    let store = start(dir.path(), "n1");
    add(&store, "user:ann", 60);
    store.close().unwrap();
    fs::remove_file(store.files().unwrap().index.segments[0].path(&store.dir)).unwrap();
    let store = start(dir.path(), "n1");
    assert_eq!(causes(&store, "user:ann"), [GapCause::Damaged]);

    store.expired_ms.store(now_ms(), Ordering::Relaxed);
    store.prune(&Shortage::of(Pool::AuditLog)).unwrap();
    assert_eq!(count(&store, "user:ann"), 0);
    assert_eq!(causes(&store, "user:ann"), [GapCause::Expired]);
}
