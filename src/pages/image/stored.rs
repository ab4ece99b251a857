//! Reads the manifest and the configuration of an image through the client's view.

use bytes::Bytes;
use flotilla_storage::Digest;
use serde_json::Value;

use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::memory::Share;
use crate::node::Node;
use crate::registry::image::{Descriptor, Manifest, TITLE};
use crate::registry::oci::content;
use crate::registry::view::{Handout, Item, Purpose, Repository};
use crate::trust::inspection::platform_name;
use crate::values::json;

/// The largest manifest or configuration that is shown, in bytes.
const DOCUMENT_MAX: u64 = 1 << 20;

/// A manifest with its configuration.
pub(super) struct Image {
    pub(super) digest: Digest,
    /// The manifest as it is written; null if it is too large, or blocked for this client.
    pub(super) document: Value,
    pub(super) manifest: Manifest,
    /// Null if it is missing, too large or no JSON, or if there is a `config_failure`.
    pub(super) config: Value,
    /// Why the configuration cannot be read now, although the repository holds it.
    pub(super) config_failure: Option<String>,
    /// The memory of `document` and `config`.
    memory: Share,
}

impl Image {
    /// Reads an image by a tag or a digest; `None` if the repository does not have it.
    pub(super) async fn read(node: &Node, repository: &Repository, reference: &str) -> Result<Option<Self>, HttpError> {
        let read = repository.clone();
        let wanted = reference.to_owned();
        let found = blocking_http(move || {
            let Ok(pointer) = wanted.parse() else { return Ok(None) };
            read.resolve(&pointer)
        });
        let Some(digest) = found.await? else { return Ok(None) };
        let Some(bytes) = shown_bytes(node, repository, Item::Manifest(digest)).await? else { return Ok(None) };
        let mut memory = node.oci.lists.share();
        let document = parse(&bytes, &mut memory)?;
        let manifest = Manifest::read(&bytes).with_blobs_as_layers();
        let mut image = Self { digest, document, manifest, config: Value::Null, config_failure: None, memory };
        if let Some(config) = &image.manifest.config {
            // The rest of the page is still useful while the nodes with this blob are down.
            match shown_bytes(node, repository, Item::Blob(config.digest)).await {
                Ok(found) => image.config = parse(&found.unwrap_or_default(), &mut image.memory)?,
                Err(error) => image.config_failure = Some(error.message()),
            }
        }
        Ok(Some(image))
    }

    /// Reads the image below an index for a single platform. docker builds such an index to add an attestation.
    pub(super) async fn read_only_platform(
        &self,
        node: &Node,
        repository: &Repository,
    ) -> Result<Option<Self>, HttpError> {
        let platforms = Vec::from_iter(self.platforms().take(2).map(|(child, _)| child.digest));
        match platforms[..] {
            [only] => Self::read(node, repository, &only.to_string()).await,
            _ => Ok(None),
        }
    }

    /// Whether it names a configuration that cannot be shown.
    pub(super) fn lacks_config(&self) -> bool {
        self.config.is_null() && self.manifest.config.is_some()
    }

    /// The manifests for platforms, if this is an index.
    pub(super) fn platforms(&self) -> impl Iterator<Item = (&Descriptor, String)> {
        self.manifest.manifests.iter().filter_map(|child| Some((child, platform_name(child.platform.as_ref())?)))
    }

    /// For each layer, the command that created it, or the name of its file.
    pub(super) fn layers(&self) -> impl Iterator<Item = (&Descriptor, &str)> {
        let mut steps =
            self.config["history"].as_array().into_iter().flatten().filter(|step| step["empty_layer"] != true);
        self.manifest.layers.iter().map(move |layer| {
            let title = layer.annotation(TITLE);
            (layer, steps.next().map_or(title, |step| step["created_by"].as_str().unwrap_or_default()))
        })
    }
}

/// Reads a manifest or a blob; `None` if the repository does not hold it. Empty if it is blocked for this client, or too large.
async fn shown_bytes(node: &Node, repository: &Repository, item: Item) -> Result<Option<Bytes>, HttpError> {
    let repository = repository.clone();
    let grant = match blocking_http(move || repository.content(item, Purpose::Describe)).await? {
        Some(Handout::Granted(grant)) if grant.size() <= DOCUMENT_MAX => grant,
        Some(_) => return Ok(Some(Bytes::new())),
        None => return Ok(None),
    };
    content::read(&node.oci, &grant).await.map(Some)
}

/// Parses a document, and adds what it takes to `memory`. Null if it is no JSON, or has too many values.
fn parse(bytes: &[u8], memory: &mut Share) -> Result<Value, HttpError> {
    if !memory.grow(json::tree_memory(bytes).unwrap_or(bytes.len())) {
        return Err(HttpError::busy("other requests use too much memory; try again later"));
    }
    Ok(json::tree(bytes).unwrap_or_default())
}

/// The error for an image that does not exist.
pub(super) fn unknown(reference: &str) -> HttpError {
    HttpError::not_found(Code::ManifestUnknown, format!("this repository has no image {reference}"))
}
