//! Sessions of browsers and personal tokens. Both are a [`Pass`] that is signed and not stored, so every node accepts
//! them, also without a quorum, and their number has no limit.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{Command, ProposeError, WholeState as _, level};
use sha2::{Digest as _, Sha256};
use uuid::Uuid;

use super::accounts::{Accounts, Identity};
use super::pass::Pass;
use super::{Access, Client, Login, LoginError, token};
use crate::documents::issuer::{Issuer, TOKEN_LIFETIME_MAX};
use crate::peers::secret::KeyPurpose;

/// How long a session lasts.
pub(crate) const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 60 * 60);

/// The beginning of a personal token, for people and for programs that search for leaked secrets.
pub(super) const PREFIX: &str = "flotilla-user-";

/// Anything shorter is a password that happens to begin like a token.
const TOKEN_LENGTH_MIN: usize = 50;

/// Stands among the groups of a pass to say that those by e-mail address came from a verified one. Releases up to 0.14 did
/// not check that, and they ignore this entry. No group can have this name.
const VERIFIED_EMAIL: &str = "verified e-mail address";

/// Whether a password has the form of a personal token.
pub(super) fn is_personal_token(password: &str) -> bool {
    password.len() >= TOKEN_LENGTH_MIN && password.starts_with(PREFIX)
}

impl Access {
    /// Begins a session for a client that has just logged in. Returns the value of its cookie.
    pub(crate) fn begin_session(&self, client: &Client) -> Result<String, LoginError> {
        // A session can make personal tokens, so one must not begin a session.
        let (Login::Password | Login::RobotToken | Login::SignOn, Some(accounts), Some(credential)) =
            (client.login, &client.accounts, &client.credential)
        else {
            return Err(LoginError::NoSession);
        };
        let who = client.name().to_string();
        let now_ms = self.0.consensus.now_ms();
        let mut groups = Vec::new();
        let mut lacks_groups = client.lacks_groups;
        if let Some(issuer) = accounts.issuer_of(&who) {
            let (claimed, listed): (Vec<_>, Vec<_>) =
                client.identity.groups.iter().cloned().partition(|group| issuer.can_claim(group));
            groups = fingerprints(issuer, &listed);
            lacks_groups |= !accounts.claimed_groups.write(claimed, &mut groups);
        }
        let pass = Pass {
            groups,
            lacks_groups,
            source: token::source_tag(credential, &self.0.secret.get()),
            revoked_ms: accounts.revoked_ms(&who).ok_or(LoginError::AccountChanged)?,
            issued_ms: self.0.consensus.registry().logouts(&who)?.first_unused_ms(now_ms),
            expires_ms: client.expires_ms.unwrap_or(u64::MAX).min(now_ms + SESSION_LIFETIME.as_millis() as u64),
            who,
        };
        Ok(self.0.secret.get().seal(KeyPurpose::Sessions, accounts.cluster, &pass))
    }

    /// Ends the session of a client at every node, also for copies of its cookie.
    ///
    /// # Errors
    /// There is no quorum.
    pub(crate) async fn end_session(&self, client: &Client) -> Result<(), ProposeError> {
        let consensus = &self.0.consensus;
        let Some(session) = &client.session else { return Ok(()) };
        if consensus.level() < level::LOGOUTS {
            return Ok(());
        }
        let command = Command::EndSession { account: session.who.clone(), issued_ms: session.issued_ms };
        let answer = consensus.propose(Uuid::new_v4(), command).await?;
        // Apply only refuses a request that has waited for too long.
        answer.result.map_err(|_| ProposeError::OutcomeUnknown)?;
        consensus.wait_applied_everywhere(answer.revision).await;
        Ok(())
    }

    /// The person whose session this is, or an anonymous client if it has ended.
    pub(crate) async fn resume_session(&self, cookie: &str, address: IpAddr) -> Result<Arc<Client>, LoginError> {
        self.check_not_locked()?;
        let anonymous = self.identify(None, address).await?;
        let resumed = anonymous.accounts.clone().and_then(|accounts| {
            let pass = self.0.secret.get().unseal(KeyPurpose::Sessions, accounts.cluster, cookie)?;
            self.admit(pass, Login::Session, accounts).ok()
        });
        Ok(resumed.map_or(anonymous, Arc::new))
    }

    /// The client of a session by the accounts that are in force now, or an anonymous client if the session has ended.
    pub(crate) async fn renew_session(&self, client: &Client, address: IpAddr) -> Result<Arc<Client>, LoginError> {
        let anonymous = self.identify(None, address).await?;
        let renewed = match (&client.session, anonymous.accounts.clone()) {
            (Some(pass), Some(accounts)) => self.admit(Pass::clone(pass), Login::Session, accounts).ok(),
            _ => None,
        };
        Ok(renewed.map_or(anonymous, Arc::new))
    }

    /// Makes a personal token for the user of a session. Returns when it expires as well, since the Unix epoch.
    ///
    /// # Errors
    /// The client has no session or is no user.
    pub(crate) async fn make_personal_token(&self, client: &Client) -> Result<(String, Duration), LoginError> {
        let (Some(session), Some(accounts), true) = (&client.session, &client.accounts, client.is_user()) else {
            return Err(LoginError::NoSession);
        };
        let issued_ms = self.0.consensus.now_ms();
        let lifetime = accounts.token_lifetime(&session.who).ok_or(LoginError::AccountChanged)?;
        // The groups are as old as the session.
        let last_ms = session.issued_ms + TOKEN_LIFETIME_MAX.as_millis() as u64;
        let expires_ms = last_ms.min(issued_ms + lifetime.as_millis() as u64);
        let pass = Pass { issued_ms, expires_ms, ..Pass::clone(session) };
        let sealed = self.0.secret.get().seal(KeyPurpose::PersonalTokens, accounts.cluster, &pass);
        Ok((format!("{PREFIX}{sealed}"), Duration::from_millis(expires_ms)))
    }

