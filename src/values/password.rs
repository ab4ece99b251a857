//! Passwords. Spaces and quotes belong to them; a byte order mark and a line end do not.

use unicode_normalization::UnicodeNormalization as _;

use super::text::{BOM, is_blank};

/// Normalizes a password (Unicode NFC), so that it is the same text however a keyboard or a file delivers it.
pub(crate) fn normalized(text: &str) -> String {
    text.trim_start_matches(BOM).trim_end_matches(['\r', '\n']).nfc().collect()
}

/// Reads a new password.
pub(crate) fn parse(text: &str) -> Result<String, &'static str> {
    Some(normalized(text))
        .filter(|password| !password.contains(char::is_control))
        .ok_or("the password has several lines or invisible characters: expected one line of text")
}

/// Refuses a new password that is shorter than NIST SP 800-63B allows.
pub(crate) fn long_enough(password: String) -> Result<String, &'static str> {
    Some(password).filter(|password| password.len() >= 8).ok_or("the password must have at least 8 characters")
}

/// Reads `NAME:PASSWORD`. No name begins with a quote, so a pair of them encloses both.
pub(crate) fn login(text: &str) -> Option<&str> {
    let text = text.trim_start_matches(is_blank).trim_end_matches(['\r', '\n']);
    let inside = ['"', '\''].into_iter().find_map(|quote| text.trim_end().strip_prefix(quote)?.strip_suffix(quote));
    Some(inside.unwrap_or(text)).filter(|login| login.contains(':'))
}
