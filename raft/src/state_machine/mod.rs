//! The registry as a pure function: (state, command) → writes and an answer.
//!
//! There is no clock, no randomness, no I/O except reading rows, and no iteration without a defined order. So every
//! node that applies the same log writes the same rows (docs/INVARIANTS.md). A refusal is an answer. An `Err` means
//! that our own data is damaged, and the node stops.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod accounts;
mod attachments;
mod blobs;
mod blocks;
mod clock;
mod condemned;
mod copied_history;
mod cursors;
mod document_room;
mod documents;
pub(crate) mod eras;
mod followed_images;
mod follows;
mod garbage;
mod history;
pub(crate) mod journal;
pub(crate) mod keys;
mod last_tags;
mod layout;
mod listings;
pub(crate) mod logouts;
pub(crate) mod long_rows;
mod manifests;
mod other_clusters;
mod owners;
mod pull_counts;
mod pulls;
pub(crate) mod quota_counts;
pub(crate) mod quotas;
mod read_only;
mod reader;
pub(crate) mod redating;
mod replicas;
mod repositories;
mod requests;
mod restore_key;
mod restored_content;
mod restoring;
mod rollback;
mod seats;
mod shelf;
pub(crate) mod sightings;
mod sizes;
mod state;
mod tags;
mod undo;
mod uses;
pub(crate) mod visibility;

#[cfg(test)]
mod tests;

use flotilla_storage::StorageError;

pub use document_room::{BLOCKS_MAX, DELEGABLE_MAX, DOCUMENTS_MAX, DocumentRoom, OWNED_MAX};
pub use documents::VERSIONS_MAX;
pub(crate) use documents::load_rules;
pub(crate) use layout::ClusterLayout;
pub(crate) use listings::ALL_LISTED;
pub(crate) use reader::{Reader, RowSource};
pub(crate) use repositories::EARLIER_DELETIONS_MAX;
pub(crate) use requests::WINDOW as REQUESTS_WINDOW;
pub(crate) use rollback::undone_deletion;
pub(crate) use sizes::all_measured;
pub(crate) use state::{Requests, State};
pub(crate) use undo::revival_refusal;

use crate::answer::{Answer, Outcome, Refusal};
use crate::command::{Command, Proposal};

/// The result of a command: its outcome, or the refusal that says why nothing was changed.
pub(crate) type Applied = Result<Result<Outcome, Refusal>, StorageError>;

/// Applies one entry of the log. The caller stores the writes and the applied log id in one batch.
pub(crate) fn apply(state: &mut State<'_>, proposal: &Proposal) -> Result<Answer, StorageError> {
    if let Some(answer) = requests::remembered(state, proposal)? {
        return Ok(answer);
    }

    eras::begin_if_due(state, proposal)?;
    clock::begin(state, proposal)?;
    let answer = Answer { revision: state.index(), result: decide(state, proposal)? };
    quota_counts::settle(state)?;
    requests::remember(state, proposal, &answer)?;
    history::forget(state)?;
    Ok(answer)
}

