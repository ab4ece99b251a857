//! Lists the images at one revision, and writes their manifests to an archive.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::api::images::{ImageManifest, ListedContent, TagOfImage};
use crate::client::api::Node;
use crate::tools::backup::console::Console;
use crate::tools::backup::inventory::{ImageKey, Parts};
use crate::tools::backup::layout::{ABSENT, Descriptor, FETCHED, PUSHED, REFERENCE, UNKNOWN, time_ms};
use crate::tools::backup::listing::list_images;
use crate::tools::backup::store::{Archive, StoredBlob};
use crate::values::timestamp::rfc3339;

/// The glob for all repositories.
pub(super) const ALL: &str = "**";

/// How many manifests are written at a time. They are small, so most of the time is spent waiting for the disk.
const MANIFESTS: usize = 32;

/// All images at a revision. The entries of its index are only made while they are written, because they take ten times as
/// much memory.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) revision: u64,
    manifests: BTreeMap<ImageKey, ListedManifest>,
    /// In the order in which an import changes them.
    tags: Vec<ListedTag>,
    /// The entries that are no images, such as documents.
    pub(super) others: Vec<Descriptor>,
    /// Where to read each blob, and its size in bytes.
    pub(super) blobs: HashMap<Digest, (RepositoryName, u64)>,
    /// Whether the manifest of a tag is missing, because it was deleted and pushed again in the meantime.
    pub(super) is_torn: bool,
    /// Manifests that neither a node nor the archive has.
    pub(super) lost: BTreeSet<ImageKey>,
    /// Whether blocked images are left out, because the user may not read them.
    pub(super) has_withheld: bool,
    /// The documents that block some of the manifests.
    pub(super) blocks: BTreeSet<String>,
}

struct ListedManifest {
    media_type: String,
    size: u64,
    pushed_ms: Option<u64>,
    /// Whether it came from an upstream, if the node says so.
    fetched: Option<bool>,
    /// What it names that is no blob of its repository.
    unheld: Vec<Digest>,
}

struct ListedTag {
    image: Arc<ImageKey>,
    tag: Tag,
    pushed_ms: Option<u64>,
    rank: u64,
}

/// Where manifests are written.
pub(super) struct ManifestTarget<'a> {
    pub(super) archive: &'a Archive,
    /// What the archive has already.
    pub(super) known: &'a HashMap<Digest, StoredBlob>,
    /// The manifests that are left out, because the site has them.
    pub(super) elsewhere: Option<&'a Listing>,
    pub(super) console: &'a dyn Console,
}

impl Listing {
    /// Lists the images of the repositories that match a glob, at a revision or now. With a target, writes the manifests that
    /// it lacks.
    ///
    /// # Errors
    /// No node answers, or the archive cannot be written.
    pub(super) async fn read(
        node: &Node,
        repositories: &str,
        revision: Option<u64>,
        target: Option<&ManifestTarget<'_>>,
    ) -> anyhow::Result<Self> {
        let mut listing = Self::default();
        let mut tagged = HashSet::new();
        // People examine a blocked image by exporting its repository. A full backup must not bring deleted images back.
        let listed = if repositories == ALL { ListedContent::Images } else { ListedContent::ImagesAndEvidence };
        list_images(node, revision, repositories, listed, async |page| {
            listing.revision = page.revision;
            for tag in page.tags {
                listing.add_tag(tag, &mut tagged);
            }
            listing.blocks.extend(page.blocks);
            listing.has_withheld |= !page.withheld.is_empty();
            if let Some(ManifestTarget { console, .. }) = target {
                for name in &page.withheld {
                    console.warn(&format!(
                        "warning: {name} is left out: it is blocked, so exporting it needs the permission audit"
                    ));
                }
            }
            let mut contents = Vec::new();
            for manifest in page.manifests {
                let digest = manifest.digest;
                if let Some(content) = listing.add_manifest(manifest, target).await? {
                    contents.push((digest, content));
                }
            }
            let Some(ManifestTarget { archive, .. }) = target else { return Ok(()) };
            let put = |(digest, content): (Digest, Bytes)| async move { archive.put_content(&digest, content).await };
            stream::iter(contents).map(put).buffer_unordered(MANIFESTS).try_collect().await
        })
        .await?;
        listing.tags.sort_by_key(|tag| (tag.pushed_ms, tag.rank));
        let is_gone = |image: &ImageKey| !listing.manifests.contains_key(image) && !listing.lost.contains(image);
        listing.is_torn = tagged.iter().any(|image| is_gone(image));
        Ok(listing)
    }

    /// Whether there is no image.
    pub(super) fn is_empty(&self) -> bool {
        self.manifests.is_empty()
    }

    /// The repositories that have images.
    pub(super) fn repositories(&self) -> BTreeSet<RepositoryName> {
        self.manifests.keys().map(|(repository, _)| repository.clone()).collect()
    }

    /// All manifests and blobs, with their sizes in bytes.
    pub(super) fn contents(&self) -> impl Iterator<Item = (Digest, u64)> {
        let manifests = self.manifests.iter().map(|((_, digest), manifest)| (*digest, manifest.size));
        let others = self.others.iter().map(|entry| (entry.digest, entry.size));
        manifests.chain(others).chain(self.blobs.iter().map(|(digest, (_, size))| (*digest, *size)))
    }

