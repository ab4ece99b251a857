//! The tags that have named blocked images, for backups.

use std::collections::{BTreeMap, BTreeSet};

use actix_web::{HttpRequest, HttpResponse, get, post, web};
use flotilla_raft::{Registry, RepositoryName};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::places::PlaceSearch;
use crate::api::documents::{DocumentChanges, Terms, backup_origin, editing, refused};
use crate::api::source::json_body;
use crate::documents::block::{Block, has_registry, no_room_warning, one_image};
use crate::documents::content::DocumentContent;
use crate::documents::former_tag::FormerTag;
use crate::documents::images::ImageRules;
use crate::documents::{Document, parse_stored};
use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;
use crate::registry::image::ImageGraph;
use crate::registry::view::View;

/// The most tags of one block in a response. A block has room for fewer.
const TAGS_MAX: usize = 10_000;

/// The maximum size of an imported block with its tags, in bytes.
const IMPORTED_MAX: u64 = 8 << 20;

/// A block from a backup.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ImportedBlock {
    /// The document.
    pub(crate) text: String,
    /// The tags that have named its images, as `REPOSITORY:TAG`.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    pub(crate) former_tags: BTreeSet<FormerTag>,
}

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

/// For `flotilla import`: adds a block of a backup, or widens the active one with its name. If that blocks something else, the
/// new one gets another name.
#[cfg_attr(test, utoipa::path(
    params(
        ("restore" = Option<bool>, Query, description = "`true` with `time_ms`"),
        ("time_ms" = Option<u64>, Query, description = "The cluster is being restored, and the block was made at this time"),
    ),
    request_body = ImportedBlock,
    responses((status = 200, body = DocumentChanges)),
))]
#[post("/api/v1/blocks/import")]
pub(in crate::api) async fn import_block(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<web::Json<DocumentChanges>, HttpError> {
    let (imported, _memory) = json_body::<ImportedBlock>(&node, &request, payload, IMPORTED_MAX).await?;
    node.consensus.read_barrier().await?;
    let registry = View::of(&request)?.everything()?;
    let rules = node.admission.image_rules().await?;
    let document = blocking_http(move || imported.document(registry, &rules)).await?;
    let terms = Terms { origin: backup_origin(&request)?, ..Terms::default() };
    Ok(web::Json(editing::apply(&node, &request, vec![document], Vec::new(), terms).await?))
}

impl ImportedBlock {
    /// The document, with those of the former tags that the history here lacks. Does blocking I/O.
    fn document(self, registry: Registry, rules: &ImageRules) -> Result<Document, HttpError> {
        let document = parse_stored(&self.text).map_err(refused)?.pop();
        let Some(mut document) = document else { return Err(refused("text: contains no document")) };
        let DocumentContent::Block(block) = &document.content else { return Err(refused("text: is no block")) };
        let mut block = Block::clone(block);
        let mut known = PlaceSearch::new(registry, repository_of(&block, rules)).tags(&block.digests)?;
        known.extend(block.former_tags().cloned());
        let unknown = &self.former_tags - &known;
        if unknown.is_empty() {
            return Ok(document);
        }
        document.warnings.extend(no_room_warning(&block.add_former_tags(unknown)));
        document.rewritten(block.text()).map_err(refused)
    }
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
