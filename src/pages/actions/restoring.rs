//! Restores deleted images, which need not have had a tag.

use flotilla_raft::{Changed, FormerManifest, Place, Tag};
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use super::dialogs::ActionPlan;
use super::images::{PARTS_MAX, image_cells, joined, named_images};
use super::kinds::ActionKind;
use super::results::ActionResult;
use super::step::{ActionStep, outdated};
use crate::access::audit::{AuditOperation, AuditVerb};
use crate::api::tags::restore_tags;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::operations::OperationNotes;
use crate::pages::addresses::{self, ROWS};
use crate::pages::ui::{self, Icon};
use crate::registry::oci::rollback::RestorableTag;
use crate::registry::undo::ImageRevival;
use crate::registry::view::{Repository, View};

/// The most manifests, deleted or not, that are read for one page of the list.
const SEARCHED_MAX: usize = 10_000;

/// An image that is to return.
struct ReturningImage {
    digest: Digest,
    tags: Vec<Tag>,
}

/// A page of the deleted images, each with a box to select it.
pub(super) async fn inputs(step: &ActionStep<'_>) -> Result<Markup, HttpError> {
    let repository = Repository::of(step.request)?;
    let after = step.field("after").parse::<Digest>().ok();
    let reader = repository.clone();
    let (deleted, last) = blocking_http(move || deleted_images(&reader, after)).await?;

    let now_ms = step.node.consensus.now_ms();
    let head = html! { th { "Image" } th { "Pushed" } th { "Deleted" } };
    let rows = html! { @for (digest, former) in &deleted {
        @let text = digest.to_string();
        tr {
            td { div.row {
                input type="checkbox" name="images" value=(text) aria-label={ "Select " (text) }
                    checked[step.field("images").contains(&text)];
                (ui::short(&text))
            } }
            td data-label="Pushed" { (ui::ago(now_ms, former.record.time_ms)) }
            td data-label="Deleted" { (ui::ago(now_ms, former.deleted_ms)) }
        }
    } };
    let next = last.map(|last| ActionKind::RestoreImages.of(&repository).with("after", last).address());
    Ok(html! {
        p {
            "These images of " code { (repository.name().as_str()) } " can be restored, without tags. To restore one with its tag, use "
            a href={ (addresses::of_repository(&repository)) "?deleted" } { "Deleted tags" } "."
        }
        @if !deleted.is_empty() {
            (ui::flowing_table("Deleted images", &head, &rows))
            div.row { button.select-all type="button" { "Select all" } }
        } @else if next.is_none() {
            (ui::empty(Icon::Undo, "No deleted images", &html! { p { "Deleted images stay here for as long as they can be restored." } }))
        }
        @if next.is_some() { (ui::pager("Sorted by digest.", None, next)) }
    })
}

/// The digest and the record of a deleted image.
type DeletedImage = (Digest, FormerManifest);

/// Up to [`ROWS`] deleted images after a digest, and the digest after which the next page begins. Does blocking I/O.
fn deleted_images(
    repository: &Repository,
    mut after: Option<Digest>,
) -> Result<(Vec<DeletedImage>, Option<Digest>), StorageError> {
    let manifests = repository.manifests_at(u64::MAX, after.as_ref(), SEARCHED_MAX)?;
    let is_cut = manifests.len() == SEARCHED_MAX;
    let mut found = Vec::new();
    for (digest, record) in manifests {
        if record.is_none()
            && !repository.was_deleted_with_index(&digest)?
            && let Some(former) = repository.former_manifest(&digest)?
        {
            if found.len() == ROWS {
                return Ok((found, after));
            }
            found.push((digest, former));
        }
        after = Some(digest);
    }
    Ok((found, if is_cut { after } else { None }))
}

/// What restoring the images would do.
pub(super) async fn plan(step: &ActionStep<'_>) -> Result<ActionPlan, HttpError> {
    let repository = Repository::of(step.request)?;
    let images = read(step, &repository).await?;
    ImageRevival::plan(&step.node.consensus, repository.name(), digests_of(&images)).await?;
    let head = html! { th { "Image" } th { "Tags" } };
    let rows = html! { @for image in &images { tr { (image_cells(image.digest, &image.tags)) } } };
    let facts = html! {
        p {
            "This brings back " (ui::counted(images.len() as u64, "image", "images")) " of " code { (repository.name().as_str()) }
            ", with all platforms. Retention rules may delete restored images again."
        }
        (ui::flowing_table("Images that return", &head, &rows))
    };
    Ok(ActionPlan::new(facts, "You can undo this by deleting the images again."))
}

