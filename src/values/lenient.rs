//! JSON that other programs wrote, read as Go reads it: names in any case, and `null` or an empty text for a field that
//! is missing.

use serde_json::Value;

/// The first value in a text, whatever follows it. `null` if there is none.
pub(crate) fn json(text: &[u8]) -> Value {
    let text = text.strip_prefix(b"\xef\xbb\xbf").unwrap_or(text);
    serde_json::Deserializer::from_slice(text).into_iter().next().and_then(Result::ok).unwrap_or_default()
}

/// A field of an object. `null` if it is missing.
pub(crate) fn field<'a>(object: &'a Value, name: &str) -> &'a Value {
    let in_any_case = || object.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
    object.get(name).or_else(|| in_any_case().map(|(_, value)| value)).unwrap_or(&Value::Null)
}

/// A field with a text that is not empty, without the spaces around it.
pub(crate) fn text<'a>(object: &'a Value, name: &str) -> Option<&'a str> {
    field(object, name).as_str().map(str::trim).filter(|text| !text.is_empty())
}

/// A field with a number that is not negative, even if it has quotes or a fraction.
pub(crate) fn number(object: &Value, name: &str) -> Option<u64> {
    let written = match field(object, name) {
        Value::Number(number) => number.to_string(),
        value => value.as_str()?.trim().to_owned(),
    };
    written.split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn odd_fields_are_read_or_count_as_missing() {
        let read = json(br#"{"Token": " a ", "empty": "", "n": [3, "3", 3.5, -1, null, "x"]} and more"#);
        assert_eq!(["token", "empty", "n", "absent"].map(|name| text(&read, name)), [Some("a"), None, None, None]);
        let numbers = read["n"].as_array().unwrap().iter().map(|n| number(&serde_json::json!({"n": n}), "n"));
        assert_eq!(Vec::from_iter(numbers), [Some(3), Some(3), Some(3), None, None, None]);
        assert!(json(b"<html>").is_null() && field(&json(b"[1]"), "a").is_null());
    }
}
