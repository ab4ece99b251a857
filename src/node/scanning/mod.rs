//! The node's side of the scanner (ADR 0038). [`work`] tells it what to scan. The leader watches it in [`oversight`], and
//! checks in [`enforcement`] that policies have a webhook.
//!
//! A node **never** scans. What it knows about the scanner is only in memory, so an idle scanner writes nothing to the log.

pub(crate) mod enforcement;
pub(crate) mod notes;
pub(crate) mod oversight;
pub(crate) mod work;

use std::time::Instant;

use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::process::problems::Problem;
use crate::trust::scanning::protocol::ScannerReport;

/// What this node knows about the scanner.
#[derive(Default)]
pub(crate) struct Scanning {
    /// The last report that this node has received.
    heard: Mutex<Option<(Instant, ScannerReport)>>,
    /// What the leader has found last; empty on other nodes.
    problems: Mutex<Vec<Problem>>,
    counts: Mutex<Vec<(&'static str, usize)>>,
}

impl Scanning {
    /// Notes that the scanner has just reported.
    pub(crate) fn hear(&self, report: ScannerReport) {
        *self.heard.lock() = Some((Instant::now(), report));
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.problems.lock().clone()
    }

    /// Adds the metric. Only the leader has values, so that a sum over all nodes is right.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let images = Family::<[(&str, &str); 1], Gauge>::default();
        for (result, count) in self.counts.lock().iter() {
            images.get_or_create(&[("result", *result)]).set(*count as i64);
        }
        let help =
            "Images of pods and workloads, by the scanner's result: new_critical, critical, unknown or not_critical";
        registry.register("running_scanned_images", help, images);
    }
}
