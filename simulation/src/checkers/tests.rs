//! Each rule has a history that breaks it.

use super::*;
use crate::history::{EPOCH_MS, Id, Members, Number, Request, TagChange, Value};
use crate::plan::{Fault, Kind, Target};

fn n(machine: usize) -> Id {
    Id::new(0, machine, 1)
}

fn members(revision: u64, voters: &[usize], learners: &[usize]) -> Event {
    let ids = |machines: &[usize]| machines.iter().copied().map(n).collect();
    Event::Members { revision, members: Members { voters: ids(voters), learners: ids(learners) } }
}

fn asked(number: Number, request: Request) -> Event {
    Event::Asked { node: n(1), number, request }
}

fn answered(number: Number, reply: Reply) -> Event {
    Event::Answered { number, reply }
}

fn push(condition: Option<Value>) -> Request {
    Request::Push { tag: 'a', condition }
}

/// The end of a node whose tag was pushed at these revisions by these requests.
fn end(machine: usize, pushes: &[(u64, Number)]) -> Event {
    let change =
        |&(revision, request)| TagChange { revision, request, tag: 'a', value: Some(request), time_ms: EPOCH_MS };
    Event::Final { node: n(machine), changes: pushes.iter().map(change).collect(), damage: None }
}

/// Checks these events after three nodes have started and #1 has pushed the tag at revision 10.
fn verdict(events: Vec<Event>) -> Result<(), Violation> {
    let mut all: Vec<Event> = (1..=3).map(|machine| Event::Started { node: n(machine), highest: 4 }).collect();
    all.extend([Event::Began { max_voters: 3 }, members(1, &[1, 2, 3], &[]), Event::Healing]);
    all.extend([asked(1, push(None)), answered(1, Reply::Done { revision: 10 })]);
    all.extend(events);
    check(&all.into_iter().map(|event| (0, event)).collect::<Vec<_>>())
}

#[track_caller]
fn breaks(rule: &str, events: Vec<Event>) {
    let violation = verdict(events).expect_err(rule);
    assert!(violation.rule.starts_with(rule), "{violation:?}");
}

#[test]
fn a_twin_must_not_be_called() {
    breaks("I12: a copy", vec![Event::TwinCalled { node: n(1), call: flotilla_raft::network::Call::Append }]);
}

#[test]
fn only_the_twin_of_a_node_that_has_not_joined_yet_may_be_called() {
    let may_be_called = |machine| {
        let called = Event::TwinCalled { node: n(machine), call: flotilla_raft::network::Call::Append };
        nodes::check(&[(0, members(1, &[1, 2], &[3])), (1, Event::TwinStarted(n(machine))), (2, called)]).is_ok()
    };
    assert!(may_be_called(4));
    assert!(!may_be_called(3));
}

#[test]
fn only_a_clone_whose_original_has_just_been_down_may_be_called() {
    let may_be_called = |kind, down, called_ms| {
        let fault = Fault { at_ms: 0, kind, target: Target::Node(1), for_ms: 0, amount: 0 };
        let called = Event::TwinCalled { node: n(1), call: flotilla_raft::network::Call::Append };
        nodes::check(&[(0, Event::Fault(fault)), (1000, Event::Down(n(down))), (called_ms, called)]).is_ok()
    };
    assert!(may_be_called(Kind::Clone, 1, 2500));
    assert!(!may_be_called(Kind::Clone, 1, 7000), "the original has long been back");
    assert!(!may_be_called(Kind::Clone, 2, 2500), "another node was down");
    assert!(!may_be_called(Kind::Twin, 1, 2500), "a twin has another name");
}

#[test]
fn a_twin_must_not_replace_an_original_that_was_never_away() {
    let violation = check(&[(60_000, Event::TwinAccepted(n(1)))]).expect_err("nothing has happened to n1");
    assert!(violation.rule.starts_with("I12: a copy does not replace"), "{violation:?}");
}

const READ: Request = Request::Read { tag: 'a' };

#[test]
fn a_change_with_an_unknown_outcome_may_take_effect_later_or_never() {
    let unknown = [asked(2, push(Some(Some(1)))), answered(2, Reply::Unknown)];
    let read = |number, value| [asked(number, READ), answered(number, Reply::Found(Some(value)))];
    assert_eq!(verdict([&unknown[..], &read(3, 1), &[end(1, &[(10, 1)])]].concat()), Ok(()));
    let late = end(1, &[(10, 1), (12, 2)]);
    assert_eq!(verdict([&unknown[..], &read(3, 1), &read(4, 2), std::slice::from_ref(&late)].concat()), Ok(()));
    breaks("I2: reads", [&unknown[..], &read(3, 2), &read(4, 1), &[late]].concat());
}

