//! Lists the images at one revision, and writes their manifests to an archive.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use futures::{StreamExt as _, TryStreamExt as _, future, stream};

use crate::api::images::{ImageManifest, ListedContent, TagOfImage};
use crate::client::api::{Failure, Node};
use crate::terminal::output::complain;
use crate::tools::backup::inventory::{ImageKey, Parts};
use crate::tools::backup::layout::{ABSENT, Descriptor, FETCHED, PUSHED, REFERENCE, UNKNOWN};
use crate::tools::backup::listing::list_images;
use crate::tools::backup::store::Archive;

/// The glob for all repositories.
pub(super) const ALL: &str = "**";

/// How many manifests are written at a time. They are small, so most of the time is spent waiting for the disk.
const MANIFESTS: usize = 32;

/// Manifests and blobs with their sizes in bytes.
pub(super) type Contents = HashSet<(Digest, u64)>;

/// All images at a revision.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) revision: u64,
    pub(super) manifests: Vec<Descriptor>,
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
    /// The position of each manifest in `manifests`, and what it names that is no blob of its repository.
    found: HashMap<ImageKey, (usize, Vec<Digest>)>,
}

/// Where manifests are written.
pub(super) struct ManifestTarget<'a> {
    pub(super) archive: &'a Archive,
    /// What the archive has already.
    pub(super) known: &'a Contents,
    /// The manifests that are left out, because the site has them.
    pub(super) elsewhere: Option<&'a Listing>,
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
        let mut tags = Vec::new();
        // People examine a blocked image by exporting its repository. A full backup must not bring deleted images back.
        let listed = if repositories == ALL { ListedContent::Images } else { ListedContent::ImagesAndEvidence };
        list_images(node, revision, repositories, listed, async |page| {
            listing.revision = page.revision;
            tags.extend(page.tags);
            listing.blocks.extend(page.blocks);
            listing.has_withheld |= !page.withheld.is_empty();
            if target.is_some() {
                for name in &page.withheld {
                    complain(format_args!(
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
            let put = |(digest, content): (Digest, Bytes)| async move {
                let size = content.len() as u64;
                let content = stream::once(future::ready(Ok(content)));
                archive.put_blob(&digest, size, content).await.map_err(Failure::into_error)
            };
            stream::iter(contents).map(put).buffer_unordered(MANIFESTS).try_collect().await
        })
        .await?;
        listing.record_gaps();
        listing.add_tags(tags);
        Ok(listing)
    }

    /// All manifests and blobs, with their sizes in bytes.
    pub(super) fn contents(&self) -> impl Iterator<Item = (Digest, u64)> {
        let manifests = self.manifests.iter().map(|manifest| (manifest.digest, manifest.size));
        manifests.chain(self.blobs.iter().map(|(digest, (_, size))| (*digest, *size)))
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
        let archived = target.filter(|target| target.known.contains(&(digest, bytes)));
        let held: HashSet<Digest> = blobs.iter().map(|blob| blob.digest).collect();
        // A cache may have fetched further blobs since.
        let at_site = target.and_then(|target| target.elsewhere?.found.get(&key));
        let is_elsewhere = at_site.is_some_and(|(_, lacked)| !lacked.iter().any(|blob| held.contains(blob)));
        let content = match (content, archived) {
            (Some(content), _) => Some(Bytes::from(STANDARD.decode(content).context("cannot parse the response")?)),
            (None, Some(target)) => target.archive.manifest(&digest).await.ok(),
            (None, None) => None,
        };
        if content.is_none() && !is_elsewhere {
            if target.is_some() {
                complain(format_args!("no node that answers has the manifest {name}"));
            }
            self.lost.insert(key);
            return Ok(None);
        }

        let parts = content.as_ref().and_then(|content| Parts::parse(&digest, Some(&media_type), content).ok());
        let others = parts.iter().flat_map(Parts::required).filter(|named| !held.contains(named)).collect();
        for blob in blobs {
            self.blobs.entry(blob.digest).or_insert_with(|| (key.0.clone(), blob.bytes));
        }
        let mut annotations = BTreeMap::from([(REFERENCE.into(), name)]);
        annotations.extend(pushed.map(|pushed| (PUSHED.into(), pushed)));
        let fetched_annotation = match fetched {
            Some(true) => Some("true"),
            Some(false) => None,
            None => Some(UNKNOWN),
        };
        if let Some(value) = fetched_annotation {
            annotations.insert(FETCHED.into(), value.into());
        }
        self.found.insert(key, (self.manifests.len(), others));
        self.manifests.push(Descriptor { media_type, digest, size: bytes, annotations });
        if archived.is_some() || is_elsewhere { Ok(None) } else { Ok(content) }
    }

    /// Notes for each manifest what its repository does not hold, so that this is not taken for a loss.
    fn record_gaps(&mut self) {
        for ((repository, _), (position, others)) in &self.found {
            let is_absent = |digest: &&Digest| {
                let key = (repository.clone(), **digest);
                !self.found.contains_key(&key) && !self.lost.contains(&key)
            };
            let absent: Vec<_> = others.iter().filter(is_absent).map(Digest::to_string).collect();
            if !absent.is_empty() {
                self.manifests[*position].annotations.insert(ABSENT.into(), absent.join(","));
            }
        }
    }

    fn add_tags(&mut self, mut tags: Vec<TagOfImage>) {
        // An import changes tags in this order.
        tags.sort_by(|one, other| (&one.pushed, one.rank()).cmp(&(&other.pushed, other.rank())));
        for TagOfImage { repository, tag, digest, pushed, .. } in tags {
            let mut annotations = BTreeMap::from([(REFERENCE.into(), format!("{repository}:{tag}"))]);
            annotations.extend(pushed.map(|pushed| (PUSHED.into(), pushed)));
            let key = (repository, digest);
            match self.found.get(&key) {
                Some((position, _)) => {
                    self.manifests.push(Descriptor { annotations, ..self.manifests[*position].clone() });
                }
                None if self.lost.contains(&key) => {}
                None => self.is_torn = true,
            }
        }
    }
}
