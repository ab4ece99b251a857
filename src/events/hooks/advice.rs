//! What to do about a failed request, depending on the response and on what the hook has sent. No advice repeats a secret.

use flotilla_raft::network::ConnectionFailure;
use reqwest::Url;

use crate::access::decode_basic;
use crate::documents::hook::{Destination, EventType, Hook, HookFormat};

/// What a hook has sent.
pub(super) struct HookRequest<'a> {
    pub(super) hook: &'a Hook,
    pub(super) url: &'a Url,
    pub(super) authorization: Option<&'a str>,
    /// Whether the node has an outgoing proxy for such URLs.
    pub(super) has_proxy: bool,
}

impl HookRequest<'_> {
    /// The advice if the connection was accepted, but no response came in time.
    pub(super) fn after_slow_response(&self) -> String {
        let advice = "The receiver must answer within 30 seconds, or the event is sent again, even if it was handled. The \
                      connection was accepted, so let the receiver answer first, and do slow work afterwards";
        self.with_proxy(advice.to_owned())
    }

    /// The advice if there was no response for another reason.
    pub(super) fn after_failure(&self, failure: &ConnectionFailure) -> String {
        use ConnectionFailure::{Closed, Expired, Handshake, NotHttp, NotHttps, Refused, UnknownAuthority, WrongName};
        let url = self.url_field();
        let is_local = matches!(self.url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
        let advice = match failure {
            NotHttps => return format!("Write http:// in {url}, or use the receiver's port for HTTPS"),
            NotHttp => return format!("Write https:// in {url}, or use the receiver's port for plain HTTP"),
            UnknownAuthority => return "Put the certificate of its CA into the hook's `ca`, as PEM".to_owned(),
            WrongName(_) => {
                return format!("Use a name from the certificate in {url}, or give the receiver another one");
            }
            Expired(_) => return "Renew the receiver's certificate, or correct the clock of the node".to_owned(),
            // The error has no type of its own.
            Handshake(reason) if reason.contains("CaUsedAsEndEntity") => {
                return "The receiver uses the certificate of a CA: give it one with CA:FALSE, and put that or its \
                        CA into the hook's `ca`"
                    .to_owned();
            }
            Handshake(_) => {
                return "The receiver must offer TLS 1.2 or later, and must not require a client certificate"
                    .to_owned();
            }
            ConnectionFailure::TooManyConnections => return "Raise the node's limit of open files".to_owned(),
            ConnectionFailure::NoSuchHost => format!("Correct the host in {url}: the nodes must be able to look it up"),
            Refused if is_local => {
                format!("Start the receiver, or correct the host and port in {url}: that host is the node itself")
            }
            Refused => format!("Start the receiver, or correct the port in {url}"),
            Closed => format!("Check the scheme and the port in {url}, and the receiver's log"),
            _ => format!("Check the address in {url}, and that firewalls let the nodes through"),
        };
        self.with_proxy(advice)
    }

    /// The advice after a response that is neither a success nor a redirect. `challenge` is its `WWW-Authenticate`.
    pub(super) fn after_status(&self, status: u16, challenge: &str, body: &str) -> String {
        let url = self.url_field();
        match status {
            // nginx and Go say so in the body.
            400 if self.url.scheme() == "http" && body.contains("HTTPS") => format!("Write https:// in {url}"),
            400 => format!("{}{}", self.about_format(), self.about_hidden_refusal()),
            406 | 415 | 422 => self.about_format(),
            401 => self.about_credentials(challenge),
            403 => {
                let credentials = self.about_credentials(challenge);
                self.with_proxy(format!("{credentials}. Otherwise, let the receiver's firewall allow the nodes"))
            }
            404 | 410 => format!(
                "The path is wrong, or the webhook was deleted, turned off or replaced: copy its current URL into {url}"
            ),
            405 | 501 => format!("Hooks send POST, which this URL does not accept: put that of the webhook into {url}"),
            407 => {
                "Add the proxy's login to HTTP_PROXY and HTTPS_PROXY on the nodes, or the receiver to NO_PROXY".into()
            }
            413 => "Raise the limit for the size of requests at the receiver, or at the proxy in front of it".into(),
            429 => {
                "The receiver limits the rate of requests: wait for the hook to catch up, or raise that limit".into()
            }
            502..=504 => {
                self.with_proxy("The receiver is down, or a proxy cannot reach it: start it, or check the proxy".into())
            }
            500.. => format!("The receiver has failed: see its log, and check that it expects {}", self.format()),
            _ => format!("See the receiver's log, and check {url} and that it expects {}", self.format()),
        }
    }

    /// The advice after a redirect. `target` describes where it leads.
    pub(super) fn after_redirect(&self, status: u16, target: &str) -> String {
        let advice = format!("It points to {target}: put the final URL into {}", self.url_field());
        match status {
            302 | 303 => format!("{advice}. If that is a login page, exempt the webhook from the login instead"),
            _ => advice,
        }
    }

    fn url_field(&self) -> &'static str {
        match self.hook.destination {
            Destination::Url(_) => "`url`",
            Destination::File(_) => "the file of `url_file`",
        }
    }

    fn format(&self) -> &'static str {
        match self.hook.format {
            HookFormat::CloudEvents => "`format: cloudevents` (application/cloudevents+json)",
            HookFormat::Harbor => "`format: harbor`",
            HookFormat::Slack => "`format: slack`",
        }
    }

    fn with_proxy(&self, advice: String) -> String {
        if self.has_proxy {
            format!("{advice}. The node has an outgoing proxy: to go around it, add the host to NO_PROXY")
        } else {
            advice
        }
    }

    fn about_format(&self) -> String {
        let needed = match self.hook.format {
            HookFormat::CloudEvents => "A chat needs `format: slack`; Flux, Argo CD and Kargo need `format: harbor`",
            HookFormat::Harbor if self.hook.events.contains(&EventType::TagDelete) => {
                "A chat needs `format: slack`. For Argo CD and Kargo, remove tag.delete from `events`, which drops those events"
            }
            HookFormat::Harbor => "A chat needs `format: slack`, and a receiver of CloudEvents `format: cloudevents`",
            HookFormat::Slack => {
                "Discord needs /slack at the end of the URL, and a receiver that is no chat needs `cloudevents` or `harbor`"
            }
        };
        format!("The hook sends {}. {needed}", self.format())
    }

    /// Flux, Google Chat and many examples for Standard Webhooks answer 400 where others answer 401.
    fn about_hidden_refusal(&self) -> String {
        let has_credentials = self.authorization.is_some() || self.hook.signing_key_file.is_some();
        if self.hook.format == HookFormat::CloudEvents && !has_credentials {
            return String::new();
        }
        format!(". If the format is right, check the credentials. {}", self.about_credentials(""))
    }

    fn about_credentials(&self, challenge: &str) -> String {
        const KEY: &str = "The receiver must have the key in `signing_key_file`, verify the header webhook-signature as \
                           Standard Webhooks does, and have the right time";
        let is_signed = self.hook.signing_key_file.is_some();
        let asks_for_token = challenge.to_ascii_lowercase().starts_with("bearer");
        let asks_for_basic = challenge.to_ascii_lowercase().starts_with("basic");
        let url = self.url_field();
        match self.authorization {
            Some(header) if is_signed => format!("{}. {KEY}", self.about_header(header, asks_for_basic)),
            Some(header) => self.about_header(header, asks_for_basic).to_owned(),
            None if !self.url.username().is_empty() => format!("Correct the name and the password in {url}"),
            None if asks_for_basic => {
                "The receiver asks for a password: set `authorization_file` to a file with `Basic ` and USER:PASSWORD in Base64"
                    .to_owned()
            }
            None if is_signed && !asks_for_token => format!("{KEY}. If it wants a token, set `authorization_file`"),
            None if self.hook.format == HookFormat::Slack => {
                format!("The secret in the URL may be wrong or revoked: copy the webhook's current URL into {url}")
            }
            None => "The hook sends no Authorization header: set `authorization_file`, or `signing_key_file` for Standard \
                     Webhooks. If the token belongs in the URL, check it there"
                .to_owned(),
        }
    }

    fn about_header(&self, header: &str, asks_for_basic: bool) -> &'static str {
        let lower = header.to_ascii_lowercase();
        let first_word = lower.split(' ').next().unwrap_or_default();
        let has_scheme = header.contains(' ');
        let is_harbor = self.hook.format == HookFormat::Harbor;
        if lower.starts_with("authorization:") {
            "The file of `authorization_file` must only have the value of the header: remove `Authorization:` from it"
        } else if has_scheme && first_word.ends_with(':') {
            "The file of `authorization_file` names another header, but hooks can only send Authorization: let the receiver \
             read that, or take the token from the URL"
        } else if header.contains(['"', '\'']) || header.contains("${") || header.contains(" $") {
            "The file of `authorization_file` is sent as it is: remove its quotes, and replace variables with their values"
        } else if (asks_for_basic || first_word == "basic") && decode_basic(header.as_bytes()).is_none() {
            "For a password, the file of `authorization_file` must have `Basic ` and then USER:PASSWORD in Base64"
        } else if is_harbor && first_word == "bearer" {
            "Flux and Argo CD expect their token without `Bearer `: compare the file of `authorization_file` with it"
        } else if !is_harbor && !has_scheme {
            "The file of `authorization_file` is sent as the whole Authorization header, and has no scheme: most receivers \
             expect `Bearer ` before the token"
        } else {
            "The token in `authorization_file` may be wrong, expired or without permission: put the receiver's current one \
             into that file on every node. Hooks only send it in the header Authorization"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(fields: &str, authorization: Option<&str>, ask: impl Fn(&HookRequest<'_>) -> String) -> String {
        let hook = Hook::parse(&format!("{{kind: hook, name: a, url_file: a, {fields}}}")).unwrap();
        let url = "http://a.example/hunter2".parse().unwrap();
        let advice = ask(&HookRequest { hook: &hook, url: &url, authorization, has_proxy: true });
        assert!(!advice.contains("hunter2"), "{advice}");
        advice
    }

    #[test]
    fn the_advice_depends_on_the_status_and_on_what_was_sent() {
        for (status, fields, authorization, wanted) in [
            (401, "", None, "sends no Authorization header"),
            (401, "", Some("hunter2"), "`Bearer ` before the token"),
            (401, "", Some("Bearer hunter2"), "wrong, expired"),
            (401, "", Some("Authorization: Bearer hunter2"), "remove `Authorization:`"),
            (401, "", Some("X-Gitlab-Token: hunter2"), "another header"),
            (401, "", Some("\"Bearer hunter2\""), "remove its quotes"),
            (401, "", Some("Basic me:hunter2"), "in Base64"),
            (401, "format: harbor", Some("hunter2"), "wrong, expired"),
            (400, "format: harbor", Some("Bearer hunter2"), "without `Bearer `"),
            (400, "signing_key_file: a", None, "webhook-signature"),
            (400, "", None, "A chat needs `format: slack`"),
            (403, "format: slack", None, "revoked"),
            (404, "", None, "current URL into the file of `url_file`"),
            (405, "", None, "POST"),
            (415, "", None, "application/cloudevents+json"),
            (502, "", None, "NO_PROXY"),
        ] {
            let said = advice(fields, authorization, |request| request.after_status(status, "", ""));
            assert!(said.contains(wanted), "{status} with {fields} and {authorization:?}: {said}");
        }
    }

    #[test]
    fn what_the_receiver_asks_for_comes_first() {
        let said = advice("", Some("hunter2"), |request| request.after_status(401, "Basic realm=a", ""));
        assert!(said.contains("USER:PASSWORD"), "{said}");
        let body = "Client sent an HTTP request to an HTTPS server.";
        let said = advice("", None, |request| request.after_status(400, "", body));
        assert!(said.starts_with("Write https://"), "{said}");
    }

    #[test]
    fn a_slow_receiver_is_told_the_limit_first() {
        let said = advice("", None, |request| request.after_slow_response());
        assert!(said.starts_with("The receiver must answer within 30 seconds") && said.contains("again"), "{said}");
    }

    #[test]
    fn a_failed_connection_names_the_field_to_change() {
        for (failure, wanted) in [
            (ConnectionFailure::UnknownAuthority, "`ca`"),
            (ConnectionFailure::NotHttps, "Write http:// in the file of `url_file`"),
            (ConnectionFailure::NoAnswer, "firewalls"),
        ] {
            let said = advice("", None, |request| request.after_failure(&failure));
            assert!(said.contains(wanted), "{failure}: {said}");
        }
    }
}
