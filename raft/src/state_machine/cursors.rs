//! The cursors of hooks: how far each hook has got in the changes of the registry.

use flotilla_storage::StorageError;

use super::{Applied, State, keys};
use crate::answer::Outcome;
use crate::cursor::{Cursor, Place};
use crate::document_kind::DocumentKind;
use crate::names::DocumentName;

/// Gives a new hook a cursor just after the entry that creates the hook, and removes the cursor of a deleted hook.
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

/// Replaces a cursor, unless the stored cursor is further ahead: a former leader may be late, and a person may have
/// skipped changes.
pub(super) fn advance(state: &mut State<'_>, name: &DocumentName, cursor: &Cursor) -> Applied {
    let key = keys::cursor(name);
    if let Some(stored) = state.get::<Cursor>(&key)?
        && stored.place <= cursor.place
    {
        state.put(key, &Cursor { gap: cursor.gap.or(stored.gap), ..cursor.clone() })?;
    }
    Ok(Ok(Outcome::Done))
}
