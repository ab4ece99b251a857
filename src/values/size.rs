//! Sizes, such as `512MiB` or `1.5 GB`.

use bytesize::{ByteSize, MIB};
use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer};
use serde_json::Value;

use super::text::bare;

/// Reads a size. All releases must read a stored document alike, so this does not leave it to the library what is accepted.
pub(crate) fn parse(text: &str) -> Result<ByteSize, String> {
    let text = bare(text).replace(char::is_whitespace, " ");
    let has_unit = text.ends_with(char::is_alphabetic);
    match text.parse() {
        Ok(size) if has_unit || text.parse::<u64>().is_ok() => Ok(size),
        _ => Err("expected a size such as 4MiB or 1.5GiB".to_owned()),
    }
}

/// Refuses 0, small numbers without a unit, and a dot that was meant to separate thousands.
pub(crate) fn check(text: &str) -> Result<(), String> {
    let bytes = parse(text)?.as_u64();
    let text = bare(text);
    let decimals =
        text.split_once('.').and_then(|(_, rest)| rest.split(|letter: char| !letter.is_ascii_digit()).next());
    match bytes {
        0 => Err("must be greater than 0".to_owned()),
        1..MIB if text.parse::<u64>().is_ok() => {
            Err(format!("this is a number of bytes: add a unit, as in {bytes}GiB"))
        }
        _ if decimals == Some("000") => Err("the dot is a decimal point: write thousands without it".to_owned()),
        _ => Ok(()),
    }
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ByteSize, D::Error> {
    let value = Value::deserialize(deserializer)?;
    value.as_str().map_or_else(|| parse(&value.to_string()), parse).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_space_may_precede_the_unit_and_only_whole_numbers_need_none() {
        for text in ["1KiB", "1 KiB", "1\u{a0}KiB", "1\u{202f}KiB", "1024"] {
            assert_eq!(parse(text), Ok(ByteSize(1024)), "{text}");
        }
        for text in ["1.5", "1024.", "", "KiB"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
