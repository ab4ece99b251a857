//! What the registry has before an import, and what the import adds.

use std::collections::{HashMap, HashSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use parking_lot::Mutex;
use reqwest::Method;

use super::options::Import;
use super::provider::Provider;
use crate::api::images::{ImageManifest, ListedContent, SizedBlob};
use crate::api::status::ClusterStatus;
use crate::client::api;
use crate::node::health::members::Blobs;
use crate::registry::image::is_index;
use crate::registry::oci::manifest_document::{ManifestDocument, ManifestSource};
use crate::tools::backup::inventory::ImageKey;
use crate::tools::backup::layout::Destination;
use crate::tools::backup::listing::list_images;

/// What the registry has, and what has been pushed since.
#[derive(Default)]
pub(super) struct Present {
    pub(super) manifests: Mutex<HashSet<ImageKey>>,
    /// Manifests that it lists, but cannot read. They are pushed again if the source has them.
    unreadable: HashSet<ImageKey>,
    /// Manifests that it has, but whose blobs may be lost or were never fetched. They are pushed again as well.
    pub(super) suspect: HashSet<ImageKey>,
    /// The manifests that were missing or lacked a blob, and have been pushed.
    pub(super) imported: Mutex<HashSet<ImageKey>>,
    /// The repositories that have accepted a manifest although a part of it is lost.
    pub(super) incomplete: Mutex<HashSet<RepositoryName>>,
    /// The manifests that came from an upstream.
    pub(super) fetched: Mutex<HashSet<ImageKey>>,
    pub(super) tags: HashMap<(RepositoryName, Tag), Digest>,
    /// For each blob of its images, one repository that has it.
    pub(super) holders: HashMap<Digest, RepositoryName>,
}

impl Present {
    /// Whether an import has nothing to do for a tag or manifest.
    pub(super) fn has(&self, to: &Destination, digest: Digest) -> bool {
        let has_tag = |tag: &Tag| self.tags.get(&(to.repository.clone(), tag.clone())) == Some(&digest);
        self.manifests.lock().contains(&(to.repository.clone(), digest)) && to.tag.as_ref().is_none_or(has_tag)
    }

    /// Whether the registry lists a manifest, in whatever condition.
    pub(super) fn lists(&self, key: &ImageKey) -> bool {
        self.manifests.lock().contains(key) || self.suspect.contains(key) || self.unreadable.contains(key)
    }
}

impl Import {
    /// Later requests are repeated for a minute, which would be in vain with a mistyped URL.
    pub(super) async fn check_url(&self) -> anyhow::Result<()> {
        self.node.open(Method::GET, "/startupz", |request| request.timeout(api::RETRY_TIMEOUT)).await.map(drop)
    }

    /// What the registry here has. Its indexes need not be read from another registry again.
    pub(super) async fn present(&self, provider: &Provider) -> anyhow::Result<Present> {
        self.check_url().await?;
        let mut registry = Present::default();
        let pattern = self.into.as_ref().map_or("**", RepositoryName::as_str);
        list_images(&self.node, None, pattern, ListedContent::Images, async |page| {
            registry.tags.extend(page.tags.into_iter().map(|tag| ((tag.repository, tag.tag), tag.digest)));
            for ImageManifest { repository, digest, media_type, content, blobs, fetched, .. } in page.manifests {
                registry.holders.extend(blobs.iter().map(|blob| (blob.digest, repository.clone())));
                let key = (repository, digest);
                if fetched == Some(true) {
                    registry.fetched.get_mut().insert(key.clone());
                }
                let Some(content) = content else {
                    registry.unreadable.insert(key);
                    continue;
                };
                let content = STANDARD.decode(content)?;
                match provider {
                    Provider::Archive(_, offered) if lacks_any(&media_type, &content, &blobs, offered) => {
                        registry.suspect.insert(key);
                        continue;
                    }
                    Provider::Registry(other) if is_index(&media_type) => other.remember(digest, content.into()),
                    _ => {}
                }
                registry.manifests.get_mut().insert(key);
            }
            Ok(())
        })
        .await?;
        // A node knows images whose blobs are lost, and pushing them again brings these back.
        let status = self.node.get::<ClusterStatus>("/api/v1/cluster").await;
        let may_be_lost = |blobs: Blobs| blobs.missing > 0 || blobs.nowhere > 0 || !blobs.compared;
        if status.is_ok_and(|(status, _)| status.nodes.iter().any(|node| node.blobs.is_some_and(may_be_lost))) {
            registry.suspect.extend(registry.manifests.get_mut().drain());
        }
        Ok(registry)
    }
}

/// Whether a manifest names a blob that is `offered`, and not `held` by its repository.
fn lacks_any(media_type: &str, manifest: &[u8], held: &[SizedBlob], offered: &HashSet<Digest>) -> bool {
    let held: HashSet<Digest> = held.iter().map(|blob| blob.digest).collect();
    ManifestDocument::parse_from(ManifestSource::Served, Some(media_type), manifest)
        .is_ok_and(|document| document.blobs.iter().any(|blob| offered.contains(blob) && !held.contains(blob)))
}
