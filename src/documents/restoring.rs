//! Puts the documents of a backup beneath those that Git has applied since (docs/adr/0037). Does blocking I/O.

use std::collections::BTreeSet;

use flotilla_raft::secrets::SecretIndex as _;
use flotilla_raft::{DocumentName, DocumentVersion, Provenance, Registry};
use flotilla_storage::StorageError;
use flotilla_storage::planted::Bug;

use super::Document;
use super::account::secrets_in;
use super::screening::without;
use super::source::{SyncWarning, has_source, source_in, text_in_force, without_source};

/// Changes the documents of a restore to what they would be if Git had come afterwards. Returns those that are left out.
pub(crate) fn beneath_git(registry: &Registry, restored: &mut Vec<Document>) -> Result<Vec<SyncWarning>, StorageError> {
    let began = registry.restore()?.began;
    let mut left_out = Vec::new();
    if !restored.iter().any(|document| has_source(&document.name)) {
        return Ok(left_out);
    }
    let sources = applied_sources(registry)?;
    let no_longer_declared = |source| format!("it is left out, because the source {source} no longer declares it");
    for document in std::mem::take(restored) {
        let name = document.name.clone();
        let reason = match registry.document_version(&name, None)? {
            _ if !has_source(&name) => None,
            Some((revision, version)) if revision > began && version.provenance == Provenance::Own => {
                Some("it stays as it is, because it has been changed since the restore began".to_owned())
            }
            Some((_, version))
                if let Some(source) = source_of(&name, &version)
                    && sources.contains(&source) =>
            {
                let declared = version.text.unwrap_or_default();
                if let Some(merged) = without_revoked_secrets(registry, &declared, &document)? {
                    restored.push(merged);
                    continue;
                }
                if without_source(&declared) == without_source(&document.text) {
                    continue;
                }
                Some(format!("it stays as the source {source} declares it"))
            }
            _ => source_in(&name, &document.text).filter(|source| sources.contains(source)).map(no_longer_declared),
        };
        match reason {
            Some(reason) => left_out.push(SyncWarning { document: name, reason }),
            None => restored.push(document),
        }
    }
    Ok(left_out)
}

/// For an import into a registry in use: takes out the accounts that would revoke a valid secret which a source declares,
/// because the source could never bring it back.
pub(crate) fn keep_declared_secrets(
    registry: &Registry,
    imported: &mut Vec<Document>,
) -> Result<Vec<SyncWarning>, StorageError> {
    let mut kept = Vec::new();
    for Document { name, text, .. } in imported.iter() {
        let Some(secrets) = secrets_in(name, text) else { continue };
        let current = text_in_force(registry, name)?.unwrap_or_default();
        let Some(source) = source_in(name, &current) else { continue };
        for secret in secrets_in(name, &current).unwrap_or_default() {
            if !secrets.contains(&secret) && !registry.is_revoked_for(name, secret)? {
                let reason =
                    format!("it stays as the source {source} declares it, because the backup lacks its current secret");
                kept.push(SyncWarning { document: name.clone(), reason });
                break;
            }
        }
    }
    imported.retain(|document| kept.iter().all(|warning| warning.document != document.name));
    Ok(kept)
}

/// The sources that have applied documents to this cluster.
fn applied_sources(registry: &Registry) -> Result<BTreeSet<String>, StorageError> {
    let mut sources = BTreeSet::new();
    for name in registry.document_names()? {
        if let Some((_, version)) = registry.document_version(&name, None)? {
            sources.extend(source_of(&name, &version));
        }
    }
    Ok(sources)
}

/// The source of a version, unless that is restored or copied.
fn source_of(name: &DocumentName, version: &DocumentVersion) -> Option<String> {
    if version.provenance == Provenance::Own { source_in(name, version.text.as_ref()?) } else { None }
}

/// A declared account without its revoked secrets, or with those of the backup if none is left; `None` if none has been revoked.
fn without_revoked_secrets(
    registry: &Registry,
    declared: &str,
    backup: &Document,
) -> Result<Option<Document>, StorageError> {
    let mut revoked = Vec::new();
    for secret in secrets_in(&backup.name, declared).unwrap_or_default() {
        if registry.is_revoked_for(&backup.name, secret)? && !Bug::RestoreTrustsGit.is_planted() {
            revoked.push(secret);
        }
    }
    if revoked.is_empty() {
        return Ok(None);
    }
    Ok(Document::parse(1, declared).ok().and_then(|declared| without(&declared, &revoked, Some(&backup.text))))
}
