//! The sites that follow this one. They report what runs and what is pulled there, and retention spares that
//! (docs/adr/0030).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_raft::pull_counts::{DAY_MS, DailyPulls, PullReport};
use flotilla_raft::second_site::{FollowScope, ReplicaIdentity, ReplicaRecord, ReplicasAction};
use flotilla_raft::{Actor, Command, Consensus, Pulled, Registry, ReportedImage, RepositoryName, Tag, WholeState as _};
use flotilla_storage::planted::Bug;
use flotilla_storage::{Algorithm, Digest, StorageError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::protocol::{ENTRIES_MAX, at_most};
use super::replica_counts::{COUNTS_MAX, ReplicaCount, new_totals};
use super::{LOOK_EVERY, differences};
use crate::documents::access::{ADMINS, Permission, subjects};
use crate::documents::in_force::InForce;
use crate::http::error::{HttpError, blocking_http};
use crate::process::blocking::blocking;
use crate::registry::other_clusters::contacts::{Aged, Contacts, REPLICAS_MAX, ReplicaContact, SILENT_AFTER};
use crate::values::timestamp::rfc3339;

/// How long a report counts, in milliseconds.
const COUNTS_FOR_MS: u64 = 30 * DAY_MS;

/// How often a report without changes is written again, in milliseconds.
const RENEWED_EVERY_MS: u64 = DAY_MS;

/// A reported pull is only recorded if the last recorded pull is this much older, in milliseconds.
const PULL_ACCURACY_MS: u64 = 60 * 60 * 1000;

/// The most replicas with one account, so that one account cannot leave the others without room.
const OF_ONE_ACCOUNT_MAX: usize = REPLICAS_MAX / 4;

/// The most images, or pulls, in one log entry.
const ONE_ENTRY: usize = 200;

/// What is in use at a replica.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = FollowerReport))]
pub(crate) struct ReplicaReport {
    /// Whether `images` is known. If not, the last list stays.
    pub(crate) has_images: bool,
    /// Up to 50,000 images that run or can start there, as `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
    #[serde(deserialize_with = "at_most::<ENTRIES_MAX, _, _>")]
    pub(crate) images: Vec<String>,
    /// Up to 50,000 manifests that were pulled there.
    #[serde(deserialize_with = "at_most::<ENTRIES_MAX, _, _>")]
    pub(crate) pulls: Vec<ReplicaPull>,
    /// Up to 20,000 counts of pulls there.
    #[serde(default, deserialize_with = "at_most::<COUNTS_MAX, _, _>")]
    pub(crate) counts: Vec<ReplicaCount>,
    /// Whether `images` may be incomplete, for example because a Kubernetes cluster is silent.
    pub(crate) is_unsure: bool,
}

/// The last pull of a manifest at a replica.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = FollowerPull))]
pub(crate) struct ReplicaPull {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) repository: RepositoryName,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    /// How long ago it was, in milliseconds.
    pub(crate) age_ms: u64,
}

/// A site that follows this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = FollowerStatus))]
pub(crate) struct ReplicaStatus {
    /// The id of its cluster.
    pub(crate) cluster: String,
    /// The account that it logs in with; empty without logins.
    pub(crate) account: String,
    pub(crate) repositories: Vec<String>,
    /// The revision of this site that its tags equal; null if there is none, or if it is not known.
    pub(crate) revision: Option<u64>,
    /// For how long changes may have been missing there.
    pub(crate) lag_seconds: u64,
    /// When it last asked, in RFC 3339 format. After a restart of all nodes, this may be a day early.
    pub(crate) last_contact: String,
    /// Whether it has not asked for 20 seconds.
    pub(crate) silent: bool,
    /// Always false.
    pub(crate) upgrade_pending: bool,
    /// Always false.
    #[serde(default)]
    pub(crate) lacks_teams: bool,
}

impl ReplicaStatus {
    /// The replica's cluster and account, for people.
    pub(crate) fn name(&self) -> String {
        if self.account.is_empty() { self.cluster.clone() } else { format!("{} ({})", self.cluster, self.account) }
    }
}

/// A replica, and whether this site knows what is in use there.
pub(crate) struct ReplicaState {
    /// See [`ReplicaStatus::name`].
    pub(crate) name: String,
    pub(crate) cluster: Uuid,
    pub(crate) scope: FollowScope,
    /// `None` if its report is complete and up to date.
    pub(crate) doubt: Option<ReplicaDoubt>,
}

/// Why it is not known what is in use at a replica.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ReplicaDoubt {
    Silent,
    /// It asks for changes, but its reports do not arrive.
    Unreported,
    /// It has said that its report may be incomplete, or only a part of that report is stored.
    Unsure,
}

