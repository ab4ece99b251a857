//! Keeps the scanner's keys in step with the other site, whose scans only count here if their key is known.

use flotilla_raft::second_site::Lead;

use super::{CopyRound, Selection, UncopiedDocuments};
use crate::documents::parse_stored;
use crate::documents::scanner::ScannerKeys;
use crate::process::blocking::blocking;
use crate::second_site::error::FollowError;
use crate::second_site::protocol::SourceDocuments;

impl CopyRound<'_> {
    /// Repeats the rotations and revocations of the other site, if accounts are copied. Notes if its key stays unknown,
    /// or is retired here.
    pub(super) async fn copy_scanner_keys(
        &self,
        listed: &SourceDocuments,
        selection: Selection,
        uncopied: &mut UncopiedDocuments,
    ) -> Result<(), FollowError> {
        if !self.here.offers_scans() {
            return Ok(());
        }
        let here = self.here.clone();
        let their_text = listed.scanner.clone();
        // A replica must not stop the primary's scanner. But a lost primary may have retired a stolen key.
        let has_switched = self.record.lead().is_after(&Lead::default());
        let read = move || {
            let own = here.scanner_keys()?;
            let theirs = their_text.and_then(|text| ScannerKeys::parse(&text).ok());
            let merged = match theirs {
                Some(theirs) if here.has_accounts && own.has_had_key() => match selection {
                    Selection::Everything => own.following(&theirs),
                    Selection::Restrictions if has_switched => own.after_former_leader(&theirs),
                    Selection::Restrictions => own.with_revocations_of(&theirs),
                },
                _ => own.document.clone(),
            };
            if merged == own.document {
                return anyhow::Ok((own, Vec::new()));
            }
            let text = merged.text()?;
            Ok((ScannerKeys::parse(&text)?, parse_stored(&text)?))
        };
        let (keys, changed) = blocking(read).await??;
        uncopied.has_retired_scanner_key = listed.scanner_key.is_some_and(|key| keys.has_retired(key));
        let is_unknown = listed.scanner_key.is_some_and(|key| keys.current != Some(key) && !keys.has_retired(key));
        // A site that has never had a key does not rely on scans.
        uncopied.lacks_scanner_key = is_unknown && keys.has_had_key();
        self.put(changed, listed).await
    }
}
