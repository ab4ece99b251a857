//! Reads YAML without a type, and keeps values such as the tags `1.10`, `0123456` and `12e4567` as they were written.

use std::fmt;

use serde::de::{DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize as _, Deserializer};
use serde_json::{Map, Value};

use super::syntax;

/// Reads fields with names. A value is only a number if that is printed as the same text.
pub(crate) fn fields(text: &str) -> Result<Map<String, Value>, String> {
    // The parser only keeps the text of a value if it is asked for a string, so a first pass finds out where the values are.
    let guessed = Value::Object(syntax::yaml(text)?);
    let written = serde_saphyr::with_deserializer_from_str_with_options(text, syntax::options(), |from| {
        Like(&guessed).deserialize(from)
    });
    // A value with an explicit type, such as `!!int 1`, cannot be read as a string.
    serde_json::from_value(written.unwrap_or(guessed)).map_err(|error| error.to_string())
}

/// Reads a value again that was read as this one.
struct Like<'a>(&'a Value);

impl<'de> DeserializeSeed<'de> for Like<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Value, D::Error> {
        match self.0 {
            Value::Object(_) => from.deserialize_map(self),
            Value::Array(_) => from.deserialize_seq(self),
            Value::Null | Value::Bool(_) => Value::deserialize(from),
            Value::Number(_) | Value::String(_) => {
                let text = String::deserialize(from)?;
                let number = self.0.as_number().filter(|number| number.to_string() == text);
                Ok(number.cloned().map_or(Value::String(text), Value::Number))
            }
        }
    }
}

impl<'de> Visitor<'de> for Like<'_> {
    type Value = Value;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a list, or fields with names")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = from.next_element_seed(Like(&self.0[entries.len()]))? {
            entries.push(entry);
        }
        Ok(Value::Array(entries))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<Value, A::Error> {
        let mut fields = Map::new();
        while let Some(name) = from.next_key::<String>()? {
            let value = from.next_value_seed(Like(&self.0[&name]))?;
            fields.insert(name, value);
        }
        Ok(Value::Object(fields))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_only_looks_like_a_number_keeps_its_text() {
        let read = |text| Value::Object(fields(text).unwrap());
        let tags = json!(["12e4567", "1e3", "0123456", "0x1f", "1.10", 1.5, 1_234_567, "7"]);
        assert_eq!(
            read("a: &a {tags: [12e4567, 1e3, 0123456, 0x1f, 1.10, 1.5, 1234567, '7']}\nb: {<<: *a, c: , d: true}"),
            json!({"a": {"tags": tags}, "b": {"tags": tags, "c": null, "d": true}})
        );
        assert_eq!(read("a: !!int 1"), json!({"a": 1}));
    }
}
