//! Who sends a request, what they may do, and how much of the node they may use ([`fairness`]). [`audit`] records what they did.
//!
//! Clients log in with a password, a personal token, a robot's token or the token of an issuer (Basic authentication), or
//! with an access token ([`token`]) that they got for one of these. Browsers have sessions ([`passes`]), which may come from single
//! sign-on ([`sign_on`]).
//!
//! A login **never** needs a quorum: accounts and access rules are documents, read from this node's own state. A change applies to the
//! next request on every node, also for access tokens in use.

mod accounts;
pub(crate) mod audit;
mod claimed_groups;
mod client;
mod discovery;
pub(crate) mod fairness;
mod issuer_failure;
pub(crate) mod issuers;
mod login_check;
mod login_report;
mod pass;
mod passes;
mod password_hints;
pub(crate) mod passwords;
mod person;
mod private_caches;
mod refusals;
mod restoring;
pub(crate) mod robots;
mod sign_on;
pub(crate) mod token;
mod token_refusal;
mod work_lock;

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::actor::OPERATOR;
use flotilla_raft::{Actor, Consensus, RepositoryName, WholeState as _};
use flotilla_storage::StorageError;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;
use uuid::Uuid;

pub(crate) use crate::documents::access::ADMINS;
use crate::documents::access::Permission;
use crate::documents::in_force::InForce;
use crate::kubernetes::{Kubernetes, ServiceAccount};
use crate::peers::secret::{ClusterSecret, Secret};
use crate::process::config::{Auth, Config};
use crate::values::timestamp::expiry;
pub(crate) use accounts::Reason;
use accounts::{Accounts, Identity, KINDS};
pub(crate) use client::{Client, Login};
use issuer_failure::IssuerFailure;
use issuers::{Issuers, TokenBearer};
use login_check::LoginChecks;
pub(crate) use login_report::{ExplainedLogin, LoginReport, MissedCondition};
pub(crate) use passes::SESSION_LIFETIME;
use passwords::Passwords;
pub(crate) use private_caches::PrivateCaches;
use refusals::LoginRefusals;
pub(crate) use restoring::RESTORE_KEY_PREFIX;
pub(crate) use sign_on::{Callback, SIGN_ON_TIMEOUT};
use token::{Claims, LIFETIME_MS, SKEW_MS, Scopes};
use token_refusal::TokenRefusal;
use work_lock::WorkLock;

/// The most `Authorization` headers with access tokens that are remembered, and the longest of them in bytes.
const BEARERS_MAX: usize = 1000;
const BEARER_HEADER_MAX: usize = 2048;

/// Where people get a personal token.
const NEW_TOKEN: &str = "get a new one in this registry's web UI, at /ui/account";

/// Why a client cannot log in.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    #[error("wrong name or password")]
    WrongPassword,
    #[error("wrong name or password. {0}")]
    WrongPasswordWithHint(String),
    #[error(
        "wrong name or password: this registry has no accounts at all. Create one with `flotilla user add NAME --admin` on a \
         node, or check its `data_dir` if there were some"
    )]
    NoAccounts,
    /// Whoever has the token may know this.
    #[error("this token of robot:{robot} {}; its owners or an administrator can create a new one with `flotilla robot token {robot}`", expiry(*.at))]
    Expired { robot: String, at: Duration },
    /// Whoever has the token may know this.
    #[error(
        "this robot belongs to the team {0}, which the access document does not list in `delegations`; ask an administrator"
    )]
    NoTeam(String),
    /// The token of an issuer, used as a password.
    #[error("the token that you used as a password is not accepted: {0}")]
    InvalidIdToken(TokenRefusal),
    #[error(
        "this personal token is incomplete, from another registry, or older than a restore or a new cluster secret; {NEW_TOKEN}"
    )]
    InvalidPersonalToken,
    #[error("this personal token {}; {NEW_TOKEN}", expiry(*.0))]
    PersonalTokenExpired(Duration),
    #[error("this personal token was revoked; {NEW_TOKEN}")]
    Revoked,
    #[error("this personal token has been revoked, because its user's password or issuer has changed; {NEW_TOKEN}")]
    AccountChanged,
    /// The reason is for the person who tried.
    #[error("the login has failed: {0}")]
    SignOn(String),
    #[error("a token is not enough here: log in with your password or through single sign-on")]
    NoSession,
    #[error(
        "the registry is being restored, and only the cluster secret logs in until it knows which tokens are revoked; try again later"
    )]
    Restoring,
    #[error("the restore has ended, another import has taken it over, or the account that started it was revoked")]
    RestoreEnded,
    #[error("the access token is invalid or has expired")]
    InvalidToken,
    #[error("this is not an access token: send it as the password of Basic authentication, with any name")]
    NoAccessToken,
    #[error("the Authorization header is invalid")]
    Malformed,
    #[error("too many failed logins; try again in {} s", .0.as_secs())]
    TooManyFailures(Duration),
    #[error("too many logins at once; try again later")]
    Busy,
    /// Something that this node must ask.
    #[error("{0} does not answer; try again later")]
    Unavailable(String),
    /// This node cannot get the keys of an issuer.
    #[error("{0}")]
    Issuer(Arc<IssuerFailure>),
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Identifies clients and knows what they may do. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Access(Arc<AccessInner>);

