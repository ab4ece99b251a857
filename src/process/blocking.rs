//! Keeps work that blocks away from the async workers.

use std::any::Any;

use flotilla_storage::StorageError;

use crate::process::{progress, request_id};

/// Runs `work` on the blocking pool.
///
/// # Errors
/// `Panicked`, or `Closed` if the node is stopping.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, StorageError> {
    Ok(BlockingWork::new(work).run().await?.into_value())
}

/// Type-erased work. Otherwise, tokio's task code would be compiled again for each of hundreds of callers.
pub(crate) struct BlockingWork(Box<dyn FnOnce() -> BlockingOutput + Send>);

/// What a [`BlockingWork`] has returned.
pub(crate) struct BlockingOutput(Box<dyn Any + Send>);

impl BlockingWork {
    /// Wraps work without starting it.
    pub(crate) fn new<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Self {
        Self(Box::new(move || BlockingOutput(Box::new(work()))))
    }

    /// Runs the work on this thread.
    pub(crate) fn run_here(self) -> BlockingOutput {
        self.0()
    }

    async fn run(self) -> Result<BlockingOutput, StorageError> {
        let work = request_id::keep_in_thread(progress::keep_in_thread(self.0));
        let done = tokio::task::spawn_blocking(work).await;
        done.map_err(|error| if error.is_panic() { StorageError::Panicked } else { StorageError::Closed })
    }
}

impl BlockingOutput {
    /// The value. `T` must be the type that the work returns.
    pub(crate) fn into_value<T: 'static>(self) -> T {
        *self.0.downcast().expect("the type that the work returns")
    }
}
