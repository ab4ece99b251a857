//! Runs each way in which one of three nodes can be half dead. `checkers/progress.rs` says what must hold meanwhile.

use anyhow::Result;

use crate::plan::{Fault, Kind, LINKS, NEWEST, Plan, Target, is_cut};
use crate::search;

/// When the fault begins, and how long it lasts.
const BEGINS_MS: u64 = 4000;
const LASTS_MS: u64 = 30_000;

/// Every set of lost or refused calls that leaves two nodes connected both ways, each fault of a disk on each node, and
/// faults of the leader that come and go.
pub(crate) fn plans(seed: u64) -> Vec<Plan> {
    let fault = |kind, target, amount| Fault { at_ms: BEGINS_MS, kind, target, for_ms: LASTS_MS, amount };
    let leaves_a_pair = |links: &i64| {
        [(1, 2), (1, 3), (2, 3)].into_iter().any(|(a, b)| !is_cut(*links, 1, a, b) && !is_cut(*links, 1, b, a))
    };
    let cuts = (1..1 << LINKS.len()).filter(leaves_a_pair);
    let mut faults = vec![fault(Kind::FlapCalls, Target::Leader, 0), fault(Kind::FlapDisk, Target::Leader, 0)];
    for links in cuts {
        faults.extend([fault(Kind::CutCalls, Target::Leader, links), fault(Kind::RejectCalls, Target::Leader, links)]);
    }
    for node in (1..=3).map(Target::Node) {
        faults.extend([fault(Kind::ThrottleDisk, node, 800), fault(Kind::HangDisk, node, 0)]);
    }
    let plan = |fault| Plan {
        seed,
        nodes: 3,
        max_voters: 5,
        level: NEWEST.into(),
        upgrade_after: 0,
        snapshot_every: 20_000,
        keep: 20,
        heal_at: BEGINS_MS + LASTS_MS,
        faults: vec![fault],
    };
    faults.into_iter().map(plan).collect()
}

/// Returns whether all plans pass.
pub(crate) fn run_all(seed: u64) -> Result<bool> {
    let plans = plans(seed);
    let mut passed = 0;
    for plan in &plans {
        match search::summary_of(plan)?.violation {
            Some(violation) => println!("BROKEN: {}: {}\n{plan}", violation.rule, violation.detail),
            None => passed += 1,
        }
    }
    println!("{passed} of {} faults keep all promises.", plans.len());
    Ok(passed == plans.len())
}
