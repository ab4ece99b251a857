//! Texts, in the encodings that editors and shells write, and what they put around a value.

use std::fmt::Display;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context as _, ensure};

/// The byte order mark.
pub(crate) const BOM: char = '\u{feff}';

/// The largest file, in bytes.
const FILE_MAX: u64 = 16 << 20;

/// A text has another encoding from this line on.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {0} is not UTF-8: save it as UTF-8")]
pub(crate) struct NotUtf8(usize);

/// Decodes UTF-8, and UTF-16 with a byte order mark. The result has no such mark, and its lines end with `\n`.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, NotUtf8> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    // UTF-16 without the mark is often valid UTF-8, with a zero beside each letter.
    match text.split_once(|letter| letter == '\0' || (has_errors && letter == char::REPLACEMENT_CHARACTER)) {
        Some((valid, _)) => Err(NotUtf8(valid.split('\n').count())),
        None => Ok(uniform(&text)),
    }
}

/// As [`decode`], for texts in which only the ASCII characters matter.
pub(super) fn decode_lossy(bytes: &[u8]) -> String {
    uniform(&encoding_rs::UTF_8.decode(bytes).0)
}

/// Files that were joined have a mark where each of them began.
fn uniform(text: &str) -> String {
    text.trim_start_matches(BOM).replace("\r\n", "\n").replace('\r', "\n").replace("\n\u{feff}", "\n")
}

/// Reads a text file. Does blocking I/O.
pub(crate) fn read(file: &Path) -> anyhow::Result<String> {
    decode(&read_bytes(file)?).with_context(|| file.display().to_string())
}

/// Reads standard input to its end. Does blocking I/O.
pub(crate) fn read_stdin() -> anyhow::Result<String> {
    decode(&limited(std::io::stdin()).context("cannot read standard input")?).context("standard input")
}

pub(super) fn read_bytes(file: &Path) -> anyhow::Result<Vec<u8>> {
    File::open(file).map_err(Into::into).and_then(limited).with_context(|| format!("cannot read {}", file.display()))
}

fn limited(source: impl Read) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(FILE_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= FILE_MAX, "it is larger than {} MiB", FILE_MAX >> 20);
    Ok(bytes)
}

/// A value without the white space, the byte order mark and one pair of quotes around it.
pub(crate) fn bare(text: &str) -> &str {
    let text = text.trim_matches(is_blank);
    // The outer quotes of `"a","b"` are not a pair.
    let inside = |quote| text.strip_prefix(quote)?.strip_suffix(quote).filter(|inside| !inside.contains(quote));
    ['"', '\''].into_iter().find_map(inside).map_or(text, |inside| inside.trim_matches(is_blank))
}

pub(super) fn is_blank(letter: char) -> bool {
    letter.is_whitespace() || letter == BOM
}

/// The [`bare`] elements of a list with commas, without empty ones.
pub(crate) fn list(text: &str) -> Vec<&str> {
    bare(text).split(',').map(bare).filter(|element| !element.is_empty()).collect()
}

/// Parses a number that consists only of digits, unlike `+5` or ` 5`. One that is too large becomes the maximum.
pub(crate) fn digits(text: &str) -> Option<u64> {
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some(text.parse().unwrap_or(u64::MAX))
}

/// Returns `1 manifest` or `2 manifests`.
pub(crate) fn counted<N: Display + PartialEq + From<u8>>(count: N, what: &str) -> String {
    format!("{count} {what}{}", if count == N::from(1) { "" } else { "s" })
}

/// The first of some items, separated by commas, as in `a, b and 3 more`.
pub(crate) fn first_of(items: &[impl ToString], max: usize) -> String {
    let named = Vec::from_iter(items.iter().take(max).map(ToString::to_string)).join(", ");
    if items.len() > max { format!("{named} and {} more", items.len() - max) } else { named }
}
