//! What a change of documents means for who has access: the rights that change, and what stays behind when an account
//! or an owner comes or goes. Everything here does blocking I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_raft::{Actor, DocumentKind, DocumentName, DocumentVersion, Registry};
use flotilla_storage::StorageError;

use super::Document;
use super::access::{AccessRules, example_rule, subjects};
use super::account::{Robot, team_in};
use super::content::DocumentContent;
use super::in_force::InForce;
use super::references::WARNINGS_MAX;
use super::rights::{self, RightChange};
use super::source::{source_in, text_in_force, without_source};
use super::teams::{Team, Teams};
use crate::values::text::first_of;
use crate::values::timestamp::to_second;

/// The most rights or robots that one warning names.
const NAMED_MAX: usize = 10;

/// What the change of one document means.
#[derive(Default)]
pub(crate) struct AccessConsequences {
    pub(crate) rights: Vec<RightChange>,
    pub(crate) warnings: Vec<String>,
    pub(crate) notes: Vec<String>,
}

/// Who makes a change.
pub(crate) struct ChangeAuthor<'a> {
    pub(crate) name: &'a str,
    /// The teams of an owner, who must not learn about others.
    pub(crate) owned: Option<&'a Teams>,
    /// Whether the new texts were made from those in force, so that they replace nothing by accident.
    pub(crate) has_read: bool,
    /// Whether the change may only create documents.
    pub(crate) only_creates: bool,
}

/// The rules and teams around a change.
pub(crate) struct AccessReview<'a> {
    registry: &'a Registry,
    in_force: &'a InForce,
    author: ChangeAuthor<'a>,
    teams: Teams,
    /// The access documents that the change replaces, by their names. A deleted one has no rules.
    new_rules: BTreeMap<String, Arc<AccessRules>>,
}

impl<'a> AccessReview<'a> {
    /// Prepares the review of a change.
    pub(crate) fn of(
        registry: &'a Registry,
        in_force: &'a InForce,
        author: ChangeAuthor<'a>,
        put: &[Document],
        deleted: &[DocumentName],
    ) -> Result<Self, StorageError> {
        let mut new_rules = BTreeMap::new();
        for Document { name, content, .. } in put {
            if let DocumentContent::Access(rules) = content {
                new_rules.insert(name.name().to_owned(), rules.clone());
            }
        }
        for name in deleted.iter().filter(|name| name.kind() == DocumentKind::Access) {
            new_rules.insert(name.name().to_owned(), Arc::default());
        }
        let teams = match author.owned {
            Some(owned) => owned.clone(),
            None => in_force.access(registry)?.teams().clone(),
        };
        Ok(Self { registry, in_force, author, teams, new_rules })
    }

    /// What it means if a document is replaced by `put`, or is deleted.
    pub(crate) fn consequences(
        &self,
        name: &DocumentName,
        put: Option<&Document>,
    ) -> Result<AccessConsequences, StorageError> {
        let text = text_in_force(self.registry, name)?;
        let before = DocumentContent::granting(name, text.as_deref());
        let after = put.map_or(&DocumentContent::Other, |document| &document.content);
        let mut found = AccessConsequences { rights: rights::compare(&before, after), ..AccessConsequences::default() };
        if let Some(paths) = self.author.owned.map(Teams::paths) {
            found.rights.retain(|right| right.gained || right.is_within(&paths));
        }
        if !self.author.has_read
            && let Some(put) = put
        {
            found.warnings.extend(self.replaced_work(name, text.as_deref(), &put.text, &found.rights)?);
        }
        match name.kind() {
            DocumentKind::User | DocumentKind::Robot => {
                self.review_account(
                    name,
                    text.is_some().then_some(&before),
                    put.is_some().then_some(after),
                    &mut found,
                )?;
            }
            DocumentKind::Access if name.is_default() => self.review_owners(&mut found.warnings)?,
            _ => {}
        }
        if let DocumentContent::Robot(robot) = after
            && self.author.only_creates
        {
            found.notes.extend(self.missing_rule(robot)?);
        }
        for list in [&mut found.warnings, &mut found.notes] {
            if list.len() > WARNINGS_MAX {
                let more = list.split_off(WARNINGS_MAX).len();
                list.push(format!("this concerns {more} more teams or documents: see `flotilla get access`"));
            }
        }
        Ok(found)
    }

