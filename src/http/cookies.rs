//! The cookies of the web pages.

use std::time::Duration;

use actix_web::http::header::{COOKIE, HeaderMap, HeaderName, SET_COOKIE};

/// One of our cookies. Its name and attributes depend on whether the browser reaches the registry over HTTPS.
#[derive(Clone, Copy)]
pub(crate) struct Cookie {
    name: &'static str,
    is_https: bool,
}

impl Cookie {
    /// The cookie that identifies the user who is logged in.
    pub(crate) fn session(url: &str) -> Self {
        Self { name: "flotilla-session", is_https: url.starts_with("https:") }
    }

    /// The cookie that remembers a login while the browser is at the issuer.
    pub(crate) fn sign_on(url: &str) -> Self {
        Self { name: "flotilla-sign-on", ..Self::session(url) }
    }

    /// The cookie with the claims that the account page shows.
    pub(crate) fn claims(url: &str) -> Self {
        Self { name: "flotilla-claims", ..Self::session(url) }
    }

    /// The cookie that changes whenever this browser gets a personal token.
    pub(crate) fn last_token(url: &str) -> Self {
        Self { name: "flotilla-last-token", ..Self::session(url) }
    }

    /// The prefix of the name. With `__Host-`, browsers let neither other hosts of the domain nor plain HTTP set the
    /// cookie.
    fn prefix(self) -> &'static str {
        if self.is_https { "__Host-" } else { "" }
    }

    /// The value of the cookie in a request.
    pub(crate) fn get(self, headers: &HeaderMap) -> Option<&str> {
        // The cookies of other programs need not be text.
        let pairs = headers.get_all(COOKIE).flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        pairs
            .filter_map(|pair| std::str::from_utf8(pair).ok())
            .find_map(|pair| pair.trim().strip_prefix(self.prefix())?.strip_prefix(self.name)?.strip_prefix('='))
    }

    /// The header that sets the cookie.
    pub(crate) fn set(self, value: &str, lifetime: Duration) -> (HeaderName, String) {
        let prefix = self.prefix();
        let name = self.name;
        let seconds = lifetime.as_secs();
        let secure = if self.is_https { "; Secure" } else { "" };
        // With `SameSite=Strict`, browsers would not send the cookie when they come back from the issuer.
        (SET_COOKIE, format!("{prefix}{name}={value}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Lax{secure}"))
    }

    /// The header that deletes the cookie.
    pub(crate) fn delete(self) -> (HeaderName, String) {
        self.set("", Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use actix_web::http::header::HeaderValue;

    use super::*;

    #[test]
    fn with_https_only_a_cookie_that_no_other_host_can_set_counts() {
        let line = b"other=\xff; flotilla-session=plain; flotilla-sessions=x; __Host-flotilla-session=own";
        let headers = HeaderMap::from_iter([(COOKIE, HeaderValue::from_bytes(line).unwrap())]);
        assert_eq!(Cookie::session("https://a").get(&headers), Some("own"));
        assert_eq!(Cookie::session("http://localhost").get(&headers), Some("plain"));
        assert_eq!(Cookie::sign_on("https://a").get(&headers), None);
        let (_, set) = Cookie::session("https://a").set("v", Duration::from_secs(9));
        assert_eq!(set, "__Host-flotilla-session=v; Path=/; Max-Age=9; HttpOnly; SameSite=Lax; Secure");
    }
}
