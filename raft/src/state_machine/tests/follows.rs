//! Who may change followed repositories.

use super::memory::Memory;
use super::scenario::command;
use crate::answer::Refusal;
use crate::command::Command;
use crate::command::{FirstRole, FollowAction, FollowCommand, FollowStart};
use crate::second_site::{FollowRecord, FollowRole, FollowScope, Lead, Mirrored, PrimaryPosition, SavedRole};
use crate::second_site_records::FollowRecords;
use crate::state_machine::keys;

/// Applies an action, and returns its revision.
fn act(memory: &mut Memory, name: &str, since: u64, action: FollowAction) -> Result<u64, Refusal> {
    let answer = memory.one(Command::Follow(Box::new(FollowCommand { name: name.parse().unwrap(), since, action })));
    answer.result.map(|_| answer.revision)
}

fn declare(memory: &mut Memory, name: &str, since: u64) -> Result<u64, Refusal> {
    let document = memory.one(command(&format!("document {name} - text"))).revision;
    act(memory, name, since, FollowAction::Declare { document, scope: FollowScope(vec!["**".into()]), leads: false })
}

fn following() -> (Memory, u64) {
    let mut memory = Memory::default();
    memory.one(command("level 7"));
    memory.one(command("put app m v1,v2 -"));
    let since = declare(&mut memory, "follow/a", 0).unwrap();
    (memory, since)
}

fn deletion(base: u64, tag: &str) -> FollowAction {
    let changes = vec![("app".parse().unwrap(), Mirrored::Tag(tag.parse().unwrap(), None))];
    FollowAction::Advance { base, changes, postpones: false, position: Some(PrimaryPosition::default()) }
}

#[test]
fn only_caches_can_be_changed_among_followed_repositories() {
    let (mut memory, _) = following();
    for line in [
        "put app n v1 -",
        "delete-tag app v1",
        "delete-manifest app m",
        "move app:v3=m",
        "shelve app",
        "delete-repository app",
        "revert app v1 2 0",
        "unlink app b",
    ] {
        assert!(matches!(memory.one(command(line)).result, Err(Refusal::Followed { .. })), "{line}");
    }
    for line in ["fetch cache m v1 -", "delete-tag cache v1"] {
        memory.one(command(line)).result.expect(line);
    }
    assert!(declare(&mut memory, "follow/second", 0).is_err());
}

#[test]
fn nothing_arrives_twice_or_after_a_take_over_whatever_happens_to_the_document() {
    let (mut memory, since) = following();
    let advanced = act(&mut memory, "follow/a", since, deletion(0, "v1")).unwrap();
    assert!(act(&mut memory, "follow/a", since, deletion(0, "v2")).is_err());
    let leads = act(&mut memory, "follow/a", since, FollowAction::Lead).unwrap();
    for since in [since, leads] {
        assert!(act(&mut memory, "follow/a", since, deletion(advanced, "v2")).is_err());
    }
    memory.one(command("document follow/a -"));
    declare(&mut memory, "follow/a", leads).unwrap();
    declare(&mut memory, "follow/renamed", 0).unwrap();
    memory.one(command("delete-tag app v2")).result.unwrap();
}

/// A site at level 8 with one image and the document `follow/a` for everything except `hub/**`.
struct Site(Memory);

impl Site {
    fn new(first: FirstRole) -> Self {
        let mut memory = Memory::default();
        memory.one(command("level 8"));
        memory.one(command("put app m v1,v2 -"));
        let document = memory.one(command("document follow/a - text")).revision;
        let action = FollowAction::Define {
            document,
            scope: scope("**"),
            caches: scope("hub/**"),
            copies_accounts: false,
            first,
        };
        act(&mut memory, "follow/a", 0, action).unwrap();
        Self(memory)
    }

    fn record(&self) -> FollowRecord {
        self.0.row::<FollowRecords>(&keys::follows()).unwrap().0.remove(0)
    }

    fn act(&mut self, action: FollowAction) -> Result<u64, Refusal> {
        let since = self.record().since;
        act(&mut self.0, "follow/a", since, action)
    }

    fn takes_pushes(&mut self, repository: &str) -> bool {
        self.0.one(command(&format!("put {repository} m pushed -"))).result.is_ok()
    }
}

fn scope(pattern: &str) -> FollowScope {
    FollowScope(vec![pattern.into()])
}

fn lead(number: u64) -> Lead {
    Lead { number, is_take_over: true, ..Lead::default() }
}

#[test]
fn the_record_alone_decides_what_is_followed() {
    let mut site = Site::new(FirstRole::Following);
    assert!(matches!(site.0.one(command("fetch app n v3 -")).result, Err(Refusal::Followed { .. })));
    site.0.one(command("fetch hub/redis n v3 -")).result.unwrap();
    site.0.one(command("delete-tag hub/redis v3")).result.unwrap();
}

