//! Counts long work. The same [`ProgressBar`] serves a command and a node: a command shows it in its terminal
//! (`terminal/progress.rs`), and a node reports it to the client of the request (`http/progress.rs`).

use std::borrow::Cow;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The unit of work that is counted in bytes.
const BYTE: &str = "byte";

tokio::task_local! {
    static OF_REQUEST: ProgressWatcher;
}

/// Only set in a command, and never in a node.
static OF_PROCESS: OnceLock<ProgressWatcher> = OnceLock::new();

/// How much work there is.
#[derive(Clone, Copy)]
pub(crate) enum Amount {
    Bytes(u64),
    /// A number of things, and their noun in the singular.
    Count(u64, &'static str),
    /// Things whose number is only known at the end.
    Unknown(&'static str),
}

/// How far some work has come, as in `deleted 3 of 40 tags`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Progress {
    pub(crate) verb: Cow<'static, str>,
    /// A noun in the singular.
    pub(crate) unit: Cow<'static, str>,
    pub(crate) done: u64,
    pub(crate) total: Option<u64>,
    /// The bytes so far, if the unit is something else; 0 if they are not counted.
    #[serde(default)]
    pub(crate) bytes: u64,
}

impl Progress {
    pub(crate) fn new(verb: &'static str, done: u64, total: Amount) -> Self {
        let (total, unit) = match total {
            Amount::Bytes(total) => (Some(total), BYTE),
            Amount::Count(total, unit) => (Some(total), unit),
            Amount::Unknown(unit) => (None, unit),
        };
        Self { verb: verb.into(), unit: unit.into(), done, total, bytes: 0 }
    }

    pub(crate) fn is_in_bytes(&self) -> bool {
        self.unit == BYTE
    }
}

type SharedProgress = Mutex<Option<Progress>>;

/// Shows the progress of some work until it is dropped. If there are several at a time, the oldest is shown.
///
/// In a node, the client of the request sees the numbers. So only count what that client may know about.
pub(crate) struct ProgressBar(Arc<SharedProgress>);

impl ProgressBar {
    /// `verb` says what happens, as in `copied 1 MiB of 2 MiB`.
    pub(crate) fn start(verb: &'static str, total: Amount) -> Self {
        let bar = Self::empty();
        bar.set(Some(Progress::new(verb, 0, total)));
        bar
    }

    /// A bar that shows nothing until [`Self::set`] is called.
    pub(crate) fn empty() -> Self {
        let progress = Arc::default();
        if let Some(watcher) = ProgressWatcher::current() {
            let mut bars = watcher.0.lock();
            bars.retain(|bar| bar.strong_count() > 0);
            bars.push(Arc::downgrade(&progress));
        }
        Self(progress)
    }

    /// Counts this many more bytes or things as done.
    pub(crate) fn add(&self, count: u64) {
        if let Some(progress) = &mut *self.0.lock() {
            progress.done = progress.done.saturating_add(count);
        }
    }

    /// Shows progress that was counted elsewhere.
    pub(crate) fn set(&self, progress: Option<Progress>) {
        *self.0.lock() = progress;
    }
}

/// Sees the bars of one request, or of a command. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct ProgressWatcher(Arc<Mutex<Vec<Weak<SharedProgress>>>>);

impl ProgressWatcher {
    /// Sees all bars of this process from now on.
    pub(crate) fn of_process() -> Self {
        OF_PROCESS.get_or_init(Self::default).clone()
    }

    /// Runs `work`, and sees its bars, including those on the blocking pool. Tasks that it spawns are not watched.
    pub(crate) fn watch<T, F: Future<Output = T>>(&self, work: F) -> impl Future<Output = T> + use<T, F> {
        OF_REQUEST.scope(self.clone(), work)
    }

    /// The progress of the oldest bar that shows something.
    pub(crate) fn progress(&self) -> Option<Progress> {
        self.0.lock().iter().filter_map(Weak::upgrade).find_map(|bar| bar.lock().clone())
    }

    fn current() -> Option<Self> {
        OF_REQUEST.try_get().ok().or_else(|| OF_PROCESS.get().cloned())
    }
}

/// Whether anybody would see a bar. If not, work that only serves a bar can be left out.
pub(crate) fn is_watched() -> bool {
    ProgressWatcher::current().is_some()
}

/// Lets work keep the watcher of the current request on another thread.
pub(crate) fn keep_in_thread<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let watcher = OF_REQUEST.try_get().ok();
    move || match watcher {
        Some(watcher) => OF_REQUEST.sync_scope(watcher, work),
        None => work(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::blocking::blocking;

    #[tokio::test]
    async fn a_watcher_sees_the_oldest_bar_of_its_own_request() {
        let watcher = ProgressWatcher::default();
        let _of_another_request = ProgressBar::start("copied", Amount::Bytes(9));
        let work = async {
            let _empty = ProgressBar::empty();
            let outer = blocking(|| ProgressBar::start("deleted", Amount::Count(4, "tag"))).await.unwrap();
            let inner = ProgressBar::start("read", Amount::Unknown("file"));
            outer.add(3);
            assert_eq!(watcher.progress(), Some(Progress::new("deleted", 3, Amount::Count(4, "tag"))));
            drop(outer);
            assert_eq!(watcher.progress(), Some(Progress::new("read", 0, Amount::Unknown("file"))));
            drop(inner);
            assert_eq!(watcher.progress(), None);
        };
        watcher.watch(work).await;
    }
}
