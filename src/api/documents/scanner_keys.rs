//! Merges a new version of the document `scanner` with the one in force.

use flotilla_raft::Registry;
use flotilla_raft::names::SCANS;
use flotilla_raft::second_site::{FollowRecord, FollowRole};
use flotilla_storage::StorageError;

use crate::documents::scanner::ScannerKeys;
use crate::documents::{Document, InvalidDocument};

/// Keeps a backup or a rollback from dropping keys of the scanner, and from bringing back a retired one. `has_read`
/// says whether the new version was made from the one in force.
pub(super) fn keep_scanner_keys(
    in_force: &ScannerKeys,
    document: &mut Document,
    is_restored: bool,
    has_read: bool,
    is_replica: bool,
) -> Result<(), InvalidDocument> {
    let new = ScannerKeys::parse(&document.text)?;
    let mut merged = if is_restored { in_force.merged_with(&new) } else { in_force.successor(&new, has_read)? };
    if is_replica && !is_restored {
        let keys = ScannerKeys::parse(&merged.text()?)?;
        for &key in keys.signers.keys().filter(|key| keys.has_retired(**key) && !in_force.has_retired(**key)) {
            merged.note_retired_only_here(key);
        }
    }
    if merged != new.document {
        document.text = merged.text()?;
        let stored = ScannerKeys::parse(&document.text)?.signers;
        if stored.keys().any(|key| !new.signers.contains_key(key)) {
            let warning = "this registry knew other keys, and keeps them so that their scans still count. To revoke one, use `flotilla edit scanner`";
            document.warnings.push(warning.to_owned());
        }
        if new.signers.keys().chain(in_force.signers.keys()).any(|key| !stored.contains_key(key)) {
            let warning = "a key that is removed from former_keys is revoked for good, and its scans do not count";
            document.warnings.push(warning.to_owned());
        }
    }
    Ok(())
}

/// Whether this site gets its scans or its accounts from another one, or has lost the lead. Does blocking I/O.
pub(super) fn is_replica(registry: &Registry) -> Result<bool, StorageError> {
    let receives_scans = |record: &FollowRecord| record.role.copies() && record.scope.covers(SCANS);
    let has_lost_lead = |record: &FollowRecord| matches!(record.role, FollowRole::Superseded { .. });
    Ok(registry.follows()?.iter().any(|it| it.receives_accounts() || receives_scans(it) || has_lost_lead(it)))
}
