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

fn copy(from: &ChangeStore, to: &ChangeStore) {
    let held = to.accept(from.offer(&HeldChanges::new()).unwrap()).unwrap();
    to.accept(from.offer(&held).unwrap()).unwrap();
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
    let wanted = AuditFilter { only_changes: true, who: Some(who.to_owned()), ..AuditFilter::default() };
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
