//! Problems with the room for this node's blobs and state.

use bytesize::ByteSize;
use flotilla_raft::StateSpace;

use crate::node::Node;
use crate::process::problems::{Problem, ProblemKind, disk_errors};
use crate::registry::maintenance::{SharedDisk, StorageSize};

/// A disk is nearly full below this multiple of `min_free`. The alert uses the same number.
const NEARLY_FULL: u64 = 4;

/// Storage is nearly full when blobs use more than this percentage of their room.
const STORAGE_NEARLY_FULL: u64 = 90;

const DELETE: &str = "delete images: `flotilla repository list --sort size` shows the largest, and \
    `flotilla repository delete --erase NAME` keeps no history of one, even if it is deleted already";

/// The problems of this node's disk. Does blocking I/O.
pub(super) fn of_storage(node: &Node) -> Vec<Problem> {
    let name = &node.config.name;
    let store = node.blobs.disk();
    let size = node.maintenance.storage_size();
    let enlarge = if node.config.storage_limit.is_some() {
        "Raise `storage_limit`"
    } else {
        "Enlarge the volumes (docs/install/operate.md)"
    };
    let mut found = Vec::from_iter(storage(name, size, store.used_bytes(), store.is_at_limit(), enlarge));
    found.extend(disk_errors::recent().map(|error| {
        let remedy = "Check the disk, and that the node's user owns everything in `data_dir`";
        Problem::new(ProblemKind::DiskFailing, name, format!("a disk error made a request fail: {error}"), remedy)
    }));
    // If the disk does not say, the task that holds its reserve fails.
    let Ok(free) = store.free_bytes() else { return found };
    found.extend(disk(name, ByteSize(free), ByteSize(store.used_bytes()), node.config.min_free));
    if let (Some(_), Some(disk)) = (size.volume, size.shared_disk) {
        found.extend(shared_disk(name, disk, free));
    }
    if let Ok(space) = node.consensus.state_space() {
        found.extend(oversized_state(name, &space, node.config.min_free));
    }
    found
}

/// `used` is the size of the blobs.
fn disk(name: &str, free: ByteSize, used: ByteSize, min_free: ByteSize) -> Option<Problem> {
    let remedy = if free + used < min_free {
        "Lower `min_free`, or enlarge the disk. Deleting images would not free enough".to_owned()
    } else {
        format!("Enlarge the disk, or {DELETE}")
    };
    if free < min_free {
        let message =
            format!("pushes are refused, because the disk is too full: {free} are free, and `min_free` is {min_free}");
        return Some(Problem::new(ProblemKind::DiskFull, name, message, remedy).degrading());
    }
    let message = format!("only {free} of disk space are free; below {min_free}, pushes will be refused");
    (free.0 / NEARLY_FULL < min_free.0).then(|| Problem::new(ProblemKind::DiskNearlyFull, name, message, remedy))
}

fn storage(name: &str, size: StorageSize, used: u64, is_at_limit: bool, enlarge: &str) -> Option<Problem> {
    let room = size.limit.or(size.volume)?;
    let usage = format!("blobs use {} of {}", ByteSize(used), ByteSize(room));
    let remedy = format!("{enlarge}, or {DELETE}");
    if is_at_limit {
        let message = format!("pushes that do not fit are refused: {usage}");
        return Some(Problem::new(ProblemKind::StorageFull, name, message, remedy).degrading());
    }
    let message = match size.limit {
        Some(_) => format!("{usage}; beyond that, pushes will be refused"),
        None => format!("{usage}, the size of the volume. The node does not enforce it unless `storage_limit` is set"),
    };
    (used > room / 100 * STORAGE_NEARLY_FULL)
        .then(|| Problem::new(ProblemKind::StorageNearlyFull, name, message, remedy))
}

fn shared_disk(name: &str, disk: SharedDisk, free: u64) -> Option<Problem> {
    (free < disk.free_min()).then(|| {
        let message = format!(
            "the volume shares a disk of which only {} of {} are free. If it fills up further, Kubernetes may evict pods",
            ByteSize(free),
            ByteSize(disk.capacity)
        );
        Problem::new(ProblemKind::SharedDiskLow, name, message, format!("Free space on the machine, or {DELETE}"))
    })
}

fn oversized_state(name: &str, space: &StateSpace, min_free: ByteSize) -> Option<Problem> {
    if !space.is_worth_a_restart() {
        return None;
    }
    let mut message = format!(
        "the state uses {} of disk space for {} of data; rewriting it would free about {}",
        ByteSize(space.disk_bytes),
        ByteSize(space.rows_bytes),
        ByteSize(space.wasted_bytes())
    );
    let missing_bytes = space.missing_bytes(min_free.as_u64());
    let remedy = if missing_bytes > 0 {
        format!(
            "There is too little room for a copy of the state. Free {} more, or lower `min_free` by as much, and then \
             restart this node",
            ByteSize(missing_bytes)
        )
    } else if let Some(failure) = &space.rewrite_failure {
        message = format!("{message}, but that failed at the last start: {failure}");
        "A restart only helps once the cause is fixed. In a cluster, you can also rebuild this node (docs/recovery.md)"
            .to_owned()
    } else {
        "Restart this node: it rewrites its state when it starts. Restart only one node at a time".to_owned()
    };
    Some(Problem::new(ProblemKind::StateOversized, name, message, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleting_images_is_only_advised_if_it_can_help() {
        let remedy = |used| disk("n1", ByteSize::gib(1), ByteSize::gib(used), ByteSize::gib(5)).unwrap().remedy;
        assert!(remedy(10).contains("delete images") && remedy(3).starts_with("Lower `min_free`"));
    }

    #[test]
    fn a_restart_is_only_advised_if_it_would_free_much_space() {
        let problem = |space: &StateSpace| oversized_state("n1", space, ByteSize::mib(512));
        let space =
            StateSpace { disk_bytes: 456 << 20, rows_bytes: 10 << 20, free_bytes: 1 << 30, rewrite_failure: None };
        let advice = problem(&space).unwrap();
        assert!(advice.remedy.starts_with("Restart this node") && !advice.degrades, "{advice:?}");
        assert_eq!(problem(&StateSpace { disk_bytes: 100 << 20, ..space.clone() }), None);

        let full = problem(&StateSpace { free_bytes: 520 << 20, ..space.clone() }).unwrap();
        assert!(full.remedy.contains(&format!("Free {} more", ByteSize::mib(26))), "{full:?}");

        let failed = problem(&StateSpace { rewrite_failure: Some("too slow".to_owned()), ..space }).unwrap();
        assert!(failed.message.ends_with("too slow") && failed.remedy.contains("rebuild"), "{failed:?}");
    }

    #[test]
    fn a_shared_disk_is_reported_before_the_kubelet_evicts_pods() {
        let is_low = |capacity: u64, free: u64, is_of_kubelet| {
            let disk = SharedDisk::of(20 << 30, capacity << 30, is_of_kubelet);
            disk.and_then(|disk| shared_disk("n1", disk, free << 30)).is_some()
        };
        assert!(is_low(100, 14, false) && !is_low(100, 16, true));
        assert!(!is_low(20, 2, false), "a disk of its own");
        assert!(is_low(20, 2, true), "a small machine");
    }
}
