//! What an administrator's change of documents does to teams. Everything here does blocking I/O.

use std::collections::BTreeMap;

use flotilla_raft::actor::ANONYMOUS;
use flotilla_raft::rules::Quota;
use flotilla_raft::{Actor, DocumentKind, DocumentName, Registry};
use flotilla_storage::StorageError;

use super::Document;
use super::access::AccessRules;
use super::account::{Robot, team_in};
use super::content::DocumentContent;
use super::delegation::{self, has_teams};
use super::in_force::{DocumentError, InForce};
use super::references::WARNINGS_MAX;
use super::source::{SyncWarning, text_in_force};
use super::teams::{Team, Teams};

/// The teams before and after a change.
pub(crate) struct TeamReview<'a> {
    registry: &'a Registry,
    before: Teams,
    after: Teams,
    /// The delegations of the default retention document, before and after.
    retention_before: Teams,
    retention_after: Teams,
    /// The quotas afterwards, if the change concerns them or the teams.
    quotas: Vec<Quota>,
    /// The team of each robot that the change leaves alone.
    robots: BTreeMap<String, String>,
    /// The documents that the change applies or deletes.
    touched: Vec<DocumentName>,
}

impl<'a> TeamReview<'a> {
    /// Compares the teams in force with those after a change.
    pub(crate) fn of(
        registry: &'a Registry,
        in_force: &InForce,
        put: &[Document],
        deleted: &[DocumentName],
    ) -> Result<Self, StorageError> {
        let touched = Vec::from_iter(put.iter().map(|document| &document.name).chain(deleted).cloned());
        let mut robots = BTreeMap::new();
        for robot in in_force.robots(registry)? {
            if let Some(team) = &robot.content.team {
                robots.insert(robot.content.name.clone(), team.clone());
            }
        }
        for name in touched.iter().filter(|name| name.kind() == DocumentKind::Robot) {
            robots.remove(name.name());
        }
        let mut quotas = Vec::new();
        if touched.iter().any(|name| has_teams(name) || has_quotas(name)) {
            match in_force.retention_with(registry, put, deleted) {
                Ok(rules) => quotas = rules.space.quotas,
                Err(DocumentError::Storage(error)) => return Err(error),
                // Access must be revocable in any case.
                Err(DocumentError::Unreadable(_)) => {}
            }
        }
        Ok(Self {
            registry,
            before: in_force.access(registry)?.teams().clone(),
            after: in_force.teams_with(registry, put, deleted)?.unwrap_or_default(),
            retention_before: in_force.retention_delegations(registry, &[], &[])?,
            retention_after: in_force.retention_delegations(registry, put, deleted)?,
            quotas,
            robots,
            touched,
        })
    }

    /// Why the change must be refused: it would give a team with owners other paths for retention than for access.
    pub(crate) fn contradiction(&self) -> Option<String> {
        let was_contradicted = |name: &str| {
            self.before.get(name).is_some_and(|team| delegation::is_contradicted(team, &self.retention_before))
        };
        let mut teams = self.after.iter();
        let Team { name, paths, .. } = teams
            .find(|team| delegation::is_contradicted(team, &self.retention_after) && !was_contradicted(&team.name))?;
        Some(format!(
            "delegations: {name} has owners, so the access document also delegates its retention for {paths}, but the \
             retention document gives it other paths: remove {name} from the delegations there, or rename one of the two"
        ))
    }

    /// Why the change must be refused: a team loses the field `owners`, or returns without it, so the rules for
    /// `anonymous` that they may have written would count without `public: true`.
    pub(crate) fn unintended_publication(&self) -> Result<Option<String>, StorageError> {
        for Team { name, .. } in self.after.iter().filter(|team| team.owners.is_none()) {
            if self.before.get(name).is_some_and(|former| former.owners.is_none()) {
                continue;
            }
            let rules = self.kept(DocumentKind::Access, name)?.and_then(|text| AccessRules::parse(&text).ok());
            if rules.is_some_and(|rules| !rules.granted(&[ANONYMOUS.to_owned()]).is_empty()) && self.had_owners(name)? {
                return Ok(Some(format!(
                    "delegations: without `owners`, the rules for anonymous in access/{name} would make its repositories \
                     public: write `owners: []` instead, or remove those rules first"
                )));
            }
        }
        Ok(None)
    }

