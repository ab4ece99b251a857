//! Which documents the owners of teams may read and change (invariant I49, docs/adr/0034). Everything here does blocking I/O.
//!
//! A refusal **never** says anything about what is outside the owner's teams, except that a robot's name is not available.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::actor::ANONYMOUS;
use flotilla_raft::{Actor, DocumentKind, DocumentName, Registry};
use flotilla_storage::StorageError;

use super::access::{AccessRules, Permission};
use super::account::team_in;
use super::content::DocumentContent;
use super::in_force::InForce;
use super::retention::RetentionRules;
use super::source::{SOURCE_COMMENT, source_in, text_in_force};
use super::teams::{Team, Teams};
use super::{Document, InvalidDocument};

/// The most robots of a team, beyond which its owners cannot create any. The deleted ones give way to new ones.
const TEAM_ROBOTS_MAX: usize = 20;

/// The maximum size of a document that an owner applies, in bytes.
const OWNED_TEXT_MAX: usize = 16 << 10;

/// The most patterns for repositories in such a document. Every request may be compared with those of all teams.
const OWNED_PATTERNS_MAX: usize = 100;

/// Why an owner cannot make a change.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OwnershipError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("{0}")]
    Refused(String),
}

impl From<InvalidDocument> for OwnershipError {
    fn from(invalid: InvalidDocument) -> Self {
        Self::Refused(invalid.0)
    }
}

/// The documents as the owner of some teams has a say in them.
pub(crate) struct Ownership<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) in_force: &'a InForce,
    /// The teams that the client owns.
    pub(crate) teams: &'a Teams,
}

