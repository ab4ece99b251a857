//! Single sign-on: the authorization code flow of OpenID Connect with PKCE (RFC 7636), as RFC 9700 recommends it.
//!
//! What the second half needs to know about the first is in a signed cookie, so any node can finish a login.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use reqwest::{StatusCode, Url};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

use super::discovery::{self, OpenId};
use super::login_check::{self, explanation};
use super::login_report::LoginReport;
use super::person::{Arrival, Person, SignedToken};
use super::token_refusal::TokenRefusal;
use super::{Access, Client, Login, LoginError};
use crate::documents::claims::TrustedClaims;
use crate::documents::issuer::{BrowserLogin, Issuer, is_safe};
use crate::peers::secret::KeyPurpose;
use crate::process::blocking::blocking;
use crate::values::secret_file;

/// How long a person may take at the issuer.
pub(crate) const SIGN_ON_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// How many codes a node redeems at a time. Anyone can send invented ones.
pub(super) const REDEMPTIONS_MAX: usize = 16;

/// How long a login may wait for its turn, and then for each response of the issuer.
const REDEMPTION_TIMEOUT: Duration = Duration::from_secs(10);

/// A login for which the browser was sent to an issuer.
#[derive(Serialize, Deserialize)]
pub(crate) struct Begun {
    issuer: String,
    redirect_uri: String,
    state: String,
    nonce: String,
    verifier: String,
    /// The page to show afterwards.
    pub(crate) next: String,
    expires_ms: u64,
}

impl Begun {
    fn new(issuer: &Issuer, registry_url: &str, next: String, expires_ms: u64) -> Self {
        let random = || URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
        Self {
            issuer: issuer.name.clone(),
            redirect_uri: issuer.redirect_uri(registry_url),
            state: random(),
            nonce: random(),
            verifier: random(),
            next,
            expires_ms,
        }
    }

    /// The request that asks the issuer for this login. `url` is its authorization endpoint.
    fn request(&self, mut url: Url, issuer: &Issuer, login: &BrowserLogin) -> Url {
        url.query_pairs_mut().extend_pairs([
            ("response_type", "code"),
            ("client_id", &issuer.audience),
            ("redirect_uri", &self.redirect_uri),
            ("scope", &login.scopes.join(" ")),
            ("state", &self.state),
            ("nonce", &self.nonce),
            ("code_challenge", &URL_SAFE_NO_PAD.encode(Sha256::digest(&self.verifier))),
            ("code_challenge_method", "S256"),
        ]);
        url
    }
}

/// A login that has succeeded.
pub(crate) struct SignedOn {
    pub(crate) client: Arc<Client>,
    /// The page that the person wanted to see.
    pub(crate) next: String,
    pub(crate) report: LoginReport,
}

/// The query with which an issuer sends the browser back.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Callback {
    state: String,
    code: String,
    /// RFC 9207.
    iss: Option<String>,
    error: Option<String>,
    error_description: String,
}

/// The response of an issuer to a code (RFC 6749, 5.1 and 5.2).
#[derive(Default, Deserialize)]
#[serde(default)]
struct Redeemed {
    id_token: Option<String>,
    access_token: Option<String>,
    error: String,
    error_description: String,
}

/// An issuer does not accept the client ID, the client secret, or that there is none.
#[derive(Debug, thiserror::Error)]
#[error("it answers {0}")]
struct ClientRefused(String);

/// What an issuer says about the person who got a code.
struct Answers {
    id_token: SignedToken,
    /// The response of its userinfo endpoint, if that was asked and has answered.
    user_info: Option<Map<String, Value>>,
    /// Whether it has answered all questions.
    is_complete: bool,
}

impl Access {
    /// The name of each issuer that offers a login, and the URL under which browsers must use this registry for it.
    pub(crate) async fn sign_on_choices(&self) -> Result<Vec<(String, String)>, LoginError> {
        let accounts = self.accounts().await?;
        Ok(accounts
            .logins()
            .map(|(issuer, login)| (issuer.name.clone(), self.registry_url(login).to_owned()))
            .collect())
    }

