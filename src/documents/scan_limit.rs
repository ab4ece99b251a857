//! The requirement `scanned` of a policy, and what its exceptions can name.

use std::fmt;

use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

#[cfg(test)]
use super::stand_ins;
use super::{InvalidDocument, check_time};
use crate::values::text::bare;
use crate::values::{duration, name};

/// The names under which exceptions know the scans without a complete result.
pub(crate) const NO_PACKAGES: &str = "no-packages";
pub(crate) const UNKNOWN_DISTRIBUTION: &str = "unknown-distribution";
pub(crate) const END_OF_LIFE: &str = "end-of-life";
pub(crate) const SCAN_FAILED: &str = "scan-failed";
pub(crate) const FLAWS: [&str; 4] = [NO_PACKAGES, UNKNOWN_DISTRIBUTION, END_OF_LIFE, SCAN_FAILED];

/// The severities that a policy can deny. The worst comes first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum DeniedSeverity {
    #[default]
    Critical,
    High,
}

impl DeniedSeverity {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::High => "high",
        }
    }
}

/// The requirement, as it is written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct WrittenScanLimit {
    /// Findings of this severity or worse deny an image if its first complete scan had them. Later ones warn.
    deny: DeniedSeverity,
    /// Only findings for which a fix exists count.
    #[serde(default)]
    #[cfg_attr(test, schema(default = false))]
    fixable: bool,
    /// After this time, a later finding denies the image, too. Without this, it never does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<stand_ins::DurationText>))]
    grace: Option<String>,
}

/// Which findings an image must not have.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ScanLimit {
    pub(crate) deny: DeniedSeverity,
    pub(crate) fixable: bool,
    pub(crate) grace_ms: Option<u64>,
}

impl WrittenScanLimit {
    /// `place` is the path of the requirement in its document.
    pub(super) fn compiled(&self, place: &str) -> Result<ScanLimit, InvalidDocument> {
        let mut limit = ScanLimit { deny: self.deny, fixable: self.fixable, grace_ms: None };
        if let Some(text) = &self.grace {
            let grace = duration::parse(text).map_err(|reason| InvalidDocument(format!("{place}.grace: {reason}")))?;
            check_time(format_args!("{place}.grace"), grace)?;
            limit.grace_ms = Some(grace.as_millis() as u64);
        }
        Ok(limit)
    }
}

/// Reads the field `scanned`. People write `true`, as for `exists`.
pub(super) fn written_limit<'de, D: Deserializer<'de>>(from: D) -> Result<Option<WrittenScanLimit>, D::Error> {
    struct LimitVisitor;

    impl<'de> Visitor<'de> for LimitVisitor {
        type Value = WrittenScanLimit;

        fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
            out.write_str("the findings that deny an image, as in `scanned: {deny: critical}`")
        }

        fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Self::Value, A::Error> {
            WrittenScanLimit::deserialize(MapAccessDeserializer::new(fields))
        }
    }

    from.deserialize_any(LimitVisitor).map(Some)
}

/// Reads an entry of `findings` in an exception. A stored one may be the name of a package, which accepts nothing.
pub(super) fn excepted_finding(text: &str, is_new: bool) -> Result<String, String> {
    let text = bare(text);
    if FLAWS.contains(&text) {
        return Ok(text.to_owned());
    }
    let id = name::vulnerability(text).ok().filter(|id| !is_new || has_serial_number(id));
    id.ok_or_else(|| format!("expected one id such as CVE-2026-1234, or one of {}", FLAWS.join(", ")))
}

/// Whether an id has a year or a number, as in `DSA-123-1`, or three groups of characters, as in `GHSA-jfh8-c2jp-5v3q`.
fn has_serial_number(id: &str) -> bool {
    let parts = Vec::from_iter(id.split('-').skip(1));
    let is_number = |part: &&str| part.bytes().take_while(u8::is_ascii_digit).count() >= 2 && !part.contains('.');
    parts.iter().any(is_number) || (parts.len() == 3 && parts.iter().all(|part| part.len() == 4))
}
