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
    /// Their platforms by their last layers, and those of the images whose annotations name them.
    by_last_layer: HashMap<u64, Vec<(&'a IndexedPlatform, BaseMatch<'a>)>>,
    /// The digests of their manifests.
    digests: HashSet<Digest>,
    /// The layers that are whole images, such as those of `alpine`. `None` if the search is for a stored digest, whose layers
    /// decide for every image.
    roots: Option<HashSet<u64>>,
    /// The digests of the images with those layers, and of their indexes.
    root_digests: HashSet<Digest>,
    /// The fewest layers of the wanted bases that may be built on a root themselves; `None` if none is.
    fewest_layers: Option<usize>,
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
    fn is_built_on(&self, base: &Self) -> bool {
        self.artifact == Artifact::Image
            && self.platforms.iter().any(|own| base.platforms.iter().any(|theirs| own.is_built_on(theirs)))
    }

    /// The tag by which its annotations name a base in the repository of `base`.
    fn named_tag(&self, base: &ImageKey) -> Option<Tag> {
        let repository = base.repository.as_ref()?;
        let mut names = self.named_bases.iter().filter_map(|named| named.name.parse::<ImageName>().ok());
        names.find(|name| is_same_path(repository.as_str(), name.path_without_host()))?.tag
    }
}

/// Whether two paths may mean the same repository, as `debian` and `hub/library/debian` do.
fn is_same_path(one: &str, other: &str) -> bool {
    let ends_with = |long: &str, short: &str| long.strip_suffix(short).is_some_and(|rest| rest.ends_with('/'));
    one == other || ends_with(one, other) || ends_with(other, one)
}

/// Whether two tags begin with versions that exclude each other. `12` may have been `12.1`, but never `11.9`.
fn are_other_versions(one: &str, other: &str) -> bool {
    let numbers = |tag: &str| -> Vec<u32> {
        let version = tag.trim_start_matches('v').split(['-', '_']).next().unwrap_or_default();
        // A number of five digits is a date or a build.
        version.split('.').map_while(|number| number.parse().ok().filter(|number| *number < 10_000)).collect()
    };
    numbers(one).into_iter().zip(numbers(other)).any(|(one, other)| one != other)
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
                let Some((_, base)) = bases.find(|(platform, _)| own.is_built_on(platform)) else { continue };
                let mut base = base.clone();
                if let BaseMatch::Stored { key, tag: tag @ None, .. } = &mut base {
                    *tag = seen.image.named_tag(key);
                }
                return Some(base);
            }
        }
        seen.image.named_bases.iter().find(|named| self.is_named(named)).cloned().map(BaseMatch::Named)
    }

    /// Whether any image here has the name, or names it as its base.
    pub(super) fn is_known(&self) -> bool {
        !self.by_last_layer.is_empty()
    }

    fn is_repository(&self, repository: &RepositoryName) -> bool {
        is_same_path(repository.as_str(), self.name.path_without_host())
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
        // The name may have had images that are not stored here, so only layers with another known origin rule it out.
        let roots = self.roots.as_ref()?;
        let is_root = |named: &NamedBase| named.digest.is_some_and(|digest| self.root_digests.contains(&digest));
        let names_root = seen.image.named_bases.iter().any(is_root);
        let has_other_origin = |own: &IndexedPlatform| {
            let mut firsts = own.layers.first().into_iter().chain(own.uncompressed_layers.first());
            let has_root = own.layers.len() <= 1 || firsts.any(|first| roots.contains(first));
            // An earlier image with the name may have been built on any root, and may lie between that and this image.
            let may_contain_base = self.fewest_layers.is_some_and(|fewest| own.layers.len() > fewest);
            has_root && (names_root || !may_contain_base)
        };
        if seen.parts().all(has_other_origin) {
            return None;
        }
        Some(Gap::new(GapKind::NoReport, "its layers may come from an image that had this name"))
    }

    fn add(&mut self, platform: &'a IndexedPlatform, base: &BaseMatch<'a>) {
        for layer in platform.layers.last().into_iter().chain(platform.uncompressed_layers.last()) {
            self.by_last_layer.entry(*layer).or_default().push((platform, base.clone()));
        }
    }
}

impl<'a> Searcher<'a> {
    /// Whether there may be images that the index lacks.
    fn is_partial(&self) -> bool {
        let contents = self.contents;
        contents.needs_sweep
            || contents.has_failed
            || contents.is_full()
            || contents.changed.len() > FEW_MAX
            || self.touched.has_gap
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
        let mut wanted = WantedBases {
            name,
            by_last_layer: HashMap::new(),
            digests: HashSet::new(),
            roots: None,
            root_digests: HashSet::new(),
            fewest_layers: None,
            is_partial: self.is_partial(),
        };
        for key in self.touched.images.iter().chain(&self.contents.changed) {
            let may_be_meant = key.repository.as_ref().is_some_and(|it| wanted.is_repository(it) && self.view.sees(it));
            wanted.is_partial |= may_be_meant && !self.contents.images.contains_key(key);
        }
        let mut lacks_platform = false;
        for (key, image) in &self.contents.images {
            if !key.repository.as_ref().is_some_and(|repository| wanted.is_repository(repository)) {
                continue;
            }
            let Some(repository) = self.pullable(key, image)? else { continue };
            let is_whole_meant = match (&name.digest, &name.tag) {
                (Some(pointer), _) => is_digest(pointer, &key.digest),
                (None, Some(tag)) => self.examiner.registry().tag_was(repository, tag, &key.digest, u64::MAX)?,
                (None, None) => true,
            };
            if is_whole_meant {
                wanted.digests.insert(key.digest);
            }
            for platform in &image.platforms {
                if !is_whole_meant && !name.digest.as_ref().is_some_and(|it| is_digest(it, &platform.digest)) {
                    continue;
                }
                wanted.digests.insert(platform.digest);
                lacks_platform |= !platform.is_stored;
                wanted.add(platform, &BaseMatch::Stored { key, platform, tag: name.tag.clone() });
                let layers = platform.layers.len();
                if layers > 1 {
                    wanted.fewest_layers = Some(wanted.fewest_layers.map_or(layers, |fewest| fewest.min(layers)));
                }
            }
        }
        if wanted.by_last_layer.is_empty() {
            // No image with the name is stored, so it may be a root with one more layer.
            wanted.fewest_layers = Some(2);
        }
        if name.digest.is_none() || lacks_platform || wanted.by_last_layer.is_empty() {
            self.add_unstored(&mut wanted)?;
        }
        for bases in wanted.by_last_layer.values_mut() {
            bases.sort_by_key(|(platform, base)| match base {
                BaseMatch::Stored { key, .. } => (false, Reverse(platform.steps), key.repository.as_ref(), key.digest),
                BaseMatch::Named(_) => (true, Reverse(platform.steps), None, platform.digest),
            });
        }
        Ok(wanted)
    }

