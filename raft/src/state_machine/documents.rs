//! Documents and their earlier versions. Apply never parses their text: the node that validated the settings sends the
//! rules with them.

use std::collections::BTreeSet;

use flotilla_storage::{Digest, StorageError};
use serde::de::DeserializeOwned;

use super::document_room::{displaced, is_deleted};
use super::{
    Applied, Reader, State, blocks, cursors, garbage, keys, long_rows, other_clusters, quota_counts, read_only, sizes,
};
use crate::actor;
use crate::answer::{Outcome, Refusal};
use crate::command::{DocumentBatch, DocumentChange, DocumentCondition};
use crate::document_kind::DocumentKind;
use crate::level;
use crate::names::DocumentName;
use crate::records::{DocumentVersion, RulesRecord, SpaceRecord};
use crate::rules::{LaterPatterns, RuleSet, Rules, SpaceRules};
use crate::secrets::affects_secrets;
use crate::wire::{self, Kind};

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
    if state.level()? >= level::REVOKED_SECRETS && changes.iter().any(|change| affects_secrets(&change.name)) {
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
    let result = write(state, changes, *condition, rules.as_deref(), space.as_deref(), blocks)?;
    if result.is_ok() && retention_revision.is_some() {
        outdate_retention(state)?;
    }
    Ok(result)
}

/// Makes everything stale that was planned with the former retention rules, also if no retention document has changed:
/// the delegations of `access/default` decide which of them count.
pub(super) fn outdate_retention(state: &mut State<'_>) -> Result<(), StorageError> {
    if state.level()? < level::TEAMS {
        return Ok(());
    }
    state.put(keys::kind_revision(DocumentKind::Retention), &state.index())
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
    let displaced = match displaced(state, &created)? {
        Ok(displaced) => displaced,
        Err(refusal) => return Ok(Err(refusal)),
    };

    for name in &displaced {
        forget_versions(state, name, 0)?;
    }
    for change in changes {
        write_version(state, change)?;
    }
    for (block, digests) in blocked {
        blocks::set(state, block, digests)?;
    }
    write_rules(state, changes, rules, space)?;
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
fn write_rules(
    state: &mut State<'_>,
    changes: &[DocumentChange],
    rules: Option<&RuleSet>,
    space: Option<&SpaceRules>,
) -> Result<(), StorageError> {
    if let Some(rules) = rules {
        let record = RulesRecord { rules: rules.clone(), revision: state.index(), time_ms: state.time_ms() };
        state.replace(keys::rules(), &record)?;
    }
    if let Some(space) = space {
        sizes::fit_to_quotas(state, &space.quotas)?;
        write_space_rules(state, changes, space)?;
    }
    if rules.is_some() || space.is_some() {
        quota_counts::settle(state)?;
        let former = state.current_rules();
        put_rules_in_force(state)?;
        garbage::begin_shortening(state)?;
        quota_counts::follow_rules(state, &former)?;
    }
    Ok(())
}

/// Stores the rules about space. They all count as new, unless only named documents have changed. With many teams, some
/// document would always be new, and no untagged image would ever be due.
fn write_space_rules(
    state: &mut State<'_>,
    changes: &[DocumentChange],
    space: &SpaceRules,
) -> Result<(), StorageError> {
    let now_ms = state.time_ms();
    let mut record = SpaceRecord { rules: space.clone(), time_ms: now_ms };
    if state.level()? < level::TEAMS {
        return state.replace(keys::space_rules(), &record);
    }

    let has_delegations = |name: &DocumentName| {
        name.is_default() && matches!(name.kind(), DocumentKind::Access | DocumentKind::Retention)
    };
    let mut later = LaterPatterns::new();
    if !changes.iter().any(|change| has_delegations(&change.name))
        && let Some(former) = state.get::<SpaceRecord>(&keys::space_rules())?
    {
        record.time_ms = former.time_ms;
        let former_later: LaterPatterns = state.get(&keys::later_patterns())?.unwrap_or_default();
        let former_patterns = BTreeSet::from_iter(former.rules.retained.iter().map(|rule| &rule.repositories));
        for pattern in space.retained.iter().map(|rule| &rule.repositories) {
            if !former_patterns.contains(pattern) {
                later.insert(pattern.clone(), now_ms);
            } else if let Some(&since_ms) = former_later.get(pattern) {
                later.insert(pattern.clone(), since_ms);
            }
        }
    }
    state.delete_long(keys::later_patterns())?;
    if !later.is_empty() {
        state.put(keys::later_patterns(), &later)?;
    }
    state.replace(keys::space_rules(), &record)
}

/// Makes the stored rules those of the following commands.
pub(super) fn put_rules_in_force(state: &mut State<'_>) -> Result<(), StorageError> {
    let rules = state.get(&keys::rules())?;
    let space = state.get(&keys::space_rules())?;
    let later = state.get(&keys::later_patterns())?.unwrap_or_default();
    state.set_rules(compiled(rules, space)?.with_later_patterns(&later));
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
    let later = stored(reader, &keys::later_patterns())?.unwrap_or_default();
    Ok(compiled(rules, space)?.with_later_patterns(&later))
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
pub(super) fn revision(state: &State<'_>, name: &DocumentName) -> Result<u64, StorageError> {
    match state.first_after(&keys::document(name), None)? {
        Some((key, row)) if !is_deleted(&row)? => keys::revision_of_version(&key),
        _ => Ok(0),
    }
}

/// The revision at which a document was last put or deleted; 0 if it never was.
pub(super) fn last_change(state: &State<'_>, name: &DocumentName) -> Result<u64, StorageError> {
    match state.first_after(&keys::document(name), None)? {
        Some((key, _)) => keys::revision_of_version(&key),
        None => Ok(0),
    }
}

/// Forgets all but the newest `kept` versions of a document.
pub(super) fn forget_versions(state: &mut State<'_>, name: &DocumentName, kept: usize) -> Result<(), StorageError> {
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
