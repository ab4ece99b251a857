//! What this crate takes from the machine that it runs on: the date, threads and a disk. The simulation replaces them
//! (docs/adr/0015), so no other module may use these directly. Durations are measured with tokio's `Instant`.

use std::cell::RefCell;
use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{SystemTime, UNIX_EPOCH};

use flotilla_storage::{Log, LogStore, Metadata, MetadataStore, StorageError};
use futures::future::BoxFuture;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use uuid::Uuid;

/// One process on a simulated machine.
pub trait Simulated: Send + Sync {
    /// The machine's clock, in milliseconds since the Unix epoch.
    fn now_ms(&self) -> u64;
    /// Distinguishes this process from all other processes.
    fn process(&self) -> Uuid;
    /// Waits for as long as another thread would take to get to a piece of work.
    fn wait_for_thread(&self) -> BoxFuture<'static, ()>;
    /// Opens the log on the machine's disk.
    fn open_log(&self) -> Arc<dyn Log>;
    /// Opens the state on the machine's disk.
    fn open_state(&self) -> Arc<dyn Metadata>;
}

thread_local! {
    static SIMULATED: RefCell<Option<Arc<dyn Simulated>>> = const { RefCell::new(None) };
}

/// Runs `work` as a part of a simulated process. Its tasks must all run on this thread.
pub fn simulate<T>(process: Arc<dyn Simulated>, work: impl FnOnce() -> T) -> T {
    let former = SIMULATED.replace(Some(process));
    let result = work();
    SIMULATED.set(former);
    result
}

fn simulated() -> Option<Arc<dyn Simulated>> {
    SIMULATED.with_borrow(Clone::clone)
}

/// The rows of the state.
pub(crate) type StateRows = Arc<dyn Metadata>;

/// This machine's clock, in milliseconds since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    match simulated() {
        Some(process) => process.now_ms(),
        None => SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64),
    }
}

/// Distinguishes this process from another with the same node id.
pub(crate) fn this_process() -> Uuid {
    static PROCESS: LazyLock<Uuid> = LazyLock::new(Uuid::new_v4);
    match simulated() {
        Some(process) => process.process(),
        None => *PROCESS,
    }
}

/// Opens the log in `dir`. Does blocking I/O.
pub(crate) fn open_log(dir: &Path) -> Result<Arc<dyn Log>, StorageError> {
    match simulated() {
        Some(process) => Ok(process.open_log()),
        None => Ok(Arc::new(LogStore::open(dir)?)),
    }
}

/// Opens the state in `dir`. Does blocking I/O.
pub(crate) fn open_state(dir: &Path) -> Result<StateRows, StorageError> {
    match simulated() {
        Some(process) => Ok(process.open_state()),
        None => Ok(Arc::new(MetadataStore::open(dir)?)),
    }
}

/// Runs work that blocks, on a thread of tokio's pool.
pub(crate) fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    match simulated() {
        Some(process) => tokio::spawn(async move {
            process.wait_for_thread().await;
            work()
        }),
        None => tokio::task::spawn_blocking(work),
    }
}

/// Runs a read that may have to wait for the disk. On a worker of the main runtime, its other tasks first move to another
/// thread, so that a disk that hangs stops neither pings nor a handover.
pub(crate) fn may_block<T>(read: impl FnOnce() -> T) -> T {
    match Handle::try_current() {
        Ok(runtime) if runtime.runtime_flavor() == RuntimeFlavor::MultiThread => tokio::task::block_in_place(read),
        _ => read(),
    }
}

/// Runs work on a new thread, which nobody waits for. In the simulation, the work runs at once on this thread.
pub(crate) fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    if simulated().is_none() {
        return std::thread::Builder::new().name(name.into()).spawn(work).map(drop);
    }
    work();
    Ok(())
}

/// Runs `work` for all items at once, each on its own thread, or on this one if none can be started. Does blocking I/O.
pub(crate) fn map_at_once<I: Sync, T: Send>(items: &[I], work: impl Fn(&I) -> T + Sync) -> Vec<T> {
    if simulated().is_some() {
        return items.iter().map(work).collect();
    }
    let work = &work;
    std::thread::scope(|scope| {
        let spawn = |item| std::thread::Builder::new().spawn_scoped(scope, move || work(item)).map_err(|_| item);
        let threads: Vec<_> = items.iter().map(spawn).collect();
        let results = threads.into_iter().map(|thread| match thread {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            Err(item) => work(item),
        });
        results.collect()
    })
}

/// Works through a queue on a new thread, until the queue is closed.
pub(crate) fn spawn_worker<J: Send + 'static>(
    name: &str,
    mut queue: mpsc::Receiver<J>,
    mut work: impl FnMut(J) + Send + 'static,
) -> io::Result<()> {
    let Some(process) = simulated() else {
        return spawn_thread(name, move || {
            while let Some(job) = queue.blocking_recv() {
                work(job);
            }
        });
    };
    tokio::spawn(async move {
        while let Some(job) = queue.recv().await {
            process.wait_for_thread().await;
            work(job);
        }
    });
    Ok(())
}
