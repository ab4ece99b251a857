//! Problems in the replicated state, which all nodes see alike.

use bytesize::ByteSize;
use flotilla_storage::StorageError;

use super::EXPIRES_SOON;
use crate::node::Node;
use crate::problems::{Problem, ProblemKind};
use crate::timestamp::{expiry, now};

/// The problems of the state. Blocks.
pub(super) fn of_state(node: &Node) -> Result<Vec<Problem>, StorageError> {
    let mut found = quotas(node)?;
    for (robot, ends) in
        node.guard.access().robot_expiries().into_iter().filter(|(_, ends)| *ends < now() + EXPIRES_SOON)
    {
        let (name, message) =
            (robot.trim_start_matches("robot:"), format!("the last token of {robot} {}", expiry(ends)));
        let remedy = format!("Get a new one with `flotilla robot token {name}`, or run `flotilla delete robot/{name}`");
        found.push(Problem::new(ProblemKind::RobotExpiring, &robot, message, remedy));
    }
    for (name, flaw) in node.documents.flaws(node.consensus.registry())? {
        let remedy = format!("Correct what `flotilla get {name}` prints, and apply it again");
        found.push(Problem::new(ProblemKind::DocumentIneffective, &name, format!("{name}: {flaw}"), remedy));
    }
    found.extend(node.consensus.upgrade_waits_for().map(|reason| {
        let remedy =
            "Once all nodes run the new release, `flotilla cluster upgrade` completes it. After that, no node can be downgraded";
        Problem::new(ProblemKind::UpgradeWaiting, "", format!("an upgrade is under way: {reason}"), remedy)
    }));
    Ok(found)
}

fn quotas(node: &Node) -> Result<Vec<Problem>, StorageError> {
    let mut found = Vec::new();
    for quota in node.consensus.rules().all_quotas() {
        let Ok(covered) = quota.repositories.replace("**", "any").parse() else { continue };
        let used = node.consensus.registry().used_bytes(quota, &covered)?;
        // A cache is meant to be full: it evicts images by itself.
        if used > quota.bytes - quota.bytes / 10 && node.fetcher.check_push(&covered).is_ok() {
            let message =
                format!("{} uses {} of its quota of {}", quota.repositories, ByteSize(used), ByteSize(quota.bytes));
            let remedy = "Delete images, or raise the limit in the document that `flotilla get retention` prints";
            found.push(Problem::new(ProblemKind::QuotaNearlyFull, &quota.repositories, message, remedy));
        }
    }
    Ok(found)
}