/// Executes or refuses the command of a proposal.
fn decide(state: &mut State<'_>, proposal: &Proposal) -> Applied {
    if let Some(refusal) = read_only::refusal(state, &proposal.command)? {
        return Ok(Err(refusal));
    }
    match &proposal.command {
        Command::Follow(command) => follows::change(state, command),
        Command::Restore(action) => restoring::change(state, action),
        Command::ImportTags(imported) => tags::import_all(state, imported),
        Command::ChangeReplicas(action) => replicas::change(state, action),
        Command::Found { cluster_id } => {
            if !state.exists(&keys::cluster_id())? {
                state.put(keys::cluster_id(), cluster_id)?;
            }
            Ok(Ok(Outcome::Done))
        }
        Command::LinkBlob { repository, digest, size, body } => blobs::link(state, repository, digest, *size, body),
        Command::MountBlob { repository, from, digest } => blobs::mount(state, repository, from.as_ref(), digest),
        Command::UnlinkBlob { repository, digest } => blobs::unlink(state, repository, digest),
        Command::PutManifest(put) => manifests::put(state, put, false),
        Command::FetchManifest(put) => manifests::put(state, put, true),
        Command::RestorePartialManifest { put, is_fetched } => manifests::restore_partial(state, put, *is_fetched),
        Command::DeleteManifest { repository, digest } => manifests::delete(state, repository, digest),
        Command::DeleteUnneededManifest { repository, digest, retention_revision } => {
            manifests::delete_unneeded(state, repository, digest, *retention_revision)
        }
        Command::RollBackTag(rollback) => rollback::roll_back(state, rollback),
        Command::RestoreTags(rollbacks) => rollback::restore_all(state, rollbacks),
        Command::DeleteTag { repository, tag, condition } => tags::delete(state, repository, tag, *condition),
        Command::ChangeDocuments { changes, condition, rules } => {
            documents::change(state, changes, *condition, rules.as_deref(), None, &[])
        }
        Command::ChangeRetention { changes, condition, rules, space } => {
            documents::change(state, changes, *condition, rules.as_deref(), Some(space), &[])
        }
        Command::ChangeBlocks { changes, condition, rules, space, blocks } => {
            documents::change(state, changes, *condition, rules.as_deref(), space.as_deref(), blocks)
        }
        Command::ChangeDelegated { changes, condition, rules, space, blocks, retention_revision } => {
            if let Some(refusal) = documents::stale_retention(state, changes, *retention_revision)? {
                return Ok(Err(refusal));
            }
            let result = documents::change(state, changes, *condition, rules.as_deref(), Some(space), blocks)?;
            if result.is_ok() {
                documents::outdate_retention(state)?;
            }
            Ok(result)
        }
        Command::AdoptAccounts { revocations, held } => accounts::adopt(state, revocations, held.as_deref()),
        Command::ChangeAccounts(change) => accounts::change(state, change),
        Command::ChangeAsOwner(change) => owners::change(state, change),
        Command::DeleteRepository { repository } => repositories::erase(state, repository),
        Command::ShelveRepository { repository } => repositories::shelve(state, repository),
        Command::ResumeDeletion { repository } => repositories::resume(state, repository),
        Command::Undo(steps) => undo::take(state, steps),
        Command::ShelveIfUnchanged(condition) => repositories::shelve_if_unchanged(state, condition),
        Command::UndoIfUnchanged(condition, steps) => undo::take_if_unchanged(state, condition, steps),
        Command::UndoAsOwner(steps) => undo::take_within_quotas(state, steps),
        Command::ChangeReport(change) => other_clusters::change(state, change),
        Command::RequestReports => other_clusters::request(state),
        Command::MoveCursor { document, cursor } => cursors::advance(state, document, cursor),
        Command::RecordPulls(pulls) => pulls::record(state, pulls),
        Command::CountPulls(report) => pull_counts::count(state, report),
        Command::EvictManifest { repository, digest } => manifests::evict(state, repository, digest),
        Command::ReleaseBlobs(abandoned) => blobs::release(state, abandoned),
        Command::MoveTags(changes) => tags::change_all(state, changes),
        Command::TouchBlob { repository, digest } => uses::touch(state, repository, digest),
        Command::CollectUntagged { repository, digests } => manifests::collect_untagged(state, repository, digests),
        Command::PlaceNode { node, zone } => seats::place(state, *node, zone),
        Command::DrainNode { node, draining } => seats::drain(state, *node, *draining),
        Command::SetSurplus(nodes) => seats::set_surplus(state, nodes),
        Command::RecordDeclared(digest) => {
            state.put(keys::declared(), digest)?;
            Ok(Ok(Outcome::Done))
        }
        Command::RecordSighting { repository, digest } => sightings::record(state, repository, digest),
        Command::RecordVisibility { repository, visibility } => visibility::record(state, repository, visibility),
        Command::AddCacheNotes(notes) => add_cache_notes(state, notes),
        Command::EndSession { account, issued_ms } => logouts::record(state, account, *issued_ms),
        Command::CountQuotas => quota_counts::advance(state),
        Command::CopyHistory(copy) => copied_history::copy(state, copy),
        Command::ChangeClock(action) => redating::change(state, action),
        Command::RaiseLevel { level } => raise_level(state, *level),
        Command::Collect { orphans, limit } => garbage::collect(state, orphans, *limit),
    }
}

fn add_cache_notes(state: &mut State<'_>, notes: &crate::CacheNotes) -> Applied {
    for (repository, assumed) in &notes.visibilities {
        visibility::assume(state, repository, assumed)?;
    }
    for sighting in &notes.sightings {
        sightings::add(state, *sighting)?;
    }
    Ok(Ok(Outcome::Done))
}

/// Raises the level of the state, unless the state has reached that level already.
fn raise_level(state: &mut State<'_>, level: u32) -> Applied {
    // Two leaders may have proposed the command, and the level is never lowered.
    if level > state.level()? {
        state.put(keys::level(), &level)?;
        // One step measures and lists the whole state of a new cluster. Garbage collections continue in a larger state.
        sizes::measure(state)?;
        listings::fill(state)?;
        eras::end(state)?;
        pull_counts::begin(state)?;
        quota_counts::advance(state).map(drop)?;
    }
    Ok(Ok(Outcome::Done))
}
