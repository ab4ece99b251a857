//! Warns of a change that locks out the account that makes it. A pipeline could not even apply the correction.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::actor::OPERATOR;
use flotilla_raft::{Actor, DocumentKind, DocumentName};
use sha2::{Digest as _, Sha256};

use crate::api::account::Profile;
use crate::api::documents::ListedVersion;
use crate::client::api::Node;
use crate::client::documents::text_at;
use crate::documents::access::{ADMINS, AccessRules, Permission, subjects};
use crate::documents::account::{Robot, User, is_account};
use crate::documents::delegation::has_teams;
use crate::documents::issuer::Issuer;
use crate::terminal::output::complain;

/// A document that is about to change.
pub(super) struct PendingChange {
    pub(super) name: DocumentName,
    /// `None` if it is deleted.
    pub(super) text: Option<String>,
}

/// The account that the command uses.
#[derive(Clone)]
struct AccountInUse {
    /// Such as `robot:ci`.
    name: String,
    groups: Vec<String>,
    /// The hash of its token, if it is a robot and the token is known.
    token: Option<[u8; 32]>,
    /// Whether it is the robot of a team, to which no rule can give `admin`.
    is_of_team: bool,
}

/// How a change locks the account out.
#[derive(Debug, PartialEq, Eq)]
enum Lockout {
    /// The access rules no longer give it `admin`.
    Rule,
    /// It leaves the group that has `admin`, or becomes the robot of a team.
    Group,
    /// Its new name lacks `admin`.
    Renamed,
    /// The account or its issuer is deleted.
    Deleted,
    /// Its token is no longer accepted.
    Token,
}

/// Whether a change of this document can lock an administrator out.
pub(super) fn matters(name: &DocumentName) -> bool {
    has_teams(name) || is_account(name) || name.kind() == DocumentKind::Issuer
}

/// Prints a warning if these changes lock out the account in use, and returns whether they do. `versions` are those in force.
pub(super) async fn warn(node: &Node, changes: &[PendingChange], versions: &[ListedVersion]) -> bool {
    let access = DocumentName::default_of(DocumentKind::Access);
    if !changes.iter().any(|change| matters(&change.name)) {
        return false;
    }
    let Ok((profile, _)) = node.get::<Profile>("/api/v1/account").await else { return false };
    // An owner can change neither the delegations nor an account that owns a team.
    let is_only_owner = !profile.is_admin && !profile.teams.is_empty();
    if profile.login.is_none() || profile.name == OPERATOR || is_only_owner {
        return false;
    }
    let mut account = AccountInUse { name: profile.name, groups: profile.groups, token: None, is_of_team: false };
    let own = account.document();
    let Some(rules) = in_force(node, versions, Some(&access)).await else { return false };
    let Some(own_text) = in_force(node, versions, own.as_ref()).await else { return false };
    account.token = token_hash(node).filter(|hash| robot_with(&own_text, hash).is_some());
    let Some(lockout) = account.lockout(&rules, &own_text, changes) else { return false };

    let cause = match lockout {
        Lockout::Rule | Lockout::Group | Lockout::Renamed => "takes the permission `admin` from",
        Lockout::Deleted if own.as_ref().is_some_and(is_account) => "deletes",
        Lockout::Deleted => "deletes the issuer of",
        Lockout::Token => "revokes the token of",
    };
    let undone = match lockout {
        Lockout::Rule => Some(access),
        Lockout::Renamed => None,
        _ => own,
    };
    let rollback = match versions.iter().find(|version| Some(&version.document) == undone.as_ref()) {
        Some(version) => format!("run `{}`, or ", rollback_command(version, lockout != Lockout::Group)),
        None => String::new(),
    };
    complain(format_args!(
        "warning: this {cause} {}, the account in use, so its next run will fail. If that is a mistake, correct the \
         documents. Once this is applied, another administrator has to {rollback}apply the corrected ones",
        account.name
    ));
    true
}

