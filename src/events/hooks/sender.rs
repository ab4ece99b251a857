//! Posts one notification to the receiver of a hook.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::network::ConnectionFailure;
use percent_encoding::percent_decode_str;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use reqwest::redirect::Policy;
use reqwest::{ClientBuilder, Response, Url};
use ring::hmac;

use super::advice::HookRequest;
use super::formats::Notification;
use crate::access::decode_basic;
use crate::documents::authorities;
use crate::documents::hook::{Destination, Hook};
use crate::process::blocking::blocking;
use crate::process::outgoing::{self, NoLinkLocal};
use crate::values::timestamp::{now, retry_after};
use crate::values::{secret_file, url};

/// How long a receiver may take for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a connection may take to open. It is shorter than [`REQUEST_TIMEOUT`], so that an unreachable receiver can be told
/// from a slow one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(25);

/// How much of a response is read, in bytes.
const RESPONSE_MAX: usize = 16 << 10;

/// How many characters of an error response are shown.
const EXCERPT_MAX: usize = 100;

/// How many characters of the target of a redirect are shown.
const TARGET_MAX: usize = 200;

/// The shortest part of a URL or a header that is hidden in an excerpt, in bytes. Shorter parts are ordinary words.
const HIDDEN_MIN: usize = 6;

/// The shortest key that Standard Webhooks allows, in bytes.
const KEY_MIN: usize = 24;

/// Sends the requests of one hook.
pub(super) struct Sender {
    hook: Arc<Hook>,
    /// The directory with the files that hooks name.
    secrets_dir: PathBuf,
    http: reqwest::Client,
}

/// A request that a receiver has accepted.
pub(super) struct Delivered {
    /// Whether the response is a web page, which suggests that the URL is not that of a webhook.
    pub(super) is_page: bool,
}

/// Why a receiver has not accepted a request. The reason ends with advice, and contains no secret.
#[derive(Debug)]
pub(super) struct Undelivered {
    pub(super) reason: String,
    /// The status of the response; `None` if there was none.
    pub(super) status: Option<u16>,
    pub(super) retry_after: Option<Duration>,
}

/// The URL and the credentials of a hook, as read from its document and its files.
struct Secrets {
    url: Url,
    authorization: Option<String>,
    key: Option<hmac::Key>,
}

impl Sender {
    /// Creates the HTTP client for a hook.
    ///
    /// # Errors
    /// Fails if the `ca` of the hook is invalid.
    pub(super) async fn new(hook: Arc<Hook>, secrets_dir: &Path) -> anyhow::Result<Self> {
        let authorities = authorities::certificates(hook.ca.as_deref())?;
        let configure = |builder: ClientBuilder| {
            builder
                .redirect(Policy::none())
                .dns_resolver(Arc::new(NoLinkLocal))
                .connect_timeout(CONNECT_TIMEOUT)
                .timeout(REQUEST_TIMEOUT)
        };
        let http = blocking(move || outgoing::client(authorities, configure)).await??;
        Ok(Self { hook, secrets_dir: secrets_dir.join("hooks"), http })
    }

    /// Makes one attempt to deliver a notification. The hook's files are read for each attempt, so a corrected file
    /// takes effect at once.
    ///
    /// # Errors
    /// Fails unless the receiver answers with a 2xx status.
    pub(super) async fn send(&self, notification: &Notification) -> Result<Delivered, Undelivered> {
        let failed = |reason: String| Undelivered { reason, status: None, retry_after: None };
        let hook = self.hook.clone();
        let folder = self.secrets_dir.clone();
        let secrets = blocking(move || Secrets::read(&hook, &folder)).await.map_err(anyhow::Error::from);
        let unusable = |error: anyhow::Error| failed(format!("{error:#}. Provide a valid file on every node"));
        let secrets = secrets.flatten().map_err(unusable)?;

        let Notification { id, content_type, body } = notification;
        let timestamp = now().as_secs();
        let mut request = self.http.post(secrets.url.clone()).header(CONTENT_TYPE, *content_type);
        request = request.header("webhook-id", id).header("webhook-timestamp", timestamp);
        if let Some(key) = &secrets.key {
            request = request.header("webhook-signature", signature(key, id, timestamp, body));
        }
        if let Some(authorization) = &secrets.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }

