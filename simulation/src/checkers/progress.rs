//! What must hold while one of three nodes is sick.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{Violation, broken};
use crate::history::{Event, Events, Number, Reply};
use crate::plan::{Fault, Kind, Target, is_cut};

/// How soon after a cut the healthy nodes work again.
const WORKS_WITHIN_MS: u64 = 5000;

/// How soon a sick node has handed over, and has left the load balancer if it cannot serve.
const WITHDRAWS_WITHIN_MS: u64 = 15_000;

/// How long a request may take.
const ANSWERED_WITHIN_MS: u64 = 400;

/// A handover may need a second election.
const ELECTIONS_MAX: usize = 2;

pub(super) fn check(events: &Events) -> Result<(), Violation> {
    events.iter().try_for_each(|(_, event)| match event {
        Event::Fault(fault @ Fault { target: Target::Node(target), .. }) if fault.kind.is_sickness() => {
            during(events, *fault, *target)
        }
        _ => Ok(()),
    })
}

fn during(events: &Events, fault: Fault, target: usize) -> Result<(), Violation> {
    let end_ms = fault.at_ms + fault.for_ms - ANSWERED_WITHIN_MS;
    let late = fault.at_ms + WITHDRAWS_WITHIN_MS..end_ms;
    let is_network = matches!(fault.kind, Kind::CutCalls | Kind::RejectCalls);
    let flaps = matches!(fault.kind, Kind::FlapCalls | Kind::FlapDisk);
    let is_linked =
        |other: usize| !is_cut(fault.amount, target, target, other) && !is_cut(fault.amount, target, other, target);
    if is_network && (1..=3).any(|other| other != target && is_linked(other)) {
        let is_election = |(at_ms, event): &&(u64, Event)| *at_ms > fault.at_ms && matches!(event, Event::Leads { .. });
        if let Some((at_ms, election)) = events.iter().take_while(|(at_ms, _)| *at_ms < end_ms).find(is_election) {
            return broken(*at_ms, "a leader that a majority hears stays", election.to_string());
        }
    }
    let demanded = if is_network { fault.at_ms + WORKS_WITHIN_MS..end_ms } else { late.clone() };
    let works = |machine: &usize| {
        let replies = prompt_replies(events, *machine, &demanded);
        let is_served = |reply: &Reply| matches!(reply, Reply::Done { .. } | Reply::Refused { .. } | Reply::Found(_));
        replies.is_some_and(|replies| replies.iter().all(is_served))
            && readiness_changes(events, *machine, end_ms).is_empty()
    };
    let (working, sick): (Vec<usize>, Vec<usize>) = (1..=3).partition(works);
    if working.len() < 2 {
        return broken(end_ms, "two nodes keep working", format!("only the machines {working:?} did"));
    }

    // A node whose fault comes and goes may well serve its own clients.
    for machine in sick.into_iter().filter(|_| !flaps) {
        let is_apart = |other: &usize| {
            is_cut(fault.amount, target, machine, *other) && is_cut(fault.amount, target, *other, machine)
        };
        let must_stay = fault.kind == Kind::ThrottleDisk || (is_network && working.iter().all(is_apart));
        let changes = readiness_changes(events, machine, end_ms);
        let detail = format!("the readiness of n{machine} changed at {changes:?} ms");
        if must_stay && !changes.is_empty() {
            return broken(end_ms, "a node that is slow or alone stays ready", detail);
        }
        if !must_stay && !matches!(changes[..], [at_ms] if at_ms < late.start) {
            return broken(end_ms, "a node that cannot serve withdraws", detail);
        }
        if fault.kind != Kind::ThrottleDisk && prompt_replies(events, machine, &late).is_none() {
            return broken(end_ms, "a node that cannot serve says so at once", format!("clients of n{machine} waited"));
        }
    }

    let mut elections = 0;
    let mut leader = None;
    for (at_ms, event) in events.iter().filter(|(at_ms, _)| *at_ms < end_ms) {
        if let Event::Leads { node, .. } = event {
            leader = Some(node.machine());
            elections += usize::from(*at_ms > fault.at_ms);
            if elections > ELECTIONS_MAX || late.contains(at_ms) {
                return broken(*at_ms, "leadership settles", format!("{node} wins election {elections}"));
            }
        }
    }
    if !is_network && leader == Some(target) {
        return broken(end_ms, "a sick leader hands over", format!("n{target} still leads"));
    }
    Ok(())
}

/// The replies to the requests that a machine got during a time; `None` if there were none, or if one was late.
fn prompt_replies(events: &Events, machine: usize, time: &Range<u64>) -> Option<Vec<Reply>> {
    let mut open: BTreeMap<Number, u64> = BTreeMap::new();
    let mut replies = Vec::new();
    for (at_ms, event) in events {
        match event {
            Event::Asked { node, number, .. } if node.machine() == machine && *at_ms < time.end => {
                open.insert(*number, *at_ms);
            }
            Event::Answered { number, reply } => {
                let Some(asked_ms) = open.remove(number) else { continue };
                if *at_ms > asked_ms.max(time.start) + ANSWERED_WITHIN_MS {
                    return None;
                }
                if time.contains(&asked_ms) {
                    replies.push(*reply);
                }
            }
            _ => {}
        }
    }
    if open.is_empty() && !replies.is_empty() { Some(replies) } else { None }
}

/// When a machine has withdrawn or returned.
fn readiness_changes(events: &Events, machine: usize, until_ms: u64) -> Vec<u64> {
    let is_change = |event: &Event| matches!(event, Event::Readiness { node, .. } if node.machine() == machine);
    events.iter().filter(|(at_ms, event)| *at_ms < until_ms && is_change(event)).map(|(at_ms, _)| *at_ms).collect()
}
