//! Copies whole repositories and paths, with the past of their images. The source **never** changes.
//!
//! [`plan`] checks everything before the first copy. Each repository then gets its blobs, its manifests, its tags, and last
//! the ages of its manifests: until then they count as new, so no rule deletes them while they wait for their tags.

mod plan;

use std::collections::{BTreeMap, BTreeSet};

use actix_web::{HttpMessage as _, HttpRequest};
use flotilla_raft::{Command, HistoryCopy, Tag, level};
use flotilla_storage::Digest;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::{Deserialize, Serialize};

use super::copy::{self, ManifestCopy};
use super::{Promoted, Promotion, operation};
use crate::api::{propose, require_level};
use crate::http::error::{HttpError, blocking_http};
use crate::http::operations::OperationNotes;
use crate::http::record::HandlerNotes;
use crate::node::Node;
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::view::{Handout, Item, Purpose, View};
use crate::values::text::first_of;
use plan::{PlannedManifest, RepositoryPlan};

/// How many blobs or manifests are added at a time.
const AT_ONCE: usize = 32;

/// How many tags or manifests get their past in one log entry, because other entries wait while it is applied.
const ONE_ENTRY: usize = 100;

/// The most tags that a warning names.
const NAMED_MAX: usize = 5;

/// A repository in its new place.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PromotedRepository {
    pub(crate) source: String,
    pub(crate) target: String,
    /// The number of the source's tags, without those of blocked images.
    pub(crate) tags: u64,
    /// The number of its manifests: images with and without a tag, platforms and attachments.
    pub(crate) manifests: u64,
}

/// Copies the repositories that each pair names, if the client of the request may.
pub(super) async fn promote_all(
    node: &Node,
    request: &HttpRequest,
    pairs: Vec<Promotion>,
    dry_run: bool,
) -> Result<Promoted, HttpError> {
    require_level(node, level::COPIED_HISTORY).await?;
    let view = View::of(request)?;
    let (routes, mut warnings) = blocking_http(move || plan::routes(&view, &pairs)).await?;
    let names = || routes.iter().map(|route| [route.target.to_string(), route.source.to_string()]);
    OperationNotes::of(request).set(names().map(|[target, source]| operation(&source, &target)));
    request.extensions_mut().insert(HandlerNotes { also: names().flatten().collect(), ..HandlerNotes::default() });

    let plans = RepositoryPlan::of_all(node, routes).await?;
    warnings.extend(plans.iter().flat_map(|plan| plan.warnings.iter().cloned()));
    let planned = plans.iter().map(|plan| (plan.route.target.name().clone(), plan.sizes.clone()));
    copy::check_quotas(node, BTreeMap::from_iter(planned)).await?;
    let repositories = Vec::from_iter(plans.iter().map(RepositoryPlan::result));
    if dry_run {
        // A dry run changes nothing, so its record names nothing as affected.
        request.extensions_mut().remove::<HandlerNotes>();
    } else {
        // The nodes keep recent pulls in memory.
        if let Err(error) = node.maintenance.report_pulls().await {
            tracing::warn!(%error, "cannot record the last pulls before a promotion");
            warnings
                .push("a node has not reported the pulls of the last minutes, so the copy may lack them".to_owned());
        }
        let manifests = plans.iter().map(|plan| plan.manifests.len() as u64).sum();
        let progress = ProgressBar::start("copied", Amount::Count(manifests, "manifest"));
        for plan in plans {
            copy_content(node, &plan, &progress).await?;
            copy_history(node, &plan).await?;
            warnings.extend(blocking_http(move || plan.changes_since()).await?);
        }
    }
    Ok(Promoted { revision: node.consensus.applied_index(), images: Vec::new(), repositories, warnings, dry_run })
}

async fn copy_content(node: &Node, plan: &RepositoryPlan, progress: &ProgressBar) -> Result<(), HttpError> {
    let source = &plan.route.source;
    let target = &plan.route.target;
    let mut added = BTreeSet::new();
    for batch in batches(&plan.manifests) {
        let blobs = Vec::from_iter(batch.iter().flat_map(|one| &one.blobs).filter(|blob| added.insert(**blob)));
        let adding = stream::iter(blobs).map(|blob| copy::add_blob(node, source, target, *blob));
        adding.buffer_unordered(AT_ONCE).try_collect::<()>().await?;
        futures::future::try_join_all(batch.iter().map(|manifest| add_manifest(node, plan, manifest))).await?;
        progress.add(batch.len() as u64);
    }
    Ok(())
}

/// Splits manifests into runs that can be added at the same time. The attachments of one image keep their order.
fn batches(manifests: &[PlannedManifest]) -> Vec<&[PlannedManifest]> {
    let mut batches = Vec::new();
    let mut start = 0;
    for (position, manifest) in manifests.iter().enumerate() {
        let must_wait = |earlier: &PlannedManifest| {
            earlier.depth != manifest.depth || (manifest.subject.is_some() && earlier.subject == manifest.subject)
        };
        let batch = &manifests[start..position];
        if batch.len() == AT_ONCE || batch.iter().any(must_wait) {
            batches.push(batch);
            start = position;
        }
    }
    batches.push(&manifests[start..]);
    batches
}

async fn add_manifest(node: &Node, plan: &RepositoryPlan, manifest: &PlannedManifest) -> Result<(), HttpError> {
    let source = &plan.route.source;
    let target = &plan.route.target;
    if target.manifest(&manifest.digest)?.is_some() {
        return Ok(());
    }
    let Some(grant) = source.content(Item::KeptManifest(manifest.digest), Purpose::Copy)?.and_then(Handout::granted)
    else {
        return Err(HttpError::conflict(format!(
            "{source}@{} has just been deleted or blocked: run this again",
            manifest.digest
        )));
    };
    ManifestCopy { grant, target }.add(node).await
}

async fn copy_history(node: &Node, plan: &RepositoryPlan) -> Result<(), HttpError> {
    let command = |tags: Vec<Tag>, manifests: Vec<Digest>| {
        let from = plan.route.source.name().clone();
        let to = plan.route.target.name().clone();
        Command::CopyHistory(Box::new(HistoryCopy { from, to, tags, manifests }))
    };
    for tags in plan.tags.chunks(ONE_ENTRY) {
        propose(node, command(tags.to_vec(), Vec::new())).await?;
    }
    for manifests in plan.manifests.chunks(ONE_ENTRY) {
        propose(node, command(Vec::new(), manifests.iter().map(|manifest| manifest.digest).collect())).await?;
    }
    Ok(node.consensus.read_barrier().await.map(drop)?)
}

impl RepositoryPlan {
    fn result(&self) -> PromotedRepository {
        PromotedRepository {
            source: self.route.source.to_string(),
            target: self.route.target.to_string(),
            tags: self.tags.len() as u64,
            manifests: self.manifests.len() as u64,
        }
    }

    /// The warning if the source has got tags that the target lacks after the copy. Does blocking I/O.
    fn changes_since(&self) -> Result<Option<String>, HttpError> {
        let source = &self.route.source;
        let mut missing = Vec::new();
        for (tag, record) in plan::tags_of(source)? {
            let copy = self.route.target.tag(&tag)?;
            let is_behind = copy.is_none_or(|copy| copy.digest != record.digest && record.is_newer_than(&copy));
            if is_behind && !source.images().has_blocked(record.digest)? {
                missing.push(tag.to_string());
            }
        }
        if missing.is_empty() {
            return Ok(None);
        }
        let tags = first_of(&missing, NAMED_MAX);
        Ok(Some(format!("{source} has changed during the copy, which lacks {tags}: run this again")))
    }
}
