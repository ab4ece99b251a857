//! Deletes whole repositories, which takes several log entries. If the node that began fails, the leader continues.

use flotilla_raft::{Answer, Command, Outcome, ProposeError, Refusal, RepositoryName, WholeState as _};
use uuid::Uuid;

use super::{CollectError, Upkeep};
use crate::blocking::blocking;

impl Upkeep {
    /// Deletes a repository with everything in it.
    ///
    /// # Errors
    /// There is no quorum. If the deletion has begun, the leader continues it.
    pub(crate) async fn delete_repository(&self, repository: RepositoryName) -> Result<Answer, ProposeError> {
        let mut has_begun = false;
        loop {
            let command = Command::DeleteRepository { repository: repository.clone() };
            let answer = self.consensus.propose(Uuid::new_v4(), command).await?;
            match answer.result {
                Ok(Outcome::Unfinished) => has_begun = true,
                // The leader, or a repeated request, has deleted the rest.
                Err(Refusal::RepositoryUnknown) if has_begun => {
                    return Ok(Answer { result: Ok(Outcome::Done), ..answer });
                }
                _ => return Ok(answer),
            }
        }
    }

    /// Continues deletions that other nodes began.
    pub(super) async fn finish_deletions(&self) -> Result<(), CollectError> {
        let registry = self.consensus.registry().clone();
        for repository in blocking(move || registry.deletions()).await?? {
            let name = repository.to_string();
            match self.delete_repository(repository).await?.result {
                Ok(_) => tracing::info!(repository = name, "finished the deletion of a repository"),
                // Whoever began it was faster.
                Err(Refusal::RepositoryUnknown) => {}
                Err(refusal) => {
                    tracing::warn!(repository = name, %refusal, "cannot finish the deletion of a repository")
                }
            }
        }
        Ok(())
    }
}
