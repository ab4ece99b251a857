//! Deletes whole repositories, and restores them.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_raft::{Place, Tag};
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::dialogs::ActionPlan;
use super::kinds::{ActionKind, PageAction};
use super::results::ActionResult;
use super::step::{ActionStep, outdated};
use crate::api::repositories::delete_whole;
use crate::api::{deletions, undo};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::pages::paging::Paging;
use crate::pages::{addresses, ui};
use crate::registry::maintenance::PlannedDeletion;
use crate::registry::undo::UndoReport;
use crate::registry::view::{Repository, View};

/// The most tags that the plan of a deletion counts.
const COUNTED_MAX: usize = 10_000;

/// How many changes are read at a time, and how often. A plan that is older than all of these counts as outdated.
const CHANGES_PER_BATCH: usize = 1000;
const BATCHES_MAX: usize = 50;

/// What deleting the repository would do.
pub(super) async fn plan_deletion(step: &ActionStep<'_>) -> Result<ActionPlan, HttpError> {
    let repository = Repository::of(step.request)?;
    if !repository.exists()? {
        return Err(HttpError::not_found(Code::NameUnknown, format!("there is no repository {repository}")));
    }
    step.node.second_sites.check_change(repository.name())?;
    step.node.oci.check_deletable(&repository, None).await?;
    let reader = repository.clone();
    let tags = blocking_http(move || reader.tags(None, COUNTED_MAX)).await?;
    let facts = html! {
        p { "This deletes the repository with all its images and their attachments. None of them can be pulled afterwards." }
        dl {
            dt { "Repository" }
            dd { code { (repository.name().as_str()) } }
            dt { "Tags" }
            dd {
                @if tags.len() == COUNTED_MAX { a href=(addresses::of_repository(&repository)) { "At least" } " " }
                (tag_list(step, &tags))
            }
        }
    };
    let undo = format!("You can undo this until {}.", step.kept_until(repository.name()));
    let preview = deletions::preview(step.node, step.request, PlannedDeletion::default()).await?;
    Ok(ActionPlan::of_deletion(&facts, undo, preview))
}

/// Deletes the repository so that it can be restored.
pub(super) async fn delete(step: &ActionStep<'_>) -> Result<ActionResult, HttpError> {
    let repository = Repository::of(step.request)?;
    let checked_at = check_unchanged(step, &repository).await?;
    let deleted = delete_whole(step.node, &repository, false, Some(checked_at)).await?;
    let sentence = format!("You deleted the repository {repository}.");
    let mut result = ActionResult::new("Repository deleted", sentence, deleted.revision, "/".to_owned());
    if deleted.restorable_until.is_some() {
        result.undo = Some(ActionKind::RestoreRepository.of(&repository));
    }
    Ok(result)
}

/// What restoring the repository would do.
pub(super) async fn plan_restoration(step: &ActionStep<'_>) -> Result<ActionPlan, HttpError> {
    let repository = Repository::of(step.request)?;
    step.node.second_sites.check_change(repository.name())?;
    let deletion = repository.deletion()?;
    // Even the dry run would finish the deletion.
    if deletion.as_ref().is_some_and(|deletion| deletion.ended == u64::MAX) {
        return Err(HttpError::conflict(format!("{repository} is still being deleted: try again in a moment")));
    }
    let mut report = undo::restore(step.node, &repository, true, None).await?;
    if let Some(refusal) = report.refusal.take() {
        return Err(HttpError::conflict(refusal));
    }
    let is_in_use = repository.exists()?;
    let tags = Vec::from_iter(report.tags.iter().map(|reverted| reverted.tag.clone()));
    let facts = html! {
        p {
            "This brings back the repository with its images and their attachments."
            @if is_in_use { " Tags that were pushed since its deletion stay as they are." }
        }
        dl {
            dt { "Repository" }
            dd { code { (repository.name().as_str()) } }
            @if let Some(deletion) = &deletion {
                dt { "Deleted" }
                dd {
                    (ui::moment(Duration::from_millis(deletion.time_ms)))
                    @if !deletion.actor.is_empty() { " by " (ui::account(&deletion.actor)) }
                }
            }
            dt { "Tags" }
            dd { (tag_list(step, &tags)) }
        }
    };
    let undo = match is_in_use {
        true => "The name is in use again, so you can only undo this by deleting single tags.",
        false => "You can undo this by deleting the repository again.",
    };
    Ok(ActionPlan { warnings: warnings(&report), ..ActionPlan::new(facts, undo) })
}

