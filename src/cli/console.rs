//! Connects `export` and `import` to the terminal.

use crate::api::documents::ChangedDocument;
use crate::api::retention::RetentionPlan;
use crate::client::documents::tell_warnings;
use crate::terminal::deletions;
use crate::terminal::output::{complain, counted, progress, say};
use crate::tools::backup::Console;

pub(super) struct Terminal;

impl Console for Terminal {
    fn say(&self, line: &str) {
        say(line);
    }

    fn warn(&self, line: &str) {
        complain(line);
    }

    fn warn_of_document(&self, change: &ChangedDocument) {
        tell_warnings(change);
    }

    fn warn_of_deletions(&self, plan: &RetentionPlan) {
        let tags = counted(plan.total, "tag");
        let untagged = counted(plan.untagged_total, "image");
        complain(format_args!("warning: the active rules will delete {tags}, and {untagged} without a tag"));
        let listed = if plan.total > 0 { deletions::plan(plan) } else { deletions::rest(plan) };
        listed.trim_start_matches('\n').lines().for_each(progress);
    }
}
