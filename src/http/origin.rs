//! What web pages may do from a browser: they cannot change anything, unless they come from this registry or from an
//! origin in `cors_origins`. Clients other than browsers send neither `Origin` nor `Sec-Fetch-Site`.

use std::net::IpAddr;

use actix_web::HttpResponse;
use actix_web::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HOST, HeaderMap, HeaderName, HeaderValue, ORIGIN, VARY,
};
use actix_web::http::{Method, Uri, uri::Authority};

use super::error::HttpError;
use crate::process::config::Config;

const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The origins whose pages may call this node.
pub(super) struct Origins {
    /// The origins in `cors_origins`. `*` allows every origin.
    allowed: Vec<String>,
    /// The URL in `advertise_url`.
    advertised: Option<Uri>,
}

impl Origins {
    pub(super) fn new(config: &Config) -> Self {
        Self { allowed: config.cors_origins.clone(), advertised: config.advertise_url.parse().ok() }
    }

    /// The origin of the page that sent the request, if `cors_origins` contains it.
    pub(super) fn allowed(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        let origin = headers.get(ORIGIN)?;
        let is_allowed = self.allowed.iter().any(|allowed| allowed == "*" || allowed.as_bytes() == origin.as_bytes());
        is_allowed.then(|| origin.clone())
    }

    /// Refuses a change with 403 if a page from another origin requests it, unless `cors_origins` allows that origin.
    pub(super) fn check(&self, method: &Method, headers: &HeaderMap) -> Result<(), HttpError> {
        let site = headers.get(SEC_FETCH_SITE).map(HeaderValue::as_bytes);
        let is_foreign = matches!(site, Some(b"cross-site" | b"same-site"))
            || headers.get(ORIGIN).is_some_and(|origin| !self.is_own(origin, headers));
        if method.is_safe() || !is_foreign || self.allowed(headers).is_some() {
            return Ok(());
        }
        let message =
            "web pages from other origins may not change anything here; allow them with the option cors_origins";
        Err(HttpError::forbidden(message))
    }

    /// Refuses a form for our pages with 403 if another site has sent it, even a site in `cors_origins`. The host in
    /// `url` need not be a known one, because a domain that somebody else points at this node gets none of our cookies.
    pub(super) fn check_form(headers: &HeaderMap, url: Option<&str>) -> Result<(), HttpError> {
        let is_own = match (headers.get(SEC_FETCH_SITE), headers.get(ORIGIN)) {
            (Some(site), _) => site == "same-origin" || site == "none",
            (None, Some(origin)) => url.is_some_and(|url| origin == url),
            (None, None) => true,
        };
        if !is_own {
            return Err(HttpError::forbidden("this form was sent by another site"));
        }
        Ok(())
    }

    /// Refuses a request for an action with 403 unless it uses a known name of this node, and no other origin has sent
    /// it. Without logins, a domain that somebody else points here could otherwise read a form and send it.
    pub(super) fn check_without_cookie(&self, headers: &HeaderMap) -> Result<(), HttpError> {
        let message = if self.own_host(headers).is_none() {
            "logins are off, so the web UI only makes changes under an IP address, localhost or the name in \
             advertise_url: open it there, or turn logins on"
        } else if headers.get(ORIGIN).is_some_and(|origin| !self.is_own(origin, headers)) {
            "this form was sent by another site"
        } else {
            return Ok(());
        };
        Err(HttpError::forbidden(message))
    }

    /// Whether the page was served under the name by which it now calls this node.
    fn is_own(&self, origin: &HeaderValue, headers: &HeaderMap) -> bool {
        let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        let (Some((_, origin)), Some(host)) = (origin, self.own_host(headers)) else { return false };
        host == *origin
    }

    /// The `Host` of a request, if nobody else can point its name here. Any domain may resolve to this address (DNS
    /// rebinding).
    fn own_host(&self, headers: &HeaderMap) -> Option<Authority> {
        let host = Authority::try_from(headers.get(HOST)?.as_bytes()).ok()?;
        let name = host.host();
        let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let is_advertised =
            self.advertised.as_ref().and_then(Uri::host).is_some_and(|own| own.eq_ignore_ascii_case(name));
        let is_own = is_address || is_advertised || name.eq_ignore_ascii_case("localhost");
        is_own.then_some(host)
    }

    /// The response to a CORS preflight request. Pages from allowed origins may do what other clients may.
    pub(super) fn preflight(&self, method: &Method, headers: &HeaderMap) -> Option<HttpResponse> {
        let is_preflight = method == Method::OPTIONS && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
        if !is_preflight || self.allowed(headers).is_none() {
            return None;
        }
        let mut response = HttpResponse::NoContent();
        response.insert_header((ACCESS_CONTROL_ALLOW_METHODS, "GET, HEAD, POST, PUT, PATCH, DELETE"));
        response.insert_header((ACCESS_CONTROL_MAX_AGE, "3600"));
        if let Some(wanted) = headers.get(ACCESS_CONTROL_REQUEST_HEADERS) {
            response.insert_header((ACCESS_CONTROL_ALLOW_HEADERS, wanted.clone()));
        }
        Some(response.finish())
    }

    /// Lets pages from an allowed origin read the response.
    pub(super) fn add_cors_headers(&self, origin: Option<HeaderValue>, response: &mut HeaderMap) {
        if let Some(origin) = origin {
            response.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            response.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
        }
        if !self.allowed.is_empty() {
            response.append(VARY, HeaderValue::from_static("origin"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn may_change(headers: &[(HeaderName, &str)]) -> bool {
        let origins = Origins {
            allowed: vec!["https://ui.example".into()],
            advertised: Some(Uri::from_static("https://registry.example")),
        };
        let headers = headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect();
        assert!(origins.check(&Method::GET, &headers).is_ok());
        origins.check(&Method::POST, &headers).is_ok()
    }

    #[test]
    fn a_page_changes_something_only_at_the_registry_that_served_it() {
        let page = |origin, host, site| may_change(&[(ORIGIN, origin), (HOST, host), (SEC_FETCH_SITE, site)]);
        for (origin, host) in [
            ("http://127.0.0.1:5000", "127.0.0.1:5000"),
            ("http://[::1]:5000", "[::1]:5000"),
            ("http://localhost:5000", "localhost:5000"),
            ("https://registry.example", "registry.example"),
        ] {
            assert!(page(origin, host, "same-origin"), "{origin}");
            assert!(!page(origin, host, "same-site"), "{origin}");
            assert!(!page("http://evil.example", host, "cross-site"), "{origin}");
            assert!(!page("null", host, "cross-site"), "{origin}");
        }
        // An attacker's domain that resolves to this node.
        assert!(!page("http://evil.example:5000", "evil.example:5000", "same-origin"));
        assert!(!page("http://localhost:3000", "localhost:5000", "same-site"), "another port is another origin");
    }

    #[test]
    fn browsers_that_send_one_of_the_headers_are_judged_by_it() {
        assert!(!may_change(&[(SEC_FETCH_SITE, "cross-site"), (HOST, "localhost:5000")]));
        assert!(!may_change(&[(ORIGIN, "http://evil.example"), (HOST, "localhost:5000")]));
        assert!(may_change(&[(SEC_FETCH_SITE, "none"), (HOST, "localhost:5000")]));
    }

    #[test]
    fn other_clients_and_configured_origins_are_not_touched() {
        assert!(may_change(&[(HOST, "any.example")]));
        let configured = [(ORIGIN, "https://ui.example"), (HOST, "localhost:5000"), (SEC_FETCH_SITE, "cross-site")];
        assert!(may_change(&configured));
    }
}