/// The command that restores a version. If the change `ends_secrets`, those of an account return, too.
pub(super) fn rollback_command(version: &ListedVersion, ends_secrets: bool) -> String {
    let option = if ends_secrets && is_account(&version.document) { " --revive-secrets" } else { "" };
    format!("flotilla rollback {} --to {}{option}", version.document, version.revision)
}

/// The text of a document, which is empty if it does not exist. `None` if it cannot be read.
async fn in_force(node: &Node, versions: &[ListedVersion], name: Option<&DocumentName>) -> Option<String> {
    let Some(version) = versions.iter().find(|version| Some(&version.document) == name) else {
        return Some(String::new());
    };
    text_at(node, &version.document, version.revision).await.ok()
}

/// The hash of what the command sends as its password.
fn token_hash(node: &Node) -> Option<[u8; 32]> {
    let header = node.authorization(node.url()?).ok()??;
    let login = String::from_utf8(STANDARD.decode(header.as_bytes().strip_prefix(b"Basic ")?).ok()?).ok()?;
    let (_, password) = login.split_once(':')?;
    Some(Sha256::digest(password).into())
}

/// The robot in a document, if it has this token.
fn robot_with(text: &str, hash: &[u8; 32]) -> Option<Robot> {
    Robot::parse(text).ok().filter(|robot| robot.tokens.iter().any(|token| token.hash() == Some(*hash)))
}

impl AccountInUse {
    /// The document that lets it log in: its own, or that of its issuer.
    fn document(&self) -> Option<DocumentName> {
        Actor::parse(&self.name).login_document()
    }

    /// `rules` and `own_text` are the default access rules and its [document](Self::document), as they are in force.
    fn lockout(&self, rules: &str, own_text: &str, changes: &[PendingChange]) -> Option<Lockout> {
        let after = match self.after(own_text, changes) {
            Ok(after) => after,
            Err(lockout) => return Some(lockout),
        };
        let access = DocumentName::default_of(DocumentKind::Access);
        let new_rules = match changes.iter().find(|change| change.name == access) {
            Some(change) => change.text.as_deref().unwrap_or_default(),
            None => rules,
        };
        // If no rule gives it `admin` now, a role in Kubernetes does.
        if !self.is_admin(rules) || after.is_admin(new_rules) {
            None
        } else if after.name != self.name {
            Some(Lockout::Renamed)
        } else if after.is_admin(rules) {
            Some(Lockout::Rule)
        } else {
            Some(Lockout::Group)
        }
    }

    /// Who the same login is after the changes.
    fn after(&self, own_text: &str, changes: &[PendingChange]) -> Result<Self, Lockout> {
        let mut texts = changes.iter().filter_map(|change| change.text.as_deref());
        if let Some(hash) = &self.token
            && let Some(robot) = texts.find_map(|text| robot_with(text, hash))
        {
            let name = Actor::Robot(&robot.name).to_string();
            return Ok(Self { name, groups: robot.groups, token: self.token, is_of_team: robot.team.is_some() });
        }
        let mut after = self.clone();
        let own = self.document();
        let Some(change) = changes.iter().find(|change| Some(&change.name) == own.as_ref()) else { return Ok(after) };
        if let Some(renewed) = self.with_new_issuer(own_text, changes) {
            return Ok(renewed);
        }
        let text = change.text.as_deref().ok_or(Lockout::Deleted)?;
        if self.token.is_some() || change.name.kind() == DocumentKind::Issuer {
            return Err(Lockout::Token);
        }
        if let Ok(robot) = Robot::parse(text) {
            after.groups = robot.groups;
            after.is_of_team = robot.team.is_some();
        } else if let Ok(user) = User::parse(text) {
            after.groups = user.groups;
        }
        Ok(after)
    }

