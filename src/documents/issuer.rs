//! The documents `issuer/NAME`: whose OpenID Connect tokens are accepted as passwords, where people log in with a browser,
//! and what their claims mean here.

mod advice;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_raft::rules::GlobMatcher;
use flotilla_raft::{Actor, Member};
use reqwest::Url;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::account::{check_name, is_name};
use super::claims::{EMAIL, Mismatch, TrustedClaims};
#[cfg(test)]
use super::stand_ins;
use super::strangers::PublicIssuer;
use super::{InvalidDocument, authorities, yaml};
use crate::values::patterns::compile_pattern;
use crate::values::syntax::{or_empty, present};
use crate::values::{duration, url};

/// The maximum number of groups, and of conditions for one of them.
const LIST_MAX: usize = 100;

/// The longest name that a claim can give a client, in bytes.
const NAME_MAX: usize = 256;

/// The longest that a personal token lasts. Its groups cannot follow those at the issuer.
pub(crate) const TOKEN_LIFETIME_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// The Hangul fillers. Unicode counts them as letters, but they are invisible.
const INVISIBLE_LETTERS: [char; 4] = ['\u{115f}', '\u{1160}', '\u{3164}', '\u{ffa0}'];

/// An OpenID Connect (OIDC) issuer whose ID tokens are accepted as passwords, and that may offer single sign-on.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct Written {
    #[serde(rename = "kind")]
    #[cfg_attr(test, schema(ignore))]
    _kind: serde::de::IgnoredAny,
    /// The name of the issuer. Access rules refer to its clients as `user:ISSUER/NAME`.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    name: String,
    /// Its URL, as in the claim `iss` of its tokens. It must use HTTPS, unless it is on the same machine.
    url: String,
    /// What tokens must have in the claim `aud`, such as the name of this registry. With `login`, this is the client ID.
    audience: String,
    /// The CA certificate of its server in PEM format, if that is not publicly trusted.
    ca: Option<String>,
    /// The claim that names the client. With `email`, tokens are refused unless `email_verified` or
    /// `xms_edov` is true.
    #[serde(default = "subject")]
    #[cfg_attr(test, schema(default = subject))]
    username: String,
    /// The groups that clients belong to, depending on their claims. At a public issuer such as GitHub Actions, each must
    /// name an owner.
    #[serde(default, deserialize_with = "or_empty")]
    groups: Vec<WrittenGroup>,
    /// A claim whose values are groups, such as `groups`. Access rules refer to them as `group:ISSUER/NAME`. Changing this
    /// revokes the sessions and tokens of the issuer's clients.
    #[serde(default, deserialize_with = "present")]
    groups_claim: Option<String>,
    /// Lets people log in with a browser. Write `{}` for a public client with the defaults. Of the issuer's tokens, only
    /// the ID tokens of this client are then accepted as passwords.
    login: Option<WrittenLogin>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct WrittenLogin {
    /// The URL under which browsers reach this registry; default: `advertise_url` of each node. The redirect URI is this,
    /// `/login/callback/` and the name of the issuer.
    registry_url: Option<String>,
    /// The name of the file with the client secret, in the directory `issuers` of `secrets_dir` on each node. A public
    /// client has none.
    secret: Option<String>,
    /// The scopes to ask for. `openid` is always added.
    #[serde(default = "usual_scopes")]
    #[cfg_attr(test, schema(default = usual_scopes))]
    scopes: Vec<String>,
    /// How long personal tokens last, at most 30 days.
    #[serde(default = "week")]
    #[cfg_attr(test, schema(value_type = stand_ins::DurationText, default = week))]
    token_lifetime: String,
}

fn usual_scopes() -> Vec<String> {
    vec!["profile".to_owned(), "email".to_owned()]
}

fn week() -> String {
    "7d".to_owned()
}

