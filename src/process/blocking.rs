//! Keeps work that blocks away from the async workers.

use flotilla_storage::StorageError;

use crate::process::request_id;

/// Runs `work` on the blocking pool.
///
/// # Errors
/// `Panicked`, or `Closed` if the node is stopping.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, StorageError> {
    let done = tokio::task::spawn_blocking(request_id::keep_in_thread(work)).await;
    done.map_err(|error| if error.is_panic() { StorageError::Panicked } else { StorageError::Closed })
}
