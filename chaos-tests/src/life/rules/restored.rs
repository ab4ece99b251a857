//! A restored backup gives the same answers as the original, and an import into a living registry only adds to it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use anyhow::{Result, ensure};

use crate::life::inventory::Inventory;
use crate::life::model::Model;
use crate::life::names::{Architecture, Blob, Reference, Repository, Tag};
use crate::life::world::{Ended, Registry};

/// Checks that a copy has the tags, manifests and blobs of the model. Returns what it holds.
pub(in crate::life) async fn compare_images(model: &Model, copy: &Registry) -> Result<Inventory> {
    let mut held = Inventory::read(&copy.client, &Inventory::default()).await?;
    held.verify_blobs(&copy.client).await?;
    same("tags", &tags(&model.held), &tags(&held))?;
    same("manifests", &model.held.manifests, &held.manifests)?;
    same("blobs", &named_blobs(&model.held), &held.blobs)?;
    Ok(held)
}

/// Compares two registries whose upstream is off. Returns what the copy holds.
pub(in crate::life) async fn compare(model: &Model, original: &Registry, copy: &Registry) -> Result<Inventory> {
    let held = compare_images(model, copy).await?;
    same("blocked manifests", &model.held.blocked(), &held.blocked())?;
    for repository in Repository::ALL {
        let before = model.held.releases(*repository);
        let after = held.releases(*repository);
        ensure!(before == after, "from the newest on, {repository} had {before:?}, and now has {after:?}");
    }
    let releases = held.tags.keys().filter(|(_, tag)| matches!(tag, Tag::Release(_)));
    let names = releases.map(|(repository, tag)| Reference::by_tag(*repository, *tag));
    let of_pods = model.running().into_iter().map(|(repository, manifest)| Reference::by_digest(repository, manifest));
    for name in names.chain(of_pods) {
        let before = answers(&held, original, name).await?;
        let after = answers(&held, copy, name).await?;
        ensure!(before == after, "the answers for {name:?} were {before:?}, and are now {after:?}");
    }
    Ok(held)
}

/// What clients can do with a name.
async fn answers(held: &Inventory, registry: &Registry, name: Reference) -> Result<BTreeMap<String, bool>> {
    let mut answers = BTreeMap::from([("admitted".to_owned(), registry.review(name).await?.refusal.is_none())]);
    for architecture in Architecture::ALL {
        let pull = registry.pull(name, *architecture).await?;
        // The original may fall back to an earlier version of a cached tag, but a backup has no history.
        let has_platform = pull.served.last().is_some_and(|last| !last.blobs().is_empty());
        answers.insert(
            architecture.to_string(),
            has_platform && pull.failure.is_none() && pull.served.first().copied() == held.resolve(name),
        );
    }
    Ok(answers)
}

pub(in crate::life) fn check_import(
    before: &Inventory,
    backup: &Inventory,
    after: &Inventory,
    ended: &Ended,
) -> Result<()> {
    let mut has_conflict = false;
    for (&(repository, tag), saved) in &backup.tags {
        let old = before.tag(repository, tag);
        let new = after.tag(repository, tag);
        has_conflict |= new != Some(saved.manifest);
        ensure!(
            new == Some(saved.manifest) || (old.is_some() && new == old),
            "{repository}:{tag:?} is {new:?}: {ended:?}"
        );
    }
    ensure!(ended.status == Some(0) || (ended.status == Some(1) && has_conflict), "the import failed: {ended:?}");
    ensure!(
        backup.manifests.is_subset(&after.manifests),
        "{:?} did not come back",
        &backup.manifests - &after.manifests
    );
    ensure!(named_blobs(backup).is_subset(&after.blobs), "{:?} did not come back", &named_blobs(backup) - &after.blobs);
    same("blocked manifests", &(&before.blocked() | &backup.blocked()), &after.blocked())
}

fn tags(held: &Inventory) -> BTreeSet<Reference> {
    let tags = held.tags.iter();
    tags.map(|(&(repository, tag), tagged)| Reference { repository, tag: Some(tag), manifest: Some(tagged.manifest) })
        .collect()
}

/// The blobs that a manifest names. A backup has no others.
fn named_blobs(held: &Inventory) -> BTreeSet<(Repository, Blob)> {
    let named = held
        .manifests
        .iter()
        .flat_map(|(repository, manifest)| manifest.blobs().into_iter().map(|blob| (*repository, blob)));
    named.filter(|blob| held.blobs.contains(blob)).collect()
}

fn same<T: Ord + Clone + Debug>(what: &str, expected: &BTreeSet<T>, found: &BTreeSet<T>) -> Result<()> {
    ensure!(expected == found, "{what}: {:?} are missing, and {:?} are new", expected - found, found - expected);
    Ok(())
}
