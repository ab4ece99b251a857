//! Finds out whether an issuer refuses the request with which nodes send browsers to it.
//!
//! The issuer tells only the browser. A wrong client ID or redirect URI ends on its own error page, and other errors come back in the
//! callback's query, which any visitor can write. So the node sends such a request itself, and only trusts that response.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use reqwest::header::LOCATION;
use reqwest::{StatusCode, Url};

use crate::values::escape;

/// The shortest time between two checks of an issuer. Anyone can begin a login.
const CHECK_EVERY: Duration = Duration::from_secs(10);

/// How long a check may take.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// The most characters of an issuer's explanation that are shown.
const EXPLANATION_MAX: usize = 400;

/// The errors that are about the client, not about the person or the moment (RFC 6749, 4.1.2.1).
const CLIENT_ERRORS: [&str; 5] =
    ["invalid_client", "invalid_request", "invalid_scope", "unauthorized_client", "unsupported_response_type"];

/// When issuers were last checked, by their name and the revision of the accounts.
#[derive(Default)]
pub(super) struct LoginChecks(Mutex<HashMap<(String, u64), Instant>>);

impl LoginChecks {
    /// Whether the caller should check this issuer now. A changed document need not wait.
    pub(super) fn take_turn(&self, issuer: &str, revision: u64) -> bool {
        let mut recent = self.0.lock();
        recent.retain(|_, at| at.elapsed() < CHECK_EVERY);
        let key = (issuer.to_owned(), revision);
        if recent.contains_key(&key) {
            return false;
        }
        recent.insert(key, Instant::now());
        true
    }
}

/// Sends the request for a login that nobody will finish. Returns why the issuer refuses it; `None` if it does not.
///
/// # Errors
/// There is no response, or its status is 5xx.
pub(super) async fn objection(
    http: &reqwest::Client,
    request: Url,
    redirect_uri: &str,
) -> reqwest::Result<Option<String>> {
    let response = http.get(request).timeout(CHECK_TIMEOUT).send().await?;
    if response.status().is_server_error() {
        response.error_for_status_ref()?;
    }
    let location = response.headers().get(LOCATION).and_then(|location| location.to_str().ok());
    Ok(objection_in(response.status(), location, redirect_uri))
}

/// An error of an issuer with its description, as one line of limited length.
pub(super) fn explanation(error: &str, description: &str) -> String {
    let text = if description.is_empty() { error.to_owned() } else { format!("{error} ({description})") };
    escape::line(&text).chars().take(EXPLANATION_MAX).collect()
}

fn objection_in(status: StatusCode, location: Option<&str>, redirect_uri: &str) -> Option<String> {
    // Other statuses may come from a firewall that only lets browsers through.
    if matches!(status, StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND) {
        return Some(format!("status {status}, which usually means an unknown client ID or redirect URI"));
    }
    let query = location?.strip_prefix(redirect_uri)?.strip_prefix('?')?;
    let parameters: HashMap<String, String> = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    let error = parameters.get("error")?;
    if !CLIENT_ERRORS.contains(&error.as_str()) {
        return None;
    }
    Some(explanation(error, parameters.get("error_description").map_or("", String::as_str)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CALLBACK: &str = "https://registry.example/login/callback/corp";

    #[test]
    fn only_errors_about_the_client_are_objections() {
        let sent_to = |location: &str| objection_in(StatusCode::FOUND, Some(location), CALLBACK);
        // As Keycloak 26.4 responds.
        let scope = format!("{CALLBACK}?error=invalid_scope&error_description=Invalid+scopes%3A+openid+groups&state=a");
        assert_eq!(sent_to(&scope).unwrap(), "invalid_scope (Invalid scopes: openid groups)");
        assert!(objection_in(StatusCode::BAD_REQUEST, None, CALLBACK).unwrap().contains("client ID or redirect URI"));

        assert_eq!(sent_to(&format!("{CALLBACK}?error=login_required")), None);
        assert_eq!(sent_to("https://sso.example/login?error=invalid_request"), None);
        assert_eq!(objection_in(StatusCode::OK, None, CALLBACK), None);
        assert_eq!(objection_in(StatusCode::FORBIDDEN, None, CALLBACK), None);
    }

    #[test]
    fn visitors_cannot_cause_many_checks() {
        let checks = LoginChecks::default();
        assert!(checks.take_turn("corp", 7));
        assert!(!checks.take_turn("corp", 7));
        assert!(checks.take_turn("other", 7));
        assert!(checks.take_turn("corp", 8));
    }
}