struct AccessInner {
    consensus: Consensus,
    documents: InForce,
    secret: ClusterSecret,
    /// Whether clients must log in. Otherwise, everyone may do everything.
    is_required: bool,
    passwords: Passwords,
    refusals: LoginRefusals,
    /// The senders of `Authorization` headers whose access tokens were verified.
    bearers: Cache<Vec<u8>, Bearer>,
    issuers: Issuers,
    login_checks: LoginChecks,
    /// Taken while a code of an issuer is redeemed.
    redemptions: Semaphore,
    secrets_dir: PathBuf,
    advertise_url: String,
    /// Knows the roles of ServiceAccounts, unless these do not count.
    kubernetes: Option<Kubernetes>,
    private_caches: PrivateCaches,
    accounts: Mutex<Arc<Accounts>>,
    /// The log index at which these accounts were last compared with the state.
    compared: AtomicU64,
    /// When the log last mentioned that a robot's token expires soon.
    announced: Mutex<HashMap<Arc<str>, Instant>>,
    /// Taken while one request reads changed accounts for all others.
    reading: WorkLock,
}

/// The bearer of an access token, and the secret that verified it.
#[derive(Clone)]
struct Bearer {
    client: Arc<Client>,
    secret: Arc<Secret>,
}

/// The answer of [`Access::explain`].
#[derive(Default)]
pub(crate) struct Explained {
    /// `None` if it may not.
    pub(crate) reason: Option<Reason>,
    pub(crate) exists: bool,
    /// What the access rule says that allows it.
    pub(crate) rule: Option<String>,
    /// The team whose document has that rule.
    pub(crate) team: Option<String>,
    /// As [`Client::near_miss`].
    pub(crate) near_miss: String,
    /// If only its issuer knows its groups: those of the issuer that would allow it.
    pub(crate) issuer_groups: Option<Vec<String>>,
}

impl Access {
    pub(crate) fn new(
        consensus: Consensus,
        documents: InForce,
        secret: ClusterSecret,
        config: &Config,
        kubernetes: Option<Kubernetes>,
        private_caches: PrivateCaches,
    ) -> Self {
        Self(Arc::new(AccessInner {
            consensus,
            documents,
            secret,
            is_required: config.auth != Auth::Off,
            passwords: Passwords::new(),
            refusals: LoginRefusals::default(),
            bearers: Cache::new(BEARERS_MAX),
            issuers: Issuers::new(kubernetes.clone()),
            login_checks: LoginChecks::default(),
            redemptions: Semaphore::new(sign_on::REDEMPTIONS_MAX),
            secrets_dir: config.secrets_dir.clone(),
            advertise_url: config.advertise_url.clone(),
            kubernetes: if config.kubernetes.access_reviews { kubernetes } else { None },
            private_caches,
            accounts: Mutex::default(),
            compared: AtomicU64::new(0),
            announced: Mutex::default(),
            reading: WorkLock::default(),
        }))
    }

    pub(crate) fn documents(&self) -> &InForce {
        &self.0.documents
    }

    /// Whether clients must log in.
    pub(crate) fn is_required(&self) -> bool {
        self.0.is_required
    }

    /// The logins that were refused for a reason that an operator can fix.
    pub(crate) fn refusals(&self) -> &LoginRefusals {
        &self.0.refusals
    }

    /// Reads the accounts if they have changed, as a request would.
    pub(crate) async fn refresh(&self) -> Result<(), StorageError> {
        if self.0.is_required {
            self.accounts().await?;
        }
        Ok(())
    }

    /// The cluster's id, which access tokens and proofs name.
    pub(crate) fn cluster(&self) -> Result<Uuid, StorageError> {
        Ok(self.0.consensus.registry().cluster_id()?.unwrap_or_default())
    }

