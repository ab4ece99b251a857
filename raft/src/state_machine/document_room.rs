//! How many documents there may be. Each [`DocumentRoom`] has a limit of its own, so that no kind crowds out another.

use std::collections::BTreeSet;

use flotilla_storage::StorageError;

use super::{State, keys};
use crate::answer::Refusal;
use crate::document_kind::DocumentKind;
use crate::level;
use crate::names::DocumentName;
use crate::records::DocumentVersion;
use crate::wire::{self, Kind};

/// The largest number of documents that have no room of their own. The history of a deleted document is kept until a
/// new document needs its room.
pub const DOCUMENTS_MAX: usize = 1000;

/// The largest number of blocks, from [`level::BLOCK_ROOM`] on. Blocks are written in an emergency, so no other
/// document may take their room.
pub const BLOCKS_MAX: usize = 1000;

/// The largest number of robots, named access documents and named retention documents, from [`level::TEAMS`] on.
pub const DELEGABLE_MAX: usize = 12_000;

/// The number of those documents beyond which owners cannot create any. The rest is left to administrators.
pub const OWNED_MAX: usize = 11_000;

/// Documents that share a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DocumentRoom {
    /// All documents that have no other room.
    General,
    /// Blocks.
    Blocks,
    /// The documents that can belong to a team.
    Delegable,
}

impl DocumentRoom {
    /// The room of a document at a level of the state; `None` if it counts towards no limit.
    pub fn of(name: &DocumentName, level: u32) -> Option<Self> {
        let can_belong_to_team = match name.kind() {
            DocumentKind::Robot => true,
            DocumentKind::Access | DocumentKind::Retention => !name.is_default(),
            _ => false,
        };
        match name.kind() {
            DocumentKind::Revocations if level >= level::REVOKED_SECRETS => None,
            DocumentKind::Block if level >= level::BLOCK_ROOM => Some(Self::Blocks),
            _ if can_belong_to_team && level >= level::TEAMS => Some(Self::Delegable),
            _ => Some(Self::General),
        }
    }

    fn limit(self) -> usize {
        match self {
            Self::General => DOCUMENTS_MAX,
            Self::Blocks => BLOCKS_MAX,
            Self::Delegable => DELEGABLE_MAX,
        }
    }

    fn refusal(self) -> Refusal {
        let limit = self.limit() as u32;
        match self {
            Self::Blocks => Refusal::BlocksFull { limit },
            Self::General | Self::Delegable => Refusal::DocumentsFull { limit },
        }
    }
}

/// What a room would hold after some documents have been created.
#[derive(Default)]
pub(super) struct Occupancy {
    /// The number of documents that exist.
    pub(super) existing: usize,
    /// The deleted documents whose history is kept, each after the revision of its deletion.
    deleted: Vec<(u64, DocumentName)>,
}

/// The deleted documents that must be forgotten to make room for new ones, oldest deletion first; a refusal if that would
/// not free enough room.
pub(super) fn displaced(
    state: &State<'_>,
    created: &BTreeSet<&DocumentName>,
) -> Result<Result<Vec<DocumentName>, Refusal>, StorageError> {
    let mut displaced = Vec::new();
    for room in [DocumentRoom::General, DocumentRoom::Blocks, DocumentRoom::Delegable] {
        let Occupancy { existing, mut deleted } = occupancy(state, created, room)?;
        if existing > room.limit() {
            return Ok(Err(room.refusal()));
        }
        let excess = (existing + deleted.len()).saturating_sub(room.limit());
        deleted.sort();
        displaced.extend(deleted.into_iter().take(excess).map(|(_, name)| name));
    }
    Ok(Ok(displaced))
}

/// Counts the documents of a room, including the `created` ones. The result is empty if none of those is in the room.
pub(super) fn occupancy(
    state: &State<'_>,
    created: &BTreeSet<&DocumentName>,
    room: DocumentRoom,
) -> Result<Occupancy, StorageError> {
    let level = state.level()?;
    let is_in_room = |name: &DocumentName| DocumentRoom::of(name, level) == Some(room);
    let mut found = Occupancy { existing: created.iter().filter(|name| is_in_room(name)).count(), deleted: Vec::new() };
    if found.existing == 0 {
        return Ok(found);
    }

    let prefix = keys::documents();
    let mut after = None;
    while let Some((key, row)) = state.first_after(&prefix, after.as_deref())? {
        let name: DocumentName = keys::name_of_version(&key, prefix.len())?;
        after = Some(keys::after_versions(&prefix, name.as_str()));
        if created.contains(&name) || !is_in_room(&name) {
            continue;
        }
        if is_deleted(&row)? {
            found.deleted.push((keys::revision_of_version(&key)?, name));
        } else {
            found.existing += 1;
        }
    }
    Ok(found)
}

/// Whether a stored version says that the document was deleted. Such a version is never a long row.
pub(super) fn is_deleted(row: &[u8]) -> Result<bool, StorageError> {
    if wire::is_kind(Kind::LongRow, row) {
        return Ok(false);
    }
    Ok(wire::decode::<DocumentVersion>(Kind::Row, row)?.text.is_none())
}
