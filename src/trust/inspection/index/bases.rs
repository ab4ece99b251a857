//! Which image is built on which: by shared layers, the history of tags, and annotations.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};

use super::FEW_MAX;
use super::answer::{BaseImage, GapKind, Lineage};
use super::image::{ImageKey, IndexedImage, IndexedPlatform};
use super::searcher::{Gap, Searcher, Seen};
use crate::documents::image_reference::ImageReference;
use crate::registry::image::{Artifact, ImageGraph, ImageName, Pointer};
use crate::trust::inspection::outline::NamedBase;
use crate::values::version::ReleaseOrder;

/// How many current and how many former tags of a base are read.
const TAGS_MAX: usize = 20;

/// A base, before its tags are read.
#[derive(Clone)]
pub(super) enum BaseMatch<'a> {
    /// The layers of this platform are the first layers of the image. The tag is the one by which somebody has named it.
    Stored {
        key: &'a ImageKey,
        platform: &'a IndexedPlatform,
        tag: Option<Tag>,
    },
    Named(NamedBase),
}

/// The images that a search for a base means.
pub(super) struct WantedBases<'a> {
    name: &'a ImageName,
    /// Their platforms, by their last layers.
    by_last_layer: HashMap<u64, Vec<(&'a ImageKey, &'a IndexedPlatform)>>,
    /// The digests of their manifests.
    digests: HashSet<Digest>,
    /// Whether one of them may not be indexed.
    is_partial: bool,
}

impl IndexedPlatform {
    fn is_built_on(&self, base: &Self) -> bool {
        // An image that only changes the configuration of its base has the same layers, but a longer history.
        let extends = |own: &[u64], theirs: &[u64]| {
            !theirs.is_empty() && own.starts_with(theirs) && (own.len() > theirs.len() || self.steps > base.steps)
        };
        extends(&self.layers, &base.layers) || extends(&self.uncompressed_layers, &base.uncompressed_layers)
    }
}

impl IndexedImage {
    /// Its platform that `image` is built on, if any.
    fn platform_below(&self, image: &Self) -> Option<&IndexedPlatform> {
        let are_images = self.artifact == Artifact::Image && image.artifact == Artifact::Image;
        self.platforms.iter().find(|base| are_images && image.platforms.iter().any(|own| own.is_built_on(base)))
    }
}

/// Whether two paths may mean the same repository, as `debian` and `hub/library/debian` do.
fn is_same_path(one: &str, other: &str) -> bool {
    let ends_with = |long: &str, short: &str| long.strip_suffix(short).is_some_and(|rest| rest.ends_with('/'));
    one == other || ends_with(one, other) || ends_with(other, one)
}

fn is_digest(pointer: &Pointer, digest: &Digest) -> bool {
    match pointer {
        Pointer::Digest(whole) => whole == digest,
        Pointer::Short(short) => short.begins(digest),
        Pointer::Tag(_) => false,
    }
}

impl<'a> WantedBases<'a> {
    /// The wanted base that an image is built on; the nearest if there are several.
    pub(super) fn find(&self, seen: &Seen<'a>) -> Option<BaseMatch<'a>> {
        for own in seen.parts() {
            for layer in own.layers.iter().rev().chain(own.uncompressed_layers.iter().rev()) {
                let mut bases = self.by_last_layer.get(layer).into_iter().flatten();
                if let Some((key, platform)) = bases.find(|(_, base)| own.is_built_on(base)) {
                    return Some(BaseMatch::Stored { key, platform, tag: self.name.tag.clone() });
                }
            }
        }
        seen.image.named_bases.iter().find(|named| self.is_named(named)).cloned().map(BaseMatch::Named)
    }

    fn is_named(&self, named: &NamedBase) -> bool {
        if named.digest.is_some_and(|digest| self.digests.contains(&digest)) {
            return true;
        }
        if let Some(wanted) = &self.name.digest {
            return named.digest.is_some_and(|digest| is_digest(wanted, &digest));
        }
        named.name.parse::<ImageName>().is_ok_and(|name| {
            is_same_path(name.path_without_host(), self.name.path_without_host())
                && (self.name.tag.is_none() || self.name.tag == name.tag)
        })
    }

    /// Why an image may be built on a wanted base although that was not found.
    pub(super) fn gap(&self, seen: &Seen<'_>) -> Option<Gap> {
        if self.is_partial {
            return Some(Gap::new(GapKind::NotIndexed, "the bases are not all indexed yet"));
        }
        let reason = || format!("it does not name its base, and no layers of {} are stored here", self.name);
        (self.by_last_layer.is_empty() && seen.image.named_bases.is_empty())
            .then(|| Gap::new(GapKind::NoReport, reason()))
    }
}

impl<'a> Searcher<'a> {
    /// Whether there may be images that the index lacks.
    fn is_partial(&self) -> bool {
        let contents = self.contents;
        contents.needs_sweep || contents.is_full() || contents.changed.len() > FEW_MAX || self.touched.has_gap
    }

