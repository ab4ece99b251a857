//! The roles of `follow` documents, and who may write to their repositories (invariant I40).

use flotilla_storage::StorageError;
use serde::Serialize;

use super::{Applied, State, keys, mirror};
use crate::answer::{Outcome, Refusal};
use crate::command::{Command, UndoAction};
use crate::command::{FollowAction, FollowCommand};
use crate::follow::{FollowLag, FollowRecord, FollowRole, FollowScope};
use crate::names::{DocumentName, RepositoryName};
use crate::records::DocumentVersion;

/// The most records. Every push reads them.
const FOLLOWS_MAX: usize = 64;

fn all(state: &State<'_>) -> Result<Vec<FollowRecord>, StorageError> {
    Ok(state.get(&keys::follows())?.unwrap_or_default())
}

/// The refusal if a command would change a repository that follows another site.
pub(super) fn refusal(state: &State<'_>, command: &Command) -> Result<Option<Refusal>, StorageError> {
    let repositories = match command {
        Command::PutManifest(put) | Command::RestorePartialManifest { put, is_fetched: false } => vec![&put.repository],
        Command::DeleteTag { repository, .. }
        | Command::DeleteManifest { repository, .. }
        | Command::DeleteUnneededManifest { repository, .. }
        | Command::UnlinkBlob { repository, .. }
        | Command::CollectUntagged { repository, .. }
        | Command::DeleteRepository { repository }
        | Command::ShelveRepository { repository } => vec![repository],
        Command::RollBackTag(rollback) => vec![&rollback.repository],
        Command::MoveTags(changes) => changes.iter().map(|change| &change.repository).collect(),
        Command::Undo(steps) => steps
            .iter()
            .filter(|step| !matches!(step.action, UndoAction::ForgetDeletion(_)))
            .map(|step| &step.repository)
            .collect(),
        _ => return Ok(None),
    };
    for record in all(state)? {
        for repository in &repositories {
            // Apply does not know the upstreams, but only a cache has fetched manifests.
            if let Some(refusal) = record.refusal(repository)
                && state.first_after(&keys::all_fetched(repository), None)?.is_none()
            {
                return Ok(Some(refusal));
            }
        }
    }
    Ok(None)
}

impl FollowRecord {
    /// Not so if it has led from the start, as a document does whose URL is a mistake and names this site.
    fn has_taken_over(&self) -> bool {
        self.role == FollowRole::Leading && self.advanced > 0
    }

    /// Why clients may not change a repository, if this is the reason.
    pub fn refusal(&self, repository: &RepositoryName) -> Option<Refusal> {
        match self.role {
            _ if !self.scope.covers(repository.as_str()) => None,
            FollowRole::Leading => None,
            FollowRole::HandingOver => Some(Refusal::HandingOver),
            FollowRole::Following | FollowRole::Stopped(_) => {
                Some(Refusal::Followed { repository: repository.clone(), follow: self.name.clone() })
            }
        }
    }
}

/// Whether images may be on their way to a repository.
pub(super) fn is_behind(state: &State<'_>, repository: &RepositoryName) -> Result<bool, StorageError> {
    let found =
        all(state)?.into_iter().find(|it| it.role == FollowRole::Following && it.scope.covers(repository.as_str()));
    let Some(record) = found else { return Ok(false) };
    let lag: FollowLag = state.get(&keys::follow_lag(record.name.name()))?.unwrap_or_default();
    Ok(!record.is_exact || lag.waiting_until > 0)
}

/// Ends the following when its document is deleted. That a site has taken over is remembered.
pub(super) fn forget(state: &mut State<'_>, name: &DocumentName) -> Result<(), StorageError> {
    if name.kind() != "follow" {
        return Ok(());
    }
    let mut records = all(state)?;
    records.retain(|record| record.name != *name || record.has_taken_over());
    replace(state, keys::follows(), &records)?;
    forget_source(state, name)
}

fn forget_source(state: &mut State<'_>, name: &DocumentName) -> Result<(), StorageError> {
    [keys::follow_lag, keys::follow_coming, keys::follow_copied]
        .iter()
        .try_for_each(|key| state.delete_long(key(name.name())))
}

/// Applies a command, unless the role has changed since it was made.
pub(super) fn change(state: &mut State<'_>, command: &FollowCommand) -> Applied {
    let FollowCommand { name, since, action } = command;
    let mut others = all(state)?;
    let stored = others.iter().position(|record| record.name == *name).map(|place| others.remove(place));
    let mut record = match (&stored, action) {
        (Some(record), _) if record.since == *since => record.clone(),
        (None, FollowAction::Declare { .. }) if others.len() >= FOLLOWS_MAX => {
            return conflict(format!("there can be {FOLLOWS_MAX} documents of the kind follow"));
        }
        (None, FollowAction::Declare { scope, leads, .. }) => first_record(name, scope, *leads, &others),
        _ => return changed(name),
    };
    if let Err(refusal) = act(state, &mut record, action)? {
        return Ok(Err(refusal));
    }
    let is_resumed = matches!(action, FollowAction::Resume { .. });
    if is_resumed || stored.as_ref().is_none_or(|stored| stored.role != record.role || stored.scope != record.scope) {
        if let Some(reason) = obstacle(state, &record, &others)? {
            return conflict(reason);
        }
        (record.since, record.since_ms) = (state.index(), state.time_ms());
    }
    if is_resumed {
        forget_source(state, name)?;
    }
    if stored.as_ref() != Some(&record) {
        others.push(record);
        others.sort_by(|one, other| one.name.cmp(&other.name));
        replace(state, keys::follows(), &others)?;
    }
    Ok(Ok(Outcome::Done))
}

