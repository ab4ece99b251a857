//! What an export or import tells the person who runs it while it works.

use crate::api::documents::ChangedDocument;
use crate::api::retention::RetentionPlan;

/// `cli` implements this. Results are returned instead.
pub(crate) trait Console {
    /// Reports a step that is done, or that a dry run would take.
    fn say(&self, line: &str);

    /// Reports a problem, a warning or a note.
    fn warn(&self, line: &str);

    /// Reports the warnings of a node about a document.
    fn warn_of_document(&self, change: &ChangedDocument);

    /// Reports what the retention rules will delete.
    fn warn_of_deletions(&self, plan: &RetentionPlan);
}
