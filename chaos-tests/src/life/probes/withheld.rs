//! Nothing of a deleted repository is served or listed until it is restored or pushed again.

use anyhow::{Result, ensure};

use crate::life::names::{Reference, Repository};
use crate::life::observed::Life;
use crate::life::operation::Operation;

/// Deletes or erases a repository. That is only refused for an immutable tag or a blocked image.
pub(in crate::life) async fn delete_repository(life: &mut Life, repository: Repository, erases: bool) -> Result<()> {
    if repository.is_cached() {
        return Ok(());
    }
    let before = life.model.held.clone();
    let path = format!("/api/v1/repositories/{repository}{}", if erases { "?erase=true" } else { "" });
    let reply = life.world.registry.client.delete(&path).await?;
    life.look().await?;
    let model = &mut life.model;
    let kept: Vec<_> = before.manifests.union(&before.former).copied().filter(|place| place.0 == repository).collect();
    if reply.status != 200 {
        let is_protected = kept.iter().any(|(_, manifest)| before.blocked().contains(manifest))
            || before.tags.keys().any(|(of, tag)| *of == repository && model.documents.is_immutable(*tag));
        let exists = kept.iter().any(|place| erases || before.manifests.contains(place));
        let is_justified = if reply.status == 404 { !exists } else { reply.status < 500 && is_protected };
        ensure!(is_justified, "the deletion was refused: {} {}", reply.status, reply.text());
        let mut tags = before.tags.keys().filter(|(of, _)| *of == repository);
        ensure!(tags.all(|key| model.held.tags.contains_key(key)), "the deletion was refused, but tags are gone");
        return Ok(());
    }
    for place in &kept {
        let is_left = if erases { model.held.keeps(*place) } else { model.held.manifests.contains(place) };
        ensure!(!is_left, "{repository} still has {:?}", place.1);
    }
    let past = &mut model.past;
    past.journal.deletions.push((repository, past.journal.current()));
    past.withheld.extend(kept);
    let versions = past.versions.iter().filter(|((of, _), _)| *of == repository).flat_map(|(_, versions)| versions);
    past.withheld_versions.extend(versions.map(|version| version.revision));
    past.withheld_blobs.extend(before.blobs.iter().filter(|(of, _)| *of == repository));
    for path in ["/v2/_catalog", "/api/v1/repositories"] {
        let list = life.world.registry.client.get(path).await?.expect(&[200])?.json()["repositories"].to_string();
        ensure!(!list.contains(&format!("\"{repository}\"")), "{path} lists {repository}: {list}");
    }
    Ok(())
}

/// Asks for each manifest and blob of the deleted repositories, and for the versions that their tags had.
pub(in crate::life) async fn try_everything(life: &mut Life, operation: &Operation) -> Result<()> {
    let past = &mut life.model.past;
    // Even a push that is refused uploads its blobs.
    if let Operation::Push(repository, _, manifest) = *operation {
        past.withheld_blobs.retain(|(of, blob)| *of != repository || !manifest.blobs().contains(blob));
    }
    let registry = &life.world.registry;
    for &(repository, manifest) in &past.withheld {
        let name = Reference::by_digest(repository, manifest);
        ensure!(registry.manifest(name).await?.is_err(), "{name:?} is served");
    }
    for (repository, blob) in &past.withheld_blobs {
        let reply = registry.client.get(&format!("/v2/{repository}/blobs/{}", blob.piece().digest)).await?;
        ensure!(reply.status != 200, "{repository} serves {blob:?}");
    }
    // Once a repository is restored, its past can be read like that of any other.
    if operation.is_undo() {
        return Ok(());
    }
    let is_deleted = |of| past.journal.deletions_of(of).last().is_some_and(|step| !past.journal.may_be_undone(step));
    for (&(repository, tag), versions) in past.versions.iter().filter(|((of, _), _)| is_deleted(*of)) {
        for version in versions.iter().filter(|version| past.withheld.contains(&(repository, version.manifest))) {
            let reference = format!("{}?revision={}", tag.text(), version.revision);
            let reply = registry.client.manifest(&repository.to_string(), &reference).await?;
            ensure!(reply.status != 200, "{repository}:{reference} is served");
        }
    }
    Ok(())
}
