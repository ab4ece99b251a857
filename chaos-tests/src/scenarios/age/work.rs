//! Checks that the nodes were busy: an idle node does not grow either.

use anyhow::{Result, ensure};

/// The log entries between two snapshots.
pub(super) const SNAPSHOT_ENTRIES: u64 = 1000;

/// From this log entry on, the state of a healthy node no longer grows. It forgets requests after 65,536 entries, and sled
/// takes a while longer to reuse their space.
const LEVEL_FROM_ENTRIES: u64 = 90_000;

/// What has happened since the load began.
#[derive(Clone, Copy, Debug)]
pub(super) struct WorkDone {
    /// Each has its own connection and login, and adds one file.
    pub(super) pushes: u64,
    /// By retention.
    pub(super) deleted_tags: u64,
    /// The events that the receiver of the hook got: one for each new tag, and one for each deleted tag.
    pub(super) deliveries: u64,
    pub(super) source: NodeWork,
    pub(super) follower: NodeWork,
}

/// What a node reports in its metrics.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeWork {
    pub(super) entries: u64,
    pub(super) snapshots: u64,
    pub(super) held_files: u64,
}

/// Prints what was done between the start and the end of the last third. An error if any kind of work fell short.
pub(super) fn check_last_third(before: &WorkDone, after: &WorkDone, planned_pushes: u64) -> Result<()> {
    // A busy machine may miss some rounds.
    let most = planned_pushes * 4 / 5;
    let pushes = after.pushes - before.pushes;
    println!("in the last third:");
    check_count("logins and pushes", pushes, most)?;
    check_count("tags deleted by retention", after.deleted_tags - before.deleted_tags, most)?;
    check_count("events delivered", after.deliveries - before.deliveries, 2 * most)?;

    let nodes = [("source", before.source, after.source), ("follower", before.follower, after.follower)];
    for (name, before, after) in nodes {
        let deleted_files = (before.held_files + pushes).saturating_sub(after.held_files);
        check_count(&format!("files deleted at the {name}"), deleted_files, planned_pushes / 2)?;
        // Half of what ten entries for each push lead to.
        let snapshots_min = 5 * planned_pushes / SNAPSHOT_ENTRIES;
        let snapshots = after.snapshots.saturating_sub(before.snapshots);
        check_count(&format!("snapshots built at the {name}"), snapshots, snapshots_min)?;
    }
    Ok(())
}

/// An error if the nodes may still grow for good reasons after this work.
pub(super) fn check_old_enough(work: &WorkDone) -> Result<()> {
    let entries = work.source.entries.min(work.follower.entries);
    ensure!(
        entries >= LEVEL_FROM_ENTRIES,
        "growth cannot be judged: a node had {entries} log entries before the last third, and needs {LEVEL_FROM_ENTRIES}"
    );
    Ok(())
}

fn check_count(what: &str, count: u64, expected: u64) -> Result<()> {
    println!("{count:8} {what}");
    ensure!(count >= expected, "too little work in the last third: {count} {what}, expected at least {expected}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_pushes(pushes: u64) -> WorkDone {
        let node = NodeWork { entries: 10 * pushes, snapshots: pushes / 100, held_files: 1000 };
        WorkDone { pushes, deleted_tags: pushes - 200, deliveries: 2 * pushes - 200, source: node, follower: node }
    }

    #[test]
    fn each_kind_of_work_must_continue_in_the_last_third() {
        let before = after_pushes(12_000);
        let after = after_pushes(17_500);
        check_last_third(&before, &after, 6000).unwrap();

        let without_snapshots = NodeWork { snapshots: before.source.snapshots, ..after.source };
        let without_deletions = NodeWork { held_files: 6500, ..after.follower };
        for (stalled, what) in [
            (after_pushes(15_000), "pushes"),
            (WorkDone { deleted_tags: before.deleted_tags, ..after }, "retention"),
            (WorkDone { deliveries: before.deliveries + 5500, ..after }, "events"),
            (WorkDone { source: without_snapshots, ..after }, "snapshots built at the source"),
            (WorkDone { follower: without_deletions, ..after }, "files deleted at the follower"),
        ] {
            let error = check_last_third(&before, &stalled, 6000).unwrap_err().to_string();
            assert!(error.contains(what), "{error}");
        }
    }

    #[test]
    fn a_young_node_is_not_judged() {
        let old = after_pushes(12_000);
        check_old_enough(&old).unwrap();
        assert!(check_old_enough(&WorkDone { follower: after_pushes(6000).follower, ..old }).is_err());
    }
}
