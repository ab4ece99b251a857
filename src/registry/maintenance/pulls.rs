//! Which manifests clients pull, for the retention rules. Every node reports its own to the cluster.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{Command, Consensus, Pulled, RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use parking_lot::Mutex;
use uuid::Uuid;

use super::pull_tally::PullTally;
use crate::process::blocking::blocking;

/// How often pulls are reported.
pub(super) const REPORT_EVERY: Duration = Duration::from_secs(60);

/// How long after a recorded pull a further pull of the same manifest is reported, so that frequent pulls do not fill
/// the log. Retention rules count in days.
const ACCURACY: Duration = Duration::from_secs(60 * 60);

/// The most manifests that are remembered until the next report.
const NOTED_MAX: usize = 100_000;

/// The most manifests in one log entry, because other entries wait while it is applied.
const ONE_ENTRY: usize = 200;

/// The manifests that clients of this node pulled since the last report. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Pulls {
    noted: Arc<Mutex<HashSet<(RepositoryName, Digest)>>>,
    /// Held during a report, so that a second report does not end while pulls are still on their way.
    reporting: Arc<tokio::sync::Mutex<()>>,
    tally: Arc<PullTally>,
}

impl Pulls {
    /// Notes that a client has pulled a manifest, or has asked whether its copy is up to date.
    pub(crate) fn note(&self, repository: &RepositoryName, digest: &Digest) {
        let mut noted = self.noted.lock();
        if noted.len() < NOTED_MAX {
            noted.insert((repository.clone(), *digest));
        }
    }

    /// The counts that people see. Fewer requests count as pulls there.
    pub(crate) fn tally(&self) -> &PullTally {
        &self.tally
    }

    /// Reports the pulls that have been noted or counted. They are only forgotten afterwards, so a report may fail or be
    /// dropped.
    ///
    /// # Errors
    /// Fails without a quorum, or if this node's disk fails.
    pub(crate) async fn report(&self, consensus: &Consensus) -> anyhow::Result<()> {
        let _guard = self.reporting.lock().await;
        let registry = consensus.registry().clone();
        let now_ms = consensus.agreed_now_ms();
        let noted = self.noted.lock().clone();
        // There may be many pulls, and their rows may have to be read from the disk.
        let unknown = blocking(move || {
            let mut pulls = Vec::new();
            for (repository, digest) in &noted {
                let known_ms = registry.pulled_ms(repository, digest)?.unwrap_or(0);
                if now_ms.saturating_sub(known_ms) >= ACCURACY.as_millis() as u64 {
                    pulls.push(Pulled { repository: repository.clone(), digest: *digest, time_ms: now_ms });
                }
            }
            Ok::<_, StorageError>((noted, pulls))
        });
        let (noted, pulls) = unknown.await??;
        // The first report also records since when pulls are known.
        if pulls.is_empty() && consensus.registry().pulls_recorded_since_ms()?.is_none() {
            consensus.propose(Uuid::new_v4(), Command::RecordPulls(Vec::new())).await?;
        }
        for batch in pulls.chunks(ONE_ENTRY) {
            consensus.propose(Uuid::new_v4(), Command::RecordPulls(batch.to_vec())).await?;
        }
        self.noted.lock().retain(|pull| !noted.contains(pull));
        self.tally.report(consensus).await
    }
}