fn subject() -> String {
    "sub".to_owned()
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct WrittenGroup {
    /// The group. Access rules refer to it as `group:NAME`.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    name: String,
    /// Claims, each with a pattern that it must match. All of them must match. If a claim is a list, one matching
    /// element is enough. Dots lead into nested claims, as in `realm_access.roles`. `email` only matches if
    /// `email_verified` or `xms_edov` is true.
    claims: BTreeMap<String, String>,
}

/// An issuer of tokens.
#[derive(Debug)]
pub(crate) struct Issuer {
    pub(crate) name: String,
    /// The claim `iss` of its tokens, and where to find its keys.
    pub(crate) url: String,
    /// What its tokens must name in the claim `aud`.
    pub(crate) audience: String,
    /// The certificates of the authority that signed the one of its server, in PEM format.
    pub(crate) ca: Option<String>,
    /// The claim that names the client.
    username: String,
    /// Groups, with the patterns that some claims must match.
    groups: Vec<(String, Vec<(String, GlobMatcher)>)>,
    /// The claim whose values are further groups.
    pub(crate) groups_claim: Option<String>,
    /// `None` if people cannot log in with a browser.
    pub(crate) login: Option<BrowserLogin>,
    /// Which group of the document strangers would be in. Such groups are left out, so they have no members.
    pub(super) flaw: Option<String>,
}

/// How people log in at an issuer.
#[derive(Debug)]
pub(crate) struct BrowserLogin {
    /// The scheme, host and port that browsers use for this registry.
    pub(crate) registry_url: Option<String>,
    /// The name of the file with the client secret.
    pub(crate) secret: Option<String>,
    /// Begins with `openid`.
    pub(crate) scopes: Vec<String>,
    pub(crate) token_lifetime: Duration,
}

/// A group that a client is not in, with the first condition that it does not meet. Both are positions in the document.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MissedGroup {
    group: usize,
    condition: usize,
    pub(crate) mismatch: Mismatch,
}