#[test]
fn wrong_replies_are_found() {
    let only_first = || end(1, &[(10, 1)]);
    let both = || end(1, &[(10, 1), (12, 2)]);
    breaks("I1:", vec![end(1, &[])]);
    breaks("I6:", vec![end(1, &[(10, 1), (11, 1)])]);
    breaks("I2: reads", vec![asked(2, READ), answered(2, Reply::Found(None)), only_first()]);
    breaks("I2: reads", vec![asked(3, READ), answered(3, Reply::Found(Some(2))), asked(2, push(None)), both()]);
    breaks("I2: changes", vec![asked(2, push(None)), end(1, &[(9, 2), (10, 1)])]);
    breaks("I7:", vec![asked(2, push(None)), answered(2, Reply::NotDone), both()]);
    let raised = (1..=3).map(|machine| Event::Started { node: n(machine), highest: 5 });
    let refused = [asked(20, push(None)), answered(20, Reply::Refused { revision: 11 }), end(1, &[(10, 1), (12, 20)])];
    breaks("I7:", raised.chain([Event::Level { node: n(1), level: 5 }]).chain(refused).collect());
    breaks("I17:", vec![asked(2, push(Some(None))), both()]);
    breaks("I17:", vec![asked(2, push(Some(Some(1)))), answered(2, Reply::Refused { revision: 11 }), only_first()]);
    breaks("I15:", vec![asked(2, READ), answered(2, Reply::Hung), only_first()]);
    breaks("I18", vec![only_first(), end(2, &[])]);
    let early = TagChange { revision: 10, request: 1, tag: 'a', value: Some(1), time_ms: EPOCH_MS + 7000 };
    breaks("I21:", vec![Event::Final { node: n(1), changes: vec![early], damage: None }]);
}

#[test]
fn nodes_that_misbehave_are_found() {
    let applied = |machine, checksum| Event::Applied { node: n(machine), revision: 5, checksum };
    let leads = |process| Event::Leads { node: n(1), term: 2, process: uuid::Uuid::from_u128(process) };
    breaks("I8:", vec![applied(1, 7), applied(2, 8)]);
    breaks("I8:", vec![Event::Final { node: n(1), changes: Vec::new(), damage: Some("a row is missing".into()) }]);
    breaks("I9:", vec![Event::Unsynced { node: n(1), what: "a vote".into() }]);
    breaks("a term has one", vec![leads(1), leads(2)]);
    breaks("I10, I12:", vec![Event::Exited { node: n(2), reason: "damaged".into() }]);
    breaks("I29: no level", vec![Event::Level { node: n(1), level: 5 }]);
    breaks("no node panics", vec![Event::Panicked("n1 panicked".into())]);
}

#[test]
fn wrong_changes_of_the_members_are_found() {
    breaks("I25: a new node", vec![members(2, &[1, 2, 3, 4], &[])]);
    breaks("I25: a new node", vec![members(2, &[1, 2, 3], &[4]), members(3, &[1, 2, 3, 4], &[])]);
    let applied = Event::Applied { node: n(3), revision: 1, checksum: 0 };
    breaks("I12:", vec![applied, Event::RemovalAsked(n(3)), members(2, &[1, 2], &[]), members(3, &[1, 2], &[3])]);
    let caught_up = Event::Applied { node: n(4), revision: 2, checksum: 0 };
    breaks("I25: votes only", vec![members(2, &[1, 2, 3], &[4]), caught_up, members(3, &[1, 2, 3, 4], &[])]);
    breaks("I25: no member", vec![members(2, &[1, 2], &[])]);
    breaks("I25: three voters", vec![members(2, &[1, 2], &[3])]);
    breaks("I25: no removal", vec![Event::Down(n(2)), Event::RemovalAsked(n(3)), members(2, &[1, 2], &[3])]);
    breaks("I29: a level", vec![Event::Started { node: n(1), highest: 5 }, Event::Level { node: n(1), level: 5 }]);
}

#[test]
fn a_cluster_that_heals_late_or_never_is_found() {
    breaks("the cluster heals", vec![Event::Ended(Some("n2 does not run".into()))]);
    let late = [(0, Event::Healing), (WRITES_WITHIN_MS + 1, answered(1, Reply::Done { revision: 1 }))];
    assert_eq!(check(&late).unwrap_err().rule, "writes resume");
}

#[test]
fn a_sick_node_must_withdraw_while_the_others_work() {
    let rule = |serving: &[usize], more: &[(u64, Event)]| {
        let fault = Fault { at_ms: 0, kind: Kind::HangDisk, target: Target::Node(3), for_ms: 30_000, amount: 0 };
        let mut events = [&[(0, Event::Fault(fault))], more].concat();
        for machine in 1..=3 {
            let number = machine as Number;
            let reply = if serving.contains(&machine) { Reply::Found(None) } else { Reply::NotDone };
            events.push((20_000, Event::Asked { node: n(machine), number, request: Request::Read { tag: 'a' } }));
            events.push((20_010, answered(number, reply)));
        }
        progress::check(&events).err().map(|violation| violation.rule).unwrap_or_default()
    };
    let withdraws = |at_ms| (at_ms, Event::Readiness { node: n(3), is_ready: false });
    let leads = |at_ms, machine| (at_ms, Event::Leads { node: n(machine), term: 2, process: uuid::Uuid::nil() });
    assert_eq!(rule(&[1, 2], &[withdraws(9000)]), "");
    assert_eq!(rule(&[1], &[withdraws(9000)]), "two nodes keep working");
    assert_eq!(rule(&[1, 2], &[withdraws(16_000)]), "a node that cannot serve withdraws");
    assert_eq!(rule(&[1, 2], &[withdraws(9000), leads(18_000, 1)]), "leadership settles");
    assert_eq!(rule(&[1, 2], &[leads(0, 3), withdraws(9000)]), "a sick leader hands over");
}
