//! The documents `access/NAME`: who may do what. All rules allow something, so their order does not matter.

use std::collections::BTreeSet;
use std::fmt;

use flotilla_raft::actor::ANONYMOUS;
use flotilla_raft::rules::{GlobMatcher, glob};
use flotilla_raft::{Actor, RepositoryName, named_enum};
use serde::Deserialize;

use super::account::{check_name, is_name};
use super::delegation::{Delegation, Part};
use super::issuer::{is_username, issuer_of_group};
use super::references::References;
#[cfg(test)]
use super::stand_ins;
use super::teams::{Paths, Team, Teams};
use super::{InvalidDocument, yaml};
use crate::values::patterns::{self, Names};
use crate::values::syntax::or_empty;

/// The maximum number of rules.
const RULES_MAX: usize = 1000;

/// The maximum number of names and patterns in one rule.
pub(super) const LIST_MAX: usize = 100;

/// The group whose members may do everything.
pub(crate) const ADMINS: &str = "admins";

/// Everything that access rules can call a client with this full name and these groups.
pub(crate) fn subjects(name: &str, groups: &[String]) -> Vec<String> {
    let mut subjects = vec![ANONYMOUS.to_owned(), name.to_owned()];
    subjects.extend(groups.iter().map(|group| Actor::Group(group).to_string()));
    if let Actor::ServiceAccount(account) = Actor::parse(name)
        && let Some((namespace, _)) = account.split_once('/')
    {
        subjects.push(Actor::ServiceAccount(&format!("{namespace}/*")).to_string());
    }
    subjects
}

named_enum! {
    /// What a client may do.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, clap::ValueEnum)]
    #[cfg_attr(test, derive(utoipa::ToSchema))]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum Permission {
        /// Read a repository.
        Pull = "pull",
        /// Push to it and move its tags.
        Push = "push",
        /// Delete from it and roll it back.
        Manage = "manage",
        /// Copy a repository to another site, with all blocks.
        Follow = "follow",
        /// Copy the accounts and access rules there as well.
        FollowAccounts = "follow-accounts",
        /// Report what another Kubernetes cluster runs.
        Report = "report",
        /// Ask for work as the scanner. No rule can grant this.
        #[serde(skip)]
        #[value(skip)]
        Scan = "scan",
        /// See the state of the cluster, the documents and the audit records.
        Audit = "audit",
        /// Everything.
        Admin = "admin",
    }
}

impl Permission {
    /// Whether this permission includes another one.
    pub(crate) fn includes(self, other: Self) -> bool {
        self == other
            || self == Self::Admin
            || (self <= Self::Manage && self > other)
            || (self, other) == (Self::Follow, Self::Pull)
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

/// Who may do what. Every rule allows something, so their order does not matter.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct Written {
    #[serde(rename = "kind")]
    #[cfg_attr(test, schema(ignore))]
    _kind: serde::de::IgnoredAny,
    /// Leave this out for the default document. A named one only has effect within the paths that `delegations` gives it.
    #[cfg_attr(test, schema(value_type = Option<stand_ins::Name>))]
    name: Option<String>,
    /// Only in the default document: the named documents, with their paths.
    delegations: Option<Vec<Delegation>>,
    /// The rules. What no rule allows is refused, except to administrators.
    #[serde(default, deserialize_with = "or_empty")]
    rules: Vec<WrittenRule>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct WrittenRule {
    /// The clients: `anonymous` (everyone), `user:NAME`, `robot:NAME`, `group:NAME`, `user:ISSUER/NAME`,
    /// `group:ISSUER/NAME`, `serviceaccount:NAMESPACE/NAME` or `serviceaccount:NAMESPACE/*`.
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::Subject>, min_items = 1))]
    who: Vec<String>,
    /// The permission. `push` includes `pull`, `manage` includes both, and `admin` includes everything. `audit` shows
    /// the state of the cluster, the documents and the audit log. `report` only allows reports about `clusters`. `follow`,
    /// which includes `pull`, and `follow-accounts` are for a replica site.
    may: Permission,
    /// The repositories. Required for `pull`, `push`, `manage` and `follow`. Not allowed for the others, which apply to
    /// the whole registry.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::Glob>))]
    repositories: Vec<String>,
    /// Only for `report`, which requires it: the names of the Kubernetes clusters.
    #[cfg_attr(test, schema(value_type = Option<Vec<stand_ins::Glob>>))]
    clusters: Option<Vec<String>>,
}