    /// The revision of the last change to an account or access rule.
    fn changed(&self) -> Result<u64, StorageError> {
        let registry = self.0.consensus.registry();
        KINDS.iter().try_fold(0, |changed, kind| Ok(registry.kind_revision(*kind)?.max(changed)))
    }

    async fn accounts(&self) -> Result<Arc<Accounts>, StorageError> {
        // In this order, because another request may replace the accounts in the meantime.
        let compared = self.0.compared.load(Ordering::Acquire);
        let applied = self.0.consensus.applied_index();
        let known = self.0.accounts.lock().clone();
        if compared == applied && !known.cluster.is_nil() {
            return Ok(known);
        }
        let changed = self.changed()?;
        if known.changed == changed && !known.cluster.is_nil() {
            self.0.compared.store(applied, Ordering::Release);
            return Ok(known);
        }
        Box::pin(self.read_accounts(changed)).await
    }

    /// Reads the accounts again, unless another request has just done so.
    async fn read_accounts(&self, changed: u64) -> Result<Arc<Accounts>, StorageError> {
        let (_reading, known) = loop {
            let reading = self.0.reading.take_or_wait().await;
            let known = self.0.accounts.lock().clone();
            if known.changed >= changed && !known.cluster.is_nil() {
                return Ok(known);
            }
            if let Some(reading) = reading {
                break (reading, known);
            }
        };
        let documents = self.0.documents.clone();
        let registry = self.0.consensus.registry().clone();
        let caches = self.0.private_caches.clone();
        let read = tokio::task::spawn_blocking(move || Accounts::read(&documents, &registry, changed, caches)).await;
        let read = Arc::new(read.map_err(|error| StorageError::Corrupt { what: format!("accounts: {error}") })??);
        *self.0.accounts.lock() = read.clone();
        self.0.refusals.forget(|subject| known.revision_of(subject) != read.revision_of(subject));
        // They hold the former accounts.
        self.0.bearers.clear();
        Ok(read)
    }

    /// Identifies the sender of a request by its `Authorization` header.
    pub(crate) async fn identify(
        &self,
        authorization: Option<&[u8]>,
        address: IpAddr,
    ) -> Result<Arc<Client>, LoginError> {
        if !self.0.is_required {
            return Ok(Arc::new(Client::unrestricted()));
        }
        let accounts = self.accounts().await?;
        let Some(authorization) = authorization else { return Ok(Client::named("", Login::None, accounts).into()) };
        let secret = self.0.secret.get();
        // Most requests repeat a token that was verified a moment ago.
        if let Some(Bearer { client, secret: former }) = self.0.bearers.get(authorization)
            && Arc::ptr_eq(&former, &secret)
            && client.accounts.as_ref().is_some_and(|former| Arc::ptr_eq(former, &accounts))
            && client.is_valid(self)
        {
            return Ok(client);
        }
        if let Some(token) = credentials(authorization, "bearer") {
            let verified = self.verify(token, &secret, accounts);
            if verified.is_err() && password_hints::has_token(token) {
                return Err(LoginError::NoAccessToken);
            }
            let client = Arc::new(verified?);
            if client.login == Login::AccessToken && authorization.len() <= BEARER_HEADER_MAX {
                self.0.bearers.insert(authorization.to_owned(), Bearer { client: client.clone(), secret });
            }
            return Ok(client);
        }
        let (name, password) = decode_basic(authorization).ok_or(LoginError::Malformed)?;
        // Some clients send this if they have no credentials.
        if name.is_empty() && password.is_empty() {
            return Ok(Client::named("", Login::None, accounts).into());
        }
        if password.starts_with(RESTORE_KEY_PREFIX) {
            return Box::pin(self.log_in_restore(&password)).await;
        }
        Box::pin(self.log_in(&name, &password, address)).await
    }

    /// Checks a password, or the token of a person, a robot or an issuer. The name only matters with a password.
    ///
    /// # Errors
    /// It is wrong, or there were too many failures before.
    pub(crate) async fn log_in(&self, name: &str, password: &str, address: IpAddr) -> Result<Arc<Client>, LoginError> {
        match self.check_password(name, password, address).await {
            Err(LoginError::WrongPassword) => {
                let hint = password_hints::hint(name, password, &self.sign_on_choices().await?);
                Err(hint.map_or(LoginError::WrongPassword, LoginError::WrongPasswordWithHint))
            }
            checked => checked,
        }
    }

