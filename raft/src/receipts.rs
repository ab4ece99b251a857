//! Tells an observer what has become of each proposal of this node, even if its caller stops waiting.

use std::sync::OnceLock;

use uuid::Uuid;

use crate::command::{Command, Proposal};

/// A proposal that may have changed tags, manifests or documents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Receipt {
    /// It was applied at this revision.
    Applied(u64),
    /// Its outcome is not known. [`crate::Registry::answers_after`] shows it once it has been applied.
    Unanswered {
        /// The id under which it was proposed.
        request_id: Uuid,
        /// It was not applied at this revision or before.
        after: u64,
    },
}

/// Gets the actor, the command and the receipt of a proposal, in the task that has made it. It must not block.
pub type ReceiptObserver = Box<dyn Fn(&str, &Command, Receipt) + Send + Sync>;

/// Hands a receipt to the observer when it is dropped.
pub(crate) struct OpenReceipt<'a> {
    observer: &'a OnceLock<ReceiptObserver>,
    proposal: &'a Proposal,
    /// `None` if the proposal has certainly had no effect.
    pub(crate) receipt: Option<Receipt>,
}

impl<'a> OpenReceipt<'a> {
    pub(crate) fn new(observer: &'a OnceLock<ReceiptObserver>, proposal: &'a Proposal) -> Self {
        let receipt = Receipt::Unanswered { request_id: proposal.request_id, after: proposal.base_index };
        Self { observer, proposal, receipt: Some(receipt) }
    }
}

impl Drop for OpenReceipt<'_> {
    fn drop(&mut self) {
        if let Some(observer) = self.observer.get()
            && let Some(receipt) = self.receipt
            && !is_bookkeeping(&self.proposal.command)
        {
            observer(&self.proposal.actor, &self.proposal.command, receipt);
        }
    }
}

/// Frequent commands that change no tag, manifest or document.
pub(crate) fn is_bookkeeping(command: &Command) -> bool {
    matches!(
        command,
        Command::LinkBlob { .. }
            | Command::MountBlob { .. }
            | Command::TouchBlob { .. }
            | Command::ReleaseBlobs(_)
            | Command::RecordPulls(_)
            | Command::CountPulls(_)
            | Command::RecordSighting { .. }
            | Command::RecordVisibility { .. }
            | Command::AddCacheNotes(_)
            | Command::EndSession { .. }
            | Command::MoveCursor { .. }
            | Command::ChangeReport(_)
            | Command::ChangeReplicas(_)
            | Command::CountQuotas
            | Command::RequestReports
    )
}