#[test]
fn a_site_with_images_takes_pushes_until_a_comparison_is_accepted() {
    let mut site = Site::new(FirstRole::Joining);
    assert!(site.takes_pushes("app"));
    site.act(FollowAction::Stop("it has other images".into())).unwrap();
    assert!(site.takes_pushes("app"));
    assert!(site.act(deletion(0, "v1")).is_err());

    let primary = uuid::Uuid::from_u128(9);
    site.act(FollowAction::Begin {
        primary,
        lead: lead(1),
        caches: FollowScope::default(),
        known: None,
        start: FollowStart::Discarding,
    })
    .unwrap();
    assert!(!site.takes_pushes("app"));
}

#[test]
fn a_take_over_gets_out_of_every_role_with_a_higher_number() {
    let mut site = Site::new(FirstRole::Leading);
    site.act(FollowAction::Yield { scope: scope("prod/**"), to: lead(4) }).unwrap();
    assert!(!site.takes_pushes("prod/app") && site.takes_pushes("app"));
    assert!(site.act(deletion(0, "v1")).is_err(), "nothing is deleted until a person resumes");

    site.act(FollowAction::TakeOver { above: 0 }).unwrap();
    assert_eq!(site.record().lead().number, 5);
    assert!(site.takes_pushes("prod/app"));

    site.act(FollowAction::HandOver(uuid::Uuid::from_u128(9))).unwrap();
    assert!(!site.takes_pushes("app"));
    site.act(FollowAction::TakeOver { above: 7 }).unwrap();
    assert_eq!(site.record().lead().number, 8);
    assert!(site.takes_pushes("app"));
}

#[test]
fn a_hand_over_with_an_old_number_is_ignored() {
    let mut site = Site::new(FirstRole::Following);
    site.act(FollowAction::Learn {
        lead: lead(2),
        clusters: Vec::new(),
        caches: FollowScope::default(),
        is_other_older: false,
    })
    .unwrap();
    assert!(site.act(FollowAction::Succeed { number: 2 }).is_err());
    assert!(!site.takes_pushes("app"));
    site.act(FollowAction::Succeed { number: 3 }).unwrap();
    assert!(site.takes_pushes("app"));
}

#[test]
fn a_backup_brings_its_role_unless_the_site_knows_a_later_one() {
    let saved = |number, role| {
        let saved = SavedRole { scope: scope("**"), role, lead: lead(number), primary: None, clusters: Vec::new() };
        FollowAction::Restore(saved)
    };
    let mut site = Site::new(FirstRole::Following);
    site.act(saved(2, FollowRole::Leading)).unwrap();
    assert!(site.takes_pushes("app"));
    site.act(saved(1, FollowRole::Following)).unwrap();
    assert_eq!((site.record().role, site.record().lead().number), (FollowRole::Leading, 2));
}

#[test]
fn a_restored_document_replaces_the_notice_of_a_take_over_whenever_that_arrives() {
    for notice_position in [0, 1] {
        let mut memory = Memory::default();
        memory.one(command("level 11"));
        let records = |memory: &Memory| memory.row::<FollowRecords>(&keys::follows()).unwrap().0;
        let role = FollowRole::Leading;
        let saved = SavedRole { scope: scope("**"), role, lead: lead(0), primary: None, clusters: Vec::new() };
        let notice = FollowAction::GiveWay { scope: scope("**"), caches: FollowScope::default(), to: lead(1) };
        let mut actions = vec![("follow/other", FollowAction::Restore(saved))];
        actions.insert(notice_position, ("follow/replica-1", notice));
        for (name, action) in actions {
            act(&mut memory, name, 0, action).unwrap();
        }

        let document = memory.one(command("document follow/other - text")).revision;
        let caches = FollowScope::default();
        let first = FirstRole::Following;
        let define = FollowAction::Define { document, scope: scope("**"), caches, copies_accounts: false, first };
        let since = records(&memory)[0].since;
        act(&mut memory, "follow/other", since, define).unwrap();
        let records = records(&memory);
        assert_eq!(records.len(), 1, "{records:?}");
        assert!(
            matches!(records[0].role, FollowRole::Superseded { .. }) && !records[0].is_from_notice(),
            "{records:?}"
        );
    }
}

#[test]
fn every_switch_declares_the_clusters_that_reported_to_the_source() {
    for switch in [FollowAction::TakeOver { above: 0 }, FollowAction::Succeed { number: 1 }] {
        let mut site = Site::new(FirstRole::Following);
        let clusters = vec!["eu".into()];
        site.act(FollowAction::Learn { lead: lead(0), clusters, caches: scope("x"), is_other_older: false }).unwrap();
        let head = keys::report_head(&"cluster/eu".parse().unwrap());
        assert!(!site.0.rows.contains_key(&head));
        site.act(switch).unwrap();
        assert!(site.0.rows.contains_key(&head));
    }
}

#[test]
fn accounts_that_are_added_to_the_document_need_a_comparison() {
    let mut site = Site::new(FirstRole::Following);
    site.act(deletion(0, "v1")).unwrap();
    assert!(site.record().is_exact && site.record().may_delete);
    let document = site.0.one(command("document follow/a - other")).revision;
    let caches = scope("hub/**");
    let scope = scope("**");
    site.act(FollowAction::Define { document, scope, caches, copies_accounts: true, first: FirstRole::Following })
        .unwrap();
    assert!(!site.record().is_exact && !site.record().may_delete);
}
