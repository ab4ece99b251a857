//! Tells reporters when to report, and writes what has changed.

use std::time::Duration;

use flotilla_raft::{Command, DocumentKind, DocumentName, Refusal, ReportChange, WholeState as _};
use flotilla_storage::StorageError;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::conflicts::second_cluster_remedy;
use super::protocol::{ClusterReport, ReportReceipt, ReportTicket, ReportTurn};
use super::{LOOK_EVERY, Reporter, Reporters, differences};
use crate::http::error::{Code, HttpError};
use crate::process::blocking::blocking;

/// How long a reporter waits for its turn in one request. Many proxies give up after 30 seconds.
const WAIT_MAX: Duration = Duration::from_secs(25);

/// The most changes in one log entry.
const ONE_ENTRY: usize = 500;

impl Reporters {
    async fn expected(&self, name: &DocumentName) -> Result<Reporter, HttpError> {
        self.consensus.read_barrier().await?;
        if let Some(reporter) = self.all().await?.into_iter().find(|reporter| reporter.name == *name) {
            return Ok(reporter);
        }
        let document = format!("apply the document {{kind: cluster, name: {}}}", name.name());
        let is_replica = self.consensus.registry().follows()?.iter().any(|record| record.role.copies());
        let message = if is_replica {
            format!(
                "this registry expects no such cluster, and follows another site: point --url at the site that leads. If the \
                 cluster pulls from this site, {document} here"
            )
        } else {
            format!(
                "this registry expects no such cluster: compare --cluster with `flotilla reporter list`, or {document}"
            )
        };
        Err(HttpError::not_found(Code::Unsupported, message))
    }

    /// What a reporter should know if this site follows another one.
    fn warning_of_replica(&self, name: &DocumentName) -> Result<Option<String>, StorageError> {
        let records = self.consensus.registry().follows()?;
        let Some(record) = records.iter().find(|record| record.role.copies()) else { return Ok(None) };
        let is_expected_there = record.standing.clusters.iter().any(|cluster| cluster == name.name());
        let consequence = if is_expected_there {
            "which expects this cluster and does not count this report, so its retention stays paused. Point --url at it"
        } else {
            "whose retention does not wait for this cluster. If the cluster pulls from there, declare it there, and point \
             --url at it"
        };
        Ok(Some(format!("this site only follows the one that leads ({}), {consequence}", record.name)))
    }

    /// Waits for a limited time until the next report after `last` is due. Returns early if `stopping` is cancelled.
    ///
    /// # Errors
    /// 404 if the cluster is not expected, 503 without a quorum.
    pub(crate) async fn wait_until_due(
        &self,
        name: &DocumentName,
        last: ReportTicket,
        stopping: CancellationToken,
    ) -> Result<ReportTurn, HttpError> {
        let registry = self.consensus.registry();
        let deadline = Instant::now() + WAIT_MAX;
        let reporter = self.expected(name).await?;
        let documents = registry.kind_revision(DocumentKind::Cluster)?;
        loop {
            let revision = self.consensus.applied_index();
            let time_ms = self.consensus.now_ms();
            // After a restore, the last revision may be in the future.
            let is_current = (registry.reports_requested()?..=revision).contains(&last.revision);
            let is_due = reporter.last.is_none() || !is_current || last.time_ms.abs_diff(time_ms) >= reporter.every_ms;
            if is_due
                || Instant::now() >= deadline
                || stopping.is_cancelled()
                || registry.kind_revision(DocumentKind::Cluster)? != documents
            {
                return Ok(ReportTurn { revision, time_ms, is_due });
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Replaces the stored report of a cluster.
    ///
    /// # Errors
    /// 400 if the report exceeds a limit, 404 if the cluster is not expected, 409 if the report is outdated or comes
    /// from another cluster, 503 without a quorum.
    pub(crate) async fn receive(&self, name: &DocumentName, report: ClusterReport) -> Result<ReportReceipt, HttpError> {
        let ticket = ReportTicket { revision: report.revision, time_ms: report.time_ms.min(self.consensus.now_ms()) };
        let (facts, entries) =
            report.into_parts().map_err(|reason| HttpError::bad_request(Code::Unsupported, reason))?;
        let reporter = self.expected(name).await?;
        if reporter.head.facts.as_ref().is_some_and(|known| known.identity != facts.identity) {
            self.note_refusal(&reporter, facts.identity);
            return Err(HttpError::conflict(format!(
                "another Kubernetes cluster has reported under this name, so the images of this second one are not protected. \
                 Is it the cluster that you mean? {}",
                second_cluster_remedy(name)
            )));
        }
        let Reporter { head, last, .. } = reporter;
        let outdated = || HttpError::conflict("this report is outdated: list the cluster again");
        let last_revision = head.revision.max(last.unwrap_or_default().revision);
        if !(last_revision..=self.consensus.applied_index()).contains(&ticket.revision) {
            return Err(outdated());
        }
        let registry = self.consensus.registry().clone();
        let cluster = name.clone();
        let compared =
            blocking(move || Ok::<_, StorageError>(differences(registry.reported_images(&cluster)?, entries)));
        let (mut added, mut removed) = compared.await??;
        let warning = self.warning_of_replica(name)?;
        let receipt = ReportReceipt { added: added.len(), removed: removed.len(), warning };
        let mut base = head.revision;
        let mut has_new_facts = head.facts.as_ref() != Some(&facts);
        // Additions come first, so that an interruption leaves too much protected rather than too little.
        while has_new_facts || !added.is_empty() || !removed.is_empty() {
            let added = added.split_off(added.len().saturating_sub(ONE_ENTRY));
            let removed = removed.split_off(removed.len().saturating_sub(ONE_ENTRY - added.len()));
            let change = ReportChange { cluster: name.clone(), base, facts: facts.clone(), added, removed };
            let answer = self.consensus.propose(Uuid::new_v4(), Command::ChangeReport(Box::new(change))).await?;
            answer.result.map_err(|refusal| {
                if matches!(refusal, Refusal::DocumentChanged { .. }) { outdated() } else { refusal.into() }
            })?;
            base = answer.revision;
            has_new_facts = false;
        }
        if base != head.revision {
            // Eviction on any node relies on the images of a report as soon as it hears of it.
            self.consensus.wait_applied_everywhere(base).await;
        }
        self.hear(name.clone(), ticket);
        Ok(receipt)
    }
}