impl Issuer {
    /// Parses the document.
    ///
    /// # Errors
    /// It is invalid. The message contains the field.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let Written { name, url, audience, ca, username, groups, groups_claim, login, .. } =
            yaml(text).map_err(advice::with_right_field)?;
        check_name(&name).map_err(|reason| InvalidDocument(format!("name: {reason}")))?;
        let url = crate::values::text::bare(&url).to_owned();
        if !is_safe(&url) {
            let expected = "expected https://host/path, exactly as in the tokens' claim `iss`";
            return Err(InvalidDocument(format!("url: {expected}")));
        }
        if audience.is_empty() {
            return Err(InvalidDocument("audience: must not be empty, such as the name of this registry".to_owned()));
        }
        authorities::check(ca.as_deref(), true).map_err(|reason| InvalidDocument(format!("ca: {reason}")))?;
        if groups_claim.as_ref().is_some_and(|claim| claim.trim().is_empty()) {
            return Err(InvalidDocument("groups_claim: name a claim such as groups, or remove the field".to_owned()));
        }
        if groups.len() > LIST_MAX {
            return Err(InvalidDocument(format!("groups: at most {LIST_MAX} are allowed")));
        }
        let groups = groups.into_iter().enumerate().map(|(number, group)| {
            group.compiled().map_err(|reason| InvalidDocument(format!("groups[{number}].{reason}")))
        });
        let login = login.map(WrittenLogin::checked).transpose();
        let login = login.map_err(|reason| InvalidDocument(format!("login.{reason}")))?;
        let groups = groups.collect::<Result<_, _>>()?;
        let mut issuer = Self { groups, name, url, audience, ca, username, groups_claim, login, flaw: None };
        issuer.drop_groups_of_strangers();
        Ok(issuer)
    }

    /// Whether anybody can get a token there.
    pub(crate) fn is_open_to_all(&self) -> bool {
        PublicIssuer::at(&self.url).is_some()
    }

    fn drop_groups_of_strangers(&mut self) {
        let Some(public) = PublicIssuer::at(&self.url) else { return };
        let mut flaws = Vec::new();
        for (number, (name, conditions)) in std::mem::take(&mut self.groups).into_iter().enumerate() {
            if conditions.iter().any(|(claim, pattern)| public.excludes_strangers(claim, pattern)) {
                self.groups.push((name, conditions));
            } else {
                let advice = public.advice;
                flaws.push(format!(
                    "groups[{number}].claims: strangers can match them, so they put nobody into {name}: {advice}"
                ));
            }
        }
        if let Some(claim) = self.groups_claim.take_if(|claim| !public.names_owner(claim)) {
            flaws.push(format!(
                "groups_claim: strangers can choose their `{claim}`, so it gives no groups: use `groups`"
            ));
        }
        self.flaw = flaws.into_iter().next();
    }

    /// The full name of a client with these claims, such as `user:corp/alice`.
    ///
    /// # Errors
    /// The claim that names it is missing or is no name.
    pub(crate) fn user(&self, claims: &TrustedClaims) -> Result<String, String> {
        let claim = &self.username;
        match claims.get(claim).and_then(Value::as_str).unwrap_or_default() {
            "" if claim == EMAIL => {
                Err("it has no verified e-mail address (`email`, with `email_verified` or `xms_edov` true)".to_owned())
            }
            "" => Err(format!("it lacks the claim {claim:?}, which names the user")),
            // Stored documents may have names with invisible letters, so `is_username` must allow them.
            name if is_username(name) && !name.contains(INVISIBLE_LETTERS) => Ok(self.full_name(name)),
            _ => Err(format!(
                "its claim {claim:?} does not name a user: it is too long, or has spaces or invisible characters"
            )),
        }
    }

    /// The name that one of its users has here: `user:ISSUER/NAME`.
    pub(crate) fn full_name(&self, user: &str) -> String {
        Actor::User(&format!("{}/{user}", self.name)).to_string()
    }

    /// Whether this is the issuer that a token names. People add or omit a slash at the end.
    pub(crate) fn has_url(&self, url: &str) -> bool {
        same_url(&self.url, url)
    }

    pub(super) fn group_names(&self) -> impl Iterator<Item = &String> {
        self.groups.iter().map(|(name, _)| name)
    }

    /// The groups of a client with these claims.
    pub(crate) fn groups(&self, claims: &TrustedClaims) -> Vec<String> {
        let matches = |(path, pattern): &(String, GlobMatcher)| claims.matches(path, pattern);
        let groups = self.groups.iter().filter(|(_, conditions)| conditions.iter().all(matches));
        let values = self.groups_claim.iter().flat_map(|path| claims.texts(path));
        let claimed = BTreeSet::from_iter(values.filter(|value| is_claimed_name(value)));
        groups
            .map(|(name, _)| name.clone())
            .chain(claimed.iter().map(|value| format!("{}/{value}", self.name)))
            .collect()
    }

    /// Whether a group is one of those that it takes from a claim.
    pub(crate) fn can_claim(&self, group: &str) -> bool {
        self.groups_claim.is_some() && issuer_of_group(group) == Some(&self.name)
    }

    /// Whether it names its clients by their e-mail addresses.
    pub(crate) fn names_by_email(&self) -> bool {
        self.username == EMAIL
    }

    /// Whether it names its clients by the claim `sub`, which few people know.
    pub(crate) fn names_by_id(&self) -> bool {
        self.username == subject()
    }

    /// The groups that a client with these claims is not in.
    pub(crate) fn missed_groups(&self, claims: &TrustedClaims) -> Vec<MissedGroup> {
        // A group may be listed several times, with other conditions.
        let own = self.groups(claims);
        let mut missed = Vec::new();
        for (group, (name, conditions)) in self.groups.iter().enumerate() {
            if !own.contains(name)
                && let Some(condition) = conditions.iter().position(|(path, pattern)| !claims.matches(path, pattern))
            {
                let (path, pattern) = &conditions[condition];
                missed.push(MissedGroup { group, condition, mismatch: claims.mismatch(path, pattern) });
            }
        }
        missed
    }

    /// The name of a missed group, and the claim and the pattern of its condition.
    pub(crate) fn condition(&self, missed: &MissedGroup) -> Option<(&str, &str, &str)> {
        let (name, conditions) = self.groups.get(missed.group)?;
        let (claim, pattern) = conditions.get(missed.condition)?;
        Some((name.as_str(), claim.as_str(), pattern.as_str()))
    }

    /// Whether a claim decides about the name or a group.
    pub(crate) fn uses_claim(&self, path: &str) -> bool {
        self.username == path || self.group_claims().any(|used| used == path)
    }

    /// Where the issuer sends browsers back to. Each issuer has its own, so that none can pass its codes off as those of another
    /// (RFC 9700, 4.4.2).
    pub(crate) fn redirect_uri(&self, registry_url: &str) -> String {
        format!("{}/login/callback/{}", registry_url.trim_end_matches('/'), self.name)
    }

    /// Tells an administrator which redirect URIs the nodes send; `None` without `login`. `members` is empty if they are unknown.
    pub(crate) fn redirect_note(&self, members: &[Member]) -> Option<String> {
        if let Some(url) = &self.login.as_ref()?.registry_url {
            return Some(format!("the client at the issuer must allow the redirect URI {}", self.redirect_uri(url)));
        }
        let mut uris = Vec::from_iter(members.iter().map(|member| self.redirect_uri(&member.record.url)));
        if uris.is_empty() {
            uris.push(self.redirect_uri("ADVERTISE_URL"));
        }
        uris.sort();
        uris.dedup();
        Some(format!(
            "the client at the issuer must allow the redirect URI of each node: {}. If browsers use another address, set \
             `login.registry_url`",
            uris.join(", ")
        ))
    }

    /// The groups of this issuer that are wanted, each once.
    pub(crate) fn groups_among(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
        let wanted: BTreeSet<&String> = self.group_names().filter(|name| is_wanted(name)).collect();
        wanted.into_iter().cloned().collect()
    }

    /// Whether the members of a group are chosen by their e-mail address.
    pub(crate) fn is_group_by_email(&self, group: &str) -> bool {
        let mut conditions =
            self.groups.iter().filter(|(name, _)| name == group).flat_map(|(_, conditions)| conditions);
        conditions.any(|(path, _)| path == EMAIL)
    }

    /// Whether some claims that decide about the name or the groups are not among these.
    pub(crate) fn misses_claims(&self, claims: &TrustedClaims) -> bool {
        self.group_claims().chain([&self.username]).any(|path| claims.get(path).is_none())
    }

    /// Whether a token says that a claim for groups was left out. Entra ID does that for more than 200 groups.
    pub(crate) fn lacks_groups(&self, claims: &TrustedClaims) -> bool {
        let is_elsewhere = |path: &String| {
            claims.get("_claim_names").is_some_and(|names| names.get(path).is_some())
                || (path == "groups" && claims.get("hasgroups").is_some())
        };
        self.group_claims().any(|path| claims.get(path).is_none() && is_elsewhere(path))
    }

    fn group_claims(&self) -> impl Iterator<Item = &String> {
        self.groups.iter().flat_map(|(_, conditions)| conditions).map(|(path, _)| path).chain(&self.groups_claim)
    }

    /// What this document says about the clients in these groups. While it stays the same, so do their names and groups.
    pub(crate) fn terms(&self, groups: &[String]) -> String {
        let groups = self.groups.iter().filter(|(name, _)| groups.contains(name)).map(|(name, conditions)| {
            let conditions = conditions.iter().map(|(claim, pattern)| (claim, pattern.as_str()));
            (name, conditions.collect::<Vec<_>>())
        });
        let terms = json!([self.url, self.audience, self.username, groups.collect::<Vec<_>>()]);
        format!("{terms}{}", self.groups_claim.as_deref().unwrap_or_default())
    }

    /// Who gets into which group, in words.
    pub(super) fn group_members(&self) -> Vec<(String, String)> {
        let mut members = Vec::new();
        for (group, conditions) in &self.groups {
            let claims =
                Vec::from_iter(conditions.iter().map(|(claim, pattern)| format!("{claim}={:?}", pattern.as_str())));
            members
                .push((format!("user:{}/* from {} with {}", self.name, self.url, claims.join(" and ")), group.clone()));
        }
        if let Some(claim) = &self.groups_claim {
            members.push((
                format!("user:{}/* from {} with {claim}=NAME", self.name, self.url),
                format!("{}/NAME", self.name),
            ));
        }
        members
    }
}

