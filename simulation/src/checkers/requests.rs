//! Compares what clients were told with the changes that the members have in the end.
//!
//! These changes give the one order in which requests can have taken effect. So linearizability needs no search: each
//! reply must fit this order, and the order must fit the times of the requests.

use std::collections::BTreeMap;

use super::{Violation, broken};
use crate::history::{EPOCH_MS, Event, Events, Number, Reply, Request, TagChange, Value, shown};

/// How far the time of the state may be ahead: clocks that differ by five seconds still agree.
const AHEAD_MS: u64 = 6000;

/// The level from which refusals are remembered. Below it, a late copy of a refused request may still take effect.
const FINAL_REFUSALS: u32 = 5;

pub(super) fn check(events: &Events) -> Result<(), Violation> {
    let changes = final_changes(events)?;
    let end_ms = EPOCH_MS + events.last().map_or(0, |(at_ms, _)| *at_ms);
    if let Some(early) = changes.iter().find(|change| change.time_ms > end_ms + AHEAD_MS) {
        // The clock of a single voter is a majority. The history has then expired, so requests cannot be compared with it.
        if events.iter().any(|(_, event)| matches!(event, Event::Members { members, .. } if members.voters.len() == 1))
        {
            return Ok(());
        }
        let detail = format!("revision {} is {} s ahead", early.revision, (early.time_ms - end_ms) / 1000);
        return broken(end_ms - EPOCH_MS, "I21: one wrong clock does not advance the time of the state", detail);
    }
    let mut effects = BTreeMap::new();
    for change in changes {
        if let Some(first) = effects.insert(change.request, change.revision) {
            let detail = format!("#{} took effect at revisions {first} and {}", change.request, change.revision);
            return broken(end_ms - EPOCH_MS, "I6: a request takes effect once", detail);
        }
    }
    let is_raised = |(_, event): &(u64, Event)| matches!(event, Event::Level { level: FINAL_REFUSALS.., .. });
    let final_from = events.iter().position(is_raised).unwrap_or(events.len()) as Number;
    let mut order = Order { changes, effects, asked: BTreeMap::new(), known: 0, final_from, now_ms: 0 };
    events.iter().try_for_each(|(at_ms, event)| {
        order.now_ms = *at_ms;
        match *event {
            Event::Asked { number, request, .. } => order.ask(number, request),
            Event::Answered { number, reply } => order.answer(number, reply),
            _ => Ok(()),
        }
    })
}

fn final_changes(events: &Events) -> Result<&[TagChange], Violation> {
    let mut first = None;
    for (at_ms, event) in events {
        let Event::Final { node, changes, .. } = event else { continue };
        let (other, expected) = *first.get_or_insert((node, changes));
        if changes != expected {
            broken(
                *at_ms,
                "I18, I19: all nodes report the same changes",
                format!("those of {other} and {node} differ"),
            )?;
        }
    }
    Ok(first.map_or(&[], |(_, changes)| changes))
}

struct Order<'a> {
    changes: &'a [TagChange],
    /// The revision at which each request took effect.
    effects: BTreeMap<Number, u64>,
    /// Each request so far, with the value of `known` when it began.
    asked: BTreeMap<Number, (Request, u64)>,
    /// The highest revision of which a client has learned so far.
    known: u64,
    /// The first request that is made at the level [`FINAL_REFUSALS`].
    final_from: Number,
    now_ms: u64,
}

impl Order<'_> {
    fn ask(&mut self, number: Number, request: Request) -> Result<(), Violation> {
        self.asked.insert(number, (request, self.known));
        let Some(revision) = self.effects.get(&number).copied() else { return Ok(()) };
        if revision <= self.known {
            let detail = format!("#{number} has revision {revision}, but began after revision {}", self.known);
            return broken(self.now_ms, "I2: changes are ordered as clients saw them", detail);
        }
        match self.may_succeed(request, revision) {
            true => Ok(()),
            false => broken(
                self.now_ms,
                "I17: conditions hold",
                format!("#{number} ({request}) took effect at revision {revision}"),
            ),
        }
    }

    fn answer(&mut self, number: Number, reply: Reply) -> Result<(), Violation> {
        let Some((request, known)) = self.asked.get(&number).copied() else { return Ok(()) };
        let effect = self.effects.get(&number).copied();
        let detail = |fact: String| format!("#{number} ({request}) was answered «{reply}», but {fact}");
        let revision = match (reply, request, effect) {
            (Reply::Hung, ..) => {
                return broken(self.now_ms, "I15: every request is answered", format!("#{number} ({request})"));
            }
            (Reply::Done { revision }, _, effect) if effect != Some(revision) => {
                return broken(
                    self.now_ms,
                    "I1: nothing acknowledged is lost",
                    detail("there is no such change".into()),
                );
            }
            (Reply::Refused { revision }, _, Some(_)) if number < self.final_from => revision,
            (Reply::Refused { .. } | Reply::NotDone, _, Some(effect)) => {
                return broken(
                    self.now_ms,
                    "I7: what is not done has no effect",
                    detail(format!("took effect at revision {effect}")),
                );
            }
            (Reply::Refused { revision }, ..) if revision <= known || self.may_succeed(request, revision) => {
                return broken(self.now_ms, "I17: conditions hold", detail("there was no reason".into()));
            }
            (Reply::Done { revision } | Reply::Refused { revision }, ..) => revision,
            (Reply::Found(value), Request::Read { tag }, _) => match self.first_seen(tag, value, known) {
                Some(revision) => revision,
                None => {
                    let fact =
                        format!("it was {} at revision {known} already", shown(self.value_before(tag, known + 1)));
                    return broken(self.now_ms, "I2: reads are linearizable", detail(fact));
                }
            },
            _ => 0,
        };
        self.known = self.known.max(revision);
        Ok(())
    }

    fn value_before(&self, tag: char, revision: u64) -> Value {
        self.changes.iter().rfind(|change| change.tag == tag && change.revision < revision)?.value
    }

    fn may_succeed(&self, request: Request, revision: u64) -> bool {
        let (Request::Push { tag, condition } | Request::Delete { tag, condition }) = request else { return false };
        let value = self.value_before(tag, revision);
        condition.is_none_or(|expected| expected == value)
            && (value.is_some() || matches!(request, Request::Push { .. }))
    }

    /// The first revision from `since` on at which the tag has this value, by a request that has already begun.
    fn first_seen(&self, tag: char, value: Value, since: u64) -> Option<u64> {
        if self.value_before(tag, since + 1) == value {
            return Some(since);
        }
        let mut later = self.changes.iter().filter(|change| change.tag == tag && change.revision > since);
        let change = later.find(|change| change.value == value)?;
        self.asked.contains_key(&change.request).then_some(change.revision)
    }
}
