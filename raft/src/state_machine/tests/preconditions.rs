//! Commands check their preconditions before their first write.

use std::collections::BTreeSet;

use flotilla_storage::{Rows, StorageError};

use super::memory::Memory;
use super::scenario::{command, digest};
use crate::answer::{Outcome, Refusal};
use crate::command::{Command, FollowAction, FollowCommand, UnchangedRepository};
use crate::level::Levels;
use crate::records::{FormerManifest, Referrer, TagRecord, TagVersion};
use crate::rules::Rules;
use crate::state_machine::{keys, revival_refusal};
use crate::wire_tests;

const IMMUTABLE: &str = r#"rules - {"immutable_tags":[{"name":"n","repositories":"**","tags":"*"}]}"#;

/// The index `old` had the tag `v1`, and was deleted with its platform and its layer. Now `v1` points at `new`.
const DELETED: &str = "level 8; link app layer x; put app part - layer; put app old v1 - part; put app new v1 -; \
                       delete-manifest app old; delete-manifest app part; unlink app layer";

/// Panics if the writes of a refused command change a row. [`Memory`] calls this for every refusal in every test.
pub(super) fn assert_unchanged(memory: &Memory, refused: &Command, writes: Rows) {
    let is_change = |(key, value): &(Vec<u8>, Option<Vec<u8>>)| memory.rows.get(key) != value.as_ref();
    let changed: Vec<Vec<u8>> = writes.into_iter().filter(is_change).map(|(key, _)| key).collect();
    // The deletion of a repository takes several entries. If a later one is refused, it has to end the deletion.
    let ends_deletion = changed.iter().any(|key| key.starts_with(&keys::deletions()) && memory.rows.contains_key(key));
    let changed: Vec<String> = changed.iter().map(|key| key.escape_ascii().to_string()).collect();
    assert!(changed.is_empty() || ends_deletion, "{refused:?} was refused, but has changed {changed:?}");
}

fn after(lines: &str) -> Memory {
    let mut memory = Memory::default();
    for line in lines.split("; ") {
        memory.one(command(line)).result.expect(line);
    }
    memory
}

fn holds(memory: &Memory, name: &str) -> bool {
    memory.rows.contains_key(&keys::manifest(&"app".parse().unwrap(), &digest(name)))
}

/// One command of each kind: those that have golden files.
fn samples() -> Vec<Command> {
    let mut samples: Vec<Command> = wire_tests::commands().into_iter().map(|(_, command)| command).collect();
    samples.extend(wire_tests::account_commands());
    samples.extend(wire_tests::replica_commands());
    samples.extend(wire_tests::declared_commands());
    samples.extend(wire_tests::clock_commands());
    samples.extend(wire_tests::owner_commands());
    samples.extend(wire_tests::pull_commands());
    samples.extend(wire_tests::unchanged_commands());
    samples.push(wire_tests::undo_as_owner());
    samples.push(wire_tests::restore_tags());
    samples.extend(wire_tests::restore_commands());
    samples.push(wire_tests::sighting());
    samples.extend(wire_tests::visibility_and_logout());
    samples.extend(wire_tests::quota_and_copy_commands());
    let follow = FollowCommand { name: "follow/main".parse().unwrap(), since: 0, action: FollowAction::Lead };
    samples.push(Command::Follow(Box::new(follow)));
    samples
}

#[test]
fn there_is_a_sample_of_every_command() {
    // serde lists all variants when it meets an unknown one.
    let error = serde_json::from_str::<Command>("\"?\"").unwrap_err().to_string();
    let variants: BTreeSet<&str> = error.split('`').skip(3).step_by(2).collect();
    assert!(variants.contains("Found") && variants.contains("Undo"), "{error}");
    let texts: Vec<String> = samples().iter().map(|sample| format!("{sample:?}")).collect();
    let sampled: BTreeSet<&str> = texts.iter().filter_map(|text| text.split([' ', '(']).next()).collect();
    assert_eq!(sampled, variants, "add the new command to `commands` in wire_tests.rs");
}