    /// Says how the new robot of a team gets rights, unless a rule names it.
    fn missing_rule(&self, robot: &Robot) -> Result<Option<String>, StorageError> {
        let Some(team) = robot.team.as_ref().and_then(|team| self.teams.get(team)) else { return Ok(None) };
        let subject = Actor::Robot(&robot.name).to_string();
        let in_force = self.in_force.access(self.registry)?;
        if self.new_rules.values().chain([&in_force]).any(|rules| rules.subjects().contains(subject.as_str())) {
            return Ok(None);
        }
        Ok(Some(format!(
            "it has no rights until a rule names it. With `flotilla edit access/{}`, add one like {}",
            team.name,
            example_rule(&subject, team.paths.iter().next().unwrap_or(&team.name))
        )))
    }

    /// The warnings about a text that takes back what others have changed by hand in a document of a team with owners.
    fn replaced_work(
        &self,
        name: &DocumentName,
        before: Option<&str>,
        after: &str,
        rights: &[RightChange],
    ) -> Result<Vec<String>, StorageError> {
        let mut warnings = Vec::new();
        let team = match name.kind() {
            DocumentKind::Access | DocumentKind::Retention => Some(name.name().to_owned()),
            DocumentKind::Robot => before.and_then(team_in),
            _ => None,
        };
        if team.and_then(|team| self.teams.get(&team)).is_none_or(|team| team.owners.is_none()) {
            return Ok(warnings);
        }
        let mut next = self.registry.document_version(name, None)?;
        if let Some((revision, current)) = &next
            && let Some(by) = self.other_author(name, current)
            && before.map(without_source) != Some(without_source(after))
        {
            warnings.push(format!("this replaces the change that {by} (revision {revision})"));
        }
        let mut gained = BTreeSet::from_iter(rights.iter().filter(|right| right.gained));
        while !gained.is_empty()
            && let Some((revision, version)) = next
        {
            next = self.registry.document_version(name, Some(revision))?;
            let Some(by) = self.other_author(name, &version) else { continue };
            let earlier = next.as_ref().and_then(|(_, earlier)| earlier.text.as_deref());
            let mut returning = rights::between(name, version.text.as_deref(), earlier);
            returning.retain(|right| gained.remove(right));
            if !returning.is_empty() {
                let returning = first_of(&returning, NAMED_MAX);
                warnings.push(format!("this gives back access, against a change that {by}: {returning}"));
            }
        }
        Ok(warnings)
    }

    /// As in `user:ann made at TIME`, if somebody else who may be an owner has written a version.
    fn other_author(&self, name: &DocumentName, version: &DocumentVersion) -> Option<String> {
        let actor = flotilla_raft::actor::original(&version.actor);
        let may_own = matches!(Actor::parse(actor), Actor::User(_) | Actor::Robot(_) | Actor::ServiceAccount(_));
        let is_declared = version.text.as_deref().is_some_and(|text| source_in(name, text).is_some());
        if !may_own || is_declared || actor == self.author.name {
            return None;
        }
        Some(format!("{actor} made at {}", to_second(version.time_ms / 1000)))
    }

    fn review_account(
        &self,
        name: &DocumentName,
        before: Option<&DocumentContent>,
        after: Option<&DocumentContent>,
        found: &mut AccessConsequences,
    ) -> Result<(), StorageError> {
        let account = format!("{}:{}", name.kind(), name.name());
        let owned_before = self.owned_by(&account, before);
        let owned_after = self.owned_by(&account, after);
        for team in owned_before.iter().filter(|team| owned_after.get(&team.name).is_none()) {
            found.warnings.extend(self.known_tokens(&account, team)?);
            let team = self.new_rules.get("default").map_or(&self.teams, |rules| rules.teams()).get(&team.name);
            if let Some(team) = team.filter(|team| team.owners.iter().flatten().eq([&account])) {
                found
                    .warnings
                    .push(format!("the team {} has no other owner: name one with `flotilla edit access`", team.name));
            }
        }
        match (before, after) {
            (Some(_), None) => {
                for (document, rights) in self.mentions(&account)? {
                    found.warnings.push(format!(
                        "the document {document} still names {account} ({rights}): remove it there, or a later account with this name gets that"
                    ));
                }
            }
            (None, Some(_)) => {
                // It is usual to write the rules first. They are only suspect if they were meant for somebody else.
                let is_reused = self.registry.document_version(name, None)?.is_some();
                let remarks = if is_reused { &mut found.warnings } else { &mut found.notes };
                for (document, rights) in self.mentions(&account)? {
                    remarks.push(format!("the document {document} already names {account} ({rights})"));
                }
                for team in owned_after.iter() {
                    let robots = self.robots_of(team)?.map(|robots| format!(", with the robots {robots}"));
                    remarks.push(format!("{account} owns the team {}{}", team.name, robots.unwrap_or_default()));
                }
            }
            (Some(DocumentContent::Robot(before)), Some(DocumentContent::Robot(after)))
                if gets_permanent_token(before, after) =>
            {
                found.warnings.push("the new token never expires, unlike the one before it".to_owned());
            }
            _ => {}
        }
        Ok(())
    }

