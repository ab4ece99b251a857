//! Counts the requests to upstreams.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use reqwest::Response;

use super::response::remaining_pulls;

/// Cheap to clone; clones count together.
#[derive(Clone, Default)]
pub(crate) struct Metrics {
    requests: Family<RequestLabels, Counter>,
    remaining: Family<UpstreamLabels, Gauge<u64, AtomicU64>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct UpstreamLabels {
    upstream: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    upstream: String,
    status: String,
}

impl Metrics {
    /// Counts a request. `answer` is `None` if there was no response.
    pub(super) fn count(&self, upstream: &str, answer: Option<&Response>) {
        let status = answer.map_or("none".to_owned(), |answer| answer.status().as_u16().to_string());
        self.requests.get_or_create(&RequestLabels { upstream: upstream.to_owned(), status }).inc();
        if let Some(remaining) = answer.and_then(remaining_pulls) {
            self.remaining.get_or_create(&UpstreamLabels { upstream: upstream.to_owned() }).set(remaining);
        }
    }

    /// Adds the metrics about upstreams to those of the node.
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register("upstream_requests", "Requests to other registries by status", self.requests.clone());
        let help = "Pulls that another registry still allows, if it says so";
        registry.register("upstream_rate_limit_remaining", help, self.remaining.clone());
    }
}
