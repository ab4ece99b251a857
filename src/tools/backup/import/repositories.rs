//! Copies the images of an import in the order of their repositories, and reports each repository as soon as it is finished.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use futures::{Stream, StreamExt as _, future, stream};
use parking_lot::Mutex;

use super::options::Import;
use super::present::Present;
use super::progress::DistinctImages;
use super::provider::Provider;
use super::source::{ImportSource, name_of};
use super::window::PUSHES;
use crate::tools::backup::inventory::ImageKey;
use crate::tools::backup::layout::{Descriptor, Destination, WantedImage};
use crate::tools::backup::missing::Missing;

/// A repository whose images have all been tried.
pub(super) struct CopiedRepository {
    pub(super) name: RepositoryName,
    /// The images that are complete, in the order of the source.
    pub(super) images: Vec<(Destination, Descriptor)>,
    /// Whether these are all that were wanted.
    pub(super) has_all: bool,
}

/// What became of a tag or manifest.
enum CopiedImage {
    /// The source could not say which image the tag has.
    Unknown,
    /// It was copied, or another tag with the same image is responsible for that.
    Found(Descriptor),
    Failed(Descriptor, anyhow::Error),
}

/// The images of a repository that have been tried so far.
#[derive(Default)]
struct Tally {
    wanted: usize,
    tried: usize,
    /// By their positions in the source.
    found: BTreeMap<usize, (Destination, Descriptor)>,
    errors: BTreeMap<Digest, anyhow::Error>,
}

impl Import {
    /// Copies images, unless the registry has them. The copies only proceed while the stream is polled.
    pub(super) fn copy_all<'a>(
        &'a self,
        source: &'a ImportSource,
        registry: &'a Present,
        images: Vec<WantedImage>,
    ) -> impl Stream<Item = CopiedRepository> + 'a {
        let mut tallies = HashMap::<RepositoryName, Tally>::new();
        for (to, _) in &images {
            tallies.entry(to.repository.clone()).or_default().wanted += 1;
        }
        let mut images = Vec::from_iter(images.into_iter().enumerate());
        // Known tags come last, so that each run gets further if the source limits its requests.
        images.sort_by_cached_key(|(_, (to, _))| {
            let is_known = to.tag.clone().is_some_and(|tag| registry.tags.contains_key(&(to.repository.clone(), tag)));
            (self.urgency(&to.repository), is_known, to.repository.clone())
        });

        let begun = Rc::new(Mutex::new(HashSet::new()));
        let mut distinct = DistinctImages::default();
        let copies = stream::iter(images).map(move |(position, wanted)| {
            let is_counted = distinct.is_new(&wanted);
            let (to, image) = wanted;
            let begun = begun.clone();
            async move {
                let copied = self.copy_once(source, registry, &to, image, &begun).await;
                if is_counted && matches!(copied, CopiedImage::Found(_)) {
                    source.progress.add_image();
                }
                (position, to, copied)
            }
        });
        copies.buffer_unordered(PUSHES).filter_map(move |(position, to, copied)| {
            let name = to.repository.clone();
            let tally = tallies.entry(name.clone()).or_default();
            tally.add(position, to, copied);
            let finished = if tally.tried == tally.wanted { tallies.remove(&name) } else { None };
            future::ready(finished.map(|tally| tally.finish(name, &source.missing)))
        })
    }

    /// Repositories with a lower number are copied first.
    pub(super) fn urgency(&self, repository: &RepositoryName) -> usize {
        // A policy may admit no image without its scan.
        if repository.holds_scans() {
            return 0;
        }
        1 + self.first.iter().position(|glob| glob.is_match(repository.as_str())).unwrap_or(self.first.len())
    }

    /// Copies an image, unless that has `begun` for another tag.
    ///
    /// A tag of another registry has no descriptor yet. It is only looked up when its turn comes, because a limit on
    /// requests could otherwise be used up before anything is copied.
    async fn copy_once(
        &self,
        source: &ImportSource,
        registry: &Present,
        to: &Destination,
        image: Option<Descriptor>,
        begun: &Mutex<HashSet<ImageKey>>,
    ) -> CopiedImage {
        let _turn = source.window.images.acquire().await;
        let image = match (image, &source.provider, &to.tag) {
            (None, Provider::Registry(other), Some(tag)) => other.image(&to.repository, tag).await,
            (image, ..) => image,
        };
        let Some(image) = image else { return CopiedImage::Unknown };
        let key = (to.repository.clone(), image.digest);
        if !begun.lock().insert(key.clone()) {
            return CopiedImage::Found(image);
        }
        source.media_types.lock().insert(image.digest, image.media_type.clone());
        let name = name_of(&key, &Vec::from_iter(to.tag.as_ref().map(Tag::as_str)));
        let copied = match source.missing.check_end() {
            Ok(()) => self.copy(source, registry, &to.repository, image.digest, &name).await,
            end => end,
        };
        source.window.note_completed();
        match copied {
            Ok(()) => CopiedImage::Found(image),
            Err(error) => CopiedImage::Failed(image, error),
        }
    }
}

impl Tally {
    fn add(&mut self, position: usize, to: Destination, copied: CopiedImage) {
        self.tried += 1;
        let image = match copied {
            CopiedImage::Unknown => return,
            CopiedImage::Found(image) => image,
            CopiedImage::Failed(image, error) => {
                self.errors.insert(image.digest, error);
                image
            }
        };
        self.found.insert(position, (to, image));
    }

    /// Notes each image that has failed, with all its tags.
    fn finish(self, name: RepositoryName, missing: &Missing) -> CopiedRepository {
        let (failed, images): (Vec<_>, Vec<_>) =
            self.found.into_values().partition(|(_, image)| self.errors.contains_key(&image.digest));
        let mut failed_tags = HashMap::<Digest, Vec<&str>>::new();
        for (to, image) in &failed {
            failed_tags.entry(image.digest).or_default().extend(to.tag.as_ref().map(Tag::as_str));
        }
        for (digest, error) in &self.errors {
            let tags = failed_tags.remove(digest).unwrap_or_default();
            missing.note(name_of(&(name.clone(), *digest), &tags), error);
        }
        CopiedRepository { name, has_all: images.len() == self.wanted, images }
    }
}
