//! Reduces a block or an account of a later release to what an earlier one can read, so that it does not stop a follower.

use flotilla_raft::level::TEAMS;
use flotilla_raft::{DocumentKind, DocumentName};
use serde_json::{Map, Value};

use super::account::team_in;
use super::{Document, parse_stored};
use crate::values::tree;

/// The fields of a block that every release with followers knows.
const BLOCK_FIELDS: [&str; 7] = ["kind", "name", "image", "reason", "digests", "unresolved", "former_tags"];

/// The fields of a delegation that only allow something, and that levels below [`TEAMS`] do not know.
const OWNER_FIELDS: [&str; 2] = ["owners", "public"];

/// A document in a form that all nodes understand at this level, and that allows no more than the original; `None` if there is no
/// such form. An unknown field may be a restriction, so whatever has one is left out. Only a block keeps its known fields.
pub(crate) fn at_level(name: &DocumentName, text: &str, level: u32) -> Option<Document> {
    let read = |text: &str| parse_stored(text).ok()?.pop().filter(|it| it.name == *name && it.level <= level);
    let read_fields = |fields: &Map<String, Value>| read(&serde_json::to_string(fields).ok()?);
    // Without its team, the robot would be global: every rule would count for it, and it would outlast its delegation.
    if level < TEAMS && name.kind() == DocumentKind::Robot && team_in(text).is_some() {
        return None;
    }
    if let Some(document) = read(text) {
        return Some(document);
    }
    let mut fields = tree::fields(text).ok()?;
    if level < TEAMS
        && remove_owners(&mut fields)
        && let Some(document) = read_fields(&fields)
    {
        return Some(document);
    }
    let list = match name.kind() {
        DocumentKind::Access => "rules",
        DocumentKind::Robot => "tokens",
        DocumentKind::Block => {
            fields.retain(|field, _| BLOCK_FIELDS.contains(&field.as_str()));
            return read_fields(&fields);
        }
        _ => return None,
    };
    let Value::Array(mut entries) = fields.remove(list)? else { return None };
    let mut head = fields.clone();
    // They have no bearing on a rule, and reading them again for each one would take long.
    head.remove("delegations");
    entries.retain(|entry| {
        let mut alone = head.clone();
        alone.insert(list.to_owned(), Value::Array(vec![entry.clone()]));
        read_fields(&alone).is_some()
    });
    fields.insert(list.to_owned(), Value::Array(entries));
    read_fields(&fields)
}

/// Whether a text is valid, but only from a level above this one.
pub(crate) fn is_above(text: &str, level: u32) -> bool {
    parse_stored(text).is_ok_and(|documents| documents.iter().any(|document| document.level > level))
}

/// Removes the owners from the delegations of a document. Returns whether there were any.
fn remove_owners(fields: &mut Map<String, Value>) -> bool {
    let Some(Value::Array(delegations)) = fields.get_mut("delegations") else { return false };
    let mut has_removed = false;
    for delegation in delegations.iter_mut().filter_map(Value::as_object_mut) {
        let before = delegation.len();
        delegation.retain(|field, _| !OWNER_FIELDS.contains(&field.as_str()));
        has_removed |= delegation.len() < before;
    }
    has_removed
}

#[cfg(test)]
mod tests {
    use flotilla_raft::level;

    use super::*;

    fn reduced(name: &str, text: &str, level: u32) -> Option<String> {
        at_level(&name.parse().unwrap(), text, level).map(|document| document.text)
    }

    #[test]
    fn rules_with_unknown_parts_grant_nothing_and_the_others_stay() {
        let text = "kind: access\nrules:\n- {who: ['robot:ci'], may: push, repositories: [a]}\n\
                    - {who: ['robot:night'], may: push, repositories: [a], until: tomorrow}\n\
                    - {who: ['robot:site'], may: follow, repositories: [a]}\n";
        let current = reduced("access", text, level::SITES).unwrap();
        assert!(current.contains("robot:ci") && current.contains("robot:site") && !current.contains("night"));
        assert!(!reduced("access", text, level::BLOCKS).unwrap().contains("robot:site"));
        assert_eq!(reduced("access", &format!("{text}deny: [a]\n"), level::SITES), None);
    }

    #[test]
    fn a_level_without_teams_gets_the_delegations_and_rules_but_no_owners() {
        let teams = "kind: access\ndelegations:\n- {name: pay, path: pay, owners: ['group:leads'], public: true}\n";
        let bare = r#"{"kind":"access","delegations":[{"name":"pay","path":"pay"}]}"#;
        assert_eq!(reduced("access", teams, level::TEAMS).unwrap(), teams);
        assert_eq!(reduced("access", teams, level::SITES).unwrap().trim(), bare);
        assert!(is_above(teams, level::SITES) && !is_above(bare, level::SITES));

        let rule = "rules:\n- {who: ['user:root'], may: admin}\n";
        for more in ["", "- {who: ['user:night'], may: admin, until: tomorrow}\n"] {
            let text = reduced("access", &format!("{teams}{rule}{more}"), level::FOLLOWS).unwrap();
            assert!(text.contains("user:root") && text.contains(r#""path":"pay""#), "{text}");
            assert!(!text.contains("leads") && !text.contains("night"), "{text}");
            // The follower stores this text, and must get the same digest for it as its source.
            assert_eq!(reduced("access", &text, level::FOLLOWS).unwrap(), text);
        }
        assert_eq!(reduced("access", &teams.replace("public", "until"), level::SITES), None);
    }

    #[test]
    fn the_robot_of_a_team_never_becomes_global() {
        let text = "{kind: robot, name: ci, team: pay, tokens: []}\n";
        assert_eq!(reduced("robot/ci", text, level::TEAMS).unwrap(), text);
        assert_eq!(reduced("robot/ci", text, level::SITES), None);
    }

    #[test]
    fn a_block_with_an_unknown_field_still_blocks() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let text =
            format!("{{kind: block, name: b, image: 'app:1', reason: bad, digests: ['{digest}'], until: never}}");
        assert!(reduced("block/b", &text, level::SITES).unwrap().contains(&digest));
    }
}