/// An image that a replica uses.
pub(crate) enum UsedAtReplica {
    Tag(RepositoryName, Tag),
    Digest(RepositoryName, Digest),
}

impl UsedAtReplica {
    fn parse(name: &str) -> Option<Self> {
        if let Some((repository, digest)) = name.split_once('@') {
            return Some(Self::Digest(repository.parse().ok()?, digest.parse().ok()?));
        }
        let (repository, tag) = name.split_once(':')?;
        Some(Self::Tag(repository.parse().ok()?, tag.parse().ok()?))
    }

    fn repository(&self) -> &RepositoryName {
        let (Self::Tag(repository, _) | Self::Digest(repository, _)) = self;
        repository
    }
}

/// A replica that has asked lately, or has a report that still counts.
struct KnownReplica {
    replica: ReplicaIdentity,
    contact: Option<Aged<ReplicaContact>>,
    /// When the replica's report was last written, in milliseconds since the Unix epoch.
    reported_ms: u64,
}

impl KnownReplica {
    /// The replica's last request; `None` if the replica is silent.
    fn active(&self) -> Option<&ReplicaContact> {
        self.contact.as_ref().filter(|heard| heard.age < SILENT_AFTER).map(|heard| &heard.contact)
    }

    fn status(&self, now_ms: u64) -> ReplicaStatus {
        let contact = self.contact.as_ref().map(|heard| &heard.contact);
        let age_ms = match &self.contact {
            Some(heard) => heard.age.as_millis() as u64,
            None => now_ms.saturating_sub(self.reported_ms),
        };
        let silent = self.active().is_none();
        let own_lag = contact.map_or(0, |contact| contact.lag_seconds);
        ReplicaStatus {
            cluster: self.replica.cluster.to_string(),
            account: self.replica.account.clone(),
            repositories: self.replica.scope.0.clone(),
            revision: contact.and_then(|contact| contact.revision),
            lag_seconds: if silent { own_lag.saturating_add(age_ms / 1000) } else { own_lag },
            last_contact: rfc3339(now_ms.saturating_sub(age_ms)),
            silent,
            upgrade_pending: false,
            lacks_teams: false,
        }
    }
}

/// The replicas of this site, on one node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Replicas {
    consensus: Consensus,
    documents: InForce,
    contacts: Contacts,
    /// Whether clients need not log in.
    is_open: bool,
}

impl Replicas {
    /// Creates the node's view of the replicas. `is_open` says that clients need not log in.
    pub(crate) fn new(consensus: Consensus, documents: InForce, contacts: Contacts, is_open: bool) -> Self {
        Self { consensus, documents, contacts, is_open }
    }

    /// The key of a replica. It includes the account, so that no other account can replace its report.
    pub(crate) fn key(replica: &ReplicaIdentity) -> String {
        let text = format!("{} {} {}", replica.account, replica.cluster, replica.scope.0.join(","));
        format!("{:.32}", Digest::of(Algorithm::Sha256, text.as_bytes()).hex())
    }

    /// The images that are in use at all replicas, except at the site `besides`. Does blocking I/O.
    pub(crate) fn images(&self, besides: Option<Uuid>) -> Result<Vec<UsedAtReplica>, StorageError> {
        let registry = self.consensus.registry();
        let mut found = Vec::new();
        for (key, record) in registry.replica_sites()? {
            if Some(record.replica.cluster) == besides || !self.counts(&record)? {
                continue;
            }
            let may_follow = self.permission_of(&record.replica)?;
            let images = registry.replica_images(&key)?;
            let images = images.iter().filter_map(|entry| UsedAtReplica::parse(&entry.image));
            found.extend(images.filter(|image| may_follow(Some(image.repository()))));
        }
        if Bug::IgnoreFollowerReports.is_planted() {
            found.clear();
        }
        Ok(found)
    }

    /// Whether a report is recent enough, and its account may still follow anything. Does blocking I/O.
    fn counts(&self, record: &ReplicaRecord) -> Result<bool, StorageError> {
        let is_recent = self.consensus.timeline()?.running_since_ms(record.time_ms) < COUNTS_FOR_MS;
        Ok(is_recent && self.permission_of(&record.replica)?(None))
    }

