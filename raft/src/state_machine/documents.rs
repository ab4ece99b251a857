//! Documents and their earlier versions. Apply never parses their text: the node that validated the settings sends the
//! rules with them.

use std::collections::BTreeSet;

use flotilla_storage::{Digest, StorageError};
use serde::de::DeserializeOwned;

use super::{Applied, Reader, State, blocks, cursors, garbage, keys, long_rows, other_clusters, read_only};
use crate::actor;
use crate::answer::{Outcome, Refusal};
use crate::command::{DocumentBatch, DocumentChange, DocumentCondition};
use crate::document_kind::DocumentKind;
use crate::level;
use crate::names::DocumentName;
use crate::records::{DocumentVersion, RulesRecord, SpaceRecord};
use crate::rules::{RuleSet, Rules, SpaceRules};
use crate::secrets::affects_secrets;
use crate::wire::{self, Kind};

/// The largest number of documents. Blocks do not count from [`level::BLOCK_ROOM`] on, and the document `revocations`
/// does not count from [`level::ENDED_SECRETS`] on. The history of a deleted document is kept until a new document
/// needs its room.
pub const DOCUMENTS_MAX: usize = 1000;

/// The largest number of blocks, from [`level::BLOCK_ROOM`] on. Blocks are written in an emergency, so no other
/// document may take their room.
pub const BLOCKS_MAX: usize = 1000;

/// The largest number of versions that are kept of a document.
pub const VERSIONS_MAX: usize = 100;

/// Puts and deletes documents for a command that says nothing about passwords and tokens.
pub(super) fn change(
    state: &mut State<'_>,
    changes: &[DocumentChange],
    condition: Option<DocumentCondition>,
    rules: Option<&RuleSet>,
    space: Option<&SpaceRules>,
    blocked: &[(DocumentName, Vec<Digest>)],
) -> Applied {
    if state.level()? >= level::ENDED_SECRETS && changes.iter().any(|change| affects_secrets(&change.name)) {
        return Ok(Err(Refusal::SecretsChanged));
    }
    write(state, changes, condition, rules, space, blocked)
}

/// Puts and deletes documents of any kind. The caller has applied the rule for passwords and tokens.
pub(super) fn change_batch(state: &mut State<'_>, batch: &DocumentBatch) -> Applied {
    let DocumentBatch { changes, condition, rules, space, blocks, retention_revision } = batch;
    if let Some(expected_revision) = retention_revision
        && let Some(refusal) = stale_retention(state, changes, *expected_revision)?
    {
        return Ok(Err(refusal));
    }
    write(state, changes, *condition, rules.as_deref(), space.as_deref(), blocks)
}

/// Puts and deletes documents: all of them or none.
fn write(
    state: &mut State<'_>,
    changes: &[DocumentChange],
    condition: Option<DocumentCondition>,
    rules: Option<&RuleSet>,
    space: Option<&SpaceRules>,
    blocked: &[(DocumentName, Vec<Digest>)],
) -> Applied {
    let mut created = BTreeSet::new();
    for DocumentChange { name, text } in changes {
        let current = revision(state, name)?;
        match condition {
            Some(DocumentCondition::At(expected)) if expected != current => {
                return Ok(Err(Refusal::DocumentChanged { name: name.clone(), current }));
            }
            Some(DocumentCondition::UnchangedSince(since)) if last_change(state, name)? > since => {
                return Ok(Err(Refusal::DocumentChanged { name: name.clone(), current }));
            }
            Some(DocumentCondition::FirstOfKind) if state.exists(&keys::kind_revision_of(name))? => {
                return Ok(Ok(Outcome::Done));
            }
            _ => {}
        }
        let exists = current != 0;
        if !exists {
            if text.is_none() {
                return Ok(Err(Refusal::DocumentUnknown { name: name.clone() }));
            }
            created.insert(name);
        }
    }
    if let Err(refusal) = make_room(state, &created)? {
        return Ok(Err(refusal));
    }

    for change in changes {
        write_version(state, change)?;
    }
    for (block, digests) in blocked {
        blocks::set(state, block, digests)?;
    }
    write_rules(state, rules, space)?;
    Ok(Ok(Outcome::Done))
}

