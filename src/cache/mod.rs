//! The pull-through cache. Images of other registries (upstreams) are fetched once for the whole cluster when a client pulls them,
//! and then kept like any other image, until [`eviction`] needs the room.
//!
//! The first reachable node in the placement order of a digest fetches it, or of a name while only the tag is known. All
//! other nodes read from that one. If it cannot reach the upstream, the next one tries. If two nodes disagree about who is
//! first, both fetch, which does no harm.
//!
//! A request enters in [`pull`], which has [`manifests`], [`blobs`] or [`lists`] fetch what is missing through [`client`].
//! The requests of other nodes enter in [`mod@serve`].
//!
//! It **never** writes to an upstream, and never keeps content that does not match its digest.

mod age;
mod attestations;
mod blobs;
mod blocked;
pub(crate) mod client;
mod decoys;
mod eviction;
mod lists;
mod manifests;
mod pull;
mod reserve;
mod running;
pub(crate) mod serve;
mod signatures;
mod single_flight;
mod stored;
mod versions;
mod visibility;
mod whole;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_raft::{Actor, Consensus, Member, RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use parking_lot::Mutex;

pub(crate) use self::age::LocalAge;
use crate::access::PrivateCaches;
use crate::blobs::{Blobs, placement};
use crate::cache::client::{Metrics, Observed, RemoteClient, RemoteError, RemoteRepository};
use crate::documents::in_force::Upstreams;
use crate::documents::upstreams::Upstream;
use crate::http::error::HttpError;
use crate::peers::client::PeerError;
use crate::process::config::Config;
use crate::registry::maintenance::Maintenance;
use crate::registry::oci::Oci;
use attestations::Attestations;
use blobs::Arrival;
use eviction::Full;
use lists::Lists;
use manifests::Manifests;
pub(crate) use pull::serve;
use signatures::FetchedSignatures;
use visibility::Visibilities;

/// How long clients wait for the upstream if there is a copy that they can have.
const COMPARED_WITHIN: Duration = Duration::from_secs(3);

/// When the response with a blob or a list begins at the latest. containerd and docker give up after 30 seconds.
const BEGINS_WITHIN: Duration = Duration::from_secs(20);

/// How long a copy is served without another attempt after the upstream did not answer.
const RETRY_EVERY: Duration = Duration::from_secs(60);

/// How often an upstream that fails is asked again.
const CHECK_EVERY: Duration = Duration::from_secs(10);

/// How often to check that a node for which this one waits still answers.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The actor of tags of fetched images that come from a backup. It is an upstream, so that they do not keep their images from
/// being evicted.
pub(crate) const RESTORING_ACTOR: Actor<'static> = Actor::Upstream("backup");

/// Whether this actor moved a tag because its upstream did.
pub(crate) fn follows_upstream(actor: &str) -> bool {
    let actor = Actor::parse(actor);
    matches!(actor, Actor::Upstream(_)) && actor != RESTORING_ACTOR
}

/// Fetches what clients pull from the repositories of upstreams. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Fetcher(Arc<FetcherInner>);

struct FetcherInner {
    config: Arc<Config>,
    consensus: Consensus,
    blobs: Blobs,
    /// Serves and stores what was fetched.
    oci: Arc<Oci>,
    maintenance: Maintenance,
    /// Held while images are evicted, so that this happens only once at a time.
    full: tokio::sync::Mutex<Full>,
    upstreams: Upstreams,
    client: Mutex<Option<Arc<RemoteClient>>>,
    observed: Observed,
    lists: Lists,
    attestations: Attestations,
    signatures: FetchedSignatures,
    manifests: Manifests,
    visibilities: Visibilities,
    blocked_layers: blocked::BlockedLayers,
    decoys: decoys::Decoys,
    running: running::LastRunning,
    /// When the manifests that run were last cached, and the revision of the settings at that time.
    running_cached: Mutex<Option<(Instant, u64)>>,
    /// The blobs that are on their way. By their repository, too: a client may only see what it could pull there.
    arrivals: Mutex<HashMap<(RepositoryName, Digest), Arrival>>,
}

/// What a review has to know about an image of an upstream, besides what is stored of it.
#[derive(Default)]
pub(crate) struct LookedUp {
    /// The digest of its manifest, if that is blocked and not stored.
    pub(crate) blocked: Option<Digest>,
    /// Why one of its indexes is not stored, so that a blocked manifest in it would be missed.
    pub(crate) unread: Option<String>,
    /// Whether the upstream has its manifest, but it could not be stored.
    pub(crate) is_unkept: bool,
}

/// A repository that belongs to an upstream.
#[derive(Clone)]
struct Cached {
    upstream: Upstream,
    repository: RepositoryName,
    /// Its name at the upstream.
    remote: RepositoryName,
}

impl Cached {
    /// The error for a client that cannot wait any longer.
    fn late(&self) -> RemoteError {
        RemoteError::unavailable(format!("{} does not answer in time", self.upstream.registry()))
    }

