//! What is blocked is refused under every name that a client could try.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::life::names::{Reference, Repository, Tag};
use crate::life::observed::Life;

/// Tries to pull and to run the blocked manifests, the indexes around them, and the tags that have named either.
pub(in crate::life) async fn try_every_name(life: &mut Life) -> Result<()> {
    let model = life.model.clone();
    let blocked = life.model.held.blocked();
    let repositories: BTreeSet<Repository> =
        model.held.manifests.union(&model.upstream.manifests).map(|(of, _)| *of).collect();
    let anywhere = repositories.iter().flat_map(|repository| blocked.iter().map(|manifest| (*repository, *manifest)));
    let around = model.held.manifests.iter().copied().filter(|place| !model.held.tree(*place).is_disjoint(&blocked));
    for (repository, manifest) in anywhere.chain(around).collect::<BTreeSet<_>>() {
        let name = Reference::by_digest(repository, manifest);
        if blocked.contains(&manifest) {
            try_pull(life, name).await?;
        }
        // A tag before the digest must change nothing, so every other step writes one.
        let name = Reference { tag: Some(Tag::Release("v1")).filter(|_| life.steps.is_multiple_of(2)), ..name };
        ensure!(life.world.registry.validate(name).await?.is_some(), "{name:?} is admitted");
    }
    for name in
        model.barred.iter().map(|(repository, tag, _)| Reference::by_tag(*repository, *tag)).collect::<BTreeSet<_>>()
    {
        if model.held.resolve(name).is_some_and(|current| blocked.contains(&current)) {
            try_pull(life, name).await?;
        }
        let refusal = life.world.registry.validate(name).await?;
        ensure!(refusal.is_some(), "{name:?} is admitted without a digest, and machines may have a blocked version");
    }
    Ok(())
}

async fn try_pull(life: &mut Life, name: Reference) -> Result<()> {
    let served = life.world.registry.manifest(name).await?;
    life.note_pull(name, &Vec::from_iter(served.ok()))
}
