//! Deletes tags, restores them, and rolls them back.

use std::collections::BTreeSet;

use flotilla_raft::{Condition, Tag, TagChange};
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use super::dialogs::ActionPlan;
use super::images::joined;
use super::kinds::{ActionKind, PageAction};
use super::offers::TAGS_MAX;
use super::results::ActionResult;
use super::step::{ActionStep, invalid};
use crate::api::deletions;
use crate::api::tags::{restore_tags, roll_back};
use crate::api::transaction::change_tags;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::pages::addresses;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::maintenance::PlannedDeletion;
use crate::registry::oci::rollback::RestorableTag;
use crate::registry::undo::ImageRevival;
use crate::registry::view::Repository;

/// The most tags that a sentence names.
const NAMED_MAX: usize = 3;

/// The change of a tag. Without a digest, the tag does not exist.
struct TagTransition {
    tag: Tag,
    before: Option<Digest>,
    after: Option<Digest>,
    /// The revision that it returns to, unless it is deleted.
    revision: u64,
}

/// What deleting the tags would do.
pub(super) async fn plan_deletion(step: &ActionStep<'_>) -> Result<ActionPlan, HttpError> {
    let repository = Repository::of(step.request)?;
    let transitions = deletions(step, &repository).await?;
    change_tags(step.node, step.request, changes(&repository, &transitions), true).await?;
    let is_cache = step.node.fetcher.is_cached(repository.name())?;
    let deletion = PlannedDeletion { tags: tags_of(&transitions), ..PlannedDeletion::default() };
    let preview = deletions::preview(step.node, step.request, deletion).await?;
    let frees_space = preview.frees.as_ref().is_some_and(|frees| frees.bytes > 0);
    let left = if is_cache || frees_space { Vec::new() } else { left_without_tag(&repository, &transitions).await? };
    let facts = html! {
        p {
            "This deletes " (ui::counted(transitions.len() as u64, "tag", "tags")) " of " code { (repository.name().as_str()) } ". "
            "Pulls by a deleted tag fail. Its image can still be pulled by its digest, unless a rule deletes images without a tag."
        }
        @if !left.is_empty() { (space_notice(&repository, &left)) }
        (table(&transitions))
    };
    let undo = match is_cache {
        true => "This repository is a cache, so the next pull fetches a tag again.".to_owned(),
        false => format!("You can undo this until {}.", step.kept_until(repository.name())),
    };
    Ok(ActionPlan::of_deletion(&facts, undo, preview))
}

/// The images that would have no tag after some deletions.
async fn left_without_tag(repository: &Repository, transitions: &[TagTransition]) -> Result<Vec<Digest>, HttpError> {
    let repository = repository.clone();
    let deleted = tags_of(transitions);
    let images = BTreeSet::from_iter(transitions.iter().filter_map(|transition| transition.before));
    blocking_http(move || {
        let mut left = Vec::new();
        for image in images {
            let tags = repository.tags_of(&image, None, TAGS_MAX + 1)?;
            if tags.iter().all(|tag| deleted.contains(tag)) && !repository.images().is_listed(&image)? {
                left.push(image);
            }
        }
        Ok::<_, StorageError>(left)
    })
    .await
}

/// Says that images stay without a tag, and offers to delete them instead.
fn space_notice(repository: &Repository, images: &[Digest]) -> Markup {
    let (sentence, label) = match images {
        [_] => ("The image stays without a tag, and still takes up space.", "Delete the image instead"),
        _ => ("Images stay without a tag, and still take up space.", "Delete these images instead"),
    };
    let address = ActionKind::DeleteImages.of(repository).with("images", joined(images)).address();
    ui::notice(Tone::Info, &html! { p { (sentence) } p { a.button.danger href=(address) { (Icon::Delete) (label) } } })
}

/// Deletes all of the tags, or none.
pub(super) async fn delete(step: &ActionStep<'_>) -> Result<ActionResult, HttpError> {
    let repository = Repository::of(step.request)?;
    let transitions = deletions(step, &repository).await?;
    let revision = change_tags(step.node, step.request, changes(&repository, &transitions), false).await?.revision;
    let tags = tags_of(&transitions);
    let title = if tags.len() == 1 { "Tag deleted" } else { "Tags deleted" };
    let sentence = format!("You deleted {} of {repository}.", named(&tags));
    let mut result = ActionResult::new(title, sentence, revision, addresses::of_repository(&repository));
    if step.node.fetcher.check_push(repository.name()).is_ok() {
        result.undo = Some(ActionKind::RestoreTags.of(&repository).with_tags(&tags));
    }
    Ok(result)
}