/// The rules of a document, or those in force of all of them.
#[derive(Debug, Default)]
pub(crate) struct AccessRules(Vec<Rule>, pub(super) Part);

#[derive(Debug, Clone)]
struct Rule {
    /// Where it is written, as in `rules[0] of the document access`.
    place: String,
    /// Among the rules in force: the name of its document, unless that is the default one.
    team: Option<String>,
    /// Whether it stands for the `owners` of a delegation.
    is_for_owners: bool,
    who: BTreeSet<String>,
    may: Permission,
    /// For `report`, these are the clusters. Their names are valid for repositories, too.
    repositories: Vec<GlobMatcher>,
}

impl AccessRules {
    /// Parses a stored document.
    ///
    /// # Errors
    /// It is invalid. The message contains the position.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        Self::read(text, false)
    }

    /// Parses a document. If it `is_new`, each pattern must be able to match something.
    ///
    /// # Errors
    /// It is invalid. The message contains the position.
    pub(super) fn read(text: &str, is_new: bool) -> Result<Self, InvalidDocument> {
        let Written { name, delegations, rules, .. } = yaml(text)?;
        for (number, delegation) in delegations.iter().flatten().enumerate() {
            let owners = delegation.owners.as_deref().unwrap_or_default();
            check_owners(owners).map_err(|reason| InvalidDocument(format!("delegations[{number}].{reason}")))?;
        }
        let part = Part::new(name, delegations)?;
        let is_global = |rule: &WrittenRule| rule.may > Permission::Manage;
        if part.name.is_some()
            && let Some(number) = rules.iter().position(is_global)
        {
            let reason = "only the document without a name can grant more than pull, push and manage";
            return Err(InvalidDocument(format!("rules[{number}].may: {reason}")));
        }
        let document = part.name.as_ref().map_or("access".to_owned(), |name| format!("access/{name}"));
        if rules.len() > RULES_MAX {
            return Err(InvalidDocument(format!("rules: at most {RULES_MAX} are allowed")));
        }
        let rules = rules.into_iter().enumerate().map(|(number, rule)| {
            let compiled = rule.compiled(format!("rules[{number}] of the document {document}"), is_new);
            compiled.map_err(|reason| InvalidDocument(format!("rules[{number}].{reason}")))
        });
        Ok(Self(rules.collect::<Result<_, _>>()?, part))
    }

    /// The rules of the default document, then those of the others within their paths, and then those for owners.
    pub(super) fn merged(documents: &[&Self]) -> Self {
        let Some(Self(own, default)) = documents.iter().find(|document| document.1.name.is_none()) else {
            return Self::default();
        };
        let delegated = documents.iter().flat_map(|Self(rules, part)| {
            rules.iter().filter_map(move |rule| {
                let within = rule.repositories.iter().filter(|glob| default.allows(part, glob.as_str()));
                let repositories: Vec<_> = within.cloned().collect();
                let mut who = rule.who.clone();
                if part.name.as_deref().and_then(|name| default.teams.get(name)).is_some_and(Team::must_stay_private) {
                    who.remove(ANONYMOUS);
                }
                let has_effect = !repositories.is_empty() && !who.is_empty();
                has_effect.then(|| Rule { who, repositories, team: part.name.clone(), ..rule.clone() })
            })
        });
        let for_owners = default.teams.iter().filter_map(Rule::for_owners);
        Self(own.iter().cloned().chain(delegated).chain(for_owners).collect(), default.clone())
    }

    /// The delegations of the default document.
    pub(crate) fn teams(&self) -> &Teams {
        &self.1.teams
    }

    /// All clients that the rules and the lists of owners name.
    pub(super) fn subjects(&self) -> BTreeSet<&str> {
        let owners = self.teams().iter().flat_map(|team| team.owners.iter().flatten());
        self.0.iter().flat_map(|rule| &rule.who).chain(owners).map(String::as_str).collect()
    }

    /// The groups named `ISSUER/NAME` among the [`Self::subjects`].
    pub(crate) fn claimed_groups(&self) -> Vec<&str> {
        let claimed = |subject| match Actor::parse(subject) {
            Actor::Group(group) if issuer_of_group(group).is_some() => Some(group),
            _ => None,
        };
        self.subjects().into_iter().filter_map(claimed).collect()
    }

    /// Whether a client is named as an owner, or in a rule that allows more than to manage some of these paths.
    pub(crate) fn names_outside(&self, subject: &str, paths: &Paths) -> bool {
        let is_within = |rule: &Rule| {
            rule.may <= Permission::Manage && rule.repositories.iter().all(|glob| paths.covers(glob.as_str()))
        };
        self.0.iter().any(|rule| rule.who.contains(subject) && !is_within(rule))
            || self.teams().iter().any(|team| team.owners.iter().flatten().any(|owner| owner == subject))
    }

    pub(super) fn references(&self) -> References {
        let mut references = References::default();
        for (number, rule) in self.0.iter().enumerate() {
            references.clients.extend(rule.who.iter().map(|who| (format!("rules[{number}].who"), who.clone())));
            if rule.may != Permission::Report {
                let patterns = rule.repositories.iter().map(|glob| glob.as_str().to_owned());
                references
                    .repositories
                    .extend(patterns.map(|pattern| (format!("rules[{number}].repositories"), pattern)));
            }
        }
        references
    }

    /// The clients that a rule gives a permission for this repository, with that permission. With `teams`, only the
    /// rules in their documents count.
    pub(crate) fn clients(&self, repository: &RepositoryName, teams: Option<&Teams>) -> Vec<(String, Permission)> {
        let is_known =
            |rule: &&Rule| teams.is_none_or(|teams| rule.team.as_deref().is_some_and(|team| teams.get(team).is_some()));
        let covers = |rule: &&Rule| {
            rule.may == Permission::Admin || rule.repositories.iter().any(|glob| glob.is_match(repository.as_str()))
        };
        let rules = self.0.iter().filter(|rule| rule.may != Permission::Report).filter(is_known).filter(covers);
        rules.flat_map(|rule| rule.who.iter().map(|who| (who.clone(), rule.may))).collect()
    }

    /// Where a rule is and what it says, such as `group:payments, robot:ci may push payments/**`. Long lists are cut.
    pub(crate) fn sentence(&self, number: usize) -> Option<String> {
        let Rule { place, who, may, repositories, .. } = self.0.get(number)?;
        let who: Vec<_> = who.iter().map(String::as_str).collect();
        let repositories: Vec<_> = repositories.iter().map(|glob| glob.as_str()).collect();
        let sentence = format!("{} may {may} {}", first_few(&who), first_few(&repositories));
        Some(format!("{place} says “{}”", sentence.trim_end()))
    }

    /// The team in whose document a rule in force is written; `None` for the default document.
    pub(crate) fn team_of(&self, number: usize) -> Option<&str> {
        self.0.get(number)?.team.as_deref()
    }

    /// Whether a rule in force stands for the `owners` of a delegation.
    pub(crate) fn is_for_owners(&self, number: usize) -> bool {
        self.0.get(number).is_some_and(|rule| rule.is_for_owners)
    }

    /// What the rules allow one of these subjects, as permissions with the pattern that each is for, if any.
    pub(crate) fn granted(&self, subjects: &[String]) -> BTreeSet<(Permission, Option<&str>)> {
        let mut granted = BTreeSet::new();
        for rule in self.0.iter().filter(|rule| subjects.iter().any(|subject| rule.who.contains(subject))) {
            granted.extend(rule.repositories.iter().map(|glob| (rule.may, Some(glob.as_str()))));
            if rule.repositories.is_empty() {
                granted.insert((rule.may, None));
            }
        }
        granted
    }

    /// Whom the rules name together with exactly this pattern, each with the permission.
    pub(crate) fn granted_for(&self, pattern: &str) -> BTreeSet<(&str, Permission)> {
        let mut granted = BTreeSet::new();
        for rule in self.0.iter().filter(|rule| rule.repositories.iter().any(|glob| glob.as_str() == pattern)) {
            granted.extend(rule.who.iter().map(|subject| (subject.as_str(), rule.may)));
        }
        granted
    }

    /// The clients in the rules that only differ from this name in capitals.
    pub(crate) fn other_spellings(&self, name: &str) -> BTreeSet<&str> {
        let clients = self.0.iter().flat_map(|rule| &rule.who).map(String::as_str);
        clients.filter(|client| client.eq_ignore_ascii_case(name) && *client != name).collect()
    }

    /// The number of the first rule that gives one of these subjects a permission. Without a repository, the rule may
    /// be for any. Rules that give more than `highest` do not count.
    pub(crate) fn allowing(
        &self,
        subjects: &[String],
        highest: Permission,
        needed: Permission,
        repository: Option<&RepositoryName>,
    ) -> Option<usize> {
        self.0.iter().position(|rule| {
            let is_there = |name: &RepositoryName| rule.repositories.iter().any(|glob| glob.is_match(name.as_str()));
            rule.may.includes(needed)
                && rule.may <= highest
                && subjects.iter().any(|subject| rule.who.contains(subject))
                && (rule.may == Permission::Admin || repository.is_none_or(is_there))
        })
    }
}

