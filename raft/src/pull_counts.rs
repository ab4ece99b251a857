//! How often manifests and repositories were pulled on each of the last days (docs/reference/retention-and-backup.md). Encoded by position.
//!
//! The requests of one pull may reach different nodes, so nodes only report requests, and the state turns them into
//! pulls. Days are in UTC, and are numbered from the Unix epoch.

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::names::RepositoryName;

/// For how many days pulls are counted, including today.
pub const COUNTED_DAYS: u64 = 30;

/// The length of a day in milliseconds.
pub const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The most days in a row. Only days in the future can make them more than [`COUNTED_DAYS`].
const DAYS_MAX: usize = 2 * COUNTED_DAYS as usize;

/// The most replicas whose pulls of one manifest are counted. With this many, the row still needs no parts.
const COUNTED_REPLICAS_MAX: usize = 100;

/// Pulls that the state does not have yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PullReport {
    /// The requests that one node has answered since its last report. They are added.
    Node {
        /// When the node made the report, in milliseconds since the Unix epoch.
        time_ms: u64,
        /// The manifests with their requests.
        manifests: Vec<RequestedManifest>,
    },
    /// The totals of a site that follows this one. Only their increase is added, so they may be repeated.
    Replica {
        /// The id of the replica's cluster.
        cluster: Uuid,
        /// The totals, oldest first.
        totals: Vec<DailyPulls>,
    },
}

impl PullReport {
    /// The number of its entries.
    pub(crate) fn entries(&self) -> usize {
        match self {
            Self::Node { manifests, .. } => manifests.len(),
            Self::Replica { totals, .. } => totals.len(),
        }
    }
}

/// A manifest that clients have asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestedManifest {
    /// The repository.
    pub repository: RepositoryName,
    /// The manifest's digest.
    pub digest: Digest,
    /// How often they have asked.
    pub requests: ManifestRequests,
}

/// The requests for one manifest, by method.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestRequests {
    /// The number of `GET` requests.
    pub gets: u32,
    /// The number of `HEAD` requests.
    pub heads: u32,
}

impl ManifestRequests {
    /// The pulls that these requests stand for. containerd and docker send a `HEAD`, and then a `GET` unless they have
    /// the image. Other clients only send the `GET`.
    pub fn pulls(self) -> u32 {
        self.gets.max(self.heads)
    }

    /// These requests together with others.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self { gets: self.gets.saturating_add(other.gets), heads: self.heads.saturating_add(other.heads) }
    }

    /// These requests without some of them.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        Self { gets: self.gets.saturating_sub(other.gets), heads: self.heads.saturating_sub(other.heads) }
    }
}

/// All pulls of a manifest at a replica on one day.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DailyPulls {
    /// The repository.
    pub repository: RepositoryName,
    /// The manifest's digest.
    pub digest: Digest,
    /// A time of that day that is not before the last of the pulls, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The number of pulls.
    pub pulls: u32,
}

