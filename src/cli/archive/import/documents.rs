//! Applies the documents of an archive. Blocks are only ever widened, because those in force may be newer.

use std::cell::Cell;
use std::collections::{BTreeSet, HashSet};

use anyhow::{Context as _, ensure};
use flotilla_storage::{Algorithm, Digest};
use reqwest::Method;

use super::options::Import;
use crate::cli::api::Failure;
use crate::cli::archive::layout::{Descriptor, Destination};
use crate::cli::archive::store::Archive;
use crate::cli::block;
use crate::cli::output::say;
use crate::documents::block::{Block, DIGESTS_MAX};
use crate::documents::{join, parse_stored, split};

impl Import {
    /// Applies the blocks of some images before these arrive, so that they can never be pulled.
    ///
    /// # Errors
    /// A block cannot be read or applied.
    pub(super) async fn apply_blocks(
        &self,
        archive: &Archive,
        digest: &Digest,
        images: &[(Destination, Descriptor)],
    ) -> anyhow::Result<()> {
        let digests: HashSet<_> = images.iter().map(|(_, image)| image.digest).collect();
        for (_, text) in split(str::from_utf8(&archive.manifest(digest).await?)?) {
            let block = Block::parse(&text)?;
            if block.digests.iter().any(|digest| digests.contains(digest)) {
                let applied = self.apply_block(&block, &text).await;
                applied.with_context(|| {
                    format!("nothing was imported, because {} has to be blocked first", block.image)
                })?;
            }
        }
        Ok(())
    }

    /// Applies the documents in the archive, or says that there are some.
    ///
    /// # Errors
    /// They cannot be read or applied.
    pub(super) async fn apply_documents(&self, archive: &Archive, digest: &Digest) -> anyhow::Result<()> {
        if !self.everything {
            say("The archive also contains users, access rules, policies and settings. Apply them with --everything.");
            return Ok(());
        }
        let text = archive.manifest(digest).await?;
        let documents = parse_stored(str::from_utf8(&text)?).context("cannot read the documents")?;
        let (blocks, others): (Vec<_>, Vec<_>) =
            documents.into_iter().partition(|document| document.name.kind() == "block");
        // First, because the others may take away this user's permission.
        for document in blocks {
            let applied = self.apply_block(&Block::parse(&document.text)?, &document.text).await;
            applied.with_context(|| format!("cannot apply {}", document.name))?;
        }
        if !others.is_empty() {
            let text = join(others.into_iter().map(|document| document.text));
            let put = self.node.send(Method::PUT, "/api/v1/documents?restore=true", |request| request.body(text));
            put.await.context("cannot apply the documents")?;
        }
        say("Applied users, access rules, policies and settings.");
        Ok(())
    }

    /// Creates a block, or adds its digests to the one with its name. If one block cannot stop what both do, it gets
    /// another name.
    async fn apply_block(&self, block: &Block, text: &str) -> anyhow::Result<()> {
        if self.merge_block(block, &block.name, text).await? {
            return Ok(());
        }
        let name = format!("restored-{:.16}", Digest::of(Algorithm::Sha256, text.as_bytes()).hex());
        let text = block.renamed(&name);
        let is_merged = self.merge_block(block, &name, &text).await?;
        ensure!(is_merged, "block/{name} blocks something else: apply it under another name, and delete it");
        Ok(())
    }

    /// Returns whether the block with this name now stops what `block` does. `text` is used if there is none.
    async fn merge_block(&self, block: &Block, name: &str, text: &str) -> anyhow::Result<bool> {
        let fits = Cell::new(true);
        let merged = |current: Option<Block>| {
            fits.set(current.as_ref().is_none_or(|current| can_merge(current, block)));
            match current {
                Some(current) => current.widened(&block.digests).filter(|_| fits.get()),
                None => Some(text.to_owned()),
            }
        };
        if block::update(&self.node, name, "?restore=true", &merged).await.map_err(Failure::into_error)?.is_some() {
            say(format_args!("Blocked {}, as it was when it was exported (block/{name}).", block.image));
        }
        Ok(fits.get())
    }
}

/// Whether one block can stop everything that these two do. A block without digests stops its tag whatever that points
/// at, and would no longer do so with a digest.
fn can_merge(one: &Block, other: &Block) -> bool {
    let digests: BTreeSet<_> = one.digests.iter().chain(&other.digests).collect();
    one.image == other.image
        && one.stops_any_digest() == other.stops_any_digest()
        && one.digests.is_empty() == other.digests.is_empty()
        && digests.len() <= DIGESTS_MAX
}
