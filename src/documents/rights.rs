//! Who gains or loses which right by a new version of a document. Commands, pages and the audit log all show this.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use flotilla_raft::{Actor, DocumentName};
use serde::{Deserialize, Serialize};

use super::access::{ADMINS, AccessRules};
use super::content::DocumentContent;
use super::teams::Paths;

/// The most changes that are listed for one document.
pub(crate) const CHANGES_MAX: usize = 20_000;

/// The rights that are no permissions of access rules.
const MEMBER: &str = "member";
const OWNER: &str = "owner";
const TEAM_PATH: &str = "path";
const PUBLISH: &str = "publish";
const TEAM_ROBOT: &str = "robot";

/// A right that somebody gains or loses by one document. Another document may still grant the same.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RightChange {
    /// A client as access rules name it, `team:NAME`, or the users of an issuer with certain claims.
    pub(crate) who: String,
    /// A permission, `member` of a group, or `owner` or `robot` of a team. A team has a `path`, and may `publish`.
    pub(crate) right: String,
    /// The pattern, group, team or path; empty if the right needs none.
    pub(crate) target: String,
    /// `false` if the right is lost.
    pub(crate) gained: bool,
}

impl RightChange {
    /// Whether it makes or unmakes an administrator.
    pub(crate) fn concerns_administrators(&self) -> bool {
        self.right == "admin" || (self.right == MEMBER && self.target == ADMINS)
    }

    /// Whether it may let somebody change images or documents.
    pub(crate) fn may_allow_changes(&self) -> bool {
        ["push", "manage", "admin", MEMBER, OWNER, TEAM_PATH].contains(&self.right.as_str())
    }

    /// A key that sorts the most powerful rights first.
    pub(crate) fn rank(&self) -> u8 {
        match self.right.as_str() {
            _ if self.concerns_administrators() => 0,
            "manage" | OWNER | TEAM_PATH => 1,
            _ if self.may_allow_changes() => 2,
            _ => 3,
        }
    }

    /// The pattern for the repositories that it is about; `None` if it names none. A team counts as the path with its name.
    pub(crate) fn repositories(&self) -> Option<String> {
        match self.right.as_str() {
            MEMBER | TEAM_ROBOT => None,
            OWNER | TEAM_PATH => Some(format!("{}/**", self.target)),
            _ if self.target.is_empty() => None,
            _ => Some(self.target.clone()),
        }
    }

    /// Whether it is a permission for repositories in these paths.
    pub(crate) fn is_within(&self, paths: &Paths) -> bool {
        ![MEMBER, TEAM_ROBOT].contains(&self.right.as_str()) && paths.covers(&self.target)
    }
}

/// As in `user:bob gains push on shop/**`.
impl fmt::Display for RightChange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { who, right, target, gained } = self;
        let gains = if *gained { "gains" } else { "loses" };
        let becomes = if *gained { "becomes" } else { "is no longer" };
        match right.as_str() {
            MEMBER if target == ADMINS => write!(out, "{who} {becomes} an administrator (group {ADMINS})"),
            MEMBER => write!(out, "{who} {becomes} a member of the group {target}"),
            OWNER => write!(out, "{who} {becomes} an owner of the team {target}"),
            TEAM_ROBOT => write!(out, "{who} {becomes} a robot of the team {target}"),
            TEAM_PATH => write!(out, "{who} {gains} the path {target}"),
            PUBLISH => write!(out, "{who} {gains} the right to make images public"),
            _ if target.is_empty() => write!(out, "{who} {gains} the permission {right}"),
            _ => write!(out, "{who} {gains} {right} on {target}"),
        }
    }
}

/// Compares two texts of a document. A missing or unreadable one grants nothing.
pub(crate) fn between(name: &DocumentName, before: Option<&str>, after: Option<&str>) -> Vec<RightChange> {
    if before == after {
        return Vec::new();
    }
    compare(&DocumentContent::granting(name, before), &DocumentContent::granting(name, after))
}

