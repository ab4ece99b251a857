//! Whether this node can decide, and on which revision.

use std::time::{Duration, Instant};

use flotilla_raft::WholeState as _;
use flotilla_storage::StorageError;
use tokio::time::timeout;

use super::Admission;
use super::documents::{Compiled, NoDocuments};
use super::lookups::Lookups;
use super::state::AsOf;
use super::webhooks::{AWAITS_RESTORE, Grounds};
use crate::process::config::WithoutQuorum;

/// Read barriers that fail within this time of each other count as one period of stale data. Probes cause one every ten
/// seconds.
const ASKED_WITHIN: Duration = Duration::from_secs(60);

/// How often a decision is made while signatures keep changing.
const ATTEMPTS: usize = 3;

/// Why a node cannot decide anything.
const BEHIND: &str = "this node has not caught up with the cluster since it was started";
pub(super) const UNREADABLE: &str = "this node cannot read its state";

/// The data that a response is based on.
pub(super) struct DecisionBasis {
    pub(super) revision: u64,
    pub(super) documents: Compiled,
    /// Why no decision is possible, if that is the case.
    pub(super) refusal: Option<String>,
    /// Whether the cause is this node, and not an option or a document.
    is_unavailable: bool,
    awaits_restore: bool,
}

impl DecisionBasis {
    /// Why this node leaves pods to `failurePolicy`, if it does.
    fn unavailable(&self) -> Option<String> {
        match &self.refusal {
            Some(refusal) => self.is_unavailable.then(|| refusal.clone()),
            None => self.awaits_restore.then(|| AWAITS_RESTORE.to_owned()),
        }
    }
}

impl Admission {
    /// Reads the current data for decisions. `is_stale` says that there is no quorum to confirm it. Does blocking I/O.
    pub(super) fn standing(&self, is_stale: bool) -> DecisionBasis {
        let revision = self.consensus.applied_index();
        let (documents, unreadable) = match self.documents.at(self.consensus.registry(), revision) {
            Ok(documents) => (documents, None),
            Err(error) => (Compiled::default(), Some(error)),
        };
        let (refusal, is_unavailable) = match (self.too_stale(is_stale), unreadable) {
            (Some(reason), _) => (Some(reason), false),
            // A node that has given up waiting for a quorum serves pulls from its own data, and so it also judges pods.
            _ if !self.readiness.has_caught_up() && !self.readiness.is_started() => (Some(BEHIND.to_owned()), true),
            (None, Some(NoDocuments::Storage(error))) => (Some(format!("{UNREADABLE}: {error}")), true),
            (None, unreadable) => (unreadable.map(|error| error.to_string()), false),
        };
        let awaits_restore = self.consensus.registry().restore().map_or(true, |restore| restore.is_locked());
        DecisionBasis { revision, documents, refusal, is_unavailable, awaits_restore }
    }

    /// Calls `decide` with the current data, and again if the signatures that it read have changed in the meantime. Also returns
    /// the reason if this node cannot decide anything. Does blocking I/O.
    pub(super) fn on_grounds<T>(
        &self,
        is_stale: bool,
        lookups: &Lookups,
        decide: impl Fn(&Grounds<'_>, &AsOf<'_>) -> Result<T, StorageError>,
    ) -> Result<(T, Option<String>), StorageError> {
        let mut attempt = 1;
        loop {
            let basis = self.standing(is_stale);
            let unavailable = basis.unavailable();
            let DecisionBasis { revision, documents, refusal, awaits_restore, .. } = basis;
            let facts = AsOf::new(self.consensus.registry().clone(), documents, revision, lookups);
            let policies = &facts.documents.policies;
            let now_ms = self.consensus.now_ms();
            let grounds = Grounds { facts: &facts, policies, now_ms, is_stale, refusal, awaits_restore };
            let decided = decide(&grounds, &facts)?;
            // A signature that is missed never admits an image, so the last attempt is safe in any case.
            if attempt == ATTEMPTS || !facts.is_outdated()? {
                return Ok((decided, unavailable));
            }
            attempt += 1;
        }
    }

    /// Why this node answers reviews with 503, if it does. Does blocking I/O.
    pub(crate) fn unavailable(&self) -> Option<String> {
        self.standing(!self.consensus.is_in_touch()).unavailable()
    }

    /// Why the options forbid decisions with this node's data, if they do.
    fn too_stale(&self, is_stale: bool) -> Option<String> {
        if !is_stale {
            return None;
        }
        let stale_for = self.stale.lock().map_or(Duration::ZERO, |(since, _)| since.elapsed());
        let settings = &self.config.admission;
        let lost = self.consensus.quorum_lost_for().max(stale_for);
        match (settings.without_quorum, settings.max_staleness) {
            (WithoutQuorum::Deny, _) => Some(
                "the registry has no quorum, and admission.without_quorum is deny: bring back a majority of its nodes"
                    .into(),
            ),
            (WithoutQuorum::Local, Some(limit)) if lost > limit => Some(format!(
                "the registry has no quorum, and this node's data may be {} s old, more than \
                 admission.max_staleness allows",
                lost.as_secs()
            )),
            (WithoutQuorum::Local, Some(_)) if !self.readiness.has_caught_up() && !self.consensus.is_in_touch() => {
                Some(
                    "the registry has had no quorum since this node started, so its data may be older than \
                 admission.max_staleness allows"
                        .into(),
                )
            }
            (WithoutQuorum::Local, _) => None,
        }
    }

    /// Waits for up to `max_wait` until this node is up to date. Returns whether its data may be stale.
    pub(super) async fn catch_up(&self, max_wait: Duration) -> bool {
        let is_stale = !matches!(timeout(max_wait, self.consensus.read_barrier()).await, Ok(Ok(())));
        let mut stale = self.stale.lock();
        let now = Instant::now();
        // If the last failure was long ago, nothing is known about the time since then, so a new period starts.
        let since = stale.filter(|(_, last)| now - *last < ASKED_WITHIN).map_or(now, |(since, _)| since);
        *stale = is_stale.then_some((since, now));
        drop(stale);
        if !is_stale {
            self.readiness.caught_up();
        }
        is_stale
    }
}
