//! The documents that older disks have brought back, although the cluster had deleted them before its backup.

use std::collections::BTreeSet;

use flotilla_raft::DocumentKind;
use reqwest::header::IF_MATCH;
use reqwest::{Method, RequestBuilder};

use super::opening::ImportPlan;
use super::options::Import;
use crate::api::documents::{DocumentVersions, ListedVersion};
use crate::api::status::ClusterStatus;
use crate::cli::backup::layout::{EVERYTHING, time_ms};
use crate::cli::documents::texts_at;
use crate::cli::output::complain;
use crate::documents::source::{has_source, source_in};

impl Import {
    /// The documents that are older than the cluster's own backup, and are not in it.
    pub(super) async fn withdrawn_documents(&self, plan: &ImportPlan) -> anyhow::Result<Vec<ListedVersion>> {
        let ImportPlan { source, documents, .. } = plan;
        let has_documents = documents.has_all() || source.annotation(EVERYTHING).is_some();
        let Some(export) = &source.export else { return Ok(Vec::new()) };
        let (ClusterStatus { cluster_id, .. }, _) = self.node.get("/api/v1/cluster").await?;
        if !has_documents || !cluster_id.parse().is_ok_and(|cluster| export.id.is_of(&cluster)) {
            return Ok(Vec::new());
        }

        let archived = BTreeSet::from_iter(documents.others.iter().map(|document| &document.name));
        let (DocumentVersions { mut versions, .. }, _) = self.node.get("/api/v1/documents").await?;
        versions.retain(|ListedVersion { document, time, revision, .. }| {
            // Only an operator changes the role of a site.
            let can_be_deleted = has_source(document) && document.kind() != DocumentKind::Follow;
            let is_older =
                *revision <= export.id.revision && time_ms(time).is_some_and(|time_ms| time_ms < source.made_ms);
            can_be_deleted && is_older && !archived.contains(document)
        });
        // The default retention rules must not outlast those of a team, which may keep more.
        versions.sort_by_key(|version| !version.document.is_default());
        Ok(versions)
    }

    /// Deletes these documents, unless they have changed since or belong to a source. Names each one.
    pub(super) async fn delete_withdrawn(&self, withdrawn: &[ListedVersion]) {
        let reason = "it was deleted before the backup";
        for ListedVersion { document, revision, .. } in withdrawn {
            // A run that changes nothing leaves no trace, so the source may have declared it again.
            let texts = texts_at(&self.node, vec![document.clone()], *revision).await.unwrap_or_default();
            if let Some(source) = texts.first().and_then(|(_, text)| source_in(document, text)) {
                complain(format_args!(
                    "warning: {document} stays, although {reason}: apply {source} again, with --prune"
                ));
                continue;
            }
            let unchanged = |request: RequestBuilder| request.header(IF_MATCH, format!("\"{revision}\""));
            match self.node.send(Method::DELETE, &format!("/api/v1/documents/{document}"), unchanged).await {
                Ok(_) => complain(format_args!(
                    "warning: deleted {document}, because {reason}; `flotilla rollback {document} --to {revision}` \
                     undoes that"
                )),
                Err(error) => complain(format_args!(
                    "warning: {document} stays, although {reason}: check it, or run `flotilla delete {document}` \
                     ({error:#})"
                )),
            }
        }
    }
}
