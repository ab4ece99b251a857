//! Adds the blobs and manifests of an image to another repository. Blobs are only mounted, unless it needs more copies.

use std::collections::BTreeSet;

use flotilla_raft::{Command, ManifestRecord};
use flotilla_storage::Digest;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use uuid::Uuid;

use super::plan::{PromotionPlan, PromotionRoute};
use crate::http::error::HttpError;
use crate::node::Node;
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::oci::content;
use crate::registry::oci::manifests::{self, ManifestOrigin};

/// How many blobs are added at a time.
const AT_ONCE: usize = 8;

pub(super) async fn copy(node: &Node, plan: &PromotionPlan) -> Result<(), HttpError> {
    let PromotionRoute { source, target, .. } = &plan.route;
    if source.repository.name() == target.name() {
        return Ok(());
    }
    // All blobs first: a quota refuses one of them, and then no manifest is left behind.
    let named = |record: &ManifestRecord| [&record.blobs, &record.either, &record.mentions].map(Clone::clone).concat();
    let blobs = BTreeSet::from_iter(plan.manifests.iter().flat_map(|(_, record)| named(record)));
    let progress = ProgressBar::start("added", Amount::Count((blobs.len() + plan.manifests.len()) as u64, "part"));
    let added = stream::iter(blobs).map(|blob| add_blob(node, &plan.route, blob));
    added.buffer_unordered(AT_ONCE).inspect(|_| progress.add(1)).try_collect::<()>().await?;
    for (digest, record) in &plan.manifests {
        // An image without a tag may be about to be collected. Storing it again prevents that.
        if plan.parts.contains(digest) || target.manifest(digest)?.is_none() {
            let bytes = content::read(&node.oci, &plan.grant(*digest)?).await?;
            node.blobs.make_room(target.name(), digest, record.size).await?;
            let media_type = Some(record.media_type.clone());
            manifests::store(&node.oci, target.name(), None, *digest, media_type, bytes, ManifestOrigin::Registry)
                .await?;
        }
        progress.add(1);
    }
    Ok(())
}

async fn add_blob(node: &Node, route: &PromotionRoute, digest: Digest) -> Result<(), HttpError> {
    let from = route.source.repository.name();
    let repository = route.target.name();
    let Some(link) = route.source.repository.link(&digest)? else { return Ok(()) };
    if route.target.link(&digest)?.is_some_and(|held| held.uses > held.former_uses) {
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
