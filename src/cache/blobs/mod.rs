//! The path of a blob that is not in its repository yet.
//!
//! ```text
//! upstream ──► first node ──► other holders ──► other nodes      each writes a file that grows: its arrival
//!                  │                │                │
//!               clients          clients          clients        each reads the arrival of its node
//! ```
//!
//! - **Who waits:** clients ([`respond`]) and other nodes only read an [`arrival`]. A node has one for each blob, which one
//!   task fills: the [`download`]. The last byte is held back until the digest has been verified. A range that
//!   is far [`ahead`] of it comes from the upstream meanwhile.
//! - **Who fetches:** the first reachable node in the placement order of the digest asks the upstream, and the other holders
//!   ask that node ([`source`]). A node that reads from another one refuses such requests. All other nodes ask their nearest
//!   holder to relay the blob, and refuse to relay it themselves. So nodes never wait in a circle.
//! - **If a node dies**, each download asks the next node for the rest, at the byte that it has reached ([`attempts`]). Its
//!   clients only notice a pause.
//! - **Who stores it:** the node that asked the upstream names the blob in the log. If it does not, the others do ([`keep`]).

mod ahead;
mod arrival;
mod attempts;
mod download;
mod keep;
mod respond;
mod source;

use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use actix_web::http::StatusCode;
use flotilla_raft::WholeState as _;
use flotilla_raft::{Member, actor};
use flotilla_storage::{Digest, StorageError};
use tokio::sync::watch;

use crate::blobs::placement;
use crate::cache::client::RemoteError;
use crate::cache::{Cached, Fetcher};
use crate::process::request_id;
pub(super) use arrival::Arrival;
use arrival::Progress;

/// The most blobs that are fetched at a time.
const ARRIVALS_MAX: usize = 200;

/// The most blobs that are fetched from one upstream at a time. A slow upstream must not block the others.
const ARRIVALS_EACH: usize = 60;

/// The pause before the next attempt.
const PAUSE: Duration = Duration::from_millis(200);

/// The task that fills an arrival.
struct BlobDownload {
    fetcher: Fetcher,
    cached: Cached,
    digest: Digest,
    /// Whether another node relies on this one to ask the upstream.
    for_peer: bool,
    /// The holder that is asked first, if the blob does not belong on this node.
    relay: Option<Member>,
    progress: watch::Sender<Progress>,
}

/// Who wants a blob that is not in its repository yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WantedBy {
    /// A client, or a task of this node.
    Client,
    /// Another node, which relies on this one to ask the upstream.
    Holder,
    /// Another node, on which the blob does not belong.
    Neighbour,
}

/// Why a download was interrupted.
struct Interrupted {
    problem: RemoteError,
    /// Whether another attempt would have the same result.
    is_final: bool,
}

impl From<RemoteError> for Interrupted {
    fn from(problem: RemoteError) -> Self {
        Self { is_final: problem.is_final(), problem }
    }
}

impl From<StorageError> for Interrupted {
    fn from(error: StorageError) -> Self {
        RemoteError::from(error).into()
    }
}

impl Fetcher {
    /// Whether the repository has a blob that some node can still read.
    async fn has(&self, cached: &Cached, digest: &Digest) -> Result<bool, StorageError> {
        let registry = self.0.consensus.registry();
        let Some(link) = registry.link(&cached.repository, digest)? else { return Ok(false) };
        // The blob of a deleted image is not served from here, but the upstream may still have that image.
        Ok(!registry.is_only_deleted(&cached.repository, digest, &link)? && self.0.blobs.is_available(digest).await?)
    }

    /// Fetches a blob unless it is here, and waits until it is stored, if there is room.
    pub(super) async fn keep_blob(&self, cached: &Cached, digest: Digest) -> Result<(), RemoteError> {
        if self.has(cached, &digest).await? {
            Ok(())
        } else {
            self.arrival(cached, digest, WantedBy::Client)?.end().await
        }
    }

    /// The nearest holder of a blob that does not belong on this node. `None` if that holder asks the upstream itself.
    fn relay_for(&self, digest: &Digest) -> Option<Member> {
        let blobs = &self.0.blobs;
        let placed = placement::placed(digest, &self.0.consensus.members(), blobs.copies_of(digest));
        let first = self.nodes_for(digest.as_bytes()).into_iter().next()??;
        let nearest = blobs.holders_to_ask(digest).pop_front()?;
        let is_relay = !placed.contains(&blobs.node_id()) && placed.contains(&nearest.id) && nearest.id != first.id;
        is_relay.then_some(nearest)
    }

    /// Begins to fetch a blob, unless that has already begun.
    pub(super) fn arrival(&self, cached: &Cached, digest: Digest, wanted_by: WantedBy) -> Result<Arrival, RemoteError> {
        let for_peer = wanted_by == WantedBy::Holder;
        let relay = if wanted_by == WantedBy::Client { self.relay_for(&digest) } else { None };
        let registry: Arc<str> = cached.upstream.registry().into();
        let mut arrivals = self.0.arrivals.lock();
        let of_upstream = || arrivals.values().filter(|arrival| arrival.registry == registry);
        let is_full = arrivals.len() >= ARRIVALS_MAX
            || of_upstream().count() >= ARRIVALS_MAX - ARRIVALS_EACH
            || of_upstream().filter(|arrival| !arrival.is_relayed()).count() >= ARRIVALS_EACH;
        match arrivals.entry((cached.repository.clone(), digest)) {
            Entry::Occupied(known) => Ok(known.get().clone()),
            Entry::Vacant(_) if is_full => Err(RemoteError::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too many blobs are being fetched; try again later",
            )),
            Entry::Vacant(free) => {
                let (progress, arrival) = Arrival::begin(registry, for_peer, relay.is_some());
                let download =
                    BlobDownload { fetcher: self.clone(), cached: cached.clone(), digest, for_peer, relay, progress };
                // It continues if all clients disconnect.
                tokio::spawn(request_id::keep(actor::on_behalf_of(cached.actor(), download.run())));
                Ok(free.insert(arrival).clone())
            }
        }
    }
}