/// The [`Issuer::redirect_note`] of an issuer, or that it has no `login`.
pub(crate) fn login_note(issuer: &Issuer, members: &[Member]) -> String {
    let without_login = "its tokens work as passwords; for a button on the login page, add `login: {}`";
    issuer.redirect_note(members).unwrap_or_else(|| without_login.to_owned())
}

impl WrittenLogin {
    fn checked(self) -> Result<BrowserLogin, String> {
        let Self { registry_url, secret, scopes, token_lifetime } = self;
        let registry_url = registry_url.as_deref().map(url::server).transpose();
        let registry_url = registry_url.map_err(|reason| format!("registry_url: {reason}"))?;
        if registry_url.as_ref().is_some_and(|url| !is_safe(url.as_str())) {
            return Err("registry_url: must use https://, or others could read the codes of logins".to_owned());
        }
        if secret.as_deref().is_some_and(|name| !is_file_name(name)) {
            return Err("secret: expected the name of a file in `secrets_dir`/issuers, such as corp-client, and \
                        neither a path nor the secret itself"
                .to_owned());
        }
        let mut all_scopes = vec!["openid".to_owned()];
        let further = scopes.iter().flat_map(|scope| scope.split_whitespace()).filter(|scope| *scope != "openid");
        all_scopes.extend(further.map(str::to_owned));
        if all_scopes.len() > LIST_MAX {
            return Err(format!("scopes: at most {LIST_MAX} are allowed"));
        }
        let lifetime = duration::check(&token_lifetime).and_then(|()| duration::parse(&token_lifetime));
        let token_lifetime = lifetime.map_err(|reason| format!("token_lifetime: {reason}"))?;
        if !(Duration::from_secs(1)..=TOKEN_LIFETIME_MAX).contains(&token_lifetime) {
            return Err("token_lifetime: must be between 1s and 30d, because a token keeps its groups".to_owned());
        }
        let registry_url = registry_url.map(|url| url.origin().ascii_serialization());
        Ok(BrowserLogin { registry_url, secret, scopes: all_scopes, token_lifetime })
    }
}