/// What restoring the tags, or rolling one back, would do.
pub(super) async fn plan_return(step: &ActionStep<'_>) -> Result<ActionPlan, HttpError> {
    let repository = Repository::of(step.request)?;
    let transitions = returns(step, &repository).await?;
    let revives_image = lacks_any_image(&repository, &transitions).await?;
    if revives_image {
        // Only a transaction has a dry run, and that would miss the image.
        step.node.fetcher.check_push(repository.name())?;
        step.node.second_sites.check_change(repository.name())?;
        let images = transitions.iter().filter_map(|transition| transition.after).collect();
        ImageRevival::plan(&step.node.consensus, repository.name(), images).await?;
    } else {
        change_tags(step.node, step.request, changes(&repository, &transitions), true).await?;
    }
    let is_restoration = match transitions.as_slice() {
        [only] if step.kind == ActionKind::RollBackTag => keeps_place(&repository, only).await?,
        _ => true,
    };
    let facts = html! {
        p {
            "This changes " (ui::counted(transitions.len() as u64, "tag", "tags")) " of " code { (repository.name().as_str()) } ". "
            "From then on, whoever pulls by the tag gets the earlier image."
            @if revives_image { " Images that were deleted are restored as well." }
            @if is_restoration {
                " For retention rules, a restored tag is as old as it was before, so they may delete it again."
            } @else {
                " For retention rules, this counts as a new push."
            }
        }
        (table(&transitions))
    };
    let mut plan = ActionPlan::new(facts, format!("You can undo this until {}.", step.kept_until(repository.name())));
    let rules = step.node.consensus.rules();
    for TagTransition { tag, before, after, .. } in &transitions {
        if before.is_none() && rules.immutable(repository.name(), tag).is_some() {
            plan.undo = "A rule makes this immutable, so it cannot be undone.".to_owned();
        }
        if let Some(digest) = *after {
            let repository = repository.clone();
            let tag = tag.clone();
            plan.warnings
                .extend(blocking_http(move || repository.return_warnings(&tag, &digest, is_restoration)).await?);
        }
    }
    Ok(plan)
}

/// Restores the tags, or rolls one back.
pub(super) async fn bring_back(step: &ActionStep<'_>) -> Result<ActionResult, HttpError> {
    let repository = Repository::of(step.request)?;
    let transitions = returns(step, &repository).await?;
    let revision = match transitions.as_slice() {
        [only] if step.kind == ActionKind::RollBackTag => {
            let condition = Some(only.condition());
            roll_back(step.node, step.request, &repository, only.tag.clone(), only.revision, condition).await?.revision
        }
        deleted => {
            let tags = deleted.iter().filter_map(TagTransition::restorable).collect();
            restore_tags(step.node, step.request, &repository, tags).await?
        }
    };

    let tags = tags_of(&transitions);
    let name = repository.name().clone();
    if let [TagTransition { tag, before: Some(_), .. }] = transitions.as_slice() {
        let sentence = format!("You rolled {name}:{tag} back to its earlier image.");
        let mut result = ActionResult::new("Tag rolled back", sentence, revision, addresses::of_image(&name, tag));
        let undo = PageAction::RollBackTag { repository: name, tag: tag.clone(), revision: revision.saturating_sub(1) };
        result.undo = step.undo_by(undo).await;
        return Ok(result);
    }
    let title = if tags.len() == 1 { "Tag restored" } else { "Tags restored" };
    let sentence = format!("You restored {} of {name}.", named(&tags));
    let mut result = ActionResult::new(title, sentence, revision, addresses::of_repository(&name));
    result.undo = step.undo_by(PageAction::DeleteTags { repository: name, tags }).await;
    Ok(result)
}

async fn deletions(step: &ActionStep<'_>, repository: &Repository) -> Result<Vec<TagTransition>, HttpError> {
    let mut transitions = Vec::new();
    for tag in wanted_tags(step)? {
        let Some(digest) = step.unchanged_tag(repository, &tag).await? else {
            return Err(missing(format!("{repository} has no tag {tag}")));
        };
        if !step.field("image").is_empty() && step.field("image") != digest.to_string() {
            return Err(HttpError::conflict(format!(
                "the tag {tag} has moved to another image since the list was shown"
            )));
        }
        transitions.push(TagTransition { tag, before: Some(digest), after: None, revision: 0 });
    }
    Ok(transitions)
}

async fn returns(step: &ActionStep<'_>, repository: &Repository) -> Result<Vec<TagTransition>, HttpError> {
    if step.kind == ActionKind::RollBackTag {
        let tag: Tag = step.field("tag").parse()?;
        let revision = step.field("revision").parse::<u64>().map_err(|_| invalid("the revision must be a number"))?;
        let before = step.unchanged_tag(repository, &tag).await?;
        return Ok(vec![return_to(step, repository, tag, before, revision.min(step.seen)).await?]);
    }

    let mut transitions = Vec::new();
    for tag in wanted_tags(step)? {
        if step.unchanged_tag(repository, &tag).await?.is_some() {
            return Err(HttpError::conflict(format!("{repository}:{tag} exists, so there is nothing to restore")));
        }
        let deleted_at = last_changed_at(repository, &tag).await?;
        transitions.push(return_to(step, repository, tag, None, deleted_at.saturating_sub(1)).await?);
    }
    Ok(transitions)
}

