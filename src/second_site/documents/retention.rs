//! Copies the retention documents of teams, unless this site has its own. After a switch, such a document follows the other
//! site's changes if that site has had the same version, and has changed it as the primary.

use std::collections::BTreeMap;

use flotilla_raft::DocumentName;
use flotilla_raft::second_site::FollowRecord;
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
    /// Its documents that differ, but stay: they were applied at the replica, or may keep tags that only this site has.
    diverged: Vec<DocumentName>,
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
        let record = self.record.clone();
        let OutdatedCopies { mut wanted, mut deleted, earlier, diverged } =
            blocking(move || outdated_copies(&here, theirs, &record)).await??;
        uncopied.diverged.extend(diverged);
        for part in earlier.chunks(TEXTS_MAX) {
            let answers = self.link.has_had(&FormerItems { images: Vec::new(), documents: part.to_vec() }).await?;
            for ((name, _), has_had) in part.iter().zip(answers.documents) {
                let is_listed = listed.retention.as_ref().is_some_and(|digests| digests.contains_key(name));
                match (has_had, is_listed) {
                    (true, true) => wanted.push(name.clone()),
                    (true, false) => deleted.push(name.clone()),
                    (false, _) => uncopied.diverged.push(name.clone()),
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

/// Compares the documents here with the other site's digests. Does blocking I/O.
fn outdated_copies(
    here: &Offer,
    mut theirs: BTreeMap<DocumentName, Digest>,
    record: &FollowRecord,
) -> Result<OutdatedCopies, StorageError> {
    let mut found = OutdatedCopies::default();
    for (name, digest) in here.retention_digests()?.unwrap_or_default() {
        let their_digest = theirs.remove(&name);
        let Some((revision, version)) = here.registry.document_version(&name, None)? else { continue };
        // `since` alone would not do, because it also moves with the scope.
        let is_from_own_lead = revision < record.since && version.time_ms <= record.lead().time_ms;
        let text = version.text.unwrap_or_default();
        match retention_copy::scope_of(&text) {
            // It comes from a third site.
            Some(scope) if !scope.overlaps(&here.scope) => {}
            Some(_) if their_digest.is_none() => found.deleted.push(name),
            Some(scope) if their_digest != Some(digest) || scope != here.scope => found.wanted.push(name),
            Some(_) => {}
            None if their_digest == Some(digest) => {}
            None if is_from_own_lead && RetentionRules::is_within(&text, &here.scope) => {
                found.earlier.push((name, digest))
            }
            None if is_from_own_lead || their_digest.is_some() => found.diverged.push(name),
            None if RetentionRules::overlaps(&text, &here.scope) => found.diverged.push(name),
            None => {}
        }
    }
    found.wanted.extend(theirs.into_keys().filter(|name| here.offers_retention_of(name)));
    Ok(found)
}
