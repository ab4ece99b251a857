//! `policy explain`, `running`, the preview of `apply` and the plans of `retention` and `block` agree with what then happens.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde::Deserialize;

use crate::life::content::UPSTREAM;
use crate::life::documents::Documents;
use crate::life::names::{Architecture, Manifest, Reference, Repository, Tag};
use crate::life::observed::Life;
use crate::life::operation::Scope;
use crate::life::rules::Rule;
use crate::life::world::{REMOTE, Review};

/// Fails with [`Rule::Forecast`]. The requests around a comparison check other rules.
macro_rules! agree {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            return Err(anyhow!($($message)+)).context(Rule::Forecast);
        }
    };
}

#[derive(Debug, Deserialize)]
struct Explanation {
    allowed: bool,
    refusal: Option<String>,
    runs_as: Option<String>,
}

#[derive(Deserialize)]
struct Running {
    images: Vec<RunningImage>,
}

#[derive(Debug, Deserialize)]
struct RunningImage {
    image: String,
    cluster: Option<String>,
    would_start: bool,
    missing: Option<String>,
    refusal: Option<String>,
}

#[derive(Deserialize)]
struct RetentionPlan {
    tags: Vec<PlannedTag>,
    untagged: Vec<PlannedManifest>,
}

#[derive(Deserialize)]
struct PlannedTag {
    repository: String,
    tag: String,
}

#[derive(Deserialize)]
struct PlannedManifest {
    repository: String,
    digest: String,
}

/// Asks for an explanation, and then the webhooks.
pub(in crate::life) async fn explain(life: &mut Life, name: Reference) -> Result<Review> {
    if name.repository.is_cached() {
        life.world.expire_answers().await;
    }
    let Explanation { allowed, refusal, runs_as } =
        life.world.registry.ask(&["policy", "explain", &name.in_pod(), "--namespace", "prod"]).await?;
    let review = life.review(name).await?;
    agree!(
        allowed == review.refusal.is_none(),
        "the explanation of {name:?} has the refusal {refusal:?}, but: {review:?}"
    );
    let runs_as = runs_as.unwrap_or(name.in_pod());
    agree!(!allowed || runs_as == review.spec.in_pod(), "{name:?} is said to run as {runs_as}, but: {review:?}");
    Ok(review)
}

/// Asks which images would start, switches the upstream off, and tries each.
pub(in crate::life) async fn running(life: &mut Life) -> Result<()> {
    let was_on = !life.model.upstream.is_off;
    life.switch_upstream(false);
    let Running { images } = life.world.registry.ask(&["running", "--mirrored", UPSTREAM]).await?;
    let names: BTreeSet<_> = life.model.pods.iter().map(|pod| (pod.spec, pod.is_remote.then_some(REMOTE))).collect();
    agree!(images.len() == names.len(), "pods have {names:?}, but the list has {images:?}");
    for (name, cluster) in names {
        let listed = images.iter().find(|listed| listed.image == name.in_pod() && listed.cluster.as_deref() == cluster);
        let RunningImage { would_start, missing, refusal, .. } =
            listed.context("an image is not listed").context(Rule::Forecast)?;
        let review = life.review(name).await?;
        let pull = life.pull(review.spec, Architecture::Amd64).await?;
        let starts = review.refusal.is_none() && pull.failure.is_none();
        // The cache may fall back to an earlier version of a tag, on which nobody should count.
        let is_fallback = starts && pull.served.first().copied() != life.model.held.resolve(name);
        agree!(
            *would_start == starts || is_fallback,
            "{name:?} is listed with {missing:?} missing and the refusal {refusal:?}, but: {review:?}, {pull:?}"
        );
    }
    life.switch_upstream(was_on);
    Ok(())
}

/// Applies a document, or deletes it if there is no text. The command must name exactly the images that this stops.
pub(in crate::life) async fn change(
    life: &mut Life,
    document: &str,
    text: Option<String>,
    documents: Documents,
) -> Result<()> {
    if documents == life.model.documents {
        return Ok(());
    }
    let before = admitted(life).await?;
    let ended = match text {
        Some(text) => life.world.registry.run(&["apply", "--file", "-", "--yes"], &text).await?,
        None => life.world.registry.run(&["delete", document, "--yes"], "").await?,
    };
    life.model.documents = documents;
    let stopped = &before - &admitted(life).await?;
    let is_named = |name: &Reference| ended.err.split_whitespace().any(|word| word == name.in_pod());
    let named: BTreeSet<_> = names_in_pods(life).into_iter().filter(is_named).collect();
    agree!(named == stopped, "the preview names {named:?}, but the change stops {stopped:?}: {}", ended.err);
    Ok(())
}

