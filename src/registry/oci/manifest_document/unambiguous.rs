//! Accepts only JSON that all parsers read alike. If a key appears twice, some parsers use the first value and others
//! the last. Go also accepts `Layers` for `layers`. A client could then run another image than the one that was checked
//! here.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fmt;

use flotilla_storage::Digest;
use serde::Deserialize;
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

use super::DESCRIPTORS_MAX;

/// The deepest nesting that is accepted. Some parsers read no more than this by default.
const DEPTH_MAX: usize = 64;

/// What is wrong with a document.
#[derive(Debug)]
pub(super) enum Flaw {
    /// The document is not JSON.
    NotJson(String),
    /// Parsers may read the document differently.
    Ambiguous(String),
}

/// Reads a document to its end and returns the digests among its values, at most one more than [`DESCRIPTORS_MAX`].
/// Outside annotations, no key may differ from one of `fields` only in case.
pub(super) fn check(text: &[u8], fields: &[&str]) -> Result<BTreeSet<Digest>, Flaw> {
    let mut digests = BTreeSet::new();
    let mut document = serde_json::Deserializer::from_slice(text);
    let value = Value { fields, depth: 0, digests: &mut digests };
    match value.deserialize(&mut document).and_then(|()| document.end()) {
        Ok(()) => Ok(digests),
        Err(error) if error.is_data() => Err(Flaw::Ambiguous(error.to_string())),
        Err(error) => Err(Flaw::NotJson(error.to_string())),
    }
}

/// A value that is read but not kept. A document of many small values would take many times its size in memory.
struct Value<'a> {
    fields: &'a [&'a str],
    depth: usize,
    digests: &'a mut BTreeSet<Digest>,
}

#[derive(Deserialize)]
struct Key<'a>(#[serde(borrow)] Cow<'a, str>);

impl Value<'_> {
    /// The reader for a value inside this list or object.
    fn inner<E: de::Error>(&mut self) -> Result<Value<'_>, E> {
        if self.depth == DEPTH_MAX {
            return Err(E::custom(format_args!("lists and objects are nested more than {DEPTH_MAX} levels deep")));
        }
        Ok(Value { fields: self.fields, depth: self.depth + 1, digests: self.digests })
    }

    fn check_key<E: de::Error>(&self, key: &str) -> Result<(), E> {
        if self.fields.contains(&key) {
            return Ok(());
        }
        match self.fields.iter().find(|field| folded(field).eq(folded(key))) {
            Some(field) => Err(E::custom(format_args!("the key {key:?} must be written {field:?}"))),
            None => Ok(()),
        }
    }
}

/// Folds case as Go does when it compares field names, where `ſ` equals `s`.
fn folded(text: &str) -> impl Iterator<Item = char> {
    text.chars().flat_map(char::to_lowercase).flat_map(char::to_uppercase)
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("any JSON")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        let mut keys = BTreeSet::new();
        while let Some(Key(key)) = entries.next_key()? {
            self.check_key(&key)?;
            if keys.contains(&key) {
                return Err(de::Error::custom(format_args!("the key {key:?} appears twice in one object")));
            }
            let mut value = self.inner()?;
            if key == "annotations" {
                value.fields = &[];
            }
            entries.next_value_seed(value)?;
            keys.insert(key);
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut values: A) -> Result<(), A::Error> {
        while values.next_element_seed(self.inner()?)?.is_some() {}
        Ok(())
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        if self.digests.len() <= DESCRIPTORS_MAX
            && let Ok(digest) = text.parse::<Digest>()
        {
            self.digests.insert(digest);
        }
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}
