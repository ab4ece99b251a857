//! Adds the blobs and manifests of an image to another repository. Blobs are only mounted, unless it needs more copies.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::{Command, ManifestRecord, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use super::plan::{PromotionPlan, PromotionRoute};
use crate::http::error::HttpError;
use crate::node::Node;
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::oci::content;
use crate::registry::oci::manifests::{self, ManifestOrigin};
use crate::registry::view::{Grant, Repository};

/// How many blobs are added at a time.
const AT_ONCE: usize = 8;

/// A manifest, and the repository that is to get it.
pub(super) struct ManifestCopy<'a> {
    pub(super) grant: Grant,
    pub(super) target: &'a Repository,
}

/// Refuses blobs and manifests that do not all fit into the quotas of their targets, so that none of them is added.
pub(super) async fn check_quotas(
    node: &Node,
    planned: BTreeMap<RepositoryName, BTreeMap<Digest, u64>>,
) -> Result<(), HttpError> {
    let targets = Vec::from_iter(planned.keys().cloned());
    let Some(refusal) = node.blobs.check_quotas(planned).await? else { return Ok(()) };
    for target in &targets {
        // The cache gives way part by part.
        if node.fetcher.shares_quota(target).await? {
            return Ok(());
        }
    }
    Err(refusal.into())
}

/// The sizes of the blobs and manifests that some promotions add to each target, in bytes.
pub(super) fn sizes(plans: &[PromotionPlan]) -> Result<BTreeMap<RepositoryName, BTreeMap<Digest, u64>>, StorageError> {
    let mut planned = BTreeMap::<RepositoryName, BTreeMap<Digest, u64>>::new();
    for plan in plans.iter().filter(|plan| plan.route.source.repository.name() != plan.route.target.name()) {
        let sizes = planned.entry(plan.route.target.name().clone()).or_default();
        sizes.extend(plan.manifests.iter().map(|(digest, record)| (*digest, record.size)));
        for blob in blobs_of(plan) {
            sizes.extend(plan.route.source.repository.link(&blob)?.map(|link| (blob, link.size)));
        }
    }
    Ok(planned)
}

pub(super) async fn copy(node: &Node, plan: &PromotionPlan) -> Result<(), HttpError> {
    let PromotionRoute { source, target, .. } = &plan.route;
    if source.repository.name() == target.name() {
        return Ok(());
    }
    // All blobs first: if others have filled the quota since it was checked, no manifest is left behind.
    let blobs = blobs_of(plan);
    let progress = ProgressBar::start("added", Amount::Count((blobs.len() + plan.manifests.len()) as u64, "part"));
    let added = stream::iter(blobs).map(|blob| add_blob(node, &source.repository, target, blob));
    added.buffer_unordered(AT_ONCE).inspect(|_| progress.add(1)).try_collect::<()>().await?;
    for (digest, _) in &plan.manifests {
        // An image without a tag may be about to be collected. Storing it again prevents that.
        if plan.parts.contains(digest) || target.manifest(digest)?.is_none() {
            ManifestCopy { grant: plan.grant(*digest)?, target }.add(node).await?;
        }
        progress.add(1);
    }
    Ok(())
}

fn blobs_of(plan: &PromotionPlan) -> BTreeSet<Digest> {
    let named = |record: &ManifestRecord| [&record.blobs, &record.either, &record.mentions].map(Clone::clone).concat();
    plan.manifests.iter().flat_map(|(_, record)| named(record)).collect()
}

impl ManifestCopy<'_> {
    /// Stores the manifest without a tag.
    pub(super) async fn add(self, node: &Node) -> Result<(), HttpError> {
        let Self { grant, target } = self;
        let digest = grant.digest();
        let bytes = content::read(&node.oci, &grant).await?;
        node.blobs.make_room(target.name(), &digest, grant.size()).await?;
        let media_type = Some(grant.media_type().to_owned());
        manifests::store(&node.oci, target.name(), None, digest, media_type, bytes, ManifestOrigin::Registry).await
    }
}

/// Adds a blob to the target, if the source holds it.
pub(super) async fn add_blob(
    node: &Node,
    source: &Repository,
    target: &Repository,
    digest: Digest,
) -> Result<(), HttpError> {
    let from = source.name();
    let repository = target.name();
    let Some(link) = source.link(&digest)? else { return Ok(()) };
    if target.link(&digest)?.is_some_and(|held| held.uses > held.former_uses) {
        return Ok(());
    }
    node.blobs.make_room(repository, &digest, link.size).await?;
    let propose = async |command| Ok::<_, HttpError>(node.consensus.propose(Uuid::new_v4(), command).await?);
    let answer = if link.inline || node.blobs.has_copies_for(Some(from), repository) {
        propose(Command::MountBlob { repository: repository.clone(), from: Some(from.clone()), digest }).await?
    } else {
        let named = |body| propose(Command::LinkBlob { repository: repository.clone(), digest, size: link.size, body });
        node.blobs.store_again(repository, digest, link.size).await?.commit(named).await?
    };
    answer.result.map(drop).map_err(|refusal| HttpError::from(refusal).revision(answer.revision))
}
