//! The exceptions to a rule of a policy: images and namespaces that it leaves out, perhaps for a limited time.

use std::fmt;

use flotilla_raft::rules::GlobMatcher;
use serde::{Deserialize, Serialize};

use super::image_pattern::{Pattern, namespace};
use super::scan_limit::excepted_finding;
#[cfg(test)]
use super::stand_ins;
use crate::values::duration;
use crate::values::syntax::present_or_empty;
use crate::values::timestamp::rfc3339;

/// The most patterns in a list of an exception.
const PATTERNS_MAX: usize = 1000;

/// The maximum length of a reason, in characters.
const REASON_MAX: usize = 200;

/// Something that a rule does not apply to. If it has both `images` and `namespaces`, both must match.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct WrittenException {
    /// The images, with the same patterns as the rule. Without this, all of them.
    #[cfg_attr(test, schema(value_type = Option<Vec<stand_ins::Glob>>, min_items = 1))]
    #[serde(default, deserialize_with = "present_or_empty")]
    images: Option<Vec<String>>,
    /// The namespaces. Without this, all of them.
    #[cfg_attr(test, schema(value_type = Option<Vec<stand_ins::Glob>>, min_items = 1))]
    #[serde(default, deserialize_with = "present_or_empty")]
    namespaces: Option<Vec<String>>,
    /// For the requirement `scanned`: the ids of the vulnerabilities that are accepted, or `no-packages`,
    /// `unknown-distribution`, `end-of-life` or `scan-failed`. The rest of the rule still applies. This needs `images`, `reason` and
    /// `until`.
    #[cfg_attr(test, schema(min_items = 1))]
    #[serde(default, deserialize_with = "present_or_empty")]
    findings: Option<Vec<String>>,
    /// Why the exception exists. It is shown wherever the exception is.
    reason: Option<String>,
    /// When it ends: a time in RFC 3339 format, or a date, which means its beginning in UTC. Without this, it never does.
    until: Option<String>,
}

/// An exception with compiled patterns.
#[derive(Debug, Clone)]
pub(crate) struct Exception {
    /// Its position in the list of its rule.
    number: usize,
    /// `None` for all.
    pub(crate) images: Option<Vec<Pattern>>,
    namespaces: Option<Vec<GlobMatcher>>,
    /// The findings that it accepts; `None` if it lifts the whole rule.
    pub(crate) findings: Option<Vec<String>>,
    reason: Option<String>,
    /// When it ends, in milliseconds since the Unix epoch.
    pub(crate) until_ms: Option<u64>,
}

impl Exception {
    /// Compiles the exception at a position of a rule's list.
    ///
    /// # Errors
    /// It is invalid. The message begins with its place in the rule.
    pub(super) fn new(number: usize, written: WrittenException, is_new: bool) -> Result<Self, String> {
        let WrittenException { images, namespaces, findings, reason, until } = written;
        let has_reason = reason.as_ref().is_some_and(|text| !text.trim().is_empty());
        if findings.is_some() && (images.is_none() || !has_reason || until.is_none()) {
            return Err(format!("except[{number}]: `findings` also needs `images`, a `reason`, and a date in `until`"));
        }
        if images.is_none() && namespaces.is_none() {
            return Err(format!("except[{number}]: name the `images` or the `namespaces` that the rule leaves out"));
        }
        let within = |error: String| format!("except[{number}].{error}");
        if reason
            .as_ref()
            .is_some_and(|text| text.trim().chars().count() > REASON_MAX || text.trim().contains(char::is_control))
        {
            return Err(within(format!("reason: must be a single line of at most {REASON_MAX} characters")));
        }
        let image = |text: &str| Pattern::parse(text, is_new).map_err(|invalid| invalid.0);
        let until = until.map(|text| duration::date_or_time(&text)).transpose();
        let until = until.map_err(|error| within(format!("until: {error}")))?;
        Ok(Self {
            number,
            images: compiled("images", images, image).map_err(within)?,
            namespaces: compiled("namespaces", namespaces, |text| namespace(text, is_new)).map_err(within)?,
            findings: compiled("findings", findings, |text| excepted_finding(text, is_new)).map_err(within)?,
            reason: reason.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty()),
            until_ms: until.map(|time| time.as_millis().try_into().unwrap_or(u64::MAX)),
        })
    }

    pub(crate) fn selects(&self, namespace: &str) -> bool {
        self.namespaces.as_ref().is_none_or(|patterns| patterns.iter().any(|pattern| pattern.is_match(namespace)))
    }

    /// Whether it accepts the finding with this id.
    pub(crate) fn accepts(&self, id: &str) -> bool {
        self.findings.iter().flatten().any(|accepted| accepted.eq_ignore_ascii_case(id))
    }

    pub(crate) fn has_ended(&self, now_ms: u64) -> bool {
        self.until_ms.is_some_and(|until_ms| until_ms <= now_ms)
    }
}

/// Such as `except[0] until 2027-01-31T00:00:00Z (the vendor does not sign)`.
impl fmt::Display for Exception {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "except[{}]", self.number)?;
        if let Some(until_ms) = self.until_ms {
            write!(out, " until {:.19}Z", rfc3339(until_ms))?;
        }
        self.reason.as_ref().map_or(Ok(()), |reason| write!(out, " ({reason})"))
    }
}

fn compiled<T>(
    field: &str,
    texts: Option<Vec<String>>,
    compile: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<Vec<T>>, String> {
    let Some(texts) = texts else { return Ok(None) };
    if !(1..=PATTERNS_MAX).contains(&texts.len()) {
        return Err(format!("{field}: must have 1 to {PATTERNS_MAX} entries"));
    }
    let numbered = texts.iter().enumerate();
    numbered
        .map(|(number, text)| compile(text).map_err(|error| format!("{field}[{number}]: {error}")))
        .collect::<Result<_, _>>()
        .map(Some)
}
