//! Limits the memory that documents take on every node. Their size says little about that: a compiled pattern takes many
//! times its length, and anchors repeat what they name.
//!
//! The limits only refuse growth. What is in force can always be applied again, reduced, replicated and restored.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::Arc;

use bytesize::ByteSize;
use flotilla_raft::{DocumentName, DocumentRoom};
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::{Document, InvalidDocument, split, yaml};

const ROOMS: [DocumentRoom; 3] = [DocumentRoom::General, DocumentRoom::Blocks, DocumentRoom::Delegable];

/// The most memory for the documents of each [`DocumentRoom`], in bytes.
const GENERAL_MEMORY_MAX: usize = 64 << 20;
const BLOCKS_MEMORY_MAX: usize = 32 << 20;
const DELEGABLE_MEMORY_MAX: usize = 128 << 20;

/// The memory beyond which owners cannot add to their documents, in bytes. The rest is left to administrators.
const OWNED_MEMORY_MAX: usize = 112 << 20;

/// The most memory for the new documents with anchors in one request, in bytes.
const EXPANDED_MEMORY_MAX: usize = 64 << 20;

/// The estimated memory for a document, for each of its values, for each byte of a value, and for each wildcard or choice.
const DOCUMENT_BYTES: usize = 1024;
const VALUE_BYTES: usize = 160;
const COPIES_OF_TEXT: usize = 3;
const WILDCARD_BYTES: usize = 128;

/// A document in force, with its estimated memory.
#[derive(Clone, Default)]
pub(crate) struct Footprint {
    text: Arc<str>,
    bytes: usize,
}

/// The footprints of all documents in force.
pub(crate) type Footprints = BTreeMap<DocumentName, Footprint>;

impl Footprint {
    pub(super) fn new(text: Arc<str>) -> Self {
        Self { bytes: estimate(&text), text }
    }
}

/// Refuses a change that takes the documents of a room beyond their memory, or further beyond it.
pub(crate) fn check_change(
    in_force: &Footprints,
    put: &[Document],
    deleted: &[DocumentName],
    level: u32,
    is_by_owner: bool,
) -> Result<(), InvalidDocument> {
    let before = BTreeMap::from_iter(in_force.iter().map(|(name, footprint)| (name, footprint.bytes)));
    let mut after = before.clone();
    after.extend(put.iter().map(|document| (&document.name, estimate(&document.text))));
    for name in deleted {
        after.remove(name);
    }

    for room in ROOMS {
        let is_in_room = |name: &DocumentName| DocumentRoom::of(name, level) == Some(room);
        let total = |sizes: &BTreeMap<&DocumentName, usize>| -> usize {
            sizes.iter().filter(|(name, _)| is_in_room(name)).map(|(_, bytes)| bytes).sum()
        };
        let (what, limit) = limit_of(room, is_by_owner);
        if total(&after) <= limit.max(total(&before)) {
            continue;
        }
        let largest = after.iter().filter(|(name, _)| is_in_room(name)).max_by_key(|(_, bytes)| **bytes);
        let advice = match largest {
            Some((name, bytes)) if !is_by_owner => {
                format!("delete or shorten some first; the largest is {name}, with {}", ByteSize(*bytes as u64))
            }
            _ => "delete or shorten some of yours first, or ask an administrator".to_owned(),
        };
        let limit = ByteSize(limit as u64);
        return Err(InvalidDocument(format!(
            "the {what} would take more than {limit} of each node's memory: {advice}"
        )));
    }
    Ok(())
}

/// The documents that take more than 90 % of their memory, in words, each with that limit.
pub(crate) fn nearly_full(in_force: &Footprints, level: u32) -> Vec<(&'static str, ByteSize)> {
    let mut found = Vec::new();
    for room in ROOMS {
        let in_room = in_force.iter().filter(|(name, _)| DocumentRoom::of(name, level) == Some(room));
        let (what, limit) = limit_of(room, true);
        if in_room.map(|(_, footprint)| footprint.bytes).sum::<usize>() > limit - limit / 10 {
            found.push((what, ByteSize(limit as u64)));
        }
    }
    found
}

/// The documents of a room in words, and the most memory for them in bytes.
fn limit_of(room: DocumentRoom, is_for_owner: bool) -> (&'static str, usize) {
    match room {
        DocumentRoom::General => ("policies, users and other documents", GENERAL_MEMORY_MAX),
        DocumentRoom::Blocks => ("blocks", BLOCKS_MEMORY_MAX),
        DocumentRoom::Delegable if is_for_owner => ("documents of all teams", OWNED_MEMORY_MAX),
        DocumentRoom::Delegable => ("robots and named access and retention documents", DELEGABLE_MEMORY_MAX),
    }
}

