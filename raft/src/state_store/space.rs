//! How much disk space the state uses, how much it needs, and when the difference is worth a [rewrite](super::rewrite).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_storage::{StorageError, stored_row_bytes};

use crate::machine::StateRows;

/// A new copy is up to this many times as large as its rows, because sled writes a page again when it splits it. It is
/// twice as large with mostly manifests, and three times with mostly tags.
const COPY_FACTOR: u64 = 3;

/// A new copy is up to this much larger still, because sled's file grows in segments.
const COPY_BASE_BYTES: u64 = 4 << 20;

/// A state is only rewritten if it is this many times as large as a new copy. With a lower factor, a copy that is larger
/// than expected would be rewritten again at every start.
const OVERSIZED_FACTOR: u64 = 2;

/// A state is only rewritten if that frees this much.
const REWRITE_MIN_BYTES: u64 = 32 << 20;

/// A restart is only advised if it frees this much.
const RESTART_MIN_BYTES: u64 = 256 << 20;

/// The disk space of a node's state.
#[derive(Debug, Clone)]
pub struct StateSpace {
    /// The size of its files.
    pub disk_bytes: u64,
    /// The size of its rows.
    pub rows_bytes: u64,
    /// The free space of its disk.
    pub free_bytes: u64,
    /// Why the rewrite at the last start failed, if it did.
    pub rewrite_failure: Option<String>,
}

impl StateSpace {
    /// Measures a state whose rows have this size. Does blocking I/O.
    pub(super) fn of(store: &StateRows, rows_bytes: u64) -> Result<Self, StorageError> {
        let usage = store.disk_usage()?;
        Ok(Self { disk_bytes: usage.used_bytes, rows_bytes, free_bytes: usage.free_bytes, rewrite_failure: None })
    }

    /// About how much a rewrite would free.
    pub fn wasted_bytes(&self) -> u64 {
        self.disk_bytes.saturating_sub(self.copy_bytes())
    }

    /// How much more space must be free for a rewrite; 0 if there is enough.
    pub fn missing_bytes(&self, min_free_bytes: u64) -> u64 {
        min_free_bytes.saturating_add(self.copy_bytes()).saturating_sub(self.free_bytes)
    }

    /// Whether a start with enough room would rewrite the state, and free much space.
    pub fn is_worth_a_restart(&self) -> bool {
        // The state must still be oversized if it has got some more rows by the time of the restart.
        let later = Self { rows_bytes: self.rows_bytes + self.rows_bytes / 10, ..self.clone() };
        later.is_oversized() && self.wasted_bytes() >= RESTART_MIN_BYTES
    }

    /// Whether a start with enough room rewrites the state.
    pub(super) fn is_oversized(&self) -> bool {
        self.disk_bytes >= OVERSIZED_FACTOR * self.copy_bytes() && self.wasted_bytes() >= REWRITE_MIN_BYTES
    }

    /// The expected size of a new copy.
    fn copy_bytes(&self) -> u64 {
        COPY_FACTOR * self.rows_bytes + COPY_BASE_BYTES
    }
}

/// Follows the size of the rows while the node runs, so that they need not be read again. Clones share it.
#[derive(Clone)]
pub(crate) struct SpaceGauge {
    rows_bytes: Arc<AtomicU64>,
    rewrite_failure: Option<String>,
}

impl SpaceGauge {
    pub(super) fn new(rows_bytes: u64, rewrite_failure: Option<String>) -> Self {
        Self { rows_bytes: Arc::new(AtomicU64::new(rows_bytes)), rewrite_failure }
    }

    /// The disk space of the state now. Does blocking I/O.
    pub(crate) fn measure(&self, store: &StateRows) -> Result<StateSpace, StorageError> {
        let space = StateSpace::of(store, self.rows_bytes.load(Ordering::Relaxed))?;
        Ok(StateSpace { rewrite_failure: self.rewrite_failure.clone(), ..space })
    }

    /// Records that a snapshot has replaced all rows.
    pub(super) fn set_rows_bytes(&self, rows_bytes: u64) {
        self.rows_bytes.store(rows_bytes, Ordering::Relaxed);
    }

    /// Records that the value of a row changes from `former` to `value`. `None` stands for a missing row.
    pub(super) fn replace_row(&self, key: &[u8], former: Option<&[u8]>, value: Option<&[u8]>) {
        // There is one writer: no entry is applied while a snapshot is installed.
        let with_value = self.rows_bytes.load(Ordering::Relaxed) + stored_row_bytes(key, value);
        self.set_rows_bytes(with_value.saturating_sub(stored_row_bytes(key, former)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(disk_mib: u64, rows_mib: u64) -> StateSpace {
        StateSpace {
            disk_bytes: disk_mib << 20,
            rows_bytes: rows_mib << 20,
            free_bytes: 100 << 20,
            rewrite_failure: None,
        }
    }

    #[test]
    fn a_state_is_oversized_after_most_images_were_deleted() {
        assert!(space(77, 3).is_oversized() && !space(77, 3).is_worth_a_restart());
        assert!(space(456, 10).is_oversized() && space(456, 10).is_worth_a_restart());
    }

    #[test]
    fn small_states_new_copies_and_states_that_only_grew_are_left_alone() {
        assert!(!space(0, 0).is_oversized() && !space(30, 0).is_oversized());
        assert!(!space(43, 23).is_oversized() && !space(78, 24).is_oversized());
        assert!(!space(5400, 1300).is_oversized());
    }

    #[test]
    fn a_restart_is_not_advised_for_a_state_that_is_barely_oversized() {
        assert!(space(6100, 1000).is_oversized() && !space(6100, 1000).is_worth_a_restart());
        assert!(space(7000, 1000).is_worth_a_restart());
    }

    #[test]
    fn the_copy_needs_room_beyond_min_free() {
        assert_eq!(space(456, 10).missing_bytes(66 << 20), 0);
        assert_eq!(space(456, 10).missing_bytes(70 << 20), 4 << 20);
        assert!(space(456, 10).missing_bytes(u64::MAX) > 0);
    }
}
