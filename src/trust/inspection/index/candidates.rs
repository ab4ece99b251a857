//! The images that one search looks at: those that run, and those that have a tag.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use flotilla_raft::second_site::FollowRole;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use super::image::ImageKey;
use crate::documents::access::Permission;
use crate::http::freshness::Freshness;
use crate::registry::image::Platform;
use crate::registry::view::{View, is_in_path};
use crate::trust::inspection::{Examiner, ImageWithTags, ImagesByTags};
use crate::values::version::TagByVersion;

/// The most tagged images of one search.
const TAGGED_MAX: usize = 250_000;

/// A replica counts as behind if a change has waited this long, in milliseconds.
const BEHIND_AFTER_MS: u64 = 60_000;

/// Which images to search.
pub(crate) struct SearchScope {
    pub(crate) freshness: Freshness,
    /// Only the repositories in this path. The empty path also has the images of other registries.
    pub(crate) path: String,
    /// `None` if the client may know of nothing that runs, or if no cluster is set up.
    pub(crate) in_use: Option<ImagesInUse>,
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

/// The order of candidates: those that run by their names, and then the others by repository, the highest version first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum CandidateOrder {
    Running(String),
    Tagged(String, Reverse<TagByVersion>),
}

#[derive(Default)]
pub(super) struct Candidates {
    /// Sorted by [`CandidateOrder`].
    pub(super) all: Vec<Candidate>,
    /// Why there may be more.
    pub(super) warnings: Vec<String>,
    /// Whether it is worth saying how many of them run.
    pub(super) tells_running: bool,
    /// Whether nothing is known about what runs.
    pub(super) is_only_tagged: bool,
    /// Whether some tags could not be read. A warning says which.
    pub(super) lacks_tags: bool,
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

    pub(crate) fn order(&self) -> CandidateOrder {
        if let Some(used) = &self.used {
            return CandidateOrder::Running(used.name.clone());
        }
        let repository = self.key.as_ref().and_then(|key| key.repository.as_ref()).map_or("", RepositoryName::as_str);
        let tag = self.tags().first().map_or("", Tag::as_str);
        CandidateOrder::Tagged(repository.to_owned(), Reverse(TagByVersion::of(tag)))
    }
}

impl Candidates {
    pub(super) fn read(examiner: &Examiner, view: &View, scope: SearchScope) -> Result<Self, StorageError> {
        let SearchScope { freshness, path, in_use, is_only_running } = scope;
        let tells_running = in_use.is_some() && !is_only_running;
        let is_only_tagged = in_use.is_none();
        let ImagesInUse { mut images, mut warnings } = in_use.unwrap_or_default();
        if freshness == Freshness::Stale {
            warnings.push("this node has no quorum, so it may lack recent images and scans".to_owned());
        }
        if is_behind_primary(examiner)? {
            warnings.push("this site is behind its primary, so it may lack recent images and scans".to_owned());
        }
        if examiner.registry().restore()?.is_running() {
            warnings.push("this registry is being restored, so it may lack images and scans".to_owned());
        }
        let mut candidates = Self { all: Vec::new(), warnings, tells_running, is_only_tagged, lacks_tags: false };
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
                self.warn_of_tags(format!(
                    "there are too many images: the search ends before {repository}, so name a path"
                ));
                break;
            }
            // One damaged repository must not take the results for all others with it.
            let tagged = match examiner.images_by_tags(&repository) {
                Ok(tagged) => tagged,
                Err(error) => {
                    tracing::warn!(%repository, %error, "cannot read the tags of a repository");
                    self.warn_of_tags(format!("the tags of {repository} cannot be read"));
                    continue;
                }
            };
            if !tagged.is_complete {
                self.warn_of_tags(format!("{repository} has too many tags to search them all"));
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

    fn warn_of_tags(&mut self, warning: String) {
        self.lacks_tags = true;
        self.warnings.push(warning);
    }
}

/// Whether this site copies images from another one, and is not up to date with it.
fn is_behind_primary(examiner: &Examiner) -> Result<bool, StorageError> {
    let now_ms = examiner.shared.consensus.now_ms();
    for record in examiner.registry().follows()? {
        let is_behind = match record.role {
            FollowRole::Following => {
                let lag = examiner.registry().follow_lag(&record.name)?;
                let has_waited = lag.waiting_since_ms > 0 && lag.waiting_since_ms + BEHIND_AFTER_MS < now_ms;
                record.position.is_none() || lag.error.is_some() || has_waited
            }
            FollowRole::Stopped(_) | FollowRole::Superseded { .. } => true,
            FollowRole::HandingOver | FollowRole::Leading | FollowRole::Joining(_) | FollowRole::Released => false,
        };
        if is_behind {
            return Ok(true);
        }
    }
    Ok(false)
}
