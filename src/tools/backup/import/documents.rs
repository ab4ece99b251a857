//! Applies the documents of an archive. Blocks are only ever widened, because those in force may be newer.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use anyhow::Context as _;
use flotilla_raft::rules::glob;
use flotilla_raft::{DocumentKind, DocumentName};
use reqwest::{Method, RequestBuilder, StatusCode};

use super::options::Import;
use super::source::ImportSource;
use crate::api::blocks::BlockedTags;
use crate::api::documents::{DocumentChanges, DocumentResult};
use crate::client::api::{self, Failure, GaveUp};
use crate::client::blocks;
use crate::client::documents::{reviving, texts};
use crate::documents::block::{Block, no_room_warning};
use crate::documents::former_tag::FormerTag;
use crate::documents::parts::in_changes;
use crate::documents::{Document, join, parse_stored};
use crate::tools::backup::console::Console;
use crate::tools::backup::layout::{
    BLOCK_TIMES, BLOCKED_TAGS, BLOCKS, DOCUMENTS, Descriptor, INDEX, Index, WantedImage, time_ms,
};
use crate::tools::backup::store::Archive;
use crate::tools::backup::{revoked, roles};

/// The order in which documents are applied if they are too many for one change.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ApplyOrder {
    /// A registry that is too old for teams refuses these before anything else has changed.
    TeamRobots,
    /// The default retention rules must not be in force without those of the teams, which may keep more.
    NamedRules,
    Others,
    /// These may end the login of the import itself.
    Logins,
    DefaultRules,
}

impl ApplyOrder {
    fn of(document: &Document) -> Self {
        match document.name.kind() {
            DocumentKind::Robot if document.is_team_robot() => Self::TeamRobots,
            DocumentKind::Access | DocumentKind::Retention if document.name.is_default() => Self::DefaultRules,
            DocumentKind::Access | DocumentKind::Retention => Self::NamedRules,
            DocumentKind::Robot | DocumentKind::User | DocumentKind::Issuer | DocumentKind::Revocations => Self::Logins,
            _ => Self::Others,
        }
    }
}

/// The documents of an export that an import may apply.
#[derive(Default)]
pub(super) struct ArchivedDocuments {
    /// The entry with all documents.
    all: Option<Descriptor>,
    /// The annotations of the entry that the blocks come from.
    block_notes: BTreeMap<String, String>,
    /// The tags that have named the images of each block.
    former_tags: BTreeMap<String, BTreeSet<FormerTag>>,
    pub(super) blocks: Vec<Document>,
    /// Empty without `--everything`.
    pub(super) others: Vec<Document>,
    /// Why the others cannot be read.
    damage: Option<anyhow::Error>,
}

impl ArchivedDocuments {
    /// Reads the blocks and, with `everything`, the other documents. Two files have the blocks, so one may be damaged.
    pub(super) async fn read(
        archive: &Archive,
        index: &Index,
        everything: bool,
        console: &dyn Console,
    ) -> anyhow::Result<Self> {
        let entry = |media_type| index.manifests.iter().find(|entry| entry.media_type == media_type);
        let mut found = Self { all: entry(DOCUMENTS).cloned(), ..Self::default() };
        let candidates = match entry(BLOCKS) {
            blocks if everything => [entry(DOCUMENTS), blocks],
            Some(blocks) => [Some(blocks), entry(DOCUMENTS)],
            None => return Ok(found),
        };
        for candidate in candidates.into_iter().flatten() {
            let read =
                async { anyhow::Ok(parse_stored(str::from_utf8(&archive.manifest(&candidate.digest).await?)?)?) };
            let documents = match read.await {
                Ok(documents) => documents,
                Err(error) => {
                    // An archive that is away is not damaged.
                    archive.has(INDEX).await?;
                    found.damage.get_or_insert(error);
                    continue;
                }
            };
            found.block_notes = candidate.annotations.clone();
            match candidate.annotations.get(BLOCKED_TAGS).map(|text| serde_json::from_str(text)).transpose() {
                Ok(tags) => found.former_tags = tags.unwrap_or_default(),
                // The images are still blocked, so this must not keep them from being imported.
                Err(error) => console.warn(&format!(
                    "warning: pods may use tags that have named blocked images without a digest: {error}"
                )),
            }
            for document in documents {
                if document.name.kind() == DocumentKind::Block {
                    found.blocks.push(document);
                } else if everything {
                    found.others.push(document);
                }
            }
            return Ok(found);
        }
        match found.damage {
            Some(error) if entry(BLOCKS).is_some() => {
                Err(error.context("nothing was imported, because the blocks cannot be read: try another --revision"))
            }
            _ => Ok(found),
        }
    }

