//! Images that run in Kubernetes, or that its pod templates name. Retention rules never delete them.

use std::collections::HashSet;

use flotilla_raft::{Registry, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};

use super::{CollectError, Upkeep};
use crate::blocking::blocking;
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;

/// The images of this registry that are in use.
#[derive(Debug, Default)]
pub(crate) struct InUse {
    tags: HashSet<(RepositoryName, Tag)>,
    digests: HashSet<(RepositoryName, Digest)>,
    /// The repositories of signers. The images that their signatures belong to are elsewhere.
    signatures: HashSet<RepositoryName>,
}

impl InUse {
    /// Finds the images in these references. This registry may have names that it does not know, so an image counts
    /// under the name of its repository, whatever its registry is.
    fn of(references: HashSet<String>, rules: &ImageRules) -> Self {
        let mut used = Self::default();
        for text in references {
            // The status of a container may contain other ids.
            let Ok(image) = ImageReference::parse(text.trim_start_matches("docker-pullable://")) else { continue };
            let aliased = rules.repository_of(&image.registry, &image.repository);
            for repository in aliased.into_iter().chain([image.repository.clone()]) {
                used.tags.extend(image.tag.iter().map(|tag| (repository.clone(), tag.clone())));
                used.digests.extend(image.digest.iter().map(|digest| (repository.clone(), *digest)));
            }
        }
        used
    }

    pub(super) fn holds_signatures(&self, repository: &RepositoryName) -> bool {
        self.signatures.contains(repository)
    }

    pub(super) fn has_tag(&self, repository: &RepositoryName, tag: &Tag) -> bool {
        !self.tags.is_empty() && self.tags.contains(&(repository.clone(), tag.clone()))
    }

    /// The manifests of these images, with those of each platform.
    pub(crate) fn manifests(&self, registry: &Registry) -> Result<HashSet<(RepositoryName, Digest)>, StorageError> {
        let mut manifests = self.digests.clone();
        for (repository, tag) in &self.tags {
            manifests.extend(registry.tag(repository, tag)?.map(|record| (repository.clone(), record.digest)));
        }
        for (repository, digest) in manifests.clone() {
            let children = registry.manifest(&repository, &digest)?.map(|record| record.manifests).unwrap_or_default();
            manifests.extend(children.into_iter().map(|child| (repository.clone(), child)));
        }
        Ok(manifests)
    }

    pub(super) fn has_digest(&self, repository: &RepositoryName, digest: &Digest) -> bool {
        !self.digests.is_empty() && self.digests.contains(&(repository.clone(), *digest))
    }
}

impl Upkeep {
    /// The images that are in use now.
    ///
    /// # Errors
    /// The API server does not say what runs, so nothing may be deleted.
    pub(crate) async fn in_use(&self) -> Result<InUse, CollectError> {
        let (documents, registry) = (self.documents().clone(), self.consensus.registry().clone());
        let signers = blocking(move || documents.signers(&registry)).await??;
        let signatures = signers.iter().filter_map(|signer| signer.repository.clone()).collect();
        let Some(installation) = &self.own.installation else { return Ok(InUse { signatures, ..InUse::default() }) };
        let references = installation.images().await.map_err(CollectError::Kubernetes)?;
        let (documents, registry) = (self.documents().clone(), self.consensus.registry().clone());
        let rules = blocking(move || documents.settings(&registry).map(|settings| ImageRules::of(&settings))).await??;
        Ok(InUse { signatures, ..InUse::of(references, &rules) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_in_use_under_any_name_of_the_registry() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let settings = r#"{"kind":"settings","aliases":[{"images":"docker.io/**","repositories":"mirror/**"}]}"#;
        let references = ["reg:5000/team/app:v1".to_owned(), format!("other/team/app@{digest}"), "nginx".to_owned()];
        let rules = ImageRules::parse(settings).expect("settings");
        let used = InUse::of(references.into_iter().collect(), &rules);
        let name = |name: &str| name.parse::<RepositoryName>().expect("a name");
        let tag = |tag: &str| tag.parse::<Tag>().expect("a tag");
        assert!(used.has_tag(&name("team/app"), &tag("v1")) && !used.has_tag(&name("team/app"), &tag("v2")));
        assert!(used.has_tag(&name("mirror/library/nginx"), &tag("latest")));
        let digest = digest.parse().expect("a digest");
        assert!(used.has_digest(&name("other/team/app"), &digest));
    }
}