        let sent = HookRequest {
            hook: &self.hook,
            url: &secrets.url,
            authorization: secrets.authorization.as_deref(),
            has_proxy: has_proxy(&secrets.url),
        };
        let response = request.body(body.clone()).send().await.map_err(|error| {
            let is_slow = error.is_timeout() && !error.is_connect();
            let failure = ConnectionFailure::of(&error.without_url());
            let advice = if is_slow { sent.after_slow_response() } else { sent.after_failure(&failure) };
            failed(format!("{}. {advice}", outgoing::explain(&failure)))
        })?;
        let status = response.status();
        let retry_after = outgoing::header::<String>(&response, RETRY_AFTER).and_then(|header| retry_after(&header));
        let location = outgoing::header::<String>(&response, LOCATION);
        let challenge = outgoing::header::<String>(&response, WWW_AUTHENTICATE).unwrap_or_default();
        // The body is read after a success as well, because the connection could not be reused otherwise.
        let response_body = read_beginning(response).await;
        if status.is_success() {
            return Ok(Delivered { is_page: is_page(&response_body) });
        }

        let reason = if status.is_redirection() {
            let is_public = matches!(self.hook.destination, Destination::Url(_));
            let advice = sent.after_redirect(status.as_u16(), &secrets.target(location.as_deref(), is_public));
            format!("it answers {status}, but redirects are not followed. {advice}")
        } else {
            let excerpt = secrets.excerpt(&response_body);
            let advice = sent.after_status(status.as_u16(), &challenge, &excerpt);
            match excerpt.trim_end_matches('.') {
                "" => format!("it answers {status}. {advice}"),
                excerpt => format!("it answers {status}: {excerpt}. {advice}"),
            }
        };
        Err(Undelivered { reason, status: Some(status.as_u16()), retry_after })
    }
}

impl Secrets {
    /// Reads the files that a hook names from `folder`. Does blocking I/O.
    fn read(hook: &Hook, folder: &Path) -> anyhow::Result<Self> {
        fn parsed<T>(folder: &Path, name: &str, parse: fn(&str) -> Result<T, String>) -> anyhow::Result<T> {
            let file = folder.join(name);
            let content = secret_file::read(&file)?;
            parse(content.trim()).map_err(|reason| anyhow!(reason)).context(file.display().to_string())
        }
        let url = match &hook.destination {
            Destination::Url(url) => url.clone(),
            Destination::File(name) => parsed(folder, name, url::receiver)?,
        };
        let authorization = hook.authorization_file.as_ref().map(|name| parsed(folder, name, header)).transpose()?;
        let key = hook.signing_key_file.as_ref().map(|name| parsed(folder, name, signing_key)).transpose()?;
        Ok(Self { url, authorization, key })
    }

    /// The beginning of a response body, on one line and without secrets. Error pages often repeat the path or the
    /// token of a request. Of a web page, only the title says something in so few characters.
    fn excerpt(&self, body: &str) -> String {
        let mut redacted = body.to_owned();
        for secret in &self.hidden() {
            redacted = redacted.replace(secret, "***");
        }
        if is_page(body) {
            let title = redacted.split_once("<title>").and_then(|(_, rest)| rest.split_once("</title>"));
            redacted = match title {
                Some((title, _)) => format!("a web page with the title \"{}\"", title.trim()),
                None => "a web page".to_owned(),
            };
        }
        let words: Vec<&str> = redacted.split_whitespace().collect();
        words.join(" ").chars().take(EXCERPT_MAX).collect()
    }