    /// The actor of the changes that keep an image.
    fn actor(&self) -> Arc<str> {
        Actor::Upstream(self.upstream.registry()).into()
    }
}

impl Fetcher {
    pub(crate) fn new(blobs: Blobs, oci: Arc<Oci>, maintenance: Maintenance, private_caches: PrivateCaches) -> Self {
        Self(Arc::new(FetcherInner {
            upstreams: maintenance.documents().upstreams(),
            config: blobs.config().clone(),
            consensus: blobs.consensus().clone(),
            blobs,
            oci,
            maintenance,
            full: tokio::sync::Mutex::default(),
            client: Mutex::default(),
            observed: Observed::default(),
            lists: Lists::default(),
            attestations: Attestations::default(),
            signatures: FetchedSignatures::default(),
            manifests: Manifests::default(),
            visibilities: Visibilities::new(private_caches),
            blocked_layers: blocked::BlockedLayers::default(),
            decoys: decoys::Decoys::default(),
            running: running::LastRunning::default(),
            running_cached: Mutex::default(),
            arrivals: Mutex::default(),
        }))
    }

    /// Starts the tasks that keep room for pushes, ask which repositories are public, and notice when a failing upstream works
    /// again.
    pub(crate) fn start(&self, tasks: &flotilla_raft::Tasks) {
        tasks.spawn("room for pushes", |task| self.clone().keep_reserve(task));
        tasks.every_within(
            "public caches",
            visibility::COMPLETED_EVERY,
            flotilla_raft::LONG_ROUND,
            self,
            |this| async move { this.complete_visibilities().await },
        );
        tasks.every_within("running manifests", CHECK_EVERY, flotilla_raft::LONG_ROUND, self, |this| async move {
            this.cache_running_manifests().await
        });
        tasks.every_within("upstreams", CHECK_EVERY, flotilla_raft::LONG_ROUND, self, |this| async move {
            if !this.outages()?.is_empty() {
                this.client()?.check_outages().await;
            }
            Ok::<_, RemoteError>(())
        });
    }

    /// The requests to upstreams.
    pub(crate) fn metrics(&self) -> &Metrics {
        &self.0.observed.metrics
    }

    /// The upstreams at which this node's last request failed, with the error that clients got.
    pub(crate) fn outages(&self) -> Result<Vec<(String, RemoteError)>, StorageError> {
        Ok(self.0.observed.outages.among(&self.0.upstreams.all(self.0.consensus.registry())?))
    }

    /// Whether the settings name any upstream.
    pub(crate) fn has_upstreams(&self) -> bool {
        self.0.upstreams.all(self.0.consensus.registry()).is_ok_and(|upstreams| !upstreams.is_empty())
    }

    /// Fetches a manifest that is not here yet, if its repository has an upstream, and the indexes in it that a review needs.
    pub(crate) async fn look_up(&self, repository: &RepositoryName, reference: &str) -> Result<LookedUp, RemoteError> {
        let Some(cached) = self.cached(repository)? else { return Ok(LookedUp::default()) };
        let found = self.manifest(&cached, reference).await?;
        let Some(unkept) = found.unkept else {
            return Ok(LookedUp {
                blocked: found.blocked,
                unread: self.store_nested_indexes(&cached, reference).await?,
                is_unkept: false,
            });
        };
        // The node that fetched it may have had no quorum, and so not know the block.
        if self.0.consensus.registry().blocked_by(&unkept.digest)?.is_some() {
            return Ok(LookedUp { blocked: Some(unkept.digest), ..LookedUp::default() });
        }
        let unread = unkept.is_index().then(|| "there is no room or no quorum to store its index".to_owned());
        Ok(LookedUp { blocked: None, unread, is_unkept: true })
    }

