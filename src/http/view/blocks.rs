//! What a client may know of a block. The same image may be in several repositories, and the block names one of them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::{DocumentName, RepositoryName};
use flotilla_storage::{Digest, StorageError};

use super::View;
use super::repository::Repository;
use crate::documents::access::Permission;
use crate::documents::block::{Block, has_registry};
use crate::documents::image_reference::ImageReference;
use crate::documents::upstreams::Named;

/// The blocks of some manifests. A client that may not audit gets documents that block only these manifests, for the same
/// reasons.
pub(crate) struct VisibleBlocks<'a> {
    view: &'a View,
    found: BTreeMap<DocumentName, VisibleBlock>,
}

enum VisibleBlock {
    Whole(String),
    Narrowed { image: String, reason: String, digests: BTreeSet<Digest> },
}

impl<'a> VisibleBlocks<'a> {
    /// Starts without manifests.
    pub(crate) fn new(view: &'a View) -> Self {
        Self { view, found: BTreeMap::new() }
    }

    /// Adds the blocks of a manifest. Returns the size in bytes of the documents that had to be read.
    ///
    /// # Errors
    /// Damaged data.
    pub(crate) fn add(&mut self, repository: &Repository, digest: Digest) -> Result<u64, StorageError> {
        let mut read_bytes = 0;
        for name in self.view.registry.blocks_of(&digest)? {
            let block = match self.found.entry(name) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let version = self.view.registry.document_at(new.key(), u64::MAX)?;
                    let Some(text) = version.and_then(|(_, version)| version.text) else { continue };
                    read_bytes += text.len() as u64;
                    new.insert(self.view.block(text, format!("{repository}@{digest}"))?)
                }
            };
            if let VisibleBlock::Narrowed { digests, .. } = block {
                digests.insert(digest);
            }
        }
        Ok(read_bytes)
    }

    /// The documents.
    pub(crate) fn into_texts(self) -> Vec<String> {
        let text = |block| match block {
            VisibleBlock::Whole(text) => text,
            VisibleBlock::Narrowed { image, reason, digests } => Block::write(&image, &reason, &digests),
        };
        self.found.into_values().map(text).collect()
    }
}

impl View {
    /// What the client may know of the document that blocks an image, which it may pull.
    fn block(&self, text: String, image: String) -> Result<VisibleBlock, StorageError> {
        if self.client.may(Permission::Audit, None) {
            return Ok(VisibleBlock::Whole(text));
        }
        let (image, reason) = match Block::parse(&text) {
            Ok(block) if self.sees_image(&block.image)? => (block.image, block.reason),
            Ok(block) => (image, block.reason),
            Err(_) => (image, "unknown".to_owned()),
        };
        Ok(VisibleBlock::Narrowed { image, reason, digests: BTreeSet::new() })
    }

    /// Whether the client may pull from the repository in the name of an image.
    fn sees_image(&self, image: &str) -> Result<bool, StorageError> {
        if !has_registry(image) {
            let name = image.split([':', '@']).next().and_then(|name| name.parse::<RepositoryName>().ok());
            return Ok(name.is_some_and(|name| self.sees(&name)));
        }
        let Ok(image) = ImageReference::parse(image) else { return Ok(false) };
        Ok(match self.documents.upstreams().named(&self.registry, &image.registry, &image.repository)? {
            Named::Here(local) => self.sees(&local),
            Named::Elsewhere | Named::Unknown { .. } => false,
        })
    }
}