    /// Begins a login. Returns where to send the browser, and the cookie that it must bring back.
    pub(crate) async fn begin_sign_on(&self, name: &str, next: String) -> Result<(Url, String), LoginError> {
        let accounts = self.accounts().await?;
        let (issuer, login) = accounts.logins().find(|(issuer, _)| issuer.name == name).ok_or_else(no_such_issuer)?;
        let server = self.0.issuers.discover(issuer).await.inspect_err(|error| self.note_unavailable(issuer, error))?;
        let url = endpoint(server.authorization_endpoint.as_deref(), "authorization_endpoint");
        let url = url.map_err(|error| {
            let remedy =
                format!("Check `url` in issuer/{name}. The issuer of a CI system offers no login, so remove `login`");
            self.misconfigured(issuer, &error, remedy)
        })?;
        if self.0.login_checks.take_turn(name, accounts.changed) {
            self.check_login(&server, url.clone(), issuer, login, accounts.changed);
        }
        let expires_ms = self.0.consensus.now_ms() + SIGN_ON_TIMEOUT.as_millis() as u64;
        let begun = Begun::new(issuer, self.registry_url(login), next, expires_ms);
        Ok((begun.request(url, issuer, login), self.0.secret.get().seal(KeyPurpose::SignOn, accounts.cluster, &begun)))
    }

    /// Starts a [`login_check`], which no login waits for. `revision` is that of the accounts.
    fn check_login(&self, server: &OpenId, url: Url, issuer: &Issuer, login: &BrowserLogin, revision: u64) {
        let trial = Begun::new(issuer, self.registry_url(login), String::new(), 0);
        let request = trial.request(url, issuer, login);
        let Begun { issuer: name, redirect_uri, .. } = trial;
        let remedy = format!(
            "At the issuer, the client {:?} must exist and allow the redirect URI {redirect_uri} and the scopes {:?}. Correct it \
             there, or `audience`, `login.registry_url` and `login.scopes` in `flotilla get issuer/{name}`",
            issuer.audience,
            login.scopes.join(" ")
        );
        let subject = check_subject(issuer);
        let http = server.http.clone();
        let access = self.clone();
        tokio::spawn(async move {
            let objection = login_check::objection(&http, request, &redirect_uri).await;
            // The document may have been corrected in the meantime.
            if !access.changed().is_ok_and(|changed| changed == revision) {
                return;
            }
            match objection {
                Ok(Some(reason)) => {
                    access.0.refusals.note(
                        &subject,
                        format!("{name} answers requests for a login with {reason}"),
                        remedy,
                    );
                }
                Ok(None) => access.0.refusals.forget(|refused| refused == subject),
                // Browsers may reach an endpoint that nodes cannot.
                Err(_) => {}
            }
        });
    }

    /// The login in a browser's cookie that a callback from the issuer `name` belongs to.
    pub(crate) fn begun_sign_on(
        &self,
        name: &str,
        cookie: Option<&str>,
        callback: &Callback,
    ) -> Result<Begun, LoginError> {
        let cluster = self.cluster()?;
        let begun = cookie.and_then(|cookie| self.0.secret.get().unseal(KeyPurpose::SignOn, cluster, cookie));
        let is_this = |begun: &Begun| {
            begun.issuer == name && begun.state == callback.state && self.0.consensus.now_ms() < begun.expires_ms
        };
        begun.filter(is_this).ok_or_else(|| {
            refused("it did not begin in this window, or took too long. Begin again with the button below, and allow cookies")
        })
    }

    /// Finishes a login.
    pub(crate) async fn finish_sign_on(&self, begun: Begun, callback: Callback) -> Result<SignedOn, LoginError> {
        let accounts = self.accounts().await?;
        let name = &begun.issuer;
        let (issuer, login) = accounts.logins().find(|(issuer, _)| issuer.name == *name).ok_or_else(no_such_issuer)?;
        let server = self.0.issuers.discover(issuer).await.inspect_err(|error| self.note_unavailable(issuer, error))?;
        let is_from_another_issuer = match callback.iss {
            Some(url) => !issuer.has_url(&url),
            None => server.sends_iss && callback.error.is_none(),
        };
        if is_from_another_issuer {
            return Err(refused("the response is from another issuer"));
        }
        // The visitor may have written this, so it is no problem of the node. `check_login` asks the issuer itself.
        if let Some(error) = &callback.error {
            let step = match error.as_str() {
                "invalid_scope" => "; an administrator can correct `login.scopes` of the issuer",
                "access_denied" => "; unless you cancelled, ask its administrator to assign you to this application",
                _ => "; if that happens again, an administrator can look at `flotilla status` and at the issuer's log",
            };
            return Err(refused(format!("{name} says {}{step}", explanation(error, &callback.error_description))));
        }
        let Answers { id_token, user_info, is_complete } =
            self.ask_issuer(&server, issuer, login, &begun, &callback.code).await?;
        self.0.refusals.forget(|subject| subject == check_subject(issuer));
        let arrival = Arrival::SignOn { nonce: &begun.nonce, user_info };
        let person = Person::of_token(issuer, id_token, arrival, |name| accounts.revoked_ms(name))
            .map_err(|refusal| self.refuse_id_token(issuer, &refusal))?;
        self.0.refusals.forget(|subject| subject == issuer.url);
        let revision = accounts.issuer_revision(&person.identity.name).unwrap_or_default();
        let report = LoginReport::new(issuer, revision, &person.claims);
        let identity = Arc::new(person.identity);
        let credential = Some(issuer.terms(&identity.groups).into_bytes());
        let lacks_groups = !is_complete || person.lacks_groups;
        let client = Client { credential, lacks_groups, ..Client::new(identity, Login::SignOn, accounts.clone()) };
        Ok(SignedOn { client: Arc::new(client), next: begun.next, report })
    }