    /// Who it is to a changed or renamed issuer that accepts the same tokens as the one in `own_text`.
    fn with_new_issuer(&self, own_text: &str, changes: &[PendingChange]) -> Option<Self> {
        let old = Issuer::parse(own_text).ok()?;
        let mut issuers = changes.iter().filter_map(|change| Issuer::parse(change.text.as_deref()?).ok());
        let new = issuers.find(|new| new.has_url(&old.url) && new.audience == old.audience)?;
        let (_, user) = self.name.split_once('/')?;
        // Whether its claims meet changed conditions is not known here.
        let mut groups = new.groups_among(|group| self.groups.iter().any(|own| own == group));
        if new.groups_claim == old.groups_claim {
            groups.extend(self.groups.iter().filter(|group| new.can_claim(group)).cloned());
        }
        Some(Self { name: new.full_name(user), groups, token: None, is_of_team: false })
    }

    fn is_admin(&self, rules: &str) -> bool {
        if self.is_of_team {
            return false;
        }
        let rules = AccessRules::parse(rules).unwrap_or_default();
        self.groups.iter().any(|group| group == ADMINS)
            || rules.allowing(&subjects(&self.name, &self.groups), Permission::Admin, Permission::Admin, None).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: &str = "kind: access\nrules: [{who: ['group:ops', 'robot:other'], may: admin}]";

    fn lockout(account: &str, own_text: &str, name: &str, text: Option<&str>) -> Option<Lockout> {
        let token = if Actor::parse(account).robot().is_some() { Some([0xaa; 32]) } else { None };
        let account =
            AccountInUse { name: account.to_owned(), groups: vec!["ops".to_owned()], token, is_of_team: false };
        account.lockout(
            RULES,
            own_text,
            &[PendingChange { name: name.parse().unwrap(), text: text.map(str::to_owned) }],
        )
    }

    #[test]
    fn a_robot_is_locked_out_by_losing_its_rule_its_group_or_its_token() {
        let robot = |name: &str, group: &str, digit: &str| {
            format!("{{kind: robot, name: {name}, groups: [{group}], tokens: [{{sha256: '{}'}}]}}", digit.repeat(64))
        };
        for (name, text, wanted) in [
            ("access/default", Some("kind: access".to_owned()), Some(Lockout::Rule)),
            ("access/default", None, Some(Lockout::Rule)),
            ("access/default", Some(RULES.replace("group:ops", "robot:ci")), None),
            ("robot/ci", None, Some(Lockout::Deleted)),
            ("robot/ci", Some(robot("ci", "ops", "b")), Some(Lockout::Token)),
            ("robot/ci", Some(robot("ci", "dev", "a")), Some(Lockout::Group)),
            ("robot/ci", Some(robot("ci", "admins", "a")), None),
            ("robot/new", Some(robot("new", "dev", "a")), Some(Lockout::Renamed)),
            ("robot/other", Some(robot("other", "dev", "a")), None),
            ("robot/other", None, None),
        ] {
            assert_eq!(lockout("robot:ci", &robot("ci", "ops", "a"), name, text.as_deref()), wanted, "{text:?}");
        }
    }

    #[test]
    fn no_rule_makes_the_robot_of_a_team_an_administrator() {
        let global = format!("{{kind: robot, name: other, tokens: [{{sha256: '{}'}}]}}", "a".repeat(64));
        let after = |text: &str| lockout("robot:other", &global, "robot/other", Some(text));
        assert_eq!(after(&global), None);
        assert_eq!(after(&global.replace("tokens", "team: pay, tokens")), Some(Lockout::Group));
    }

    #[test]
    fn the_client_of_an_issuer_is_locked_out_by_changes_to_that() {
        let issuer =
            "{kind: issuer, name: ci, url: 'https://ci.example', audience: one, groups: [{name: ops, claims: {a: b}}]}";
        for (from, to, wanted) in [
            ("audience: one", "audience: two", Some(Lockout::Token)),
            ("name: ops", "name: dev", Some(Lockout::Group)),
            ("a: b", "a: 'b*'", None),
        ] {
            assert_eq!(lockout("user:ci/main", issuer, "issuer/ci", Some(&issuer.replace(from, to))), wanted, "{to}");
        }
    }
}
