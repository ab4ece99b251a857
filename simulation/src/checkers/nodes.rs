//! What single nodes may do.

use std::collections::{BTreeMap, BTreeSet};

use super::{Violation, broken};
use crate::history::{Event, Events, Id, Members};
use crate::plan::Kind;

/// How long after the last fault every node has answered the leader again.
const HEARD_WITHIN_MS: u64 = 5000;

/// A twin may only take the place of an original that is away.
fn check_twins(events: &Events) -> Result<(), Violation> {
    let mut disturbed_until_ms = 0;
    for (at_ms, event) in events {
        let until_ms = match event {
            Event::TwinAccepted(_) if *at_ms > disturbed_until_ms + HEARD_WITHIN_MS => {
                return broken(*at_ms, "I12: a copy does not replace an original that answers", event.to_string());
            }
            Event::Fault(fault) if fault.kind != Kind::Twin => at_ms + fault.for_ms + fault.amount.unsigned_abs(),
            Event::Started { .. } | Event::Down(_) | Event::Exited { .. } => *at_ms,
            _ => 0,
        };
        disturbed_until_ms = disturbed_until_ms.max(until_ms);
    }
    Ok(())
}

/// A twin gets no calls. The exception is a clone whose original has just been down: it has the same name, so it cannot
/// be told from a node with a new IP address (ADR 0017). This happens when the end of the faults upgrades all nodes.
///
/// The rule only covers copies of members. If a node is copied while it waits to join, either of the two may be admitted.
fn check_calls_to_twins(events: &Events) -> Result<(), Violation> {
    let mut members = BTreeSet::new();
    let mut has_joined = true;
    let mut is_clone = false;
    let mut down_at_ms = BTreeMap::new();
    for (at_ms, event) in events {
        match event {
            Event::Fault(fault) if matches!(fault.kind, Kind::Twin | Kind::Clone) => {
                is_clone = fault.kind == Kind::Clone;
                down_at_ms.clear();
            }
            Event::Members { members: now, .. } => members.extend(now.all()),
            Event::TwinStarted(node) => has_joined = members.contains(node),
            Event::Down(node) if is_clone => drop(down_at_ms.insert(*node, *at_ms)),
            Event::TwinCalled { node, .. } if has_joined => {
                let was_just_down = down_at_ms.get(node).is_some_and(|down_ms| *at_ms <= down_ms + HEARD_WITHIN_MS);
                if !was_just_down {
                    return broken(*at_ms, "I12: a copy gets none of its original's calls", event.to_string());
                }
            }
            _ => {}
        }
    }
    Ok(())
}

pub(super) fn check(events: &Events) -> Result<(), Violation> {
    check_twins(events)?;
    check_calls_to_twins(events)?;
    let mut checksums = BTreeMap::new();
    let mut leaders = BTreeMap::new();
    let mut starts = BTreeMap::<Id, u32>::new();
    let mut level = 0;
    let mut members = Members::default();
    let mut gone = BTreeSet::new();
    for (place, (at_ms, event)) in events.iter().enumerate() {
        match event {
            Event::Panicked(text) => return broken(*at_ms, "no node panics", text.clone()),
            Event::Unsynced { .. } => {
                return broken(*at_ms, "I9: votes and entries are synced first", event.to_string());
            }
            Event::Started { node, highest } => drop(starts.insert(*node, *highest)),
            Event::DiskLost(node) => drop(gone.insert(*node)),
            Event::Members { members: now, .. } => {
                gone.extend(&members.all() - &now.all());
                members = now.clone();
            }
            // In openraft, the id of the candidate is a part of its term. So each term has one node by definition, and
            // a second leader can only be another process of that node, which has forgotten what the first one sent.
            Event::Leads { node, term, process } => {
                let first = *leaders.entry((*term, *node)).or_insert(process);
                if first != process {
                    return broken(
                        *at_ms,
                        "a term has one leader",
                        format!("two processes of {node} lead in term {term}"),
                    );
                }
            }
            Event::Applied { node, revision, checksum } => {
                let (first, expected) = *checksums.entry(*revision).or_insert((*node, *checksum));
                if expected != *checksum {
                    return broken(
                        *at_ms,
                        "I8: equal states",
                        format!("{first} and {node} differ at revision {revision}"),
                    );
                }
            }
            Event::Level { node, level: reached } => {
                level = level.max(*reached);
                if starts.get(node).is_some_and(|highest| highest < reached) {
                    return broken(*at_ms, "I29: no level that the release lacks", event.to_string());
                }
            }
            Event::Exited { node, .. } => {
                let is_too_old =
                    starts.get(node).is_some_and(|highest| *highest < level.max(next_level(events, place)));
                if !gone.contains(node) && !is_too_old {
                    return broken(*at_ms, "I10, I12: a sound member keeps running", event.to_string());
                }
            }
            Event::Final { node, damage: Some(damage), .. } => {
                return broken(*at_ms, "I8: equal states", format!("the state of {node} is damaged: {damage}"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The highest level that is reached after this place. A node with an old release stops at the entry that raises the
/// level, which no other node may have applied yet.
fn next_level(events: &Events, place: usize) -> u32 {
    let levels =
        events[place..].iter().map(|(_, event)| if let Event::Level { level, .. } = event { *level } else { 0 });
    levels.max().unwrap_or(0)
}
