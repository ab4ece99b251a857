//! Logins with JSON Web Tokens of others: of OpenID Connect issuers
//! (<https://openid.net/specs/openid-connect-core-1_0.html#IDToken>), and of the API server of Kubernetes, which issues
//! them to ServiceAccounts.
//!
//! Nodes keep the public keys of each issuer in memory. So a login only waits for the issuer if it uses a new key.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::dangerous::insecure_decode_claims;
use jsonwebtoken::errors::{Error as TokenError, ErrorKind};
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::signature::{Error as SignatureError, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation, decode, decode_header};
use parking_lot::Mutex;
use ring::signature::{self as crypto, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::runtime::Handle;

use super::LoginError;
use super::accounts::{Accounts, Identity};
use super::discovery::{OpenId, discover};
use super::issuer_failure::IssuerFailure;
use super::person::{Arrival, Person, SignedToken};
use super::token_refusal::TokenRefusal;
use crate::documents::issuer::Issuer;
use crate::kubernetes::{Kubernetes, ServiceAccount};

/// What the tokens of ServiceAccounts must name as their audience.
pub(crate) const AUDIENCE: &str = "flotilla";

/// After this time, keys are fetched again, because an issuer may have withdrawn some of them.
const KEYS_LIFETIME: Duration = Duration::from_secs(60 * 60);

/// After this time without an attempt to fetch them, a login waits for new keys. Otherwise, a withdrawn key would pass once, however
/// long ago it was withdrawn.
const KEYS_IDLE_MAX: Duration = Duration::from_secs(2 * 60 * 60);

/// Algorithms that issuers offer, but that need a shared secret or that our library for cryptography lacks.
const UNSUPPORTED_ALGORITHMS: [&str; 6] = ["HS256", "HS384", "HS512", "ES512", "ES256K", "Ed448"];

/// Why a token is refused that was changed or cut off.
const INVALID: &str = "its signature or content is invalid; get a new one, and pass it on unchanged";

/// Why a token is refused whose key the issuer does not publish, or did not a moment ago.
const UNKNOWN_KEY: &str = "its key is unknown; the issuer may have replaced it, so try a new token in ten seconds";

/// The shortest time between two attempts to fetch the keys of an issuer, and after a failure. Anyone can name keys that
/// do not exist.
const FETCH_EVERY: Duration = Duration::from_secs(10);
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// How long an attempt may take.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The issuer that a password names if it is a JSON Web Token. Nothing about it has been verified.
pub(super) fn named_issuer(password: &str) -> Option<String> {
    #[derive(Deserialize)]
    struct Unverified {
        iss: String,
    }
    // All such tokens begin with an encoded `{"`.
    let is_token = password.starts_with("ey") && password.matches('.').count() == 2;
    is_token.then(|| insecure_decode_claims::<Unverified>(password).ok()).flatten().map(|token| token.iss)
}

/// A client whose password is the token of an issuer.
pub(super) struct TokenBearer {
    pub(super) identity: Identity,
    /// The result of [`Issuer::unmet_claims`].
    pub(super) unmet_claims: Vec<String>,
}

/// Verifies the tokens of issuers. Cheap to clone.
#[derive(Clone)]
pub(super) struct Issuers(Arc<Known>);

struct Known {
    kubernetes: Option<Kubernetes>,
    /// A document whose URL or `ca` changes needs other keys. `None` is Kubernetes.
    keys: Mutex<HashMap<Option<OpenIdServer>, Arc<PublicKeys>>>,
    runtime: Handle,
}

/// Where an OpenID Connect issuer is, and which further authorities may vouch for it.
#[derive(Clone, PartialEq, Eq, Hash)]
struct OpenIdServer {
    url: String,
    ca: Option<String>,
}

/// The public keys of an issuer.
struct PublicKeys {
    /// The published keys, with the time when they were fetched.
    known: Mutex<Option<(Published, Instant)>>,
    /// The last attempt. Locked during an attempt.
    tried: tokio::sync::Mutex<Option<Attempt>>,
    /// When the last attempt ended. It can be read during the next one.
    tried_at: Mutex<Option<Instant>>,
    /// Where attempts run and wait for each other. On a worker that is busy with clients, they would take too long.
    runtime: Handle,
}

/// What an issuer publishes.
struct Published {
    keys: JwkSet,
    /// `None` for Kubernetes.
    server: Option<Arc<OpenId>>,
}

/// An attempt to fetch keys.
struct Attempt {
    at: Instant,
    result: Result<(), Arc<IssuerFailure>>,
}

/// Where an issuer publishes its keys.
#[derive(Clone)]
enum KeySource {
    OpenId(OpenIdServer),
    Kubernetes(Kubernetes),
}

impl Issuers {
    /// Keys are fetched on the runtime of the caller.
    pub(super) fn new(kubernetes: Option<Kubernetes>) -> Self {
        // It is already installed if a process has several nodes, as in tests.
        let _ = RING.install_default();
        Self(Arc::new(Known { kubernetes, keys: Mutex::default(), runtime: Handle::current() }))
    }

    /// Identifies a client whose password is a token that names the issuer at `url`. Kubernetes is asked if no document
    /// has this URL.
    ///
    /// # Errors
    /// The token is refused, or the keys of the issuer cannot be fetched.
    pub(super) async fn identify(
        &self,
        password: &str,
        url: &str,
        accounts: &Accounts,
    ) -> Result<TokenBearer, LoginError> {
        // Of several documents with this URL, one with the token's audience has the more useful reason.
        let mut refusal = None;
        let mut invalid = None;
        for issuer in accounts.issuers(url) {
            match self.verify(password, Some(issuer)).await {
                Ok(token) => match Person::of_token(issuer, token, Arrival::Password, |name| accounts.revoked_ms(name))
                {
                    Ok(Person { identity, claims, .. }) => {
                        // Access tokens carry the groups, and a claim may have hundreds.
                        let mut groups = identity.groups;
                        groups.retain(|group| !issuer.can_claim(group) || accounts.claimed_groups.contains(group));
                        let identity = Identity::new(&identity.name, groups);
                        return Ok(TokenBearer { identity, unmet_claims: issuer.unmet_claims(&claims) });
                    }
                    Err(reason) => refusal = Some(LoginError::InvalidIdToken(reason)),
                },
                Err(error) => invalid = Some(error),
            }
        }
        if let Some(error) = refusal.or(invalid) {
            return Err(error);
        }
        let token = self.verify(password, None).await?;
        let account = token.claims.get("sub").and_then(Value::as_str).and_then(ServiceAccount::of_subject);
        let account = account.ok_or_else(|| refused("it does not belong to a ServiceAccount"))?;
        Ok(TokenBearer { identity: Identity::new(&account.to_string(), Vec::new()), unmet_claims: Vec::new() })
    }

    /// The endpoints of an issuer.
    pub(super) async fn discover(&self, issuer: &Issuer) -> Result<Arc<OpenId>, LoginError> {
        let server = OpenIdServer { url: issuer.url.clone(), ca: issuer.ca.clone() };
        let keys = self.keys(Some(server.clone()));
        let source = KeySource::OpenId(server);
        let found = keys.look_up(&source, |published| published.server.clone()).await;
        let found = found.map_err(LoginError::Issuer)?;
        found.ok_or_else(|| LoginError::Issuer(source.failure(&anyhow!("it has no discovery document"))))
    }

    fn keys(&self, server: Option<OpenIdServer>) -> Arc<PublicKeys> {
        self.0.keys.lock().entry(server).or_insert_with(|| PublicKeys::new(&self.0.runtime)).clone()
    }

    /// Verifies a token of this issuer, or of Kubernetes if there is none.
    ///
    /// # Errors
    /// It is invalid, has expired, or is for another audience.
    pub(super) async fn verify(&self, token: &str, issuer: Option<&Issuer>) -> Result<SignedToken, LoginError> {
        let unknown_issuer = || {
            let named = named_issuer(token).unwrap_or_default().escape_default().to_string();
            refused(format!(
                "its issuer is unknown here: {named:.200}. An administrator can apply an `issuer` with exactly this `url`"
            ))
        };
        let server = issuer.map(|issuer| OpenIdServer { url: issuer.url.clone(), ca: issuer.ca.clone() });
        let source = match (&server, &self.0.kubernetes) {
            (Some(server), _) => KeySource::OpenId(server.clone()),
            (None, Some(kubernetes)) => KeySource::Kubernetes(kubernetes.clone()),
            (None, None) => return Err(unknown_issuer()),
        };
        if let Some(reason) = unsupported_algorithm(token) {
            return Err(refused(reason));
        }
        let header = decode_header(token).map_err(|_| refused(INVALID))?;
        let key = match self.keys(server).find(&source, header.kid.as_deref()).await {
            Ok(None) if issuer.is_none() => return Err(unknown_issuer()),
            Ok(key) => key.ok_or_else(|| refused(UNKNOWN_KEY))?,
            Err(failure) => return Err(LoginError::Issuer(failure)),
        };

        let audience = issuer.map_or(AUDIENCE, |issuer| &*issuer.audience);
        let mut validation = Validation::new(header.alg);
        validation.set_audience(&[audience]);
        validation.set_required_spec_claims(&["exp", "aud", "sub"]);
        validation.validate_nbf = true;
        if let Some(issuer) = issuer {
            let url = issuer.url.trim_end_matches('/');
            validation.set_issuer(&[url, &format!("{url}/"), &issuer.url]);
        }
        let verified =
            DecodingKey::from_jwk(&key).and_then(|key| decode::<Map<String, Value>>(token, &key, &validation));
        let claims = verified.map_err(|error| LoginError::InvalidIdToken(refusal_of(&error, issuer)))?.claims;
        Ok(SignedToken { media_type: header.typ, claims })
    }
}

fn refused(reason: impl Into<String>) -> LoginError {
    LoginError::InvalidIdToken(TokenRefusal::new(reason))
}

/// Why a token of this issuer, or else of Kubernetes, is refused. The library only checks claims once the signature is valid.
fn refusal_of(error: &TokenError, issuer: Option<&Issuer>) -> TokenRefusal {
    match (error.kind(), issuer) {
        (ErrorKind::ExpiredSignature, _) => TokenRefusal::fixable(
            "it has expired",
            "Log in with a new token just before each push or pull. If it was new, compare the clocks of the issuer and the nodes",
        ),
        (ErrorKind::ImmatureSignature, _) => {
            TokenRefusal::fixable("it is not valid yet", "Compare the clocks of the issuer and the nodes")
        }
        (ErrorKind::InvalidAudience, Some(Issuer { audience, .. })) => TokenRefusal::fixable(
            format!("it was not issued for the audience {audience:?}"),
            // Anybody can get such a token from a public issuer, so the remedy must not be to accept it.
            "Ask the issuer for a token with this audience",
        ),
        (ErrorKind::InvalidAudience, None) => TokenRefusal::fixable(
            format!("it was not issued for the audience {AUDIENCE:?}"),
            format!("Use `kubectl create token --audience {AUDIENCE}`, or a projected token with this audience"),
        ),
        (ErrorKind::InvalidIssuer, Some(Issuer { name, .. })) => TokenRefusal::fixable(
            "its claim \"iss\" names another issuer",
            format!("Make the issuer use one address for browsers and nodes, and write that as `url` in issuer/{name}"),
        ),
        (ErrorKind::MissingRequiredClaim(claim), _) => TokenRefusal::fixable(
            format!("it has no claim {claim:?}"),
            "Use an ID token, or make the issuer add this claim",
        ),
        _ => TokenRefusal::new(INVALID),
    }
}

/// Why a token is refused, if its header names one of the [`UNSUPPORTED_ALGORITHMS`].
fn unsupported_algorithm(token: &str) -> Option<String> {
    let (header, _) = token.split_once('.')?;
    let header: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(header).ok()?).ok()?;
    let algorithm = header.get("alg")?.as_str()?;
    if !UNSUPPORTED_ALGORITHMS.contains(&algorithm) {
        return None;
    }
    Some(format!("it is signed with {algorithm}, which is not supported; give the issuer a key for RS256 or ES256"))
}

