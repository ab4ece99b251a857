//! The documents that an incident has changed. Only a person can judge whether they should be rolled back.

use flotilla_raft::{DocumentName, Registry, VERSIONS_MAX};
use flotilla_storage::StorageError;

use super::incident::{Incident, account};
use super::summary::TouchedDocument;

/// Those that still differ from what they were before. Does blocking I/O.
pub(super) fn changed_by(registry: &Registry, incident: &Incident) -> Result<Vec<TouchedDocument>, StorageError> {
    registry.document_names()?.iter().filter_map(|name| changed(registry, incident, name).transpose()).collect()
}

fn changed(
    registry: &Registry,
    incident: &Incident,
    name: &DocumentName,
) -> Result<Option<TouchedDocument>, StorageError> {
    let mut first = None;
    let mut before = None;
    let mut count = 0;
    let mut other = None;
    let mut changed_since_by = None;
    while let Some((revision, version)) = registry.document_version(name, before)?
        && version.time_ms >= *incident.times_ms.start()
    {
        if incident.includes_copy(revision, version.time_ms, &version.actor, version.provenance) {
            (first, changed_since_by) = (Some(revision), other.clone());
        } else {
            other.get_or_insert_with(|| account(&version.actor).to_owned());
        }
        (before, count) = (Some(revision), count + 1);
    }
    let Some(first) = first else { return Ok(None) };
    let now = registry.document_at(name, u64::MAX)?.and_then(|(_, version)| version.text);
    let command = match registry.document_at(name, first - 1)? {
        Some((_, earlier)) if earlier.text == now => return Ok(None),
        Some((revision, _)) => format!("flotilla rollback {name} --to {revision}"),
        None if count >= VERSIONS_MAX => format!("flotilla history {name}  # the version before is no longer kept"),
        None if now.is_none() => return Ok(None),
        None => format!("flotilla delete {name}"),
    };
    Ok(Some(TouchedDocument { document: name.to_string(), command, changed_since_by }))
}
