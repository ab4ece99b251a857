//! Promotes an image to another repository or tag.

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use maud::{Markup, html};

use super::dialogs::{ActionPlan, text_field};
use super::kinds::PageAction;
use super::results::ActionResult;
use super::step::{ActionStep, invalid};
use crate::api::promotions::{Promoted, PromotedImage, Promotion, Promotions, promote_images};
use crate::http::error::HttpError;
use crate::pages::{addresses, ui};
use crate::registry::image::ImageName;
use crate::registry::view::{Repository, View};

/// The field for the target.
pub(super) fn inputs(step: &ActionStep<'_>) -> Result<Markup, HttpError> {
    let source = source(step)?;
    let hint = match source.contains('@') {
        true => "A repository of this registry with a tag, such as prod/app:v1.",
        false => {
            "A repository of this registry, such as prod/app. Add a tag, as in prod/app:v1, to give the image another one."
        }
    };
    Ok(html! {
        p { "A promotion copies " code { (source) } " with all its platforms, signatures and other attachments." }
        input type="hidden" name="repository" value=(step.field("repository"));
        input type="hidden" name="image" value=(step.field("image"));
        (step.with_mistake(text_field("Target", "to", step.field("to"), hint)))
    })
}

/// What the promotion would do.
pub(super) async fn plan(step: &ActionStep<'_>) -> Result<ActionPlan, HttpError> {
    let Promoted { mut images, warnings, .. } = promote(step, true, &[]).await?;
    let image = images.pop().ok_or_else(HttpError::internal)?;
    let (target, tag) = place(step, &image.target)?;
    let facts = html! { dl {
        dt { "Source" }
        dd { code { (source(step)?) } }
        dt { "Target" }
        dd { code { (image.target) } }
        dt { "Image" }
        dd { (ui::short(&image.digest.to_string())) }
        dt { "Replaces" }
        dd { (replaced(&image)) }
        dt { "Attachments" }
        dd { (ui::counted(image.attachments, "signature or other attachment", "signatures and other attachments")) }
    } };
    let undo = match undo_action(&target, tag, &image, step.seen) {
        None => "The tag does not move, so there will be nothing to undo.".to_owned(),
        Some(action) => match step.undo_by(action).await {
            Some(_) => format!("You can undo the change of the tag until {}.", step.kept_until(target.name())),
            None => "You cannot undo this, because the tag is immutable or you may not manage the target.".to_owned(),
        },
    };
    let conditions = vec![
        ("digest", image.digest.to_string()),
        ("previous", image.previous.map(|digest| digest.to_string()).unwrap_or_default()),
        ("attachments", image.attachments.to_string()),
        ("target", image.target),
    ];
    Ok(ActionPlan { facts, undo, warnings, conditions })
}

/// Promotes the image that the plan has shown, if the target is still as it was.
pub(super) async fn run(step: &ActionStep<'_>) -> Result<ActionResult, HttpError> {
    let previous = step.field("previous");
    let shown = PromotedImage {
        target: step.field("target").to_owned(),
        digest: step.field("digest").parse()?,
        previous: if previous.is_empty() { None } else { Some(previous.parse::<Digest>()?) },
        attachments: step.field("attachments").parse().map_err(|_| invalid("attachments must be a number"))?,
    };
    let (target, tag) = place(step, &shown.target)?;
    step.unchanged_tag(&target, &tag).await?;
    let removal = removal(&target, &tag, &shown)?;
    let Promoted { revision, warnings, .. } = promote(step, false, std::slice::from_ref(&shown)).await?;

    let sentence = format!("You promoted {} to {}.", source(step)?, shown.target);
    let mut result = ActionResult::new("Image promoted", sentence, revision, addresses::of_image(&target, &tag));
    result.warnings = warnings;
    if let Some(action) = undo_action(&target, tag, &shown, revision.saturating_sub(1)) {
        result.undo = step.undo_by(action).await;
    }
    if result.undo.is_some()
        && let Some(removal) = removal
    {
        result.undo = step.undo_by(removal).await;
    }
    Ok(result)
}

async fn promote(step: &ActionStep<'_>, dry_run: bool, shown: &[PromotedImage]) -> Result<Promoted, HttpError> {
    let target = step.field("to");
    if target.is_empty() {
        return Err(invalid("name the repository to which the image is promoted"));
    }
    let images = vec![Promotion { source: source(step)?, target: target.to_owned() }];
    promote_images(step.node, step.request, Promotions { images, admitted_in: Vec::new(), all: false, dry_run }, shown)
        .await
}

/// The image as the command line names it.
fn source(step: &ActionStep<'_>) -> Result<String, HttpError> {
    let repository: RepositoryName = step.field("repository").parse()?;
    let reference = step.field("image");
    let separator = if reference.contains(':') { '@' } else { ':' };
    let name = format!("{repository}{separator}{reference}").parse::<ImageName>();
    Ok(name.map_err(|_| invalid("the image must be a tag or a digest"))?.to_string())
}

/// The repository and the tag in `REPOSITORY:TAG`.
pub(super) fn place(step: &ActionStep<'_>, target: &str) -> Result<(Repository, Tag), HttpError> {
    let (repository, tag) = target.split_once(':').ok_or_else(|| invalid("the target has no tag"))?;
    let Some(found) = View::of(step.request)?.repository(repository.parse()?) else {
        return Err(HttpError::forbidden(format!("you may not push to {repository}")));
    };
    Ok((found, tag.parse()?))
}

/// The action that makes the tag what it was at a revision before the promotion; `None` if the tag does not move.
fn undo_action(target: &Repository, tag: Tag, image: &PromotedImage, revision: u64) -> Option<PageAction> {
    let repository = target.name().clone();
    match image.previous {
        None => Some(PageAction::DeleteTags { repository, tags: vec![tag] }),
        Some(previous) if previous == image.digest => None,
        Some(_) => Some(PageAction::RollBackTag { repository, tag, revision }),
    }
}

/// The action that also removes the repository or the image, if the promotion is about to create it with a new tag.
fn removal(target: &Repository, tag: &Tag, image: &PromotedImage) -> Result<Option<PageAction>, HttpError> {
    let repository = target.name().clone();
    if !target.exists()? {
        return Ok(Some(PageAction::DeleteRepository { repository }));
    }
    if image.previous.is_some() || target.manifest(&image.digest)?.is_some() {
        return Ok(None);
    }
    Ok(Some(PageAction::DeleteImage { repository, image: image.digest, tags: vec![tag.clone()] }))
}

fn replaced(image: &PromotedImage) -> Markup {
    match image.previous {
        None => html! { "Nothing, because the tag is new" },
        Some(previous) if previous == image.digest => html! { "Nothing, because the tag already points at this image" },
        Some(previous) => ui::short(&previous.to_string()),
    }
}