/// Brings the manifests back, and then their tags.
pub(super) async fn run(step: &ActionStep<'_>) -> Result<ActionResult, HttpError> {
    let repository = Repository::of(step.request)?;
    let images = read(step, &repository).await?;
    let digests = digests_of(&images);
    let operation = |digest: &Digest| AuditOperation::new(AuditVerb::AddManifest, format!("{repository}@{digest}"));
    OperationNotes::of(step.request).set(digests.iter().map(operation));
    let revival = ImageRevival::plan(&step.node.consensus, repository.name(), digests).await?;
    let mut revision = revival.apply(&step.node.consensus).await?;
    step.node.consensus.read_barrier().await?;

    let wanted = images.len();
    let reader = repository.clone();
    let restored = blocking_http(move || present(&reader, images)).await?;
    if restored.is_empty() {
        return Err(missing("the content of these images is no longer kept".to_owned()));
    }
    let before_deletion = deleted_at(step).saturating_sub(1);
    let mut tags = Vec::new();
    for ReturningImage { digest, tags: names } in &restored {
        tags.extend(names.iter().map(|tag| RestorableTag {
            tag: tag.clone(),
            digest: *digest,
            revision: before_deletion,
        }));
    }
    let mut sentence =
        format!("You restored {} of {repository}", ui::counted(restored.len() as u64, "image", "images"));
    if !tags.is_empty() {
        sentence.push_str(&format!(", with {}", ui::counted(tags.len() as u64, "tag", "tags")));
        revision = restore_tags(step.node, step.request, &repository, tags).await?;
    }

    let mut result = ActionResult::new("Images restored", sentence + ".", revision, step.origin());
    if restored.len() < wanted {
        result.warnings.push("the content of the others is no longer kept".to_owned());
    }
    result.undo = Some(ActionKind::DeleteImages.of(&repository).with("images", joined(&digests_of(&restored))));
    Ok(result)
}

/// The images in the fields, with the tags that return, if none of these has changed since the plan.
async fn read(step: &ActionStep<'_>, repository: &Repository) -> Result<Vec<ReturningImage>, HttpError> {
    step.node.fetcher.check_push(repository.name())?;
    step.node.second_sites.check_change(repository.name())?;
    let digests = named_images(step)?;
    let view = View::of(step.request)?;
    let reader = repository.clone();
    let deleted_at = deleted_at(step);
    let seen = step.seen;
    let images = blocking_http(move || {
        let mut lost_tags = Vec::new();
        if deleted_at > 0 {
            lost_tags = view.changes(Place::after(deleted_at - 1), PARTS_MAX)?.changes;
            lost_tags.retain(|(place, change)| {
                place.revision == deleted_at && change.what == Changed::TagDelete && change.repository == *reader.name()
            });
        }
        let mut images = Vec::new();
        for digest in digests {
            let of_image = lost_tags.iter().filter(|(_, change)| change.previous == Some(digest));
            let tags = Vec::from_iter(of_image.filter_map(|(_, change)| change.tag.clone()));
            match reader.former_manifest(&digest)? {
                Some(former) if former.deleted_at > seen => return Err(outdated()),
                None if reader.manifest(&digest)?.is_none() => {
                    return Err(missing(format!("the image {digest} of {reader} is no longer kept")));
                }
                // An image that something still needed has only lost its tags.
                None if tags.is_empty() => {}
                _ => images.push(ReturningImage { digest, tags }),
            }
        }
        Ok(images)
    })
    .await?;
    with_deleted_tags(step, repository, images).await
}

/// Leaves out the tags that have been used again since their deletion, and were so when the plan was made.
async fn with_deleted_tags(
    step: &ActionStep<'_>,
    repository: &Repository,
    mut images: Vec<ReturningImage>,
) -> Result<Vec<ReturningImage>, HttpError> {
    if images.is_empty() {
        return Err(HttpError::conflict("these images exist, so there is nothing to restore"));
    }
    let repository = repository.clone();
    let deleted_at = deleted_at(step);
    let seen = step.seen;
    blocking_http(move || {
        for image in &mut images {
            for tag in std::mem::take(&mut image.tags) {
                let changed_at = repository.tag_history(&tag, None, 1)?.first().map_or(0, |(revision, _)| *revision);
                if changed_at > seen {
                    return Err(outdated());
                }
                if changed_at == deleted_at {
                    image.tags.push(tag);
                }
            }
        }
        Ok(images)
    })
    .await
}

/// Those of some images that the repository has. Does blocking I/O.
fn present(repository: &Repository, images: Vec<ReturningImage>) -> Result<Vec<ReturningImage>, StorageError> {
    let mut found = Vec::new();
    for image in images {
        if repository.manifest(&image.digest)?.is_some() {
            found.push(image);
        }
    }
    Ok(found)
}

/// The revision at which the images lost their tags; 0 if they return without any.
fn deleted_at(step: &ActionStep<'_>) -> u64 {
    step.field("revision").parse().unwrap_or(0)
}

fn digests_of(images: &[ReturningImage]) -> Vec<Digest> {
    images.iter().map(|image| image.digest).collect()
}

fn missing(message: String) -> HttpError {
    HttpError::not_found(Code::ManifestUnknown, message)
}
