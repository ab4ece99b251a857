//! The images whose scans a pod or a pipeline has just asked this node for. They are only in memory: whoever waits asks again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::trust::scanning::protocol::ScanJob;
use crate::values::timestamp;

/// The most requests that are remembered, and for how long.
const REQUESTS_MAX: usize = 1000;
const KEPT_FOR: Duration = Duration::from_secs(15 * 60);

/// Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct ScanRequests(Arc<Mutex<VecDeque<(Instant, ScanRequest)>>>);

/// A manifest that somebody waits for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ScanRequest {
    /// Greater than that of all earlier requests to this node.
    pub(crate) number: u64,
    pub(crate) job: ScanJob,
}

impl ScanRequests {
    pub(super) fn add(&self, job: ScanJob) {
        let mut requests = self.0.lock();
        // The time keeps the numbers growing across restarts.
        let number = requests.back().map_or(0, |(_, last)| last.number + 1).max(timestamp::now().as_millis() as u64);
        requests.retain(|(_, request)| request.job != job);
        if requests.len() == REQUESTS_MAX {
            requests.pop_front();
        }
        requests.push_back((Instant::now(), ScanRequest { number, job }));
    }

    /// The recent requests, the oldest first.
    pub(crate) fn recent(&self) -> Vec<ScanRequest> {
        self.0.lock().iter().filter(|(at, _)| at.elapsed() < KEPT_FOR).map(|(_, request)| request.clone()).collect()
    }
}
