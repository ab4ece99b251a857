//! How far the documents that follow the changes of the registry have got.

use flotilla_storage::StorageError;

use super::{Applied, State, keys};
use crate::answer::Outcome;
use crate::cursor::{Cursor, Place};
use crate::document_kind::DocumentKind;
use crate::names::DocumentName;

/// Gives a new hook a cursor behind the entry that creates it, and removes that of a deleted one.
pub(super) fn on_document_change(state: &mut State<'_>, name: &DocumentName, exists: bool) -> Result<(), StorageError> {
    if name.kind() != DocumentKind::Hook {
        return Ok(());
    }
    let key = keys::cursor(name);
    if !exists {
        state.delete(key);
    } else if !state.exists(&key)? {
        state.put(key, &Cursor::at(Place::after(state.index())))?;
    }
    Ok(())
}

/// Replaces a cursor, unless it is further already: a former leader may be late, and a person may have skipped changes.
pub(super) fn advance(state: &mut State<'_>, name: &DocumentName, cursor: &Cursor) -> Applied {
    let key = keys::cursor(name);
    if let Some(stored) = state.get::<Cursor>(&key)?.filter(|stored| stored.place <= cursor.place) {
        state.put(key, &Cursor { gap: cursor.gap.or(stored.gap), ..cursor.clone() })?;
    }
    Ok(Ok(Outcome::Done))
}
