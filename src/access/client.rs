//! The sender of a request, once it is identified.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_raft::second_site::FollowScope;
use flotilla_raft::{Actor, RepositoryName, WholeState as _};

use super::Access;
use super::accounts::{Accounts, Identity, Reason};
use super::pass::Pass;
use super::token::Scopes;
use crate::documents::access::Permission;
use crate::documents::issuer::Issuer;
use crate::documents::teams::{Team, Teams};
use crate::values::text::first_of;

/// How a client logged in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Login {
    /// It did not.
    None,
    Password,
    RobotToken,
    /// The token of an issuer or a ServiceAccount.
    IdToken,
    AccessToken,
    /// At an issuer, with a browser.
    SignOn,
    /// With the cookie of an earlier login.
    Session,
    PersonalToken,
    /// It has the cluster secret.
    Secret,
    /// It is the import that restores the cluster.
    RestoreKey,
}

impl Login {
    /// The name in the audit log.
    pub(crate) fn name(self) -> Option<&'static str> {
        Some(match self {
            Self::None => return None,
            Self::Password => "password",
            Self::RobotToken => "robot token",
            Self::IdToken => "id token",
            Self::AccessToken => "access token",
            Self::SignOn => "single sign-on",
            Self::Session => "session",
            Self::PersonalToken => "personal token",
            Self::Secret => "cluster secret",
            Self::RestoreKey => "restore key",
        })
    }
}

/// The sender of a request.
pub(crate) struct Client {
    pub(crate) identity: Arc<Identity>,
    pub(crate) login: Login,
    /// `None` if everyone may do everything.
    pub(super) accounts: Option<Arc<Accounts>>,
    /// What its access token is limited to.
    pub(super) scopes: Option<Arc<Scopes>>,
    /// When its token expires, in milliseconds since the Unix epoch.
    pub(super) expires_ms: Option<u64>,
    /// What it logged in with, as [`Accounts::credentials`] lists it.
    pub(super) credential: Option<Vec<u8>>,
    /// Set if it is a browser with a session.
    pub(super) session: Option<Box<Pass>>,
    /// Whether its issuer has left out the groups, or did not answer when it was asked for them.
    pub(crate) lacks_groups: bool,
    /// If its password was the token of an issuer: the claims that kept it out of the closest other group.
    pub(super) unmet_claims: Vec<String>,
}

impl Client {
    pub(super) fn new(identity: Arc<Identity>, login: Login, accounts: Arc<Accounts>) -> Self {
        Self { identity, login, accounts: Some(accounts), ..Self::unrestricted() }
    }

    /// A client of a node where everyone may do everything.
    pub(super) fn unrestricted() -> Self {
        Self {
            identity: Arc::default(),
            login: Login::None,
            accounts: None,
            scopes: None,
            expires_ms: None,
            credential: None,
            session: None,
            lacks_groups: false,
            unmet_claims: Vec::new(),
        }
    }

    /// The client with this name, with the groups of its account if it has one.
    pub(super) fn named(name: &str, login: Login, accounts: Arc<Accounts>) -> Self {
        let identity = accounts.account(name).map(|account| account.identity.clone());
        Self::new(identity.unwrap_or_else(|| Arc::new(Identity::new(name, Vec::new()))), login, accounts)
    }

    /// Its full name, such as `user:alice`; empty if it did not log in.
    pub(crate) fn name(&self) -> &Arc<str> {
        &self.identity.name
    }

