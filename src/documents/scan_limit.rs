//! The requirement `scanned` of a policy, and what its exceptions can name.

use serde::{Deserialize, Serialize};

#[cfg(test)]
use super::stand_ins;
use super::{InvalidDocument, check_time};
use crate::values::text::bare;
use crate::values::{duration, name};

/// The names under which exceptions know the scans without a complete result.
pub(crate) const NO_PACKAGES: &str = "no-packages";
pub(crate) const UNKNOWN_DISTRIBUTION: &str = "unknown-distribution";
pub(crate) const SCAN_FAILED: &str = "scan-failed";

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

/// Reads an entry of `findings` in an exception.
pub(super) fn excepted_finding(text: &str) -> Result<String, String> {
    let text = bare(text);
    if [NO_PACKAGES, UNKNOWN_DISTRIBUTION, SCAN_FAILED].contains(&text) {
        return Ok(text.to_owned());
    }
    match name::vulnerability(text) {
        Ok(id) if id.starts_with("GHSA-") || id.contains(|letter: char| letter.is_ascii_digit()) => Ok(id),
        _ => Err(format!(
            "expected one id such as CVE-2026-1234, or {NO_PACKAGES}, {UNKNOWN_DISTRIBUTION} or {SCAN_FAILED}"
        )),
    }
}