impl PublicKeys {
    fn new(runtime: &Handle) -> Arc<Self> {
        Arc::new(Self {
            known: Mutex::default(),
            tried: tokio::sync::Mutex::default(),
            tried_at: Mutex::default(),
            runtime: runtime.clone(),
        })
    }

    /// The key with this id. Tokens need not name it if there is only one.
    async fn find(self: &Arc<Self>, source: &KeySource, id: Option<&str>) -> Result<Option<Jwk>, Arc<IssuerFailure>> {
        let pick = |Published { keys, .. }: &Published| match (id, &keys.keys[..]) {
            (Some(id), _) => keys.find(id).cloned(),
            (None, [only]) => Some(only.clone()),
            (None, _) => None,
        };
        self.look_up(source, pick).await
    }

    /// Something that the issuer publishes. It is only waited for if this node does not have it, or has not asked for a long time.
    async fn look_up<T>(
        self: &Arc<Self>,
        source: &KeySource,
        pick: impl Fn(&Published) -> Option<T>,
    ) -> Result<Option<T>, Arc<IssuerFailure>> {
        let find = || {
            let known = self.known.lock();
            let (published, fetched) = known.as_ref()?;
            Some((pick(published)?, fetched.elapsed()))
        };
        let fetch = || self.runtime.spawn(self.clone().fetch(source.clone()));
        let was_idle = self.tried_at.lock().is_some_and(|at| at.elapsed() > KEYS_IDLE_MAX);
        match find() {
            // If that fails, the known keys stay in use: pulls must not depend on the issuer.
            Some(_) if was_idle => drop(fetch().await),
            Some((key, age)) => {
                if age > KEYS_LIFETIME {
                    drop(fetch());
                }
                return Ok(Some(key));
            }
            None => fetch().await.unwrap_or_else(|error| Err(source.failure(&error.into())))?,
        }
        Ok(find().map(|(key, _)| key))
    }

