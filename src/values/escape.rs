//! Keeps foreign text from acting as anything but text.
//!
//! Pods, upstreams, manifests and clients choose parts of what people read. With control characters, they could hide or
//! forge lines, and with the marks for right-to-left text, reorder them. So these are escaped where text leaves the
//! program: in `terminal/output.rs`, the log, Events, the audit log, errors for clients, answers of the webhooks, and
//! pages.
//!
//! The escapes are those of JSON, so a JSON text means the same afterwards. Escaping twice changes nothing.

use std::borrow::Cow;
use std::fmt::Write as _;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// A text as one line.
pub(crate) fn line(text: &str) -> Cow<'_, str> {
    escaped(text, is_special)
}

/// A text that keeps its line ends and tabs. Foreign parts of it must have gone through [`line()`] or [`fields`].
pub(crate) fn lines(text: &str) -> Cow<'_, str> {
    escaped(text, |letter| is_special(letter) && !matches!(letter, '\n' | '\t'))
}

/// A copy of a value in which each text is one [`line()`]; `None` if that is already so.
pub(crate) fn fields<T: Serialize + DeserializeOwned>(value: &T) -> serde_json::Result<Option<T>> {
    let written = serde_json::to_value(value)?;
    let escaped = in_json(&written);
    (escaped != written).then(|| serde_json::from_value(escaped)).transpose()
}

/// A text as one argument of a suggested command, in quotes if a shell would interpret it.
pub(crate) fn argument(text: &str) -> Cow<'_, str> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_./:@+,".contains(letter);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.into();
    }
    format!("'{}'", line(text).replace('\'', r"'\''")).into()
}

/// Control characters, separators of lines, and the characters with Unicode's property `Bidi_Control`.
fn is_special(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escaped(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            _ if !is_escaped(letter) => escaped.push(letter),
            '\n' => escaped.push_str(r"\n"),
            '\r' => escaped.push_str(r"\r"),
            '\t' => escaped.push_str(r"\t"),
            _ => write!(escaped, r"\u{:04x}", u32::from(letter)).expect("a String takes any text"),
        }
    }
    escaped.into()
}

fn in_json(value: &Value) -> Value {
    match value {
        Value::String(text) => line(text).into(),
        Value::Array(items) => items.iter().map(in_json).collect(),
        Value::Object(fields) => fields.iter().map(|(name, value)| (line(name), in_json(value))).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_can_change_the_display_is_escaped() {
        let text = "a\x1b[2K\r\n\t\u{9b}\u{202e}";
        assert_eq!(line(text), r"a\u001b[2K\r\n\t\u009b\u202e");
        assert_eq!(lines(text), "a\\u001b[2K\\r\n\t\\u009b\\u202e");
        let ordinary = r#"größer… שלום "C:\dir" 👩‍💻"#;
        assert_eq!(line(ordinary), ordinary);
    }

    #[test]
    fn all_texts_in_a_value_are_escaped() {
        let escaped = fields(&json!({"a\n": [{"b": "\r"}, 1]})).unwrap();
        assert_eq!(escaped, Some(json!({r"a\n": [{"b": r"\r"}, 1]})));
        assert_eq!(fields(&json!({"a": "b"})).unwrap(), None);
    }

    #[test]
    fn a_shell_reads_an_argument_as_it_was() {
        assert_eq!(argument("https://reg.example:5000/a@sha256:0"), "https://reg.example:5000/a@sha256:0");
        for text in ["", "my data", "a$(echo b)`echo c`", "it's", "[::1]:5000/*", "~;&\"\\"] {
            let printed = Command::new("sh").args(["-c", &format!("printf '<%s>' {}", argument(text))]).output();
            assert_eq!(String::from_utf8(printed.unwrap().stdout).unwrap(), format!("<{text}>"));
        }
    }

    proptest! {
        #[test]
        fn json_means_the_same_afterwards(text in "[\0-\u{a0}\u{2020}-\u{2070}]{0,20}") {
            let value = json!({"text": text});
            for written in [line(&value.to_string()), lines(&format!("{value:#}"))] {
                prop_assert_eq!(&serde_json::from_str::<Value>(&written).unwrap(), &value);
            }
            prop_assert!(!line(&text).contains(is_special));
        }
    }
}