    fn review_owners(&self, warnings: &mut Vec<String>) -> Result<(), StorageError> {
        for after in self.new_rules.get("default").into_iter().flat_map(|rules| rules.teams().iter()) {
            let Some(before) = self.teams.get(&after.name) else { continue };
            for owner in before.owners.iter().flatten() {
                if !after.owners.as_ref().is_some_and(|owners| owners.contains(owner)) {
                    warnings.extend(self.known_tokens(owner, before)?);
                }
            }
        }
        Ok(())
    }

    /// The teams that an account owns in one of its versions.
    fn owned_by(&self, account: &str, version: Option<&DocumentContent>) -> Teams {
        let groups = match version {
            Some(DocumentContent::User(user)) => &user.groups,
            Some(DocumentContent::Robot(robot)) if robot.team.is_none() => &robot.groups,
            _ => return Teams::default(),
        };
        self.teams.owned_by(&subjects(account, groups))
    }

    fn known_tokens(&self, owner: &str, team: &Team) -> Result<Option<String>, StorageError> {
        let Some(robots) = self.robots_of(team)? else { return Ok(None) };
        Ok(Some(format!(
            "{owner} has owned the team {}, and may know the tokens of its robots: {robots}. `flotilla robot token NAME \
             --revoke` replaces them",
            team.name
        )))
    }

    fn robots_of(&self, team: &Team) -> Result<Option<String>, StorageError> {
        let mut names = Vec::new();
        for robot in self.in_force.robots(self.registry)? {
            if robot.content.team.as_ref() == Some(&team.name) {
                names.push(robot.content.name.clone());
            }
        }
        Ok(if names.is_empty() { None } else { Some(first_of(&names, NAMED_MAX)) })
    }

    /// The documents that name an account before and after the change, each with what it grants.
    fn mentions(&self, account: &str) -> Result<Vec<(String, String)>, StorageError> {
        let account = [account.to_owned()];
        let mut mentions = Vec::new();
        for before in self.in_force.access_documents(self.registry)? {
            let name = before.1.name.as_deref().unwrap_or("default");
            let after = self.new_rules.get(name).unwrap_or(&before);
            let own_paths = match self.author.owned.map(|owned| owned.get(name)) {
                Some(None) => continue,
                team => team.flatten().map(|team| &team.paths),
            };
            let mut rights = Vec::new();
            for team in before.teams().owned_by(&account).iter() {
                if after.teams().owned_by(&account).get(&team.name).is_some() {
                    rights.push(format!("owner of {}", team.name));
                }
            }
            for (permission, pattern) in before.granted(&account).intersection(&after.granted(&account)) {
                match pattern {
                    Some(pattern) if own_paths.is_some_and(|paths| !paths.covers(pattern)) => {}
                    Some(pattern) => rights.push(format!("{permission} on {pattern}")),
                    None => rights.push(permission.to_string()),
                }
            }
            if !rights.is_empty() {
                mentions.push((format!("access/{name}"), first_of(&rights, NAMED_MAX)));
            }
        }
        Ok(mentions)
    }
}

/// Whether a robot whose newest token expires gets one that does not.
fn gets_permanent_token(before: &Robot, after: &Robot) -> bool {
    before.tokens.last().is_some_and(|token| token.expires.is_some())
        && after.tokens.iter().any(|token| token.expires.is_none() && !before.tokens.contains(token))
}