    /// Whether the last stored delegation with this name has the field `owners`, even if it has been removed since.
    fn had_owners(&self, team: &str) -> Result<bool, StorageError> {
        let name = DocumentName::default_of(DocumentKind::Access);
        let mut before = None;
        while let Some((revision, version)) = self.registry.document_version(&name, before)? {
            let rules = version.text.and_then(|text| AccessRules::parse(&text).ok());
            if let Some(former) = rules.as_ref().and_then(|rules| rules.teams().get(team)) {
                return Ok(former.owners.is_some());
            }
            before = Some(revision);
        }
        Ok(false)
    }

    /// The warnings about a document that is applied, or deleted if it has no `content`.
    pub(crate) fn warnings(
        &self,
        name: &DocumentName,
        content: Option<&DocumentContent>,
    ) -> Result<Vec<String>, StorageError> {
        let mut warnings = Vec::new();
        if has_teams(name) {
            self.warn_of_former_teams(&mut warnings)?;
            self.warn_of_new_teams(&mut warnings);
        }
        if has_quotas(name) || (has_teams(name) && !self.touched.iter().any(has_quotas)) {
            self.warn_of_quotas(&mut warnings);
        }
        match content {
            Some(DocumentContent::Access(rules)) => self.warn_of_robots(name, rules, &mut warnings)?,
            Some(DocumentContent::Robot(robot)) => {
                warnings.extend(self.inherited_tokens(name, robot)?);
                if let Some(team) = &robot.team
                    && self.after.get(team).is_none()
                {
                    warnings.push(format!("it cannot log in until the access document lists {team} in `delegations`"));
                }
            }
            _ => {}
        }
        warnings.truncate(WARNINGS_MAX);
        Ok(warnings)
    }

    /// The warnings about an access document from a backup, whose text nobody has looked at.
    pub(crate) fn restore_warnings(
        &self,
        name: &DocumentName,
        rules: &AccessRules,
    ) -> Result<Vec<String>, StorageError> {
        let mut warnings = Vec::new();
        self.warn_of_robots(name, rules, &mut warnings)?;
        if has_teams(name) {
            warnings.extend(self.contradiction());
        }
        // In a new registry, all teams are new.
        if has_teams(name) && text_in_force(self.registry, name)?.is_some() {
            self.warn_of_other_owners(&mut warnings);
            self.warn_of_former_teams(&mut warnings)?;
            self.warn_of_new_teams(&mut warnings);
        }
        if warnings.len() > WARNINGS_MAX {
            let more = warnings.len() - WARNINGS_MAX;
            warnings.truncate(WARNINGS_MAX);
            warnings
                .push(format!("{more} more warnings about teams: compare the versions in `flotilla history {name}`"));
        }
        Ok(warnings)
    }

    fn warn_of_other_owners(&self, warnings: &mut Vec<String>) {
        let owners = |team: Option<&Team>| match team.and_then(|team| team.owners.as_ref()) {
            Some(owners) if !owners.is_empty() => Vec::from_iter(owners.iter().map(String::as_str)).join(", "),
            _ => "nobody".to_owned(),
        };
        for team in self.after.iter() {
            let former = self.before.get(&team.name);
            let Team { name, paths, .. } = team;
            if owners(former) != owners(Some(team)) {
                warnings.push(format!(
                    "the team {name} is now owned by {}, instead of {}",
                    owners(Some(team)),
                    owners(former)
                ));
            }
            if let Some(former) = former
                && team.owners.is_some()
                && former.paths != *paths
            {
                warnings.push(format!("the owners of {name} now manage {paths}, instead of {}", former.paths));
            }
        }
    }

    fn warn_of_former_teams(&self, warnings: &mut Vec<String>) -> Result<(), StorageError> {
        let retention = delegation::of_retention(&self.retention_after, &self.after);
        for Team { name, owners, .. } in self.before.iter() {
            let now = self.after.get(name);
            if let (None, Some(robots)) = (now, self.robots_of(name)) {
                warnings.push(format!("the delegation {name} is gone, so its robots can no longer log in: {robots}"));
            }
            if owners.is_some() && retention.get(name).is_none() && self.kept(DocumentKind::Retention, name)?.is_some()
            {
                warnings.push(format!(
                    "retention/{name} no longer has any effect, so other rules may delete what it kept. `owners: []` keeps it \
                     active without owners"
                ));
            }
        }
        Ok(())
    }

    fn warn_of_new_teams(&self, warnings: &mut Vec<String>) {
        for Team { name, .. } in self.after.iter().filter(|team| self.before.get(&team.name).is_none()) {
            if let Some(robots) = self.robots_of(name) {
                warnings.push(format!(
                    "the robots of the team {name} can log in from now on: {robots}. Delete them if they are those of a \
                     former team with this name"
                ));
            }
        }
    }