/// Takes back the last deletion of the repository.
pub(super) async fn restore(step: &ActionStep<'_>) -> Result<ActionResult, HttpError> {
    let repository = Repository::of(step.request)?;
    step.node.second_sites.check_change(repository.name())?;
    step.check_not_after(repository.deletion()?.map_or(0, |deletion| deletion.ended))?;
    let checked_at = check_unchanged(step, &repository).await?;
    let was_in_use = repository.exists()?;
    let report = undo::restore(step.node, &repository, false, Some(checked_at)).await?;
    undo::note_tags(step.request, &report);

    let tags = ui::counted(report.tags.len() as u64, "tag", "tags");
    let sentence = format!("You restored the repository {repository} with {tags}.");
    let revision = step.node.consensus.applied_index();
    let mut result =
        ActionResult::new("Repository restored", sentence, revision, addresses::of_repository(&repository));
    result.warnings = warnings(&report);
    // Another deletion would also take what was pushed before or while the repository was restored. What is pushed after
    // `revision` makes the form outdated.
    if !was_in_use && has_only_restored_tags(&repository, &report).await {
        result.undo = step.undo_by(PageAction::DeleteRepository { repository: repository.name().clone() }).await;
    }
    Ok(result)
}

/// Whether the tags of a repository are exactly those that were restored; `false` if that cannot be told.
async fn has_only_restored_tags(repository: &Repository, report: &UndoReport) -> bool {
    let restored: BTreeMap<_, _> = report.tags.iter().map(|reverted| (reverted.tag.clone(), reverted.to)).collect();
    let reader = repository.clone();
    let limit = restored.len() + 1;
    let Ok(records) = blocking_http(move || reader.tag_records(None, limit)).await else { return false };
    let current: BTreeMap<_, _> = records.into_iter().map(|(tag, record)| (tag, Some(record.digest))).collect();
    current == restored
}

/// Refuses with 412 if a tag or a manifest of the repository has changed since the plan, or if that cannot be told.
/// Returns the revision up to which this was checked. Make it a condition of the change, so that apply checks the rest.
async fn check_unchanged(step: &ActionStep<'_>, repository: &Repository) -> Result<u64, HttpError> {
    let checked_at = step.node.consensus.applied_index();
    let view = View::of(step.request)?;
    let name = repository.name().clone();
    let mut after = Place::after(step.seen);
    let is_unchanged = blocking_http(move || {
        for _ in 0..BATCHES_MAX {
            let batch = view.changes(after, CHANGES_PER_BATCH)?;
            if batch.changes.iter().any(|(_, change)| change.repository == name) {
                return Ok(false);
            }
            match batch.end {
                Some(end) if batch.is_full => after = end,
                _ => return Ok(true),
            }
        }
        Ok::<_, StorageError>(false)
    });
    if !is_unchanged.await? {
        return Err(outdated());
    }
    // Older changes may have been forgotten.
    step.check_not_after(step.node.oci.oldest_revision()?)?;
    Ok(checked_at)
}

fn warnings(report: &UndoReport) -> Vec<String> {
    let skipped = report.conflicts.iter().map(|conflict| format!("{} is left out: {}", conflict.name, conflict.reason));
    report.warnings.iter().cloned().chain(skipped).collect()
}

/// The number of some tags, and a page of them.
fn tag_list(step: &ActionStep<'_>, tags: &[Tag]) -> Markup {
    let page = Paging::of(step.request).find_in_fixed(tags);
    html! {
        (ui::counted(tags.len() as u64, "tag", "tags"))
        div.row { @for tag in page.rows(tags) { span.tag { (tag.as_str()) } } }
        (page.pager(&step.plan_form().address(), "tags"))
    }
}
