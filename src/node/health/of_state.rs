//! Problems in the replicated state, which all nodes see alike.

use bytesize::ByteSize;
use flotilla_raft::rules::Quota;
use flotilla_raft::{Actor, BLOCKS_MAX, DOCUMENTS_MAX, DocumentName, DocumentRoom, OWNED_MAX, WholeState as _, level};
use flotilla_storage::StorageError;

use super::EXPIRES_SOON;
use super::of_accounts::reused_secrets;
use super::of_restore::of_restore;
use super::of_time::of_time;
use crate::documents::footprint;
use crate::node::Node;
use crate::node::cluster::surplus;
use crate::node::scanning::enforcement;
use crate::process::problems::{Problem, ProblemKind};
use crate::values::timestamp::{expiry, now};

/// The most exceptions of one policy that are reported.
const EXCEPTIONS_MAX: usize = 10;

/// The problems of the state. Does blocking I/O.
pub(super) fn of_state(node: &Node) -> Result<Vec<Problem>, StorageError> {
    let mut found = quotas(node)?;
    let restore = node.consensus.registry().restore()?;
    found.extend(of_restore(&restore, node.consensus.now_ms(), node.config.kubernetes_release.as_deref()));
    let is_isolated = restore.is_rehearsal || restore.is_locked();
    if !is_isolated {
        found.extend(node.hooks.problems()?);
    }
    found.extend(node.maintenance.reporters().problems()?);
    if !is_isolated {
        found.extend(node.second_sites.problems()?);
    }
    found.extend(node.declared.problems());
    found.extend(node.maintenance.running_images_unknown()?);
    found.extend(of_time(&node.consensus)?);
    found.extend(surplus::problem(&node.consensus));
    found.extend(ending_exceptions(node)?);
    found.extend(outdated_roots(node)?);
    found.extend(enforcement::without_port(node)?);
    for (robot, ends) in
        node.guard.access().robot_expiries().into_iter().filter(|(_, ends)| *ends < now() + EXPIRES_SOON)
    {
        let name = Actor::parse(&robot).robot().unwrap_or_default();
        let message = format!("the last token of {robot} {}", expiry(ends));
        let remedy = format!("Get a new one with `flotilla robot token {name}`, or run `flotilla delete robot/{name}`");
        found.push(Problem::new(ProblemKind::RobotExpiring, &robot, message, remedy));
    }
    found.extend(reused_secrets(node)?);
    for (name, flaw) in node.documents.flaws(node.consensus.registry())? {
        let remedy = format!("Correct what `flotilla get {name}` prints, and apply it again");
        found.push(Problem::new(ProblemKind::DocumentIneffective, &name, format!("{name}: {flaw}"), remedy));
    }
    let footprints = node.documents.footprints(node.consensus.registry())?;
    found.extend(document_limits(&Vec::from_iter(footprints.keys().cloned())));
    for (what, limit) in footprint::nearly_full(&footprints, node.consensus.level()) {
        let message = format!("the {what} take most of their {limit} of memory; beyond that, they cannot grow");
        found.push(Problem::new(ProblemKind::DocumentsNearlyFull, what, message, "Delete or shorten the largest ones"));
    }
    if let Some(reason) = node.consensus.upgrade_waits_for() {
        let remedy = "Once all nodes run the new release, `flotilla cluster upgrade` completes it. After that, no node can be downgraded";
        found.push(Problem::new(ProblemKind::UpgradeWaiting, "", format!("an upgrade is under way: {reason}"), remedy));
        if node.needs_webhook_key_by_hand() {
            let message = "once the upgrade is complete, tags are only pinned if the admission webhooks were registered with this release. Otherwise, pods that need a signature or a scan are denied";
            let remedy = "Unless you have done so, register them again with `flotilla policy webhooks`";
            found.push(Problem::new(ProblemKind::UpgradeWaiting, "webhooks", message, remedy));
        }
    }
    Ok(found)
}

