//! Passwords and tokens that have been revoked.

use flotilla_storage::{Algorithm, Digest};

use super::memory::Memory;
use super::scenario::command;
use crate::answer::Refusal;
use crate::command::{AccountsChange, Command, DocumentChange};
use crate::secrets::{
    AccountOrigin, AccountSecret, Fingerprint, HeldSecrets, REVOKED_MAX, RevocationRecord, RevocationRecords,
    SecretTerms, UNKNOWN_ACCOUNT,
};
use crate::state_machine::{DOCUMENTS_MAX, keys};

fn fingerprint(text: &str) -> Fingerprint {
    format!("{:.16}", Digest::of(Algorithm::Sha256, text.as_bytes()).hex()).parse().unwrap()
}

fn secret(account: &str, hash: char) -> AccountSecret {
    AccountSecret { plain: fingerprint(&hash.to_string()), named: fingerprint(&format!("{account} {hash}")) }
}

/// `robot/ci=ab` gives an account the secrets `a` and `b`, and `robot/ci=` deletes it.
pub(super) fn accounts(words: &str) -> AccountsChange {
    let mut change = AccountsChange::default();
    for (account, hashes) in words.split(' ').map(|word| word.split_once('=').unwrap()) {
        let text = if hashes.is_empty() { None } else { Some(hashes.to_owned()) };
        change.documents.changes.push(DocumentChange { name: account.parse().unwrap(), text });
        let secrets = hashes.chars().map(|hash| secret(account, hash)).collect();
        change.held.push(HeldSecrets { account: account.parse().unwrap(), secrets });
    }
    change
}

fn adopted() -> Memory {
    let mut memory = Memory::default();
    memory.one(command("level 8"));
    memory.one(Command::AdoptAccounts { revocations: RevocationRecords::new(), held: Some(Vec::new()) });
    memory
}

fn is_applied(memory: &mut Memory, change: AccountsChange) -> bool {
    match memory.one(Command::ChangeAccounts(Box::new(change))).result {
        Ok(_) => true,
        Err(Refusal::SecretsChanged) => false,
        Err(other) => panic!("{other}"),
    }
}

/// Applies changes in order. One that begins with `!` must be refused.
fn play(memory: &mut Memory, terms: SecretTerms, steps: &[&str]) {
    for step in steps {
        let change = AccountsChange { terms, ..accounts(step.trim_start_matches('!')) };
        assert_eq!(is_applied(memory, change), !step.starts_with('!'), "{step} in {steps:?}");
    }
}

fn record(memory: &Memory, account: &str) -> RevocationRecord {
    memory.row(&keys::revocation_record(account)).unwrap_or_default()
}

#[test]
fn an_ended_secret_returns_under_no_name() {
    for steps in [
        &["robot/a=x", "robot/a=xy", "robot/a=yz", "!robot/a=x", "!robot/a= robot/b=x", "robot/a=y"][..],
        &["robot/a=x", "robot/a=", "!robot/a=x", "!robot/b=x"],
        &["user/a=x", "user/a=y", "!user/a=x", "!user/b=x", "user/a=", "!user/a=y"],
    ] {
        play(&mut adopted(), SecretTerms::default(), steps);
    }
}

#[test]
fn a_token_belongs_to_one_robot_and_moves_with_a_rename() {
    let steps = ["robot/a=x", "!robot/b=x", "!robot/b=x robot/a=x", "robot/b=x robot/a=", "robot/b= robot/a=x"];
    play(&mut adopted(), SecretTerms::default(), &steps);
    play(&mut adopted(), SecretTerms::default(), &["!robot/a=x robot/b=x"]);
    play(&mut adopted(), SecretTerms { revives: true, ..SecretTerms::default() }, &["robot/a=x", "!robot/b=x"]);
}

#[test]
fn a_valid_token_moves_to_a_robot_that_declared_it_at_an_earlier_level() {
    let mut memory = adopted();
    play(&mut memory, SecretTerms::default(), &["robot/a=x"]);
    let fingerprints = vec![secret("robot/b", 'x').named, secret("robot/b", 'y').named];
    let revocations = [(UNKNOWN_ACCOUNT.to_owned(), RevocationRecord { revoked_ms: 0, fingerprints })];
    assert!(is_applied(&mut memory, AccountsChange { revocations: revocations.into(), ..AccountsChange::default() }));
    play(&mut memory, SecretTerms::default(), &["!robot/b=y", "!robot/b=x", "robot/a= robot/b=x"]);
}

#[test]
fn users_share_a_hash_and_lose_it_one_by_one() {
    let steps = ["user/a=x user/b=x", "user/a=y", "user/b=x", "user/c=x", "!user/a=x"];
    play(&mut adopted(), SecretTerms::default(), &steps);
}