    async fn check_password(&self, name: &str, password: &str, address: IpAddr) -> Result<Arc<Client>, LoginError> {
        self.check_not_locked()?;
        let accounts = self.accounts().await?;
        let passwords = &self.0.passwords;
        let failed = |error| Err(passwords.refuse_token(address, name, password, error));
        if token::is_robot_token(password) {
            return self.log_in_robot(password, &accounts).or_else(failed);
        }
        if passes::is_personal_token(password) {
            // No signature can be guessed, so failures do not count. They would hide the reason from a whole office.
            return self.log_in_person(password, accounts);
        }
        if let Some(url) = issuers::named_issuer(password) {
            // Not the token's URL, to which anyone can add slashes.
            let subject = accounts.issuers(&url).next().map_or("kubernetes", |issuer| issuer.url.as_str());
            let TokenBearer { identity, unmet_claims } = match self.0.issuers.identify(password, &url, &accounts).await
            {
                Ok(bearer) => bearer,
                Err(LoginError::InvalidIdToken(refusal)) => {
                    self.0.refusals.note_token(subject, &refusal);
                    return failed(LoginError::InvalidIdToken(refusal));
                }
                Err(LoginError::Issuer(failure)) => {
                    self.0.refusals.note_issuer(subject, &failure);
                    return Err(LoginError::Issuer(failure));
                }
                Err(error) => return failed(error),
            };
            self.0.refusals.forget(|refused| refused == subject);
            // ServiceAccounts have none.
            let credential = accounts.credentials(&identity.name, &identity.groups).pop().map(|(terms, _)| terms);
            let client = Client::new(Arc::new(identity), Login::IdToken, accounts.clone());
            return Ok(Arc::new(Client { credential, unmet_claims, ..client }));
        }
        if accounts.is_empty() {
            return Err(LoginError::NoAccounts);
        }
        let name = &crate::documents::account::user_name(name);
        let hash = accounts.passwords.get(name).cloned();
        passwords.verify(address, name, password, hash.clone()).await?;
        let client = Client::named(&Actor::User(name).to_string(), Login::Password, accounts);
        Ok(Arc::new(Client { credential: hash.map(String::into_bytes), ..client }))
    }

    /// Identifies the bearer of an access token.
    fn verify(&self, token: &str, secret: &Secret, accounts: Arc<Accounts>) -> Result<Client, LoginError> {
        let now_ms = self.0.consensus.now_ms();
        let claims = Claims::verify(token, secret, accounts.cluster, now_ms).ok_or(LoginError::InvalidToken)?;
        if claims.who == OPERATOR {
            return Ok(Client::named(OPERATOR, Login::Secret, accounts));
        }
        let expires = accounts.expiry(&claims, secret)?;
        let expires_ms = claims.issued_ms.saturating_add(LIFETIME_MS + SKEW_MS);
        let expires_ms = expires.map_or(expires_ms, |expires| expires_ms.min(expires.as_millis() as u64));
        let identity = match accounts.account(&claims.who) {
            Some(account) => account.identity.clone(),
            None => Arc::new(Identity::new(&claims.who, claims.groups)),
        };
        let client = Client::new(identity, Login::AccessToken, accounts);
        let client = Client {
            scopes: Some(Arc::new(claims.scopes)),
            expires_ms: Some(expires_ms),
            unmet_claims: claims.unmet_claims,
            ..client
        };
        if client.is_valid(self) { Ok(client) } else { Err(LoginError::InvalidToken) }
    }

    /// Issues an access token for a client that has just logged in, or for an anonymous one. Returns the time as well,
    /// in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// Damaged data, or the client itself used an access token, which cannot be extended.
    pub(crate) fn issue(&self, client: &Client, scopes: Scopes) -> Result<(String, u64), LoginError> {
        if matches!(client.login, Login::AccessToken | Login::Secret | Login::RestoreKey) {
            return Err(LoginError::InvalidToken);
        }
        let Identity { name, groups, .. } = &*client.identity;
        let (credential, groups) = match client.accounts.as_ref() {
            Some(accounts) if accounts.account(name).is_none() => {
                (accounts.issuer_revision(name).unwrap_or_default(), groups.clone())
            }
            // The groups of an account can change.
            Some(accounts) => (accounts.account(name).map_or(0, |account| account.revision), Vec::new()),
            None => (0, Vec::new()),
        };
        let now_ms = self.0.consensus.now_ms();
        // It does not outlive the token of a robot or person that it was issued for, apart from the difference that clocks may have.
        // The tokens of issuers often only live for minutes, which is too short for a large push.
        let issued_ms =
            client.expires_ms.map_or(now_ms, |expires_ms| now_ms.min(expires_ms.saturating_sub(LIFETIME_MS)));
        let cluster = self.cluster()?;
        let who = name.to_string();
        let secret = self.0.secret.get();
        let source = client.credential.as_ref().map(|credential| token::source(credential, &secret));
        let revoked_ms = client.accounts.as_ref().and_then(|accounts| accounts.revoked_ms(name)).filter(|ms| *ms > 0);
        let unmet_claims = client.unmet_claims.clone();
        let claims = Claims { cluster, who, groups, unmet_claims, credential, source, revoked_ms, issued_ms, scopes };
        Ok((claims.sign(&secret), issued_ms))
    }

