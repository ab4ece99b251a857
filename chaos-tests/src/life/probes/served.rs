//! What is here or at the upstream can be pulled, and the cache then holds it with its signatures.

use anyhow::{Context as _, Result, ensure};

use crate::fixture::SOON;
use crate::life::content::UPSTREAM;
use crate::life::model::Model;
use crate::life::names::{Architecture, Layout, Manifest, Reference};
use crate::life::observed::Life;
use crate::life::rules::Rule;
use crate::life::world::Pull;
use crate::wait::until_ok;

/// Pulls an image, and checks the result.
pub(in crate::life) async fn pull(life: &mut Life, name: Reference, architecture: Architecture) -> Result<Pull> {
    if name.repository.is_cached() {
        life.world.expire_answers().await;
    }
    let expected = expected(&life.model, name, architecture);
    // A node looks for the signatures of an image once an hour, and for those of a platform only when a pod names it.
    let is_first = expected
        .map(|image| (name.repository, image))
        .is_some_and(|place| !life.model.past.requested.contains_key(&place) && !life.model.held.is_listed(place));
    let pull = life.pull(name, architecture).await?;
    if let Some(image) = expected {
        let checked = async {
            ensure!(pull.failure.is_none() && pull.served[0] == image, "{name:?} is {image:?}, but: {pull:?}");
            wait_until_stored(life, name, image, architecture, is_first).await
        };
        checked.await.context(Rule::Served)?;
    }
    Ok(pull)
}

/// Runs `flotilla running --fetch`, which must store the images of all pods.
pub(in crate::life) async fn fetch(life: &mut Life) -> Result<()> {
    life.world.expire_answers().await;
    let model = life.model.clone();
    let ended = life.world.registry.command(&["running", "--fetch", "--mirrored", UPSTREAM], "").await?;
    ensure!(matches!(ended.status, Some(0 | 1 | 3)), "{ended:?}");
    life.look().await?;
    for name in model.pods.iter().map(|pod| pod.spec) {
        // It leaves a tag alone if all of it is here, although the upstream may have moved it.
        let is_here = |image: Manifest| is_stored(&life.model, name, image, Architecture::Amd64);
        let is_stored = life.model.held.resolve(name).is_some_and(is_here);
        if expected(&model, name, Architecture::Amd64).is_some() && !is_stored {
            return Err(anyhow::anyhow!("{name:?} was not fetched: {ended:?}").context(Rule::Served));
        }
    }
    Ok(())
}

/// The image that a pull must get, if the manual leaves no choice.
fn expected(model: &Model, name: Reference, architecture: Architecture) -> Option<Manifest> {
    let repository = name.repository;
    let stored = model.held.resolve(name);
    let is_immutable = name.lone_tag().is_some_and(|tag| model.documents.is_immutable(tag)) && stored.is_some();
    let image = if is_immutable { stored } else { model.upstream.resolve(name).or(stored) }?;
    let is_available =
        |part: &Manifest| model.held.has_whole((repository, *part)) || model.upstream.serves((repository, *part));
    // A pushed tag that has moved to a fix can be pulled at once.
    let is_blocked =
        !image.tree().is_disjoint(&model.held.blocked()) || (repository.is_cached() && model.may_be_blocked(name));
    (image.path(architecture).iter().all(is_available) && !is_blocked).then_some(image)
}

fn is_stored(model: &Model, name: Reference, image: Manifest, architecture: Architecture) -> bool {
    model.held.resolve(name) == Some(image)
        && image.path(architecture).into_iter().all(|part| model.held.has_whole((name.repository, part)))
}

async fn wait_until_stored(
    life: &mut Life,
    name: Reference,
    image: Manifest,
    architecture: Architecture,
    with_signatures: bool,
) -> Result<()> {
    let repository = name.repository;
    let signatures = [Layout::Sig, Layout::Att, Layout::Bundle, Layout::Scan].map(|layout| image.attachment(layout));
    let wants_signatures = with_signatures && life.model.documents.has_signer;
    until_ok(SOON, "the cache holds what was pulled", async || {
        life.look().await?;
        let model = &life.model;
        ensure!(is_stored(model, name, image, architecture), "a part of {name:?} is missing");
        for signature in
            signatures.into_iter().filter(|one| wants_signatures && model.upstream.offers((repository, *one)))
        {
            ensure!(model.held.has_whole((repository, signature)), "all or a part of {signature:?} is missing");
        }
        Ok(())
    })
    .await
}
