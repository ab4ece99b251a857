//! Frees the disk space of deleted rows, which sled only reuses: a starting node copies its rows into a new generation.
//!
//! Nothing writes rows yet, so the copy must equal the state exactly. The old generation is only deleted once the new one
//! is durable and marked as complete, so a crash leaves one or the other.

use std::time::Duration;

use flotilla_storage::{Install, StorageError};
use tokio::time::Instant;

use super::COPY_BYTES;
use super::checksum::RowTotals;
use super::space::StateSpace;
use crate::machine::StateRows;

/// How long copying the rows may take. The chart's startup probe allows ten minutes for the whole start. A node that
/// needed longer would be killed, and would begin again at every start.
const COPY_TIMEOUT: Duration = Duration::from_secs(3 * 60);

/// How far the copy may fall behind the pace that [`COPY_TIMEOUT`] requires. A copy that is far too slow thus only delays
/// the start by about this long.
const COPY_LAG_MAX: Duration = Duration::from_secs(20);

/// Why a copy was given up. The state itself is unchanged.
#[derive(Debug, thiserror::Error)]
enum RewriteError {
    #[error("the copy differs from the state")]
    Differs,
    #[error("the copy would take more than {} minutes", COPY_TIMEOUT.as_secs() / 60)]
    TooSlow,
    #[error("less than `min_free` was left during the copy")]
    NoRoom,
    #[error(transparent)]
    Storage(#[from] StorageError),
}

/// Rewrites a state whose rows have these totals, if it is oversized and there is room. Returns the reason if the rewrite
/// failed; the old generation stays in use then. Does blocking I/O.
///
/// # Errors
/// Fails if the old generation cannot be read, or if it is unknown which generation the next start would use.
pub(super) fn rewrite_if_oversized(
    store: &StateRows,
    totals: RowTotals,
    min_free_bytes: u64,
) -> Result<Option<String>, StorageError> {
    let space = StateSpace::of(store, totals.bytes)?;
    if !space.is_oversized() {
        return Ok(None);
    }
    let disk_bytes = space.disk_bytes;
    let missing_bytes = space.missing_bytes(min_free_bytes);
    if missing_bytes > 0 {
        tracing::warn!(disk_bytes, missing_bytes, "the state is oversized, but there is too little room to rewrite it");
        return Ok(None);
    }

    tracing::info!(disk_bytes, rows_bytes = totals.bytes, "rewriting the state to free disk space");
    let began = Instant::now();
    let copy = match verified_copy(store, totals, min_free_bytes) {
        Ok(copy) => copy,
        Err(error) => {
            // If reading failed, the old generation is closed.
            store.busy_for()?;
            tracing::warn!(%error, "could not rewrite the state; continuing with the old one");
            return Ok(Some(error.to_string()));
        }
    };
    copy.finish()?;

    let new_bytes = store.disk_usage()?.used_bytes;
    let freed_bytes = disk_bytes.saturating_sub(new_bytes);
    let duration_ms = began.elapsed().as_millis() as u64;
    tracing::info!(disk_bytes = new_bytes, freed_bytes, duration_ms, "rewrote the state");
    Ok(None)
}

/// Copies the rows into a new generation, writes that to the disk, and reads it back.
fn verified_copy(store: &StateRows, totals: RowTotals, min_free_bytes: u64) -> Result<Box<dyn Install>, RewriteError> {
    let began = Instant::now();
    let mut rows = store.stream()?;
    let mut copy = store.begin_install()?;
    while let Some(chunk) = rows.next_chunk(COPY_BYTES)? {
        copy.put(&chunk)?;
        if store.disk_usage()?.free_bytes < min_free_bytes {
            return Err(RewriteError::NoRoom);
        }
        if is_too_slow(began.elapsed(), copy.rows_bytes(), totals.bytes) {
            return Err(RewriteError::TooSlow);
        }
    }
    copy.flush()?;
    if RowTotals::of_copy(&*copy)? != totals {
        return Err(RewriteError::Differs);
    }
    Ok(copy)
}

fn is_too_slow(elapsed: Duration, copied_bytes: u64, total_bytes: u64) -> bool {
    let share = copied_bytes.min(total_bytes) as f64 / total_bytes.max(1) as f64;
    elapsed > COPY_TIMEOUT.mul_f64(share) + COPY_LAG_MAX
}

#[cfg(test)]
mod tests;
