//! The tags such as `sha256-….sig` that a promotion moves. If the target has one already, both versions are merged.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_raft::command::INLINE_BODY_MAX;
use flotilla_raft::{Body, Command, Condition, RepositoryName, Tag, TagChange};
use flotilla_storage::{Algorithm, Digest};
use uuid::Uuid;

use super::plan::PromotionPlan;
use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;
use crate::registry::image::{Companion, Merged, merged};
use crate::registry::oci::content;
use crate::registry::oci::manifests::{self, ManifestOrigin};
use crate::registry::view::{Handout, Item, Purpose, Repository};

/// The changes for all images of a promotion.
#[derive(Default)]
pub(super) struct CompanionTags {
    /// Each only applies if the tag is still as it was read.
    pub(super) changes: BTreeMap<(RepositoryName, Tag), TagChange>,
    pub(super) warnings: Vec<String>,
}

impl CompanionTags {
    /// Adds the changes to the companion tags of an image that has been copied.
    pub(super) async fn add(&mut self, node: &Node, plan: &PromotionPlan) -> Result<(), HttpError> {
        let source = plan.route.source.repository.clone();
        let target = &plan.route.target;
        let subjects = Vec::from_iter(plan.manifests.iter().map(|(digest, _)| *digest));
        let tags = blocking_http(move || {
            let mut tags = Vec::new();
            for (subject, kind) in subjects.iter().flat_map(|subject| Companion::ALL.map(|kind| (subject, kind))) {
                let Some((tag, digest)) = kind.tag(subject).zip(source.images().companion(subject, kind)?) else {
                    continue;
                };
                if source.images().is_attachment_tag(&tag, &digest)? {
                    tags.push((kind, tag, digest));
                }
            }
            Ok::<_, HttpError>(tags)
        });
        for (kind, tag, theirs) in tags.await? {
            if !plan.manifests.iter().any(|(digest, _)| *digest == theirs) {
                self.warnings
                    .push(format!("{}:{tag} was left out: promote the image again", plan.route.source.repository));
                continue;
            }
            let key = (target.name().clone(), tag.clone());
            let stored = target.tag(&tag)?.map(|record| record.digest);
            let planned = self.changes.get(&key).map(|change| (change.digest, change.condition));
            let (own, condition) = planned.unwrap_or((stored, Some(stored.map_or(Condition::Absent, Condition::At))));
            let digest = match own {
                None => Some(theirs),
                Some(own) if own == theirs => continue,
                // cosign only reads one SBOM under this tag.
                Some(_) if kind == Companion::Sbom => None,
                Some(own) => merge(node, target, own, theirs).await?,
            };
            if digest.is_none() && own.map_or(Ok(false), |own| node.oci.is_blocked(&own))? {
                self.warnings
                    .push(format!("{target}:{tag} is blocked, and was kept: delete this tag, and promote again"));
            } else if digest.is_none() {
                self.warnings.push(format!("{target}:{tag} differs from that of the source, and was kept"));
            } else if digest != own {
                self.changes.insert(key, TagChange { repository: target.name().clone(), tag, digest, condition });
            }
        }
        Ok(())
    }
}

/// A manifest of the target with the entries of two others; `None` if they are not of the same kind, or one is blocked.
async fn merge(node: &Node, target: &Repository, own: Digest, theirs: Digest) -> Result<Option<Digest>, HttpError> {
    let grant = |digest| {
        let handout = target.content(Item::Manifest(digest), Purpose::Copy)?;
        handout.map(Handout::granted).ok_or_else(|| HttpError::unavailable("a signature was just deleted; try again"))
    };
    let Some(own_grant) = grant(own)? else { return Ok(None) };
    let Some(their_grant) = grant(theirs)? else { return Ok(None) };
    let first = content::read(&node.oci, &own_grant).await?;
    let second = content::read(&node.oci, &their_grant).await?;
    let media_type = own_grant.media_type().to_owned();
    let memory = node.oci.memory_to_read(first.len() + second.len()).await?;
    let (result, _memory) = blocking_http(move || Ok::<_, HttpError>((merged(&first, &second), memory))).await?;
    Ok(match result {
        None => None,
        Some(Merged::First) => Some(own),
        Some(Merged::Second) => Some(theirs),
        Some(Merged::New { manifest, .. }) if manifest.len() as u64 > node.config.max_manifest_size.as_u64() => {
            return Err(HttpError::conflict(
                "together, the signatures of source and target exceed `max_manifest_size`",
            ));
        }
        Some(Merged::New { manifest, config }) => {
            if let Some(config) = config {
                add_config(node, target.name(), config.into()).await?;
            }
            let digest = Digest::of(Algorithm::Sha256, &manifest);
            let bytes = Bytes::from(manifest);
            manifests::store(&node.oci, target.name(), None, digest, Some(media_type), bytes, ManifestOrigin::Registry)
                .await?;
            Some(digest)
        }
    })
}

async fn add_config(node: &Node, repository: &RepositoryName, bytes: Bytes) -> Result<(), HttpError> {
    let digest = Digest::of(Algorithm::Sha256, &bytes);
    let size = bytes.len() as u64;
    let link = async |body| {
        let command = Command::LinkBlob { repository: repository.clone(), digest, size, body };
        Ok::<_, HttpError>(node.consensus.propose(Uuid::new_v4(), command).await?)
    };
    let answer = match size <= INLINE_BODY_MAX {
        true => link(Body::Inline(bytes)).await?,
        false => node.blobs.store(repository, bytes, &digest).await?.commit(link).await?,
    };
    Ok(answer.result.map(drop)?)
}
