//! Copies the retention documents of teams, unless this site has its own.

use std::collections::BTreeMap;

use flotilla_raft::DocumentName;
use flotilla_storage::{Digest, StorageError};

use super::{CopyRound, UncopiedDocuments};
use crate::documents::{parse_stored, retention_copy};
use crate::process::blocking::blocking;
use crate::second_site::error::FollowError;
use crate::second_site::offer::Offer;
use crate::second_site::protocol::{SourceDocuments, TEXTS_MAX};

/// How the copies here differ from the documents of the other site.
#[derive(Default)]
struct OutdatedCopies {
    wanted: Vec<DocumentName>,
    deleted: Vec<DocumentName>,
}

impl CopyRound<'_> {
    /// Makes the copies of retention documents equal to those in the list.
    pub(super) async fn copy_retention(
        &self,
        listed: &SourceDocuments,
        uncopied: &mut UncopiedDocuments,
    ) -> Result<(), FollowError> {
        let Some(theirs) = listed.retention.clone() else { return Ok(()) };
        let here = self.here.clone();
        let OutdatedCopies { wanted, deleted } = blocking(move || outdated_copies(&here, theirs)).await??;
        self.delete(deleted, listed).await?;
        for names in wanted.chunks(TEXTS_MAX) {
            let mut texts = self.link.documents(names).await?.texts;
            let mut copies = Vec::new();
            for name in names {
                let Some(text) = texts.remove(name) else { continue };
                let text = retention_copy::marked(&text, &self.here.scope);
                match blocking(move || parse_stored(&text).ok()?.pop()).await? {
                    Some(copy) if copy.name == *name && copy.level <= self.here.level => copies.push(copy),
                    _ => uncopied.unreadable.push(name.clone()),
                }
            }
            self.put(copies, listed).await?;
        }
        Ok(())
    }
}

/// Does blocking I/O.
fn outdated_copies(here: &Offer, mut theirs: BTreeMap<DocumentName, Digest>) -> Result<OutdatedCopies, StorageError> {
    let mut found = OutdatedCopies::default();
    for (name, digest) in here.retention_digests()?.unwrap_or_default() {
        let their_digest = theirs.remove(&name);
        let scope = retention_copy::scope_of(&here.stored_text(&name)?.unwrap_or_default());
        // Otherwise it is this site's own, or comes from a third site.
        let Some(scope) = scope.filter(|scope| scope.overlaps(&here.scope)) else { continue };
        if their_digest.is_none() {
            found.deleted.push(name);
        } else if their_digest != Some(digest) || scope != here.scope {
            found.wanted.push(name);
        }
    }
    found.wanted.extend(theirs.into_keys().filter(|name| here.offers_retention_of(name)));
    Ok(found)
}