fn ending_exceptions(node: &Node) -> Result<Vec<Problem>, StorageError> {
    let now_ms = node.consensus.now_ms();
    let mut found = Vec::new();
    let soon_ms = now_ms + EXPIRES_SOON.as_secs() * 1000;
    for policy in node.documents.policies_at(node.consensus.registry(), node.consensus.applied_index())? {
        for (rule, exception) in policy.exceptions().filter(|(_, it)| it.has_ended(soon_ms)).take(EXCEPTIONS_MAX) {
            let name = policy.name_of(rule, exception);
            let verb = if exception.has_ended(now_ms) { "has ended" } else { "ends soon" };
            let remedy =
                "Extend its `until`, or remove it. `flotilla running` shows the images that it still applies to";
            found.push(Problem::new(
                ProblemKind::ExceptionEnding,
                &name,
                format!("an exception {verb}: {name}"),
                remedy,
            ));
        }
    }
    Ok(found)
}

fn outdated_roots(node: &Node) -> Result<Vec<Problem>, StorageError> {
    let signers = node.documents.signers(node.consensus.registry())?;
    let outdated = signers.iter().filter_map(|signer| {
        let reason = signer.identity()?.root.why_outdated(now() + EXPIRES_SOON)?;
        let message = format!("the root of the signer {} looks out of date: {reason}", signer.name);
        let remedy =
            "Put the current trusted_root.json into the signer's `root`. Otherwise, new signatures may not count";
        Some(Problem::new(ProblemKind::RootOutdated, &signer.name, message, remedy))
    });
    Ok(outdated.collect())
}

/// The limits of which these documents use more than 90 %.
fn document_limits(names: &[DocumentName]) -> Vec<Problem> {
    let delete = "Delete documents that are no longer needed: `flotilla get` lists them";
    let unblock = "Lift blocks that are no longer needed with `flotilla unblock`";
    let mut found = Vec::new();
    for (room, subject, limit, remedy) in [
        (DocumentRoom::General, "documents", DOCUMENTS_MAX, delete),
        (DocumentRoom::Blocks, "blocks", BLOCKS_MAX, unblock),
        (DocumentRoom::Delegable, "robots and documents of teams", OWNED_MAX, delete),
    ] {
        let count = names.iter().filter(|name| DocumentRoom::of(name, level::FLOOR) == Some(room)).count();
        if count > limit - limit / 10 {
            let message = format!("there are {count} {subject}; beyond {limit}, new ones are refused");
            found.push(Problem::new(ProblemKind::DocumentsNearlyFull, subject, message, remedy));
        }
    }
    found
}

/// One problem for each quota that is nearly full.
pub(crate) fn quotas(node: &Node) -> Result<Vec<Problem>, StorageError> {
    let mut found = Vec::new();
    for quota in node.consensus.rules().all_quotas() {
        let below = if quota.folder().is_some() { "/any" } else { "" };
        let Ok(covered) = format!("{}{below}", quota.path()).parse() else { continue };
        let content = node.consensus.registry().quota_content(quota)?;
        let used = content.used_bytes(quota.bytes);
        // A cache is meant to be full: it evicts images by itself.
        if used > quota.bytes - quota.bytes / 10 && node.fetcher.check_push(&covered).is_ok() {
            let message = format!(
                "{} uses {} of its quota of {}",
                Quota::in_words(&quota.repositories),
                ByteSize(used),
                ByteSize(quota.bytes)
            );
            let deletion = if content.set_aside_bytes < quota.bytes {
                "Delete images"
            } else {
                "Its allowance for deleted images is full, so deleting makes no room until they expire. Erase a repository"
            };
            let remedy = format!(
                "See `flotilla repository space {}`. {deletion}, or raise the limit in the document that `flotilla get \
                 retention` prints",
                quota.path()
            );
            found.push(Problem::new(ProblemKind::QuotaNearlyFull, &quota.repositories, message, remedy));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_count_apart_from_other_documents() {
        let subjects = |others, blocks| -> Vec<String> {
            let names = |name: &str, count| vec![name.parse::<DocumentName>().unwrap(); count];
            let names = [names("user/a", others), names("block/a", blocks)].concat();
            document_limits(&names).into_iter().map(|problem| problem.subject).collect()
        };
        assert!(subjects(900, 900).is_empty());
        assert_eq!(subjects(901, 900), ["documents"]);
        assert_eq!(subjects(900, 901), ["blocks"]);
    }
}
