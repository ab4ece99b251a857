//! The stages of a restore, and the repositories that wait for it (invariant I53).

use flotilla_storage::{Keyspace, StorageError};
use uuid::Uuid;

use super::{Applied, State, keys, restored_content};
use crate::answer::{Outcome, Refusal};
use crate::command::{RestoreAction, RestoreStart, RestoreStep};
use crate::level;
use crate::restore::{OWN_BACKUP, RestoreRecord, RestoreStage};

/// For how long a cluster with images counts as new, in milliseconds.
const NEW_FOR_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// Executes a command of a restore.
pub(super) fn change(state: &mut State<'_>, action: &RestoreAction) -> Applied {
    match action {
        RestoreAction::Found { cluster_id, awaits } => found(state, cluster_id, *awaits),
        RestoreAction::Begin(start) => begin(state, start),
        RestoreAction::Step { run, step } => advance(state, *run, step),
        RestoreAction::Documents { change, made_ms } => restored_content::documents(state, change, *made_ms),
        RestoreAction::Manifest { put, time_ms, is_fetched, is_partial } => {
            restored_content::manifest(state, put, *time_ms, *is_fetched, *is_partial)
        }
        RestoreAction::Tags(tags) => restored_content::tags(state, tags),
    }
}

fn found(state: &mut State<'_>, cluster_id: &Uuid, awaits: bool) -> Applied {
    if state.exists(&keys::cluster_id())? {
        return Ok(Ok(Outcome::Done));
    }
    state.put(keys::cluster_id(), cluster_id)?;
    let stage = if awaits { RestoreStage::Awaited } else { RestoreStage::None };
    store(state, RestoreRecord { stage, founded_ms: state.time_ms(), was_awaited: awaits, ..RestoreRecord::default() })
}

fn begin(state: &mut State<'_>, start: &RestoreStart) -> Applied {
    let mut record = state.restore()?;
    let is_same_backup = record.backup.as_ref() == Some(&start.backup);
    // Nothing turns a registry in use into a rehearsal, which would end its backups.
    let may_be_used = if start.is_rehearsal { record.is_rehearsal } else { start.is_forced || record.is_running() };
    if !may_be_used && record.stage != RestoreStage::Awaited && !is_new(state, &record, start)? {
        return Ok(Err(Refusal::NotNew));
    }
    // What one backup has brought would count as newer than the other, such as access that was withdrawn between them.
    let is_unfinished = record.backup.is_some() && (record.is_running() || record.is_incomplete);
    let is_own = start.backup.is_of(&state.get(&keys::cluster_id())?.unwrap_or_default());
    let continues = is_same_backup && is_unfinished;
    if is_own && !continues && state.level()? >= level::OWN_BACKUPS {
        return conflict(OWN_BACKUP);
    }
    if is_unfinished && !is_same_backup && (record.is_running() || !is_own) {
        return conflict(
            "a part of another backup has been restored: continue with that one, or start again with empty disks. Once \
             the restore has ended or is abandoned, an import without --restore can add to it",
        );
    }
    if !record.is_running() {
        record.was_awaited = false;
        record.is_rehearsal = false;
    }

    if !continues {
        record.backup = Some(start.backup.clone());
        record.began = state.index();
        record.has_documents = false;
        record.is_listed = false;
        record.complete = 0;
    }
    if !is_same_backup || !record.is_running() {
        record.stage = RestoreStage::Documents;
        record.is_incomplete = false;
    }
    record.is_rehearsal |= start.is_rehearsal;
    record.run = state.index();
    record.by = state.actor().to_owned();
    record.key = Some(start.key);
    store(state, record)
}

/// Whether the cluster has never been restored, and either has no repository or has just taken the place of the one that
/// made the backup.
fn is_new(state: &State<'_>, record: &RestoreRecord, start: &RestoreStart) -> Result<bool, StorageError> {
    let cluster: Uuid = state.get(&keys::cluster_id())?.unwrap_or_default();
    if record.founded_ms == 0 || record.backup.is_some() || start.backup.is_of(&cluster) {
        return Ok(false);
    }
    let is_successor =
        record.founded_ms >= start.made_ms && state.time_ms().saturating_sub(record.founded_ms) < NEW_FOR_MS;
    Ok(is_successor || !state.has_rows(&[Keyspace::Repository.prefix()])?)
}

fn advance(state: &mut State<'_>, run: u64, step: &RestoreStep) -> Applied {
    let mut record = state.restore()?;
    if record.run != run {
        return conflict("another import has taken over the restore");
    }
    // An import repeats a step if the answer was lost.
    match (step, record.stage) {
        (RestoreStep::Finish { .. }, RestoreStage::Finished) | (RestoreStep::NoBackup, RestoreStage::NoBackup) => {
            return Ok(Ok(Outcome::Done));
        }
        (RestoreStep::Abandon, _) if record.pauses_deletions() => {
            record.is_incomplete = true;
            return end(state, record, RestoreStage::Abandoned);
        }
        _ if !record.is_running() => return conflict("the registry is not being restored"),
        // What a complete repository lacks now has been deleted since.
        (RestoreStep::Expect(_), RestoreStage::Documents) if record.is_listed => {}
        (RestoreStep::Expect(repositories), RestoreStage::Documents) => {
            for repository in repositories {
                if !state.is_pending(repository)? {
                    state.put(keys::pending(repository.as_str()), &())?;
                    record.pending += 1;
                }
            }
        }
        (RestoreStep::Open { has_documents }, RestoreStage::Documents | RestoreStage::Images) => {
            record.stage = RestoreStage::Images;
            record.has_documents |= *has_documents;
            record.is_listed = true;
        }
        (RestoreStep::Complete(repositories), _) => {
            for repository in repositories {
                if state.is_pending(repository)? {
                    state.delete(keys::pending(repository.as_str()));
                    record.pending = record.pending.saturating_sub(1);
                    record.complete += 1;
                }
            }
        }
        (RestoreStep::Finish { is_incomplete }, RestoreStage::Images) => {
            record.is_incomplete |= *is_incomplete;
            return end(state, record, RestoreStage::Finished);
        }
        (RestoreStep::NoBackup, RestoreStage::Awaited) => return end(state, record, RestoreStage::NoBackup),
        _ => return conflict("the restore is at another stage: run the import again"),
    }
    store(state, record)
}

/// The rows of incomplete repositories stay, so that a later import knows what is left.
fn end(state: &mut State<'_>, record: RestoreRecord, stage: RestoreStage) -> Applied {
    store(state, RestoreRecord { stage, key: None, ..record })
}

fn store(state: &mut State<'_>, record: RestoreRecord) -> Applied {
    state.replace(keys::restore(), &RestoreRecord { time_ms: state.time_ms(), ..record })?;
    Ok(Ok(Outcome::Done))
}

fn conflict(reason: &str) -> Applied {
    Ok(Err(Refusal::RestoreConflict(reason.to_owned())))
}