    /// Adds what tells about wanted bases that are not stored here: the images that name them, and the roots.
    fn add_unstored(&self, wanted: &mut WantedBases<'a>) -> Result<(), StorageError> {
        let mut roots = HashSet::new();
        for (key, image) in self.contents.images.iter().filter(|(_, image)| image.artifact == Artifact::Image) {
            let is_unstored = |named: &&NamedBase| !named.digest.is_some_and(|digest| wanted.digests.contains(&digest));
            let named = image.named_bases.iter().filter(is_unstored).find(|named| wanted.is_named(named));
            let has_root = image.platforms.iter().any(|platform| platform.layers.len() == 1);
            if (named.is_none() && !has_root) || self.pullable(key, image)?.is_none() {
                continue;
            }
            let is_root = has_root && !self.may_have_had_name(key, wanted)?;
            for platform in &image.platforms {
                if let Some(named) = named {
                    wanted.add(platform, &BaseMatch::Named(named.clone()));
                } else if is_root && platform.layers.len() == 1 {
                    roots.extend(platform.layers.iter().chain(&platform.uncompressed_layers));
                    wanted.root_digests.extend([key.digest, platform.digest]);
                }
            }
        }
        wanted.roots = Some(roots);
        Ok(())
    }

    /// Whether an image may once have had the wanted name. After a restore, at a replica or in a cache, the history of tags does
    /// not tell. So only another repository or another version rules it out.
    fn may_have_had_name(&self, key: &ImageKey, wanted: &WantedBases<'_>) -> Result<bool, StorageError> {
        let Some(repository) = key.repository.as_ref().filter(|name| wanted.is_repository(name)) else {
            return Ok(false);
        };
        let (Some(wanted_tag), None) = (&wanted.name.tag, &wanted.name.digest) else { return Ok(false) };
        let registry = self.examiner.registry();
        let mut tags = registry.tags_of(repository, &key.digest, None, TAGS_MAX)?;
        tags.extend(registry.former_tags_of(repository, &key.digest, TAGS_MAX)?);
        Ok(!tags.iter().any(|tag| are_other_versions(tag.as_str(), wanted_tag.as_str())))
    }

    /// The base of an image, and whether the index has images that may be built on it.
    pub(super) fn lineage(
        &self,
        key: &ImageKey,
        image: &IndexedImage,
    ) -> Result<Option<(Lineage, bool)>, StorageError> {
        let mut lineage = Lineage { is_partial: self.is_partial(), ..Lineage::default() };
        if image.artifact != Artifact::Image || self.is_withheld(key, image)? {
            return Ok(None);
        }
        let mut bases = Vec::new();
        for own in image.platforms.iter().filter(|own| own.is_stored) {
            bases.extend(self.base_of(image, own)?.map(|base| self.describe_base(&base)).transpose()?);
        }
        // If the platforms differ, the one on an old base matters.
        lineage.base = bases.into_iter().min_by_key(|base| base.moved_tags.is_empty());
        let is_own = |digest: Digest| digest == key.digest || image.platforms.iter().any(|part| part.digest == digest);
        let is_base = self.contents.images.values().any(|other| {
            other.is_built_on(image) || other.named_bases.iter().any(|named| named.digest.is_some_and(is_own))
        });
        Ok(Some((lineage, is_base)))
    }

    /// The base of one platform: the one that the annotations name, or else the one with the most layers.
    fn base_of(&self, image: &IndexedImage, own: &IndexedPlatform) -> Result<Option<BaseMatch<'a>>, StorageError> {
        let named = image.named_bases.first();
        let name = named.and_then(|named| named.name.parse::<ImageName>().ok());
        let mut best = None;
        for (key, base) in &self.contents.images {
            let below = base.platforms.iter().find(|platform| own.is_built_on(platform));
            let (Some(platform), Artifact::Image) = (below, base.artifact) else { continue };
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
                best = Some((rank, BaseMatch::Stored { key, platform, tag: image.named_tag(key) }));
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
            && let Some(tag) = image.tag
            && self.view.sees(&repository)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_version_rules_out_that_an_image_had_a_tag() {
        for (one, other) in [("11", "12"), ("3.19.1", "3.20"), ("v1-slim", "2")] {
            assert!(are_other_versions(one, other), "{one}");
        }
        for (one, other) in
            [("12.1", "12"), ("12-slim", "12"), ("bookworm", "12"), ("11", "latest"), ("20260101", "12")]
        {
            assert!(!are_other_versions(one, other), "{one}");
        }
    }
}
