//! The annotations of a manifest or a descriptor.

use std::fmt;

use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// How many annotations [`Annotations::abridged`] keeps.
const ABRIDGED_COUNT: usize = 64;

/// How many bytes of each name and value [`Annotations::abridged`] keeps.
const ABRIDGED_BYTES: usize = 256;

/// Names with their values. A manifest can have half a million, which would take ten times its size as separate
/// strings, so they share one. They are encoded as a list of pairs.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Annotations {
    text: String,
    /// Where each name and each value ends in `text`, in turns.
    ends: Vec<u32>,
}

impl Annotations {
    /// Appends an annotation. All of them together must have less than 4 GiB.
    pub fn push(&mut self, name: &str, value: &str) {
        for part in [name, value] {
            self.text.push_str(part);
            self.ends.push(self.text.len() as u32);
        }
    }

    /// The names with their values.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> + ExactSizeIterator {
        (0..self.ends.len() / 2).map(|position| self.pair(position))
    }

    /// The last value with this name.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().rfind(|(found, _)| *found == name).map(|(_, value)| value)
    }

    /// Whether there is no annotation.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The same annotations in the order of their names.
    pub fn sorted(self) -> Self {
        if self.iter().is_sorted_by_key(|(name, _)| name) {
            return self;
        }
        let mut positions = Vec::from_iter(0..self.ends.len() / 2);
        positions.sort_by_key(|position| self.pair(*position).0);
        positions.into_iter().map(|position| self.pair(position)).collect()
    }

    /// The beginnings of the first annotations, which are enough to tell what something is.
    pub fn abridged(&self) -> Self {
        self.iter().take(ABRIDGED_COUNT).map(|(name, value)| (beginning(name), beginning(value))).collect()
    }

    /// The size of the names and values in an encoding that precedes each with its length in 8 bytes.
    pub(crate) fn encoded_bytes(&self) -> usize {
        self.text.len() + self.ends.len() * size_of::<u64>()
    }

    fn pair(&self, position: usize) -> (&str, &str) {
        let start = if position == 0 { 0 } else { self.ends[2 * position - 1] as usize };
        let middle = self.ends[2 * position] as usize;
        let end = self.ends[2 * position + 1] as usize;
        (&self.text[start..middle], &self.text[middle..end])
    }
}

fn beginning(text: &str) -> &str {
    &text[..text.floor_char_boundary(ABRIDGED_BYTES)]
}

impl<'a> FromIterator<(&'a str, &'a str)> for Annotations {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(pairs: I) -> Self {
        let mut annotations = Self::default();
        for (name, value) in pairs {
            annotations.push(name, value);
        }
        annotations
    }
}

impl fmt::Debug for Annotations {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_list().entries(self.iter()).finish()
    }
}

impl Serialize for Annotations {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
    }
}

impl<'de> Deserialize<'de> for Annotations {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(PairsVisitor)
    }
}

struct PairsVisitor;

impl<'de> Visitor<'de> for PairsVisitor {
    type Value = Annotations;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a list of names and values")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut pairs: A) -> Result<Annotations, A::Error> {
        let mut annotations = Annotations::default();
        while let Some((name, value)) = pairs.next_element::<(String, String)>()? {
            annotations.push(&name, &value);
        }
        Ok(annotations)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{self, Kind};

    #[test]
    fn annotations_are_encoded_as_the_pairs_of_earlier_releases() {
        let pairs = vec![("b", "ä"), ("", ""), ("a", "1")];
        let encoded = wire::encode(Kind::Row, &pairs).unwrap();
        let annotations: Annotations = wire::decode(Kind::Row, &encoded).unwrap();
        assert_eq!(wire::encode(Kind::Row, &annotations).unwrap(), encoded);
        assert_eq!(Vec::from_iter(annotations.sorted().iter()), [("", ""), ("a", "1"), ("b", "ä")]);
    }

    #[test]
    fn abridged_annotations_are_few_and_end_between_characters() {
        let long = "€".repeat(1000);
        let abridged = Annotations::from_iter(vec![("a", long.as_str()); 1000]).abridged();
        assert_eq!(abridged.iter().len(), ABRIDGED_COUNT);
        assert_eq!(abridged.get("a"), Some(&long[..255]));
    }
}
