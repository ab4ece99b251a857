//! Keeps the owners of teams at the other site away from the robots and rules of this one (invariant I49). Owners choose
//! the names and the hashes of their robots, and their own site can only compare these with what it has itself.
//!
//! Everything here does blocking I/O.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::secrets::{RevocationRecords, SecretIndex as _};
use flotilla_raft::{Actor, DocumentKind, DocumentName};
use flotilla_storage::StorageError;

use super::offer::Offer;
use super::protocol::RevokedByOwners;
use crate::documents::Document;
use crate::documents::access::AccessRules;
use crate::documents::account::team_in;
use crate::documents::content::DocumentContent;
use crate::documents::in_force::InForce;
use crate::documents::teams::{Paths, Teams};

/// How many robots with the same token are looked at.
const HOLDERS_MAX: usize = 10;

/// What this site has that the robots of the other site's teams must not reach.
pub(super) struct OwnAccess {
    here: Offer,
    /// The documents here that came from the other site.
    copies: BTreeSet<DocumentName>,
    /// The access documents that the other site does not have.
    rules: BTreeMap<DocumentName, AccessRules>,
    teams: Teams,
}

impl OwnAccess {
    /// Reads it, once the other site's access documents have been copied. `listed` are the names of all its documents.
    pub(super) fn read(
        here: Offer,
        in_force: &InForce,
        copies: BTreeSet<DocumentName>,
        listed: &BTreeSet<DocumentName>,
    ) -> Result<Self, StorageError> {
        let mut rules = BTreeMap::new();
        for name in here.registry.document_names_of(DocumentKind::Access)? {
            if !listed.contains(&name)
                && let Some(Ok(parsed)) = here.stored_text(&name)?.as_deref().map(AccessRules::parse)
            {
                rules.insert(name, parsed);
            }
        }
        let teams = in_force.access(&here.registry)?.teams().clone();
        Ok(Self { here, copies, rules, teams })
    }

    /// Why a robot of the other site must not be stored here; `None` if it may.
    pub(super) fn objection(&self, document: &Document) -> Result<Option<String>, StorageError> {
        let DocumentContent::Robot(robot) = &document.content else { return Ok(None) };
        let Some(team) = robot.team.as_deref() else { return Ok(None) };
        if is_own_robot(&self.here, &self.copies, &document.name, Some(team))? {
            return Ok(Some(format!("this site has a robot with that name outside the team {team}")));
        }
        for secret in robot.secrets() {
            for holder in self.here.registry.holders(secret.plain, HOLDERS_MAX)? {
                if is_own_robot(&self.here, &self.copies, &holder, Some(team))? {
                    return Ok(Some(format!("it has a token of this site's {holder}")));
                }
            }
        }
        // Whoever names a robot that exists is warned that it belongs to a team.
        if self.here.stored_text(&document.name)?.is_some() {
            return Ok(None);
        }
        let subject = Actor::Robot(&robot.name).to_string();
        let no_paths = Paths::default();
        let paths = self.teams.get(team).map_or(&no_paths, |team| &team.paths);
        for (name, rules) in &self.rules {
            if name.name() != team && rules.names_outside(&subject, paths) {
                return Ok(Some(format!("this site's {name} gives it rights outside the paths of the team {team}")));
            }
        }
        Ok(None)
    }
}

/// The robots of this site for whose sake revoked secrets of the other site were left out.
#[derive(Clone, Default)]
pub(super) struct SparedRobots {
    pub(super) names: BTreeSet<DocumentName>,
    /// The revision here before they were looked at.
    pub(super) read_at: u64,
}

impl SparedRobots {
    /// Whether one of them has been changed or deleted since, or has turned out to be a copy that `follow` makes.
    /// What was left out may count then.
    pub(super) fn have_changed(&self, here: &Offer, follow: &DocumentName) -> Result<bool, StorageError> {
        if self.names.is_empty() {
            return Ok(false);
        }
        for name in &self.names {
            let newest = here.registry.document_version(name, None)?;
            if newest.is_none_or(|(revision, _)| revision > self.read_at) {
                return Ok(true);
            }
        }
        let copied = here.registry.follow_copied(follow)?.unwrap_or_default();
        Ok(copied.iter().any(|(name, _)| self.names.contains(name)))
    }
}

/// Removes from the other site's `records` what owners there may have aimed at the robots of this site. `follow` is the
/// document that copies them. Returns the robots that were spared.
pub(super) fn spare_own_tokens(
    here: &Offer,
    follow: &DocumentName,
    by_owners: &RevokedByOwners,
    records: &mut RevocationRecords,
) -> Result<BTreeSet<DocumentName>, StorageError> {
    let copied = here.registry.follow_copied(follow)?;
    let knows_copies = copied.is_some();
    let copies = BTreeSet::from_iter(copied.into_iter().flatten().map(|(name, _)| name));
    let mut spared = BTreeSet::new();
    for (account, mut record) in std::mem::take(records) {
        let team = by_owners.teams.get(&account).map(String::as_str);
        // Without the list of copies, any robot here may be one whose token an administrator has revoked there.
        let is_doubtful = knows_copies && by_owners.unknown.contains(&account);
        if team.is_none() && !is_doubtful {
            records.insert(account, record);
            continue;
        }
        // These fingerprints would also displace those of the robot here, whose revoked tokens could then come back.
        if let Ok(robot) = account.parse::<DocumentName>()
            && is_own_robot(here, &copies, &robot, team)?
        {
            spared.insert(robot);
            continue;
        }
        for fingerprint in std::mem::take(&mut record.fingerprints) {
            let mut is_own = false;
            for holder in here.registry.holders(fingerprint, HOLDERS_MAX)? {
                if is_own_robot(here, &copies, &holder, team)? {
                    is_own = true;
                    spared.insert(holder);
                }
            }
            if !is_own {
                record.fingerprints.push(fingerprint);
            }
        }
        if !record.fingerprints.is_empty() {
            records.insert(account, record);
        }
    }
    Ok(spared)
}

/// Whether this site has a robot with this name that is no copy, and does not belong to the team `except`.
fn is_own_robot(
    here: &Offer,
    copies: &BTreeSet<DocumentName>,
    name: &DocumentName,
    except: Option<&str>,
) -> Result<bool, StorageError> {
    if name.kind() != DocumentKind::Robot || copies.contains(name) {
        return Ok(false);
    }
    let Some(text) = here.stored_text(name)? else { return Ok(false) };
    Ok(except.is_none() || team_in(&text).as_deref() != except)
}
