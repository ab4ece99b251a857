//! Revisions in HTTP: the header that carries them, the entity tags of documents, and the conditions on these (RFC
//! 9110, §13.1).

use actix_web::http::header::{HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use actix_web::{HttpRequest, HttpResponse, HttpResponseBuilder};
use serde::Serialize;

use super::FLOTILLA_REVISION;
use super::decimal;
use super::error::{Code, HttpError};
use super::freshness::Freshness;

/// A JSON response with its revision, and a warning if it may be stale.
pub(crate) fn at_revision(revision: u64, freshness: Freshness, document: &impl Serialize) -> HttpResponse {
    answer(revision, freshness).json(document)
}

/// A response with its revision, and a warning if it may be stale.
pub(crate) fn answer(revision: u64, freshness: Freshness) -> HttpResponseBuilder {
    let mut answer = HttpResponse::Ok();
    answer.insert_header((FLOTILLA_REVISION, decimal(revision)));
    if let Some(warning) = freshness.warning() {
        answer.insert_header(warning);
    }
    answer
}

/// A header appears more than once, or is not text.
pub(crate) struct NotOne;

/// The value of a header that may appear at most once.
pub(crate) fn only(request: &HttpRequest, name: HeaderName) -> Result<Option<String>, NotOne> {
    let mut values = request.headers().get_all(name);
    match (values.next(), values.next()) {
        (None, _) => Ok(None),
        (Some(value), None) => value.to_str().map(|text| Some(text.trim().to_owned())).map_err(|_| NotOne),
        (Some(_), Some(_)) => Err(NotOne),
    }
}

/// The entity tag of a version of a document: its revision, or 0 if the document does not exist.
pub(crate) fn etag(revision: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{revision}\"")).unwrap_or(HeaderValue::from_static("\"0\""))
}

/// The revision that a request wants to replace, 0 for none. `None` if the request has no condition.
///
/// # Errors
/// 400 for a condition in any other form. Ignoring it could make a change that nobody wanted.
pub(crate) fn expected(request: &HttpRequest) -> Result<Option<u64>, HttpError> {
    let odd = || {
        let message = "send either If-Match with one ETag, or If-None-Match: *";
        HttpError::bad_request(Code::Unsupported, message)
    };
    let only = |name| only(request, name).map_err(|NotOne| odd());
    match (only(IF_MATCH)?, only(IF_NONE_MATCH)?) {
        (None, None) => Ok(None),
        (None, Some(none)) if none == "*" => Ok(Some(0)),
        (Some(etag), None) => {
            let number = etag.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
            number.and_then(|number| number.parse().ok()).map(Some).ok_or_else(odd)
        }
        _ => Err(odd()),
    }
}