    /// Why a role in Kubernetes lets a client do something. `None` if none does, or if the client has no ServiceAccount.
    pub(crate) async fn role(
        &self,
        client: &Identity,
        needed: Permission,
        repository: Option<&RepositoryName>,
    ) -> Result<Option<Reason>, LoginError> {
        let (Some(kubernetes), Some(account), Some(repository)) =
            (&self.0.kubernetes, ServiceAccount::of_name(&client.name), repository)
        else {
            return Ok(None);
        };
        if repository.holds_scans() {
            return Ok(None);
        }
        let allowed = kubernetes.allows(&account, needed, repository).await;
        let allowed = allowed.ok_or_else(|| LoginError::Unavailable("the API server of Kubernetes".to_owned()))?;
        Ok(allowed.then_some(Reason::Kubernetes))
    }

    /// Whether a repository is a cache that the rules for `anonymous` do not reach.
    pub(crate) fn is_private_cache(&self, repository: &RepositoryName) -> bool {
        self.0.private_caches.withholds(repository)
    }

    /// Why an account or the members of a group may do something. Only `asking` has the groups of its issuer.
    pub(crate) async fn explain(
        &self,
        asking: &Client,
        name: &str,
        needed: Permission,
        repository: Option<&RepositoryName>,
    ) -> Result<Explained, LoginError> {
        if !self.0.is_required {
            return Ok(Explained { reason: Some(Reason::Open), exists: true, ..Explained::default() });
        }
        let accounts = self.accounts().await?;
        let client = match Actor::parse(name) {
            Actor::Group(group) => {
                Client::new(Arc::new(Identity::new("", vec![group.to_owned()])), Login::None, accounts.clone())
            }
            _ if name == &**asking.name() => Client::new(asking.identity.clone(), Login::None, accounts.clone()),
            _ => Client::named(name, Login::None, accounts.clone()),
        };
        let exists = client.name().is_empty()
            || name == OPERATOR
            || accounts.account(name).is_some()
            || accounts.issuer_revision(name).is_some();
        let reason = match accounts.reason(&client.identity, needed, repository) {
            None => self.role(&client.identity, needed, repository).await?,
            reason => reason,
        };
        let (rule, team) = match reason {
            Some(Reason::Rule(number)) => {
                (accounts.rules.sentence(number), accounts.rules.team_of(number).map(str::to_owned))
            }
            _ => (None, None),
        };
        let issuer_groups = match accounts.issuer_of(name) {
            Some(issuer) if reason.is_none() && name != &**asking.name() => {
                Some(accounts.groups_allowing(issuer, needed, repository))
            }
            _ => None,
        };
        Ok(Explained { reason, exists, rule, team, near_miss: client.near_miss(needed, repository), issuer_groups })
    }
}

/// What follows the scheme in an `Authorization` header; `None` for another scheme.
pub(crate) fn credentials<'a>(authorization: &'a [u8], scheme: &str) -> Option<&'a str> {
    let (found, value) = authorization.split_at_checked(scheme.len())?;
    if !found.eq_ignore_ascii_case(scheme.as_bytes()) {
        return None;
    }
    let value = value.strip_prefix(b" ")?;
    std::str::from_utf8(value).ok().map(str::trim)
}

/// The name and password in an `Authorization` header with Basic authentication.
pub(crate) fn decode_basic(authorization: &[u8]) -> Option<(String, String)> {
    let decoded = String::from_utf8(STANDARD.decode(credentials(authorization, "basic")?).ok()?).ok()?;
    let (name, password) = decoded.split_once(':')?;
    Some((name.to_owned(), password.to_owned()))
}