/// The tags that the retention rules would delete.
pub(super) async fn planned_tags(life: &Life) -> Result<BTreeSet<(Repository, Tag)>> {
    let plan: RetentionPlan = life.world.registry.ask(&["retention", "plan"]).await?;
    plan.tags.iter().map(|one| Ok((one.repository.parse::<Repository>()?, Tag::with_text(&one.tag)?))).collect()
}

/// Plans and runs the retention rules.
pub(in crate::life) async fn retention(life: &mut Life) -> Result<()> {
    let planned = planned_tags(life).await?;
    life.look().await?;
    let mut deleted: BTreeSet<_> = life.model.held.tags.keys().copied().collect();
    let ended = life.world.registry.command(&["retention", "run"], "").await?;
    if life.model.is_paused() {
        let names_cluster = ended.status == Some(4) && ended.err.contains(REMOTE);
        agree!(names_cluster || (planned.is_empty() && ended.status == Some(0)), "a cluster is silent, but: {ended:?}");
        return Ok(());
    }
    ensure!(ended.status == Some(0), "flotilla retention run failed: {ended:?}");
    life.look().await?;
    deleted.retain(|tag| !life.model.held.tags.contains_key(tag));
    let is_narrowed = life.world.has_unreported_pod && deleted.is_subset(&planned);
    agree!(planned == deleted || is_narrowed, "the plan lists {planned:?}, but {deleted:?} were deleted");
    Ok(())
}

/// Collects garbage. Under a retention rule, that only deletes manifests that the plan lists.
pub(in crate::life) async fn collection(life: &mut Life) -> Result<()> {
    let plan: RetentionPlan = life.world.registry.ask(&["retention", "plan"]).await?;
    let planned = plan
        .untagged
        .iter()
        .map(|one| Ok((one.repository.parse::<Repository>()?, Manifest::with_digest(&one.digest)?)));
    let planned = planned.collect::<Result<BTreeSet<_>>>()?;
    let before = life.model.held.manifests.clone();
    let ended = life.world.registry.command(&["gc", "run"], "").await?;
    ensure!(
        ended.status == Some(if life.model.is_paused() && ended.out.contains("left out") { 3 } else { 0 }),
        "{ended:?}"
    );
    life.look().await?;
    let deleted = &before - &life.model.held.manifests;
    agree!(
        life.model.documents.retention.is_none() || deleted.is_subset(&planned),
        "the plan lists {planned:?}, but {deleted:?} were deleted"
    );
    Ok(())
}

/// Blocks an image. The dry run must show what is then blocked, and after exit status 0, the name must be denied.
pub(in crate::life) async fn block(life: &mut Life, name: Reference, scope: Scope) -> Result<()> {
    let image = name.in_block();
    let options: &[&str] = match scope {
        Scope::All => &[],
        Scope::Current => &["--current"],
        Scope::Arm64 => &["--platform", "linux/arm64"],
    };
    let command = |last| [&["block", &image, "--reason", "hostile", last], options].concat();
    let before = life.model.held.blocks.get(&image).cloned().unwrap_or_default();
    let plan = life.world.registry.command(&command("--dry-run"), "").await?;
    let ended = life.world.registry.command(&command("--yes"), "").await?;
    ensure!(matches!(ended.status, Some(0 | 1)), "{ended:?}");
    life.look().await?;
    let after = life.model.held.blocks.get(&image).cloned().unwrap_or_default();
    // The plan shortens digests.
    let is_shown = |manifest: &Manifest| plan.out.contains(&manifest.digest()[.."sha256:".len() + 12]);
    let unannounced: Vec<_> = after.difference(&before).filter(|manifest| !is_shown(manifest)).collect();
    agree!(unannounced.is_empty(), "{unannounced:?} were blocked, but the plan was: {}", plan.out);
    if ended.status == Some(0) && scope == Scope::All {
        let review = life.review(name).await?;
        agree!(review.refusal.is_some(), "the command reports success, but {name:?} is admitted: {}", ended.out);
    }
    Ok(())
}

fn names_in_pods(life: &Life) -> BTreeSet<Reference> {
    life.model.pods.iter().map(|pod| pod.spec).collect()
}

/// The images of pods that would be admitted again.
async fn admitted(life: &mut Life) -> Result<BTreeSet<Reference>> {
    let mut admitted = BTreeSet::new();
    for name in names_in_pods(life) {
        if life.review(name).await?.refusal.is_none() {
            admitted.insert(name);
        }
    }
    Ok(admitted)
}