    /// Fetches the keys, unless somebody tried a moment ago.
    async fn fetch(self: Arc<Self>, source: KeySource) -> Result<(), Arc<IssuerFailure>> {
        let mut tried = self.tried.lock().await;
        if let Some(Attempt { at, result }) = &*tried
            && at.elapsed() < if result.is_err() { RETRY_EVERY } else { FETCH_EVERY }
        {
            return result.clone();
        }
        let fetched = tokio::time::timeout(FETCH_TIMEOUT, source.keys()).await;
        let fetched = fetched.context("no response in time").and_then(|fetched| fetched);
        let result = match fetched {
            Ok(keys) => {
                *self.known.lock() = Some((keys, Instant::now()));
                Ok(())
            }
            Err(error) => {
                tracing::warn!(
                    issuer = source.name(),
                    error = format!("{error:#}"),
                    "cannot fetch the keys of an issuer; its new tokens are refused"
                );
                Err(source.failure(&error))
            }
        };
        *tried = Some(Attempt { at: Instant::now(), result: result.clone() });
        *self.tried_at.lock() = Some(Instant::now());
        result
    }
}

impl KeySource {
    fn name(&self) -> &str {
        match self {
            Self::OpenId(server) => &server.url,
            Self::Kubernetes(_) => "kubernetes",
        }
    }