    /// Returns a function that says whether the account of a replica may currently follow a repository or, given
    /// `None`, any repository at all. Does blocking I/O.
    fn permission_of(
        &self,
        replica: &ReplicaIdentity,
    ) -> Result<impl Fn(Option<&RepositoryName>) -> bool + use<>, StorageError> {
        let registry = self.consensus.registry();
        // Other clients have no document, so their groups are those of their last login.
        let groups = match Actor::parse(&replica.account) {
            Actor::Robot(name) => {
                let robot = self.documents.robots(registry)?.into_iter().find(|robot| robot.content.name == name);
                // No rule lets the robot of a team follow.
                robot.filter(|robot| robot.content.team.is_none()).map(|robot| robot.content.groups.clone())
            }
            user @ Actor::User(name) if user.issuer().is_none() => {
                let user = self.documents.users(registry)?.into_iter().find(|user| user.content.name == name);
                user.map(|user| user.content.groups.clone())
            }
            _ => Some(replica.groups.clone()),
        };
        let may_all = self.is_open || groups.iter().flatten().any(|group| group == ADMINS);
        let subjects = groups.map(|groups| subjects(&replica.account, &groups)).unwrap_or_default();
        let rules = self.documents.access(registry)?;
        Ok(move |repository: Option<&RepositoryName>| {
            may_all || rules.allowing(&subjects, Permission::Admin, Permission::Follow, repository).is_some()
        })
    }

    /// All replicas as far as this node knows. Does blocking I/O.
    fn known(&self) -> Result<Vec<KnownReplica>, StorageError> {
        let registry = self.consensus.registry();
        let mut known = BTreeMap::new();
        for (key, record) in registry.replica_sites()? {
            if self.counts(&record)? {
                known.insert(key, KnownReplica { replica: record.replica, contact: None, reported_ms: record.time_ms });
            }
        }
        for (key, heard) in self.contacts.replicas() {
            let replica = heard.contact.replica.clone();
            if known.contains_key(&key) || self.permission_of(&replica)?(None) {
                known.insert(key, KnownReplica { replica, contact: Some(heard), reported_ms: 0 });
            }
        }
        let mut known = Vec::from_iter(known.into_values());
        let records = registry.follows()?;
        let own = registry.cluster_id()?;
        let active = Vec::from_iter(known.iter().filter(|it| it.active().is_some()).map(|it| it.replica.clone()));
        // The roles have been swapped, or the replica has changed its repositories or its account.
        known.retain(|it| {
            let ReplicaIdentity { cluster, scope, .. } = &it.replica;
            let is_source = records
                .iter()
                .any(|record| record.role.copies() && record.primary == Some(*cluster) && record.scope.overlaps(scope));
            let is_replaced = it.active().is_none()
                && active.iter().any(|other| other.cluster == *cluster && other.scope.overlaps(scope));
            !is_source && !is_replaced && Some(*cluster) != own
        });
        Ok(known)
    }

    /// All replicas, after asking the other nodes for their contacts.
    async fn current(&self) -> Result<Vec<KnownReplica>, StorageError> {
        self.contacts.refresh().await;
        let this = self.clone();
        blocking(move || this.known()).await?
    }

    /// The status of each replica, for operators.
    pub(crate) async fn statuses(&self) -> Result<Vec<ReplicaStatus>, StorageError> {
        Ok(self.current().await?.iter().map(|known| known.status(self.consensus.now_ms())).collect())
    }

    /// Says for each replica whether its report can be relied on.
    pub(crate) async fn states(&self) -> Result<Vec<ReplicaState>, StorageError> {
        let all = self.current().await?;
        let consensus = self.consensus.clone();
        let read = move || {
            let registry = consensus.registry();
            let timeline = consensus.timeline()?;
            let reports = BTreeMap::from_iter(registry.replica_sites()?);
            let is_renewed = |report: &ReplicaRecord| timeline.running_since_ms(report.time_ms) < 2 * RENEWED_EVERY_MS;
            let mut states = Vec::new();
            for known in all {
                let key = Self::key(&known.replica);
                let doubt = match known.active() {
                    None => Some(ReplicaDoubt::Silent),
                    Some(_) if !reports.get(&key).is_some_and(is_renewed) => Some(ReplicaDoubt::Unreported),
                    Some(_) if registry.is_replica_unsure(&key)? => Some(ReplicaDoubt::Unsure),
                    Some(_) => None,
                };
                let name = known.status(timeline.now_ms).name();
                states.push(ReplicaState { name, cluster: known.replica.cluster, scope: known.replica.scope, doubt });
            }
            Ok::<_, StorageError>(states)
        };
        blocking(read).await?
    }

