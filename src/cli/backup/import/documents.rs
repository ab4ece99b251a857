//! Applies the documents of an archive. Blocks are only ever widened, because those in force may be newer.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, HashSet};

use anyhow::{Context as _, bail, ensure};
use flotilla_raft::rules::glob;
use flotilla_raft::second_site::is_account_document;
use flotilla_raft::{DocumentKind, level};
use flotilla_storage::planted::Bug;
use flotilla_storage::{Algorithm, Digest};
use reqwest::{Method, RequestBuilder};

use super::options::Import;
use crate::api::blocks::BlockedTags;
use crate::api::documents::{DocumentChanges, DocumentVersions};
use crate::api::status::ClusterStatus;
use crate::cli::api::{self, Failure};
use crate::cli::backup::layout::{BLOCKED_TAGS, Descriptor, Destination};
use crate::cli::backup::store::Archive;
use crate::cli::backup::{ended, roles};
use crate::cli::block;
use crate::cli::documents::{reviving, tell_warnings};
use crate::cli::output::{complain, counted, say};
use crate::documents::block::{Block, DIGESTS_MAX};
use crate::documents::former_tag::FormerTag;
use crate::documents::parts::in_changes;
use crate::documents::{Document, join, parse_stored, split};

/// The order in which documents are applied if they are too many for one change.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum RestoreStep {
    /// A registry that is too old for teams refuses these before anything else has changed.
    TeamRobots,
    /// The default retention rules must not be in force without those of the teams, which may keep more.
    NamedRules,
    Others,
    /// These may end the login of the import itself.
    Logins,
    DefaultRules,
}

impl RestoreStep {
    fn of(document: &Document) -> Self {
        match document.name.kind() {
            DocumentKind::Robot if document.level >= level::TEAMS => Self::TeamRobots,
            DocumentKind::Access | DocumentKind::Retention if document.name.is_default() => Self::DefaultRules,
            DocumentKind::Access | DocumentKind::Retention => Self::NamedRules,
            DocumentKind::Robot | DocumentKind::User | DocumentKind::Issuer | DocumentKind::Revocations => Self::Logins,
            _ => Self::Others,
        }
    }
}

impl Import {
    /// A backup's own hooks are applied after its images, but a new cluster may have got the same ones from Git.
    pub(super) async fn warn_of_hooks(&self) {
        // Whoever cannot read the list will be told so when the documents are applied.
        let Ok((DocumentVersions { versions, .. }, _)) = self.node.get("/api/v1/documents").await else { return };
        if versions.iter().any(|version| version.document.kind() == DocumentKind::Hook) {
            complain(
                "this registry already has hooks, and they will announce every restored tag. To avoid that, stop the import, \
                 remove the hooks, and add them again once the import is done",
            );
        }
    }

