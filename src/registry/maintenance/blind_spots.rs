//! The reasons why this site may not know about all pulls and all running images. As long as one of them applies to a
//! repository, nobody can tell which of its images are unused.

use flotilla_raft::pull_counts::{COUNTED_DAYS, DAY_MS};
use flotilla_raft::second_site::{FollowRecord, FollowRole, FollowScope};
use flotilla_raft::{RepositoryName, WholeState as _};
use flotilla_storage::StorageError;
use uuid::Uuid;

use super::Maintenance;
use crate::process::blocking::blocking;
use crate::registry::other_clusters::replicas::{ReplicaDoubt, ReplicaState};
use crate::values::timestamp::whole_days;

/// For how long an image must not have been pulled or pushed to be unused, in milliseconds.
pub(super) const UNUSED_AFTER_MS: u64 = COUNTED_DAYS * DAY_MS;

/// One reason why an image may be in use although nothing says so.
pub(super) struct BlindSpot {
    /// The repositories that it applies to; `None` for all.
    scope: Option<FollowScope>,
    /// Those in `scope` that it does not apply to.
    except: FollowScope,
    /// The reason, without the names of clusters, sites or accounts.
    pub(super) reason: String,
    /// The names and the remedy, for clients that may audit; empty if there is nothing to add.
    pub(super) detail: String,
    /// It hides no pull after this time, in milliseconds since the Unix epoch.
    pub(super) until_ms: u64,
}

impl BlindSpot {
    /// A reason that applies to all repositories.
    pub(super) fn everywhere(reason: impl Into<String>, detail: impl Into<String>) -> Self {
        Self {
            scope: None,
            except: FollowScope::default(),
            reason: reason.into(),
            detail: detail.into(),
            until_ms: u64::MAX,
        }
    }

    /// The node could not find out what runs in its own Kubernetes cluster.
    pub(super) fn of_kubernetes(detail: String) -> Self {
        Self::everywhere("it is not known which images run in Kubernetes", detail)
    }

    /// A reason that applies to the repositories of a `follow` document.
    fn of_follow(record: &FollowRecord, reason: impl Into<String>) -> Self {
        Self {
            scope: Some(record.scope.clone()),
            except: record.standing.caches.clone().unwrap_or_default(),
            reason: reason.into(),
            detail: format!("see {}", record.name),
            until_ms: u64::MAX,
        }
    }

    fn of_replica(replica: &ReplicaState) -> Option<Self> {
        let (what, remedy) = match replica.doubt? {
            ReplicaDoubt::Silent => ("is silent", "start it, or take the permission follow from its account"),
            ReplicaDoubt::Unreported => ("has not reported lately", "try again, or read its log"),
            ReplicaDoubt::Unsure => (
                "has not finished its report, does not know what runs there, or has a release that does not say",
                "try again, or run `flotilla status` there",
            ),
        };
        let spot = Self::everywhere(format!("a replica site {what}"), format!("{}: {remedy}", replica.name));
        Some(Self { scope: Some(replica.scope.clone()), ..spot })
    }

    pub(super) fn applies_to(&self, repository: &RepositoryName) -> bool {
        let name = repository.as_str();
        self.scope.as_ref().is_none_or(|scope| scope.covers(name)) && !self.except.covers(name)
    }

    pub(super) fn applies_everywhere(&self) -> bool {
        self.scope.is_none()
    }
}

impl Maintenance {
    /// Whether images in `scope` may run although the last search has not found them. The site `besides` does not count
    /// as a replica.
    pub(crate) async fn may_miss_running(&self, scope: &FollowScope, besides: Uuid) -> Result<bool, StorageError> {
        let mut replicas = self.replicas().states().await?;
        replicas.retain(|replica| replica.cluster != besides && replica.scope.overlaps(scope));
        Ok(!self.blind_spots_of_others(&replicas).await?.is_empty())
    }

    /// What Kubernetes and these replicas have not said. Call it after a search for the images in use.
    pub(super) async fn blind_spots_of_others(
        &self,
        replicas: &[ReplicaState],
    ) -> Result<Vec<BlindSpot>, StorageError> {
        let mut spots = Vec::from_iter(replicas.iter().filter_map(BlindSpot::of_replica));
        let clusters = self.reporters().current().await?;
        for doubt in clusters.iter().filter_map(|cluster| cluster.doubt()) {
            let detail = format!("{doubt}: see `flotilla reporter list`");
            spots.push(BlindSpot::everywhere("a Kubernetes cluster is silent", detail));
        }
        spots.extend(self.why_own_workloads_are_unknown(&clusters).map(BlindSpot::of_kubernetes));
        Ok(spots)
    }

    /// Why the counts may lack pulls of the last 30 days.
    pub(super) async fn blind_spots_of_counts(&self) -> Result<Vec<BlindSpot>, StorageError> {
        let this = self.clone();
        blocking(move || this.read_blind_spots_of_counts()).await?
    }

    fn read_blind_spots_of_counts(&self) -> Result<Vec<BlindSpot>, StorageError> {
        let registry = self.consensus.registry();
        let counted_ms = registry.pulls_counted_since_ms()?;
        let timeline = self.consensus.timeline()?;
        if timeline.is_ahead() || timeline.is_resetting {
            return Ok(vec![BlindSpot::everywhere("the time of this registry is wrong", "see `flotilla status`")]);
        }

        let too_recent = |event: &str, since_ms: u64| {
            let days = timeline.now_ms.saturating_sub(since_ms) / DAY_MS;
            let reason =
                format!("{event}, so pulls are only known for {}, not for {COUNTED_DAYS} days", whole_days(days));
            if days < COUNTED_DAYS { Some(reason) } else { None }
        };
        // A gap may also be a restore of older disks, which lack the pulls of that time.
        let gap = timeline.last_gap().filter(|gap| gap.until_ms > counted_ms);
        let shortage = match gap {
            Some(gap) => too_recent("this registry was off or has been restored", gap.until_ms),
            None => too_recent("this registry has been installed or upgraded recently", counted_ms),
        };
        let until_ms = gap.map_or(counted_ms, |gap| gap.until_ms);
        let mut spots =
            Vec::from_iter(shortage.map(|reason| BlindSpot { until_ms, ..BlindSpot::everywhere(reason, "") }));

        for record in registry.follows()? {
            if !record.role.takes_pushes() {
                let reason = "another site leads, and only that site knows all pulls: ask there";
                spots.push(BlindSpot::of_follow(&record, reason));
            } else if let Some(since_ms) = self.taken_over_ms(&record)?
                && let Some(reason) = too_recent("this site has taken over from another one", since_ms)
            {
                spots.push(BlindSpot { until_ms: since_ms, ..BlindSpot::of_follow(&record, reason) });
            }
        }
        Ok(spots)
    }

    /// When this site stopped being a copy of another one; `None` if it has led from the start. Does blocking I/O.
    pub(super) fn taken_over_ms(&self, record: &FollowRecord) -> Result<Option<u64>, StorageError> {
        if record.role == FollowRole::Released {
            // The record does not say when its document was deleted.
            let deletion = self.consensus.registry().document_version(&record.name, None)?;
            let deleted_ms = deletion.map_or(0, |(_, version)| version.time_ms);
            return Ok(Some(deleted_ms.max(record.since_ms).max(record.reached_ms)));
        }
        Ok(if record.has_taken_over() { Some(record.since_ms) } else { None })
    }
}
