//! Named documents of access and retention rules. The default document gives each a path, outside which it has no effect.

use flotilla_raft::{DocumentKind, DocumentName};
use serde::Deserialize;

use super::InvalidDocument;
use super::account::check_name;
use super::references::References;
#[cfg(test)]
use super::stand_ins;
use super::teams::{Paths, Team, Teams};
use crate::values::name;
use crate::values::syntax::{present, present_or_empty};

/// The name of the document that has none.
pub(super) const DEFAULT: &str = "default";

/// The maximum number of delegations in a document.
const DELEGATIONS_MAX: usize = 1000;

/// Lets a named document have rules for a path.
#[derive(Debug, Clone, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct Delegation {
    /// The name of the document. List it several times to give it several paths.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    name: String,
    /// The repository with this name, and all below it.
    path: String,
    /// Only in the access document: the clients that look after this team. They may manage the path, and change the
    /// access document, the retention document and the robots of the team. With this field, the entry also delegates
    /// retention.
    #[serde(default, deserialize_with = "present_or_empty")]
    #[cfg_attr(test, schema(value_type = Option<Vec<stand_ins::Subject>>))]
    pub(super) owners: Option<Vec<String>>,
    /// Only with `owners`: whether they may let anonymous clients pull.
    #[serde(default, deserialize_with = "present")]
    public: Option<bool>,
}

/// The place of a document among those of its kind.
#[derive(Debug, Clone, Default)]
pub(super) struct Part {
    /// `None` for the default document.
    pub(super) name: Option<String>,
    /// What the default document delegates.
    pub(super) teams: Teams,
}

impl Part {
    pub(super) fn new(name: Option<String>, delegations: Option<Vec<Delegation>>) -> Result<Self, InvalidDocument> {
        let name = name.filter(|name| name != DEFAULT);
        let delegations = delegations.unwrap_or_default();
        if name.is_some() && !delegations.is_empty() {
            return Err(InvalidDocument("delegations: only the document without a name can have them".into()));
        }
        if delegations.len() > DELEGATIONS_MAX {
            return Err(InvalidDocument(format!("delegations: at most {DELEGATIONS_MAX} are allowed")));
        }
        let mut teams = Teams::default();
        for (number, delegation) in delegations.into_iter().enumerate() {
            let refused = |reason: &str| InvalidDocument(format!("delegations[{number}].{reason}"));
            if !teams.add(delegation.checked().map_err(|reason| refused(&reason))?) {
                return Err(refused("owners: all entries with this name need the same `owners` and `public`"));
            }
        }
        Ok(Self { name, teams })
    }

    /// Whether this default document lets a named one have a pattern for repositories.
    pub(super) fn allows(&self, named: &Self, pattern: &str) -> bool {
        let team = named.name.as_deref().and_then(|name| self.teams.get(name));
        team.is_some_and(|team| team.paths.covers(pattern))
    }

    /// The full name of the document. Adds what it defines and uses to its references.
    pub(super) fn describe(&self, kind: DocumentKind, references: &mut References) -> String {
        let name = format!("{kind}/{}", self.name.as_deref().unwrap_or(DEFAULT));
        for team in self.teams.iter() {
            let paths = |kind| Vec::from_iter(team.paths.iter().map(|path| format!("{kind}/{}:{path}", team.name)));
            references.define("path", &paths(kind));
            if team.must_stay_private() {
                references.define("private", [&format!("{kind}/{}", team.name)]);
            }
            if let Some(owners) = &team.owners {
                references.define("path", &paths(DocumentKind::Retention));
                let place = format!("owners of {}", team.name);
                references.clients.extend(owners.iter().map(|owner| (place.clone(), owner.clone())));
            }
        }
        references.delegated = self.name.is_some().then(|| name.clone());
        name
    }
}

impl Delegation {
    fn checked(self) -> Result<Team, String> {
        let Self { name, path, owners, public } = self;
        if name == DEFAULT {
            return Err("name: expected the name of another document".to_owned());
        }
        check_name(&name).map_err(|reason| format!("name: {reason}"))?;
        check_path(&path)?;
        if public.is_some() && owners.is_none() {
            return Err("public: this only says what owners may do; add `owners`, or remove it".to_owned());
        }
        Ok(Team {
            name,
            paths: Paths::from_iter([path.as_str()]),
            owners: owners.map(|owners| owners.into_iter().collect()),
            may_publish: public.unwrap_or(false),
        })
    }
}

/// Checks the field `path` of a delegation or a quota.
pub(super) fn check_path(path: &str) -> Result<(), String> {
    let expected = "path: expected a path without patterns, such as team/web";
    match name::repository(path) {
        Ok(parsed) if parsed.as_str() == path => Ok(()),
        Ok(parsed) => Err(format!("{expected}: write {parsed}")),
        Err(_) if path.contains('*') => Err(expected.to_owned()),
        Err(_) if path.trim_matches('/') != path => Err(format!("{expected}: remove the / at its beginning or end")),
        Err(reason) => Err(format!("{expected}: {reason}")),
    }
}

/// Whether a document has retention rules.
pub(crate) fn is_retention(name: &DocumentName) -> bool {
    name.kind() == DocumentKind::Retention
}

/// Whether a document is `access/default`, which has the teams.
pub(crate) fn has_teams(name: &DocumentName) -> bool {
    name.kind() == DocumentKind::Access && name.is_default()
}

/// The delegations of retention: those of the `retention` document, and those of the `access` document that have owners.
/// If both have a name with different paths, only the first counts, so nobody owns that retention document.
pub(super) fn of_retention(retention: &Teams, access: &Teams) -> Teams {
    let mut teams = Teams::default();
    for team in access.iter().filter(|team| team.owners.is_some() && !is_contradicted(team, retention)) {
        teams.add(team.clone());
    }
    for team in retention.iter() {
        // This adds nothing to a team with owners.
        teams.add(team.clone());
    }
    teams
}

/// Whether the delegations of the retention document give the name of a team with owners other paths.
pub(super) fn is_contradicted(team: &Team, retention: &Teams) -> bool {
    team.owners.is_some() && retention.get(&team.name).is_some_and(|other| other.paths != team.paths)
}
