//! JSON that a client has pushed, read with memory in proportion to its size. A tree of many small objects would take
//! seventy times the size of its text.

use std::fmt;

use flotilla_raft::Annotations;
use serde::Deserializer as _;
use serde::de::{DeserializeOwned, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

/// The most memory for a tree, as a multiple of the size of its text.
const TREE_FACTOR: usize = 12;

/// The memory that a tree may take in addition, in bytes.
const TREE_ALLOWANCE_BYTES: usize = 2 << 20;

/// The memory of a short list or object, and of each further member, in bytes.
const CONTAINER_BYTES: usize = 500;
const MEMBER_BYTES: usize = 150;

/// The text of a valid JSON value; empty if there is none. A value of another type than expected reads as missing.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RawJson<'a>(&'a str);

impl<'a> From<&'a RawValue> for RawJson<'a> {
    fn from(value: &'a RawValue) -> Self {
        Self(value.get())
    }
}

impl<'a> RawJson<'a> {
    /// The missing value if the bytes are not JSON.
    pub(crate) fn parse(bytes: &'a [u8]) -> Self {
        serde_json::from_slice::<&RawValue>(bytes).map(Self::from).unwrap_or_default()
    }

    /// Whether the value is neither missing nor `null`.
    pub(crate) fn exists(self) -> bool {
        !matches!(self.0, "" | "null")
    }

    pub(crate) fn text(self) -> Option<String> {
        self.scalar()
    }

    pub(crate) fn number(self) -> Option<u64> {
        self.scalar()
    }

    /// Several fields of an object, in one pass over it.
    pub(crate) fn fields<const N: usize>(self, names: [&str; N]) -> [Self; N] {
        let mut found = [Self::default(); N];
        self.each_field(|name, value| {
            if let Some(position) = names.iter().position(|wanted| *wanted == name) {
                found[position] = value;
            }
        });
        found
    }

    /// Calls `each` for the elements of a list.
    pub(crate) fn each_element(self, mut each: impl FnMut(Self)) {
        if self.0.starts_with('[') {
            self.visit(&mut |_, element| each(element));
        }
    }

    /// The fields of an object, in the order of their names. Values that are not text are left out: annotations are for
    /// people, and odd ones exist in practice.
    pub(crate) fn annotations(self) -> Annotations {
        let mut annotations = Annotations::default();
        self.each_field(|name, value| {
            if let Some(value) = value.text() {
                annotations.push(name, &value);
            }
        });
        annotations.sorted()
    }

    fn scalar<T: DeserializeOwned>(self) -> Option<T> {
        if self.exists() { serde_json::from_str(self.0).ok() } else { None }
    }

    fn each_field(self, mut each: impl FnMut(&str, Self)) {
        if self.0.starts_with('{') {
            self.visit(&mut each);
        }
    }

    fn visit(self, each: &mut dyn FnMut(&str, Self)) {
        // The text is valid, so this cannot fail.
        let _ = serde_json::Deserializer::from_str(self.0).deserialize_any(MemberVisitor(each));
    }
}

/// Parses a whole document; `None` if it is not JSON, or has far more values than any real document of its size.
pub(crate) fn tree(bytes: &[u8]) -> Option<Value> {
    tree_memory(bytes)?;
    serde_json::from_slice(bytes).ok()
}

/// About how many bytes the [`tree`] of a document takes; `None` if that is too much.
pub(crate) fn tree_memory(bytes: &[u8]) -> Option<usize> {
    let mut memory = bytes.len();
    let mut is_in_string = false;
    let mut rest = bytes.iter();
    while let Some(byte) = rest.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = rest.next(),
            b'{' | b'[' if !is_in_string => memory += CONTAINER_BYTES,
            b',' if !is_in_string => memory += MEMBER_BYTES,
            _ => {}
        }
    }
    if memory <= TREE_FACTOR * bytes.len() + TREE_ALLOWANCE_BYTES { Some(memory) } else { None }
}

/// Passes on the fields of an object with their names, or the elements of a list with an empty name.
struct MemberVisitor<'a, 'f>(&'f mut dyn FnMut(&str, RawJson<'a>));

impl<'a> Visitor<'a> for MemberVisitor<'a, '_> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object or a list")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut object: A) -> Result<(), A::Error> {
        while let Some((name, value)) = object.next_entry::<&RawValue, &RawValue>()? {
            // A name with half a surrogate pair must not hide the fields after it.
            if let Some(name) = RawJson::from(name).text() {
                self.0(&name, value.into());
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut list: A) -> Result<(), A::Error> {
        while let Some(element) = list.next_element::<&RawValue>()? {
            self.0("", element.into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_by_their_unescaped_names() {
        let text = br#" {"\ud800": 1, "\u0061": "x\n", "b": 7, "c": {"z": "1", "y": 2, "x": "3"}}"#;
        let [a, b, c, d] = RawJson::parse(text).fields(["a", "b", "c", "d"]);
        assert_eq!((a.text().as_deref(), a.number(), b.number(), d.exists()), (Some("x\n"), None, Some(7), false));
        assert_eq!(Vec::from_iter(c.annotations().iter()), [("x", "3"), ("z", "1")]);
    }

    #[test]
    fn only_a_large_document_of_tiny_values_gets_no_tree() {
        let list = |element: &str, count: usize| format!("[{}0]", format!("{element},").repeat(count)).into_bytes();
        let layer =
            format!(r#"{{"mediaType":"application/vnd.oci.image.layer.v1.tar","digest":"{:071}","size":1}}"#, 0);
        assert!(tree(&list(&layer, 10_000)).is_some());
        assert!(tree(&list(r#""\"{[,{[,{[,{[,{[,{[,""#, 100_000)).is_some());
        assert!(tree(&list(r#"{"a":0}"#, 1000)).is_some());
        assert!(tree(&list(r#"{"a":0}"#, 100_000)).is_none());
    }
}
