//! The last error of the disk during a request. Its client is only told that something has failed.

use std::fmt::Display;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long an error is a problem.
const REPORTED_FOR: Duration = Duration::from_secs(60);

/// One for the process, because errors become responses where no node is at hand.
static LAST: Mutex<Option<(Instant, String)>> = Mutex::new(None);

/// Records an error of the disk.
pub(crate) fn note(error: &dyn Display) {
    *LAST.lock() = Some((Instant::now(), error.to_string()));
}

/// The last error, if it is recent.
pub(crate) fn recent() -> Option<String> {
    LAST.lock().clone().filter(|(at, _)| at.elapsed() < REPORTED_FOR).map(|(_, error)| error)
}
