//! The parameters of a search of the audit log. The API, the page and the command all have these.

use std::time::Duration;

use actix_web::HttpRequest;
use clap::ValueEnum as _;
use flotilla_storage::Digest;

use crate::access::audit::{AuditAction, AuditFilter, AuditScope, FOUND_MAX, WantedAccount, WantedImages};
use crate::api::documents::refused;
use crate::http::error::HttpError;
use crate::http::request::query;
use crate::values::duration::{end_of_date, point_in_time};
use crate::values::timestamp::{now, rfc3339};

/// In a request to another node, this parameter has the whole query.
const WHOLE_QUERY: &str = "query";

/// The end of the year 9999, after which RFC 3339 has no times.
const LAST_TIME_MS: u64 = 253_402_300_799_999;

/// The parameters of a search, as the client has written them.
#[derive(Debug, Clone, Default)]
pub(crate) struct AuditQuery {
    pub(crate) since: Option<String>,
    pub(crate) until: Option<String>,
    pub(crate) who: Option<String>,
    pub(crate) rights_of: Option<String>,
    pub(crate) repository: Option<String>,
    pub(crate) digests: Vec<String>,
    pub(crate) action: Option<String>,
    pub(crate) only_changes: bool,
    /// The most records on a page.
    pub(crate) limit: Option<usize>,
}

/// What is wrong with a parameter. A page shows the reason beside its field.
#[derive(Debug)]
pub(crate) struct InvalidParameter {
    pub(crate) name: &'static str,
    pub(crate) reason: String,
}

impl InvalidParameter {
    pub(crate) fn new(name: &'static str, reason: impl std::fmt::Display) -> Self {
        Self { name, reason: reason.to_string() }
    }
}

impl From<InvalidParameter> for HttpError {
    fn from(InvalidParameter { name, reason }: InvalidParameter) -> Self {
        refused(format_args!("{name}: {reason}"))
    }
}

