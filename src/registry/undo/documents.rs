//! The documents that an incident has changed. Only a person can judge whether they should be rolled back.

use flotilla_raft::secrets::AccountSecret;
use flotilla_raft::{Actor, DocumentKind, DocumentName, Registry, VERSIONS_MAX};
use flotilla_storage::StorageError;

use super::accounts::{self, DocumentRemedy};
use super::incident::{Incident, account};
use super::summary::{TouchedDocument, UndoReport};
use crate::documents::in_force::InForce;
use crate::documents::ownership::Ownership;

/// Adds the documents that an incident has changed and that still differ from what they were before it, and the logins that
/// it has gained by them. Does blocking I/O.
pub(super) fn add_to(
    report: &mut UndoReport,
    registry: &Registry,
    in_force: &InForce,
    incident: &Incident,
) -> Result<(), StorageError> {
    let ownership = incident.owned.as_ref().map(|owned| Ownership { registry, in_force, teams: &owned.teams });

    for name in registry.document_names()? {
        if let Some(ownership) = &ownership
            && !ownership.has(&name)?
        {
            continue;
        }
        let Some(history) = DocumentIncident::read(registry, incident, ownership.as_ref(), &name)? else { continue };
        for command in history.commands(registry, ownership.as_ref(), &name)? {
            let changed_since_by = history.changed_since_by.clone();
            report.documents.push(TouchedDocument { document: name.to_string(), command, changed_since_by });
        }
        if let Some(since_ms) = history.login_since_ms {
            report.leftovers.push(accounts::gained_login(&name, since_ms));
        }
    }
    if ownership.is_none() {
        report.leftovers.extend(accounts::own_tokens(registry, incident)?);
    }
    Ok(())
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
    /// Whether the versions before that are no longer kept.
    is_cut: bool,
    changed_since_by: Option<String>,
    /// The passwords and tokens that it has added.
    secrets: Vec<AccountSecret>,
    /// Since when the document lets it log in under another name, in milliseconds since the Unix epoch.
    login_since_ms: Option<u64>,
}

impl DocumentIncident {
    /// Goes through the versions from the newest to the oldest; `None` if the incident has made none of them.
    fn read(
        registry: &Registry,
        incident: &Incident,
        ownership: Option<&Ownership<'_>>,
        name: &DocumentName,
    ) -> Result<Option<Self>, StorageError> {
        let mut found = Self::default();
        let is_own =
            incident.actor.as_deref().and_then(|actor| Actor::parse(actor).account_document()).as_ref() == Some(name);
        let mut versions_read = 0;
        let mut last_other_account = None;
        let mut next = registry.document_version(name, None)?;
        while let Some((revision, version)) = next
            && version.time_ms >= *incident.times_ms.start()
            && is_visible(ownership, name, revision)?
        {
            next = registry.document_version(name, Some(revision))?;
            versions_read += 1;
            if !incident.includes_copy(revision, version.time_ms, &version.actor, version.provenance) {
                last_other_account.get_or_insert_with(|| account(&version.actor).to_owned());
                continue;
            }
            found.first_change = revision;
            found.changed_since_by = last_other_account.clone();
            found.is_cut = next.is_none() && versions_read >= VERSIONS_MAX;
            let earlier = accounts::secrets(name, next.as_ref().and_then(|(_, earlier)| earlier.text.as_deref()));
            let mut added = accounts::secrets(name, version.text.as_deref());
            added.retain(|secret| !earlier.contains(secret));
            if (!added.is_empty() && !is_own) || (name.kind() == DocumentKind::Issuer && version.text.is_some()) {
                found.login_since_ms = Some(version.provenance.time_ms(version.time_ms));
            }
            found.secrets.extend(added);
        }
        Ok(if found.first_change == 0 { None } else { Some(found) })
    }

    /// The commands that take the changes back, in the order in which to run them.
    fn commands(
        &self,
        registry: &Registry,
        ownership: Option<&Ownership<'_>>,
        name: &DocumentName,
    ) -> Result<Vec<String>, StorageError> {
        let current = registry.document_at(name, u64::MAX)?.and_then(|(_, version)| version.text);
        let earlier = registry.document_at(name, self.first_change - 1)?;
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
            None if self.is_cut => {
                commands.push(format!("flotilla history {name}  # the version before is no longer kept"))
            }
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
