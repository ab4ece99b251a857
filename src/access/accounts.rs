//! The accounts and access rules in force, read from their documents.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::actor::{ANONYMOUS, OPERATOR};
use flotilla_raft::secrets::Fingerprint;
use flotilla_raft::{Actor, DocumentKind, Registry, RepositoryName};
use flotilla_storage::StorageError;
use uuid::Uuid;

use super::claimed_groups::ClaimedGroups;
use super::token::Claims;
use super::{ADMINS, LoginError, PrivateCaches};
use crate::documents::access::{AccessRules, Permission, subjects};
use crate::documents::account::{Robot, User, account_secret};
use crate::documents::in_force::InForce;
use crate::documents::issuer::{BrowserLogin, Issuer, TOKEN_LIFETIME_MAX};
use crate::documents::revocations::Revocations;
use crate::documents::scanner::{SCANNER, ScannerLogin};
use crate::documents::teams::{Team, Teams};
use crate::peers::secret::Secret;

/// The kinds of documents that are read here.
pub(super) const KINDS: [DocumentKind; 6] = [
    DocumentKind::Access,
    DocumentKind::User,
    DocumentKind::Robot,
    DocumentKind::Issuer,
    DocumentKind::Revocations,
    DocumentKind::Scanner,
];

/// Who sent a request.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Identity {
    /// `user:NAME`, `robot:NAME`, `serviceaccount:NAMESPACE/NAME` or [`OPERATOR`]; empty for an anonymous client.
    pub(crate) name: Arc<str>,
    /// The names of its groups.
    pub(crate) groups: Vec<String>,
    /// Everything that access rules can call it.
    subjects: Vec<String>,
    /// Whether it is the robot of a team. Owners choose the names of these, so no rule gives them more than `manage`.
    is_of_team: bool,
}

impl Identity {
    pub(super) fn new(name: &str, groups: Vec<String>) -> Self {
        Self { name: name.into(), subjects: subjects(name, &groups), groups, is_of_team: false }
    }

    /// Who it is.
    pub(super) fn actor(&self) -> Actor<'_> {
        Actor::parse(&self.name)
    }

    /// The highest permission that a rule can give it.
    fn highest(&self) -> Permission {
        if self.is_of_team { Permission::Manage } else { Permission::Admin }
    }
}

/// An account, and the revision of its document.
pub(super) struct Account {
    pub(super) revision: u64,
    pub(super) identity: Arc<Identity>,
}

/// All accounts and access rules.
#[derive(Default)]
pub(super) struct Accounts {
    /// The cluster's id.
    pub(super) cluster: Uuid,
    /// The revision of the last change to any account or access rule.
    pub(super) changed: u64,
    /// By the full name, such as `user:alice`.
    known: HashMap<String, Account>,
    /// The hash of each user's password.
    pub(super) passwords: HashMap<String, String>,
    /// The robot of each token, by the token's hash, and when the token expires.
    pub(super) tokens: HashMap<[u8; 32], (Arc<Identity>, Option<Duration>)>,
    /// The team of each robot whose delegation is gone, by the hashes of its tokens.
    pub(super) former_teams: HashMap<[u8; 32], String>,
    /// The issuers, each with the revision of its document.
    issuers: Vec<(u64, Arc<Issuer>)>,
    pub(super) rules: Arc<AccessRules>,
    pub(super) claimed_groups: ClaimedGroups,
    /// `None` if their document is unreadable.
    revocations: Option<Arc<Revocations>>,
    /// `None` until the accounts have been read.
    private_caches: Option<PrivateCaches>,
}

/// Why a client may do something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// Clients need not log in.
    Open,
    /// It has the cluster secret.
    Operator,
    /// It belongs to the group [`ADMINS`].
    Admins,
    /// The number of the access rule, counted from 0.
    Rule(usize),
    /// A role in Kubernetes.
    Kubernetes,
    /// It owns a team, and the resource confines it to that.
    Owner,
    /// It has the key of the scanner.
    Scanner,
}