impl Rule {
    /// The rule that lets the owners of a team manage its paths; `None` if it has no owners.
    fn for_owners(team: &Team) -> Option<Self> {
        let who = team.owners.clone().filter(|owners| !owners.is_empty())?;
        let repositories = team.paths.patterns().iter().filter_map(|pattern| glob(pattern).ok()).collect();
        let place = format!("the delegation {} of the document access", team.name);
        Some(Self { place, team: None, is_for_owners: true, who, may: Permission::Manage, repositories })
    }
}

fn check_owners(owners: &[String]) -> Result<(), String> {
    if owners.len() > LIST_MAX {
        return Err(format!("owners: at most {LIST_MAX} are allowed"));
    }
    for (number, owner) in owners.iter().enumerate() {
        if let Some(reason) = broken_rule(owner) {
            return Err(format!("owners[{number}]: {reason}"));
        }
    }
    match owners.iter().position(|owner| owner == ANONYMOUS || !is_subject(owner)) {
        Some(number) => Err(format!(
            "owners[{number}]: expected group:NAME, user:NAME, user:ISSUER/NAME, robot:NAME or serviceaccount:NAMESPACE/NAME"
        )),
        None => Ok(()),
    }
}

impl WrittenRule {
    fn compiled(self, place: String, is_new: bool) -> Result<Rule, String> {
        let Self { who, may, repositories, clusters } = self;
        let (list, repositories) = match (may, clusters) {
            (Permission::Report, Some(clusters)) if repositories.is_empty() && !clusters.is_empty() => {
                ("clusters", clusters)
            }
            (Permission::Report, _) => {
                return Err("clusters: report needs at least one, such as prod-eu, and no repositories".to_owned());
            }
            (_, Some(_)) => return Err("clusters: only report is for clusters; remove this field".to_owned()),
            (_, None) => ("repositories", repositories),
        };
        for (field, length) in [("who", who.len()), (list, repositories.len())] {
            if length > LIST_MAX {
                return Err(format!("{field}: at most {LIST_MAX} are allowed"));
            }
        }
        if who.is_empty() {
            return Err("who: name at least one client, such as user:alice or anonymous".to_owned());
        }
        if let Some((number, subject)) = who.iter().enumerate().find(|(_, subject)| !is_subject(subject)) {
            if let Actor::User(name) = Actor::parse(subject)
                && name.contains('@')
                && !name.contains(['/', ':'])
                && is_username(name)
            {
                return Err(format!(
                    "who[{number}]: a local user's name cannot contain '@'; for a person who logs in with an issuer, write \
                     user:ISSUER/{name}"
                ));
            }
            if let Some(reason) = broken_rule(subject) {
                return Err(format!("who[{number}]: {reason}"));
            }
            return Err(format!(
                "who[{number}]: expected anonymous, user:NAME, robot:NAME, group:NAME, user:ISSUER/NAME, \
                 serviceaccount:NAMESPACE/NAME or serviceaccount:NAMESPACE/*"
            ));
        }
        match may {
            Permission::FollowAccounts | Permission::Admin | Permission::Audit if !repositories.is_empty() => {
                return Err(format!("repositories: {may} applies to the whole registry; remove this field"));
            }
            Permission::Pull | Permission::Push | Permission::Follow | Permission::Manage
                if repositories.is_empty() =>
            {
                return Err("repositories: name at least one pattern, such as team/** or ** for all".to_owned());
            }
            _ => {}
        }
        let compiled = repositories.iter().enumerate().map(|(number, pattern)| {
            patterns::compile(Names::Repositories, pattern, is_new)
                .map_err(|reason| format!("{list}[{number}]: {reason}"))
        });
        let repositories = compiled.collect::<Result<_, _>>()?;
        Ok(Rule { place, team: None, is_for_owners: false, repositories, who: who.into_iter().collect(), may })
    }
}

