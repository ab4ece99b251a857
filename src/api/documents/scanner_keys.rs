//! Merges a new version of the document `scanner` with the one in force.

use crate::documents::scanner::ScannerKeys;
use crate::documents::{Document, InvalidDocument};

/// Keeps a backup or a rollback from dropping keys of the scanner, and from bringing back a retired one. `has_read`
/// says whether the new version was made from the one in force.
pub(super) fn keep_scanner_keys(
    in_force: &ScannerKeys,
    document: &mut Document,
    is_restored: bool,
    has_read: bool,
) -> Result<(), InvalidDocument> {
    let new = ScannerKeys::parse(&document.text)?;
    let merged = if is_restored { in_force.merged_with(&new) } else { in_force.successor(&new, has_read)? };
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