impl Reason {
    /// The name in the audit log.
    pub(crate) fn name(self) -> Option<Cow<'static, str>> {
        Some(match self {
            Self::Open => return None,
            Self::Operator => OPERATOR.into(),
            Self::Admins => ADMINS.into(),
            Self::Rule(number) => format!("rules[{number}]").into(),
            Self::Kubernetes => "kubernetes".into(),
            Self::Owner => "owner".into(),
            Self::Scanner => "scanner".into(),
        })
    }
}

impl Accounts {
    /// Collects all accounts and rules. Does blocking I/O.
    pub(super) fn read(
        documents: &InForce,
        registry: &Registry,
        changed: u64,
        caches: PrivateCaches,
    ) -> Result<Self, StorageError> {
        let cluster = registry.cluster_id()?.unwrap_or_default();
        let issuers =
            documents.issuers(registry)?.into_iter().map(|issuer| (issuer.revision, issuer.content)).collect();
        let rules = documents.access(registry)?;
        let revocations = documents.revocations(registry)?;
        let claimed_groups = ClaimedGroups::of(&rules);
        let private_caches = Some(caches);
        let mut accounts =
            Self { cluster, changed, issuers, rules, claimed_groups, revocations, private_caches, ..Self::default() };
        let disabled = registry.disabled_secrets()?;
        for user in documents.users(registry)? {
            accounts.add_user(&user.content, user.revision, &disabled);
        }
        for robot in documents.robots(registry)? {
            accounts.add_robot(&robot.content, robot.revision, &disabled);
        }
        if let Some(ScannerLogin { hash, .. }) = documents.scanner(registry)?.content.login {
            accounts.tokens.insert(hash, (Arc::new(Identity::new(SCANNER, Vec::new())), None));
        }
        Ok(accounts)
    }

    /// A `disabled` secret has been revoked although its account has it, because the document is a copy or another site has revoked it.
    fn add_user(&mut self, user: &User, revision: u64, disabled: &BTreeSet<Fingerprint>) {
        self.add(Identity::new(&Actor::User(&user.name).to_string(), user.groups.clone()), revision);
        if !disabled.contains(&user.secret().named) {
            self.passwords.insert(user.name.clone(), user.password.clone());
        }
    }

    fn add_robot(&mut self, robot: &Robot, revision: u64, disabled: &BTreeSet<Fingerprint>) {
        if let Some(team) = robot.team.as_ref().filter(|team| self.rules.teams().get(team).is_none()) {
            self.former_teams.extend(robot.tokens.iter().filter_map(|token| Some((token.hash()?, team.clone()))));
            return;
        }
        let identity = Identity::new(&Actor::Robot(&robot.name).to_string(), robot.groups.clone());
        let identity = self.add(Identity { is_of_team: robot.team.is_some(), ..identity }, revision);
        for token in &robot.tokens {
            if let Some(hash) = token.hash()
                && !disabled.contains(&account_secret(&robot.name, &hash).named)
            {
                self.tokens.insert(hash, (identity.clone(), token.expires_at()));
            }
        }
    }

    fn add(&mut self, identity: Identity, revision: u64) -> Arc<Identity> {
        let identity = Arc::new(identity);
        self.known.insert(identity.name.to_string(), Account { revision, identity: identity.clone() });
        identity
    }

    /// What a client can log in with: the hash of its password or of each token, or what its issuer's document says about
    /// it. With the time when it expires, since the Unix epoch.
    pub(super) fn credentials(&self, client: &str, groups: &[String]) -> Vec<(Vec<u8>, Option<Duration>)> {
        let name = Actor::parse(client).user().unwrap_or_default();
        if let Some(hash) = self.passwords.get(name) {
            return vec![(hash.clone().into_bytes(), None)];
        }
        if let Some((_, issuer)) = self.issuer(client) {
            return vec![(issuer.terms(groups).into_bytes(), None)];
        }
        let tokens = self.tokens.iter().filter(|(_, (robot, _))| &*robot.name == client);
        tokens.map(|(hash, (_, expires))| (hash.to_vec(), *expires)).collect()
    }

