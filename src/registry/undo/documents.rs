//! The documents that an incident has changed. Only a person can judge whether they should be rolled back.

use flotilla_raft::{DocumentName, Registry, VERSIONS_MAX};
use flotilla_storage::StorageError;

use super::incident::{Incident, account};
use super::summary::TouchedDocument;
use crate::documents::in_force::InForce;
use crate::documents::ownership::Ownership;

/// Lists the documents that an incident has changed, and that still differ from what they were before it. Does blocking
/// I/O.
pub(super) fn changed_by(
    registry: &Registry,
    in_force: &InForce,
    incident: &Incident,
) -> Result<Vec<TouchedDocument>, StorageError> {
    let ownership = incident.owned.as_ref().map(|owned| Ownership { registry, in_force, teams: &owned.teams });
    let mut found = Vec::new();
    for name in registry.document_names()? {
        if let Some(ownership) = &ownership
            && !ownership.has(&name)?
        {
            continue;
        }
        found.extend(changed(registry, incident, ownership.as_ref(), &name)?);
    }
    Ok(found)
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

/// Describes how to roll back one document; `None` if the incident has not changed it, or no rollback is necessary.
fn changed(
    registry: &Registry,
    incident: &Incident,
    ownership: Option<&Ownership<'_>>,
    name: &DocumentName,
) -> Result<Option<TouchedDocument>, StorageError> {
    // Goes through the versions from the newest to the oldest.
    let mut first_change = None;
    let mut before = None;
    let mut versions_read = 0;
    let mut last_other_account = None;
    let mut changed_since_by = None;
    while let Some((revision, version)) = registry.document_version(name, before)?
        && version.time_ms >= *incident.times_ms.start()
        && is_visible(ownership, name, revision)?
    {
        if incident.includes_copy(revision, version.time_ms, &version.actor, version.provenance) {
            first_change = Some(revision);
            changed_since_by = last_other_account.clone();
        } else {
            last_other_account.get_or_insert_with(|| account(&version.actor).to_owned());
        }
        before = Some(revision);
        versions_read += 1;
    }
    let Some(first_change) = first_change else { return Ok(None) };

    let current_text = registry.document_at(name, u64::MAX)?.and_then(|(_, version)| version.text);
    let command = match registry.document_at(name, first_change - 1)? {
        Some((_, earlier)) if earlier.text == current_text => return Ok(None),
        Some((revision, _)) if !is_visible(ownership, name, revision)? => {
            format!("flotilla history {name}  # the version before is for administrators")
        }
        Some((revision, _)) => format!("flotilla rollback {name} --to {revision}"),
        None if versions_read >= VERSIONS_MAX => {
            format!("flotilla history {name}  # the version before is no longer kept")
        }
        None if current_text.is_none() => return Ok(None),
        None => format!("flotilla delete {name}"),
    };
    Ok(Some(TouchedDocument { document: name.to_string(), command, changed_since_by }))
}
