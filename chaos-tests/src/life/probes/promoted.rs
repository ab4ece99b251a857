//! A promotion brings all of an image with its attachments, or moves no tag. `--admitted-in` agrees with the webhooks.

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::life::model::Model;
use crate::life::names::{Layout, Manifest, Reference, Repository, Tag};
use crate::life::observed::Life;
use crate::life::rules::Rule;

/// Promotes an image, and checks the result.
pub(in crate::life) async fn promote(life: &mut Life, source: Reference, target: Repository, tag: Tag) -> Result<()> {
    if source.repository.is_cached() {
        life.world.expire_answers().await;
    }
    let before = life.model.clone();
    let name = Reference::by_tag(target, tag);
    let command = ["promote", &source.in_block(), &name.in_pod(), "--admitted-in", "prod"];
    let mut ended = life.world.registry.command(&command, "").await?;
    let is_admitted = !ended.err.contains("may not run in namespace");
    if !is_admitted {
        life.look().await?;
        check_unchanged(&before, &life.model, target).context(Rule::Promoted)?;
        ended = life.world.registry.command(&command[..3], "").await?;
    }
    life.look().await?;
    if ended.status != Some(0) {
        let expected = must_succeed(&before, source, name).map(|image| anyhow!("{image:?} was refused: {ended:?}"));
        return expected.map_or_else(|| check_unchanged(&before, &life.model, target), Err).context(Rule::Promoted);
    }
    let image = check_complete(&before, &life.model, source, name).context(Rule::Promoted)?;
    let Model { now, past, .. } = &mut life.model;
    for part in image.tree().into_iter().flat_map(|part| part.attachments().chain([part])) {
        past.needed.insert((target, part), *now);
        past.blob_needed.extend(part.blobs().into_iter().map(|blob| ((target, blob), *now)));
    }
    let review = life.review(name).await?;
    if review.refusal.is_none() != is_admitted && !life.model.may_be_blocked(name) {
        return Err(anyhow!("--admitted-in said {is_admitted}, but the webhooks: {review:?}")).context(Rule::Forecast);
    }
    Ok(())
}

/// The image that must be promoted, if the manual leaves no choice.
fn must_succeed(model: &Model, source: Reference, target: Reference) -> Option<Manifest> {
    let repository = source.repository;
    let tag = target.tag?;
    let is_frozen = source.lone_tag().is_some_and(|tag| model.documents.is_immutable(tag));
    let stored = model.held.resolve(source);
    let image = stored.filter(|_| is_frozen).or(model.upstream.resolve(source)).or(stored)?;
    let is_available =
        |part: &Manifest| model.held.has_whole((repository, *part)) || model.upstream.serves((repository, *part));
    let is_blocked = !image.tree().is_disjoint(&model.held.blocked()) || model.may_be_blocked(source);
    let moves = model.held.resolve(target).is_some_and(|current| current != image);
    // `--admitted-in` refuses an image with incomplete attachments.
    let has_gaps = repository.is_cached() && model.upstream.is_off;
    let may_be_refused = is_blocked || has_gaps || (moves && model.documents.is_immutable(tag));
    (image.tree().iter().all(is_available) && !may_be_refused).then_some(image)
}

fn check_unchanged(before: &Model, after: &Model, target: Repository) -> Result<()> {
    let tags = |model: &Model| Vec::from_iter(model.held.tags.clone().into_iter().filter(|((of, _), _)| *of == target));
    ensure!(tags(before) == tags(after), "a promotion was refused, but tags of {target} have changed");
    Ok(())
}

/// Returns the image that was promoted.
fn check_complete(before: &Model, after: &Model, source: Reference, name: Reference) -> Result<Manifest> {
    let from = source.repository;
    let target = name.repository;
    let image = after.held.resolve(name).context("the tag is missing")?;
    ensure!(
        [before.held.resolve(source), before.upstream.resolve(source)].contains(&Some(image)),
        "it has got {image:?}"
    );
    ensure!(image.tree().is_disjoint(&before.held.blocked()), "{image:?} is blocked");
    let is_attached = |model: &Model, repository: Repository, one: Manifest| {
        one.tree().into_iter().all(|part| model.held.has_whole((repository, part)))
            && one.own_tag().is_none_or(|tag| model.held.tag(repository, tag) == Some(one))
    };
    for part in image.tree() {
        ensure!(after.held.has_whole((target, part)), "all or a part of {part:?} is missing");
        for one in part.attachments() {
            let is_offered = before.upstream.offers((from, one)) && one.layout != Some(Layout::Fallback);
            let is_needed = is_offered || is_attached(before, from, one) || is_attached(before, target, one);
            ensure!(!is_needed || is_attached(after, target, one), "all or a part of {one:?} is missing");
        }
    }
    Ok(image)
}