/// Refuses a text whose anchors expand to too much, before anything in it is compiled. Documents that are in force do not
/// count.
pub(crate) fn check_anchors(text: &str, in_force: &Footprints) -> Result<(), InvalidDocument> {
    let known: HashSet<&str> = in_force.values().map(|footprint| &*footprint.text).collect();
    let mut bytes = 0;
    for (line, document) in split(text) {
        if may_have_anchors(&document) && !known.contains(document.as_str()) {
            bytes += estimate(&document);
        }
        if bytes > EXPANDED_MEMORY_MAX {
            return Err(InvalidDocument(format!(
                "line {line}: with their anchors expanded, the documents would take more than {} of memory: repeat less, or \
                 replace long lists with patterns such as team/**",
                ByteSize(EXPANDED_MEMORY_MAX as u64)
            )));
        }
    }
    Ok(())
}

/// Whether a text may take more memory than its length suggests.
pub(crate) fn may_have_anchors(text: &str) -> bool {
    text.contains('&')
}

/// The memory that a node needs for a document, in bytes.
fn estimate(text: &str) -> usize {
    let values_bytes = match yaml(text) {
        Ok(ValueMemory(bytes)) => bytes,
        // A value that can only be read with its type must not hide the others.
        Err(_) if may_have_anchors(text) && yaml::<IgnoredAny>(text).is_ok() => EXPANDED_MEMORY_MAX,
        Err(_) => text.len() * WILDCARD_BYTES,
    };
    DOCUMENT_BYTES + text.len() + values_bytes
}

/// The estimated memory of a value and all that it contains, in bytes.
struct ValueMemory(usize);

impl<'de> Deserialize<'de> for ValueMemory {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueMemory(VALUE_BYTES))
    }
}

impl<'de> Visitor<'de> for ValueMemory {
    type Value = Self;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("any value")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some((Self(name_bytes), Self(value_bytes))) = fields.next_entry()? {
            // Most names are those of fields, which take no memory of their own.
            self.0 += name_bytes - VALUE_BYTES + value_bytes;
        }
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<Self, A::Error> {
        while let Some(Self(bytes)) = elements.next_element()? {
            self.0 += bytes;
        }
        Ok(self)
    }

    fn visit_str<E>(self, text: &str) -> Result<Self, E> {
        let wildcards = text.bytes().filter(|byte| b"*?[{,".contains(byte)).count();
        Ok(Self(self.0 + text.len() * COPIES_OF_TEXT + wildcards * WILDCARD_BYTES))
    }

    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }

    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft::{DELEGABLE_MAX, level};

    use super::super::parse_all;
    use super::*;

    const POLICY: &str = "kind: policy\nname: new\nmode: warn\ndefault: deny\n";

    fn in_force(name: &str, bytes: usize) -> Footprints {
        [(name.parse().unwrap(), Footprint { bytes, ..Footprint::default() })].into()
    }

    fn check(in_force: &Footprints, text: &str, is_by_owner: bool) -> Result<(), InvalidDocument> {
        check_change(in_force, &parse_all(text).unwrap(), &[], level::FLOOR, is_by_owner)
    }

    #[test]
    fn a_full_room_takes_nothing_more_but_can_shrink_and_leaves_the_others_open() {
        let mut full = in_force("policy/old", 2 * GENERAL_MEMORY_MAX);
        assert_eq!(nearly_full(&full, level::FLOOR), [("policies, users and other documents", ByteSize::mib(64))]);
        let refusal = check(&full, POLICY, false).unwrap_err().to_string();
        assert!(refusal.contains("64.0 MiB") && refusal.contains("the largest is policy/old"), "{refusal}");
        assert_eq!(check(&full, "kind: access\nname: pay\nrules: []\n", false), Ok(()));
        full.append(&mut in_force("policy/new", 100_000));
        assert_eq!(check(&full, POLICY, false), Ok(()));
    }

    #[test]
    fn owners_leave_memory_to_administrators_and_learn_nothing_about_other_teams() {
        let full = in_force("access/web", OWNED_MEMORY_MAX);
        let access = "kind: access\nname: pay\nrules: []\n";
        assert!(check(&full, access, true).is_err_and(|refusal| !refusal.0.contains("web")));
        assert_eq!(check(&full, access, false), Ok(()));
    }

    #[test]
    fn as_many_usual_documents_of_teams_fit_as_may_exist() {
        let rule = "- {who: [group:pay, robot:pay.ci], repositories: [pay/**], allow: [pull, push]}\n";
        assert!(
            estimate(&format!("kind: access\nname: pay\nrules:\n{}", rule.repeat(3))) * DELEGABLE_MAX
                < OWNED_MEMORY_MAX
        );
    }

    #[test]
    fn anchors_count_as_often_as_they_are_used_unless_the_document_is_in_force() {
        let pattern = "?".repeat(1000);
        let text =
            |uses: usize| format!("{POLICY}rules: ~\nnamespaces: [1e999, &a '{pattern}'{}]\n", ", *a".repeat(uses));
        assert_eq!(check_anchors(&text(10), &Footprints::new()), Ok(()));
        assert!(check_anchors(&text(900), &Footprints::new()).is_err());
        let known = [("policy/new".parse().unwrap(), Footprint::new(text(900).into()))].into();
        assert_eq!(check_anchors(&text(900), &known), Ok(()));
    }
}