/// The pulls of a manifest or of a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullCounts {
    /// The time of the last pull, in milliseconds since the Unix epoch; 0 if there was none.
    last_ms: u64,
    /// The days with pulls, oldest first. Old days are dropped with the next pull.
    days: Vec<PullDay>,
    /// The last total that each replica has reported.
    replicas: Vec<ReplicaTotal>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct PullDay {
    day: u64,
    requests: ManifestRequests,
    /// Pulls that are not among `requests`: those at replicas, or those of all images of a repository.
    other_pulls: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct ReplicaTotal {
    /// See [`short_id`].
    cluster: u64,
    day: u64,
    pulls: u32,
}

impl PullDay {
    /// A day is only recorded because of a pull, even if that has added nothing to a repository.
    fn pulls(&self) -> u32 {
        self.requests.pulls().saturating_add(self.other_pulls).max(1)
    }
}

impl PullCounts {
    /// The time of the last pull, in milliseconds since the Unix epoch.
    pub fn last_ms(&self) -> Option<u64> {
        if self.last_ms > 0 { Some(self.last_ms) } else { None }
    }

    /// The pulls of the last [`COUNTED_DAYS`].
    pub fn total(&self, now_ms: u64) -> u64 {
        let recent = self.days.iter().filter(|one| is_counted(one.day, now_ms));
        recent.map(|one| u64::from(one.pulls())).sum()
    }

    /// Adds the requests that a node has answered. Returns by how much the pulls have increased. Without any requests,
    /// only the time of the last pull changes.
    pub fn add_requests(&mut self, time_ms: u64, requests: ManifestRequests) -> u32 {
        if requests.pulls() == 0 {
            self.last_ms = self.last_ms.max(time_ms);
            return 0;
        }
        let day = self.day_of(time_ms);
        let before = day.requests.pulls();
        day.requests = day.requests.plus(requests);
        day.requests.pulls() - before
    }

    /// Adds pulls whose requests are not known.
    pub(crate) fn add_pulls(&mut self, time_ms: u64, pulls: u32) {
        let day = self.day_of(time_ms);
        day.other_pulls = day.other_pulls.saturating_add(pulls);
    }

    /// Adds what is new in the total of a replica. Returns by how much the pulls have increased, or `None` if nothing
    /// has changed. Totals of days that are over for this replica, too old or in the future are ignored.
    pub fn add_total(&mut self, cluster: Uuid, total: &DailyPulls, now_ms: u64) -> Option<u32> {
        let reported = ReplicaTotal { cluster: short_id(cluster), day: total.time_ms / DAY_MS, pulls: total.pulls };
        if reported.pulls == 0 || reported.day > now_ms / DAY_MS || !is_counted(reported.day, now_ms) {
            return None;
        }
        let time_ms = total.time_ms.min(now_ms);
        let known = self.replicas.iter().position(|known| known.cluster == reported.cluster);
        let added = match known.map(|position| self.replicas[position]) {
            Some(last) if (reported.day, reported.pulls) <= (last.day, last.pulls) => return None,
            Some(last) if reported.day == last.day => reported.pulls - last.pulls,
            _ => reported.pulls,
        };

        self.replicas.retain(|other| other.cluster != reported.cluster && is_counted(other.day, now_ms));
        if self.replicas.len() >= COUNTED_REPLICAS_MAX {
            // Without its total, a repeated report could not be recognized.
            return None;
        }
        self.replicas.push(reported);
        self.add_pulls(time_ms, added);
        Some(added)
    }

    /// The totals for the site that this one follows, from the day of `since_ms` on, as [`DailyPulls::time_ms`] and
    /// [`DailyPulls::pulls`]. If that site has followed this one, its own pulls must not return to it.
    pub fn totals_for(&self, source: Uuid, since_ms: u64) -> Vec<(u64, u32)> {
        let has_followed = self.replicas.iter().any(|known| known.cluster == short_id(source));
        let mut totals = Vec::new();
        for one in self.days.iter().filter(|one| one.day >= since_ms / DAY_MS) {
            let pulls = if has_followed { one.requests.pulls() } else { one.pulls() };
            let end_ms = (one.day + 1).saturating_mul(DAY_MS) - 1;
            if pulls > 0 {
                totals.push((end_ms.min(self.last_ms), pulls));
            }
        }
        totals
    }

    /// Moves the pulls that are dated in the future to the present.
    pub(crate) fn limit_to(&mut self, now_ms: u64) {
        let today = now_ms / DAY_MS;
        self.last_ms = self.last_ms.min(now_ms);
        self.replicas.retain(|known| known.day <= today);
        let later = self.days.split_off(self.days.partition_point(|one| one.day <= today));
        for one in later {
            self.add_requests(now_ms, one.requests);
            self.add_pulls(now_ms, one.other_pulls);
        }
    }

    /// Records a pull at this time, and returns its day.
    fn day_of(&mut self, time_ms: u64) -> &mut PullDay {
        let day = time_ms / DAY_MS;
        self.last_ms = self.last_ms.max(time_ms);
        self.days.retain(|one| is_counted(one.day, time_ms));
        if self.days.len() >= DAYS_MAX {
            self.days.pop();
        }
        let position = self.days.partition_point(|one| one.day < day);
        if self.days.get(position).is_none_or(|one| one.day != day) {
            self.days.insert(position, PullDay { day, ..PullDay::default() });
        }
        &mut self.days[position]
    }
}

/// Whether a day is one of the last [`COUNTED_DAYS`], or later.
fn is_counted(day: u64, now_ms: u64) -> bool {
    day + COUNTED_DAYS > now_ms / DAY_MS
}

/// Half of the id of a cluster, which is random.
fn short_id(cluster: Uuid) -> u64 {
    let (high, low) = cluster.as_u64_pair();
    high ^ low
}