    fn failure(&self, error: &anyhow::Error) -> Arc<IssuerFailure> {
        Arc::new(match self {
            Self::OpenId(server) => IssuerFailure::of_open_id(&server.url, error),
            Self::Kubernetes(_) => IssuerFailure::of_kubernetes(error),
        })
    }

    async fn keys(&self) -> anyhow::Result<Published> {
        match self {
            Self::OpenId(OpenIdServer { url, ca }) => {
                let (keys, server) = discover(url, ca.as_deref()).await?;
                Ok(Published { keys, server: Some(Arc::new(server)) })
            }
            Self::Kubernetes(kubernetes) => {
                Ok(Published { keys: serde_json::from_str(&kubernetes.token_keys().await?)?, server: None })
            }
        }
    }
}

/// Verifies signatures with the library that all other cryptography here uses.
static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| match key.family() == algorithm.family() {
        true => Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key.clone() })),
        false => Err(ErrorKind::InvalidAlgorithm.into()),
    },
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), SignatureError> {
        let rsa = match self.algorithm {
            Algorithm::RS256 => &crypto::RSA_PKCS1_2048_8192_SHA256,
            Algorithm::RS384 => &crypto::RSA_PKCS1_2048_8192_SHA384,
            Algorithm::RS512 => &crypto::RSA_PKCS1_2048_8192_SHA512,
            Algorithm::PS256 => &crypto::RSA_PSS_2048_8192_SHA256,
            Algorithm::PS384 => &crypto::RSA_PSS_2048_8192_SHA384,
            Algorithm::PS512 => &crypto::RSA_PSS_2048_8192_SHA512,
            _ => return self.verify_curve(message, signature),
        };
        let DecodingKeyKind::RsaModulusExponent { n, e } = self.key.kind() else { return Err(SignatureError::new()) };
        let key = RsaPublicKeyComponents { n, e };
        key.verify(rsa, message, signature).map_err(|_| SignatureError::new())
    }
}