impl Ownership<'_> {
    /// Whether a document is the owner's, or was when it was deleted. An access or retention document need not exist.
    pub(crate) fn has(&self, name: &DocumentName) -> Result<bool, StorageError> {
        Ok(self.team_of(name)?.is_some())
    }

    /// Whether a version of one of the owner's documents is theirs, too. A robot may have been global before, and a
    /// former team may have had the same name with other paths.
    pub(crate) fn has_version(&self, name: &DocumentName, text: &str) -> bool {
        if name.kind() == DocumentKind::Robot {
            return team_in(text).is_some_and(|team| self.teams.get(&team).is_some());
        }
        let is_current = text_in_force(self.registry, name).is_ok_and(|current| current.as_deref() == Some(text));
        let paths = self.teams.paths();
        let is_within = |document: Document| document.references.repositories.iter().all(|(_, it)| paths.covers(it));
        is_current || Document::parse(1, text).is_ok_and(is_within)
    }

    /// Checks that the owner may apply some documents and delete others. Returns the deleted robots whose history has to
    /// be forgotten.
    pub(crate) fn check(
        &self,
        put: &[Document],
        deleted: &[DocumentName],
    ) -> Result<Vec<DocumentName>, OwnershipError> {
        let mut created = BTreeMap::<&str, Vec<&DocumentName>>::new();
        for document in put {
            let name = &document.name;
            let team = match name.kind() {
                DocumentKind::Robot => self.check_robot(document)?,
                _ => self.own_team(name)?,
            };
            let current = text_in_force(self.registry, name)?;
            if current.as_ref() == Some(&document.text) {
                continue;
            }
            check_source(name, current.as_deref())?;
            check_text(document, current.as_deref())?;
            check_patterns(document, team, current.as_deref())?;
            match name.kind() {
                DocumentKind::Access => check_anonymous(document, team, current.as_deref())?,
                DocumentKind::Retention => check_history(name, Some(&document.text), current.as_deref())?,
                _ if current.as_deref().and_then(team_in).as_ref() != Some(&team.name) => {
                    self.check_name_is_free(name, team)?;
                    created.entry(&team.name).or_default().push(name);
                }
                _ => {}
            }
        }
        for name in deleted {
            self.own_team(name)?;
            let current = text_in_force(self.registry, name)?;
            check_source(name, current.as_deref())?;
            if name.kind() == DocumentKind::Retention {
                check_history(name, None, current.as_deref())?;
            }
        }

        let mut forgotten = Vec::new();
        for (team, robots) in created {
            forgotten.extend(self.make_room(team, &robots)?);
        }
        Ok(forgotten)
    }

    /// Warnings about the robots in an access document that are not the owner's. Anybody may have taken such a name.
    pub(crate) fn warnings(&self, document: &Document) -> Result<Vec<String>, StorageError> {
        let mut warnings = Vec::new();
        for (place, client) in &document.references.clients {
            let Actor::Robot(name) = Actor::parse(client) else { continue };
            let Ok(robot) = DocumentName::new(DocumentKind::Robot, name) else { continue };
            if text_in_force(self.registry, &robot)?.is_some() && !self.has(&robot)? {
                warnings.push(format!("{place}: {client} does not belong to your team, so others have its token"));
            }
        }
        Ok(warnings)
    }

    fn team_of(&self, name: &DocumentName) -> Result<Option<&Team>, StorageError> {
        let team = match name.kind() {
            DocumentKind::Access => Some(name.name().to_owned()),
            DocumentKind::Retention if self.teams.get(name.name()).is_some() => {
                let delegated = self.in_force.retention_teams(self.registry)?;
                delegated.get(name.name()).filter(|team| team.owners.is_some()).map(|team| team.name.clone())
            }
            DocumentKind::Robot => last_text(self.registry, name)?.as_deref().and_then(team_in),
            _ => None,
        };
        Ok(team.and_then(|team| self.teams.get(&team)))
    }

    fn own_team(&self, name: &DocumentName) -> Result<&Team, OwnershipError> {
        self.team_of(name)?.ok_or_else(|| OwnershipError::Refused(self.not_theirs(name)))
    }

    /// Says that a document is not the owner's, and which ones are.
    pub(crate) fn not_theirs(&self, name: &DocumentName) -> String {
        let example = self.teams.iter().next().map_or("TEAM", |team| &team.name);
        match name.kind() {
            DocumentKind::Retention if self.teams.get(name.name()).is_some() => format!(
                "{name} is not yours, because the default retention document gives it other paths: ask an administrator"
            ),
            DocumentKind::Access | DocumentKind::Retention if name.is_default() => {
                format!("{name} is for administrators; the document of your team has `name: {example}`")
            }
            DocumentKind::Robot => format!("your teams have no {name}: `flotilla robot list` shows their robots"),
            _ => format!(
                "{name} is for administrators; as an owner, you have access/{example}, retention/{example} and the robots \
                 of your team"
            ),
        }
    }

    /// The team of a robot's new text, if the owner may write that.
    fn check_robot(&self, document: &Document) -> Result<&Team, OwnershipError> {
        let name = &document.name;
        let Some(team) = document.content.team().and_then(|team| self.teams.get(team)) else {
            let teams = Vec::from_iter(self.teams.iter().map(|team| team.name.as_str())).join(" or ");
            return refused(format!(
                "{name}: team: as an owner, you can only have robots of the team {teams}; use --team"
            ));
        };
        if self.has(name)? {
            return Ok(team);
        }
        // Rules in earlier versions of documents, in Git or in a backup may still name a robot that was deleted.
        let was_used = self.registry.document_version(name, None)?.is_some()
            || !self.registry.revocation_record(name.as_str())?.fingerprints.is_empty();
        if was_used { refused(unavailable(name, team)) } else { Ok(team) }
    }

    /// Refuses a robot that would get rights outside its team's paths, because somebody has named it already.
    fn check_name_is_free(&self, name: &DocumentName, team: &Team) -> Result<(), OwnershipError> {
        let subject = Actor::Robot(name.name()).to_string();
        for rules in self.in_force.access_documents(self.registry)? {
            let is_own = rules.1.name.as_ref() == Some(&team.name);
            if !is_own && rules.names_outside(&subject, &team.paths) {
                return refused(unavailable(name, team));
            }
        }
        Ok(())
    }

    /// The deleted robots of a team that have to give way to the `created` ones, oldest deletion first.
    fn make_room(&self, team: &str, created: &[&DocumentName]) -> Result<Vec<DocumentName>, OwnershipError> {
        let robots = self.in_force.robots(self.registry)?;
        let in_team = robots.iter().filter(|robot| robot.content.team.as_deref() == Some(team)).count();
        let Some(room) = TEAM_ROBOTS_MAX.checked_sub(in_team + created.len()) else {
            return refused(format!(
                "the team {team} can have {TEAM_ROBOTS_MAX} robots: delete one, or ask an administrator to create more"
            ));
        };

        let existing = BTreeSet::from_iter(robots.iter().map(|robot| robot.content.name.as_str()));
        let mut deleted = Vec::new();
        for name in self.registry.document_names_of(DocumentKind::Robot)? {
            if !existing.contains(name.name())
                && !created.contains(&&name)
                && last_text(self.registry, &name)?.as_deref().and_then(team_in).as_deref() == Some(team)
                && let Some((revision, _)) = self.registry.document_version(&name, None)?
            {
                deleted.push((revision, name));
            }
        }
        deleted.sort();
        deleted.truncate(deleted.len().saturating_sub(room));
        Ok(deleted.into_iter().map(|(_, name)| name).collect())
    }
}

fn refused<T>(reason: String) -> Result<T, OwnershipError> {
    Err(OwnershipError::Refused(reason))
}

