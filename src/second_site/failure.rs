//! Says why a request to the other site has failed, and what to correct.

use flotilla_raft::network::ConnectionFailure;
use reqwest::StatusCode;
use reqwest::header::{HeaderMap, WWW_AUTHENTICATE};
use serde_json::Value;
use uuid::Uuid;

use super::error::FollowError;
use crate::process::outgoing;

/// What is said about a site whose challenge names another cluster than the one that was followed so far.
pub(super) const PRIMARY_REPLACED: &str = "is not the same cluster as before, and refuses the login";

/// A request to one URL of the other site.
pub(super) struct FailedRequest<'a> {
    /// The scheme, host and port.
    pub(super) site: &'a str,
    /// The id of this site's cluster.
    pub(super) own: Uuid,
    /// The id that the other cluster has had so far, if this site follows it.
    pub(super) primary: Option<Uuid>,
    pub(super) has_login: bool,
}

impl FailedRequest<'_> {
    /// The reason for a request that got no response.
    pub(super) fn unanswered(&self, failure: &ConnectionFailure) -> String {
        let advice = match failure {
            ConnectionFailure::UnknownAuthority => "put what `flotilla ca` prints there into `ca`",
            ConnectionFailure::WrongName(_) => "use one of these names in `urls`, or add this one to `tls.names` there",
            ConnectionFailure::Expired(_) => "renew the certificate there, or correct the clock here",
            ConnectionFailure::NoSuchHost => "correct the name in `urls`, or add it to DNS",
            ConnectionFailure::NotHttps => "check the port in `urls`, or set `tls.enabled` there",
            ConnectionFailure::NotHttp => "write https:// in `urls`, with the port of `listen`, not of `peer_listen`",
            ConnectionFailure::Handshake(_) => {
                "`urls` needs the port of `listen`, not of `peer_listen`, and no proxy may demand a client certificate"
            }
            ConnectionFailure::TooManyConnections => "raise the limit of open files here",
            _ => "check that it runs, the scheme and the port in `urls`, and any firewall or proxy on the way",
        };
        format!("{}: {}; {advice}", self.site, outgoing::explain(failure))
    }

    /// Translates an error response into what the replica does about it.
    pub(super) fn refused(&self, status: StatusCode, headers: &HeaderMap, body: &Value) -> FollowError {
        let site = self.site;
        let field = |name: &str| body["errors"][0][name].as_str();
        let Some(message) = field("message") else {
            // A proxy on the way may answer with any status.
            return FollowError::Temporary(format!("{site} answers {status}; {}", advice_for_proxy(status)));
        };
        let reason = format!("{site} says: {message:.300}");
        match status {
            StatusCode::UNAUTHORIZED if self.is_own_challenge(headers) => FollowError::Denied(format!(
                "{site} is this cluster itself: put an address into `urls` that always leads to the other site"
            )),
            StatusCode::UNAUTHORIZED if self.is_challenge_of_stranger(headers) => FollowError::Denied(format!(
                "{site} {PRIMARY_REPLACED} (if `urls` names the wrong site, correct that; if the primary has lost its data, \
                 `flotilla follow take-over` keeps this site's copy)"
            )),
            StatusCode::UNAUTHORIZED if self.has_login => FollowError::Denied(format!(
                "{reason} (the file in `credentials_file` needs ROBOT:TOKEN of a robot at that site, and `urls` must name \
                 the right site)"
            )),
            StatusCode::UNAUTHORIZED => FollowError::Denied(format!(
                "{reason} (set `credentials_file` to a file with ROBOT:TOKEN of a robot at that site)"
            )),
            StatusCode::FORBIDDEN | StatusCode::CONFLICT => FollowError::Denied(reason),
            StatusCode::NOT_FOUND if matches!(field("code"), Some("MANIFEST_UNKNOWN" | "BLOB_UNKNOWN")) => {
                FollowError::Gone(reason)
            }
            StatusCode::NOT_FOUND => FollowError::Temporary(format!(
                "{site} cannot be followed: it must run Flotilla 0.17 or later. Check `urls`; any other registry can be an \
                 upstream instead"
            )),
            StatusCode::GONE => FollowError::Gap,
            StatusCode::PRECONDITION_FAILED => {
                FollowError::Undecidable(format!("{reason} (if `urls` names the wrong site, correct that first)"))
            }
            _ => FollowError::Temporary(reason),
        }
    }

    /// Whether a refused login comes from this cluster. Its challenge is all that names a cluster without a login.
    fn is_own_challenge(&self, headers: &HeaderMap) -> bool {
        challenging_cluster(headers) == Some(self.own)
    }

    /// Whether a refused login comes from another cluster than the one that this site has followed.
    fn is_challenge_of_stranger(&self, headers: &HeaderMap) -> bool {
        match (self.primary, challenging_cluster(headers)) {
            // A node that has not joined its cluster yet has no id to name.
            (Some(primary), Some(cluster)) => cluster != primary && !cluster.is_nil(),
            _ => false,
        }
    }
}

