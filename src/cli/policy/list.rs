//! `flotilla policy list`: the policies and their modes.

use flotilla_raft::DocumentKind;

use crate::api::documents::DocumentVersions;
use crate::cli::kinds;
use crate::cli::options::Query;
use crate::cli::teams::TeamOwner;
use crate::client::documents::text_at;
use crate::documents::policy::Policy;
use crate::terminal::output::{say_empty, table};

/// Prints the policies. The JSON is that of `flotilla history --kind policy`.
pub(super) async fn print(query: &Query) -> anyhow::Result<()> {
    let (mut found, _): (DocumentVersions, _) = query.node.get("/api/v1/documents").await?;
    found.versions.retain(|version| version.document.kind() == DocumentKind::Policy);
    if found.versions.is_empty() {
        let reason = match TeamOwner::with_short_list(&query.node).await? {
            Some(owner) => owner.absence(Some(DocumentKind::Policy))?,
            None => kinds::absence(DocumentKind::Policy),
        };
        return say_empty(&found, query.json, reason);
    }

    let mut table = table(["name", "mode", "revision", "since"]);
    for version in &found.versions {
        let text = text_at(&query.node, &version.document, found.revision).await?;
        let mode = match Policy::parse(&text, version.revision) {
            Ok(policy) => policy.mode.to_string(),
            Err(error) => format!("not understood: {error}"),
        };
        table.add_row([version.document.name(), &mode, &version.revision.to_string(), &version.time]);
    }
    query.show(&found, |_| table.trim_fmt())
}
