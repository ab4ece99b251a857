//! The metrics of the webhooks.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};
use serde::{Deserialize, Serialize};

use super::review::{POD_RESOURCES, TEMPLATES};

/// How many denials are remembered, and the longest text in one of them, in bytes.
const DENIALS_MAX: usize = 20;
const DENIAL_TEXT_MAX: usize = 1000;

/// The labels of a response.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub(crate) struct Answered {
    /// `mutate` or `validate`.
    pub(crate) webhook: &'static str,
    /// The name in the Kubernetes API, with the subresource; `other` for custom resources.
    pub(crate) resource: &'static str,
    /// Such as `CREATE`; `none` if it is unknown.
    pub(crate) operation: &'static str,
    pub(crate) decision: &'static str,
    /// The strictest mode among the policies that objected.
    pub(crate) mode: &'static str,
}

/// The values of `decision`.
pub(crate) const ALLOWED: &str = "allowed";
pub(crate) const DENIED: &str = "denied";
/// No policy covers the namespace.
pub(crate) const UNREGULATED: &str = "unregulated";
/// No decision was possible.
pub(crate) const FAILED: &str = "failed";

/// Cheap to clone. All clones share their counters.
#[derive(Clone, Default)]
pub(crate) struct Metrics(Arc<Counted>);

/// An object that the webhooks refused.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Denial {
    /// In RFC 3339 format.
    pub(crate) time: String,
    pub(crate) namespace: String,
    /// Empty if the API server had not chosen it yet.
    pub(crate) name: String,
    pub(crate) reason: String,
}

struct Counted {
    /// The last denials, the oldest first.
    denials: Mutex<VecDeque<Denial>>,
    answers: Family<Answered, Counter>,
    seconds: Family<Timed, Histogram, fn() -> Histogram>,
    stale: Counter,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Timed {
    webhook: &'static str,
}

impl Default for Counted {
    fn default() -> Self {
        let histogram = || Histogram::new(exponential_buckets(0.0005, 2.0, 14));
        Self {
            denials: Mutex::default(),
            answers: Family::default(),
            seconds: Family::new_with_constructor(histogram),
            stale: Counter::default(),
        }
    }
}

impl Metrics {
    pub(crate) fn answered(&self, answered: Answered, took: Duration, is_stale: bool) {
        self.0.seconds.get_or_create(&Timed { webhook: answered.webhook }).observe(took.as_secs_f64());
        self.0.answers.get_or_create(&answered).inc();
        if is_stale {
            self.0.stale.inc();
        }
    }

    /// Remembers a denial for the web pages.
    pub(crate) fn denied(&self, mut denial: Denial) {
        for text in [&mut denial.namespace, &mut denial.name, &mut denial.reason] {
            text.truncate(text.floor_char_boundary(DENIAL_TEXT_MAX));
        }
        let mut denials = self.0.denials.lock();
        if denials.len() == DENIALS_MAX {
            denials.pop_front();
        }
        denials.push_back(denial);
    }

    /// The last denials, the oldest first.
    pub(crate) fn denials(&self) -> Vec<Denial> {
        self.0.denials.lock().iter().cloned().collect()
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register("admission_requests", "Reviews answered by the webhooks", self.0.answers.clone());
        registry.register_with_unit(
            "admission_duration",
            "Time to answer a review",
            Unit::Seconds,
            self.0.seconds.clone(),
        );
        registry.register("admission_stale", "Decisions that may be based on stale data", self.0.stale.clone());
    }
}

/// The label of a resource.
pub(crate) fn resource(name: &str) -> &'static str {
    // The others share one label, because clients could make up any number of names.
    let mut known = POD_RESOURCES.into_iter().chain(TEMPLATES.map(|(_, resource, _)| resource));
    known.find(|known| *known == name).unwrap_or("other")
}
