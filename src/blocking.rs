//! Keeps work that blocks away from the async workers.

use flotilla_storage::StorageError;

/// Runs `work` on the blocking pool.
///
/// # Errors
/// `Closed`: the work panicked, or the node is stopping.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, StorageError> {
    tokio::task::spawn_blocking(work).await.map_err(|_| StorageError::Closed)
}