/// Writes the new version of a document, and updates the rows that depend on whether the document exists.
fn write_version(state: &mut State<'_>, change: &DocumentChange) -> Result<(), StorageError> {
    let DocumentChange { name, text } = change;
    let version = new_version(state, name, text.clone());
    state.put(keys::document_version(name, state.index()), &version)?;
    state.put(keys::kind_revision_of(name), &state.index())?;
    forget_versions(state, name, VERSIONS_MAX)?;

    let exists = text.is_some();
    cursors::on_document_change(state, name, exists)?;
    if !exists {
        read_only::release(state, name)?;
    }
    other_clusters::on_document_change(state, name, exists)
}

/// Stores the rules that a command carries, if any, and puts them in force.
fn write_rules(state: &mut State<'_>, rules: Option<&RuleSet>, space: Option<&SpaceRules>) -> Result<(), StorageError> {
    if let Some(rules) = rules {
        let record = RulesRecord { rules: rules.clone(), revision: state.index(), time_ms: state.time_ms() };
        state.replace(keys::rules(), &record)?;
    }
    if let Some(space) = space {
        let record = SpaceRecord { rules: space.clone(), time_ms: state.time_ms() };
        state.replace(keys::space_rules(), &record)?;
    }
    if rules.is_some() || space.is_some() {
        put_rules_in_force(state)?;
        garbage::begin_shortening(state)?;
    }
    Ok(())
}

/// Makes the stored rules those of the following commands.
pub(super) fn put_rules_in_force(state: &mut State<'_>) -> Result<(), StorageError> {
    let rules = state.get(&keys::rules())?;
    let space = state.get(&keys::space_rules())?;
    state.set_rules(compiled(rules, space)?);
    Ok(())
}

fn new_version(state: &State<'_>, name: &DocumentName, text: Option<String>) -> DocumentVersion {
    let origin = state.document_origin(name);
    let actor = match origin.and_then(|origin| origin.actor.as_ref()) {
        Some(original) => actor::copied(original, state.actor()),
        None => state.actor().to_owned(),
    };
    let provenance = origin.map(|origin| origin.notes.provenance).unwrap_or_default();
    DocumentVersion { text, time_ms: state.time_ms(), actor, provenance }
}

/// The refusal if a retention document has changed since `expected_revision`, from which the command's rules about
/// space were computed. The refusal names the first document of the command.
pub(super) fn stale_retention(
    state: &State<'_>,
    changes: &[DocumentChange],
    expected_revision: u64,
) -> Result<Option<Refusal>, StorageError> {
    let retention_revision: u64 = state.get(&keys::kind_revision(DocumentKind::Retention))?.unwrap_or(0);
    if retention_revision == expected_revision {
        return Ok(None);
    }
    let Some(DocumentChange { name, .. }) = changes.first() else { return Ok(None) };
    Ok(Some(Refusal::DocumentChanged { name: name.clone(), current: revision(state, name)? }))
}

/// Loads and compiles the stored rules.
pub(crate) fn load_rules(reader: &dyn Reader) -> Result<Rules, StorageError> {
    let rules = stored(reader, &keys::rules())?;
    let space = stored(reader, &keys::space_rules())?;
    compiled(rules, space)
}

fn stored<T: DeserializeOwned>(reader: &dyn Reader, key: &[u8]) -> Result<Option<T>, StorageError> {
    let Some(stored) = reader.get(key)? else { return Ok(None) };
    let whole = long_rows::join(key, stored, |part| reader.get(part))?;
    wire::decode(Kind::Row, &whole).map(Some)
}

fn compiled(rules: Option<RulesRecord>, space: Option<SpaceRecord>) -> Result<Rules, StorageError> {
    // The node that proposed the rules was able to compile them. A node that cannot compile them must stop, as it would
    // apply commands differently from the other nodes.
    let damaged = |invalid| StorageError::Corrupt { what: format!("rules: {invalid}") };
    let rules = match rules {
        Some(record) => Rules::new(&record.rules).map_err(damaged)?.in_force_since(record.revision, record.time_ms),
        None => Rules::default(),
    };
    match space {
        Some(record) => rules.with_space(&record.rules, record.time_ms).map_err(damaged),
        None => Ok(rules),
    }
}

