//! The `Content-Range` of a chunk: `<first>-<last>`, both inclusive (distribution specification, «Pushing a blob in
//! chunks»). `bytes <first>-<last>/<total>`, which HTTP libraries send, is accepted too.

/// The position of a chunk in its blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ChunkRange {
    /// The position of the first byte.
    pub(crate) first: u64,
    /// The length in bytes.
    pub(crate) length: u64,
}

impl ChunkRange {
    /// Parses a `Content-Range`. Returns `None` if the text does not match the grammar, the range ends before it
    /// begins, or a number is too large.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let range = match text.strip_prefix("bytes ") {
            Some(rest) => {
                let (range, total) = rest.split_once('/')?;
                if total != "*" && number(total).is_none() {
                    return None;
                }
                range
            }
            None => text,
        };
        let (first, last) = range.split_once('-')?;
        let first = number(first)?;
        let last = number(last)?;
        let length = last.checked_sub(first)?.checked_add(1)?;
        Some(Self { first, length })
    }
}

/// Parses a number that consists only of digits. `u64::from_str` would also accept a sign.
fn number(text: &str) -> Option<u64> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ends_count() {
        assert_eq!(ChunkRange::parse("0-9"), Some(ChunkRange { first: 0, length: 10 }));
        assert_eq!(ChunkRange::parse("10-10"), Some(ChunkRange { first: 10, length: 1 }));
    }

    #[test]
    fn what_http_libraries_write_is_taken() {
        assert_eq!(ChunkRange::parse("bytes 0-9/10"), Some(ChunkRange { first: 0, length: 10 }));
        assert_eq!(ChunkRange::parse("bytes 5-9/*"), Some(ChunkRange { first: 5, length: 5 }));
    }

    #[test]
    fn anything_else_is_refused() {
        let bad = [
            "9-0",
            "-9",
            "0-",
            "x",
            "0-9-12",
            "",
            "0-18446744073709551616",
            "0-18446744073709551615",
            "+0-9",
            "0-+9",
            " 0-9",
            "0-9 ",
            "0 - 9",
            "bytes=0-9",
            "bytes 0-9",
            "bytes 0-9/",
            "bytes 0-9/x",
            "0-9/10",
            "٠-٩",
        ];
        for text in bad {
            assert_eq!(ChunkRange::parse(text), None, "{text:?}");
        }
    }
}
