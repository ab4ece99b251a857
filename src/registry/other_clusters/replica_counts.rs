//! The counts of pulls in the report of a replica. They are totals for each day, so a report can be repeated.

use std::cmp::Reverse;

use flotilla_raft::pull_counts::DailyPulls;
use flotilla_raft::second_site::{FollowScope, ReplicaIdentity};
use flotilla_raft::{Registry, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The most counts in a report.
pub(super) const COUNTS_MAX: usize = 20_000;

/// How often a manifest was pulled at a replica on one day.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = FollowerCount))]
pub(crate) struct ReplicaCount {
    #[cfg_attr(test, schema(value_type = String))]
    repository: RepositoryName,
    #[cfg_attr(test, schema(value_type = String))]
    digest: Digest,
    /// The time of the last pull, or the end of an earlier day (UTC), in milliseconds since the Unix epoch.
    time_ms: u64,
    /// All pulls of that day.
    pulls: u32,
}

impl ReplicaCount {
    /// The counts that this site reports to `primary`: those that may have changed since `since_ms`, and the newest if
    /// there are too many. Does blocking I/O.
    pub(crate) fn since(
        registry: &Registry,
        scope: &FollowScope,
        primary: Uuid,
        since_ms: u64,
    ) -> Result<Vec<Self>, StorageError> {
        let mut found = Vec::new();
        registry.each_pull_count(since_ms, |repository, digest, counts| {
            if !scope.covers(repository.as_str()) {
                return;
            }
            for (time_ms, pulls) in counts.totals_for(primary, since_ms) {
                found.push(Self { repository: repository.clone(), digest, time_ms, pulls });
            }
            if found.len() >= 2 * COUNTS_MAX {
                keep_newest(&mut found);
            }
        })?;
        keep_newest(&mut found);
        Ok(found)
    }
}

fn keep_newest(counts: &mut Vec<ReplicaCount>) {
    counts.sort_by_key(|count| Reverse(count.time_ms));
    counts.truncate(COUNTS_MAX);
}

/// The reported counts that would change the state, oldest first. Does blocking I/O.
pub(super) fn new_totals(
    registry: &Registry,
    replica: &ReplicaIdentity,
    mut counts: Vec<ReplicaCount>,
    now_ms: u64,
) -> Result<Vec<DailyPulls>, StorageError> {
    counts.sort_by_key(|count| count.time_ms);
    let mut totals = Vec::new();
    for ReplicaCount { repository, digest, time_ms, pulls } in counts {
        if !replica.scope.covers(repository.as_str()) || registry.manifest(&repository, &digest)?.is_none() {
            continue;
        }
        let mut stored = registry.pull_counts(&repository, &digest)?;
        let total = DailyPulls { repository, digest, time_ms, pulls };
        if stored.add_total(replica.cluster, &total, now_ms).is_some() {
            totals.push(total);
        }
    }
    Ok(totals)
}
