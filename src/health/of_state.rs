//! Problems in the replicated state, which all nodes see alike.

use bytesize::ByteSize;
use flotilla_raft::{BLOCKS_MAX, DOCUMENTS_MAX, WholeState as _, level};
use flotilla_storage::StorageError;

use super::EXPIRES_SOON;
use crate::node::Node;
use crate::problems::{Problem, ProblemKind};
use crate::timestamp::{expiry, now};

/// The problems of the state. Blocks.
pub(super) fn of_state(node: &Node) -> Result<Vec<Problem>, StorageError> {
    let mut found = quotas(node)?;
    found.extend(node.hooks.problems()?);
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
    let names = node.documents.names(node.consensus.registry())?;
    let blocks = names.iter().filter(|name| name.kind() == "block").count();
    found.extend(document_limits(names.len() - blocks, blocks, node.consensus.level()));
    found.extend(node.consensus.upgrade_waits_for().map(|reason| {
        let remedy =
            "Once all nodes run the new release, `flotilla cluster upgrade` completes it. After that, no node can be downgraded";
        Problem::new(ProblemKind::UpgradeWaiting, "", format!("an upgrade is under way: {reason}"), remedy)
    }));
    Ok(found)
}

/// The limits of which more than 90 % are used. `others` is the number of documents that are not blocks.
fn document_limits(others: usize, blocks: usize, level: u32) -> Vec<Problem> {
    let check = |subject: &str, count: usize, limit: usize, remedy: &str| {
        let message = format!("there are {count} {subject}; beyond {limit}, new ones are refused");
        (count > limit - limit / 10).then(|| Problem::new(ProblemKind::DocumentsNearlyFull, subject, message, remedy))
    };
    let delete = "Delete users, robots or policies that are no longer needed: `flotilla get` lists them";
    if level < level::BLOCK_ROOM {
        let remedy =
            format!("{delete}. Until the upgrade is complete, this limit can also keep you from blocking an image");
        return Vec::from_iter(check("documents", others + blocks, DOCUMENTS_MAX, &remedy));
    }
    let unblock = "Lift blocks that are no longer needed with `flotilla unblock`";
    [check("documents", others, DOCUMENTS_MAX, delete), check("blocks", blocks, BLOCKS_MAX, unblock)]
        .into_iter()
        .flatten()
        .collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_count_apart_from_other_documents_once_they_have_room_of_their_own() {
        let subjects = |others, blocks, level| -> Vec<String> {
            document_limits(others, blocks, level).into_iter().map(|problem| problem.subject).collect()
        };
        assert_eq!(subjects(500, 401, level::BLOCK_ROOM - 1), ["documents"]);
        assert!(subjects(900, 900, level::BLOCK_ROOM).is_empty());
        assert_eq!(subjects(901, 901, level::BLOCK_ROOM), ["documents", "blocks"]);
    }
}
