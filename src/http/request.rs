//! Reads query parameters and headers of a request.

use std::borrow::Cow;
use std::sync::Arc;

use actix_web::http::header::{AsHeaderName, HeaderValue};
use actix_web::{HttpMessage as _, HttpRequest};

use super::connection::Connection;
use super::error::HttpError;
use crate::access::Client;

/// The first value of a query parameter, decoded. Unknown parameters are ignored: containerd adds `ns`, crane adds
/// `origin`, and proxies add their own.
pub(crate) fn query<'a>(request: &'a HttpRequest, name: &str) -> Option<Cow<'a, str>> {
    form_urlencoded::parse(request.query_string().as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value)
}

/// All values of a query parameter, decoded.
pub(crate) fn query_all<'a>(request: &'a HttpRequest, name: &str) -> Vec<Cow<'a, str>> {
    form_urlencoded::parse(request.query_string().as_bytes())
        .filter(|(key, _)| key == name)
        .map(|(_, value)| value)
        .collect()
}

/// The first value of a header; `None` if the header is missing or is not ASCII.
pub(crate) fn header(request: &HttpRequest, name: impl AsHeaderName) -> Option<&str> {
    text(request.headers().get(name)?)
}

/// A header as text; `None` if it is not ASCII, because other characters can control a terminal that shows the audit
/// log. The result equals that of [`HeaderValue::to_str`], which is much slower.
pub(crate) fn text(header: &HeaderValue) -> Option<&str> {
    std::str::from_utf8(header.as_bytes()).ok().filter(|text| text.is_ascii())
}

/// The client that sent a request. The guard has identified it, unless everyone may send the request.
///
/// # Errors
/// 500 if the client was not identified.
pub(crate) fn client(request: &HttpRequest) -> Result<Arc<Client>, HttpError> {
    request.extensions().get::<Arc<Client>>().cloned().ok_or_else(HttpError::internal)
}

/// Where a request came from.
///
/// # Errors
/// 500 if the request did not pass the guard.
pub(crate) fn connection(request: &HttpRequest) -> Result<Connection, HttpError> {
    request.extensions().get::<Connection>().cloned().ok_or_else(HttpError::internal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ascii_is_text() {
        for value in ["", "a b\tc~", "\u{9b}31m", "é"] {
            let header = HeaderValue::from_bytes(value.as_bytes()).unwrap();
            assert_eq!(text(&header), header.to_str().ok(), "{value:?}");
        }
    }
}