fn first_few(names: &[&str]) -> String {
    let shown = &names[..names.len().min(3)];
    format!("{}{}", shown.join(", "), if shown.len() < names.len() { ", …" } else { "" })
}

/// What is wrong with the name of a local account or group.
fn broken_rule(subject: &str) -> Option<&'static str> {
    match Actor::parse(subject) {
        Actor::User(name) | Actor::Group(name) | Actor::Robot(name) if !name.contains(['/', '@', ':']) => {
            check_name(name).err()
        }
        _ => None,
    }
}

fn is_subject(text: &str) -> bool {
    match Actor::parse(text) {
        Actor::Anonymous => true,
        Actor::Robot(name) => is_name(name),
        Actor::Group(name) => is_name(name) || issuer_of_group(name).is_some(),
        Actor::User(user) => match user.split_once('/') {
            Some((issuer, name)) => is_name(issuer) && is_username(name),
            None => is_name(user),
        },
        Actor::ServiceAccount(account) => match account.split_once('/') {
            Some((namespace, name)) => is_name(namespace) && (name == "*" || is_name(name)),
            None => false,
        },
        Actor::Operator
        | Actor::Replica(_)
        | Actor::Upstream(_)
        | Actor::Retention
        | Actor::Eviction
        | Actor::Other(_) => false,
    }
}

