//! Tells an import which of its tags and manifests were deleted here.

use actix_web::{HttpRequest, post, web};
use flotilla_raft::restore::BackupId;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::documents::refused;
use super::source::json_body;
use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;
use crate::registry::view::View;

/// The most images in one request.
pub(crate) const ASKED_MAX: usize = 1000;

/// The maximum size of a request, in bytes.
const BODY_MAX: u64 = 1 << 20;

/// Tags and manifests that the registry does not have.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct AbsentImages {
    /// The id of the cluster that they come from.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) cluster: Option<Uuid>,
    /// The `branch` and the `revision` of the backup that they come from.
    #[cfg_attr(test, schema(value_type = Option<Object>))]
    pub(crate) backup: Option<BackupId>,
    /// Up to 1,000.
    pub(crate) images: Vec<AbsentImage>,
}

/// A tag, a manifest, or a tag with its manifest.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct AbsentImage {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) repository: RepositoryName,
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) tag: Option<Tag>,
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) digest: Option<Digest>,
    /// When that cluster got it, in milliseconds since the Unix epoch.
    pub(crate) time_ms: Option<u64>,
}

/// Which of some images were deleted.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DeletedAnswers {
    /// One answer for each image.
    pub(crate) deleted: Vec<bool>,
}

/// For `flotilla import`: says which of some absent tags and manifests the registry has had. It changes nothing.
#[cfg_attr(test, utoipa::path(request_body = AbsentImages, responses((status = 200, body = DeletedAnswers))))]
#[post("/api/v1/images/deleted")]
pub(super) async fn find_deleted_images(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<web::Json<DeletedAnswers>, HttpError> {
    let (AbsentImages { cluster, backup, images }, _memory) = json_body(&node, &request, payload, BODY_MAX).await?;
    if images.len() > ASKED_MAX {
        return Err(refused(format_args!("images: at most {ASKED_MAX} are allowed")));
    }
    node.catch_up().await?;
    let view = View::of(&request)?;
    blocking_http(move || {
        let mut deleted = Vec::new();
        for AbsentImage { repository, tag, digest, time_ms } in images {
            let Some(repository) = view.repository(repository) else {
                deleted.push(false);
                continue;
            };
            let was_copied = time_ms.is_some() && time_ms <= repository.copied_until_ms(cluster)?;
            let was_here = was_copied || repository.was_restored(backup.as_ref())?;
            deleted.push(was_here || repository.has_deleted(tag.as_ref(), digest.as_ref(), time_ms)?);
        }
        Ok::<_, StorageError>(web::Json(DeletedAnswers { deleted }))
    })
    .await
}
