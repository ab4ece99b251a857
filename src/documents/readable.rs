//! Reduces a block or an account of a later release to what an earlier one can read, so that it does not stop a replica.

use flotilla_raft::{DocumentKind, DocumentName};
use serde_json::{Map, Value};

use super::{Document, parse_stored};
use crate::values::tree;

/// The fields of a block that every release with replicas knows.
const BLOCK_FIELDS: [&str; 7] = ["kind", "name", "image", "reason", "digests", "unresolved", "former_tags"];

/// A document in a form that all nodes understand at this level, and that allows no more than the original; `None` if there is no
/// such form. An unknown field may be a restriction, so whatever has one is left out. Only a block keeps its known fields.
pub(crate) fn at_level(name: &DocumentName, text: &str, level: u32) -> Option<Document> {
    let read = |text: &str| parse_stored(text).ok()?.pop().filter(|it| it.name == *name && it.level <= level);
    let read_fields = |fields: &Map<String, Value>| read(&serde_json::to_string(fields).ok()?);
    if let Some(document) = read(text) {
        return Some(document);
    }
    let mut fields = tree::fields(text).ok()?;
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
        let current = reduced("access", text, level::FLOOR).unwrap();
        assert!(current.contains("robot:ci") && current.contains("robot:site") && !current.contains("night"));
        assert_eq!(reduced("access", &format!("{text}deny: [a]\n"), level::FLOOR), None);
    }

    #[test]
    fn a_block_with_an_unknown_field_still_blocks() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let text =
            format!("{{kind: block, name: b, image: 'app:1', reason: bad, digests: ['{digest}'], until: never}}");
        assert!(reduced("block/b", &text, level::FLOOR).unwrap().contains(&digest));
    }
}
