//! Which registries fail, as this node's last requests show.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use reqwest::Response;

use super::response::remaining_pulls;
use super::{Fault, RemoteError};
use crate::documents::upstreams::Upstream;

/// How long a failure counts if no request follows it. Other nodes may have been asked since.
const REMEMBERED_FOR: Duration = Duration::from_secs(60 * 60);

/// The last failure of each registry. Cheap to clone; clones share them.
#[derive(Clone, Default)]
pub(crate) struct Outages(Arc<Mutex<BTreeMap<String, Outage>>>);

struct Outage {
    url: String,
    error: RemoteError,
    at: Instant,
}

impl Outages {
    /// The names of the registries among these that fail, with the reasons. Forgets all others.
    pub(crate) fn among(&self, upstreams: &[Upstream]) -> Vec<(String, RemoteError)> {
        let mut outages = self.0.lock();
        outages.retain(|registry, outage| {
            let is_same = |upstream: &Upstream| upstream.registry() == registry && upstream.url() == outage.url;
            outage.at.elapsed() < REMEMBERED_FOR && upstreams.iter().any(is_same)
        });
        outages.iter().map(|(registry, outage)| (registry.clone(), outage.error.clone())).collect()
    }

    pub(super) fn note(&self, upstream: &Upstream, result: &Result<Response, RemoteError>) {
        let (mut outages, registry) = (self.0.lock(), upstream.registry());
        let is_limited = outages.get(registry).is_some_and(|outage| outage.error.is_limit());
        match result {
            // Docker Hub still answers HEAD while it refuses pulls.
            Ok(answer) if is_limited && remaining_pulls(answer) == Some(0) => {}
            Ok(_) => drop(outages.remove(registry)),
            Err(error) if error.fault() == Fault::Item => {}
            Err(error) => {
                outages.insert(
                    registry.to_owned(),
                    Outage { url: upstream.url(), error: error.clone(), at: Instant::now() },
                );
            }
        }
    }
}
