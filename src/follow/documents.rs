//! Copies blocks and accounts. A document is only deleted if the source had exactly that one, so those of this site stay.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use flotilla_raft::command::FollowAction;
use flotilla_raft::follow::SourcePosition;
use flotilla_raft::secrets::{AccountOrigin, SecretTerms};
use flotilla_raft::{DocumentCondition, DocumentName};
use flotilla_storage::StorageError;
use uuid::Uuid;

use super::error::FollowError;
use super::follower::Follower;
use super::protocol::{SourceDocuments, TEXTS_MAX};
use crate::blocking::blocking;
use crate::documents::block::Block;
use crate::documents::revocations::Revocations;
use crate::documents::{self, Document, account_changes, parse_stored};

/// How many documents one log entry has. Four of the largest fill it.
const ONE_ENTRY: usize = 4;

impl Follower {
    /// Makes the documents here like those of the source, whose history includes `known`.
    pub(super) async fn copy_documents(&self, known: SourcePosition) -> Result<(), FollowError> {
        let here = &self.here;
        let SourceDocuments { digests: mut theirs, .. } = self.link.ask("documents", Some(known), &[]).await?;
        theirs.retain(|name, _| here.kinds().contains(&name.kind()));
        let (offer, name, revision) = (here.clone(), self.record.name.clone(), self.site.consensus.applied_index());
        let read = blocking(move || {
            Ok::<_, StorageError>((offer.documents()?, BTreeMap::from_iter(offer.registry.follow_copied(&name)?)))
        });
        let (own, copied) = read.await??;
        let is_copy = |name: &DocumentName| own.contains_key(name) && own.get(name) == copied.get(name);
        let mut wanted = Vec::from_iter(
            theirs.keys().filter(|name| own.get(name) != theirs.get(name)).map(|name| (name.clone(), is_copy(name))),
        );
        wanted.sort_by_key(|(name, _)| here.kinds().iter().position(|kind| *kind == name.kind()));
        let deleted = Vec::from_iter(
            own.keys()
                .filter(|name| is_copy(name) && !theirs.contains_key(name) && name.kind() != "revocations")
                .cloned(),
        );
        // Accounts go first, to make room. A block may have been replaced by another one, which must be here before.
        let (blocks, accounts) = deleted.into_iter().partition(|name| name.kind() == "block");
        self.change_documents(Vec::new(), accounts, revision).await?;
        for some in wanted.chunks(TEXTS_MAX) {
            for put in self.fetch_documents(some.to_vec(), known).await?.chunks(ONE_ENTRY) {
                self.change_documents(put.to_vec(), Vec::new(), revision).await?;
            }
        }
        self.change_documents(Vec::new(), blocks, revision).await?;
        if copied != theirs {
            self.act(FollowAction::Copied(theirs.into_iter().collect())).await?;
        }
        Ok(())
    }

    /// The new versions of some documents. Each name comes with whether the version here is a copy.
    async fn fetch_documents(
        &self,
        names: Vec<(DocumentName, bool)>,
        known: SourcePosition,
    ) -> Result<Vec<Document>, FollowError> {
        let query = Vec::from_iter(names.iter().map(|(name, _)| ("name", name.to_string())));
        let SourceDocuments { texts, .. } = self.link.ask("documents", Some(known), &query).await?;
        let (here, now_ms, level) = (self.here.clone(), self.site.consensus.now_ms(), self.site.consensus.level());
        let read = move |(name, is_copy): (DocumentName, bool)| {
            let (Some(text), own) = (texts.get(&name), here.text(&name)?) else { return Ok(None) };
            let cannot = || format!("cannot copy {name}; if the source runs a newer release, upgrade this site");
            if name.kind() == "revocations" && here.registry.has_adopted_accounts()? {
                // Apply adds the source's entries to the rows here.
                let is_new = Revocations::parse(text).with_context(cannot)?.adds_to(&here.registry)?;
                return if is_new { Ok(parse_stored(text).with_context(cannot)?.pop()) } else { Ok(None) };
            }
            let text = merged(&name, text, own.as_deref().filter(|_| !is_copy), now_ms).with_context(cannot)?;
            let document = parse_stored(&text).with_context(cannot)?.pop().with_context(cannot)?;
            ensure!(document.name == name && document.level <= level, cannot());
            Ok((own.as_deref().map(str::trim) != Some(document.text.trim())).then_some(document))
        };
        Ok(blocking(move || names.into_iter().map(read).filter_map(Result::transpose).collect::<anyhow::Result<_>>())
            .await??)
    }

    async fn change_documents(
        &self,
        put: Vec<Document>,
        deleted: Vec<DocumentName>,
        read_at: u64,
    ) -> Result<(), FollowError> {
        if put.is_empty() && deleted.is_empty() {
            return Ok(());
        }
        let batch = documents::batch(put, deleted, Some(DocumentCondition::UnchangedSince(read_at)), None);
        let terms = SecretTerms { origin: AccountOrigin::Copied, revives: false };
        let command = account_changes::command(&self.site.consensus, batch, terms).await?;
        self.site.applied(self.site.consensus.propose(Uuid::new_v4(), command).await?).await.map(drop)
    }
}

/// The text of the source, with whatever this site's `own` version forbids besides.
fn merged(name: &DocumentName, theirs: &str, own: Option<&str>, now_ms: u64) -> anyhow::Result<String> {
    Ok(match (name.kind(), own) {
        ("block", Some(own)) => {
            let mut block = Block::parse(own)?;
            if block.widen(&Block::parse(theirs)?) { block.text() } else { own.to_owned() }
        }
        ("revocations", Some(own)) => {
            Revocations::parse(theirs)?.text_keeping(&Revocations::parse(own)?, now_ms)?.unwrap_or(theirs.to_owned())
        }
        _ => theirs.to_owned(),
    })
}
