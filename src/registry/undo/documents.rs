//! The documents that an incident has changed. Only a person can judge whether they should be rolled back.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use flotilla_raft::actor::ANONYMOUS;
use flotilla_raft::secrets::AccountSecret;
use flotilla_raft::{DocumentKind, DocumentName, Registry, VERSIONS_MAX};
use flotilla_storage::StorageError;

use super::accounts::{self, DocumentRemedy};
use super::incident::{Incident, OtherLogins, account};
use super::openings;
use super::summary::{TouchedDocument, UndoLeftover, UndoReport};
use crate::documents::in_force::InForce;
use crate::documents::ownership::Ownership;
use crate::http::error::{Code, HttpError};

/// The most logins in a row of which each has made the next.
const CHAIN_MAX: usize = 100;

/// Adds the documents that an incident has changed and that still differ from what they were before it, and the logins that
/// it has gained by them. Does blocking I/O.
pub(super) fn add_to(
    report: &mut UndoReport,
    registry: &Registry,
    in_force: &InForce,
    incident: &Incident,
) -> Result<(), StorageError> {
    let ownership = incident.owned.as_ref().map(|owned| Ownership { registry, in_force, teams: &owned.teams });

    let mut changed = read_all(registry, in_force, incident)?;
    // Until its logins have ended, a thief can do everything again.
    changed.sort_by_key(|(_, history)| (history.secrets.is_empty(), history.logins.is_empty()));
    let mut logins = BTreeSet::new();
    let mut to_review = Vec::new();
    for (name, history) in changed {
        for command in history.commands(registry, ownership.as_ref(), &name)? {
            let changed_since_by = history.changed_since_by.clone();
            report.documents.push(TouchedDocument { document: name.to_string(), command, changed_since_by });
        }
        logins.extend(history.logins.into_keys());
        to_review.extend(history.to_review.into_values());
    }
    report.other_logins = logins.into_iter().collect();
    if ownership.is_none() {
        report.leftovers.splice(0..0, accounts::own_tokens(registry, incident)?);
    }
    if incident.other_logins.is_none() && !report.other_logins.is_empty() {
        report.leftovers.push(openings::wider_undo(incident, &report.other_logins));
    }
    report.leftovers.extend(to_review.into_iter().filter(|leftover| !report.other_logins.contains(&leftover.name)));
    Ok(())
}

/// Fills [`Incident::other_logins`], if they are wanted. One login may have made the next. Does blocking I/O.
///
/// # Errors
/// 400 if that chain is too long.
pub(super) fn with_other_logins(
    registry: &Registry,
    in_force: &InForce,
    mut incident: Incident,
) -> Result<Incident, HttpError> {
    for _ in 0..CHAIN_MAX {
        let Some(mut logins) = incident.other_logins.clone() else { return Ok(incident) };
        for (account, revisions) in read_all(registry, in_force, &incident)?.into_iter().flat_map(|(_, it)| it.logins) {
            add_login(&mut logins, account, revisions);
        }
        if incident.other_logins.replace(logins) == incident.other_logins {
            return Ok(incident);
        }
    }
    let message =
        "too many accounts have created each other: undo the last of them first, as `flotilla history` lists them";
    Err(HttpError::bad_request(Code::Unsupported, message))
}

fn add_login(logins: &mut OtherLogins, account: String, revisions: RangeInclusive<u64>) {
    let known = logins.entry(account).or_insert(revisions.clone());
    *known = *known.start().min(revisions.start())..=*known.end().max(revisions.end());
}

fn read_all(
    registry: &Registry,
    in_force: &InForce,
    incident: &Incident,
) -> Result<Vec<(DocumentName, DocumentIncident)>, StorageError> {
    let ownership = incident.owned.as_ref().map(|owned| Ownership { registry, in_force, teams: &owned.teams });
    let mut changed = Vec::new();
    for name in registry.document_names()? {
        if ownership.as_ref().map_or(Ok(true), |ownership| ownership.has(&name))?
            && let Some(history) = DocumentIncident::read(registry, incident, ownership.as_ref(), &name)?
        {
            changed.push((name, history));
        }
    }
    Ok(changed)
}

/// Whether the client may see the version of a document at a revision. A deletion counts as the version that it has ended.
fn is_visible(ownership: Option<&Ownership<'_>>, name: &DocumentName, revision: u64) -> Result<bool, StorageError> {
    let Some(ownership) = ownership else { return Ok(true) };
    let version = match ownership.registry.document_at(name, revision)? {
        None => ownership.registry.document_at(name, revision.saturating_sub(1))?,
        version => version,
    };
    let text = version.and_then(|(_, version)| version.text).unwrap_or_default();
    Ok(ownership.has_version(name, &text))
}