    /// A team's path includes the repository with that very name, but a quota for `PATH/**` does not.
    fn warn_of_quotas(&self, warnings: &mut Vec<String>) {
        for team in self.after.iter().filter(|team| team.owners.is_some()) {
            for path in team.paths.iter() {
                let Ok(repository) = path.parse() else { continue };
                if self.quotas.iter().any(|quota| quota.folder() == Some(path))
                    && !self.quotas.iter().any(|quota| quota.covers(&repository))
                {
                    warnings.push(format!(
                        "the quota for {path}/** does not limit the repository {path} itself, to which the owners of {} can \
                         push: write `path: {path}` instead",
                        team.name
                    ));
                }
            }
        }
    }

    /// Whoever writes the name of a robot may not know that owners have taken it.
    fn warn_of_robots(
        &self,
        name: &DocumentName,
        rules: &AccessRules,
        warnings: &mut Vec<String>,
    ) -> Result<(), StorageError> {
        let former = text_in_force(self.registry, name)?.and_then(|text| AccessRules::parse(&text).ok());
        for subject in rules.subjects() {
            let robot = Actor::parse(subject).robot().and_then(|robot| self.robots.get(robot));
            let Some(team) = robot.and_then(|team| self.after.get(team)) else { continue };
            let is_outside = |rules: &AccessRules| rules.names_outside(subject, &team.paths);
            if is_outside(rules) && !former.as_ref().is_some_and(is_outside) {
                warnings.push(format!(
                    "{subject} belongs to the team {}, whose owners can use its rights. It never gets more than `manage`, and \
                     owns no team",
                    team.name
                ));
            }
        }
        Ok(())
    }

    /// The warning for a robot that leaves a team with a token that its owners know.
    fn inherited_tokens(&self, name: &DocumentName, new: &Robot) -> Result<Option<String>, StorageError> {
        let current = text_in_force(self.registry, name)?.unwrap_or_default();
        let Ok(former) = Robot::parse(&current) else { return Ok(None) };
        let keeps_token = new.secrets().iter().any(|secret| former.secrets().contains(secret));
        Ok(match former.team {
            Some(team) if keeps_token && new.team.as_ref() != Some(&team) => Some(format!(
                "the owners of {team} may still know its token: `flotilla robot token {} --revoke` replaces it",
                new.name
            )),
            _ => None,
        })
    }

    /// The robots of a team, separated by commas; `None` if it has none.
    fn robots_of(&self, team: &str) -> Option<String> {
        let robots = self.robots.iter().filter(|(_, its_team)| *its_team == team).map(|(robot, _)| robot.as_str());
        Some(Vec::from_iter(robots).join(", ")).filter(|robots| !robots.is_empty())
    }

    /// The text of a team's document, if it exists and the change leaves it alone.
    fn kept(&self, kind: DocumentKind, team: &str) -> Result<Option<String>, StorageError> {
        match DocumentName::new(kind, team) {
            Ok(name) if !self.touched.contains(&name) => text_in_force(self.registry, &name),
            _ => Ok(None),
        }
    }
}

fn has_quotas(name: &DocumentName) -> bool {
    name.kind() == DocumentKind::Retention && name.is_default()
}

/// Takes those robots out of a backup that have another team now, or none. Owners would otherwise get a global robot, or
/// keep a token of one.
pub(crate) fn keep_teams(registry: &Registry, restored: &mut Vec<Document>) -> Result<Vec<SyncWarning>, StorageError> {
    let described =
        |team: Option<String>| team.map_or_else(|| "global".to_owned(), |team| format!("in the team {team}"));
    let mut kept = Vec::new();
    for Document { name, content, .. } in restored.iter().filter(|document| document.name.kind() == DocumentKind::Robot)
    {
        let Some(current) = text_in_force(registry, name)? else { continue };
        let now = team_in(&current);
        let then = content.team().map(str::to_owned);
        if now != then {
            let reason = format!(
                "it stays as it is, because it is {} now, and was {} in the backup. To restore it, change its `team` with \
                 `flotilla edit {name}`, and import again",
                described(now),
                described(then)
            );
            kept.push(SyncWarning { document: name.clone(), reason });
        }
    }
    restored.retain(|document| kept.iter().all(|warning| warning.document != document.name));
    Ok(kept)
}
