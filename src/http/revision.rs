//! Revisions in HTTP: the header that carries them, the entity tags of documents, and conditional requests (RFC 9110,
//! §13.1).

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

/// Starts a 200 response with its revision, and a warning if it may be stale.
pub(crate) fn answer(revision: u64, freshness: Freshness) -> HttpResponseBuilder {
    let mut response = HttpResponse::Ok();
    response.insert_header((FLOTILLA_REVISION, decimal(revision)));
    if let Some(warning) = freshness.warning() {
        response.insert_header(warning);
    }
    response
}

/// A header appears more than once, or is not text.
pub(crate) struct InvalidHeader;

/// The value of a header that may appear at most once.
pub(crate) fn single_header(request: &HttpRequest, name: HeaderName) -> Result<Option<String>, InvalidHeader> {
    let mut values = request.headers().get_all(name);
    match (values.next(), values.next()) {
        (None, _) => Ok(None),
        (Some(value), None) => value.to_str().map(|text| Some(text.trim().to_owned())).map_err(|_| InvalidHeader),
        (Some(_), Some(_)) => Err(InvalidHeader),
    }
}

/// The entity tag of a version of a document: its revision, or 0 if the document does not exist.
pub(crate) fn etag(revision: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{revision}\"")).unwrap_or(HeaderValue::from_static("\"0\""))
}

/// The revision of the document that a request expects to replace, or 0 if it expects that the document does not exist.
/// `None` if the request has no condition.
///
/// # Errors
/// 400 for any condition but `If-Match` with one ETag and `If-None-Match: *`. Ignoring the condition could make a
/// change that nobody wanted.
pub(crate) fn expected(request: &HttpRequest) -> Result<Option<u64>, HttpError> {
    let invalid = || {
        let message = "send either If-Match with one ETag, or If-None-Match: *";
        HttpError::bad_request(Code::Unsupported, message)
    };
    let if_match = single_header(request, IF_MATCH).map_err(|InvalidHeader| invalid())?;
    let if_none_match = single_header(request, IF_NONE_MATCH).map_err(|InvalidHeader| invalid())?;
    match (if_match, if_none_match) {
        (None, None) => Ok(None),
        (None, Some(etag)) if etag == "*" => Ok(Some(0)),
        (Some(etag), None) => {
            let number = etag.strip_prefix('"').and_then(|text| text.strip_suffix('"'));
            number.and_then(|number| number.parse().ok()).map(Some).ok_or_else(invalid)
        }
        _ => Err(invalid()),
    }
}