    /// Who it is.
    pub(crate) fn actor(&self) -> Actor<'_> {
        self.identity.actor()
    }

    /// Why it may do this now; `None` if it may not. Without a repository, why it may do it in any. A client with an
    /// access token needs both the permission and the scope.
    pub(crate) fn reason(&self, needed: Permission, repository: Option<&RepositoryName>) -> Option<Reason> {
        let Some(accounts) = self.accounts.as_ref() else { return Some(Reason::Open) };
        if !self.has_scope(needed, repository) {
            return None;
        }
        accounts.reason(&self.identity, needed, repository)
    }

    /// Where the access rule is that gave it a permission, and what it says; `None` for any other reason.
    pub(crate) fn rule(&self, reason: Reason) -> Option<String> {
        let Reason::Rule(number) = reason else { return None };
        self.accounts.as_ref()?.rules.sentence(number)
    }

    /// Whether the reason is the rule that lets the owners of a team manage its paths.
    pub(crate) fn is_ownership(&self, reason: Reason) -> bool {
        let Reason::Rule(number) = reason else { return false };
        self.accounts.as_ref().is_some_and(|accounts| accounts.rules.is_for_owners(number))
    }

    /// Whether it may do this now, by the access rules.
    pub(crate) fn may(&self, needed: Permission, repository: Option<&RepositoryName>) -> bool {
        self.reason(needed, repository).is_some()
    }

    /// The teams that it owns. An access token is only for repositories, so its bearer owns none.
    pub(crate) fn teams(&self) -> Teams {
        match &self.accounts {
            Some(accounts) if !self.has_token() => accounts.teams(&self.identity),
            _ => Teams::default(),
        }
    }

    /// The teams to which a resource for owners must confine it; `None` if it has the permission for the whole registry.
    pub(crate) fn confined_to(&self, needed: Permission) -> Option<Teams> {
        if self.may(needed, None) { None } else { Some(self.teams()) }
    }

    /// Whether its access token, if it uses one, is for this.
    pub(crate) fn has_scope(&self, needed: Permission, repository: Option<&RepositoryName>) -> bool {
        self.scopes.as_ref().is_none_or(|scopes| scopes.include(needed, repository))
    }

    /// Whether the access rules allow this, whatever its access token is for.
    pub(crate) fn is_permitted(&self, needed: Permission, repository: Option<&RepositoryName>) -> bool {
        self.accounts.as_ref().is_none_or(|accounts| accounts.reason(&self.identity, needed, repository).is_some())
    }

    /// Whether it may follow a repository, or everything that `PATH/**` or `**` can ever match.
    pub(crate) fn may_follow(&self, pattern: &str) -> bool {
        if let Ok(name) = pattern.parse() {
            return self.may(Permission::Follow, Some(&name));
        }
        let granted = self.accounts.iter().flat_map(|accounts| accounts.granted(&self.identity));
        let granted = granted.filter_map(|(may, pattern)| {
            pattern.filter(|it| may == Permission::Follow && (*it == "**" || it.ends_with("/**")))
        });
        self.may(Permission::Admin, None)
            || (!self.has_token() && FollowScope(granted.map(str::to_owned).collect()).covers(pattern))
    }

    /// What the access rules allow it, as in `push payments/**`.
    pub(crate) fn permissions(&self) -> Vec<String> {
        let accounts = match self.accounts.as_ref() {
            Some(accounts) if !self.is_permitted(Permission::Admin, None) => accounts,
            _ => return vec!["do everything".to_owned()],
        };
        let phrase = |(may, pattern): (Permission, Option<&str>)| match pattern {
            Some(pattern) => format!("{may} {pattern}"),
            None => may.to_string(),
        };
        accounts.granted(&self.identity).into_iter().map(phrase).collect()
    }

    /// The names in the access rules that only differ from its own in capitals, and so do not apply to it.
    pub(crate) fn other_spellings(&self) -> Vec<&str> {
        self.accounts.iter().flat_map(|accounts| accounts.other_spellings(self.name())).collect()
    }

    /// What to add to a refusal if a rule has its name with other capitals, or if one of its rules is for the repository's folder, but
    /// not for what is in it. Otherwise empty.
    pub(crate) fn near_miss(&self, needed: Permission, repository: Option<&RepositoryName>) -> String {
        if let Some(accounts) = &self.accounts {
            for name in accounts.other_spellings(self.name()) {
                if accounts.reason(&Identity::new(name, Vec::new()), needed, repository).is_some() {
                    return format!(" (a rule allows it to {name}, but capitalization matters)");
                }
            }
        }
        let mut granted = self.accounts.iter().flat_map(|accounts| accounts.granted(&self.identity));
        let found = granted.find_map(|(may, pattern)| {
            if !may.includes(needed) {
                return None;
            }
            let pattern = pattern?;
            let folder = pattern.trim_end_matches("/*");
            let is_inside = repository?.as_str().strip_prefix(folder)?.starts_with('/');
            is_inside.then(|| format!(" (the pattern {pattern} does not include it, but {folder}/** would)"))
        });
        found.unwrap_or_default()
    }

    /// Why its own request is refused if it lacks a permission, and what it can do.
    pub(crate) fn refusal(&self, needed: Permission, repository: Option<&RepositoryName>) -> String {
        let what = match repository {
            Some(repository) => format!("{needed} {repository}"),
            None => format!("do this: it needs the permission {needed}"),
        };
        let hint = self.refusal_hint(needed, repository);
        format!("{} may not {what}{hint}; {}", self.name(), self.way_out(needed, repository))
    }

    /// What to add to the refusal of its own request: a [`Self::near_miss`], or else what its issuer has made of its claims.
    pub(crate) fn refusal_hint(&self, needed: Permission, repository: Option<&RepositoryName>) -> String {
        if repository.is_some_and(RepositoryName::holds_scans) {
            return " (reading the scanner's repository also needs audit or follow, and changing it needs admin)"
                .to_owned();
        }
        let near_miss = self.near_miss(needed, repository);
        match self.accounts.as_ref().and_then(|accounts| accounts.issuer_of(self.name())) {
            Some(issuer) if near_miss.is_empty() => {
                format!(" ({})", issuer.explain_identity(&self.identity.groups, &self.unmet_claims))
            }
            _ => near_miss,
        }
    }

    /// The teams with owners of which it is a member.
    pub(crate) fn memberships(&self) -> Vec<&Team> {
        self.accounts.iter().flat_map(|accounts| accounts.memberships(&self.identity)).collect()
    }

    /// The issuers with which people log in.
    pub(crate) fn login_issuers(&self) -> Vec<&Issuer> {
        self.accounts.iter().flat_map(|accounts| accounts.logins()).map(|(issuer, _)| issuer).collect()
    }

    /// How the refusal of its own request ends: where it may push instead, and whom it can ask.
    pub(crate) fn way_out(&self, needed: Permission, repository: Option<&RepositoryName>) -> String {
        const NAMED_MAX: usize = 6;
        let is_there =
            |team: &&Team| needed <= Permission::Manage && repository.is_some_and(|name| team.paths.contains(name));
        let helpers = match self.memberships().into_iter().find(is_there) {
            Some(team) => {
                let owners = Vec::from_iter(team.owners.iter().flatten().cloned());
                format!("the owners of the team {} can change its members: {}", team.name, first_of(&owners, NAMED_MAX))
            }
            None => "an administrator can change the access rules".to_owned(),
        };
        let granted = self.accounts.iter().flat_map(|accounts| accounts.granted(&self.identity));
        let pushable = BTreeSet::from_iter(
            granted.filter(|(may, _)| may.includes(Permission::Push)).filter_map(|(_, pattern)| pattern),
        );
        if needed != Permission::Push || pushable.is_empty() {
            return helpers;
        }
        format!(
            "it may push to {}; {helpers}",
            first_of(&Vec::from_iter(pushable.into_iter().map(str::to_owned)), NAMED_MAX)
        )
    }

    /// A repository that it may push to, for examples.
    pub(crate) fn pushable_example(&self) -> Option<String> {
        let granted = self.accounts.iter().flat_map(|accounts| accounts.granted(&self.identity));
        let patterns = granted.filter_map(|(_, pattern)| pattern).chain(["team/**"]);
        let mut names = patterns.map(|pattern| pattern.replace("**", "app").replace('*', "app"));
        names.find(|name| name.parse().is_ok_and(|name| self.may(Permission::Push, Some(&name))))
    }

    /// Whether it is a person, of this registry or of an issuer.
    pub(crate) fn is_user(&self) -> bool {
        self.actor().user().is_some()
    }

    /// Whether it is a person who can log in with a browser, unlike the CI job of an issuer.
    pub(crate) fn can_have_personal_tokens(&self) -> bool {
        self.is_user() && self.accounts.as_ref().is_some_and(|accounts| accounts.token_lifetime(self.name()).is_some())
    }

    /// Whether it is a browser with a session.
    pub(crate) fn has_session(&self) -> bool {
        self.session.is_some()
    }

    /// When its token or session expires, in milliseconds since the Unix epoch.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        self.expires_ms
    }

    /// Whether it uses an access token.
    pub(crate) fn has_token(&self) -> bool {
        self.scopes.is_some()
    }

    /// Whether its token is still valid.
    pub(super) fn is_valid(&self, access: &Access) -> bool {
        self.expires_ms.is_none_or(|expires_ms| access.0.consensus.now_ms() < expires_ms)
    }

    /// Whether its session has been ended by logging out, or that cannot be read.
    fn has_logged_out(&self, access: &Access) -> bool {
        let Some(session) = &self.session else { return false };
        match access.0.consensus.registry().logouts(&session.who) {
            Ok(logouts) => logouts.has_ended(session.issued_ms),
            Err(_) => true,
        }
    }

    /// Whether its token or session is still valid, and the accounts and access rules are still those of its request.
    pub(crate) fn is_current(&self, access: &Access) -> bool {
        self.is_valid(access)
            && !self.has_logged_out(access)
            && self
                .accounts
                .as_ref()
                .is_none_or(|accounts| access.changed().is_ok_and(|changed| changed == accounts.changed))
    }

    /// Whether it did not log in, although clients must.
    pub(crate) fn is_anonymous(&self) -> bool {
        self.accounts.is_some() && self.name().is_empty()
    }

    /// Whether anybody could be this client, although clients must log in.
    pub(crate) fn is_stranger(&self) -> bool {
        self.accounts.as_ref().is_some_and(|accounts| accounts.is_stranger(&self.identity))
    }

    /// Whether everyone may do everything.
    pub(crate) fn is_unrestricted(&self) -> bool {
        self.accounts.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::accounts::tests::accounts;

    #[test]
    fn a_pattern_that_stops_short_of_a_repository_is_named() {
        let client = Client::named("user:bob", Login::Password, Arc::new(accounts()));
        let near_miss = |needed, repository: &str| client.near_miss(needed, Some(&repository.parse().expect("a name")));
        assert_eq!(near_miss(Permission::Push, "shop/a"), " (the pattern shop does not include it, but shop/** would)");
        assert!(near_miss(Permission::Push, "web/a/b").contains("web/* does not include it, but web/** would"));
        assert_eq!([near_miss(Permission::Manage, "shop/a"), near_miss(Permission::Push, "shops/a")], ["", ""]);
    }

    #[test]
    fn a_rule_with_other_capitals_grants_nothing_and_is_named() {
        let client = Client::named("user:corp/Eve", Login::SignOn, Arc::new(accounts()));
        assert!(!client.may(Permission::Push, None));
        assert_eq!(client.other_spellings(), ["user:corp/eve"]);
        assert_eq!(
            client.near_miss(Permission::Push, None),
            " (a rule allows it to user:corp/eve, but capitalization matters)"
        );
        assert_eq!(client.near_miss(Permission::Manage, None), "");
    }

    #[test]
    fn a_client_with_an_access_token_needs_the_scope_too() {
        let client = Client {
            scopes: Some(Arc::new(Scopes::parse(["repository:payments/a:pull"].into_iter()))),
            ..Client::named("user:bob", Login::AccessToken, Arc::new(accounts()))
        };
        let may = |needed, repository: &str| client.may(needed, Some(&repository.parse().expect("a name")));
        assert!(may(Permission::Pull, "payments/a"));
        assert!(!may(Permission::Push, "payments/a") && !may(Permission::Pull, "payments/b"));
    }
}
