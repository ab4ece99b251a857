//! Posts one notification to the receiver of a hook.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use actix_web::http::header::HttpDate;
use anyhow::{Context as _, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::network::ConnectionFailure;
use percent_encoding::percent_decode_str;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use reqwest::redirect::Policy;
use reqwest::{ClientBuilder, Response, Url};
use ring::hmac;

use super::formats::Notification;
use crate::access::decode_basic;
use crate::documents::authorities;
use crate::documents::hook::{Destination, Hook};
use crate::process::blocking::blocking;
use crate::process::outgoing::{self, NoLinkLocal};
use crate::values::timestamp::now;
use crate::values::{secret_file, url};

/// How long a receiver may take for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How much of a response is read, in bytes.
const RESPONSE_MAX: usize = 16 << 10;

/// How many characters of an error response are shown.
const EXCERPT_MAX: usize = 100;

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

/// Why a receiver has not accepted a request. The reason contains no secret.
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
            builder.redirect(Policy::none()).dns_resolver(Arc::new(NoLinkLocal)).timeout(REQUEST_TIMEOUT)
        };
        let http = blocking(move || outgoing::client(authorities, configure)).await??;
        Ok(Self { hook, secrets_dir: secrets_dir.join("hooks"), http })
    }

    /// Makes one attempt to deliver a notification. The hook's files are read for each attempt, so a corrected file
    /// takes effect at once.
    ///
    /// # Errors
    /// Fails unless the receiver answers with a 2xx status.
    pub(super) async fn send(&self, notification: &Notification) -> Result<(), Undelivered> {
        let failed = |reason: String| Undelivered { reason, status: None, retry_after: None };
        let hook = self.hook.clone();
        let folder = self.secrets_dir.clone();
        let secrets = blocking(move || Secrets::read(&hook, &folder)).await.map_err(anyhow::Error::from);
        let secrets = secrets.flatten().map_err(|error| failed(format!("{error:#}")))?;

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

        let response = request.body(body.clone()).send().await;
        let response =
            response.map_err(|error| failed(outgoing::explain(&ConnectionFailure::of(&error.without_url()))))?;
        let status = response.status();
        let retry_after = retry_after(&response);
        // The body is read after a success as well, because the connection could not be reused otherwise.
        let response_body = read_beginning(response).await;
        let excerpt = secrets.excerpt(&response_body);
        let reason = match status.as_u16() {
            200..300 => return Ok(()),
            300..400 => format!("it answers {status}, but redirects are not followed: use the final URL"),
            _ if excerpt.is_empty() => format!("it answers {status}"),
            _ => format!("it answers {status}: {excerpt}"),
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
    /// token of a request.
    fn excerpt(&self, body: &str) -> String {
        let mut redacted = body.to_owned();
        for secret in &self.hidden() {
            redacted = redacted.replace(secret, "***");
        }
        let words: Vec<&str> = redacted.split_whitespace().collect();
        words.join(" ").chars().take(EXCERPT_MAX).collect()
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

/// The pause that the `Retry-After` header asks for, which is either a number of seconds or a date.
fn retry_after(response: &Response) -> Option<Duration> {
    let value = response.headers().get(RETRY_AFTER)?.to_str().ok()?;
    if let Ok(seconds) = value.parse::<u64>() {
        return Some(Duration::from_secs(seconds));
    }
    let date = value.parse::<HttpDate>().ok()?;
    SystemTime::from(date).duration_since(SystemTime::now()).ok()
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
