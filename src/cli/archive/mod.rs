//! `flotilla export` and `flotilla import`: backups, and copies for sites without a network.
//!
//! An archive is an OCI image layout. Its `index.json` names every tag and manifest as `repository:tag` and
//! `repository@digest`. `exports/` has one such index for each export.

mod export;
mod import;
mod missing;
mod other_registry;
mod prune;
mod store;
mod verify;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use serde::{Deserialize, Deserializer, Serialize};

use super::api::{self, Failure, Node};
use crate::api::images::Images;
use store::Archive;

pub(super) use export::Export;
pub(super) use import::Import;

/// How long a manifest may be missing until it counts as lost: its node may only be restarting.
const AWAY_MAX: Duration = Duration::from_secs(30);

/// The folder with one index for each export, named by the time.
const EXPORTS: &str = "exports";

/// The newest index.
const INDEX: &str = "index.json";

/// The annotation with a name (OCI image specification, annotations).
const REFERENCE: &str = "org.opencontainers.image.ref.name";

/// The annotation with the time of an export.
const CREATED: &str = "org.opencontainers.image.created";

/// The annotation with the time at which a tag was last pushed or moved. Tags with the same time are listed in the order
/// in which they moved. Exports of releases before 0.12 do not have it.
const PUSHED: &str = "flotilla.pushed";

/// The annotation with the revision of an export.
const REVISION: &str = "flotilla.revision";

/// The annotation with the glob for the repositories of an export.
const PART: &str = "flotilla.repositories";

/// In place of this glob, for images that the archive only lists: the site has them.
const ELSEWHERE: &str = "";

/// The annotation with the id of the exported cluster. Empty if the user could not see it, and perhaps not all images.
const CLUSTER: &str = "flotilla.cluster";

/// The media type of the documents in an archive: users, access rules and settings.
const DOCUMENTS: &str = "application/yaml";

/// The media type of the blobs of images that the archive only lists.
const BLOB: &str = "application/octet-stream";

/// The media type of an image index.
const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";

/// An image index (OCI image specification).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Index {
    schema_version: u32,
    #[serde(default)]
    media_type: String,
    manifests: Vec<Descriptor>,
    #[serde(default, deserialize_with = "annotations")]
    annotations: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    media_type: String,
    digest: Digest,
    size: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "annotations")]
    annotations: BTreeMap<String, String>,
}

/// Some tools write null instead of nothing.
fn annotations<'de, D: Deserializer<'de>>(value: D) -> Result<BTreeMap<String, String>, D::Error> {
    Ok(Option::deserialize(value)?.unwrap_or_default())
}

impl Descriptor {
    /// Its name in the archive, if it has one.
    fn reference(&self) -> Option<&str> {
        self.annotations.get(REFERENCE).map(String::as_str)
    }
}

/// Where an image belongs.
#[derive(Debug, Clone)]
struct Destination {
    repository: RepositoryName,
    /// `None` for a manifest that is only named by its digest.
    tag: Option<Tag>,
}

impl Destination {
    /// Parses `repository:tag` or `repository@digest`.
    fn parse(text: &str) -> Option<Self> {
        if let Some((repository, _)) = text.split_once('@') {
            return Some(Self { repository: repository.parse().ok()?, tag: None });
        }
        let (repository, tag) = text.rsplit_once(':')?;
        Some(Self { repository: repository.parse().ok()?, tag: Some(tag.parse().ok()?) })
    }
}

/// Whether the archive was begun with --since, so that it only lists some images.
async fn has_images_elsewhere(archive: &Archive) -> anyhow::Result<bool> {
    for export in archive.list(EXPORTS).await? {
        let index: Index = archive.get(export.location.as_ref()).await?;
        if index.annotations.get(PART).is_some_and(|part| part == ELSEWHERE) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Gets all pages of the images at a revision, or at the current one; with `only_tags`, without the manifests. Waits once
/// for nodes that may only be restarting.
async fn list_images(
    node: &Node,
    revision: Option<u64>,
    repository: &str,
    only_tags: bool,
    mut each: impl AsyncFnMut(Images) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let revision = revision.map_or_else(String::new, |revision| format!("&revision={revision}"));
    let repository = percent_encoding::utf8_percent_encode(repository, percent_encoding::NON_ALPHANUMERIC);
    let what = if only_tags { "&manifests=false" } else { "" };
    let mut next = Some(format!("/api/v1/images?repository={repository}{revision}{what}"));
    let mut missing_since = None;
    while let Some(path) = next {
        let (page, after) = api::patiently(async || {
            let found = node.page::<Images>(&path).await?;
            let is_complete = found.0.manifests.iter().all(|manifest| manifest.content.is_some());
            if is_complete || missing_since.get_or_insert_with(Instant::now).elapsed() > AWAY_MAX {
                return Ok(found);
            }
            Err(Failure::Temporary(anyhow!("no node that answers has some of the manifests")))
        })
        .await?;
        each(page).await?;
        next = after;
    }
    Ok(())
}