    /// Checks a personal token.
    pub(super) fn log_in_person(&self, token: &str, accounts: Arc<Accounts>) -> Result<Arc<Client>, LoginError> {
        let mut pass = self.read_personal_token(token, &accounts).ok_or(LoginError::InvalidPersonalToken)?;
        // An administrator who shortens the lifetime means the tokens in use, too.
        let lifetime = accounts.token_lifetime(&pass.who).ok_or(LoginError::AccountChanged)?;
        pass.expires_ms = pass.expires_ms.min(pass.issued_ms.saturating_add(lifetime.as_millis() as u64));
        self.admit(pass, Login::PersonalToken, accounts).map(Arc::new)
    }

    /// The user of a personal token that this cluster has made, even if it has ended.
    pub(super) fn personal_token_user(&self, token: &str, accounts: &Accounts) -> Option<String> {
        self.read_personal_token(token, accounts).map(|pass| pass.who)
    }

    fn read_personal_token(&self, token: &str, accounts: &Accounts) -> Option<Pass> {
        // `echo` on Windows adds a space.
        let sealed = token.trim_end().strip_prefix(PREFIX)?;
        self.0.secret.get().unseal(KeyPurpose::PersonalTokens, accounts.cluster, sealed)
    }

    fn admit(&self, pass: Pass, login: Login, accounts: Arc<Accounts>) -> Result<Client, LoginError> {
        let who = &pass.who;
        if pass.expires_ms <= self.0.consensus.now_ms() {
            return Err(LoginError::PersonalTokenExpired(Duration::from_millis(pass.expires_ms)));
        }
        if accounts.revoked_ms(who).is_none_or(|last_ms| last_ms > pass.revoked_ms) {
            return Err(LoginError::Revoked);
        }
        if login == Login::Session && self.0.consensus.registry().logouts(who)?.has_ended(pass.issued_ms) {
            return Err(LoginError::Revoked);
        }
        let identity = match (accounts.account(who), accounts.issuer_of(who)) {
            (Some(account), _) => account.identity.clone(),
            (None, Some(issuer)) if issuer.login.is_some() => {
                let (listed, claimed) = accounts.claimed_groups.read(issuer, &pass.groups);
                let mut groups = groups_with(issuer, listed).ok_or(LoginError::AccountChanged)?;
                groups.extend(claimed);
                Arc::new(Identity::new(who, groups))
            }
            _ => return Err(LoginError::AccountChanged),
        };
        let secret = self.0.secret.get();
        let mut credentials = accounts.credentials(who, &identity.groups).into_iter();
        let found = credentials.find(|(credential, _)| token::is_source(&pass.source, credential, &secret));
        let (credential, _) = found.ok_or(LoginError::AccountChanged)?;
        Ok(Client {
            expires_ms: Some(pass.expires_ms),
            credential: Some(credential),
            lacks_groups: pass.lacks_groups,
            session: (login == Login::Session).then(|| Box::new(pass)),
            ..Client::new(identity, login, accounts)
        })
    }
}

/// The groups from an issuer, as [`Pass::groups`] holds them.
fn fingerprints(issuer: &Issuer, groups: &[String]) -> Vec<[u8; 4]> {
    let mut fingerprints = Vec::from_iter(groups.iter().map(|group| fingerprint(group)));
    if groups.iter().any(|group| issuer.is_group_by_email(group)) {
        fingerprints.push(fingerprint(VERIFIED_EMAIL));
    }
    fingerprints
}

/// The groups of an issuer that have these fingerprints; `None` if one may have come from an unverified address.
fn groups_with(issuer: &Issuer, fingerprints: &[[u8; 4]]) -> Option<Vec<String>> {
    let has = |name: &str| fingerprints.contains(&fingerprint(name));
    let groups = issuer.groups_among(has);
    if groups.iter().any(|group| issuer.is_group_by_email(group)) && !has(VERIFIED_EMAIL) {
        return None;
    }
    Some(groups)
}

/// Two names with the same fingerprint give nobody another group: [`Pass::source`] would no longer match.
fn fingerprint(group: &str) -> [u8; 4] {
    let hash = Sha256::digest(group);
    std::array::from_fn(|at| hash[at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_of_an_earlier_release_ends_if_it_has_a_group_by_email() {
        let groups = "[{name: ops, claims: {teams: ops}}, {name: staff, claims: {email: '*@example.com'}}]";
        let text = format!("{{kind: issuer, name: corp, url: 'https://sso.example', audience: a, groups: {groups}}}");
        let issuer = Issuer::parse(&text).unwrap();
        assert_eq!(groups_with(&issuer, &[fingerprint("ops")]).unwrap(), ["ops"]);
        assert_eq!(groups_with(&issuer, &[fingerprint("ops"), fingerprint("staff")]), None);
        let both = ["ops".to_owned(), "staff".to_owned()];
        assert_eq!(groups_with(&issuer, &fingerprints(&issuer, &both)).unwrap(), both);
    }
}