/// Commands that prepare what the samples need, or get in their way.
const SURROUNDINGS: [&str; 16] = [
    "link library/redis b x",
    "unlink library/redis b",
    "put library/redis m latest b",
    "put library/redis other latest -",
    "put library/redis index v1 - m",
    "put library/redis scan - - - - m",
    "delete-manifest library/redis m",
    "delete-manifest library/redis index",
    "roll-back library/redis latest m m absent",
    "roll-back library/redis v1 index m,index",
    "delete-unneeded library/redis scan 0",
    "block evidence m",
    "block evidence -",
    r#"space {"retained":[],"quotas":[{"repositories":"library/**","bytes":6}]}"#,
    IMMUTABLE,
    "rules - {}",
];

proptest::proptest! {
    #[test]
    fn a_refused_command_changes_no_row(
        choices in proptest::collection::vec(proptest::prelude::any::<proptest::sample::Index>(), 20..120),
    ) {
        let mut commands = samples();
        commands.extend(SURROUNDINGS.into_iter().chain(SURROUNDINGS).map(command));
        let mut memory = after(&format!("level {}", Levels::SUPPORTED.highest));
        for choice in choices {
            memory.one(choice.get(&commands).clone());
        }
    }
}

#[test]
fn a_rollback_brings_back_the_whole_image_and_moves_the_tag() {
    let mut memory = after(DELETED);
    assert_eq!(memory.one(command("roll-back app v1 old part,old new")).result, Ok(Outcome::Done));
    let app = "app".parse().unwrap();
    let tag: TagRecord = memory.row(&keys::tag(&app, &"v1".parse().unwrap())).unwrap();
    assert_eq!(tag.digest, digest("old"));
    assert!(holds(&memory, "old") && holds(&memory, "part"));
    assert!(memory.rows.contains_key(&keys::link(&app, &digest("layer"))));
}

#[test]
fn a_refused_rollback_brings_nothing_back() {
    let refusal = |obstacle: &str, rollback: &str| {
        let mut memory = after(&format!("{DELETED}; {obstacle}"));
        let refusal = memory.one(command(rollback)).result.expect_err(obstacle);
        assert!(!holds(&memory, "old") && !holds(&memory, "part"), "{obstacle}");
        refusal
    };
    let whole = "roll-back app v1 old part,old";
    assert!(matches!(refusal("level 8", "roll-back app v1 old part,old absent"), Refusal::ConditionFailed { .. }));
    assert!(matches!(refusal(IMMUTABLE, whole), Refusal::TagImmutable { .. }));
    assert_eq!(refusal("level 8", "roll-back app v1 old old"), Refusal::ContentMissing(vec![digest("part")]));
    assert_eq!(refusal("level 8", "roll-back app v1 old part"), Refusal::ManifestUnknown);
    assert_eq!(refusal("shelve app; resume app", whole), Refusal::ManifestUnknown);
}

#[test]
fn a_referrer_that_was_deleted_before_level_7_returns_with_the_entry_in_the_command() {
    let mut memory =
        after("level 6; put app image - -; put app scan v1 - - - image; delete-manifest app scan; level 8");
    let Command::RollBackTag(mut rollback) = command("roll-back app v1 scan scan") else { unreachable!() };
    assert_eq!(memory.one(Command::RollBackTag(rollback.clone())).result, Err(Refusal::ReferrerNotKept));

    let referrer = Referrer { media_type: "m".into(), size: 4, artifact_type: None, annotations: Default::default() };
    rollback.referrers.push((digest("scan"), referrer.clone()));
    assert_eq!(memory.one(Command::RollBackTag(rollback)).result, Ok(Outcome::Done));
    let listed = keys::referrer(&"app".parse().unwrap(), &digest("image"), &digest("scan"));
    assert_eq!(memory.row(&listed), Some(referrer));
}

