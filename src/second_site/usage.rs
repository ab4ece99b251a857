//! Tells the primary what runs and what is pulled here, so that its retention spares that (docs/adr/0030), and its
//! counts include these pulls.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::time::Duration;

use flotilla_raft::{Pulled, WholeState as _};
use flotilla_storage::StorageError;
use tokio::time::{Instant, sleep};

use super::SecondSites;
use super::error::FollowError;
use super::link::{ReportRequest, SiteLink};
use crate::documents::cluster::REPORT_EVERY;
use crate::process::blocking::blocking;
use crate::registry::other_clusters::protocol::ENTRIES_MAX;
use crate::registry::other_clusters::replica_counts::ReplicaCount;
use crate::registry::other_clusters::replicas::{ReplicaPull, ReplicaReport};

/// How often to check whether a report is due, unless the primary asks for one.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// The pause after a report has failed.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// The shortest time between two reports, however often the primary asks.
const PAUSE_AFTER_SUCCESS: Duration = Duration::from_millis(500);

/// How long a report that the primary has asked for waits for new reports from this site's Kubernetes clusters.
const CLUSTERS_WITHIN: Duration = Duration::from_secs(10);

/// How far each report reaches back before the previous one, in milliseconds. Pulls are recorded a little after they
/// happen.
const OVERLAP_MS: u64 = 10 * 60 * 1000;

/// The last report that the primary has accepted.
#[derive(Clone, Copy)]
struct SentReport {
    /// When the report was begun, by the monotonic clock.
    at: Instant,
    /// When the report was begun, in milliseconds since the Unix epoch.
    time_ms: u64,
    /// The revision at which the primary had last asked for reports.
    asked: u64,
}

impl SecondSites {
    /// Reports every few minutes, and whenever the primary asks for it.
    pub(super) async fn keep_reporting(&self, link: &SiteLink) -> Infallible {
        let mut last: Option<SentReport> = None;
        let mut last_error = String::new();
        loop {
            let is_due = |request: &ReportRequest| {
                last.is_none_or(|last| last.asked != request.revision || last.at.elapsed() >= REPORT_EVERY)
            };
            let request = link.report_request().filter(is_due);
            let Some(ReportRequest { cluster: primary, revision: asked }) = request else {
                link.wait_for_report_request(LOOK_EVERY).await;
                continue;
            };
            if last.is_some_and(|last| last.asked != asked) {
                // A cluster that does not answer in time still has its last report.
                let _ = self.maintenance.renew_cluster_reports(CLUSTERS_WITHIN).await;
            }

            let sent = SentReport { at: Instant::now(), time_ms: self.consensus.now_ms(), asked };
            let since_ms = last.map_or(0, |last| last.time_ms.min(sent.time_ms).saturating_sub(OVERLAP_MS));
            match self.report(link, primary, since_ms, asked).await {
                Ok(()) => {
                    last = Some(sent);
                    last_error.clear();
                    sleep(PAUSE_AFTER_SUCCESS).await;
                }
                Err(error) => {
                    let shown = error.shown();
                    if shown != last_error {
                        tracing::warn!(follow = link.follow.name, %error, "cannot tell the primary what is in use here");
                        last_error = shown;
                    }
                    sleep(PAUSE_AFTER_FAILURE).await;
                }
            }
        }
    }

    /// Sends one report, with the images that run here and the pulls since `since_ms`. It answers the primary's request
    /// from the revision `asked`.
    async fn report(&self, link: &SiteLink, primary: uuid::Uuid, since_ms: u64, asked: u64) -> Result<(), FollowError> {
        // A node that does not answer reports its pulls later.
        let _ = self.maintenance.report_pulls().await;
        let in_use = self.maintenance.in_use_except(primary).await;
        if let Err(error) = &in_use {
            tracing::warn!(follow = link.follow.name, %error, "cannot tell what runs here, so the primary keeps the last list");
        }

        let is_unsure = self.maintenance.may_miss_running(&link.follow.scope, primary).await?;

        let registry = self.consensus.registry().clone();
        let scope = link.follow.scope.clone();
        let now_ms = self.consensus.now_ms();
        let report = blocking(move || {
            let mut images = match &in_use {
                Ok(in_use) => in_use.names(&registry, &scope)?,
                Err(_) => Vec::new(),
            };
            let is_unsure = is_unsure || images.len() > ENTRIES_MAX;
            images.truncate(ENTRIES_MAX);
            let mut pulls = Vec::new();
            registry.each_pull(since_ms, |pull| {
                if scope.covers(pull.repository.as_str()) {
                    pulls.push(pull);
                }
                if pulls.len() >= 2 * ENTRIES_MAX {
                    keep_newest(&mut pulls);
                }
            })?;
            keep_newest(&mut pulls);
            let aged = |Pulled { repository, digest, time_ms }| ReplicaPull {
                repository,
                digest,
                age_ms: now_ms.saturating_sub(time_ms),
            };
            let pulls = pulls.into_iter().map(aged).collect();
            let counts = ReplicaCount::since(&registry, &scope, primary, since_ms)?;
            Ok::<_, StorageError>(ReplicaReport { has_images: in_use.is_ok(), images, pulls, counts, is_unsure })
        });
        link.report(&report.await??, asked).await
    }
}

/// Keeps only as many pulls as fit into a report, the newest first.
fn keep_newest(pulls: &mut Vec<Pulled>) {
    pulls.sort_by_key(|pull| Reverse(pull.time_ms));
    pulls.truncate(ENTRIES_MAX);
}
