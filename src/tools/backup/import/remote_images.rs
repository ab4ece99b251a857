//! Finds the images of another registry: its tags, and as far as possible those that are only pinned by digest.

use std::collections::BTreeMap;

use anyhow::anyhow;
use flotilla_raft::RepositoryName;
use flotilla_raft::rules::glob;
use flotilla_storage::Digest;
use futures::{StreamExt, future, stream};

use super::options::Import;
use super::present::Present;
use super::source::name_of;
use super::window::PUSHES;
use crate::admission::workloads::RunningImages;
use crate::tools::backup::console::Console;
use crate::tools::backup::layout::{Descriptor, Destination, WantedImage};
use crate::tools::backup::missing::Missing;
use crate::tools::backup::other_registry::{OtherRegistry, RemoteContents};

impl Import {
    /// The images to copy. Says what could not be listed.
    pub(super) async fn list_other(
        &self,
        other: &OtherRegistry,
        missing: &Missing,
        registry: &Present,
        contents: RemoteContents,
        running: anyhow::Result<RunningImages>,
    ) -> anyhow::Result<Vec<WantedImage>> {
        if !contents.is_harbor {
            warn_of_untagged(other, &running, self.console);
        }
        let mut pinned = match &running {
            Ok(running) => self.running_digests(other, &contents, running)?,
            Err(_) => BTreeMap::new(),
        };
        pinned.extend(contents.untagged.into_iter().map(|key| (key, true)));

        let mut images = Vec::from_iter(
            contents.tags.into_iter().map(|(repository, tag)| (Destination { repository, tag: Some(tag) }, None)),
        );

        images.extend(looked_up(other, missing, registry, pinned).await);
        Ok(images)
    }

    /// The images that run in Kubernetes.
    pub(super) async fn running(&self) -> anyhow::Result<RunningImages> {
        Ok(self.node.get("/api/v1/running").await?.0)
    }

    /// The manifests that run and may be in the other registry, each with whether its workload names that registry.
    /// Workloads may also know it under another name, or have been pointed at this one already.
    fn running_digests(
        &self,
        other: &OtherRegistry,
        contents: &RemoteContents,
        running: &RunningImages,
    ) -> anyhow::Result<BTreeMap<(RepositoryName, Digest), bool>> {
        let wanted = glob(&self.repository)?;
        let mut found = BTreeMap::new();
        for image in &running.images {
            let (name, pinned) = image.image.split_once('@').unwrap_or((&image.image, ""));
            let (host, path) = name.split_once('/').unwrap_or(("", name));
            for (path, is_expected) in [(path, host == other.to_string()), (name, false)] {
                let Ok(repository) = path.split(':').next().unwrap_or_default().parse::<RepositoryName>() else {
                    continue;
                };
                if contents.repositories.contains(&repository) || (is_expected && wanted.is_match(repository.as_str()))
                {
                    for digest in image.digests.iter().copied().chain(pinned.parse().ok()) {
                        *found.entry((repository.clone(), digest)).or_default() |= is_expected;
                    }
                }
            }
        }
        Ok(found)
    }
}

fn warn_of_untagged(other: &OtherRegistry, running: &anyhow::Result<RunningImages>, console: &dyn Console) {
    let beginning = format!("warning: {other} cannot list untagged images");
    match running {
        Ok(running) => {
            console
                .warn(&format!("{beginning}, so an image without a tag is only copied if `flotilla running` lists it"));
            running.warnings.iter().for_each(|warning| console.warn(&format!("note: {warning}")));
        }
        Err(error) => {
            console.warn(&format!(
                "{beginning}, so images without a tag are not copied, even if a pod uses one by its digest"
            ));
            console.warn(&format!("note: to copy those that pods use, `flotilla running` has to work: {error:#}"));
        }
    }
}

/// The images that have lost their tags between the listing and the copying.
pub(super) async fn displaced(
    other: &OtherRegistry,
    missing: &Missing,
    registry: &Present,
    copied: &[(Destination, Descriptor)],
) -> Vec<WantedImage> {
    let mut pinned = BTreeMap::new();
    for (to, image) in copied {
        if let Some(tag) = &to.tag
            && let Some(listed) = other.listed_image(&to.repository, tag)
            && listed != image.digest
        {
            pinned.insert((to.repository.clone(), listed), true);
        }
    }
    looked_up(other, missing, registry, pinned).await
}

/// Those of some manifests that the other registry has. Each comes with whether to report it if it is missing.
async fn looked_up(
    other: &OtherRegistry,
    missing: &Missing,
    registry: &Present,
    pinned: BTreeMap<(RepositoryName, Digest), bool>,
) -> Vec<WantedImage> {
    let lookups = stream::iter(pinned).map(async |(key, is_expected)| {
        let image = missing.or_note(name_of(&key, &[]), other.find(&key.0, &key.1).await)?;
        if image.is_none() && is_expected && !registry.lists(&key) {
            missing.note(name_of(&key, &[]), &anyhow!("{other} no longer has it"));
        }
        Some((Destination { repository: key.0, tag: None }, Some(image?)))
    });
    lookups.buffered(PUSHES).filter_map(future::ready).collect().await
}
