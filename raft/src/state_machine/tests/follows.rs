//! Who may change followed repositories.

use super::memory::Memory;
use super::scenario::command;
use crate::answer::Refusal;
use crate::command::Command;
use crate::command::{FollowAction, FollowCommand};
use crate::follow::{FollowScope, Mirrored, SourcePosition};

/// Returns the revision.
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
    FollowAction::Advance { base, changes, postpones: false, position: Some(SourcePosition::default()) }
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
