//! Deletes whole repositories, which takes several log entries. If the node that began fails, the leader continues.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use flotilla_raft::{
    Answer, Command, Outcome, ProposeError, Refusal, RepositoryName, UnchangedRepository, UndoAction, UndoStep,
    WholeState as _,
};
use uuid::Uuid;

use super::{CollectError, Maintenance};
use crate::process::blocking::blocking;
use crate::process::progress::{self, Amount, Progress, ProgressBar};

/// How many deleted repositories are read, and forgotten, at a time.
const PAGE: usize = 200;

/// The shortest pause between two counts of what is left of a repository.
const COUNT_PAUSE_MIN: Duration = Duration::from_millis(400);

/// The pause after a count is this many times as long as the count, so that counting hardly slows the deletion down.
const COUNT_PAUSE_FACTOR: u32 = 20;

impl Maintenance {
    /// Deletes a repository with everything in it. The repository can be restored, unless `erases` is set. With
    /// `unchanged_since`, which has no effect on an erasure, the deletion is refused if the repository has changed after that revision.
    ///
    /// # Errors
    /// Fails without a quorum. If the deletion has begun, the leader continues it.
    pub(crate) async fn delete_repository(
        &self,
        name: &RepositoryName,
        erases: bool,
        unchanged_since: Option<u64>,
    ) -> Result<Answer, ProposeError> {
        let repository = name.clone();
        let first = match unchanged_since {
            _ if erases => Command::DeleteRepository { repository },
            Some(since) => Command::ShelveIfUnchanged(UnchangedRepository { repository, since }),
            None => Command::ShelveRepository { repository },
        };
        tokio::select! {
            answer = self.delete_from(first, name) => answer,
            never = self.show_deletion(name), if progress::is_watched() => match never {},
        }
    }

    /// Shows how much of a repository is gone. The answers to the log entries do not say that.
    async fn show_deletion(&self, repository: &RepositoryName) -> Infallible {
        let bar = ProgressBar::empty();
        let mut total = 0;
        loop {
            let began = Instant::now();
            let registry = self.consensus.registry().clone();
            let repository = repository.clone();
            if let Ok(Ok(left @ 1..)) = blocking(move || registry.count_content(&repository)).await {
                total = left.max(total);
                bar.set(Some(Progress::new("deleted", total - left, Amount::Count(total, "item"))));
            }
            tokio::time::sleep(COUNT_PAUSE_MIN.max(began.elapsed() * COUNT_PAUSE_FACTOR)).await;
        }
    }

    /// Proposes `command`, and then continues the deletion until it is finished or refused.
    async fn delete_from(&self, mut command: Command, repository: &RepositoryName) -> Result<Answer, ProposeError> {
        let mut has_begun = false;
        loop {
            let answer = self.consensus.propose(Uuid::new_v4(), command).await?;
            match answer.result {
                Ok(Outcome::Unfinished) => {
                    command = Command::ResumeDeletion { repository: repository.clone() };
                    has_begun = true;
                }
                // The leader, or a repeated request, has deleted the rest.
                Err(Refusal::RepositoryUnknown) if has_begun => {
                    return Ok(Answer { result: Ok(Outcome::Done), ..answer });
                }
                _ => return Ok(answer),
            }
        }
    }

    /// Forgets the deletions of repositories of which nothing is left to restore or to hide.
    pub(super) async fn forget_deletions(&self) -> Result<(), CollectError> {
        let mut after = None::<RepositoryName>;
        loop {
            let registry = self.consensus.registry().clone();
            let rules = self.consensus.rules();
            let mut page = blocking(move || registry.deleted_repositories(after.as_ref(), PAGE)).await??;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(last.clone());
            // The grace time allows for the last manifests of a repository being deleted a little after the first.
            page.retain(|(name, deletion)| {
                deletion.kept_until_ms(name, &rules) + rules.garbage_grace_ms() < self.consensus.now_ms()
            });
            let mut steps = Vec::new();
            for (repository, deletion) in page {
                steps.push(UndoStep { repository, action: UndoAction::ForgetDeletion(deletion.began) });
            }
            if !steps.is_empty() {
                self.consensus.propose(Uuid::new_v4(), Command::Undo(steps)).await?;
            }
        }
    }

    /// Continues deletions that other nodes began.
    pub(crate) async fn finish_deletions(&self) -> Result<(), CollectError> {
        let registry = self.consensus.registry().clone();
        for repository in blocking(move || registry.deletions()).await?? {
            self.finish_deletion(&repository).await?;
        }
        Ok(())
    }

    /// Continues the deletion of one repository.
    pub(crate) async fn finish_deletion(&self, repository: &RepositoryName) -> Result<(), CollectError> {
        let name = repository.to_string();
        match self.delete_from(Command::ResumeDeletion { repository: repository.clone() }, repository).await?.result {
            Ok(_) => tracing::info!(repository = name, "finished the deletion of a repository"),
            // The node that began the deletion has finished it first.
            Err(Refusal::RepositoryUnknown) => {}
            Err(refusal) => tracing::warn!(repository = name, %refusal, "cannot finish the deletion of a repository"),
        }
        Ok(())
    }
}