/// Compares two versions of a document.
pub(super) fn compare(before: &DocumentContent, after: &DocumentContent) -> Vec<RightChange> {
    let before = GrantedRights::new(before);
    let after = GrantedRights::new(after);
    let mut changes = Vec::new();
    // One client at a time, because rules multiply their clients by their patterns.
    for who in before.clients().union(&after.clients()) {
        let had = before.of(who);
        let has = after.of(who);
        for held @ (right, target) in had.symmetric_difference(&has) {
            if changes.len() == CHANGES_MAX {
                return changes;
            }
            let gained = has.contains(held);
            changes.push(RightChange { who: (*who).to_owned(), right: right.clone(), target: target.clone(), gained });
        }
    }
    changes
}

/// What one version of a document grants.
#[derive(Default)]
struct GrantedRights {
    rules: Arc<AccessRules>,
    /// The other rights of each client, with their targets.
    others: BTreeMap<String, BTreeSet<(String, String)>>,
}

impl GrantedRights {
    fn new(content: &DocumentContent) -> Self {
        let mut rights = Self::default();
        match content {
            DocumentContent::Access(rules) => {
                for team in rules.teams().iter() {
                    let whole = format!("team:{}", team.name);
                    team.paths.iter().for_each(|path| rights.add(&whole, TEAM_PATH, path));
                    team.owners.iter().flatten().for_each(|owner| rights.add(owner, OWNER, &team.name));
                    if team.may_publish {
                        rights.add(&whole, PUBLISH, "");
                    }
                }
                rights.rules = rules.clone();
            }
            DocumentContent::User(user) => {
                user.groups.iter().for_each(|group| rights.add(Actor::User(&user.name), MEMBER, group));
            }
            DocumentContent::Robot(robot) => {
                robot.groups.iter().for_each(|group| rights.add(Actor::Robot(&robot.name), MEMBER, group));
                if let Some(team) = &robot.team {
                    rights.add(Actor::Robot(&robot.name), TEAM_ROBOT, team);
                }
            }
            DocumentContent::Issuer(issuer) => {
                for (members, group) in issuer.group_members() {
                    rights.add(members, MEMBER, &group);
                }
            }
            _ => {}
        }
        rights
    }

    fn add(&mut self, who: impl fmt::Display, right: &str, target: &str) {
        self.others.entry(who.to_string()).or_default().insert((right.to_owned(), target.to_owned()));
    }

    fn clients(&self) -> BTreeSet<&str> {
        self.rules.subjects().into_iter().chain(self.others.keys().map(String::as_str)).collect()
    }

    fn of(&self, who: &str) -> BTreeSet<(String, String)> {
        let mut rights = self.others.get(who).cloned().unwrap_or_default();
        for (permission, pattern) in self.rules.granted(&[who.to_owned()]) {
            rights.insert((permission.to_string(), pattern.unwrap_or_default().to_owned()));
        }
        rights
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sentences(name: &str, before: Option<&str>, after: &str) -> Vec<String> {
        between(&name.parse().unwrap(), before, Some(after)).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn only_rights_count_and_not_how_they_are_written() {
        let before = "{kind: access, rules: [{who: ['user:a', 'user:b'], may: pull, repositories: [x]}]}";
        let after = "{kind: access, delegations: [{name: t, path: p, owners: ['user:b']}], rules: [
            {who: ['user:c'], may: audit}, {who: ['user:a'], may: pull, repositories: [x]}]}";
        let expected = [
            "team:t gains the path p",
            "user:b becomes an owner of the team t",
            "user:b loses pull on x",
            "user:c gains the permission audit",
        ];
        assert_eq!(sentences("access", Some(before), after), expected);
    }

    #[test]
    fn an_issuer_makes_administrators_too() {
        let issuer = "{kind: issuer, name: ci, url: 'https://ci.example', audience: a, groups: [{name: admins, claims: {sub: x}}]}";
        let expected = r#"user:ci/* from https://ci.example with sub="x" becomes an administrator (group admins)"#;
        assert_eq!(sentences("issuer/ci", None, issuer), [expected]);
    }
}