#[test]
fn a_rollback_needs_room_for_what_returns() {
    // In these tests, a name is as long as its content: `new` is held, and `old`, `part` and `layer` return.
    for (quota, fits) in [(14, false), (15, true)] {
        let space = format!(r#"space {{"retained":[],"quotas":[{{"repositories":"app","bytes":{quota}}}]}}"#);
        let mut memory = after(&format!("{DELETED}; {space}"));
        let result = memory.one(command("roll-back app v1 old part,old")).result;
        assert_eq!(result.is_ok(), fits, "{result:?}");
        assert_eq!(holds(&memory, "old"), fits);
    }
}

/// The tags `a` and `b` pointed at the images `one` and `two`, and were deleted with them.
const TWO_DELETED: &str = "level 9; put app one a -; put app two b -; delete-manifest app one; delete-manifest app two";

fn restore_both() -> Command {
    let rollback = |line: &str| {
        let Command::RollBackTag(rollback) = command(line) else { unreachable!() };
        *rollback
    };
    Command::RestoreTags(vec![rollback("roll-back app a one one absent"), rollback("roll-back app b two two absent")])
}

#[test]
fn restored_tags_have_their_images_and_their_places_in_the_order_of_pushes() {
    let mut memory = after(TWO_DELETED);
    assert_eq!(memory.one(restore_both()).result, Ok(Outcome::Done));
    for (tag, image, pushed_at) in [("a", "one", 2), ("b", "two", 3)] {
        let record: TagRecord = memory.row(&keys::tag(&"app".parse().unwrap(), &tag.parse().unwrap())).unwrap();
        assert_eq!((record.digest, record.pushed_revision()), (digest(image), pushed_at));
        assert!(holds(&memory, image));
    }
}

#[test]
fn a_rollback_only_keeps_the_place_of_a_tag_if_it_takes_back_its_deletion() {
    for (level, image, pushed_at) in [(11, "one", 2), (11, "two", 6), (10, "one", 6)] {
        let mut memory = after(&TWO_DELETED.replace("level 9", &format!("level {level}")));
        assert_eq!(memory.one(command(&format!("roll-back app a {image} {image}"))).result, Ok(Outcome::Done));
        let record: TagRecord = memory.row(&keys::tag(&"app".parse().unwrap(), &"a".parse().unwrap())).unwrap();
        assert_eq!((record.digest, record.pushed_revision()), (digest(image), pushed_at), "level {level}");
    }
}

#[test]
fn a_tag_that_a_person_brings_back_is_no_repetition_for_a_later_undo() {
    for (level, command, repeats) in
        [(11, command("roll-back app a one one"), None), (11, restore_both(), None), (10, restore_both(), Some(2))]
    {
        let mut memory = after(&TWO_DELETED.replace("level 9", &format!("level {level}")));
        assert_eq!(memory.one(command).result, Ok(Outcome::Done));
        let key = keys::version(&"app".parse().unwrap(), &"a".parse().unwrap(), 6);
        assert_eq!(memory.row::<TagVersion>(&key).unwrap().lineage.repeats, repeats, "level {level}");
    }
}

#[test]
fn no_tag_is_restored_if_one_has_changed_or_their_images_exceed_a_quota_together() {
    let refusal = |obstacle: &str| {
        let mut memory = after(&format!("{TWO_DELETED}; {obstacle}"));
        let refusal = memory.one(restore_both()).result.expect_err(obstacle);
        assert!(!holds(&memory, "one"), "{obstacle}");
        refusal
    };
    assert!(matches!(refusal("put app new b -"), Refusal::ConditionFailed { .. }));
    assert!(matches!(refusal("put app new b -; delete-tag app b"), Refusal::ConditionFailed { .. }));
    let quota = r#"space {"retained":[],"quotas":[{"repositories":"app","bytes":5}]}"#;
    assert!(matches!(refusal(quota), Refusal::QuotaExceeded { .. }));
}

#[test]
fn a_manifest_that_cannot_be_revived_names_what_it_lacks() {
    let memory = after(DELETED);
    let app = "app".parse().unwrap();
    let refusal = |name: &str| {
        let former: FormerManifest = memory.row(&keys::former(&app, &digest(name))).unwrap();
        let exists = |key: &[u8]| Ok::<_, StorageError>(memory.rows.contains_key(key));
        revival_refusal(&Rules::default(), &app, &digest(name), &former, exists).unwrap()
    };
    assert_eq!(refusal("part"), None);
    assert_eq!(refusal("old"), Some(Refusal::ContentMissing(vec![digest("part")])));
}

#[test]
fn an_old_scan_stays_if_anything_has_come_to_need_it() {
    let scanned = "level 8; put app image v1 -; put app scan - - - - image";
    let delete = || command("delete-unneeded app scan 0");
    assert_eq!(after(scanned).one(delete()).result, Ok(Outcome::Done));
    for change in [
        "move app:kept=scan",
        "put app index - - scan",
        "block evidence image",
        "block evidence scan",
        r#"space {"retained":[],"quotas":[]}"#,
    ] {
        let mut memory = after(&format!("{scanned}; {change}"));
        assert!(memory.one(delete()).result.is_err(), "{change}");
        assert!(holds(&memory, "scan"), "{change}");
    }
}

#[test]
fn from_level_8_on_the_state_knows_up_to_which_revision_it_has_forgotten_blocks() {
    for (level, floor) in [(7, None), (8, Some(3_u64))] {
        let mut memory = after(&format!("level {level}"));
        for _ in 0..crate::VERSIONS_MAX + 2 {
            memory.one(command("block often m"));
        }
        for _ in 0..crate::VERSIONS_MAX + 2 {
            memory.one(command("document policy/often - text"));
        }
        assert_eq!(memory.row(&keys::blocks_floor()), floor);
    }
}

fn app_is_unchanged(memory: &Memory) -> UnchangedRepository {
    UnchangedRepository { repository: "app".parse().unwrap(), since: memory.index }
}

#[test]
fn a_confirmed_deletion_is_refused_after_any_change_of_the_repository() {
    for (changes, is_deleted) in
        [("put other image v1 -", true), ("put app new v2 -", false), ("move app:v2=image; delete-tag app v2", false)]
    {
        let mut memory = after("level 9; put app image v1 -");
        let condition = app_is_unchanged(&memory);
        for line in changes.split("; ") {
            memory.one(command(line)).result.expect(line);
        }
        let refusal = memory.one(Command::ShelveIfUnchanged(condition)).result.err();
        assert_eq!(refusal, if is_deleted { None } else { Some(Refusal::RepositoryChanged) }, "{changes}");
        assert_eq!(memory.rows.contains_key(&keys::deleted(&"app".parse().unwrap())), is_deleted, "{changes}");
    }
}

#[test]
fn a_confirmed_restoration_is_refused_after_a_push() {
    let mut memory = after("level 9; put app image v1 -; shelve app; resume app");
    let Command::Undo(steps) = command("revive app image") else { unreachable!() };
    let outdated = app_is_unchanged(&memory);
    memory.one(command("put app new v1 -")).result.unwrap();
    assert_eq!(memory.one(Command::UndoIfUnchanged(outdated, steps.clone())).result, Err(Refusal::RepositoryChanged));
    assert!(!holds(&memory, "image"));

    let current = app_is_unchanged(&memory);
    assert_eq!(memory.one(Command::UndoIfUnchanged(current, steps)).result, Ok(Outcome::Done));
    assert!(holds(&memory, "image"));
}

#[test]
fn a_repository_counts_as_changed_after_too_many_changes_of_others() {
    let mut memory = after("level 9; put app image v1 -; put other image v1 -");
    let condition = app_is_unchanged(&memory);
    for number in 0..101 {
        memory.one(command(&format!("move other:t{number}=image"))).result.unwrap();
    }
    assert_eq!(memory.one(Command::ShelveIfUnchanged(condition)).result, Err(Refusal::RepositoryChanged));
}

#[test]
fn a_repository_counts_as_changed_if_changes_have_been_forgotten() {
    let mut memory = after("level 9; put app image v1 -");
    let condition = app_is_unchanged(&memory);
    memory.one(command("put app new v2 -")).result.unwrap();
    // Twice the time of the history passes in steps, because a gap would pause the forgetting.
    for _ in 0..14 * 24 {
        memory.waited_ms += 60 * 60 * 1000;
        memory.one(command("level 9")).result.unwrap();
    }
    assert!(memory.rows.contains_key(&keys::changes_floor()));
    assert_eq!(memory.one(Command::ShelveIfUnchanged(condition)).result, Err(Refusal::RepositoryChanged));
}
