//! Linearizable reads. One request for a read index serves all readers that are waiting. A reader never uses a request
//! that began before it arrived (docs/INVARIANTS.md, I2).

use tokio::sync::{mpsc, oneshot};

use crate::consensus::ReadError;

/// The largest number of waiting readers.
const WAITING_MAX: usize = 65_536;

/// The largest number of readers that one round serves. The others wait for the next.
const ROUND_MAX: usize = 4096;

type Waiter = oneshot::Sender<Result<u64, ReadError>>;

/// The queue of readers.
#[derive(Clone)]
pub(crate) struct ReadGate {
    queue: mpsc::Sender<Waiter>,
}

impl ReadGate {
    /// Starts the task that serves the queue. Each call of `round` requests a read index for all waiting readers.
    pub(crate) fn start<F>(round: impl Fn() -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<u64, ReadError>> + Send,
    {
        let (queue, mut waiting) = mpsc::channel::<Waiter>(WAITING_MAX);
        tokio::spawn(async move {
            let mut waiters = Vec::new();
            while waiting.recv_many(&mut waiters, ROUND_MAX).await > 0 {
                let index = round().await;
                for waiter in waiters.drain(..) {
                    // The reader may have gone away.
                    let _ = waiter.send(index.clone());
                }
            }
        });
        Self { queue }
    }

    /// The index that must be applied before a read that begins now.
    pub(crate) async fn index(&self) -> Result<u64, ReadError> {
        let (waiter, index) = oneshot::channel();
        self.queue.send(waiter).await.map_err(|_| ReadError::Stopped)?;
        index.await.map_err(|_| ReadError::Stopped)?
    }
}
