//! The tags that have named blocked images, for backups.

use std::collections::{BTreeMap, BTreeSet};

use actix_web::{HttpRequest, HttpResponse, get, web};
use flotilla_raft::{Registry, RepositoryName};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::places::PlaceSearch;
use crate::documents::block::{Block, has_registry, one_image};
use crate::documents::former_tag::FormerTag;
use crate::documents::images::ImageRules;
use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;
use crate::registry::image::ImageGraph;
use crate::registry::view::View;

/// The most tags of one block in a response. A block has room for fewer.
const TAGS_MAX: usize = 10_000;

/// The tags that name or have named the images of blocks.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct BlockedTags {
    /// `REPOSITORY:TAG`, by the name of the block. Only in repositories that the client may pull from.
    #[cfg_attr(test, schema(value_type = BTreeMap<String, Vec<String>>))]
    pub(crate) blocks: BTreeMap<String, BTreeSet<FormerTag>>,
}

/// Lists the tags that name or have named a blocked image, and that pods may thus not use without a digest.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = BlockedTags))))]
#[get("/api/v1/blocks/tags")]
pub(in crate::api) async fn blocked_tags(
    node: web::Data<Node>,
    request: HttpRequest,
) -> Result<HttpResponse, HttpError> {
    let view = View::of(&request)?;
    let registry = view.everything()?;
    let documents = node.documents.clone();
    let rules = node.admission.image_rules().await?;
    let found = blocking_http(move || {
        let mut found = BlockedTags::default();
        for block in &documents.blocks(&registry).map_err(|error| HttpError::unavailable(error.to_string()))?.all {
            let mut tags = PlaceSearch::new(registry.clone(), repository_of(block, &rules)).tags(&block.digests)?;
            tags.extend(block.former_tags().cloned());
            let visible = tags.into_iter().filter(|tag| view.sees(&tag.repository));
            found.blocks.insert(block.name.clone(), visible.take(TAGS_MAX).collect());
        }
        Ok::<_, HttpError>(found)
    });
    Ok(HttpResponse::Ok().json(found.await?))
}

/// The tags that have named the images of a block, and no longer do. A replica may not have seen them move. Does blocking I/O.
pub(in crate::api) fn tags_that_have_left(registry: &Registry, block: &Block) -> Result<Vec<FormerTag>, StorageError> {
    let mut found = Vec::new();
    for former in PlaceSearch::new(registry.clone(), None).tags(&block.digests)?.into_iter().take(TAGS_MAX) {
        let images = ImageGraph::new(registry, &former.repository);
        let current = registry.tag(&former.repository, &former.tag)?;
        if !current.map_or(Ok(false), |record| images.has_blocked(record.digest))? {
            found.push(former);
        }
    }
    Ok(found)
}

/// The repository of this registry that a block names, if any.
fn repository_of(block: &Block, rules: &ImageRules) -> Option<RepositoryName> {
    if has_registry(&block.image) {
        let image = one_image(&block.image).ok()?;
        return rules.repository_of(&image.registry, &image.repository);
    }
    block.image.split([':', '@']).next()?.parse().ok()
}