/// What an incident has done to one document.
#[derive(Default)]
struct DocumentIncident {
    /// The revision of its first change.
    first_change: u64,
    /// Whether versions from its time are no longer kept, so that it may have made some of those.
    is_cut: bool,
    changed_since_by: Option<String>,
    /// The passwords and tokens that it has added.
    secrets: Vec<AccountSecret>,
    /// The other accounts as which the document has let it log in.
    logins: OtherLogins,
    /// Who else has got in by its changes, by name.
    to_review: BTreeMap<String, UndoLeftover>,
}

impl DocumentIncident {
    /// Goes through the versions from the newest to the oldest; `None` if the incident has certainly made none.
    fn read(
        registry: &Registry,
        incident: &Incident,
        ownership: Option<&Ownership<'_>>,
        name: &DocumentName,
    ) -> Result<Option<Self>, StorageError> {
        let mut found = Self::default();
        // The last revision at which each secret was valid.
        let mut valid_until = BTreeMap::new();
        let mut replaced_at = u64::MAX;
        let mut versions_read = 0;
        let mut last_other_account = None;
        let mut next = registry.document_version(name, None)?;
        while let Some((revision, version)) = next
            && version.time_ms >= *incident.times_ms.start()
            && is_visible(ownership, name, revision)?
        {
            next = registry.document_version(name, Some(revision))?;
            versions_read += 1;
            found.is_cut = next.is_none() && versions_read >= VERSIONS_MAX;
            let mut added = accounts::secrets(name, version.text.as_deref());
            for secret in &added {
                valid_until.entry(secret.named).or_insert(replaced_at);
            }
            replaced_at = revision;
            if !incident.includes_copy(revision, version.time_ms, &version.actor, version.provenance) {
                last_other_account.get_or_insert_with(|| account(&version.actor).to_owned());
                continue;
            }
            found.first_change = revision;
            found.changed_since_by = last_other_account.clone();
            let earlier = next.as_ref().and_then(|(_, earlier)| earlier.text.as_deref());
            let earlier_secrets = accounts::secrets(name, earlier);
            added.retain(|secret| !earlier_secrets.contains(secret));
            for secret in &added {
                add_login(&mut found.logins, accounts::actor_of(name), revision..=valid_until[&secret.named]);
            }
            for leftover in openings::between(name, earlier, &version) {
                if leftover.name == ANONYMOUS {
                    add_login(&mut found.logins, ANONYMOUS.to_owned(), revision..=u64::MAX);
                }
                found.to_review.insert(leftover.name.clone(), leftover);
            }
            found.secrets.extend(added);
        }
        found.logins.remove(incident.actor.as_deref().unwrap_or_default());
        Ok(if found.first_change == 0 && !found.is_cut { None } else { Some(found) })
    }

    /// The commands that take the changes back, in the order in which to run them.
    fn commands(
        &self,
        registry: &Registry,
        ownership: Option<&Ownership<'_>>,
        name: &DocumentName,
    ) -> Result<Vec<String>, StorageError> {
        let current = registry.document_at(name, u64::MAX)?.and_then(|(_, version)| version.text);
        let earlier = registry.document_at(name, self.first_change.saturating_sub(1))?;
        let earlier = earlier.and_then(|(revision, version)| Some((revision, version.text?)));
        let earlier_text = earlier.as_ref().map(|(_, text)| text.as_str());
        // Revocations are permanent.
        if name.kind() == DocumentKind::Revocations || (earlier_text == current.as_deref() && !self.is_cut) {
            return Ok(Vec::new());
        }
        let has_its_secret =
            accounts::secrets(name, current.as_deref()).iter().any(|secret| self.secrets.contains(secret));
        let mut commands = Vec::new();
        match &earlier {
            Some((revision, _)) if !is_visible(ownership, name, *revision)? => {
                commands.push(format!("flotilla history {name}  # the version before is for administrators"));
            }
            _ if self.is_cut => commands
                .push(format!("flotilla history {name}  # the version before is no longer kept, so check it by hand")),
            None if name.kind() != DocumentKind::Scanner => return Ok(vec![format!("flotilla delete {name}")]),
            _ => match accounts::remedy(name, earlier_text, current.as_deref()) {
                DocumentRemedy::Nothing => {}
                DocumentRemedy::RollBack => {
                    commands.extend(
                        earlier.as_ref().map(|(revision, _)| format!("flotilla rollback {name} --to {revision}")),
                    );
                }
                DocumentRemedy::Review(command) => commands.push(command),
                DocumentRemedy::AddAgain(add) if current.is_some() => {
                    return Ok(vec![format!("flotilla delete {name}"), add]);
                }
                DocumentRemedy::AddAgain(add) => return Ok(vec![add]),
            },
        }
        if has_its_secret {
            commands.push(accounts::renewal(name, earlier_text));
        }
        Ok(commands)
    }
}
