//! Copies the retention documents of teams, unless this site has its own. After a switch, such a document follows the other
//! site's changes if that site has had the same version.

use std::collections::BTreeMap;

use flotilla_raft::DocumentName;
use flotilla_storage::{Digest, StorageError};

use super::{CopyRound, UncopiedDocuments};
use crate::documents::retention::RetentionRules;
use crate::documents::{parse_stored, retention_copy};
use crate::process::blocking::blocking;
use crate::second_site::error::FollowError;
use crate::second_site::offer::Offer;
use crate::second_site::protocol::{FormerItems, SourceDocuments, TEXTS_MAX};

/// How the copies here differ from the documents of the other site.
#[derive(Default)]
struct OutdatedCopies {
    wanted: Vec<DocumentName>,
    deleted: Vec<DocumentName>,
    /// This site's documents from before a switch that the other site lacks, or has in another version.
    earlier: Vec<(DocumentName, Digest)>,
    /// Such documents that must stay, because they may keep tags that only this site has.
    wider: Vec<DocumentName>,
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
        let switched_at = if self.record.lead().number > 0 { self.record.since } else { 0 };
        let OutdatedCopies { mut wanted, mut deleted, earlier, wider } =
            blocking(move || outdated_copies(&here, theirs, switched_at)).await??;
        uncopied.diverged.extend(wider);
        for part in earlier.chunks(TEXTS_MAX) {
            let answers = self.link.has_had(&FormerItems { images: Vec::new(), documents: part.to_vec() }).await?;
            for ((name, _), has_had) in part.iter().zip(answers.documents) {
                let is_listed = listed.retention.as_ref().is_some_and(|digests| digests.contains_key(name));
                match (has_had, is_listed) {
                    (true, true) => wanted.push(name.clone()),
                    (true, false) => deleted.push(name.clone()),
                    (false, true) => uncopied.diverged.push(name.clone()),
                    (false, false) => {}
                }
            }
        }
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

/// `switched_at` is the revision from which this site follows after a switch, or 0. Does blocking I/O.
fn outdated_copies(
    here: &Offer,
    mut theirs: BTreeMap<DocumentName, Digest>,
    switched_at: u64,
) -> Result<OutdatedCopies, StorageError> {
    let mut found = OutdatedCopies::default();
    for (name, digest) in here.retention_digests()?.unwrap_or_default() {
        let their_digest = theirs.remove(&name);
        let Some((revision, version)) = here.registry.document_version(&name, None)? else { continue };
        let text = version.text.unwrap_or_default();
        match retention_copy::scope_of(&text) {
            // It comes from a third site.
            Some(scope) if !scope.overlaps(&here.scope) => {}
            Some(_) if their_digest.is_none() => found.deleted.push(name),
            Some(scope) if their_digest != Some(digest) || scope != here.scope => found.wanted.push(name),
            Some(_) => {}
            None if revision >= switched_at || their_digest == Some(digest) => {}
            None if RetentionRules::is_within(&text, &here.scope) => found.earlier.push((name, digest)),
            None => found.wider.push(name),
        }
    }
    found.wanted.extend(theirs.into_keys().filter(|name| here.offers_retention_of(name)));
    Ok(found)
}
