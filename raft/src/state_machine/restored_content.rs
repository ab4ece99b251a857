//! Stores the documents, manifests and tags of a restore. They keep their times, and cause no events.

use flotilla_storage::StorageError;
use flotilla_storage::planted::Bug;

use super::{Applied, State, accounts, keys, manifests, read_only};
use crate::answer::{Outcome, Refusal};
use crate::command::{AccountsChange, ImportedTag, ManifestPut};
use crate::document_kind::DocumentKind;
use crate::names::{DocumentName, RepositoryName};
use crate::provenance::{CopyOrigin, Provenance};
use crate::records::{DocumentVersion, ManifestRecord};
use crate::restore::RestoreStage;

/// Loads documents and revoked secrets. `made_ms` is the time of the blocks among them.
pub(super) fn documents(state: &mut State<'_>, change: &AccountsChange, made_ms: u64) -> Applied {
    if state.restore()?.stage != RestoreStage::Documents {
        return Ok(Err(Refusal::RestoreConflict("the restore no longer takes documents".to_owned())));
    }
    if let Some(refusal) = read_only::document_refusal(state, &change.documents.changes)? {
        return Ok(Err(refusal));
    }
    state.note_as_restored();
    let mut origins = Vec::new();
    for document in &change.documents.changes {
        // If a block that was made here is widened, it must still count as new at other sites.
        if document.name.kind() != DocumentKind::Block || !was_written_here(state, &document.name)? {
            origins.push((document.name.clone(), CopyOrigin { actor: None, notes: state.notes() }));
        }
    }
    state.set_document_origins(&origins);
    let result = accounts::change(state, change)?;

    for (name, _) in origins.iter().filter(|(name, _)| name.kind() == DocumentKind::Block) {
        let key = keys::document_version(name, state.index());
        if let Some(version) = state.get::<DocumentVersion>(&key)?
            && !Bug::RestoreBlocksAsNew.is_planted()
        {
            state.replace(key, &DocumentVersion { time_ms: made_ms.min(version.time_ms), ..version })?;
        }
    }
    Ok(result)
}

fn was_written_here(state: &State<'_>, name: &DocumentName) -> Result<bool, StorageError> {
    let Some((key, _)) = state.first_after(&keys::document(name), None)? else { return Ok(false) };
    let newest: Option<DocumentVersion> = state.get(&key)?;
    Ok(newest.is_some_and(|version| version.text.is_some() && version.provenance == Provenance::Own))
}

/// Stores a manifest with the time at which its repository first got it.
pub(super) fn manifest(
    state: &mut State<'_>,
    put: &ManifestPut,
    time_ms: u64,
    is_fetched: bool,
    is_partial: bool,
) -> Applied {
    if let Some(refusal) = refusal(state, &put.repository)? {
        return Ok(Err(refusal));
    }
    state.note_as_restored();
    let store = if is_partial { manifests::restore_partial } else { manifests::put };
    let result = store(state, put, is_fetched)?;
    let key = keys::manifest(&put.repository, &put.digest);
    if result.is_ok()
        && let Some(record) = state.get::<ManifestRecord>(&key)?
        && time_ms < record.time_ms
    {
        state.replace(key, &ManifestRecord { time_ms, ..record })?;
    }
    Ok(result)
}

/// Sets tags with their times: all of them or none.
pub(super) fn tags(state: &mut State<'_>, tags: &[ImportedTag]) -> Applied {
    for (number, ImportedTag { change, .. }) in (0..).zip(tags) {
        let refusal = match super::tags::refusal_of(state, change)? {
            // The tag had its meaning before anybody could push it here.
            None | Some(Refusal::TagImmutable { .. }) => refusal(state, &change.repository)?,
            refusal => refusal,
        };
        if let Some(refusal) = refusal {
            return Ok(Err(Refusal::InChange { number, refusal: Box::new(refusal) }));
        }
        if let Some(digest) = &change.digest
            && !state.exists(&keys::manifest(&change.repository, digest))?
        {
            return Ok(Err(Refusal::InChange { number, refusal: Box::new(Refusal::ManifestUnknown) }));
        }
    }
    state.note_as_restored();
    for tag in tags {
        super::tags::import(state, tag, 0)?;
    }
    Ok(Ok(Outcome::Done))
}

/// Refuses a repository that is not pending, or that is kept equal to another site.
fn refusal(state: &State<'_>, repository: &RepositoryName) -> Result<Option<Refusal>, StorageError> {
    if !state.is_pending(repository)? {
        return Ok(Some(Refusal::RestoreConflict(format!("{repository} is not being restored"))));
    }
    let records = read_only::records(state)?;
    Ok(records.iter().filter(|record| record.has_copy()).find_map(|record| record.refusal(repository)))
}