    /// Redeems a code, and asks for the claims that its ID token lacks.
    async fn ask_issuer(
        &self,
        server: &OpenId,
        issuer: &Issuer,
        login: &BrowserLogin,
        begun: &Begun,
        code: &str,
    ) -> Result<Answers, LoginError> {
        let turn = tokio::time::timeout(REDEMPTION_TIMEOUT, self.0.redemptions.acquire()).await;
        let _turn = turn.map_err(|_| LoginError::Busy)?;
        let secret = self.client_secret(issuer, login).await?;
        let redeemed = redeem(server, issuer, secret.as_deref(), begun, code).await;
        let redeemed =
            redeemed.map_err(|error| self.misconfigured(issuer, &error, redemption_remedy(issuer, login, &error)))?;
        let Some(id_token) = redeemed.id_token else {
            let explanation = explanation(&redeemed.error, &redeemed.error_description);
            return Err(refused(format!(
                "{} refuses the code: {explanation}. Begin again with the button below",
                issuer.name
            )));
        };
        let verified = self.0.issuers.verify(&id_token, Some(issuer)).await;
        let id_token = verified.map_err(|error| match error {
            // The token came straight from the issuer, so no visitor has caused this.
            LoginError::InvalidIdToken(mut refusal) => {
                refusal.remedy.get_or_insert_with(|| "Check the client's signing key at the issuer".to_owned());
                self.refuse_id_token(issuer, &refusal)
            }
            other => {
                self.note_unavailable(issuer, &other);
                other
            }
        })?;
        let mut answers = Answers { id_token, user_info: None, is_complete: true };
        // Okta and Authelia, for example, leave most claims out of the ID token.
        if let Some(access_token) = redeemed.access_token
            && issuer.misses_claims(&TrustedClaims::new(answers.id_token.claims.clone()))
        {
            match user_info(server, &access_token, &answers.id_token.claims).await {
                Ok(further) => answers.user_info = Some(further),
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(issuer = issuer.url, error, "cannot get further claims; the user may lack groups");
                    answers.is_complete = false;
                }
            }
        }
        Ok(answers)
    }

    /// Reads the client secret; `None` for a public client.
    async fn client_secret(&self, issuer: &Issuer, login: &BrowserLogin) -> Result<Option<String>, LoginError> {
        let Some(name) = &login.secret else { return Ok(None) };
        let file = self.0.secrets_dir.join("issuers").join(name);
        let remedy =
            format!("Put the client secret into {} on every node, readable by the node's user", file.display());
        let read =
            async move { blocking(move || secret_file::read(&file)).await?.context("cannot read the client secret") };
        let secret: anyhow::Result<String> = read.await;
        secret.map(Some).map_err(|error| self.misconfigured(issuer, &error, remedy))
    }

    fn refuse_id_token(&self, issuer: &Issuer, refusal: &TokenRefusal) -> LoginError {
        self.0.refusals.note_sign_on_token(&issuer.url, refusal);
        refused(format!("the token of {} is refused: {refusal}", issuer.name))
    }

    /// Never from the request, or a forged `Host` would send the code elsewhere.
    fn registry_url<'a>(&'a self, login: &'a BrowserLogin) -> &'a str {
        login.registry_url.as_deref().unwrap_or(&self.0.advertise_url).trim_end_matches('/')
    }

    fn note_unavailable(&self, issuer: &Issuer, error: &LoginError) {
        if let LoginError::Issuer(failure) = error {
            self.0.refusals.note_issuer(&issuer.url, failure);
        }
    }

    /// Only the operator learns the details, because they name files and addresses.
    fn misconfigured(&self, issuer: &Issuer, error: &anyhow::Error, remedy: String) -> LoginError {
        let name = &issuer.name;
        tracing::warn!(issuer = issuer.url, error = format!("{error:#}"), "single sign-on has failed");
        self.0.refusals.note(&issuer.url, format!("single sign-on with {name} fails: {error:#}"), remedy);
        refused(format!("this registry cannot use {name} now. An administrator finds the reason in `flotilla status`"))
    }
}