/// The revision of the last change of a tag; 0 if that is no longer kept.
async fn last_changed_at(repository: &Repository, tag: &Tag) -> Result<u64, HttpError> {
    let repository = repository.clone();
    let tag = tag.clone();
    let versions = blocking_http(move || repository.tag_history(&tag, None, 1)).await?;
    Ok(versions.first().map_or(0, |(revision, _)| *revision))
}

/// Whether a rollback returns its tag to its place in the order of pushes.
async fn keeps_place(repository: &Repository, transition: &TagTransition) -> Result<bool, HttpError> {
    let Some(digest) = transition.after else { return Ok(false) };
    let repository = repository.clone();
    let tag = transition.tag.clone();
    blocking_http(move || repository.rollback_keeps_place(&tag, &digest)).await
}

/// Whether any of the images that the tags would point at has been deleted.
async fn lacks_any_image(repository: &Repository, transitions: &[TagTransition]) -> Result<bool, HttpError> {
    let repository = repository.clone();
    let digests = Vec::from_iter(transitions.iter().filter_map(|transition| transition.after));
    blocking_http(move || {
        for digest in &digests {
            if repository.manifest(digest)?.is_none() {
                return Ok(true);
            }
        }
        Ok::<_, HttpError>(false)
    })
    .await
}

/// Whether an image exists, or can be restored.
async fn is_image_kept(repository: &Repository, digest: Digest) -> Result<bool, HttpError> {
    let repository = repository.clone();
    blocking_http(move || {
        Ok::<_, HttpError>(repository.manifest(&digest)?.is_some() || repository.former_manifest(&digest)?.is_some())
    })
    .await
}

/// The change that points a tag at the same manifest as at a revision.
async fn return_to(
    step: &ActionStep<'_>,
    repository: &Repository,
    tag: Tag,
    before: Option<Digest>,
    wanted: u64,
) -> Result<TagTransition, HttpError> {
    // A version may have begun before the oldest revision that is kept, and have lasted beyond it.
    let revision = wanted.max(step.node.oci.oldest_revision()?);
    let reader = repository.clone();
    let name = tag.clone();
    let found = blocking_http(move || reader.tag_at(&name, revision)).await?;
    let after = match found {
        Some((began, version)) if began <= wanted => version.digest,
        _ => None,
    };
    let is_kept = match after {
        Some(digest) => is_image_kept(repository, digest).await?,
        None => false,
    };
    if !is_kept {
        let advice = if repository.deletion()?.is_some() { ": restore the repository first" } else { "" };
        return Err(missing(format!("{repository}:{tag} has no such earlier image, or it is no longer kept{advice}")));
    }
    if after == before {
        return Err(HttpError::conflict(format!("{repository}:{tag} already points at that image")));
    }
    Ok(TagTransition { tag, before, after, revision })
}

impl TagTransition {
    fn condition(&self) -> Condition {
        self.before.map_or(Condition::Absent, Condition::At)
    }

    fn restorable(&self) -> Option<RestorableTag> {
        Some(RestorableTag { tag: self.tag.clone(), digest: self.after?, revision: self.revision })
    }
}

fn wanted_tags(step: &ActionStep<'_>) -> Result<BTreeSet<Tag>, HttpError> {
    let tags = step.field("tags").split(',').map(str::parse::<Tag>).collect::<Result<BTreeSet<_>, _>>()?;
    if tags.len() > TAGS_MAX {
        return Err(invalid(format!("the web UI changes up to {TAGS_MAX} tags at once: use `flotilla tag` for more")));
    }
    Ok(tags)
}

fn changes(repository: &Repository, transitions: &[TagTransition]) -> Vec<TagChange> {
    let change = |transition: &TagTransition| TagChange {
        repository: repository.name().clone(),
        tag: transition.tag.clone(),
        digest: transition.after,
        condition: Some(transition.condition()),
    };
    transitions.iter().map(change).collect()
}

fn tags_of(transitions: &[TagTransition]) -> Vec<Tag> {
    transitions.iter().map(|transition| transition.tag.clone()).collect()
}

/// As in `the tags a, b` or `7 tags`.
fn named(tags: &[Tag]) -> String {
    match tags {
        [only] => format!("the tag {only}"),
        _ if tags.len() <= NAMED_MAX => format!("the tags {}", Vec::from_iter(tags.iter().map(Tag::as_str)).join(", ")),
        _ => format!("{} tags", tags.len()),
    }
}

fn missing(message: String) -> HttpError {
    HttpError::not_found(Code::ManifestUnknown, message)
}

fn table(transitions: &[TagTransition]) -> Markup {
    let image = |digest: Option<Digest>| match digest {
        Some(digest) => ui::short(&digest.to_string()),
        None => html! { span.muted { "Deleted" } },
    };
    let head = html! { th { "Tag" } th { "Now" } th { "Afterwards" } };
    let rows = html! { @for transition in transitions { tr {
        td.wrap { code { (transition.tag.as_str()) } }
        td data-label="Now" { (image(transition.before)) }
        td data-label="Afterwards" { (image(transition.after)) }
    } } };
    ui::flowing_table("Tags that change", &head, &rows)
}
