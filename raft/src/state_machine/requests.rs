//! Remembers requests: a proposal that is repeated after a lost answer or a change of the leader gets the same answer,
//! and is not applied again (invariant I6).

use std::collections::BTreeMap;

use flotilla_storage::StorageError;
use flotilla_storage::planted::Bug;
use uuid::Uuid;

use super::journal::{REQUESTS, envelopes};
use super::state::Row;
use super::{Reader, Requests, State, garbage, keys};
use crate::answer::{Answer, Refusal};
use crate::command::{Command, Proposal};
use crate::level;
use crate::paging;
use crate::wire::{self, Kind};

/// For how many log entries a request is remembered. Far fewer entries are written in the ten seconds during which a
/// proposal is retried.
pub(crate) const WINDOW: u64 = 1 << 16;

/// Only entries whose index is a multiple of this number forget requests, so that most entries do not pay for it.
const STEP: u64 = 64;

/// The largest number of rows that one step forgets. Usually it is one or two.
const FORGET_MAX: usize = 32;

/// The longest refusal that is remembered. A longer refusal, such as a list of many missing blobs, might not fit into a
/// row.
const REFUSAL_MAX_BYTES: usize = 2048;

/// How many rows one scan reads.
const PAGE_ROWS: usize = 256;

impl Requests {
    /// Loads the remembered requests from the stored rows.
    pub(crate) fn load(reader: &dyn Reader) -> Result<Self, StorageError> {
        let floor: u64 = match reader.get(&keys::request_floor())? {
            Some(row) => wire::decode(Kind::Row, &row)?,
            None => 0,
        };

        let mut applied = BTreeMap::new();
        let prefix = REQUESTS.rows();
        let read = |last: Option<&Row>| reader.scan(&prefix, last.map(|(key, _)| key.as_slice()), PAGE_ROWS);
        for row in paging::rows(read) {
            let (_, value) = row?;
            for envelope in envelopes(&value) {
                let (id, answer): (Uuid, Answer) = wire::decode(Kind::Row, envelope?)?;
                applied.insert(id, answer.revision);
            }
        }
        Ok(Self { applied, floor })
    }
}

/// The answer to a request that was already applied, or a refusal if the request is too old to tell.
pub(super) fn remembered(state: &State<'_>, proposal: &Proposal) -> Result<Option<Answer>, StorageError> {
    if proposal.base_index < state.requests().floor {
        return Ok(Some(Answer { revision: state.index(), result: Err(Refusal::RequestExpired) }));
    }
    let Some(index) = state.requests().applied.get(&proposal.request_id) else { return Ok(None) };
    if Bug::ForgetRequests.is_planted() {
        return Ok(None);
    }

    for key in REQUESTS.block(*index) {
        let Some(row) = state.raw(&key)? else { break };
        for envelope in envelopes(&row) {
            let (id, answer): (Uuid, Answer) = wire::decode(Kind::Row, envelope?)?;
            if id == proposal.request_id {
                return Ok(Some(answer));
            }
        }
    }
    Err(StorageError::Corrupt { what: "a remembered request has no row".into() })
}

/// Remembers the answer, and forgets requests that are older than the window.
pub(super) fn remember(state: &mut State<'_>, proposal: &Proposal, answer: &Answer) -> Result<(), StorageError> {
    let envelope = wire::encode(Kind::Row, &(proposal.request_id, answer))?;
    let is_remembered = match &answer.result {
        Ok(_) => true,
        Err(_) => envelope.len() <= REFUSAL_MAX_BYTES && refusal_is_final(state, &proposal.command)?,
    };
    if is_remembered {
        REQUESTS.append(state, &envelope)?;
        let index = state.index();
        state.requests_mut().applied.insert(proposal.request_id, index);
    }

    if state.index().is_multiple_of(STEP) && state.index() > WINDOW {
        forget(state, state.index() - WINDOW)?;
    }
    Ok(())
}

/// Whether the refusal of a command also holds for later copies of its proposal.
///
/// A copy may arrive after its sender has received the refusal, and must not take effect then. Commands for blobs are
/// the exception: a late link does no harm, and an upload is retried under its id if its bytes had to be copied again.
fn refusal_is_final(state: &State<'_>, command: &Command) -> Result<bool, StorageError> {
    let is_blob_command =
        matches!(command, Command::LinkBlob { .. } | Command::MountBlob { .. } | Command::TouchBlob { .. });
    Ok(!is_blob_command && state.level()? >= level::FINAL_REFUSALS)
}

/// Forgets some requests that were applied before `floor`. A request with a base index from `floor` on is never
/// forgotten, since it was applied after its base index.
fn forget(state: &mut State<'_>, floor: u64) -> Result<(), StorageError> {
    let mut last = None;
    for _ in 0..FORGET_MAX {
        let Some((key, row)) = state.first_after(&REQUESTS.rows(), last.as_deref())? else { break };
        if REQUESTS.end_of(&key)? > floor {
            break;
        }
        for envelope in envelopes(&row) {
            let (id, _): (Uuid, Answer) = wire::decode(Kind::Row, envelope?)?;
            state.requests_mut().applied.remove(&id);
        }
        state.delete(key.clone());
        last = Some(key);
    }
    garbage::forget_collected(state, floor)?;
    state.requests_mut().floor = floor;
    state.put(keys::request_floor(), &floor)
}