/// The same words whether the name is in use, was in use or is in a rule.
fn unavailable(name: &DocumentName, team: &Team) -> String {
    format!(
        "the name {} is not available, because it is or was in use, or a rule of others names it: choose another, such as {}.{}-2",
        name.name(),
        team.name,
        name.name().strip_prefix(&format!("{}.", team.name)).unwrap_or(name.name()),
    )
}

/// The text of a document, or the last one that it had before its deletion.
fn last_text(registry: &Registry, name: &DocumentName) -> Result<Option<String>, StorageError> {
    let mut before = None;
    while let Some((revision, version)) = registry.document_version(name, before)? {
        if version.text.is_some() {
            return Ok(version.text);
        }
        before = Some(revision);
    }
    Ok(None)
}

fn check_source(name: &DocumentName, current: Option<&str>) -> Result<(), OwnershipError> {
    match current.and_then(|text| source_in(name, text)) {
        Some(source) => refused(format!("{name} comes from the source {source}: change it there")),
        None => Ok(()),
    }
}

fn check_text(document: &Document, current: Option<&str>) -> Result<(), OwnershipError> {
    let Document { name, text, references, .. } = document;
    if text.contains(SOURCE_COMMENT) {
        return refused(format!(
            "{name}: only administrators can name a source; remove the lines with “{}”",
            SOURCE_COMMENT.trim()
        ));
    }
    // An owner must be able to take rights out of a larger document that an administrator has applied.
    let text_max = OWNED_TEXT_MAX.max(current.map_or(0, str::len));
    let current = current.and_then(|text| Document::parse(1, text).ok());
    let patterns_max = OWNED_PATTERNS_MAX.max(current.map_or(0, |current| current.references.repositories.len()));
    if text.len() > text_max || references.repositories.len() > patterns_max {
        return refused(format!(
            "{name}: an owner's document can have {OWNED_TEXT_MAX} bytes and {OWNED_PATTERNS_MAX} patterns; shorten it, or \
             ask an administrator to apply it"
        ));
    }
    Ok(())
}

/// Refuses patterns outside the team's paths. They have no effect now, but they would once the delegation changes. Rights
/// that are in the document already may stay, so that an owner can still remove members after a path was taken away.
fn check_patterns(document: &Document, team: &Team, current: Option<&str>) -> Result<(), OwnershipError> {
    let Document { name, content, references, .. } = document;
    let access = match (content, current) {
        (DocumentContent::Access(new), Some(current)) => Some((new, AccessRules::parse(current).unwrap_or_default())),
        _ => None,
    };
    let is_allowed = |pattern: &str| {
        team.paths.covers(pattern)
            || access.as_ref().is_some_and(|(new, current)| {
                let kept = current.granted_for(pattern);
                !kept.is_empty() && new.granted_for(pattern).is_subset(&kept)
            })
    };
    if let Some((place, pattern)) = references.repositories.iter().find(|(_, pattern)| !is_allowed(pattern)) {
        let example = team.paths.iter().next().unwrap_or_default();
        return refused(format!(
            "{name}: {place}: {pattern:?} is not within {}; write a pattern such as \"{example}/**\"",
            team.paths
        ));
    }
    Ok(())
}

/// Refuses new rights for anonymous clients. Those that an administrator has written may stay.
fn check_anonymous(document: &Document, team: &Team, current: Option<&str>) -> Result<(), OwnershipError> {
    let anonymous = [ANONYMOUS.to_owned()];
    let Document { name, content: DocumentContent::Access(new), .. } = document else { return Ok(()) };
    let current = current.and_then(|text| AccessRules::parse(text).ok()).unwrap_or_default();
    let kept = current.granted(&anonymous);
    for (may, pattern) in new.granted(&anonymous) {
        let is_kept = kept.iter().any(|(had, covered)| had.includes(may) && *covered == pattern);
        match may {
            _ if is_kept => {}
            Permission::Pull if team.may_publish => {}
            Permission::Pull => {
                return refused(format!(
                    "{name}: only administrators can make a repository public, unless its delegation has `public: true`; \
                     remove `anonymous`, or ask one"
                ));
            }
            _ => return refused(format!("{name}: only administrators can let anonymous clients {may}")),
        }
    }
    Ok(())
}

/// Refuses to add, change or remove a `history`, which says for how long a deletion can be undone.
fn check_history(name: &DocumentName, text: Option<&str>, current: Option<&str>) -> Result<(), OwnershipError> {
    let histories = |text: Option<&str>| -> Result<BTreeSet<(String, u64)>, InvalidDocument> {
        let rules = text.map(RetentionRules::parse).transpose()?.unwrap_or_default().space.retained;
        Ok(rules.into_iter().filter_map(|rule| Some((rule.repositories, rule.history_ms?))).collect())
    };
    if histories(text)? == histories(current)? {
        return Ok(());
    }
    refused(format!("{name}: only administrators can add, change or remove `history`: leave it as it is, or ask one"))
}
