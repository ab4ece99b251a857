//! `flotilla policy list`: the policies and their modes.

use flotilla_raft::DocumentKind;

use crate::cli::kinds;
use crate::cli::options::Query;
use crate::cli::teams::TeamOwner;
use crate::client::documents::{list_with_texts, take_text};
use crate::documents::policy::Policy;
use crate::terminal::output::{say_empty, table};

/// Prints the policies. The JSON is that of `flotilla history --kind policy`.
pub(super) async fn print(query: &Query) -> anyhow::Result<()> {
    let mut found = list_with_texts(&query.node, [DocumentKind::Policy.as_str()], None).await?;
    if found.versions.is_empty() {
        let reason = match TeamOwner::with_short_list(&query.node).await? {
            Some(owner) => owner.absence(Some(DocumentKind::Policy))?,
            None => kinds::absence(DocumentKind::Policy),
        };
        return say_empty(&found, query.json, reason);
    }

    let mut table = table(["name", "mode", "revision", "since"]).internal(&["revision"]);
    for version in &mut found.versions {
        let text = take_text(&query.node, version, found.revision).await?;
        let mode = match Policy::parse(&text, version.revision) {
            Ok(policy) => policy.mode.to_string(),
            Err(error) => format!("not understood: {error}"),
        };
        table.add_row([version.document.name(), &mode, &version.revision.to_string(), &version.time]);
    }
    query.show(&found, |_| table.trim_fmt())
}
