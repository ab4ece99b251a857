//! Keeps the scanner's keys in step with the other site: its scans only count here if their key is known, and a key
//! that it has ended should not log in here.

use flotilla_raft::names::SCANS;
use flotilla_raft::second_site::{FollowRecord, FollowRole, Lead};

use super::{CopyRound, Selection};
use crate::documents::parse_stored;
use crate::documents::scanner::{ScannerDocument, ScannerKeys};
use crate::process::blocking::blocking;
use crate::registry::other_clusters::contacts::KeyDifferences;
use crate::second_site::error::FollowError;
use crate::second_site::protocol::SourceDocuments;

impl CopyRound<'_> {
    /// Repeats the rotations and revocations of the other site, if accounts are copied, and notes those that it does
    /// not repeat. Returns what is wrong with the other site's keys.
    pub(super) async fn copy_scanner_keys(
        &self,
        listed: &SourceDocuments,
        selection: Selection,
    ) -> Result<KeyDifferences, FollowError> {
        let Some(mut their_keys) = listed.scanner_keys.clone() else {
            return Ok(KeyDifferences::default());
        };
        if is_led(&self.record) {
            their_keys.end_imported_keys();
        }
        let here = self.here.clone();
        let record = self.record.clone();
        let their_text = listed.scanner.clone();
        let copies_scans = selection == Selection::Everything && here.scope.covers(SCANS);
        let fingerprints = their_keys.clone();
        let read = move || {
            let own = here.scanner_keys()?;
            let theirs = their_text.and_then(|text| ScannerKeys::parse(&text).ok());
            let merged = match theirs {
                Some(theirs) if here.has_accounts && own.has_had_key() => merge(&own, theirs, &record, copies_scans),
                _ => own.document.clone(),
            };
            let merged = ScannerKeys::parse(&merged.text()?)?.noting(&fingerprints);
            if merged == own.document {
                return anyhow::Ok((own, Vec::new()));
            }
            let text = merged.text()?;
            Ok((ScannerKeys::parse(&text)?, parse_stored(&text)?))
        };
        let (keys, changed) = blocking(read).await??;
        self.put(changed, listed).await?;

        let is_unknown =
            their_keys.current.is_some_and(|key| !keys.signers.contains_key(&key) && !keys.has_revoked(key));
        Ok(KeyDifferences {
            // A site that has never had a key does not rely on scans.
            is_unknown_here: is_unknown && copies_scans && keys.has_had_key(),
            is_ended_only_here: their_keys.current.is_some_and(|key| keys.has_ended(key)),
            is_revoked_only_here: their_keys.former().any(|key| keys.has_revoked(key)),
        })
    }
}

/// Whether the other site decides for this one.
fn is_led(record: &FollowRecord) -> bool {
    record.role.copies() || matches!(record.role, FollowRole::Superseded { .. })
}

/// The document with what this site takes from the other one in its role. It only trusts new keys if it copies their scans.
fn merge(own: &ScannerKeys, mut theirs: ScannerKeys, record: &FollowRecord, copies_scans: bool) -> ScannerDocument {
    if is_led(record) {
        theirs.end_imported_keys();
        if copies_scans { own.following(&theirs) } else { own.with_ended_keys_of(&theirs) }
    } else if record.lead().is_after(&Lead::default()) {
        // A lost primary may have retired a stolen key.
        own.after_former_leader(&theirs)
    } else {
        // A replica must not stop the primary's scanner.
        own.with_revocations_of(&theirs)
    }
}