    /// Whether the export was made with `--everything`.
    pub(super) fn has_all(&self) -> bool {
        self.all.is_some()
    }

    /// The blocks that stop any of some images.
    pub(super) fn blocks_of(&self, images: &[WantedImage]) -> Vec<(&Document, &Block)> {
        let digests: HashSet<_> = images.iter().filter_map(|(_, image)| Some(image.as_ref()?.digest)).collect();
        blocks_in(&self.blocks).filter(|(_, block)| block.digests.iter().any(|it| digests.contains(it))).collect()
    }

    /// When a block was made, in milliseconds since the Unix epoch.
    pub(super) fn block_ms(&self, name: &str) -> Option<u64> {
        let times: BTreeMap<&str, &str> = serde_json::from_str(self.block_notes.get(BLOCK_TIMES)?).ok()?;
        time_ms(times.get(name)?)
    }

    pub(super) fn remove(&mut self, names: &BTreeSet<DocumentName>) {
        self.blocks.retain(|document| !names.contains(&document.name));
        self.others.retain(|document| !names.contains(&document.name));
    }
}

impl Import {
    /// Applies the blocks of some images before these arrive, so that they can never be pulled.
    pub(super) async fn apply_blocks_of(
        &self,
        source: &ImportSource,
        documents: &ArchivedDocuments,
        images: &[WantedImage],
    ) -> anyhow::Result<()> {
        for (document, block) in documents.blocks_of(images) {
            let image = &block.image;
            if self.dry_run {
                self.console.say(&format!("{image} would be blocked, as it was when it was exported."));
                continue;
            }
            let applied = self.apply_block(source, documents, document, block).await;
            applied.with_context(|| {
                format!("nothing was imported, because {image} has to be blocked first, by an administrator")
            })?;
        }
        Ok(())
    }

    /// Applies the revocations, blocks, roles and other documents of the archive. Returns `false` if a restore has to
    /// go on without some of the other documents.
    pub(super) async fn apply_documents(
        &self,
        source: &ImportSource,
        documents: ArchivedDocuments,
    ) -> anyhow::Result<bool> {
        if self.dry_run {
            for document in documents.blocks.iter().chain(&documents.others) {
                self.console.say(&format!("{} would be applied.", document.name));
            }
            if documents.has_all() && !self.revive_secrets {
                self.console.say(
                    "Other accounts would be deleted if the archive says that their passwords or tokens have been revoked.",
                );
            }
            return documents.damage.map_or(Ok(true), Err);
        }
        let mut outdated = Vec::new();
        if let Some(entry) = &documents.all {
            let records = revoked::read(entry, &documents.others)?;
            if !self.revive_secrets && documents.damage.is_none() {
                let found = revoked::outdated_accounts(&self.node, &records, &documents.others).await;
                outdated = found.context("cannot read the accounts")?;
            }
            revoked::restore(&self.node, records).await.context("cannot restore the revocations")?;
        }
        for (document, block) in blocks_in(&documents.blocks) {
            let applied = self.apply_block(source, &documents, document, block).await;
            applied.with_context(|| format!("cannot apply {}", document.name))?;
        }
        let Some(entry) = &documents.all else { return Ok(true) };
        roles::restore(&self.node, entry, self.console)
            .await
            .context("cannot restore the roles of the follow documents")?;
        let applied = match documents.damage {
            Some(error) => Err(error.context("cannot read the documents")),
            None => self.put_documents(source, documents.others).await,
        };
        match applied {
            Err(error) if source.is_restore && !error.is::<GaveUp>() => {
                source.missing.note("the configuration", &error);
                return Ok(false);
            }
            applied => applied?,
        }
        // Last, because this user may be among them.
        for (account, revision) in outdated {
            revoked::delete_outdated(&self.node, &account, revision, self.console).await;
        }
        self.console.say("Applied users, access rules, policies and settings.");
        Ok(true)
    }

    /// Applies documents other than blocks, in as few changes as possible.
    async fn put_documents(&self, source: &ImportSource, mut documents: Vec<Document>) -> anyhow::Result<()> {
        documents.sort_by_key(ApplyOrder::of);
        for (number, part) in in_changes(documents, usize::MAX).into_iter().enumerate() {
            let Err(error) = self.put_part(source, part).await else { continue };
            let what = if number == 0 { "the documents" } else { "the rest of the documents" };
            return Err(error.context(format!("cannot apply {what}")));
        }
        Ok(())
    }