/// The revision of a document's current version; 0 if there is no such document.
fn revision(state: &State<'_>, name: &DocumentName) -> Result<u64, StorageError> {
    match state.first_after(&keys::document(name), None)? {
        Some((key, row)) if !is_deleted(&row)? => keys::revision_of_version(&key),
        _ => Ok(0),
    }
}

/// The revision at which a document was last put or deleted; 0 if it never was.
fn last_change(state: &State<'_>, name: &DocumentName) -> Result<u64, StorageError> {
    match state.first_after(&keys::document(name), None)? {
        Some((key, _)) => keys::revision_of_version(&key),
        None => Ok(0),
    }
}

/// Whether a stored version says that the document was deleted. Such a version is never a long row.
fn is_deleted(row: &[u8]) -> Result<bool, StorageError> {
    if wire::is_kind(Kind::LongRow, row) {
        return Ok(false);
    }
    Ok(wire::decode::<DocumentVersion>(Kind::Row, row)?.text.is_none())
}

/// Makes room for new documents by forgetting deleted documents, oldest deletion first. Changes nothing if that would
/// not free enough room.
fn make_room(state: &mut State<'_>, created: &BTreeSet<&DocumentName>) -> Result<Result<(), Refusal>, StorageError> {
    let has_block_room = state.level()? >= level::BLOCK_ROOM;
    let counts_as_block = |name: &DocumentName| has_block_room && name.kind() == DocumentKind::Block;
    let has_revocation_room = state.level()? >= level::ENDED_SECRETS;
    let is_exempt = |name: &DocumentName| has_revocation_room && name.kind() == DocumentKind::Revocations;
    let counts_as_document = |name: &DocumentName| !counts_as_block(name) && !is_exempt(name);

    let Some(documents) = displaced(state, created, DOCUMENTS_MAX, counts_as_document)? else {
        return Ok(Err(Refusal::DocumentsFull { limit: DOCUMENTS_MAX as u32 }));
    };
    let Some(blocks) = displaced(state, created, BLOCKS_MAX, counts_as_block)? else {
        return Ok(Err(Refusal::BlocksFull { limit: BLOCKS_MAX as u32 }));
    };
    for name in documents.iter().chain(&blocks) {
        forget_versions(state, name, 0)?;
    }
    Ok(Ok(()))
}

/// The deleted documents that must be forgotten to stay within `limit`; `None` if there are too few of them. `counts`
/// says which documents count towards the limit.
fn displaced(
    state: &State<'_>,
    created: &BTreeSet<&DocumentName>,
    limit: usize,
    counts: impl Fn(&DocumentName) -> bool,
) -> Result<Option<Vec<DocumentName>>, StorageError> {
    let mut total = created.iter().filter(|name| counts(name)).count();
    if total == 0 {
        return Ok(Some(Vec::new()));
    }

    let prefix = keys::documents();
    let mut deleted = Vec::new();
    let mut after = None;
    while let Some((key, row)) = state.first_after(&prefix, after.as_deref())? {
        let name: DocumentName = keys::name_of_version(&key, prefix.len())?;
        after = Some(keys::after_versions(&prefix, name.as_str()));
        if created.contains(&name) || !counts(&name) {
            continue;
        }
        total += 1;
        if is_deleted(&row)? {
            deleted.push((keys::revision_of_version(&key)?, name));
        }
    }

    let excess = total.saturating_sub(limit);
    if deleted.len() < excess {
        return Ok(None);
    }
    deleted.sort();
    let oldest = deleted.into_iter().take(excess).map(|(_, name)| name).collect();
    Ok(Some(oldest))
}

/// Forgets all but the newest `kept` versions of a document.
fn forget_versions(state: &mut State<'_>, name: &DocumentName, kept: usize) -> Result<(), StorageError> {
    let newest_first = state.scan_some(&keys::document(name), None, VERSIONS_MAX + 1)?;
    for (key, _) in newest_first.into_iter().skip(kept) {
        if name.kind() == DocumentKind::Block && state.level()? >= level::BLOCKS_FLOOR {
            let floor: u64 = state.get(&keys::blocks_floor())?.unwrap_or(0);
            let forgotten_revision = keys::revision_of_version(&key)?;
            state.put(keys::blocks_floor(), &floor.max(forgotten_revision))?;
        }
        state.delete_long(key)?;
    }
    Ok(())
}
