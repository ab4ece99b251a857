//! `Range` headers (RFC 9110, section 14).

use crate::values::text::digits;
use std::ops::Range;

/// The most ranges in one request. podman requests up to 1,024 of a zstd:chunked layer.
const RANGES_MAX: usize = 1024;

/// What a `Range` header requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequestedRanges {
    /// The whole content: the header is not understood, or requests too many ranges or bytes.
    Whole,
    /// These parts, in the requested order; never empty.
    Parts(Vec<Range<u64>>),
    /// The header only requests bytes that do not exist.
    Unsatisfiable,
}

/// Parses a `Range` header for content of `size` bytes.
///
/// Ranges are neither merged nor sorted, because podman matches the parts of the response with its ranges by their
/// order. To limit the response, ranges that overlap so much that they exceed the content get the whole content once.
pub(crate) fn parse(header: &str, size: u64) -> RequestedRanges {
    let Some((unit, set)) = header.split_once('=') else { return RequestedRanges::Whole };
    if !unit.trim().eq_ignore_ascii_case("bytes") {
        return RequestedRanges::Whole;
    }
    let specs: Vec<&str> = set.split(',').map(str::trim).filter(|spec| !spec.is_empty()).collect();
    if specs.is_empty() || specs.len() > RANGES_MAX {
        return RequestedRanges::Whole;
    }
    let Some(specs) = specs.into_iter().map(RangeSpec::parse).collect::<Option<Vec<_>>>() else {
        return RequestedRanges::Whole;
    };

    let parts: Vec<_> = specs.into_iter().filter_map(|spec| spec.within(size)).collect();
    if parts.is_empty() {
        return RequestedRanges::Unsatisfiable;
    }
    let total = parts.iter().try_fold(0_u64, |total, part| total.checked_add(part.end - part.start));
    if total.is_none_or(|total| total > size) {
        return RequestedRanges::Whole;
    }
    RequestedRanges::Parts(parts)
}

/// One range in a `Range` header.
enum RangeSpec {
    /// The bytes from `first` to `last`, both inclusive. Without `last`, the range reaches to the end of the content.
    From { first: u64, last: Option<u64> },
    /// This many bytes at the end of the content.
    Suffix(u64),
}

impl RangeSpec {
    fn parse(text: &str) -> Option<Self> {
        let (first, last) = text.split_once('-')?;
        match (first, last) {
            ("", length) => Some(Self::Suffix(digits(length)?)),
            (first, "") => Some(Self::From { first: digits(first)?, last: None }),
            (first, last) => Some(Self::From { first: digits(first)?, last: Some(digits(last)?) }),
        }
    }

    /// The part of the range that exists in content of `size` bytes; `None` if that part is empty, or if the range ends
    /// before it begins.
    fn within(self, size: u64) -> Option<Range<u64>> {
        let range = match self {
            Self::From { first, last: None } => first..size,
            Self::From { first, last: Some(last) } => first..last.saturating_add(1).min(size),
            Self::Suffix(length) => size.saturating_sub(length)..size,
        };
        (range.start < range.end).then_some(range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(header: &str, size: u64) -> Vec<Range<u64>> {
        match parse(header, size) {
            RequestedRanges::Parts(parts) => parts,
            other => panic!("{header}: {other:?}"),
        }
    }

    fn single(header: &str, size: u64) -> Range<u64> {
        match parts(header, size).as_slice() {
            [part] => part.clone(),
            several => panic!("{header}: {several:?}"),
        }
    }

    #[test]
    fn every_form_of_one_range() {
        assert_eq!(single("bytes=0-3", 10), 0..4);
        assert_eq!(single("bytes=5-", 10), 5..10);
        assert_eq!(single("bytes=0-", 10), 0..10);
        assert_eq!(single("bytes=-3", 10), 7..10);
        assert_eq!(single("bytes=-99", 10), 0..10);
        assert_eq!(single("bytes=2-99999999", 10), 2..10);
        assert_eq!(single("bytes=2-99999999999999999999999", 10), 2..10);
        assert_eq!(single("Bytes = 9-9", 10), 9..10);
    }

    #[test]
    fn nothing_that_is_there() {
        for header in [
            "bytes=10-",
            "bytes=5000-10000",
            "bytes=5-0",
            "bytes=-0",
            "bytes=18446744073709551615-18446744073709551615",
            "bytes=10-11,12-",
        ] {
            assert_eq!(parse(header, 10), RequestedRanges::Unsatisfiable, "{header}");
        }
        assert_eq!(parse("bytes=0-", 0), RequestedRanges::Unsatisfiable);
        assert_eq!(parse("bytes=-1", 0), RequestedRanges::Unsatisfiable);
    }

    #[test]
    fn what_is_not_understood_is_ignored() {
        for header in [
            "items=0-3",
            "bytes",
            "bytes=",
            "bytes=,",
            "bytes=x",
            "bytes=1",
            "bytes=-",
            "bytes=1-2-3",
            "bytes=+1-2",
            "bytes=0-1,x",
            "",
        ] {
            assert_eq!(parse(header, 10), RequestedRanges::Whole, "{header}");
        }
    }

    #[test]
    fn several_ranges_keep_their_order() {
        assert_eq!(parts("bytes=7-8, 0-1,3-3", 10), [7..9, 0..2, 3..4]);
        assert_eq!(single("bytes=0-1,50-", 10), 0..2);
    }

    #[test]
    fn ranges_cannot_multiply_the_content() {
        assert_eq!(parse("bytes=0-,0-,0-", 10), RequestedRanges::Whole);
        assert_eq!(parse("bytes=0-,10-,1010-", u64::MAX), RequestedRanges::Whole);
        let many = vec!["0-0"; RANGES_MAX + 1].join(",");
        assert_eq!(parse(&format!("bytes={many}"), 1 << 40), RequestedRanges::Whole);
    }
}