    /// Waits until each replica that is not silent has the blocks of a revision. Returns the replicas that have not
    /// confirmed those blocks.
    pub(crate) async fn await_blocks(
        &self,
        revision: u64,
        max_wait: Duration,
    ) -> Result<Vec<ReplicaStatus>, StorageError> {
        let has_them = |contact: &ReplicaContact| contact.blocks_revision >= revision;
        let left = self.await_all(max_wait, has_them).await?;
        Ok(left.iter().map(|known| known.status(self.consensus.now_ms())).collect())
    }

    /// Asks the replicas for a new report, and waits for the replicas that are not silent. Returns `false` if no
    /// replica was asked.
    ///
    /// # Errors
    /// Fails without a quorum, or if stored data is damaged.
    pub(crate) async fn renew_reports(&self, max_wait: Duration) -> anyhow::Result<bool> {
        let known = self.current().await?;
        if known.iter().all(|replica| replica.active().is_none()) {
            return Ok(false);
        }
        let asked = self.consensus.propose(Uuid::new_v4(), command(ReplicasAction::Ask)).await?.revision;
        self.await_all(max_wait, |contact| contact.reported >= asked).await?;
        Ok(true)
    }

    /// Waits until all replicas are done or silent, or until `max_wait` has passed. Returns the replicas that are not
    /// done.
    async fn await_all(
        &self,
        max_wait: Duration,
        is_done: impl Fn(&ReplicaContact) -> bool,
    ) -> Result<Vec<KnownReplica>, StorageError> {
        let deadline = Instant::now() + max_wait;
        loop {
            let mut left = self.current().await?;
            left.retain(|known| !known.contact.as_ref().is_some_and(|heard| is_done(&heard.contact)));
            if left.iter().all(|known| known.active().is_none()) || Instant::now() >= deadline {
                return Ok(left);
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Stores a report. The caller has checked that the account may follow the replica's repositories.
    /// Images and pulls in other repositories are left out.
    ///
    /// # Errors
    /// 409 if there are too many replicas or another report interferes, 503 without a quorum.
    pub(crate) async fn receive(&self, replica: ReplicaIdentity, report: ReplicaReport) -> Result<(), HttpError> {
        let this = self.clone();
        let sender = replica.clone();
        let ReportPlan { forgotten, mut base, is_due, mut added, mut removed, pulls, totals, unsure } =
            blocking_http(move || this.plan(&sender, report)).await?;
        if unsure.is_set_first {
            self.set_unsure(&replica, true).await?;
        }
        for key in forgotten {
            self.consensus.propose(Uuid::new_v4(), command(ReplicasAction::Forget(key))).await?;
        }
        for batch in pulls.chunks(ONE_ENTRY) {
            self.consensus.propose(Uuid::new_v4(), Command::RecordPulls(batch.to_vec())).await?;
        }
        let mut is_written = !is_due;
        // Additions come first, so that an interruption leaves too much protected rather than too little.
        while !is_written || !added.is_empty() || !removed.is_empty() {
            let added = added.split_off(added.len().saturating_sub(ONE_ENTRY));
            let removed = removed.split_off(removed.len().saturating_sub(ONE_ENTRY - added.len()));
            let action =
                ReplicasAction::Report { key: Self::key(&replica), replica: replica.clone(), base, added, removed };
            let answer = self.consensus.propose(Uuid::new_v4(), command(action)).await?;
            answer.result?;
            base = answer.revision;
            is_written = true;
        }
        if unsure.is_cleared_last {
            self.set_unsure(&replica, false).await?;
        }
        for batch in totals.chunks(ONE_ENTRY) {
            let report = PullReport::Replica { cluster: replica.cluster, totals: batch.to_vec() };
            self.consensus.propose(Uuid::new_v4(), Command::CountPulls(report)).await?;
        }
        Ok(())
    }

    async fn set_unsure(&self, replica: &ReplicaIdentity, is_unsure: bool) -> Result<(), HttpError> {
        let action = ReplicasAction::SetUnsure { key: Self::key(replica), is_unsure };
        self.consensus.propose(Uuid::new_v4(), command(action)).await?;
        Ok(())
    }

    /// Compares a report with the state. Does blocking I/O.
    fn plan(&self, replica: &ReplicaIdentity, report: ReplicaReport) -> Result<ReportPlan, HttpError> {
        let registry = self.consensus.registry();
        let now_ms = self.consensus.now_ms();
        // No replica could report while this site was off.
        let timeline = self.consensus.timeline()?;
        let key = Self::key(replica);
        let mut plan = ReportPlan { is_due: true, ..ReportPlan::default() };
        let mut others = Vec::new();
        for (other_key, record) in registry.replica_sites()? {
            if other_key == key {
                plan.base = record.revision;
                plan.is_due = record.replica != *replica || now_ms.abs_diff(record.time_ms) >= RENEWED_EVERY_MS;
            } else if timeline.running_since_ms(record.time_ms) >= COUNTS_FOR_MS {
                plan.forgotten.push(other_key);
            } else {
                others.push(record.replica.account);
            }
        }
        let of_account = others.iter().filter(|account| **account == replica.account).count();
        if plan.base == 0 && (others.len() >= REPLICAS_MAX || of_account >= OF_ONE_ACCOUNT_MAX) {
            return Err(HttpError::conflict(format!(
                "a site takes reports from {REPLICAS_MAX} replicas, and from {OF_ONE_ACCOUNT_MAX} with one account: give this \
                 one an account of its own, or let it follow another replica"
            )));
        }
        if report.has_images {
            let images = existing(registry, replica, report.images)?;
            (plan.added, plan.removed) = differences(registry.replica_images(&key)?, images);
        }
        for ReplicaPull { repository, digest, age_ms } in report.pulls {
            let time_ms = now_ms.saturating_sub(age_ms);
            if replica.scope.covers(repository.as_str())
                && time_ms >= registry.pulled_ms(&repository, &digest)?.unwrap_or(0) + PULL_ACCURACY_MS
                && registry.manifest(&repository, &digest)?.is_some()
            {
                plan.pulls.push(Pulled { repository, digest, time_ms });
            }
        }
        let is_unsure = report.is_unsure || !report.has_images;
        let has_new_uses = !plan.pulls.is_empty() || !plan.added.is_empty();
        plan.unsure = UnsureSteps::of(registry.is_replica_unsure(&key)?, is_unsure, has_new_uses);
        plan.totals = new_totals(registry, replica, report.counts, now_ms)?;
        Ok(plan)
    }
}

/// What a report changes.
#[derive(Default)]
struct ReportPlan {
    /// The keys of other reports that have expired.
    forgotten: Vec<String>,
    /// The revision of the stored report; 0 if there is none.
    base: u64,
    /// Whether the report has to be written even without changes.
    is_due: bool,
    added: Vec<ReportedImage>,
    removed: Vec<ReportedImage>,
    pulls: Vec<Pulled>,
    totals: Vec<DailyPulls>,
    unsure: UnsureSteps,
}

/// When a report changes the mark that says that a replica may use more images than this site knows. The mark is set
/// while new pulls and images are stored, so that a report that fails halfway does not look complete.
#[derive(Default)]
struct UnsureSteps {
    is_set_first: bool,
    is_cleared_last: bool,
}

impl UnsureSteps {
    /// `was_unsure` is the stored mark, and `is_unsure` is what the report says.
    fn of(was_unsure: bool, is_unsure: bool, has_new_uses: bool) -> Self {
        let is_unsure_meanwhile = was_unsure || is_unsure || has_new_uses;
        Self { is_set_first: is_unsure_meanwhile && !was_unsure, is_cleared_last: is_unsure_meanwhile && !is_unsure }
    }
}

/// The reported images that exist here and are in repositories that the replica follows. Does blocking I/O.
fn existing(
    registry: &Registry,
    replica: &ReplicaIdentity,
    names: Vec<String>,
) -> Result<Vec<ReportedImage>, StorageError> {
    let mut found = Vec::new();
    for image in BTreeSet::from_iter(names) {
        let exists = match UsedAtReplica::parse(&image) {
            Some(used) if !replica.scope.covers(used.repository().as_str()) => false,
            Some(UsedAtReplica::Tag(repository, tag)) => registry.tag(&repository, &tag)?.is_some(),
            Some(UsedAtReplica::Digest(repository, digest)) => registry.manifest(&repository, &digest)?.is_some(),
            None => false,
        };
        if exists {
            found.push(ReportedImage { image, namespace: None, digest: None });
        }
    }
    Ok(found)
}

fn command(action: ReplicasAction) -> Command {
    Command::ChangeReplicas(Box::new(action))
}

#[cfg(test)]
mod tests {
    use super::UnsureSteps;

    #[test]
    fn a_replica_is_unsure_until_its_new_pulls_and_images_are_stored() {
        for was_unsure in [false, true] {
            for is_unsure in [false, true] {
                let steps = UnsureSteps::of(was_unsure, is_unsure, true);
                assert_eq!(steps.is_set_first, !was_unsure);
                assert_eq!(steps.is_cleared_last, !is_unsure);

                let steps = UnsureSteps::of(was_unsure, is_unsure, false);
                assert_eq!(steps.is_set_first, is_unsure && !was_unsure);
                assert_eq!(steps.is_cleared_last, was_unsure && !is_unsure);
            }
        }
    }
}