/// The id of the cluster in the challenge of a response.
fn challenging_cluster(headers: &HeaderMap) -> Option<Uuid> {
    let challenge = headers.get(WWW_AUTHENTICATE)?.to_str().ok()?;
    let (_, rest) = challenge.split_once("service=\"")?;
    let (service, _) = rest.split_once('"')?;
    Uuid::parse_str(service).ok()
}

/// What to check if a response does not come from Flotilla.
fn advice_for_proxy(status: StatusCode) -> &'static str {
    match status.as_u16() {
        300..=399 => "redirects are not followed, so put the final address into `urls`, usually with https://",
        400 => "if that port uses HTTPS, write https:// in `urls`",
        401 | 403 | 407 => {
            "that is not Flotilla's answer: check `urls`, and let any proxy pass /api/v1/ and /v2/ without a login of its own"
        }
        413 => "raise the limit for request bodies in the proxy before that site",
        429 | 500.. => "check that its nodes run, and the log of the proxy before them",
        _ => "that is not Flotilla's answer: check `urls`, and that any proxy passes both /api/v1/ and /v2/",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const OWN: Uuid = Uuid::from_u128(1);

    #[test]
    fn a_refused_login_names_the_field_to_correct() {
        let refusal = |cluster: Uuid, has_login: bool| {
            let challenge = format!("Bearer realm=\"https://a/token\",service=\"{cluster}\"");
            let mut headers = HeaderMap::new();
            headers.insert(WWW_AUTHENTICATE, challenge.parse().unwrap());
            let body = json!({"errors": [{"message": "wrong name or password"}]});
            let request = FailedRequest { site: "https://a", own: OWN, primary: Some(Uuid::from_u128(2)), has_login };
            let error = request.refused(StatusCode::UNAUTHORIZED, &headers, &body);
            assert!(matches!(error, FollowError::Denied(_)), "{error}");
            error.to_string()
        };
        assert!(refusal(OWN, true).starts_with("https://a is this cluster itself"));
        assert!(refusal(Uuid::from_u128(2), true).contains("the file in `credentials_file`"));
        assert!(refusal(Uuid::from_u128(2), false).contains("set `credentials_file`"));
        assert!(refusal(Uuid::from_u128(3), true).contains(PRIMARY_REPLACED));
        assert!(!refusal(Uuid::nil(), true).contains(PRIMARY_REPLACED));
    }

    #[test]
    fn no_answer_of_a_proxy_stops_a_replica() {
        let request = FailedRequest { site: "http://a", own: OWN, primary: None, has_login: true };
        for (status, words) in [(308, "redirects"), (401, "login of its own"), (410, "`urls`"), (502, "nodes run")] {
            let error = request.refused(StatusCode::from_u16(status).unwrap(), &HeaderMap::new(), &Value::Null);
            assert!(matches!(&error, FollowError::Temporary(reason) if reason.contains(words)), "{error}");
        }
    }
}