    /// Applies documents in one change, and reports the warnings about accounts, teams, keys and secret files.
    async fn put_part(&self, source: &ImportSource, documents: Vec<Document>) -> anyhow::Result<()> {
        let text = join(documents.into_iter().map(|document| document.text));
        let fill = |request: RequestBuilder| reviving(request.body(text.clone()), self.revive_secrets);
        let path = source.terms(None).added_to("/api/v1/documents");
        let response = api::with_retries(async || {
            let response = self.node.open(Method::PUT, &path, fill).await.map_err(Failure::Temporary)?;
            let is_overtaken = response.status() == StatusCode::PRECONDITION_FAILED;
            api::succeeded(response).await.map_err(|failure| match failure {
                // Otherwise, 503 may mean that the cluster is too old for the documents.
                failure if !source.is_restore => Failure::Final(failure.into_error()),
                failure if is_overtaken => Failure::Temporary(failure.into_error()),
                failure => failure,
            })
        })
        .await?;
        let DocumentChanges { changes, .. } = response.json().await?;
        for change in &changes {
            let name = &change.document;
            if change.result == DocumentResult::Skipped
                || name.is_mirrored()
                || matches!(name.kind(), DocumentKind::Follow | DocumentKind::Hook | DocumentKind::Scanner)
            {
                self.console.warn_of_document(change);
            }
        }
        Ok(())
    }

    /// Sends a block, and then the tags that the archive has for it. The node only ever widens the block in force.
    async fn apply_block(
        &self,
        source: &ImportSource,
        documents: &ArchivedDocuments,
        document: &Document,
        block: &Block,
    ) -> anyhow::Result<()> {
        let path = |seen| source.terms(documents.block_ms(&block.name)).added_to(&blocks::path(seen));
        let change = match blocks::add(&self.node, &path(0), &document.text).await {
            Ok(mut done) => done.changes.pop().context("the node has not said what became of the block")?,
            // Whoever may not apply it can go on once an administrator has.
            Err(_) if self.is_in_force(document, block).await => return Ok(()),
            Err(error) => return Err(error),
        };
        if change.result.is_made() {
            self.console
                .say(&format!("Blocked {}, as it was when it was exported ({}).", block.image, change.document));
        }
        self.console.warn_of_document(&change);

        let tags = documents.former_tags.get(&block.name).cloned().unwrap_or_default();
        let mut stored = block.clone();
        stored.name = change.document.name().to_owned();
        // The images are blocked already, so this must not keep them from being imported.
        if let Err(error) = self.add_former_tags(stored, tags, &path(change.revision)).await {
            self.console.warn(&format!(
                "warning: pods may use tags that have named the blocked {} without a digest: {error:#}",
                block.image
            ));
        }
        Ok(())
    }

    async fn is_in_force(&self, document: &Document, block: &Block) -> bool {
        let found = texts(&self.node, Some(document.name.as_str()), None).await.unwrap_or_default();
        found.iter().any(|text| Block::parse(text).is_ok_and(|stored| stored.includes(block)))
    }

    /// Adds some tags of the archive to a block, unless the history here has them as well.
    async fn add_former_tags(&self, mut block: Block, tags: BTreeSet<FormerTag>, path: &str) -> anyhow::Result<()> {
        let wanted = glob(&self.repository)?;
        let moved = |tag: FormerTag| FormerTag { repository: self.into.clone().unwrap_or(tag.repository), ..tag };
        let tags: BTreeSet<_> =
            tags.into_iter().map(moved).filter(|tag| wanted.is_match(tag.repository.as_str())).collect();
        if tags.is_empty() {
            return Ok(());
        }
        let (mut known, _): (BlockedTags, _) = self.node.get("/api/v1/blocks/tags").await?;
        let unknown = &tags - &known.blocks.remove(&block.name).unwrap_or_default();
        if unknown.is_empty() {
            return Ok(());
        }
        let mut left_out = no_room_warning(&block.add_former_tags(unknown));
        for mut change in blocks::add(&self.node, path, &block.text()).await?.changes {
            change.warnings.extend(left_out.take());
            self.console.warn_of_document(&change);
        }
        Ok(())
    }
}

/// The blocks among some documents, each with its content.
fn blocks_in(documents: &[Document]) -> impl Iterator<Item = (&Document, &Block)> {
    documents.iter().filter_map(|document| Some((document, document.content.block()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_can_lock_the_import_out_is_applied_last() {
        let text = "{kind: access}\n---\n{kind: access, name: pay}\n---\n{kind: robot, name: backup, tokens: []}\n---\n\
                    {kind: robot, name: ci, team: pay, tokens: []}\n---\n{kind: settings}\n";
        let mut documents = parse_stored(text).unwrap();
        documents.sort_by_key(ApplyOrder::of);
        let names = Vec::from_iter(documents.iter().map(|document| document.name.as_str()));
        assert_eq!(names, ["robot/ci", "access/pay", "settings/default", "robot/backup", "access/default"]);
    }
}
