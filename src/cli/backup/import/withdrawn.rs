//! The documents and tags that older disks have brought back, although the cluster had deleted them before its backup.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::anyhow;
use flotilla_raft::{DocumentKind, DocumentName};
use reqwest::header::IF_MATCH;
use reqwest::{Method, RequestBuilder};

use super::deleted::warn;
use super::opening::ImportPlan;
use super::options::Import;
use crate::api::documents::{DocumentVersions, ListedVersion};
use crate::api::status::ClusterStatus;
use crate::cli::api::{self, Failure, GaveUp};
use crate::cli::backup::inventory::ImageKey;
use crate::cli::backup::layout::{EVERYTHING, time_ms};
use crate::cli::documents::text_at;
use crate::cli::output::{complain, say};
use crate::documents::source::{has_source, source_in};

const REASON: &str = "it was deleted before the backup";

impl Import {
    /// Finds what is older than the cluster's own backup, and is not in it. Names such tags, and returns such documents.
    pub(super) async fn find_withdrawn(&self, plan: &ImportPlan) -> anyhow::Result<Vec<ListedVersion>> {
        let ImportPlan { source, documents, .. } = plan;
        let has_documents = documents.has_all() || source.annotation(EVERYTHING).is_some();
        let Some(export) = &source.export else { return Ok(Vec::new()) };
        let (ClusterStatus { cluster_id, .. }, _) = self.node.get("/api/v1/cluster").await?;
        if !has_documents || !cluster_id.parse().is_ok_and(|cluster| export.id.is_of(&cluster)) {
            return Ok(Vec::new());
        }

        if plan.is_whole {
            self.name_withdrawn_tags(plan, export.id.revision, &export.lost).await?;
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

    /// They are not deleted, because a tag from a later import looks the same, and no backup has its image.
    async fn name_withdrawn_tags(&self, plan: &ImportPlan, revision: u64, lost: &[ImageKey]) -> anyhow::Result<()> {
        let mut present = self.present_tags().await?;
        for (to, _) in &plan.images {
            if let Some(tags) = present.get_mut(&to.repository)
                && let Some(tag) = &to.tag
            {
                tags.remove(tag);
            }
        }
        let made = UNIX_EPOCH + Duration::from_millis(plan.source.made_ms);
        let mut names = Vec::new();
        for (repository, tags) in present {
            for (tag, here) in tags {
                let is_older = here.revision <= revision && here.pushed.is_some_and(|pushed| pushed < made);
                // The backup also lacks the tags of lost manifests, of which these disks may have the only copy.
                if is_older && !lost.contains(&(repository.clone(), here.digest)) {
                    names.push(format!("{repository}:{tag}"));
                }
            }
        }
        names.sort();
        let what = "these tags are older than the backup, but not in it. If they came back with old disks, delete \
                    them, or retention may keep them instead of older ones";
        warn(what, &names);
        Ok(())
    }

    /// Deletes these documents, unless they have changed since or belong to a source. Names each one.
    pub(super) async fn delete_withdrawn(&self, withdrawn: &[ListedVersion]) -> anyhow::Result<()> {
        let mut has_old_default_rules = false;
        for ListedVersion { document, revision, .. } in withdrawn {
            let is_retention = document.kind() == DocumentKind::Retention;
            let deleted = if is_retention && has_old_default_rules {
                Err(anyhow!("it may keep tags that retention/default would delete"))
            } else {
                api::with_retries(async || self.delete_unless_declared(document, *revision).await).await
            };
            match deleted {
                Ok(()) if self.dry_run => say(format_args!("{document} would be deleted, because {REASON}.")),
                Ok(()) => complain(format_args!(
                    "warning: deleted {document}, because {REASON}; `flotilla rollback {document} --to {revision}` \
                     undoes that"
                )),
                Err(error) if error.is::<GaveUp>() => return Err(error.context(format!("cannot delete {document}"))),
                Err(error) => {
                    complain(format_args!("warning: check {document}, which stays although {REASON}: {error:#}"));
                    has_old_default_rules |= is_retention && document.is_default();
                }
            }
        }
        Ok(())
    }

    async fn delete_unless_declared(&self, document: &DocumentName, revision: u64) -> Result<(), Failure> {
        // A run that changes nothing leaves no trace, so the source may have declared it again.
        let text = text_at(&self.node, document, revision).await.map_err(Failure::Temporary)?;
        if let Some(source) = source_in(document, &text) {
            return Err(Failure::Final(anyhow!("apply {source} again, with --prune")));
        }
        if self.dry_run {
            return Ok(());
        }
        let path = format!("/api/v1/documents/{document}");
        let unchanged = |request: RequestBuilder| request.header(IF_MATCH, format!("\"{revision}\""));
        let response = self.node.open(Method::DELETE, &path, unchanged).await.map_err(Failure::Temporary)?;
        api::succeeded(response).await.map(drop)
    }
}