/// An access rule that lets a client push below a path.
pub(crate) fn example_rule(who: &str, path: &str) -> String {
    format!("{{who: [\"{who}\"], may: push, repositories: [\"{path}/**\"]}}")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rules(text: &str) -> AccessRules {
        AccessRules::parse(&format!("kind: access\nrules:\n{text}")).expect("valid rules")
    }

    #[test]
    fn a_named_document_only_counts_within_its_paths() {
        let parse = |fields: &str| AccessRules::parse(&format!("{{kind: access, {fields}}}"));
        let default = parse("delegations: [{name: pay, path: pay}]").unwrap();
        let patterns = "['**', 'pay*/**', 'payroll/**', '{pay,web}/**', pay, 'pay/api/**']";
        let rules = format!("rules: [{{who: [anonymous], may: push, repositories: {patterns}}}]");
        let [pay, other] = ["pay", "other"].map(|name| parse(&format!("name: {name}, {rules}")).unwrap());
        let pushable = |documents: &[&AccessRules]| {
            let merged = AccessRules::merged(documents);
            ["pay", "pay/api/a", "pay/b", "payroll/a", "web/a"]
                .map(|it| may(&merged, &[ANONYMOUS], Permission::Push, it))
        };
        assert_eq!(pushable(&[&default, &pay]), [true, true, false, false, false]);
        assert_eq!([pushable(&[&default, &other]), pushable(&[&pay])], [[false; 5]; 2]);
        for fields in ["rules: [{who: [anonymous], may: audit}]", "delegations: [{name: b, path: web}]"] {
            assert!(parse(&format!("name: pay, {fields}")).unwrap_err().0.contains("without a name"), "{fields}");
        }
        assert!(parse("delegations: [{name: pay, path: 'pay/**'}]").unwrap_err().0.contains("without patterns"));
    }

    #[test]
    fn owners_manage_their_paths_and_nothing_else() {
        let parse = |entries: &str| AccessRules::parse(&format!("{{kind: access, delegations: [{entries}]}}"));
        let default = parse("{name: pay, path: pay, owners: ['group:leads']}, {name: web, path: web}").unwrap();
        let merged = AccessRules::merged(&[&default]);
        let managed =
            ["pay", "pay/a/b", "payroll", "web/a"].map(|it| may(&merged, &["group:leads"], Permission::Manage, it));
        assert_eq!(managed, [true, true, false, false]);
        for (entries, said) in [
            ("{name: a, path: a, owners: [anonymous]}", "delegations[0].owners[0]: expected group:NAME"),
            ("{name: a, path: a, owners: ['user:x']}, {name: a, path: b}", "delegations[1].owners: all entries"),
            ("{name: a, path: a, public: true}", "delegations[0].public: this only says"),
        ] {
            assert!(parse(entries).unwrap_err().0.contains(said), "{entries}");
        }
    }

    fn names(who: &[&str]) -> Vec<String> {
        who.iter().map(|name| (*name).to_owned()).collect()
    }

    fn may(rules: &AccessRules, who: &[&str], needed: Permission, repository: &str) -> bool {
        let repository = repository.parse().expect("a name");
        rules.allowing(&names(who), Permission::Admin, needed, Some(&repository)).is_some()
    }

    #[test]
    fn a_permission_includes_the_ones_before_it_and_audit_stands_alone() {
        use Permission::{Admin, Audit, Manage, Pull, Push};
        for (given, included) in [
            (Pull, &[Pull][..]),
            (Push, &[Pull, Push]),
            (Manage, &[Pull, Push, Manage]),
            (Audit, &[Audit]),
            (Admin, &[Pull, Push, Manage, Audit, Admin]),
        ] {
            for other in [Pull, Push, Manage, Audit, Admin] {
                assert_eq!(given.includes(other), included.contains(&other), "{given} and {other}");
            }
        }
    }

    #[test]
    fn rules_apply_to_their_clients_and_repositories() {
        let rules = rules(
            "- {who: [anonymous], may: pull, repositories: ['public/**']}
- {who: ['group:payments', 'robot:ci'], may: push, repositories: ['payments/*']}
- {who: ['user:alice'], may: admin}
- {who: ['user:eve'], may: audit}",
        );
        assert!(may(&rules, &[ANONYMOUS], Permission::Pull, "public/a/b"));
        assert!(!may(&rules, &[ANONYMOUS], Permission::Push, "public/a"));
        assert!(may(&rules, &["user:bob", "group:payments"], Permission::Pull, "payments/app"));
        assert!(!may(&rules, &["user:bob", "group:payments"], Permission::Manage, "payments/app"));
        assert!(!may(&rules, &["robot:ci"], Permission::Push, "payments/app/x"));
        assert!(may(&rules, &["user:alice"], Permission::Manage, "any"));
        assert!(!may(&rules, &["user:eve"], Permission::Pull, "public/a"));
        assert_eq!(rules.allowing(&names(&["user:eve"]), Permission::Admin, Permission::Audit, None), Some(3));
        assert_eq!(rules.allowing(&names(&["robot:ci"]), Permission::Admin, Permission::Push, None), Some(1));
    }

    #[test]
    fn invalid_rules_are_refused_with_their_position() {
        for (rule, said) in [
            ("{who: [], may: pull, repositories: [a]}", "rules[0].who: name at least one"),
            ("{who: [alice], may: pull, repositories: [a]}", "rules[0].who[0]: expected anonymous, user:NAME"),
            ("{who: ['group:A/b'], may: pull, repositories: [a]}", "rules[0].who[0]: expected anonymous, user:NAME"),
            ("{who: ['user:corp/'], may: pull, repositories: [a]}", "rules[0].who[0]: expected anonymous, user:NAME"),
            ("{who: ['user:a@b.example'], may: pull, repositories: [a]}", "write user:ISSUER/a@b.example"),
            ("{who: ['serviceaccount:a'], may: pull, repositories: [a]}", "rules[0].who[0]: expected"),
            ("{who: [anonymous], may: pull}", "rules[0].repositories: name at least one"),
            ("{who: ['user:a'], may: admin, repositories: ['**']}", "admin applies to the whole registry"),
            ("{who: ['user:a'], may: pull, repositories: ['a**']}", "rules[0].repositories[0]: ** must be"),
            ("{who: ['user:a'], may: delete, repositories: [a]}", "delete"),
            ("{who: ['user:a'], may: pull, repositories: [/a]}", "rules[0].repositories[0]: \"/a\" matches nothing"),
        ] {
            let text = format!("kind: access\nrules:\n- {rule}");
            let refused = AccessRules::read(&text, true).expect_err(rule).to_string();
            assert!(refused.contains(said), "{rule}: {refused}");
        }
    }

    proptest! {
        /// There are no deny rules.
        #[test]
        fn another_rule_never_takes_a_permission_away(
            rules in proptest::collection::vec((0..3usize, 0..5usize, 0..3usize), 2..6),
            needed in 0..3usize,
        ) {
            let written = |&(who, may, repository): &(usize, usize, usize)| {
                let who = ["anonymous", "user:a", "group:g"][who];
                let may = ["pull", "push", "manage", "audit", "admin"][may];
                let repositories = match may {
                    "audit" | "admin" => String::new(),
                    _ => format!(", repositories: ['{}']", ["a", "a/**", "**"][repository]),
                };
                format!("- {{who: ['{who}'], may: {may}{repositories}}}\n")
            };
            let needed = [Permission::Pull, Permission::Push, Permission::Manage][needed];
            let allowed = |rules: &[(usize, usize, usize)]| {
                let rules = super::tests::rules(&rules.iter().map(written).collect::<String>());
                may(&rules, &["user:a", "group:g"], needed, "a/b")
            };
            let fewer = allowed(&rules[..rules.len() - 1]);
            let all = allowed(&rules);
            prop_assert!(!fewer || all);
        }
    }
}
