//! Brings deleted images back by their digests, within the quotas.

use std::collections::BTreeSet;

use flotilla_raft::{Command, Consensus, Outcome, RepositoryName, UndoAction, UndoStep, WholeState as _};
use flotilla_storage::Digest;
use uuid::Uuid;

use super::quotas;
use crate::http::error::{HttpError, blocking_http};
use crate::registry::image::ImageGraph;

/// The most manifests that return at once, because other log entries wait while they do.
const MANIFESTS_MAX: usize = 10_001;

/// The steps that bring some images back with their platforms. The client must be allowed to manage the repository.
pub(crate) struct ImageRevival(Vec<UndoStep>);

impl ImageRevival {
    /// Plans to bring back whatever is deleted of these images.
    ///
    /// # Errors
    /// 409 if that is too much for one request, or for a quota.
    pub(crate) async fn plan(
        consensus: &Consensus,
        repository: &RepositoryName,
        images: Vec<Digest>,
    ) -> Result<Self, HttpError> {
        let consensus = consensus.clone();
        let repository = repository.clone();
        blocking_http(move || {
            let graph = ImageGraph::new(consensus.registry(), &repository);
            let mut listed = BTreeSet::new();
            let mut steps = Vec::new();
            for image in images {
                for (part, _) in graph.deleted_parts(image)? {
                    if listed.insert(part) {
                        steps.push(UndoStep { repository: repository.clone(), action: UndoAction::Revive(part) });
                    }
                }
                if steps.len() > MANIFESTS_MAX {
                    return Err(HttpError::conflict("these images have too many platforms: restore fewer at a time"));
                }
            }
            if quotas::refusal(consensus.registry(), &consensus.rules(), &steps)?.is_some() {
                return Err(HttpError::conflict(format!(
                    "what would return to {repository} does not fit into its quota: make room, or ask an administrator"
                )));
            }
            Ok(Self(steps))
        })
        .await
    }

    /// Brings the images back, and returns the last revision. Apply skips a manifest whose content is no longer kept.
    pub(crate) async fn apply(self, consensus: &Consensus) -> Result<u64, HttpError> {
        let mut revision = consensus.applied_index();
        // Each log entry completes at least one step.
        for _ in 0..self.0.len() {
            let answer = consensus.propose(Uuid::new_v4(), Command::UndoAsOwner(self.0.clone())).await?;
            revision = answer.revision;
            if answer.result? != Outcome::Unfinished {
                break;
            }
        }
        consensus.wait_applied_everywhere(revision).await;
        Ok(revision)
    }
}