    /// When the password or token expires that a client had exchanged for this access token; `None` if never.
    ///
    /// # Errors
    /// It is no longer accepted: the account was deleted or revoked, or has other credentials now.
    pub(super) fn expiry(&self, claims: &Claims, secret: &Secret) -> Result<Option<Duration>, LoginError> {
        let who = &claims.who;
        if self.revoked_ms(who).unwrap_or_default() > claims.revoked_ms.unwrap_or_default() {
            return Err(LoginError::InvalidToken);
        }
        if claims.source.is_some() {
            let mut credentials = self.credentials(who, &claims.groups).into_iter();
            let found = credentials.find(|(credential, _)| claims.is_from(credential, secret));
            return found.map(|(_, expires)| expires).ok_or(LoginError::InvalidToken);
        }
        let revision = self.account(who).map(|account| account.revision).or_else(|| self.issuer_revision(who));
        let is_unchanged = who.is_empty() || revision == Some(claims.credential);
        if is_unchanged { Ok(None) } else { Err(LoginError::InvalidToken) }
    }

    /// When a client was last revoked, in milliseconds since the Unix epoch; 0 if never, `None` if that is unknown.
    pub(super) fn revoked_ms(&self, client: &str) -> Option<u64> {
        self.revocations.as_ref().map(|revocations| revocations.last_ms(client))
    }

    /// How long the personal tokens of a user last; `None` if the user cannot have any.
    pub(super) fn token_lifetime(&self, client: &str) -> Option<Duration> {
        match self.issuer_of(client) {
            Some(issuer) => issuer.login.as_ref().map(|login| login.token_lifetime),
            None => self.account(client).map(|_| TOKEN_LIFETIME_MAX),
        }
    }

    /// The issuers that offer a login in the browser.
    pub(super) fn logins(&self) -> impl Iterator<Item = (&Issuer, &BrowserLogin)> {
        self.issuers.iter().filter_map(|(_, issuer)| Some((&**issuer, issuer.login.as_ref()?)))
    }

    /// The issuer that gave a client its name.
    pub(super) fn issuer_of(&self, client: &str) -> Option<&Issuer> {
        self.issuer(client).map(|(_, issuer)| &**issuer)
    }

    /// What the access rules allow a client, as permissions with the pattern that each is for, if any.
    pub(super) fn granted(&self, identity: &Identity) -> BTreeSet<(Permission, Option<&str>)> {
        let mut granted = self.rules.granted(&identity.subjects);
        granted.retain(|(may, _)| *may <= identity.highest());
        granted
    }

    /// The teams that a client owns.
    pub(super) fn teams(&self, identity: &Identity) -> Teams {
        if identity.is_of_team { Teams::default() } else { self.rules.teams().owned_by(&identity.subjects) }
    }

    /// The teams with owners in whose paths a rule gives a client something by its name or by a group.
    pub(super) fn memberships(&self, identity: &Identity) -> Vec<&Team> {
        let own = Vec::from_iter(identity.subjects.iter().filter(|subject| *subject != ANONYMOUS).cloned());
        let granted = self.rules.granted(&own);
        let is_member = |team: &&Team| {
            granted
                .iter()
                .any(|(may, pattern)| *may <= Permission::Manage && pattern.is_some_and(|it| team.paths.covers(it)))
        };
        let has_owners = |team: &&Team| team.owners.as_ref().is_some_and(|owners| !owners.is_empty());
        self.rules.teams().iter().filter(has_owners).filter(is_member).collect()
    }

    /// Whether there is no user, robot or issuer.
    pub(super) fn is_empty(&self) -> bool {
        self.known.is_empty() && self.issuers.is_empty()
    }

    /// An account that has a document.
    pub(super) fn account(&self, name: &str) -> Option<&Account> {
        self.known.get(name)
    }

    /// The revision of the document that a refusal is about: an account, `issuer/NAME`, or the last changed issuer with this URL.
    pub(super) fn revision_of(&self, subject: &str) -> Option<u64> {
        if let Some(account) = self.account(subject) {
            return Some(account.revision);
        }
        let name = subject.strip_prefix("issuer/");
        let issuers = self.issuers.iter().filter(|(_, it)| it.url == subject || name == Some(it.name.as_str()));
        issuers.map(|(revision, _)| *revision).max()
    }