#[test]
fn a_backup_brings_what_its_accounts_shared_but_nothing_that_has_ended() {
    let mut memory = adopted();
    let lost = secret("user/a", 'p');
    let revocations =
        [("user/a".to_owned(), RevocationRecord { revoked_ms: 0, fingerprints: vec![lost.plain, lost.named] })];
    assert!(is_applied(&mut memory, AccountsChange { revocations: revocations.into(), ..AccountsChange::default() }));
    let terms = SecretTerms { origin: AccountOrigin::Restored, revives: false };
    play(&mut memory, terms, &["robot/a=x robot/b=x user/b=p", "!user/a=p", "!robot/c=x"]);
}

#[test]
fn a_revived_password_brings_no_personal_token_back() {
    let mut memory = adopted();
    play(&mut memory, SecretTerms::default(), &["user/a=x robot/b=t", "user/a=y robot/b=u"]);
    play(&mut memory, SecretTerms { revives: true, ..SecretTerms::default() }, &["user/a=x robot/b=t"]);
    assert!(record(&memory, "user/a").revoked_ms > 0);
    play(&mut memory, SecretTerms::default(), &["robot/b= robot/c=t", "!user/a=y"]);
}

#[test]
fn no_other_command_changes_an_account() {
    let mut memory = adopted();
    for name in ["user/a", "robot/a", "issuer/a", "revocations"] {
        let answer = memory.one(command(&format!("document {name} - text")));
        assert_eq!(answer.result, Err(Refusal::SecretsChanged), "{name}");
    }
    assert!(!is_applied(&mut memory, AccountsChange { held: Vec::new(), ..accounts("user/a=x") }));
}

#[test]
fn accounts_of_earlier_levels_are_adopted_once_and_before_any_change() {
    let mut memory = Memory::default();
    for line in ["level 7", "document robot/a - x", "level 8"] {
        memory.one(command(line)).result.expect(line);
    }
    play(&mut memory, SecretTerms::default(), &["!robot/a=y"]);
    let adopt =
        Command::AdoptAccounts { revocations: RevocationRecords::new(), held: Some(accounts("robot/a=x").held) };
    memory.one(adopt.clone());
    play(&mut memory, SecretTerms::default(), &["robot/a=y"]);
    memory.one(adopt);
    play(&mut memory, SecretTerms::default(), &["!robot/a=x"]);
}

#[test]
fn a_revocation_needs_no_room_and_is_later_than_all_before_whatever_the_date() {
    let mut memory = adopted();
    let others = String::from_iter((0..DOCUMENTS_MAX).map(|number| format!(" a/d{number}=x")));
    memory.one(command(&format!("documents -{others}"))).result.unwrap();
    for (account, now_ms, wanted_ms) in [
        ("user/corp/a", 5000, 5000),
        ("user/b", u64::MAX / 2, u64::MAX / 2),
        ("issuer/corp", 100, 5001),
        ("user/corp/c", 100, 5002),
    ] {
        let mut change = AccountsChange { revoked: vec![account.to_owned()], now_ms, ..AccountsChange::default() };
        change.documents.changes.push(DocumentChange { name: "revocations".parse().unwrap(), text: Some("x".into()) });
        assert!(is_applied(&mut memory, change));
        assert_eq!(record(&memory, account).revoked_ms, wanted_ms, "{account}");
    }
    assert_eq!(record(&memory, "user/corp/a").revoked_ms, 5000);
}

#[test]
fn an_account_only_displaces_its_own_fingerprints() {
    let mut memory = adopted();
    play(&mut memory, SecretTerms::default(), &["robot/a=x robot/b=y robot/c=v", "robot/a= robot/b="]);
    let many = Vec::from_iter((0..REVOKED_MAX).map(|number| fingerprint(&format!("many {number}"))));
    let valid = secret("robot/c", 'v').named;
    let revocations = [("robot/b", many), (UNKNOWN_ACCOUNT, vec![valid])]
        .map(|(account, fingerprints)| (account.to_owned(), RevocationRecord { revoked_ms: 0, fingerprints }));
    assert!(is_applied(&mut memory, AccountsChange { revocations: revocations.into(), ..AccountsChange::default() }));
    let kept = memory.rows.keys().filter(|key| key.starts_with(b"msecret-ended/") && key.ends_with(b"robot/b"));
    assert_eq!(kept.count(), REVOKED_MAX);
    assert_eq!(record(&memory, UNKNOWN_ACCOUNT), RevocationRecord::default());
    play(&mut memory, SecretTerms::default(), &["!robot/a=x", "robot/b=y"]);
}
