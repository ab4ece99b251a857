//! Where an image comes from, and whether all of it is here.

use std::collections::BTreeSet;

use flotilla_raft::{RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};

use super::RunningWorkloads;
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;
use crate::http::error::{HttpError, blocking_http};
use crate::kubernetes::survey::Usage;
use crate::registry::image::{Descent, ImageGraph, Manifest, OmittedPart, Platform};
use crate::registry::oci::manifests;

/// What this registry has of an image.
#[derive(Default)]
pub(super) struct ImageSupply {
    pub(super) repository: Option<RepositoryName>,
    /// The manifest that its name stands for now.
    pub(super) digest: Option<Digest>,
    /// Whether that repository has an upstream.
    pub(super) is_cached: bool,
    /// Why it cannot be pulled from here without another registry.
    pub(super) lack: Option<String>,
    /// Whether that is because of a block.
    pub(super) is_blocked: bool,
    /// Whether worker nodes ask this registry for it.
    pub(super) is_pulled_here: bool,
}

/// Why an image cannot be pulled from here.
enum Lack {
    Tag,
    Block,
    Platform,
    Manifest,
    Index,
    Layer,
}

impl Lack {
    fn describe(&self, platforms: &[Platform]) -> String {
        match self {
            Self::Tag => "the tag is not stored here".to_owned(),
            Self::Block => "it is blocked".to_owned(),
            Self::Platform => {
                format!(
                    "it has no image for {}",
                    Vec::from_iter(platforms.iter().map(ToString::to_string)).join(" or ")
                )
            }
            Self::Manifest => "a manifest is missing".to_owned(),
            Self::Index => "its index is not on any reachable node".to_owned(),
            Self::Layer => "a layer is missing".to_owned(),
        }
    }
}

impl RunningWorkloads {
    pub(super) async fn supply(
        &self,
        text: &str,
        rules: &ImageRules,
        mirrored: &BTreeSet<String>,
        platforms: &[Platform],
    ) -> Result<ImageSupply, HttpError> {
        let elsewhere = |lack, digest| Ok(ImageSupply { lack: Some(lack), digest, ..ImageSupply::default() });
        let Ok(image) = ImageReference::parse(text) else { return elsewhere("not a valid name".to_owned(), None) };
        let Some(repository) = rules.repository_of(&image.registry, &image.repository) else {
            return elsewhere(format!("{} is neither an upstream nor in registry_names", image.registry), image.digest);
        };
        let is_cached = self.fetcher.is_cached(&repository)?;
        let lack = self.lack(&repository, &image, platforms).await?;
        let tagged = image.tag.as_ref().map(|tag| self.consensus.registry().tag(&repository, tag)).transpose()?;
        Ok(ImageSupply {
            digest: image.digest.or(tagged.flatten().map(|record| record.digest)),
            is_blocked: matches!(lack, Some(Lack::Block)),
            lack: lack.map(|lack| lack.describe(platforms)),
            is_pulled_here: rules.names.contains(&image.registry) || (is_cached && mirrored.contains(&image.registry)),
            repository: Some(repository),
            is_cached,
        })
    }

    async fn lack(
        &self,
        repository: &RepositoryName,
        image: &ImageReference,
        platforms: &[Platform],
    ) -> Result<Option<Lack>, HttpError> {
        let registry = self.consensus.registry();
        let tagged = image.tag.as_ref().map(|tag| registry.tag(repository, tag)).transpose()?.flatten();
        let Some(digest) = image.digest.or(tagged.map(|tag| tag.digest)) else { return Ok(Some(Lack::Tag)) };
        let mut descent = Descent::new([digest]);
        let mut needed = Vec::new();
        let mut has_image = false;
        while let Some(digest) = descent.next() {
            if registry.blocked_by(&digest)?.is_some() {
                return Ok(Some(Lack::Block));
            }
            needed.push(digest);
            let Some(index) = registry.manifest(repository, &digest)?.filter(|record| !record.manifests.is_empty())
            else {
                has_image = true;
                continue;
            };
            let Ok(body) = manifests::bytes(&self.oci, &digest, &index).await else { return Ok(Some(Lack::Index)) };
            let index = blocking_http(move || Ok::<_, HttpError>(Manifest::read(&body))).await?;
            descent.add(index.entries_for(platforms).map(|entry| entry.digest));
        }
        if !has_image {
            return Ok(Some(Lack::Platform));
        }
        let registry = registry.clone();
        let repository = repository.clone();
        // Each row is read quickly, but a report reads those of all layers of all images, and would not yield in between.
        let parts = blocking_http(move || ImageGraph::new(&registry, &repository).parts(needed)).await?;
        if let Some(gap) = parts.gaps.first() {
            return Ok(Some(if matches!(gap, OmittedPart::Manifest(_)) { Lack::Manifest } else { Lack::Layer }));
        }
        for part in &parts.held {
            if !self.blobs.is_available(part).await? {
                return Ok(Some(Lack::Layer));
            }
        }
        Ok(None)
    }

    /// The pods of an image that run a blocked manifest, whatever its tag names now: their number, and some of their names.
    pub(super) async fn blocked_pods(
        &self,
        usage: &Usage,
        repository: Option<RepositoryName>,
    ) -> Result<(u64, Vec<String>), HttpError> {
        let registry = self.consensus.registry().clone();
        let digests = usage.digests.clone();
        let blocked = blocking_http(move || {
            let mut blocked = Vec::new();
            for digest in digests {
                let images =
                    repository.as_ref().map(|repository| ImageGraph::new(&registry, repository).with_deleted());
                for part in images.map_or(Ok(vec![digest]), |images| images.digests(digest))? {
                    if registry.blocked_by(&part)?.is_some() {
                        blocked.push(digest);
                        break;
                    }
                }
            }
            Ok::<_, StorageError>(blocked)
        });
        let blocked: Vec<Digest> = blocked.await?;
        if usage.cluster.is_some() {
            let places = usage.reported_places(|_, digest| digest.is_some_and(|digest| blocked.contains(&digest)));
            return Ok((places.len() as u64, places));
        }
        let names = usage.pod_names(|digest| digest.is_some_and(|digest| blocked.contains(&digest)));
        Ok((blocked.iter().map(|digest| usage.pods_with(*digest)).sum(), names))
    }
}