    /// The names in the access rules that only differ in capitals from that of an issuer's client. They are other clients, because
    /// issuers may tell people apart by capitals.
    pub(super) fn other_spellings(&self, client: &str) -> BTreeSet<&str> {
        if self.issuer(client).is_some() { self.rules.other_spellings(client) } else { BTreeSet::new() }
    }

    /// The groups of an issuer whose members may do something.
    pub(super) fn groups_allowing(
        &self,
        issuer: &Issuer,
        needed: Permission,
        repository: Option<&RepositoryName>,
    ) -> Vec<String> {
        let allows =
            |group: &str| self.reason(&Identity::new("", vec![group.to_owned()]), needed, repository).is_some();
        let mut groups = issuer.groups_among(allows);
        groups.extend(self.claimed_groups.of_issuer(issuer).into_iter().filter(|group| allows(group)));
        groups
    }

    /// The issuers with this URL. Each may accept another audience.
    pub(super) fn issuers(&self, url: &str) -> impl Iterator<Item = &Issuer> {
        self.issuers.iter().map(|(_, issuer)| &**issuer).filter(move |issuer| issuer.has_url(url))
    }

    /// The revision of the issuer that gave a client its name, which is `user:ISSUER/NAME`; 0 for ServiceAccounts, which
    /// have no document. `None` if the issuer does not exist.
    pub(super) fn issuer_revision(&self, client: &str) -> Option<u64> {
        if let Actor::ServiceAccount(_) = Actor::parse(client) {
            return Some(0);
        }
        self.issuer(client).map(|(revision, _)| *revision)
    }

    /// The issuer that gave a client its name, with the revision of its document.
    fn issuer(&self, client: &str) -> Option<&(u64, Arc<Issuer>)> {
        let issuer = Actor::parse(client).issuer()?;
        self.issuers.iter().find(|(_, known)| known.name == issuer)
    }

    /// Why an account may do something.
    pub(super) fn reason(
        &self,
        identity: &Identity,
        needed: Permission,
        repository: Option<&RepositoryName>,
    ) -> Option<Reason> {
        if identity.actor() == Actor::Operator {
            return Some(Reason::Operator);
        }
        if identity.groups.iter().any(|group| group == ADMINS) {
            return Some(Reason::Admins);
        }
        let holds_scans = repository.is_some_and(RepositoryName::holds_scans);
        if &*identity.name == SCANNER {
            let may =
                matches!(needed, Permission::Pull | Permission::Scan) || (needed == Permission::Push && holds_scans);
            return may.then_some(Reason::Scanner);
        }
        let rule = |needed, repository| self.rules.allowing(&identity.subjects, identity.highest(), needed, repository);
        let needed = match needed {
            Permission::Push | Permission::Manage if holds_scans => Permission::Admin,
            // They are about the images of all teams, including blocked and deleted ones.
            Permission::Pull if holds_scans && rule(Permission::Audit, None).is_none() => Permission::Follow,
            _ => needed,
        };
        let number = rule(needed, repository)?;
        let is_withheld = |repository| self.private_caches.as_ref().is_some_and(|caches| caches.withholds(repository));
        if needed == Permission::Pull && self.is_stranger(identity) && repository.is_some_and(is_withheld) {
            let by_name = [identity.name.to_string()];
            return self.rules.allowing(&by_name, identity.highest(), needed, repository).map(Reason::Rule);
        }
        Some(Reason::Rule(number))
    }