    /// The repository of an entry, if the client may pull the image, and if that is still there.
    fn pullable(&self, key: &'a ImageKey, image: &IndexedImage) -> Result<Option<&'a RepositoryName>, StorageError> {
        let Some(repository) = key.repository.as_ref().filter(|repository| self.view.sees(repository)) else {
            return Ok(None);
        };
        let is_there = self.examiner.registry().manifest(repository, &key.digest)?.is_some();
        Ok((is_there && !self.is_withheld(key, image)?).then_some(repository))
    }

    pub(super) fn wanted_bases(&self, name: &'a ImageName) -> Result<WantedBases<'a>, StorageError> {
        let path = name.path_without_host();
        let is_wanted = |repository: &RepositoryName| is_same_path(repository.as_str(), path);
        let mut wanted =
            WantedBases { name, by_last_layer: HashMap::new(), digests: HashSet::new(), is_partial: self.is_partial() };
        for (key, image) in &self.contents.images {
            if !key.repository.as_ref().is_some_and(is_wanted) {
                continue;
            }
            let Some(repository) = self.pullable(key, image)? else { continue };
            let digests = image.platforms.iter().map(|part| part.digest).chain([key.digest]);
            let is_meant = match (&name.digest, &name.tag) {
                (Some(pointer), _) => digests.clone().any(|digest| is_digest(pointer, &digest)),
                (None, Some(tag)) => self.examiner.registry().tag_was(repository, tag, &key.digest, u64::MAX)?,
                (None, None) => true,
            };
            if !is_meant {
                continue;
            }
            wanted.digests.extend(digests);
            for platform in &image.platforms {
                for layer in platform.layers.last().into_iter().chain(platform.uncompressed_layers.last()) {
                    wanted.by_last_layer.entry(*layer).or_default().push((key, platform));
                }
            }
        }
        for bases in wanted.by_last_layer.values_mut() {
            bases.sort_by_key(|(key, platform)| (Reverse(platform.steps), &key.repository, key.digest));
        }
        Ok(wanted)
    }

    /// The base of an image, and whether the index has images that may be built on it.
    pub(super) fn lineage(&self, key: &ImageKey) -> Result<Option<(Lineage, bool)>, StorageError> {
        let mut lineage = Lineage { is_partial: self.is_partial(), ..Lineage::default() };
        let image = self.examiner.read_manifests(key)?;
        if image.artifact != Artifact::Image || self.is_withheld(key, &image)? {
            return Ok(None);
        }
        lineage.base = self.base_of(&image)?.map(|base| self.describe_base(&base)).transpose()?;
        let is_own = |digest: Digest| digest == key.digest || image.platforms.iter().any(|part| part.digest == digest);
        let is_base = self.contents.images.values().any(|other| {
            image.platform_below(other).is_some()
                || other.named_bases.iter().any(|named| named.digest.is_some_and(is_own))
        });
        Ok(Some((lineage, is_base)))
    }

    /// The base that the annotations name, or else the one with the most layers.
    fn base_of(&self, image: &IndexedImage) -> Result<Option<BaseMatch<'a>>, StorageError> {
        let named = image.named_bases.first();
        let name = named.and_then(|named| named.name.parse::<ImageName>().ok());
        let mut best = None;
        for (key, base) in &self.contents.images {
            let Some(platform) = base.platform_below(image) else { continue };
            let Some(repository) = self.pullable(key, base)? else { continue };
            let has_name =
                name.as_ref().is_some_and(|name| is_same_path(repository.as_str(), name.path_without_host()));
            let has_digest =
                |named: &NamedBase| named.digest == Some(key.digest) || named.digest == Some(platform.digest);
            let has_digest = image.named_bases.iter().any(has_digest);
            if named.is_some() && !has_name && !has_digest {
                continue;
            }
            // Of several copies, the one that was here first is most likely the original.
            let is_tagged = base.reports.is_some();
            let rank =
                (has_digest, platform.layers.len(), platform.steps, has_name, is_tagged, Reverse(base.stored_ms));
            if best.as_ref().is_none_or(|(best_rank, _)| rank > *best_rank) {
                let tag = name.as_ref().filter(|_| has_name).and_then(|name| name.tag.clone());
                best = Some((rank, BaseMatch::Stored { key, platform, tag }));
            }
        }
        Ok(best.map(|(_, base)| base).or_else(|| named.cloned().map(BaseMatch::Named)))
    }

    pub(super) fn describe_base(&self, base: &BaseMatch<'_>) -> Result<BaseImage, StorageError> {
        let (key, platform, named_tag) = match base {
            BaseMatch::Stored { key, platform, tag } => (key, platform, tag),
            BaseMatch::Named(named) => return self.describe_named(named),
        };
        let mut described =
            BaseImage { name: String::new(), repository: None, digest: Some(key.digest), moved_tags: Vec::new() };
        let Some(repository) = &key.repository else { return Ok(described) };
        let registry = self.examiner.registry();
        let mut tags = Vec::from_iter(named_tag.clone());
        if tags.is_empty() {
            let mut former = registry.former_tags_of(repository, &key.digest, TAGS_MAX)?;
            tags = registry.tags_of(repository, &key.digest, None, TAGS_MAX)?;
            former.retain(|tag| !tags.contains(tag));
            let order = ReleaseOrder::for_tags(tags.iter().chain(&former).map(Tag::as_str));
            for group in [&mut tags, &mut former] {
                group.sort_by_cached_key(|tag| Reverse(order.rank(tag.as_str())));
            }
            tags.append(&mut former);
        }
        for tag in &tags {
            if self.has_moved(repository, tag, platform.digest)? {
                described.moved_tags.push(tag.to_string());
            }
        }
        described.name = tags.first().map_or_else(|| repository.to_string(), |tag| format!("{repository}:{tag}"));
        described.repository = Some(repository.to_string());
        Ok(described)
    }

    /// Describes a base that is not here. Its tag may be, with a later image.
    fn describe_named(&self, named: &NamedBase) -> Result<BaseImage, StorageError> {
        let mut moved_tags = Vec::new();
        let documents = self.examiner.shared.maintenance.documents();
        if let (Ok(image), Some(digest)) = (ImageReference::parse(&named.name), named.digest)
            && let Ok(settings) = documents.settings(self.examiner.registry())
            && let Some(repository) = documents.image_rules(&settings).repository_of(&image.registry, &image.repository)
            && let Some(tag) = image.tag.filter(|_| self.view.sees(&repository))
            && self.has_moved(&repository, &tag, digest)?
        {
            moved_tags.push(tag.to_string());
        }
        Ok(BaseImage { name: named.name.clone(), repository: None, digest: named.digest, moved_tags })
    }

    /// Whether a tag exists, and its image no longer has a manifest.
    fn has_moved(&self, repository: &RepositoryName, tag: &Tag, manifest: Digest) -> Result<bool, StorageError> {
        let registry = self.examiner.registry();
        let Some(record) = registry.tag(repository, tag)? else { return Ok(false) };
        Ok(!ImageGraph::new(registry, repository).digests(record.digest)?.contains(&manifest))
    }
}
