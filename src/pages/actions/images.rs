//! Deletes whole images, with their tags and their platforms.

use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use flotilla_raft::{Condition, RepositoryName, Tag, TagChange};
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use super::dialogs::ActionPlan;
use super::kinds::{ActionForm, ActionKind};
use super::results::ActionResult;
use super::step::{ActionStep, invalid, outdated};
use crate::access::audit::{AuditOperation, AuditVerb};
use crate::access::fairness;
use crate::api::deletions;
use crate::api::transaction::change_tags;
use crate::http::error::{Code, HttpError, blocking_http, blocking_in_turn};
use crate::http::operations::OperationNotes;
use crate::pages::ui;
use crate::registry::maintenance::PlannedDeletion;
use crate::registry::view::Repository;

/// The most images of one action. Their digests have to fit into an address.
const IMAGES_MAX: usize = 100;

/// The most tags, and the most manifests, of all these images together.
pub(super) const PARTS_MAX: usize = 1000;

/// An image that is to be deleted.
struct SelectedImage {
    digest: Digest,
    tags: Vec<Tag>,
    pushed_ms: u64,
    /// The size of its blobs for all platforms, with those that other images share.
    bytes: u64,
}

/// What deleting the images would do.
pub(super) async fn plan(step: &ActionStep<'_>) -> Result<ActionPlan, HttpError> {
    let repository = Repository::of(step.request)?;
    let wants_untagged = !step.field("untagged").is_empty() && step.field("images").is_empty();
    let digests = if wants_untagged {
        let reader = repository.clone();
        blocking_in_turn(fairness::turn().await?, move || reader.untagged_images(IMAGES_MAX)).await?
    } else {
        named_images(step)?
    };
    if digests.is_empty() {
        return Err(HttpError::conflict(format!("there is no image without a tag in {repository}")));
    }
    let images = read(step, &repository, digests.clone()).await?;
    // A link may name the tags that the image had in a list.
    for listed in step.field("tags").split_terminator(',') {
        let tag: Tag = listed.parse()?;
        if !images.iter().any(|image| image.tags.contains(&tag)) {
            return Err(HttpError::conflict(format!("the tag {tag} has moved since the list was shown")));
        }
    }
    delete_tags(step, &repository, &images, true).await?;

    let now_ms = step.node.consensus.now_ms();
    let head = html! { th { "Image" } th { "Tags" } th.number { "Size" } th { "Pushed" } };
    let rows = html! {
        @for image in &images {
            tr {
                (image_cells(image.digest, &image.tags))
                td.number { (ByteSize(image.bytes).to_string()) }
                td data-label="Pushed" { (ui::ago(now_ms, image.pushed_ms)) }
            }
        }
    };
    let facts = html! {
        p {
            "This deletes " (ui::counted(images.len() as u64, "image", "images")) " of " code { (repository.name().as_str()) }
            ", with all tags and platforms. Pulls fail afterwards, also by digest. Layers that other images use are kept. "
            "Signatures and reports are kept, too: you find them under the attachment tags and the untagged images."
            @if wants_untagged && images.len() == IMAGES_MAX { " There may be more without a tag, so repeat this afterwards." }
            @if wants_untagged && images.len() > 1 { " To keep some of them, go back and select the others in the list." }
        }
        (ui::flowing_table("Images that are deleted", &head, &rows))
    };
    let has_quota = step.node.consensus.rules().quotas(repository.name()).next().is_some();
    let condition = if has_quota { ", as long as the quota has room for these images" } else { "" };
    let undo = format!("You can undo this until {}{condition}.", step.kept_until(repository.name()));
    let field = joined(&digests);
    let preview =
        deletions::preview(step.node, step.request, PlannedDeletion { digests, ..PlannedDeletion::default() }).await?;
    let mut plan = ActionPlan::of_deletion(&facts, undo, preview);
    if wants_untagged {
        plan.conditions.push(("images", field));
    }
    Ok(plan)
}

/// Deletes all tags of the images or none, and then their manifests.
pub(super) async fn run(step: &ActionStep<'_>) -> Result<ActionResult, HttpError> {
    let repository = Repository::of(step.request)?;
    let images = read(step, &repository, named_images(step)?).await?;
    let untagged_at = delete_tags(step, &repository, &images, false).await?;
    let operation = |image: &SelectedImage| {
        AuditOperation::new(AuditVerb::DeleteManifest, format!("{repository}@{}", image.digest))
    };
    OperationNotes::of(step.request).set(images.iter().map(operation));
    let digests = Vec::from_iter(images.iter().map(|image| image.digest));
    let (deleted, revision) = step.node.oci.delete_unneeded(&repository, digests.clone()).await?;
    let kept = step.node.oci.delete_platforms(&repository, deleted.iter().copied().collect()).await?;

    let count = images.iter().filter(|image| deleted.contains(&image.digest)).count();
    if count == 0 && untagged_at == 0 {
        return Err(outdated());
    }
    let sentence = format!("You deleted {} of {repository}.", ui::counted(count as u64, "image", "images"));
    let mut result = ActionResult::new("Images deleted", sentence, revision, step.origin());
    if count < images.len() {
        result.warnings.push("things have changed in the meantime, so the others have only lost their tags".to_owned());
    }
    if kept > 0 {
        result.warnings.push("their platforms stay without a tag, because it is not known which images run".to_owned());
    }
    result.undo = Some(restoration_form(repository.name(), &joined(&digests), untagged_at));
    Ok(result)
}