    /// Whether a repository holds the images of an upstream.
    pub(crate) fn is_cached(&self, repository: &RepositoryName) -> Result<bool, StorageError> {
        Ok(self.cached(repository)?.is_some())
    }

    /// The registry whose images a repository holds, such as `docker.io`; `None` if it has no upstream.
    pub(crate) fn upstream_of(&self, repository: &RepositoryName) -> Result<Option<String>, StorageError> {
        Ok(self.cached(repository)?.map(|cached| cached.upstream.registry().to_owned()))
    }

    /// Checks that clients may push to a repository, or point its tags at other images.
    ///
    /// # Errors
    /// 403 if the repository has an upstream.
    pub(crate) fn check_push(&self, repository: &RepositoryName) -> Result<(), HttpError> {
        let Some(Cached { upstream, .. }) = self.cached(repository)? else { return Ok(()) };
        let message = format!("{repository} holds images of {}: push to another repository", upstream.registry());
        Err(HttpError::forbidden(message))
    }

    /// The upstream of a repository; `None` if it has none.
    fn cached(&self, repository: &RepositoryName) -> Result<Option<Cached>, StorageError> {
        let found = self.0.upstreams.of(self.0.consensus.registry(), repository)?;
        Ok(found.map(|(upstream, remote)| Cached { upstream, repository: repository.clone(), remote }))
    }

    /// The client for the upstreams in force.
    fn client(&self) -> Result<Arc<RemoteClient>, RemoteError> {
        let upstreams = self.0.upstreams.all(self.0.consensus.registry())?;
        let mut known = self.0.client.lock();
        if let Some(client) = known.as_ref().filter(|known| Arc::ptr_eq(&known.upstreams, &upstreams)) {
            return Ok(client.clone());
        }
        let client = RemoteClient::new(upstreams, self.0.observed.clone(), Some(self.0.config.data_dir.clone()));
        Ok(known.insert(Arc::new(client)).clone())
    }

    /// A repository at its upstream.
    fn remote<'a>(&self, cached: &'a Cached) -> Result<RemoteRepository<'a>, RemoteError> {
        let manifest_max = usize::try_from(self.0.config.max_manifest_size.as_u64()).unwrap_or(usize::MAX);
        Ok(RemoteRepository { client: self.client()?, upstream: &cached.upstream, name: &cached.remote, manifest_max })
    }

    /// Waits for the answer of another node that asks the upstream.
    async fn through<T>(
        &self,
        peer: &Member,
        answer: impl Future<Output = Result<T, PeerError>>,
    ) -> Result<T, RemoteError> {
        let answer = self.while_reachable(Some(peer), answer).await;
        answer
            .map_err(|error| RemoteError::of_node(error.to_string()))?
            .map_err(|error| RemoteError::of_node(error.to_string()))
    }

    /// Waits for a node only as long as it can be reached.
    async fn while_reachable<T>(&self, peer: Option<&Member>, work: impl Future<Output = T>) -> Result<T, RemoteError> {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return Ok(done),
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
            if peer.is_some_and(|peer| !self.0.consensus.reachable(peer.id)) {
                return Err(RemoteError::unavailable("the node that fetches it does not answer"));
            }
        }
    }

    /// The nodes that can fetch what `key` names, best first. `None` is this one.
    fn nodes_for(&self, key: &[u8]) -> Vec<Option<Member>> {
        let consensus = &self.0.consensus;
        let members = self.0.consensus.members();
        let this = consensus.node_id();
        let mut ordered = placement::ordered(key, &members, self.0.config.replicas);
        ordered.retain(|id| *id == this || consensus.reachable(*id));
        if !ordered.contains(&this) {
            ordered.push(this);
        }
        ordered.sort_by_cached_key(|id| consensus.fitness_of(*id));
        let peer = |id| members.iter().find(|member| member.id == id && id != this).cloned();
        ordered.into_iter().map(peer).collect()
    }
}