/// Whether this can be a key in a Secret of Kubernetes. None leads out of its directory.
pub(super) fn is_file_name(name: &str) -> bool {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
    (1..=253).contains(&name.len()) && !name.starts_with('.') && name.chars().all(is_allowed)
}

impl WrittenGroup {
    fn compiled(self) -> Result<(String, Vec<(String, GlobMatcher)>), String> {
        check_name(&self.name).map_err(|reason| format!("name: {reason}"))?;
        // Public issuers give a token to anyone.
        if self.claims.is_empty() || self.claims.len() > LIST_MAX {
            return Err(format!("claims: name 1 to {LIST_MAX} claims that the members' tokens must have"));
        }
        let conditions = self.claims.into_iter().map(|(claim, pattern)| {
            let compiled = compile_pattern(&pattern);
            compiled.map(|compiled| (claim.clone(), compiled)).map_err(|reason| format!("claims.{claim}: {reason}"))
        });
        Ok((self.name, conditions.collect::<Result<_, _>>()?))
    }
}

/// Whether two URLs name the same issuer.
pub(crate) fn same_url(one: &str, other: &str) -> bool {
    one.trim_end_matches('/') == other.trim_end_matches('/')
}

/// Whether nobody on the way can change what is read from this address.
pub(crate) fn is_safe(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = host == "localhost" || host.parse().is_ok_and(|address: std::net::IpAddr| address.is_loopback());
        url.scheme() == "https" || (url.scheme() == "http" && is_local)
    })
}

/// Whether an issuer can give this name to a client.
pub(crate) fn is_username(name: &str) -> bool {
    // Other characters may be invisible, so that two names look the same.
    let is_visible = |letter: char| letter.is_alphanumeric() || letter.is_ascii_punctuation();
    (1..=NAME_MAX).contains(&name.len()) && name.chars().all(is_visible)
}

/// The issuer of a group that is named `ISSUER/NAME`; `None` for any other group.
pub(crate) fn issuer_of_group(group: &str) -> Option<&str> {
    let (issuer, name) = group.split_once('/')?;
    (is_name(issuer) && is_claimed_name(name)).then_some(issuer)
}