impl RingVerifier {
    fn verify_curve(&self, message: &[u8], signature: &[u8]) -> Result<(), SignatureError> {
        let algorithm: &'static dyn VerificationAlgorithm = match self.algorithm {
            Algorithm::ES256 => &crypto::ECDSA_P256_SHA256_FIXED,
            Algorithm::ES384 => &crypto::ECDSA_P384_SHA384_FIXED,
            Algorithm::EdDSA => &crypto::ED25519,
            // Whoever knows a secret key can also sign with it.
            _ => return Err(SignatureError::new()),
        };
        let key = self.key.try_get_as_bytes().map_err(|_| SignatureError::new())?;
        UnparsedPublicKey::new(algorithm, key).verify(message, signature).map_err(|_| SignatureError::new())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    const DISCOVERY: &str = r#"{"issuer": "URL", "jwks_uri": "URL/keys"}"#;

    /// An issuer that sends these statuses and bodies in turn, and then stops. `URL` in a body stands for its own.
    async fn issuer_with(responses: Vec<(u16, &'static str)>) -> KeySource {
        let _ = crate::peers::secret::crypto_provider().install_default();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let source = KeySource::OpenId(OpenIdServer { url: url.clone(), ca: None });
        tokio::spawn(async move {
            for (status, body) in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = BufReader::new(&mut stream).lines();
                while request.next_line().await.unwrap().is_some_and(|line| !line.is_empty()) {}
                let body = body.replace("URL", &url);
                let length = body.len();
                let response =
                    format!("HTTP/1.1 {status} X\r\nlocation: /login?a=b\r\ncontent-length: {length}\r\n\r\n{body}");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        source
    }

    #[tokio::test]
    async fn only_a_silent_issuer_is_said_not_to_answer_and_only_operators_get_the_details() {
        let other = r#"{"issuer": "https://other.example/", "jwks_uri": "URL/keys"}"#;
        for (responses, verdict, detail) in [
            (vec![], "does not answer", "/.well-known/openid-configuration"),
            (vec![(502, "")], "does not answer", "/.well-known/openid-configuration"),
            (vec![(404, "")], "cannot be used", "/.well-known/openid-configuration"),
            (vec![(302, "")], "cannot be used", "redirects to /login, and"),
            (vec![(200, "<html>")], "cannot be used", "not the expected JSON"),
            (vec![(200, other)], "cannot be used", "names the issuer https://other.example/"),
            (vec![(200, DISCOVERY), (200, "{}")], "cannot be used", "/keys has no keys"),
        ] {
            let source = issuer_with(responses).await;
            let failure = PublicKeys::new(&Handle::current()).find(&source, None).await.unwrap_err();
            let public = failure.to_string();
            assert!(public.contains(verdict) && !public.contains(detail), "{public}");
            assert!(failure.reason().contains(verdict) && failure.reason().contains(detail), "{}", failure.reason());
        }
    }

    #[tokio::test]
    async fn after_an_idle_time_a_withdrawn_key_does_not_pass_and_a_failing_issuer_stops_nobody() {
        let one_key = r#"{"keys": [{"kty": "RSA", "kid": "old", "n": "AQAB", "e": "AQAB"}]}"#;
        let no_key = r#"{"keys": []}"#;
        let source =
            issuer_with(vec![(200, DISCOVERY), (200, one_key), (502, ""), (200, DISCOVERY), (200, no_key)]).await;
        let keys = PublicKeys::new(&Handle::current());
        for is_found in [true, true, false] {
            assert_eq!(keys.find(&source, Some("old")).await.unwrap().is_some(), is_found);
            *keys.tried.lock().await = None;
            *keys.tried_at.lock() = Instant::now().checked_sub(2 * KEYS_IDLE_MAX);
        }
    }

    #[test]
    fn nobody_is_advised_to_accept_another_audience() {
        let issuer = Issuer::parse("kind: issuer\nname: ci\nurl: https://ci.example\naudience: registry\n").unwrap();
        let refusal = refusal_of(&TokenError::from(ErrorKind::InvalidAudience), Some(&issuer));
        assert_eq!(refusal.remedy.as_deref(), Some("Ask the issuer for a token with this audience"));
    }

    #[test]
    fn an_unsupported_algorithm_is_named() {
        let token = |algorithm: &str| format!("{}.e30.", URL_SAFE_NO_PAD.encode(json!({"alg": algorithm}).to_string()));
        assert!(decode_header(token("ES512")).is_err());
        assert!(unsupported_algorithm(&token("ES512")).unwrap().contains("ES512"));
        assert_eq!(unsupported_algorithm(&token("none")), None);
    }
}