    /// Applies the blocks of some images before these arrive, so that they can never be pulled.
    pub(super) async fn apply_blocks(
        &self,
        archive: &Archive,
        entry: &Descriptor,
        images: &[(Destination, Descriptor)],
    ) -> anyhow::Result<()> {
        let digests: HashSet<_> = images.iter().map(|(_, image)| image.digest).collect();
        for (_, text) in split(str::from_utf8(&archive.manifest(&entry.digest).await?)?) {
            let block = Block::parse(&text)?;
            if block.digests.iter().any(|digest| digests.contains(digest)) {
                if self.dry_run {
                    say(format_args!("{} would be blocked, as it was when it was exported.", block.image));
                    continue;
                }
                let applied = self.apply_block(&block, &text, entry).await;
                applied.with_context(|| {
                    format!(
                        "nothing was imported, because {} has to be blocked first, by an administrator",
                        block.image
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Applies the documents in the archive, or says that there are some.
    pub(super) async fn apply_documents(&self, archive: &Archive, entry: &Descriptor) -> anyhow::Result<()> {
        if !self.everything {
            say("The archive also contains users, access rules, policies and settings. Apply them with --everything.");
            return Ok(());
        }
        let text = archive.manifest(&entry.digest).await?;
        let documents = parse_stored(str::from_utf8(&text)?).context("cannot read the documents")?;
        if self.dry_run {
            documents.iter().for_each(|document| say(format_args!("{} would be applied.", document.name)));
            if !self.revive_secrets {
                say("Other accounts would be deleted if the archive says that their passwords or tokens have ended.");
            }
            return Ok(());
        }
        let (blocks, others): (Vec<_>, Vec<_>) = documents.into_iter().partition(|document| {
            document.name.kind() == DocumentKind::Block && !Bug::ImportReplacesBlocks.is_planted()
        });
        // First, because the others may take away this user's permission.
        for document in blocks {
            let applied = self.apply_block(&Block::parse(&document.text)?, &document.text, entry).await;
            applied.with_context(|| format!("cannot apply {}", document.name))?;
        }
        let records = ended::read(entry, &others)?;
        let mut outdated = Vec::new();
        if !self.revive_secrets {
            outdated =
                ended::outdated_accounts(&self.node, &records, &others).await.context("cannot read the accounts")?;
        }
        ended::restore(&self.node, records).await.context("cannot restore the revocations")?;
        roles::restore(&self.node, entry).await.context("cannot restore the roles of the follow documents")?;
        self.put_documents(others).await?;
        // Last, because this user may be among them.
        for (account, revision) in outdated {
            ended::delete_outdated(&self.node, &account, revision).await;
        }
        say("Applied users, access rules, policies and settings.");
        Ok(())
    }

    /// Applies documents other than blocks, in as few changes as possible.
    async fn put_documents(&self, mut documents: Vec<Document>) -> anyhow::Result<()> {
        let has_teams = documents.iter().any(|document| document.level >= level::TEAMS);
        documents.sort_by_key(RestoreStep::of);
        for (number, part) in in_changes(documents, usize::MAX).into_iter().enumerate() {
            let Err(error) = self.put_part(part).await else { continue };
            let what = if number == 0 { "the documents" } else { "the rest of the documents" };
            if has_teams && self.lacks_teams().await {
                return Err(error.context(format!(
                    "cannot apply {what}, because they have teams with owners or robots: upgrade all nodes to 0.16 or \
                     later, run `flotilla cluster upgrade`, and import again"
                )));
            }
            return Err(error.context(format!("cannot apply {what}")));
        }
        Ok(())
    }

    /// Applies documents in one change, and prints the warnings about accounts, teams and secret files.
    async fn put_part(&self, documents: Vec<Document>) -> anyhow::Result<()> {
        let text = join(documents.into_iter().map(|document| document.text));
        let fill =
            |request: RequestBuilder| reviving(request.body(text), self.revive_secrets).timeout(api::LONG_TIMEOUT);
        let response = self.node.send(Method::PUT, "/api/v1/documents?restore=true", fill).await?;
        let DocumentChanges { changes, .. } = response.json().await?;
        for change in &changes {
            let name = &change.document;
            if is_account_document(name) || matches!(name.kind(), DocumentKind::Follow | DocumentKind::Hook) {
                tell_warnings(change);
            }
        }
        Ok(())
    }

    /// Whether the registry is known to be too old for teams.
    async fn lacks_teams(&self) -> bool {
        let status = self.node.get::<ClusterStatus>("/api/v1/cluster").await;
        status.is_ok_and(|(status, _)| status.level < level::TEAMS)
    }

    /// Creates a block, or adds its digests to the one with its name. If one block cannot stop what both do, it gets
    /// another name.
    async fn apply_block(&self, block: &Block, text: &str, entry: &Descriptor) -> anyhow::Result<()> {
        let mut block = block.clone();
        if !self.merge_block(&block, text).await? {
            block.name = format!("restored-{:.16}", Digest::of(Algorithm::Sha256, text.as_bytes()).hex());
            let is_merged = self.merge_block(&block, &block.text()).await?;
            ensure!(
                is_merged,
                "block/{} blocks something else: apply it under another name, and delete it",
                block.name
            );
        }
        // The images are blocked already, so this must not keep them from being imported.
        if let Err(error) = self.add_former_tags(&block.name, entry, &Block::parse(text)?.name).await {
            complain(format_args!(
                "warning: pods may use tags that have named the blocked {} without a digest: {error:#}",
                block.image
            ));
        }
        Ok(())
    }

    /// Adds the tags that an entry of the archive has for a block, unless the history here has them as well.
    async fn add_former_tags(&self, name: &str, entry: &Descriptor, exported_name: &str) -> anyhow::Result<()> {
        let Some(text) = entry.annotations.get(BLOCKED_TAGS) else { return Ok(()) };
        let mut exported: BTreeMap<String, BTreeSet<FormerTag>> = serde_json::from_str(text)?;
        let wanted = glob(&self.repository)?;
        let moved = |tag: FormerTag| FormerTag { repository: self.into.clone().unwrap_or(tag.repository), ..tag };
        let tags = exported.remove(exported_name).into_iter().flatten().map(moved);
        let tags: BTreeSet<FormerTag> = tags.filter(|tag| wanted.is_match(tag.repository.as_str())).collect();
        if tags.is_empty() {
            return Ok(());
        }
        let known = self.node.get("/api/v1/blocks/tags").await;
        let (BlockedTags { mut blocks }, _) =
            known.context("if the registry runs a release before 0.14, upgrade it and import again")?;
        let tags = &tags - &blocks.remove(name).unwrap_or_default();
        let left = RefCell::new(Vec::new());
        let widened = |current: Option<Block>| {
            if tags.is_empty() {
                return None;
            }
            let mut block = current?;
            left.replace(block.add_former_tags(tags.iter().cloned()));
            Some(block.text())
        };
        block::update(&self.node, name, "?restore=true", &widened).await.map_err(Failure::into_error)?;
        let left = left.into_inner();
        let Some(first) = left.first() else { return Ok(()) };
        bail!(
            "the block has no room for {}, from {first} on; block them as NAME:TAG@DIGEST",
            counted(left.len(), "tag")
        )
    }

    /// Returns whether the block with its name now stops what `block` does. `text` is used if there is none.
    async fn merge_block(&self, block: &Block, text: &str) -> anyhow::Result<bool> {
        let name = &block.name;
        let fits = Cell::new(true);
        let merged = |current: Option<Block>| {
            fits.set(current.as_ref().is_none_or(|current| can_merge(current, block)));
            match current {
                Some(mut current) => (fits.get() && current.widen(block)).then(|| current.text()),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_can_lock_the_import_out_is_applied_last() {
        let text = "{kind: access}\n---\n{kind: access, name: pay}\n---\n{kind: robot, name: backup, tokens: []}\n---\n\
                    {kind: robot, name: ci, team: pay, tokens: []}\n---\n{kind: settings}\n";
        let mut documents = parse_stored(text).unwrap();
        documents.sort_by_key(RestoreStep::of);
        let names = Vec::from_iter(documents.iter().map(|document| document.name.as_str()));
        assert_eq!(names, ["robot/ci", "access/pay", "settings/default", "robot/backup", "access/default"]);
    }
}
