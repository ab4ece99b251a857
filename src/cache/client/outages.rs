//! Which registries fail, as this node's last requests show.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use reqwest::Response;
use reqwest::header::CONTENT_TYPE;

use super::response::remaining_pulls;
use super::{Fault, RemoteError};
use crate::documents::upstreams::Upstream;
use crate::process::outgoing::header;

/// How long a failure counts if no client causes another one.
const REMEMBERED_FOR: Duration = Duration::from_secs(60 * 60);

/// The last failure of each registry. Cheap to clone; clones share them.
#[derive(Clone, Default)]
pub(crate) struct Outages(Arc<Mutex<BTreeMap<String, Outage>>>);

#[derive(Clone)]
pub(super) struct Outage {
    pub(super) upstream: Upstream,
    /// The repository of the request that failed.
    pub(super) image: String,
    /// Its path after `/v2/`.
    pub(super) path: String,
    pub(super) error: RemoteError,
    at: Instant,
}

impl Outages {
    /// The names of the registries among these that fail, with the reasons.
    pub(crate) fn among(&self, upstreams: &[Upstream]) -> Vec<(String, RemoteError)> {
        let named = |outage: Outage| (outage.upstream.registry().to_owned(), outage.error);
        self.current(upstreams).into_iter().map(named).collect()
    }

    /// The failures of these upstreams. Forgets all others, and those from before an upstream was changed.
    pub(super) fn current(&self, upstreams: &[Upstream]) -> Vec<Outage> {
        let mut outages = self.0.lock();
        outages.retain(|_, outage| outage.at.elapsed() < REMEMBERED_FOR && upstreams.contains(&outage.upstream));
        outages.values().cloned().collect()
    }

    pub(super) fn note(&self, upstream: &Upstream, image: &str, path: &str, result: &Result<Response, RemoteError>) {
        let mut outages = self.0.lock();
        let registry = upstream.registry();
        let is_limited = outages.get(registry).is_some_and(|outage| outage.error.is_limit());
        match (failure(upstream, path, result), result) {
            (Some(error), _) => {
                let upstream = upstream.clone();
                let image = image.to_owned();
                let path = path.to_owned();
                outages.insert(registry.to_owned(), Outage { upstream, image, path, error, at: Instant::now() });
            }
            // Docker Hub still answers HEAD while it refuses pulls.
            (None, Ok(answer)) if !is_limited || remaining_pulls(answer) != Some(0) => drop(outages.remove(registry)),
            (None, _) => {}
        }
    }

    /// Ends an outage if its request no longer fails.
    pub(super) fn note_repeated(&self, outage: &Outage, result: &Result<Response, RemoteError>) {
        if failure(&outage.upstream, &outage.path, result).is_none() {
            self.0.lock().retain(|registry, known| registry != outage.upstream.registry() || known.at != outage.at);
        }
    }
}

/// What a result says against the registry as a whole.
fn failure(upstream: &Upstream, path: &str, result: &Result<Response, RemoteError>) -> Option<RemoteError> {
    match result {
        Ok(answer) => {
            let is_page = header::<String>(answer, CONTENT_TYPE).is_some_and(|kind| kind.starts_with("text/html"));
            let message = || format!("{} sends a web page instead of a manifest", upstream.registry());
            (is_page && path.contains("/manifests/")).then(|| RemoteError::invalid(message()))
        }
        Err(error) => (error.fault() != Fault::Item).then(|| error.clone()),
    }
}
