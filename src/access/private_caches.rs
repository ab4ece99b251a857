//! Which repositories of a cache the rules for `anonymous` do not reach.
//!
//! The credentials of an upstream are often only meant to raise its rate limit, but they also open the private
//! repositories of their account. So strangers only get what the upstream is known to serve without credentials. The
//! cache asks the upstream, and notes the answers here. The state keeps them for restarts and outages.

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_raft::{Consensus, RepositoryName, UpstreamVisibility, WholeState as _, level};
use flotilla_storage::StorageError;
use quick_cache::sync::Cache;

use crate::documents::in_force::Upstreams;
use crate::documents::upstreams::Upstream;

/// The most answers that a node remembers. The state has those for all repositories that exist.
const ANSWERS_MAX: usize = 100_000;

/// For at least this long, an answer that this node has got counts more than the one in the state.
const PREFERRED_FOR: Duration = Duration::from_secs(60);

/// What upstreams have answered to requests without credentials. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PrivateCaches {
    consensus: Consensus,
    upstreams: Upstreams,
    answers: Arc<Cache<RepositoryName, (Instant, UpstreamVisibility)>>,
}

impl PrivateCaches {
    pub(crate) fn new(consensus: Consensus, upstreams: Upstreams) -> Self {
        Self { consensus, upstreams, answers: Arc::new(Cache::new(ANSWERS_MAX)) }
    }

    /// Whether strangers may not read a repository, whatever the rules for `anonymous` say.
    pub(super) fn withholds(&self, repository: &RepositoryName) -> bool {
        if self.consensus.level() < level::PRIVATE_CACHES {
            return false;
        }
        match self.upstreams.of(self.consensus.registry(), repository) {
            Ok(Some((upstream, _))) => self.is_private(&upstream, repository).unwrap_or(true),
            Ok(None) => self.consensus.registry().was_private(repository).unwrap_or(true),
            Err(_) => true,
        }
    }

    /// Whether a repository of an upstream may have images that are not meant for strangers.
    pub(crate) fn is_private(&self, upstream: &Upstream, repository: &RepositoryName) -> Result<bool, StorageError> {
        if upstream.shares_private() {
            return Ok(false);
        }
        match self.known(upstream, repository)? {
            Some(known) => Ok(!known.is_public),
            None => Ok(upstream.credentials.is_some() || self.consensus.registry().was_private(repository)?),
        }
    }

    /// The best answer that this node has.
    pub(crate) fn known(
        &self,
        upstream: &Upstream,
        repository: &RepositoryName,
    ) -> Result<Option<UpstreamVisibility>, StorageError> {
        let own = self.answers.get(repository).filter(|(_, answer)| answer.source == upstream.source(repository));
        if let Some((at, answer)) = own
            && at.elapsed() < upstream.fresh_for.max(PREFERRED_FOR)
        {
            return Ok(Some(answer));
        }
        Ok(self.stored(upstream, repository)?.or(own.map(|(_, answer)| answer)))
    }

    /// The answer in the state.
    pub(crate) fn stored(
        &self,
        upstream: &Upstream,
        repository: &RepositoryName,
    ) -> Result<Option<UpstreamVisibility>, StorageError> {
        let stored = self.consensus.registry().visibility(repository)?;
        Ok(stored.filter(|stored| stored.source == upstream.source(repository)))
    }

    /// Notes what an upstream has just answered.
    pub(crate) fn note(&self, repository: RepositoryName, answer: UpstreamVisibility) {
        self.answers.insert(repository, (Instant::now(), answer));
    }
}
