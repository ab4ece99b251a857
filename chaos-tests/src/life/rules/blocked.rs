//! No blocked manifest is served or admitted, under any name, and only `unblock` lifts a block.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::life::model::Model;
use crate::life::names::{Architecture, Manifest, Reference};
use crate::life::operation::{Operation, Scope};
use crate::life::world::Review;

/// Checks how a step has changed the blocks.
pub(super) fn check_blocks(before: &Model, operation: &Operation, after: &Model) -> Result<()> {
    let lifted = if let Operation::Unblock(name) = operation { Some(name.in_block()) } else { None };
    let old = before.held.blocked();
    let new = after.held.blocked();
    for (image, manifests) in before.held.blocks.iter().filter(|(image, _)| Some(*image) != lifted.as_ref()) {
        ensure!(manifests.is_subset(&new), "{:?} of {image} is no longer blocked", manifests - &new);
        ensure!(after.held.blocks.contains_key(image), "the block of {image} is gone");
    }
    let allowed = match *operation {
        Operation::Block(name, scope) => {
            let missed = &to_block(before, name, scope) - &new;
            ensure!(missed.is_empty(), "the block leaves out {missed:?}");
            before.ever_named(name)
        }
        // The rule for backups compares them with those of the backup.
        Operation::Import => new.clone(),
        _ => BTreeSet::new(),
    };
    let added = &(&new - &old) - &allowed;
    ensure!(added.is_empty(), "{added:?} is blocked for no reason");
    Ok(())
}

/// The least that `flotilla block` must find.
fn to_block(model: &Model, name: Reference, scope: Scope) -> BTreeSet<Manifest> {
    let repository = name.repository;
    if !repository.is_cached() && !model.held.manifests.iter().any(|(of, _)| *of == repository) {
        return BTreeSet::new();
    }
    let current = model.upstream.resolve(name).or(model.held.resolve(name));
    let earlier = name.lone_tag().into_iter().flat_map(|tag| model.history(repository, tag));
    // A reporter has no permission to get a digest blocked.
    let in_pods = model.pods.iter().filter(|pod| pod.spec == name && !pod.is_remote).filter_map(|pod| pod.runs);
    let all =
        current.into_iter().chain(earlier).chain(in_pods).flat_map(|version| model.known_tree((repository, version)));
    match scope {
        Scope::All => all.collect(),
        Scope::Arm64 => {
            let parts = current.into_iter().flat_map(|current| model.known_tree((repository, current)));
            parts.filter(|part| part.architecture() == Some(Architecture::Arm64)).collect()
        }
        // What another version contains is spared with it.
        Scope::Current => {
            let versions = model.named.iter().filter(|(of, tag, _)| *of == repository && Some(*tag) == name.tag);
            let others = versions.map(|(_, _, version)| *version).filter(|version| Some(*version) != current);
            let spared: BTreeSet<_> = others.flat_map(Manifest::tree).collect();
            current
                .into_iter()
                .flat_map(|current| model.known_tree((repository, current)))
                .filter(|part| !spared.contains(part))
                .collect()
        }
    }
}

pub(in crate::life) fn check_served(model: &Model, name: Reference, served: &[Manifest]) -> Result<()> {
    let blocked = model.held.blocked();
    ensure!(!served.iter().any(|manifest| blocked.contains(manifest)), "a pull of {name:?} gets {served:?}");
    Ok(())
}

pub(in crate::life) fn check_review(model: &Model, name: Reference, review: &Review) -> Result<()> {
    if review.refusal.is_some() {
        return Ok(());
    }
    let repository = name.repository;
    let blocked = model.held.blocked();
    let runs = model.held.resolve(review.spec).or(model.upstream.resolve(review.spec));
    let found = runs.map(|runs| &model.known_tree((repository, runs)) & &blocked).unwrap_or_default();
    ensure!(found.is_empty(), "{name:?} is admitted as {:?}, which contains {found:?}", review.spec);
    ensure!(
        !had_blocked(model, review.spec),
        "{name:?} is admitted without a digest, and machines may have a blocked version"
    );
    Ok(())
}

/// Whether a name has no digest, and its tag has pointed at something blocked.
fn had_blocked(model: &Model, name: Reference) -> bool {
    model.barred.iter().any(|(repository, tag, _)| name == Reference::by_tag(*repository, *tag))
}