fn refused(reason: impl Into<String>) -> LoginError {
    LoginError::SignOn(reason.into())
}

fn no_such_issuer() -> LoginError {
    refused("no issuer with this name offers a login")
}

/// What a failed check is about. Not the URL, so that a check that passes leaves other refusals alone.
fn check_subject(issuer: &Issuer) -> String {
    format!("issuer/{}", issuer.name)
}

fn endpoint(url: Option<&str>, field: &str) -> anyhow::Result<Url> {
    let url = url.with_context(|| format!("its discovery document has no {field}"))?;
    ensure!(is_safe(url), "its {field} is not https");
    Ok(url.parse()?)
}

/// Exchanges a code for tokens. A code that the issuer refuses is no error, because the operator cannot help that.
async fn redeem(
    server: &OpenId,
    issuer: &Issuer,
    secret: Option<&str>,
    begun: &Begun,
    code: &str,
) -> anyhow::Result<Redeemed> {
    let mut request = server.http.post(endpoint(server.token_endpoint.as_deref(), "token_endpoint")?);
    let mut form = vec![
        ("grant_type", "authorization_code"),
        ("code", code),
        ("redirect_uri", &begun.redirect_uri),
        ("code_verifier", &begun.verifier),
    ];
    match secret.map(str::trim) {
        Some(secret) if server.accepts_basic => {
            // RFC 6749, 2.3.1.
            let encoded = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
            request = request.basic_auth(encoded(&issuer.audience), Some(encoded(secret)));
        }
        Some(secret) => form.extend([("client_id", issuer.audience.as_str()), ("client_secret", secret)]),
        None => form.push(("client_id", &issuer.audience)),
    }
    let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
    let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded").header(ACCEPT, "application/json");
    let response = request.body(body).timeout(REDEMPTION_TIMEOUT).send().await?;
    let status = response.status();
    let redeemed: Redeemed = match discovery::json(response).await {
        Err(_) if status == StatusCode::UNAUTHORIZED => bail!(ClientRefused(format!("with {status}"))),
        read => read.with_context(|| format!("it answers with {status}"))?,
    };
    // Google reports a missing secret as an invalid request.
    let is_about_client = matches!(redeemed.error.as_str(), "invalid_client" | "unauthorized_client")
        || redeemed.error_description.starts_with("client_secret");
    match (status, redeemed.error.as_str()) {
        (StatusCode::OK, _) if redeemed.id_token.is_some() => Ok(redeemed),
        (StatusCode::OK, _) => bail!("it sends no ID token"),
        (_, "invalid_grant" | "invalid_request") if !is_about_client => Ok(Redeemed { id_token: None, ..redeemed }),
        (_, error) if is_about_client || status == StatusCode::UNAUTHORIZED => {
            bail!(ClientRefused(explanation(error, &redeemed.error_description)))
        }
        (_, error) => bail!("it answers {}", explanation(error, &redeemed.error_description)),
    }
}

/// What an operator can do about an error of [`redeem`].
fn redemption_remedy(issuer: &Issuer, login: &BrowserLogin, error: &anyhow::Error) -> String {
    let Issuer { name, audience, .. } = issuer;
    if !error.is::<ClientRefused>() {
        return format!(
            "Check that this node can reach the issuer's token endpoint, and that the client {audience:?} may use OpenID \
             Connect with the authorization code flow"
        );
    }
    match &login.secret {
        Some(file) => format!(
            "Compare the file issuers/{file} in `secrets_dir` on every node with the current secret of the client {audience:?} \
             (its value, not its ID). If the client is public, remove `login.secret` from issuer/{name}"
        ),
        None => format!(
            "issuer/{name} has no `login.secret`, so the node sent no client secret. Put the secret of the client {audience:?} \
             into a file in `secrets_dir`/issuers on every node and name that file in `login.secret`, or make the client public"
        ),
    }
}

async fn user_info(
    server: &OpenId,
    access_token: &str,
    claims: &Map<String, Value>,
) -> anyhow::Result<Map<String, Value>> {
    if server.userinfo_endpoint.is_none() {
        return Ok(Map::new());
    }
    let request = server.http.get(endpoint(server.userinfo_endpoint.as_deref(), "userinfo_endpoint")?);
    let response = request.bearer_auth(access_token).timeout(REDEMPTION_TIMEOUT).send().await?.error_for_status()?;
    let further: Map<String, Value> = discovery::json(response).await?;
    ensure!(further.get("sub") == claims.get("sub"), "they are about another user");
    Ok(further)
}