    /// Whether anybody could be this client: it has not logged in, or an issuer that is open to all has put it into no
    /// group.
    pub(super) fn is_stranger(&self, identity: &Identity) -> bool {
        identity.groups.is_empty()
            && (identity.name.is_empty() || self.issuer_of(&identity.name).is_some_and(Issuer::is_open_to_all))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn accounts() -> Accounts {
        let mut accounts = Accounts::default();
        let hash = "$argon2id$v=19$m=19456,t=2,p=1$c29tZXNhbHRzb21l$fLwZbvh2cp8bzSnTI8rTvdnS5Xe3FOTDwtXrfMoMzMk";
        for (name, text) in [
            ("user/alice", format!("kind: user\nname: alice\ngroups: [admins]\npassword: {hash}")),
            ("user/bob", format!("kind: user\nname: bob\ngroups: [payments]\npassword: {hash}")),
            ("robot/ci", format!("kind: robot\nname: ci\ntokens: [{{sha256: {}}}]", "0a".repeat(32))),
            ("issuer/corp", "kind: issuer\nname: corp\nurl: https://login.example\naudience: x".to_owned()),
            (
                "access/default",
                "kind: access
rules:
- {who: [anonymous], may: pull, repositories: ['public/**']}
- {who: ['group:payments', 'user:corp/eve', 'serviceaccount:prod/*'], may: push, repositories: ['payments/**']}
- {who: ['user:bob'], may: push, repositories: [shop, 'web/*']}"
                    .to_owned(),
            ),
        ] {
            match name.split('/').next() {
                Some("user") => accounts.add_user(&User::parse(&text).expect(name), 7, &BTreeSet::new()),
                Some("robot") => accounts.add_robot(&Robot::parse(&text).expect(name), 7, &BTreeSet::new()),
                Some("issuer") => accounts.issuers.push((7, Issuer::parse(&text).expect(name).into())),
                _ => accounts.rules = AccessRules::parse(&text).expect(name).into(),
            }
        }
        accounts
    }

    #[test]
    fn everyone_may_do_what_anonymous_clients_may_and_admins_everything() {
        let accounts = accounts();
        let reason = |name: &str, needed, repository: &str| {
            let unknown = Arc::new(Identity::new(name, Vec::new()));
            let identity = accounts.account(name).map_or(&unknown, |account| &account.identity);
            accounts.reason(identity, needed, Some(&repository.parse().expect("a name")))
        };
        assert_eq!(reason("", Permission::Pull, "public/a"), Some(Reason::Rule(0)));
        assert_eq!(reason("robot:ci", Permission::Pull, "public/a"), Some(Reason::Rule(0)));
        assert_eq!(reason("robot:ci", Permission::Pull, "payments/a"), None);
        assert_eq!(reason("user:bob", Permission::Push, "payments/a"), Some(Reason::Rule(1)));
        assert_eq!(reason("user:corp/eve", Permission::Push, "payments/a"), Some(Reason::Rule(1)));
        assert_eq!(reason("serviceaccount:prod/a", Permission::Push, "payments/a"), Some(Reason::Rule(1)));
        assert_eq!(reason("serviceaccount:test/a", Permission::Push, "payments/a"), None);
        assert_eq!(reason("user:alice", Permission::Admin, "any"), Some(Reason::Admins));
        assert_eq!(reason(OPERATOR, Permission::Admin, "any"), Some(Reason::Operator));
        assert_eq!(reason("user:nobody", Permission::Push, "payments/a"), None);
        assert_eq!(&*accounts.tokens[&[10; 32]].0.name, "robot:ci");
    }

    #[test]
    fn each_kind_of_client_has_credentials() {
        let accounts = accounts();
        let of = |client: &str| accounts.credentials(client, &[]).into_iter().map(|(hash, _)| hash).collect::<Vec<_>>();
        assert_eq!(of("robot:ci"), [[10; 32]]);
        assert!(of("user:bob")[0].starts_with(b"$argon2id$"));
        assert_eq!(of("user:corp/eve").len(), 1);
        for client in ["", "robot:bob", "user:ci", "user:other/eve", "serviceaccount:prod/a"] {
            assert!(of(client).is_empty(), "{client}");
        }
    }

    #[test]
    fn clients_of_an_issuer_depend_on_its_document() {
        let accounts = accounts();
        assert_eq!(accounts.issuer_revision("user:corp/eve"), Some(7));
        assert_eq!(accounts.issuer_revision("user:other/eve"), None);
        assert_eq!(accounts.issuer_revision("user:alice"), None);
    }

    #[test]
    fn each_subject_of_a_refusal_has_the_revision_of_its_document() {
        let accounts = accounts();
        for subject in ["robot:ci", "issuer/corp", "https://login.example"] {
            assert_eq!(accounts.revision_of(subject), Some(7), "{subject}");
        }
        assert_eq!(accounts.revision_of("https://former.example"), None);
    }
}
