//! Copies whole repositories and paths, with the past of their images. The source **never** changes.
//!
//! [`plan`] checks everything before the first copy. Each repository then gets its blobs, its manifests, its tags, and last
//! the ages of its manifests: until then they count as new, so no rule deletes them while they wait for their tags.

mod plan;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use actix_web::{HttpMessage as _, HttpRequest};
use flotilla_raft::{Command, HistoryCopy, Tag, level};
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
    /// The number of the source's tags, without those that are left out.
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

    let planned_at = node.consensus.applied_index();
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
        // One image at a time takes room in the quota, until its past shows that it is condemned.
        for plan in &plans {
            let positions = HashMap::<_, _>::from_iter(plan.manifests.iter().map(|one| one.digest).zip(0..));
            for image in &plan.condemned {
                let in_order =
                    BTreeSet::<usize>::from_iter(image.iter().filter_map(|part| positions.get(part).copied()));
                let manifests = Vec::from_iter(in_order.into_iter().map(|position| &plan.manifests[position]));
                copy_content(node, plan, &manifests, |_| {}).await?;
                copy_history(node, plan, &[], &manifests).await?;
            }
        }
        for plan in plans {
            let manifests = Vec::from_iter(&plan.manifests);
            copy_content(node, &plan, &manifests, |count| progress.add(count)).await?;
            copy_history(node, &plan, &plan.tags, &manifests).await?;
            warnings.extend(blocking_http(move || plan.changes_since(planned_at)).await?);
        }
    }
    Ok(Promoted { revision: node.consensus.applied_index(), images: Vec::new(), repositories, warnings, dry_run })
}

/// Adds some manifests with their blobs, and reports how many after each batch.
async fn copy_content(
    node: &Node,
    plan: &RepositoryPlan,
    manifests: &[&PlannedManifest],
    report: impl Fn(u64),
) -> Result<(), HttpError> {
    let source = &plan.route.source;
    let target = &plan.route.target;
    let mut added = BTreeSet::new();
    for batch in batches(manifests) {
        let mut missing = Vec::new();
        for manifest in batch {
            if target.manifest(&manifest.digest)?.is_none() {
                missing.push(*manifest);
            }
        }
        let blobs = Vec::from_iter(missing.iter().flat_map(|one| &one.blobs).filter(|blob| added.insert(**blob)));
        let adding = stream::iter(blobs).map(|blob| copy::add_blob(node, source, target, *blob));
        adding.buffer_unordered(AT_ONCE).try_collect::<()>().await?;
        futures::future::try_join_all(missing.iter().map(|manifest| add_manifest(node, plan, manifest))).await?;
        report(batch.len() as u64);
    }
    Ok(())
}

/// Splits manifests into runs that can be added at the same time. The attachments of one image keep their order.
fn batches<'a>(manifests: &'a [&'a PlannedManifest]) -> Vec<&'a [&'a PlannedManifest]> {
    let mut batches = Vec::new();
    let mut start = 0;
    for (position, manifest) in manifests.iter().enumerate() {
        let must_wait = |earlier: &&PlannedManifest| {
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
    let Some(grant) = source.content(Item::KeptManifest(manifest.digest), Purpose::Copy)?.and_then(Handout::granted)
    else {
        return Err(HttpError::conflict(format!(
            "{source}@{} has just been deleted or blocked: run this again",
            manifest.digest
        )));
    };
    ManifestCopy { grant, target }.add(node).await
}

async fn copy_history(
    node: &Node,
    plan: &RepositoryPlan,
    tags: &[Tag],
    manifests: &[&PlannedManifest],
) -> Result<(), HttpError> {
    let nothing = HistoryCopy {
        from: plan.route.source.name().clone(),
        to: plan.route.target.name().clone(),
        tags: Vec::new(),
        manifests: Vec::new(),
        pulled: Vec::new(),
    };
    for tags in tags.chunks(ONE_ENTRY) {
        propose(node, Command::CopyHistory(Box::new(HistoryCopy { tags: tags.to_vec(), ..nothing.clone() }))).await?;
    }
    for manifests in manifests.chunks(ONE_ENTRY) {
        let mut copy = nothing.clone();
        for manifest in manifests {
            let list = if manifest.keeps_own_age { &mut copy.pulled } else { &mut copy.manifests };
            list.push(manifest.digest);
        }
        propose(node, Command::CopyHistory(Box::new(copy))).await?;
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

    /// The warning if tags were pushed to the source after a revision, and the target lacks them. Does blocking I/O.
    fn changes_since(&self, revision: u64) -> Result<Option<String>, HttpError> {
        let source = &self.route.source;
        let mut missing = Vec::new();
        for (tag, record) in plan::tags_of(source)? {
            if record.revision > revision
                && self.route.target.tag(&tag)?.is_none_or(|copy| copy.digest != record.digest)
            {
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
