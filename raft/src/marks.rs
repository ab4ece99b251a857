//! Marks the proposals of a piece of work, so that any node can tell later whether that work has changed something.
//!
//! The mark is the first half of each request id, and the state remembers those anyway. The other half stays random: a
//! second run must not get the answers of the first, because it may propose something else, such as another token.

use std::cell::RefCell;

use flotilla_storage::StorageError;
use uuid::Uuid;

use crate::command::Command;
use crate::receipts::is_bookkeeping;
use crate::registry::Registry;

tokio::task_local! {
    static CURRENT: MarkedWork;
}

struct MarkedWork {
    mark: u64,
    revisions: RefCell<Vec<u64>>,
}

/// Runs `work` with a mark on its proposals. Also returns the revisions of those that were accepted. Tasks that `work`
/// spawns do not inherit the mark.
pub async fn with_mark<T>(mark: u64, work: impl Future<Output = T>) -> (T, Vec<u64>) {
    let marked = async {
        let output = work.await;
        (output, CURRENT.with(|current| current.revisions.take()))
    };
    CURRENT.scope(MarkedWork { mark, revisions: RefCell::default() }, marked).await
}

/// The request id with the mark of this task, if it has one.
pub(crate) fn marked_id(request_id: Uuid, command: &Command) -> Uuid {
    match CURRENT.try_with(|current| current.mark) {
        Ok(mark) if !is_bookkeeping(command) => Uuid::from_u64_pair(mark, request_id.as_u64_pair().1),
        _ => request_id,
    }
}

/// Tells the marked work of this task, if there is any, that a proposal was accepted.
pub(crate) fn note_accepted(request_id: Uuid, revision: u64) {
    let _ = CURRENT.try_with(|current| {
        if request_id.as_u64_pair().0 == current.mark {
            current.revisions.borrow_mut().push(revision);
        }
    });
}

impl Registry {
    /// The revisions of the accepted proposals with a mark, all of which came after `since`, in order. `None` if requests
    /// of that time are no longer remembered. Does blocking I/O.
    pub fn marked_revisions(&self, mark: u64, since: u64) -> Result<Option<Vec<u64>>, StorageError> {
        let Some(answers) = self.answers_after(since)? else { return Ok(None) };
        let marked = answers.range(Uuid::from_u64_pair(mark, 0)..=Uuid::from_u64_pair(mark, u64::MAX));
        let accepted = marked.filter(|(_, answer)| answer.result.is_ok());
        let mut revisions = Vec::from_iter(accepted.map(|(_, answer)| answer.revision));
        revisions.sort_unstable();
        Ok(Some(revisions))
    }
}