/// Whether a value of a claim can name a group. Unlike users, groups often have spaces in their names.
fn is_claimed_name(name: &str) -> bool {
    name.len() <= NAME_MAX && name.split(' ').all(is_username) && !name.contains(INVISIBLE_LETTERS)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const GITHUB: &str = "kind: issuer
name: github
url: https://github.example.net/_services/token
audience: registry.example.com
groups:
- {name: payments-ci, claims: {repository: acme/payments, ref: 'refs/heads/**'}}
- {name: staff, claims: {teams: dev}}
";

    fn trusted(claims: Value) -> TrustedClaims {
        TrustedClaims::new(serde_json::from_value(claims).expect("an object"))
    }

    #[test]
    fn claims_give_a_name_and_groups() {
        let issuer = Issuer::parse(GITHUB).expect("valid");
        let read = |claims: Value| {
            let claims = &trusted(claims);
            (issuer.user(claims).map_err(|_| ()), issuer.groups(claims))
        };
        let job = json!({"sub": "repo:acme/payments:ref:x", "repository": "acme/payments", "ref": "refs/heads/a/b"});
        assert_eq!(read(job), (Ok("user:github/repo:acme/payments:ref:x".into()), vec!["payments-ci".into()]));
        let fork = json!({"sub": "x", "repository": "acme/payments2", "ref": "refs/heads/main"});
        assert_eq!(read(fork), (Ok("user:github/x".into()), vec![]));
        assert_eq!(read(json!({"sub": "a b", "teams": ["ops", "dev"]})), (Err(()), vec!["staff".into()]));
        assert_eq!(read(json!({"repository": "acme/payments"})), (Err(()), vec![]));
        for invisible in ["\u{200b}", "\u{3164}", "\u{ffa0}"] {
            assert_eq!(read(json!({"sub": format!("alice{invisible}")})), (Err(()), vec![]));
        }
    }

    #[test]
    fn the_terms_of_a_client_only_change_with_its_groups() {
        let terms = |text: &str| Issuer::parse(text).expect("valid").terms(&["staff".to_owned()]);
        let now = terms(GITHUB);
        assert_eq!(now, terms(&GITHUB.replace("acme/payments", "acme/other")));
        for (old, new) in
            [("teams: dev", "teams: ops"), ("example.com", "example.org"), ("com\ngr", "com\nusername: email\ngr")]
        {
            assert_ne!(now, terms(&GITHUB.replace(old, new)), "{new}");
        }
    }

    #[test]
    fn an_unverified_address_counts_as_missing() {
        let issuer = Issuer::parse(&GITHUB.replace("teams", "email")).expect("valid");
        let mut claims = json!({"sub": "a", "repository": "b", "ref": "c", "email": "alice@example.com"});
        assert!(issuer.misses_claims(&trusted(claims.clone())));
        claims["email_verified"] = json!(true);
        assert!(!issuer.misses_claims(&trusted(claims)));
    }

    #[test]
    fn claims_are_found_wherever_the_usual_providers_put_them() {
        for (path, claims) in [
            ("realm_access.roles", json!({"realm_access": {"roles": ["dev"]}})),
            (
                "resource_access.registry.example.roles",
                json!({"resource_access": {"registry.example": {"roles": ["dev"]}}}),
            ),
            ("'https://example.com/roles'", json!({"https://example.com/roles": ["dev"]})),
        ] {
            let issuer = Issuer::parse(&GITHUB.replace("teams", path)).expect("valid");
            assert_eq!(issuer.groups(&trusted(claims)), ["staff"], "{path}");
        }
    }

    #[test]
    fn groups_that_an_issuer_left_out_are_noticed() {
        let issuer = Issuer::parse(&GITHUB.replace("teams", "groups")).expect("valid");
        let lacks = |claims: Value| issuer.lacks_groups(&trusted(claims));
        assert!(lacks(json!({"_claim_names": {"groups": "src1"}})) && lacks(json!({"hasgroups": true})));
        assert!(!lacks(json!({"_claim_names": {"address": "src1"}})) && !lacks(json!({"groups": []})));
    }

    #[test]
    fn invalid_issuers_are_refused_with_the_field() {
        for (old, new, said) in [
            ("github\n", "a/b\n", "name: "),
            ("groups:", "ca: /etc/ca.crt\ngroups:", "ca: "),
            ("https://github", "http://github", "url: expected https"),
            ("registry.example.com", "''", "audience: "),
            ("{repository: acme/payments, ref: 'refs/heads/**'}", "{}", "groups[0].claims: name 1 to"),
            ("refs/heads/**", "refs/heads**", "groups[0].claims.ref: ** must be"),
            ("payments-ci", "Payments", "groups[0].name: "),
            ("groups:", "login: {secret: ../cluster.secret}\ngroups:", "login.secret: "),
            ("groups:", "login: {secret: /etc/passwd}\ngroups:", "login.secret: "),
            ("groups:", "login: {token_lifetime: 31d}\ngroups:", "login.token_lifetime: "),
            ("groups:", "login: {registry_url: 'http://registry.example'}\ngroups:", "login.registry_url: must use"),
            ("groups:", "login: {registry_url: 'https://a.example/login'}\ngroups:", "login.registry_url: expected"),
        ] {
            let refused = Issuer::parse(&GITHUB.replace(old, new)).expect_err(new).to_string();
            assert!(refused.contains(said), "{new}: {refused}");
        }
        assert!(Issuer::parse(&GITHUB.replace("https://token.actions", "http://localhost:1/x?")).is_ok());
    }
}
