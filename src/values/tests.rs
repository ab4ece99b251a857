use std::time::Duration;

use bytesize::ByteSize;
use proptest::prelude::*;

use super::*;

proptest! {
    #[test]
    fn a_value_survives_what_is_around_it(
        before in "\u{feff}?[ \t\u{a0}]{0,2}",
        quote in "[\"']?",
        after in "[ \t\r\n]{0,3}",
        number in 1..100_000u64,
        word in "[a-z][a-z0-9]{0,8}",
    ) {
        let wrapped = |value: &str| format!("{before}{quote}{value}{quote}{after}");
        prop_assert_eq!(size::parse(&wrapped(&format!("{number} MiB"))), Ok(ByteSize::mib(number)));
        prop_assert_eq!(duration::parse(&wrapped(&format!("{number}S"))), Ok(Duration::from_secs(number)));
        prop_assert_eq!(name::dns(&wrapped(&word.to_uppercase())), Ok(word.clone()));
        prop_assert_eq!(name::repository(&wrapped(&word)), Ok(word.parse().unwrap()));
        prop_assert_eq!(url::origin(&wrapped(&format!("https://{word}:443/"))), Ok(format!("https://{word}")));
        prop_assert_eq!(path::parse(&wrapped(&word)).to_owned(), word.clone());
        prop_assert!(patterns::filter(&wrapped(&word)).unwrap().is_match(&word));
        prop_assert_eq!(text::list(&[wrapped(&word), wrapped("b")].join(",")).join("|"), format!("{word}|b"));
        prop_assert_eq!(text::list(&wrapped(&format!("{word}, b,"))).join("|"), format!("{word}|b"));
    }

    #[test]
    fn a_text_survives_its_encoding(wanted in "[a-zä€😀 \n]{0,20}", line_end in "\n|\r\n|\r") {
        let written = format!("\u{feff}{}", wanted.replace('\n', &line_end));
        let utf16 = |unit: fn(u16) -> [u8; 2]| written.encode_utf16().flat_map(unit).collect();
        for bytes in [written.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            prop_assert_eq!(text::decode(&bytes), Ok(wanted.clone()));
        }
    }
}

#[test]
fn other_encodings_are_refused_with_the_line() {
    assert_eq!(text::decode(b"a\nB\xe4r\n").unwrap_err().to_string(), "line 2 is not UTF-8: save it as UTF-8");
    assert!(text::decode(b"a\0b\0").is_err());
}

#[test]
fn what_is_probably_a_mistake_keeps_its_meaning_and_fails_the_check() {
    for (text, bytes) in [("10", 10), ("0GiB", 0), ("1.000 MB", 1_000_000)] {
        assert_eq!(size::parse(text), Ok(ByteSize(bytes)));
        assert!(size::check(text).is_err(), "{text}");
    }
    for text in ["10B", "1048576", "1.125GiB", "10Gi"] {
        assert_eq!(size::check(text), Ok(()));
    }
    assert_eq!(duration::parse("5M"), duration::parse("5 Months"));
    assert!(duration::check("5M").is_err() && duration::check("5 Months").is_ok());
    assert!(duration::parse("1H30M").unwrap_err().contains("M means months"));
}

#[test]
fn a_time_may_have_an_offset() {
    assert_eq!(duration::since_epoch("1970-01-01T01:00:07+01:00"), Ok(Duration::from_secs(7)));
}

#[test]
fn a_password_is_one_line_and_keeps_its_spaces_and_quotes() {
    assert_eq!(password::parse("\u{feff} 'ba\u{308}r' \r\n").as_deref(), Ok(" 'bär' "));
    assert!(password::parse("one\ntwo\n").is_err());
    for text in ["a:\"b \n", "\u{feff}\"a:\"b \"\r\n", " 'a:\"b ' "] {
        assert_eq!(password::login(text), Some("a:\"b "));
    }
}