    pub(super) fn manifest_digests(&self) -> impl Iterator<Item = Digest> {
        self.manifests.keys().map(|(_, digest)| *digest)
    }

    /// The entries of its index.
    pub(super) fn entries(&self) -> impl Iterator<Item = Descriptor> {
        let manifests = self.manifests.iter().map(|(key, manifest)| self.manifest_entry(key, manifest));
        let tags = self.tags.iter().filter_map(|ListedTag { image, tag, pushed_ms, .. }| {
            let (repository, digest) = &**image;
            Some(self.manifests.get(&**image)?.entry(*digest, format!("{repository}:{tag}"), *pushed_ms))
        });
        manifests.chain(tags).chain(self.others.iter().cloned())
    }

    fn manifest_entry(&self, (repository, digest): &ImageKey, manifest: &ListedManifest) -> Descriptor {
        let mut entry = manifest.entry(*digest, format!("{repository}@{digest}"), manifest.pushed_ms);
        let fetched = match manifest.fetched {
            Some(true) => Some("true"),
            Some(false) => None,
            None => Some(UNKNOWN),
        };
        if let Some(value) = fetched {
            entry.annotations.insert(FETCHED.into(), value.into());
        }
        // What its repository does not hold must not be taken for a loss.
        let is_absent = |digest: &&Digest| {
            let key = (repository.clone(), **digest);
            !self.manifests.contains_key(&key) && !self.lost.contains(&key)
        };
        let absent: Vec<_> = manifest.unheld.iter().filter(is_absent).map(Digest::to_string).collect();
        if !absent.is_empty() {
            entry.annotations.insert(ABSENT.into(), absent.join(","));
        }
        entry
    }

    /// `tagged` has the images of the tags so far, which their further tags share.
    fn add_tag(&mut self, tag: TagOfImage, tagged: &mut HashSet<Arc<ImageKey>>) {
        let rank = tag.rank();
        let key = (tag.repository, tag.digest);
        let image = tagged.get(&key).cloned().unwrap_or_else(|| Arc::new(key));
        tagged.insert(image.clone());
        self.tags.push(ListedTag { image, tag: tag.tag, pushed_ms: tag.pushed.as_deref().and_then(time_ms), rank });
    }

    /// Returns the content of the manifest if it has to be written.
    async fn add_manifest(
        &mut self,
        manifest: ImageManifest,
        target: Option<&ManifestTarget<'_>>,
    ) -> anyhow::Result<Option<Bytes>> {
        let ImageManifest { repository, digest, media_type, bytes, content, blobs, fetched, pushed } = manifest;
        let name = format!("{repository}@{digest}");
        let key = (repository, digest);
        let archived = target.filter(|target| is_stored(target.known, (digest, bytes)));
        let held: HashSet<Digest> = blobs.iter().map(|blob| blob.digest).collect();
        // A cache may have fetched further blobs since.
        let at_site = target.and_then(|target| target.elsewhere?.manifests.get(&key));
        let is_elsewhere = at_site.is_some_and(|listed| !listed.unheld.iter().any(|blob| held.contains(blob)));
        let content = match (content, archived) {
            (Some(content), _) => Some(Bytes::from(STANDARD.decode(content).context("cannot parse the response")?)),
            (None, Some(target)) => target.archive.manifest(&digest).await.ok(),
            (None, None) => None,
        };
        if content.is_none() && !is_elsewhere {
            if let Some(ManifestTarget { console, .. }) = target {
                console.warn(&format!("no node that answers has the manifest {name}"));
            }
            self.lost.insert(key);
            return Ok(None);
        }

        let parts = content.as_ref().and_then(|content| Parts::parse(&digest, Some(&media_type), content).ok());
        let unheld = parts.iter().flat_map(Parts::required).filter(|named| !held.contains(named)).collect();
        for blob in blobs {
            self.blobs.entry(blob.digest).or_insert_with(|| (key.0.clone(), blob.bytes));
        }
        let pushed_ms = pushed.as_deref().and_then(time_ms);
        self.manifests.insert(key, ListedManifest { media_type, size: bytes, pushed_ms, fetched, unheld });
        if archived.is_some() || is_elsewhere { Ok(None) } else { Ok(content) }
    }
}

impl ListedManifest {
    fn entry(&self, digest: Digest, name: String, pushed_ms: Option<u64>) -> Descriptor {
        let mut annotations = BTreeMap::from([(REFERENCE.into(), name)]);
        if let Some(pushed_ms) = pushed_ms {
            annotations.insert(PUSHED.into(), rfc3339(pushed_ms));
        }
        Descriptor { media_type: self.media_type.clone(), digest, size: self.size, annotations }
    }
}

/// Whether an archive has a manifest or a blob. A file with another size is damaged, and written again.
pub(super) fn is_stored(stored: &HashMap<Digest, StoredBlob>, (digest, size): (Digest, u64)) -> bool {
    stored.get(&digest).is_some_and(|blob| blob.size == size)
}
