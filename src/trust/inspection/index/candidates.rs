//! The images that one search looks at: those that run, and those that have a tag.

use std::collections::HashMap;
use std::sync::Arc;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};

use super::image::ImageKey;
use crate::documents::access::Permission;
use crate::registry::image::Platform;
use crate::registry::view::{View, is_in_path};
use crate::trust::inspection::{Examiner, ImageWithTags, ImagesByTags};

/// The most tagged images of one search.
const TAGGED_MAX: usize = 250_000;

/// Which images to search.
#[derive(Default)]
pub(crate) struct SearchScope {
    /// Only the repositories in this path. The empty path also has the images of other registries.
    pub(crate) path: String,
    pub(crate) in_use: ImagesInUse,
    /// Leaves out what does not run. An auditor then also gets the images that it may not pull.
    pub(crate) is_only_running: bool,
}

/// The images that run or that workloads name, as far as the client may know.
#[derive(Debug, Default)]
pub(crate) struct ImagesInUse {
    /// Each cluster has its own entries.
    pub(crate) images: Vec<UsedImage>,
    /// Why there may be more.
    pub(crate) warnings: Vec<String>,
}

/// A manifest that runs, or that new pods would get, under one name.
#[derive(Debug)]
pub(crate) struct UsedImage {
    /// Its name, as workloads write it.
    pub(crate) name: String,
    /// Its repository in this registry.
    pub(crate) repository: Option<RepositoryName>,
    /// `None` if neither a pod nor this registry knows it.
    pub(crate) digest: Option<Digest>,
    pub(crate) pods: u64,
    /// Its workloads and pods.
    pub(crate) used_by: Vec<String>,
    /// The namespaces that use it, if it runs in the cluster that this registry is connected to.
    pub(crate) namespaces: Vec<String>,
    /// The platforms of its cluster's worker nodes; empty if they are not known.
    pub(crate) machines: Arc<[Platform]>,
}

/// An image under one name.
pub(crate) struct Candidate {
    /// `None` if its digest is not known.
    pub(super) key: Option<ImageKey>,
    pub(super) used: Option<Box<UsedImage>>,
    /// The images of its repository, and its position among them; `None` if it has no tag, or if tags do not matter.
    tagged: Option<(Arc<ImagesByTags>, usize)>,
}

#[derive(Default)]
pub(super) struct Candidates {
    /// Those that run by their names, and then the others by repository, the highest version first.
    pub(super) all: Vec<Candidate>,
    /// Why there may be more.
    pub(super) warnings: Vec<String>,
}

impl Candidate {
    pub(crate) fn runs(&self) -> bool {
        self.used.is_some()
    }

    /// Its tags, the highest version first.
    pub(crate) fn tags(&self) -> &[Tag] {
        self.tagged.as_ref().map_or(&[], |(all, position)| &all.images[*position].tags)
    }

    pub(crate) fn digest(&self) -> Option<Digest> {
        self.key.as_ref().map(|key| key.digest)
    }
}

impl Candidates {
    pub(super) fn read(examiner: &Examiner, view: &View, scope: SearchScope) -> Result<Self, StorageError> {
        let SearchScope { path, in_use: ImagesInUse { mut images, warnings }, is_only_running } = scope;
        let mut candidates = Self { all: Vec::new(), warnings };
        images.retain(|used| used.repository.as_ref().map_or(path.is_empty(), |name| is_in_path(name, &path)));
        if !is_only_running || !view.client().may(Permission::Audit, None) {
            let before = images.len();
            images.retain(|used| used.repository.as_ref().is_none_or(|name| view.sees(name)));
            if images.len() < before {
                let warning = "running images that you may not pull are left out: `flotilla running` has them";
                candidates.warnings.push(warning.to_owned());
            }
        }
        images.sort_by(|one, other| (&one.name, one.digest).cmp(&(&other.name, other.digest)));
        for used in images {
            let key = used.digest.map(|digest| ImageKey { repository: used.repository.clone(), digest });
            candidates.all.push(Candidate { key, used: Some(Box::new(used)), tagged: None });
        }
        if !is_only_running {
            candidates.add_tagged(examiner, view, &path)?;
        }
        Ok(candidates)
    }

    /// Adds the tagged images that do not run, and the tags of those that do.
    fn add_tagged(&mut self, examiner: &Examiner, view: &View, path: &str) -> Result<(), StorageError> {
        let mut running = HashMap::<ImageKey, Vec<usize>>::new();
        for (position, candidate) in self.all.iter().enumerate() {
            if let Some(key) = &candidate.key {
                running.entry(key.clone()).or_default().push(position);
            }
        }
        for repository in view.repositories_in(path)? {
            if self.all.len() >= TAGGED_MAX {
                self.warnings
                    .push(format!("there are too many images: the search ends before {repository}, so name a path"));
                break;
            }
            // One damaged repository must not take the results for all others with it.
            let tagged = match examiner.images_by_tags(&repository) {
                Ok(tagged) => tagged,
                Err(error) => {
                    tracing::warn!(%repository, %error, "cannot read the tags of a repository");
                    self.warnings.push(format!("the tags of {repository} cannot be read"));
                    continue;
                }
            };
            if !tagged.is_complete {
                self.warnings.push(format!("{repository} has too many tags to search them all"));
            }
            let mut by_version: Vec<(usize, &ImageWithTags)> = tagged.images.iter().enumerate().collect();
            by_version.sort_unstable_by_key(|(_, image)| image.place_by_version);
            for (position, image) in by_version {
                let key = ImageKey { repository: Some(repository.name().clone()), digest: image.digest };
                let tags = Some((tagged.clone(), position));
                match running.get(&key) {
                    Some(names) => names.iter().for_each(|name| self.all[*name].tagged.clone_from(&tags)),
                    None => self.all.push(Candidate { key: Some(key), used: None, tagged: tags }),
                }
            }
        }
        Ok(())
    }
}
