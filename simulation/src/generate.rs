//! Makes a plan from a seed.
//!
//! Each seed only uses some kinds of faults. If all of them were active in every run, the cluster would never be
//! healthy for long enough to get to its slower decisions.

use flotilla_raft::level::FLOOR;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

use crate::plan::{Fault, KINDS, Kind, NEWEST, NODES_MAX, Plan, Target};
use crate::random::generator;

/// The plan of a seed.
pub(crate) fn plan(seed: u64) -> Plan {
    let random = &mut generator(seed, 0);
    let longest_ms = pick(random, &[18_000, 18_000, 50_000]);
    let mut plan = Plan {
        seed,
        nodes: pick(random, &[3, 3, 3, 3, 3, 4, 4, 5, 5, 7]),
        max_voters: pick(random, &[3, 5, 5, 7]),
        level: u64::from(pick(random, &[NEWEST, FLOOR])),
        upgrade_after: pick(random, &[0, 5000]),
        snapshot_every: pick(random, &[10, 40, 20_000]),
        keep: pick(random, &[1, 20]),
        heal_at: random.random_range(8000..longest_ms),
        faults: Vec::new(),
    };
    let share = pick(random, &[0.15, 0.3, 0.6]);
    // Bursts take long to run, so there is at most one.
    let all = KINDS.iter().map(|(kind, ..)| *kind).filter(|kind| *kind != Kind::Burst && !kind.is_sickness());
    let mut kinds: Vec<Kind> = all.filter(|_| random.random_bool(share)).collect();
    kinds.extend([Kind::Kill, pick(random, &[Kind::Join, Kind::Remove, Kind::LoseDisk])]);
    // Few seeds would get as far as a twin that is accepted.
    kinds.extend(pick(random, &[None, None, Some(Kind::Twin), Some(Kind::Readdress)]));
    // Some seeds disturb the founding of the cluster.
    let mut at_ms = pick(random, &[0, 2000, 2000, 2000]);
    let pause_ms = pick(random, &[1000, 2500, 5000]);
    if random.random_bool(0.5) {
        plan.faults.push(fault(random, &plan, 1500, Kind::Burst));
    }
    while at_ms < plan.heal_at {
        let kind = pick(random, &kinds);
        let fault = fault(random, &plan, at_ms, kind);
        plan.faults.push(fault);
        plan.faults.extend(sequel(random, fault));
        // Faults that follow each other closely hit the cluster in the middle of a decision.
        let limit_ms = pick(random, &[50, pause_ms, pause_ms, 2 * pause_ms]);
        at_ms += random.random_range(0..limit_ms);
    }
    if plan.level < NEWEST.into() {
        roll_out(random, &mut plan);
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
    plan
}

/// What often goes with a fault, and would rarely meet it by chance.
fn sequel(random: &mut SmallRng, fault: Fault) -> Option<Fault> {
    let sequel = match fault.kind {
        Kind::Readdress => {
            let at_ms = fault.at_ms + fault.for_ms + random.random_range(500..3000);
            Fault { at_ms, kind: Kind::Confirm, target: Target::Node(1), for_ms: 0, amount: 0 }
        }
        // The original is away, so that its copy looks like a node that has moved.
        Kind::Twin => {
            let kind = pick(random, &[Kind::Isolate, Kind::Freeze, Kind::Kill, Kind::Mute]);
            Fault { kind, for_ms: random.random_range(1000..9000), ..fault }
        }
        _ => return None,
    };
    random.random_bool(0.6).then_some(sequel)
}

/// Adds a rolling upgrade, which may leave some nodes out.
fn roll_out(random: &mut SmallRng, plan: &mut Plan) {
    let mut at_ms = random.random_range(1000..plan.heal_at / 2);
    for node in 1..=plan.nodes as usize {
        let target = Target::Node(node);
        if random.random_bool(0.85) {
            plan.faults.push(Fault { at_ms, kind: Kind::Release, target, for_ms: 100, amount: NEWEST.into() });
        }
        at_ms += random.random_range(200..2000);
    }
    plan.faults.push(Fault { at_ms, kind: Kind::Upgrade, target: Target::Leader, for_ms: 0, amount: 0 });
}

fn fault(random: &mut SmallRng, plan: &Plan, at_ms: u64, kind: Kind) -> Fault {
    let nodes = NODES_MAX.min(plan.nodes as usize + 1);
    let node = Target::Node(random.random_range(1..=nodes));
    let target = match kind {
        Kind::Lose | Kind::Delay | Kind::Repeat => pick(random, &[Target::All, Target::Leader, node]),
        Kind::Kill | Kind::Crash | Kind::Move | Kind::Readdress => {
            pick(random, &[Target::All, Target::Leader, Target::Leader, node, node, node])
        }
        Kind::Join | Kind::Upgrade | Kind::Burst => Target::Leader,
        Kind::Confirm => node,
        _ => pick(random, &[Target::Leader, node, node]),
    };
    let for_ms = match kind {
        Kind::Join | Kind::Drain | Kind::Remove | Kind::ForceRemove | Kind::Twin | Kind::Upgrade | Kind::Burst => 0,
        Kind::Confirm => 0,
        Kind::OldDisk => random.random_range(4000..10_000),
        _ => {
            let limit_ms = pick(random, &[300, 2000, 4000, 12_000]);
            random.random_range(1..limit_ms)
        }
    };
    let amount = match kind {
        Kind::Kill => random.random_range(0..30),
        Kind::SlowDisk => pick(random, &[30, 300, 1500]),
        Kind::Split | Kind::Cut | Kind::Reject => random.random_range(1..=nodes as i64),
        Kind::Lose | Kind::Repeat => pick(random, &[3, 15, 40]),
        Kind::Burst => 300,
        Kind::Move => pick(random, &[2000, 30_000]),
        Kind::Readdress => random.random_range(0..4),
        Kind::Delay => pick(random, &[50, 400, 3000]),
        Kind::Jump => pick(random, &[-3600, -4, 4, 3600, 400 * 86_400]),
        Kind::Drift => pick(random, &[-30, -5, 5, 40]),
        Kind::Join | Kind::Release => pick(random, &[plan.level as i64, NEWEST.into()]),
        _ => 0,
    };
    Fault { at_ms, kind, target, for_ms, amount }
}

fn pick<T: Copy>(random: &mut SmallRng, choices: &[T]) -> T {
    *choices.choose(random).expect("no list of choices is empty")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn plans_use_every_kind_of_fault_and_survive_their_text_form() {
        let plans: Vec<Plan> = (0..50).map(plan).collect();
        plans.iter().for_each(|plan| assert_eq!(&plan.to_string().parse::<Plan>().unwrap(), plan));
        let kinds: BTreeSet<Kind> = plans.iter().flat_map(|plan| &plan.faults).map(|fault| fault.kind).collect();
        assert_eq!(kinds.len(), KINDS.iter().filter(|(kind, ..)| !kind.is_sickness()).count());
    }
}
