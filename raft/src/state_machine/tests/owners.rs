//! Changes by the owners of teams, and what else teams need from the state.

use super::accounts::accounts;
use super::memory::Memory;
use super::scenario::{command, digest};
use crate::answer::{Outcome, Refusal};
use crate::command::{
    AccountsChange, Command, DocumentBatch, DocumentChange, FirstRole, FollowAction, FollowCommand, OwnerChange,
};
use crate::rules::{Retained, Rules, SpaceRules};
use crate::second_site::FollowScope;
use crate::secrets::RevocationRecords;
use crate::state_machine::{DELEGABLE_MAX, DOCUMENTS_MAX, OWNED_MAX, Reader as _, keys, load_rules};

fn upgraded() -> Memory {
    let mut memory = Memory::default();
    memory.one(command("level 9"));
    memory.one(Command::AdoptAccounts { revocations: RevocationRecords::new(), held: Some(Vec::new()) });
    memory
}

fn as_admin(memory: &mut Memory, words: &str) -> u64 {
    let answer = memory.one(Command::ChangeAccounts(Box::new(accounts(words))));
    answer.result.expect(words);
    answer.revision
}

fn as_owner(memory: &mut Memory, words: &str, decided_at: u64, forgotten: &[&str]) -> Result<Outcome, Refusal> {
    let forgotten = forgotten.iter().map(|name| name.parse().unwrap()).collect();
    memory.one(Command::ChangeAsOwner(Box::new(OwnerChange { change: accounts(words), decided_at, forgotten }))).result
}

#[test]
fn an_owners_change_is_refused_if_its_basis_has_changed() {
    for (meanwhile, change, is_refused) in [
        ("document access/default - x", "robot/ci=b", true),
        ("document retention/default - x", "robot/ci=b", true),
        ("robot/ci=c", "robot/ci=b", true),
        ("robot/other=c", "robot/new=b", true),
        ("robot/other=c", "robot/ci=b", false),
        ("document access/shop - x", "robot/new=b", true),
        ("document access/shop - x", "robot/ci=b", false),
    ] {
        let mut memory = upgraded();
        let decided_at = as_admin(&mut memory, "robot/ci=a");
        if meanwhile.starts_with("document") {
            memory.one(command(meanwhile)).result.expect(meanwhile);
        } else {
            as_admin(&mut memory, meanwhile);
        }
        let result = as_owner(&mut memory, change, decided_at, &[]);
        assert_eq!(matches!(result, Err(Refusal::DocumentChanged { .. })), is_refused, "{meanwhile}: {result:?}");
    }
}

#[test]
fn an_owner_creates_no_robot_once_the_site_copies_its_accounts() {
    for copies_accounts in [false, true] {
        let mut memory = upgraded();
        let decided_at = as_admin(&mut memory, "robot/ci=a");
        let action = FollowAction::Define {
            document: memory.one(command("document follow/a - text")).revision,
            scope: FollowScope(vec!["**".into()]),
            caches: FollowScope::default(),
            copies_accounts,
            first: FirstRole::Following,
        };
        let follow = FollowCommand { name: "follow/a".parse().unwrap(), since: 0, action };
        memory.one(Command::Follow(Box::new(follow))).result.unwrap();
        assert_eq!(as_owner(&mut memory, "robot/new=b", decided_at, &[]).is_err(), copies_accounts);
    }
}

#[test]
fn only_deleted_robots_are_forgotten() {
    let mut memory = upgraded();
    as_admin(&mut memory, "robot/gone=a robot/here=b");
    let decided_at = as_admin(&mut memory, "robot/gone=");
    as_owner(&mut memory, "robot/new=c", decided_at, &["robot/gone", "robot/here"]).unwrap();
    let is_known = |name: &str| !memory.scan(&keys::document(&name.parse().unwrap()), None, 1).unwrap().is_empty();
    assert!(!is_known("robot/gone") && is_known("robot/here"));
}