    /// Describes where a redirect leads. The query is never shown, and the path only if the hook's own URL `is_public`.
    fn target(&self, location: Option<&str>, is_public: bool) -> String {
        let Some(target) = location.and_then(|location| self.url.join(location).ok()) else {
            return "no valid URL".to_owned();
        };
        let origin = target.origin().ascii_serialization();
        if is_public {
            // Some servers append the id of a session after a semicolon.
            let path = target.path().split(';').next().unwrap_or_default();
            let query = if target.query().is_some() { "?…" } else { "" };
            let mut shown = format!("{origin}{path}{query}");
            for secret in self.hidden().iter().filter(|text| !self.url.as_str().contains(text.as_str())) {
                shown = shown.replace(secret, "***");
            }
            return shown.chars().take(TARGET_MAX).collect();
        }

        let path = match target.path() {
            path if path == self.url.path() => "the same path",
            path if path.strip_suffix('/') == Some(self.url.path()) => "the same path with a slash at the end",
            path if self.url.path().strip_suffix('/') == Some(path) => "the same path without the slash at the end",
            _ => "another path",
        };
        if target.origin() == self.url.origin() {
            path.to_owned()
        } else if target.host_str() == self.url.host_str() {
            let port = target.port_or_known_default().unwrap_or_default();
            format!("{path}, with {}:// and port {port}", target.scheme())
        } else {
            format!("{path} at {}", self.excerpt(&origin))
        }
    }

    /// The texts that an excerpt must not repeat, both as they are sent and as a receiver decodes them. The longest
    /// texts come first, because they may contain shorter ones.
    fn hidden(&self) -> Vec<String> {
        let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let mut hidden = Vec::new();
        let mut logins = Vec::new();
        // The client sends the login in a URL as Basic authentication.
        if !self.url.username().is_empty() || self.url.password().is_some() {
            logins.push(decoded(&format!("{}:{}", self.url.username(), self.url.password().unwrap_or_default())));
        }
        if let Some(authorization) = &self.authorization {
            hidden.extend(authorization.split(' ').map(str::to_owned));
            if let Some((name, password)) = decode_basic(authorization.as_bytes()) {
                logins.push(format!("{name}:{password}"));
            }
        }
        for part in self.url.as_str().split(['/', '?', '&', '=', ':', '@']) {
            hidden.extend([part.to_owned(), decoded(part)]);
        }
        hidden.extend(logins.iter().map(|login| STANDARD.encode(login)));

        // Receivers escape the punctuation of Base64 in JSON, HTML and URLs, but not the pieces between the
        // punctuation.
        let pieces = Vec::from_iter(hidden.iter().flat_map(|text| text.split(['+', '/', '='])).map(str::to_owned));
        hidden.extend(pieces);
        hidden.retain(|text| text.len() >= HIDDEN_MIN);

        // A password is secret however short it is.
        let passwords = logins.iter().filter_map(|login| login.split_once(':')).map(|(_, password)| password);
        hidden.extend(passwords.filter(|password| !password.is_empty()).map(str::to_owned));
        hidden.sort_by_key(|text| std::cmp::Reverse(text.len()));
        hidden
    }
}

/// Reads the content of an `authorization_file`.
pub(crate) fn header(text: &str) -> Result<String, String> {
    if text.is_empty() || HeaderValue::from_str(text).is_err() {
        return Err("expected the value of a header, in one line".to_owned());
    }
    Ok(text.to_owned())
}

/// Reads the content of a `signing_key_file`.
pub(crate) fn signing_key(text: &str) -> Result<hmac::Key, String> {
    let encoded = text.strip_prefix("whsec_").unwrap_or(text);
    let key = STANDARD.decode(encoded).ok().filter(|key| key.len() >= KEY_MIN);
    let key = key.ok_or("expected whsec_ and at least 24 bytes in Base64, as `openssl rand -base64 32` prints them")?;
    Ok(hmac::Key::new(hmac::HMAC_SHA256, &key))
}