/// The form that restores images, with the tags that they lost at a revision.
pub(super) fn restoration_form(repository: &RepositoryName, images: &str, revision: u64) -> ActionForm {
    ActionKind::RestoreImages.of(repository).with("images", images).with("revision", revision).with("review", 1)
}

/// The cells of a table with the digest and the tags of an image.
pub(super) fn image_cells(digest: Digest, tags: &[Tag]) -> Markup {
    html! {
        td { (ui::short(&digest.to_string())) }
        td.wrap { div.row {
            @if tags.is_empty() { span.muted { "No tag" } }
            @for tag in tags { span.tag { (tag.as_str()) } }
        } }
    }
}

/// Digests as the value of the field `images`.
pub(super) fn joined(digests: &[Digest]) -> String {
    Vec::from_iter(digests.iter().map(Digest::to_string)).join(",")
}

/// The digests in the field `images`.
pub(super) fn named_images(step: &ActionStep<'_>) -> Result<Vec<Digest>, HttpError> {
    match step.field("images").split(',').map(str::parse).collect::<Result<BTreeSet<Digest>, _>>() {
        Ok(digests) if digests.len() <= IMAGES_MAX => Ok(Vec::from_iter(digests)),
        _ => Err(invalid(format!("select 1 to {IMAGES_MAX} images in the list"))),
    }
}

/// The images, oldest first, if they can be deleted and have not changed since the plan.
async fn read(
    step: &ActionStep<'_>,
    repository: &Repository,
    digests: Vec<Digest>,
) -> Result<Vec<SelectedImage>, HttpError> {
    step.node.fetcher.check_push(repository.name())?;
    step.node.second_sites.check_change(repository.name())?;
    let repository = repository.clone();
    let seen = step.seen;
    blocking_http(move || {
        if repository.is_registry_restoring()? {
            return Err(HttpError::conflict("the registry is being restored: delete images when that has ended"));
        }
        let graph = repository.images();
        let mut images = Vec::new();
        let mut parts = 0;
        for &digest in &digests {
            let Some(record) = graph.record(&digest)? else {
                return Err(HttpError::not_found(
                    Code::ManifestUnknown,
                    format!("there is no image {digest} in {repository}"),
                ));
            };
            if repository.is_fetched(&digest)? {
                return Err(HttpError::conflict(format!(
                    "the image {digest} came from an upstream: use `flotilla tag delete`"
                )));
            }
            if graph.has_blocked(digest)? {
                return Err(HttpError::conflict(format!("the image {digest} is blocked, and is kept as evidence")));
            }
            if let Some(index) = graph.containers(digest, IMAGES_MAX)?.iter().find(|index| !digests.contains(index)) {
                return Err(HttpError::conflict(format!("the image {digest} is a part of {index}: delete that first")));
            }
            let tags = repository.tags_of(&digest, None, PARTS_MAX + 1)?;
            let mut changed_at = record.revision;
            for tag in &tags {
                changed_at = changed_at.max(repository.tag(tag)?.map_or(u64::MAX, |record| record.revision));
            }
            if changed_at > seen {
                return Err(outdated());
            }
            parts += tags.len().max(graph.digests(digest)?.len());
            if parts > PARTS_MAX {
                return Err(invalid(format!(
                    "these images have more than {PARTS_MAX} tags or platforms: select fewer"
                )));
            }
            images.push(SelectedImage {
                digest,
                tags,
                pushed_ms: record.time_ms,
                bytes: size_of_image(&repository, digest)?,
            });
        }
        images.sort_by_key(|image| image.pushed_ms);
        Ok(images)
    })
    .await
}

/// Does blocking I/O.
fn size_of_image(repository: &Repository, image: Digest) -> Result<u64, StorageError> {
    let mut blobs = BTreeMap::new();
    for record in repository.images().manifests(image)?.into_iter().filter_map(|(_, record)| record) {
        blobs.extend(repository.blobs_at(&record, u64::MAX)?);
    }
    Ok(blobs.values().sum())
}

/// Returns the revision of the change; 0 if the images have no tags.
async fn delete_tags(
    step: &ActionStep<'_>,
    repository: &Repository,
    images: &[SelectedImage],
    is_dry_run: bool,
) -> Result<u64, HttpError> {
    let mut changes = Vec::new();
    for image in images {
        for tag in &image.tags {
            let condition = Some(Condition::At(image.digest));
            changes.push(TagChange {
                repository: repository.name().clone(),
                tag: tag.clone(),
                digest: None,
                condition,
            });
        }
    }
    if changes.is_empty() {
        return Ok(0);
    }
    Ok(change_tags(step.node, step.request, changes, is_dry_run).await?.revision)
}