#[test]
fn teams_and_administrators_do_not_take_each_others_room() {
    let mut memory = upgraded();
    let fill = |memory: &mut Memory, kind: &str, numbers: std::ops::Range<usize>| {
        let names = String::from_iter(numbers.map(|number| format!(" {kind}/d{number}=x")));
        memory.one(command(&format!("documents -{names}"))).result
    };
    fill(&mut memory, "policy", 0..DOCUMENTS_MAX).unwrap();
    fill(&mut memory, "access", 1..OWNED_MAX).unwrap();
    assert_eq!(as_owner(&mut memory, "robot/last=a", u64::MAX, &[]), Ok(Outcome::Done));
    let refusal = Refusal::DocumentsFull { limit: OWNED_MAX as u32 };
    assert_eq!(as_owner(&mut memory, "robot/more=b", u64::MAX, &[]), Err(refusal));
    assert_eq!(as_owner(&mut memory, "robot/last=c", u64::MAX, &[]), Ok(Outcome::Done));
    fill(&mut memory, "access", OWNED_MAX..DELEGABLE_MAX).unwrap();
    assert_eq!(fill(&mut memory, "access", 0..1), Err(Refusal::DocumentsFull { limit: DELEGABLE_MAX as u32 }));
}

fn retained(patterns: &[&str]) -> SpaceRules {
    let rule = |pattern: &&str| Retained { repositories: (*pattern).to_owned(), history_ms: None };
    SpaceRules { retained: patterns.iter().map(rule).collect(), quotas: Vec::new() }
}

#[test]
fn a_named_document_only_postpones_the_collection_under_its_new_patterns() {
    let mut memory = upgraded();
    let mut apply = |name: &str, patterns: &[&str]| {
        let changes = vec![DocumentChange { name: name.parse().unwrap(), text: Some("x".to_owned()) }];
        let documents = DocumentBatch { changes, space: Some(Box::new(retained(patterns))), ..Default::default() };
        let change = AccountsChange { documents, ..AccountsChange::default() };
        memory.waited_ms += 1000;
        memory.one(Command::ChangeAccounts(Box::new(change))).result.unwrap();
        let rules = load_rules(&memory).unwrap();
        ["pay/a", "shop/a"].map(|name| rules.untagged_due_ms(&name.parse().unwrap(), 0, None))
    };
    let [first_pay, _] = apply("retention/pay", &["pay/**"]);
    let [pay, shop] = apply("retention/shop", &["pay/**", "shop/**"]);
    assert!(pay == first_pay && shop > pay);
    assert_eq!(apply("retention/pay", &["pay/**", "shop/**"]), [pay, shop]);
    let [last_pay, last_shop] = apply("retention/default", &["pay/**", "shop/**"]);
    assert!(last_pay == last_shop && last_shop > shop);
}

#[test]
fn a_teams_rule_leaves_the_history_to_the_other_rules() {
    let mut space = retained(&["pay/short/**", "pay/**"]);
    space.retained[0].history_ms = Some(1000);
    space.retained[1].history_ms = Some(Retained::NO_SAY);
    let rules = Rules::default().with_space(&space, 0).unwrap();
    let history_ms = |name: &str| rules.history_in_ms(&name.parse().unwrap());
    assert_eq!([history_ms("pay/short/a"), history_ms("pay/a")], [1000, rules.history_ms()]);
}

#[test]
fn what_a_teams_rule_collects_can_be_restored_although_it_never_had_a_tag() {
    for (history_ms, is_kept) in [("null", false), ("0", true)] {
        let mut memory = upgraded();
        let space = format!(r#"space {{"retained":[{{"repositories":"app","history_ms":{history_ms}}}],"quotas":[]}}"#);
        for line in [space.as_str(), "put app m - -"] {
            memory.one(command(line)).result.expect(line);
        }
        memory.waited_ms += 2 * Rules::default().garbage_grace_ms();
        let repository = "app".parse().unwrap();
        let former = keys::former(&repository, &digest("m"));
        let manifest = keys::manifest(&repository, &digest("m"));
        memory.one(Command::CollectUntagged { repository, digests: vec![digest("m")] }).result.unwrap();
        assert!(!memory.rows.contains_key(&manifest));
        assert_eq!(memory.rows.contains_key(&former), is_kept);
    }
}

#[test]
fn a_change_of_delegations_outdates_what_was_planned_with_the_former_ones() {
    let mut memory = upgraded();
    let planned = |name: &str| Command::ChangeDelegated {
        changes: vec![DocumentChange { name: name.parse().unwrap(), text: Some("x".to_owned()) }],
        condition: None,
        rules: None,
        space: Box::default(),
        blocks: Vec::new(),
        retention_revision: 0,
    };
    assert_eq!(memory.one(planned("access/default")).result, Ok(Outcome::Done));
    assert!(matches!(memory.one(planned("retention/pay")).result, Err(Refusal::DocumentChanged { .. })));
}