fn first_record(name: &DocumentName, scope: &FollowScope, leads: bool, others: &[FollowRecord]) -> FollowRecord {
    // A document that was renamed in Git must not undo a take-over.
    let leads = leads || others.iter().any(|other| other.has_taken_over() && other.scope.overlaps(scope));
    FollowRecord {
        name: name.clone(),
        document: 0,
        scope: scope.clone(),
        role: if leads { FollowRole::Leading } else { FollowRole::Following },
        since: 0,
        since_ms: 0,
        source: None,
        position: None,
        is_exact: false,
        may_delete: false,
        advanced: 0,
        reached_ms: 0,
    }
}

/// Why the repositories of a record cannot become read-only.
fn obstacle(state: &State<'_>, record: &FollowRecord, others: &[FollowRecord]) -> Result<Option<String>, StorageError> {
    if matches!(record.role, FollowRole::Leading) {
        return Ok(None);
    }
    if let Some(other) =
        others.iter().find(|other| other.role != FollowRole::Leading && other.scope.overlaps(&record.scope))
    {
        return Ok(Some(format!("{} follows some of the same repositories: narrow one of the two", other.name)));
    }
    Ok(state.first_after(&keys::deletions(), None)?.map(|_| "a repository is being deleted: try again".to_owned()))
}

/// Actions that make repositories read-only write no rows here, so a later refusal has changed nothing.
fn act(state: &mut State<'_>, record: &mut FollowRecord, action: &FollowAction) -> Applied {
    let name = record.name.name();
    match action {
        FollowAction::Declare { document, scope, .. } => return declare(state, record, *document, scope),
        FollowAction::Lead => {
            (record.role, record.advanced) = (FollowRole::Leading, state.index());
            let lag: FollowLag = state.get(&keys::follow_lag(name))?.unwrap_or_default();
            replace(state, keys::follow_lag(name), &FollowLag { error: None, ..lag })?;
        }
        FollowAction::HandOver(other) if record.role == FollowRole::Leading => {
            (record.role, record.source, record.position, record.is_exact) =
                (FollowRole::HandingOver, Some(*other), None, false);
        }
        FollowAction::Resume { source, position } => {
            (record.role, record.source, record.position) = (FollowRole::Following, Some(*source), *position);
            (record.is_exact, record.may_delete, record.reached_ms) = (position.is_some(), true, state.time_ms());
        }
        FollowAction::Note { lag, coming } => {
            replace(state, keys::follow_lag(name), lag)?;
            coming.iter().try_for_each(|coming| replace(state, keys::follow_coming(name), coming))?;
        }
        FollowAction::HandOver(_) => return changed(&record.name),
        _ if record.role != FollowRole::Following => return changed(&record.name),
        FollowAction::Bind(source) => record.source = record.source.or(Some(*source)),
        FollowAction::Stop(reason) => record.role = FollowRole::Stopped(reason.clone()),
        FollowAction::Store { put, time_ms, is_partial } => return mirror::store(state, put, *time_ms, *is_partial),
        FollowAction::Advance { base, .. } if *base != record.advanced => return changed(&record.name),
        FollowAction::Advance { changes, postpones, position, .. } => {
            (record.advanced, record.is_exact) = (state.index(), position.is_some());
            if position.is_some() {
                (record.position, record.may_delete, record.reached_ms) = (*position, true, state.time_ms());
            }
            return mirror::change(state, changes, *postpones);
        }
        FollowAction::Sweep(manifests) => mirror::sweep(state, manifests)?,
        FollowAction::Copied(documents) => replace(state, keys::follow_copied(name), documents)?,
    }
    Ok(Ok(Outcome::Done))
}

fn declare(state: &State<'_>, record: &mut FollowRecord, document: u64, scope: &FollowScope) -> Applied {
    let key = keys::document_version(&record.name, document);
    let is_newest = state.first_after(&keys::document(&record.name), None)?.is_some_and(|(newest, _)| newest == key);
    if !is_newest || state.get::<DocumentVersion>(&key)?.is_none_or(|version| version.text.is_none()) {
        return changed(&record.name);
    }
    if record.role == FollowRole::HandingOver && record.scope != *scope {
        return conflict("the repositories cannot change during a hand-over".to_owned());
    }
    if !record.scope.includes(scope) {
        (record.is_exact, record.may_delete) = (false, false);
    }
    (record.document, record.scope) = (document, scope.clone());
    Ok(Ok(Outcome::Done))
}

fn changed(name: &DocumentName) -> Applied {
    conflict(format!("the state of {name} has changed in the meantime"))
}

fn conflict(reason: String) -> Applied {
    Ok(Err(Refusal::FollowConflict(reason)))
}

fn replace(state: &mut State<'_>, key: Vec<u8>, value: &impl Serialize) -> Result<(), StorageError> {
    state.delete_long(key.clone())?;
    state.put(key, value)
}