impl AuditQuery {
    /// Reads the query of a request.
    ///
    /// # Errors
    /// `changes` or `limit` is invalid. [`Self::filter`] checks the others.
    pub(crate) fn parse(query: &str) -> Result<Self, HttpError> {
        let values = |name: &'static str| {
            let named = form_urlencoded::parse(query.as_bytes()).filter(move |(other, _)| other == name);
            named.map(|(_, value)| value.trim().to_owned())
        };
        // Web forms also send the parameters that are empty.
        let parameter = |name| values(name).next().filter(|text| !text.is_empty());
        let only_changes = parameter("changes").map_or(Ok(false), |text| text.parse());
        let limit = match parameter("limit").map(|text| text.parse::<usize>()) {
            None => None,
            Some(Ok(limit @ 1..=FOUND_MAX)) => Some(limit),
            Some(_) => return Err(refused(format_args!("limit must be a number from 1 to {FOUND_MAX}"))),
        };
        Ok(Self {
            since: parameter("since"),
            until: parameter("until"),
            who: parameter("who"),
            rights_of: parameter("rights_of"),
            repository: parameter("repository"),
            digests: values("digest").collect(),
            action: parameter("action"),
            only_changes: only_changes.map_err(|_| refused("changes must be true or false"))?,
            limit,
        })
    }

    /// Reads the query of another node, which may run the previous release.
    pub(super) fn from_peer(request: &HttpRequest) -> Result<Self, HttpError> {
        Self::parse(query(request, WHOLE_QUERY).as_deref().unwrap_or(request.query_string()))
    }

    /// The query of a request for this search.
    pub(crate) fn encoded(&self) -> String {
        let limit = self.limit.map(|limit| limit.to_string());
        let mut encoded = form_urlencoded::Serializer::new(String::new());
        for (name, value) in [
            ("since", self.since.as_deref()),
            ("until", self.until.as_deref()),
            ("who", self.who.as_deref()),
            ("rights_of", self.rights_of.as_deref()),
            ("repository", self.repository.as_deref()),
            ("action", self.action.as_deref()),
            ("changes", self.only_changes.then_some("true")),
            ("limit", limit.as_deref()),
        ] {
            if let Some(value) = value {
                encoded.append_pair(name, value);
            }
        }
        for digest in &self.digests {
            encoded.append_pair("digest", digest);
        }
        encoded.finish()
    }

    /// The query for other nodes. The previous release would refuse some filters, and miss records with others. It only sees
    /// those that it applies like this one, so its answer has every matching record, and others that the caller must remove.
    pub(super) fn encoded_for_peers(&self, wanted: &AuditFilter) -> String {
        let wider = Self {
            since: Some(wanted.since.clone()).filter(|since| !since.is_empty()),
            until: wanted.until.clone(),
            who: match &wanted.who {
                // It misses failed logins with a token, but those are no changes.
                Some(WantedAccount::Exact(account)) if wanted.only_changes => Some(account.clone()),
                _ => None,
            },
            digests: wanted.digests.clone(),
            action: match wanted.action {
                Some(AuditAction::Read | AuditAction::Write) => self.action.clone(),
                _ => None,
            },
            only_changes: wanted.only_changes,
            ..Self::default()
        };
        let mut encoded = form_urlencoded::Serializer::new(wider.encoded());
        // Without `copies`, it leaves out its copies of the changes of other nodes.
        encoded.append_pair("copies", "true").append_pair(WHOLE_QUERY, &self.encoded()).finish()
    }

    /// The records that it asks for, within a scope.
    ///
    /// # Errors
    /// A parameter is invalid.
    pub(crate) fn filter(&self, scope: Option<AuditScope>) -> Result<AuditFilter, InvalidParameter> {
        let repository = self.repository.as_deref().map(WantedImages::parse).transpose();
        let since = self.since.as_deref().map(|text| point_in_time(text, now()).map(as_in_records)).transpose();
        let until = self.until.as_deref().map(end_of_period).transpose();
        let action = self.action.as_deref().map(|name| AuditAction::from_str(name, false)).transpose();
        let action = action.map_err(|_| InvalidParameter::new("action", "expected read, write, refused or rights"))?;
        let mut digests = Vec::new();
        for text in &self.digests {
            let digest = text.parse::<Digest>().map_err(|error| InvalidParameter::new("digest", error))?;
            digests.push(digest.to_string());
        }
        Ok(AuditFilter {
            digests,
            repository: repository.map_err(|reason| InvalidParameter::new("repository", reason))?,
            since: since.map_err(|reason| InvalidParameter::new("since", reason))?.unwrap_or_default(),
            until: until.map_err(|reason| InvalidParameter::new("until", reason))?,
            who: self.who.as_deref().map(WantedAccount::new),
            rights_of: self.rights_of.as_deref().map(WantedAccount::new),
            action,
            only_changes: self.only_changes || self.rights_of.is_some() || action == Some(AuditAction::Rights),
            scope,
        })
    }
}

/// Reads a time or how long ago it was. A date stands for the midnight that follows it.
///
/// # Errors
/// The text is none of these.
pub(crate) fn end_of_period(text: &str) -> Result<String, &'static str> {
    let last = end_of_date(text);
    let time = point_in_time(&last, now())?;
    Ok(as_in_records(if last == text { time } else { time + Duration::from_millis(1) }))
}

/// A time in the form that records have, because times are compared as text.
fn as_in_records(time: Duration) -> String {
    rfc3339((time.as_millis() as u64).min(LAST_TIME_MS))
}

#[cfg(test)]
mod tests {
    use actix_web::test::TestRequest;

    use super::*;

    #[test]
    fn the_previous_release_only_sees_filters_that_it_applies_in_the_same_way() {
        for (query, for_previous_release) in [
            ("until=2027-01-31&who=ci&repository=team%3Av1", "until=2027-02-01T00%3A00%3A00.000Z"),
            ("who=robot%3Aci&rights_of=dave&action=rights&limit=5", "who=robot%3Aci&changes=true"),
            ("who=robot%3Aci&action=refused", ""),
            ("action=read", "action=read"),
        ] {
            let asked = AuditQuery::parse(query).unwrap();
            let sent = asked.encoded_for_peers(&asked.filter(None).unwrap());
            assert_eq!(AuditQuery::parse(&sent).unwrap().encoded(), for_previous_release);
            let request = TestRequest::with_uri(&format!("/audit/page?{sent}")).to_http_request();
            assert_eq!(AuditQuery::from_peer(&request).unwrap().encoded(), query);
        }
    }
}