/// The value of the `webhook-signature` header, as <https://www.standardwebhooks.com> defines it.
fn signature(key: &hmac::Key, id: &str, timestamp: u64, body: &str) -> String {
    let signed = format!("{id}.{timestamp}.{body}");
    format!("v1,{}", STANDARD.encode(hmac::sign(key, signed.as_bytes())))
}

/// Whether the environment names a proxy for the scheme of a URL.
fn has_proxy(url: &Url) -> bool {
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let name = format!("{}_proxy", url.scheme());
    is_set(&name) || is_set(&name.to_uppercase())
}

/// Whether a response body is a web page. Its content type does not tell: many frameworks call any text HTML.
fn is_page(body: &str) -> bool {
    let beginning = body.trim_start().to_ascii_lowercase();
    beginning.starts_with("<!doctype html") || beginning.starts_with("<html")
}

/// Reads a response body until it ends, fails, or has reached [`RESPONSE_MAX`] bytes.
async fn read_beginning(mut response: Response) -> String {
    let mut body = Vec::new();
    while body.len() < RESPONSE_MAX
        && let Ok(Some(piece)) = response.chunk().await
    {
        body.extend_from_slice(&piece);
    }
    String::from_utf8_lossy(&body).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excerpt_is_short_and_repeats_no_secret() {
        let url = "https://chat.example/services/T0SECRET?key=topsecret".parse().unwrap();
        let secrets = Secrets { url, authorization: Some("Bearer hunter2".into()), key: None };
        let said = secrets.excerpt("Cannot POST\n /x/T0SECRET?key=topsecret with hunter2");
        assert_eq!(said, "Cannot POST /x/***?key=*** with ***");
        assert_eq!(secrets.excerpt(&"ü".repeat(1000)).chars().count(), EXCERPT_MAX);
    }

    #[test]
    fn the_excerpt_of_a_page_is_its_title() {
        let secrets = Secrets { url: "https://chat.example/T0SECRET".parse().unwrap(), authorization: None, key: None };
        let page = "<!DOCTYPE html>\n<html><head><title>No T0SECRET here</title></head></html>";
        assert_eq!(secrets.excerpt(page), "a web page with the title \"No *** here\"");
    }

    #[test]
    fn the_target_of_a_redirect_is_shown_without_secrets() {
        let url = "http://a.example/events".parse().unwrap();
        let secrets = Secrets { url, authorization: Some("Bearer hunter2".into()), key: None };
        for (location, public, secret) in [
            ("/events/", "http://a.example/events/", "the same path with a slash at the end"),
            ("https://a.example/events", "https://a.example/events", "the same path, with https:// and port 443"),
            ("//me:pw@b.example/hunter2;id=1?key=a", "http://b.example/***?…", "another path at http://b.example"),
        ] {
            assert_eq!(secrets.target(Some(location), true), public);
            assert_eq!(secrets.target(Some(location), false), secret);
        }
    }

    #[test]
    fn an_excerpt_repeats_a_login_in_no_encoding() {
        let encoded = STANDARD.encode("deploy:p@ss");
        for (url, authorization) in
            [("https://deploy:p%40ss@chat.example/", None), ("https://chat.example/", Some(format!("Basic {encoded}")))]
        {
            let secrets = Secrets { url: url.parse().unwrap(), authorization, key: None };
            assert_eq!(secrets.excerpt(&format!("Basic {encoded} has p@ss")), "Basic *** has ***");
            assert_eq!(secrets.excerpt(&encoded.replace('=', "%3D")), "***%3D");
        }
    }

    #[test]
    fn a_key_is_base64_with_or_without_its_prefix() {
        let key = STANDARD.encode([7; KEY_MIN]);
        let signed = |text: &str| signing_key(text).map(|key| signature(&key, "id", 1, "{}"));
        assert_eq!(signed(&key).unwrap(), signed(&format!("whsec_{key}")).unwrap());
        assert!(signed("hunter2").is_err() && signed(&key[4..]).is_err());
    }
}
