//! Changes the records of `follow` documents: their roles, and how far they have followed (invariant I40).

use flotilla_storage::StorageError;
use flotilla_storage::planted::Bug;

use super::read_only::{forget_source, records};
use super::{Applied, State, accounts, documents, followed_images, keys, repositories};
use crate::answer::{Outcome, Refusal};
use crate::command::{DocumentChange, FirstRole, FollowAction, FollowCommand, FollowStart};
use crate::document_kind::DocumentKind;
use crate::names::DocumentName;
use crate::records::DocumentVersion;
use crate::second_site::{FollowLag, FollowRecord, FollowRole, FollowScope, Lead, SavedRole, SourcePosition, Standing};
use crate::second_site_records::FollowRecords;

/// The most records. Every push reads them.
const FOLLOWS_MAX: usize = 64;

/// The most caches of a source that a record names. Beyond that, everything counts as one.
const SOURCE_CACHES_MAX: usize = 200;

/// Applies a command, unless the role has changed since it was made.
pub(super) fn change(state: &mut State<'_>, command: &FollowCommand) -> Applied {
    let FollowCommand { name, since, action } = command;
    let before = records(state)?;
    let mut others = before.clone();
    let stored = others.iter().position(|record| record.name == *name).map(|place| others.remove(place));
    let mut record = match (stored.clone(), action) {
        (Some(record), _) if record.since != *since => return changed(name),
        (Some(record), FollowAction::Define { .. } | FollowAction::Restore(_))
            if record.role == FollowRole::Released =>
        {
            others.push(record);
            first_record(name, action, &mut others)
        }
        (Some(record), _) => record,
        (None, FollowAction::Declare { .. } | FollowAction::Define { .. } | FollowAction::Restore(_)) => {
            first_record(name, action, &mut others)
        }
        (None, _) => return changed(name),
    };
    if others.len() >= FOLLOWS_MAX {
        return conflict(format!("there can be {FOLLOWS_MAX} documents of the kind follow"));
    }
    let outcome = match act(state, &mut record, &mut others, action)? {
        Ok(outcome) => outcome,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let is_resumed = matches!(action, FollowAction::Resume { .. } | FollowAction::Begin { .. });
    if is_resumed || stored.is_none_or(|stored| stored.role != record.role || stored.scope != record.scope) {
        if let Some(reason) = obstacle(state, &record, &others)? {
            return conflict(reason);
        }
        record.since = state.index();
        record.since_ms = state.time_ms();
    }
    if is_resumed {
        forget_source(state, name)?;
    }
    others.push(record);
    others.sort_by(|one, other| one.name.cmp(&other.name));
    if others != before {
        state.replace(keys::follows(), &FollowRecords(others))?;
    }
    Ok(Ok(outcome))
}

/// The record of a new document. It continues where a deleted or renamed one for the same repositories has ended.
fn first_record(name: &DocumentName, action: &FollowAction, others: &mut Vec<FollowRecord>) -> FollowRecord {
    let (scope, role) = match action {
        FollowAction::Declare { scope, leads: true, .. }
        | FollowAction::Define { scope, first: FirstRole::Leading, .. } => (scope.clone(), FollowRole::Leading),
        FollowAction::Declare { scope, .. } | FollowAction::Define { scope, first: FirstRole::Following, .. } => {
            (scope.clone(), FollowRole::Following)
        }
        FollowAction::Define { scope, .. } | FollowAction::Restore(SavedRole { scope, .. }) => {
            (scope.clone(), FollowRole::Joining(None))
        }
        _ => (FollowScope::default(), FollowRole::Following),
    };
    let mut record = FollowRecord::new(name.clone(), scope, role);
    let is_restored = matches!(action, FollowAction::Restore(_));
    for other in others.iter().filter(|other| other.scope.overlaps(&record.scope) && !is_restored) {
        if other.has_taken_over() {
            record.role = FollowRole::Leading;
        }
        if other.has_taken_over() || other.role == FollowRole::Released {
            record.standing.lead = other.standing.lead.clone().later(record.standing.lead);
        }
    }
    let is_full = others.len() >= FOLLOWS_MAX;
    others.retain(|other| {
        other.role != FollowRole::Released || !(is_full || other.name == *name || other.scope.overlaps(&record.scope))
    });
    record
}

/// Why a record cannot get its role.
fn obstacle(state: &State<'_>, record: &FollowRecord, others: &[FollowRecord]) -> Result<Option<String>, StorageError> {
    // Nothing may keep a site from giving way to a later one.
    if matches!(record.role, FollowRole::Leading | FollowRole::Superseded { .. }) {
        return Ok(None);
    }
    let competes = |other: &&FollowRecord| {
        !matches!(other.role, FollowRole::Leading | FollowRole::Released | FollowRole::Superseded { .. })
            && other.scope.overlaps(&record.scope)
    };
    if let Some(other) = others.iter().find(competes) {
        return Ok(Some(format!("{} follows some of the same repositories: narrow one of the two", other.name)));
    }
    Ok(state.first_after(&keys::deletions(), None)?.map(|_| "a repository is being deleted: try again".to_owned()))
}

/// Actions that make repositories read-only write no rows here, so a later refusal has changed nothing.
fn act(
    state: &mut State<'_>,
    record: &mut FollowRecord,
    others: &mut [FollowRecord],
    action: &FollowAction,
) -> Applied {
    let name = record.name.clone();
    match action {
        FollowAction::Declare { document, scope, .. } => return declare(state, record, *document, scope),
        FollowAction::Define { document, scope, caches, copies_accounts, .. } => {
            return define(state, record, *document, scope, caches, *copies_accounts);
        }
        FollowAction::Restore(saved) => restore(state, record, saved),
        FollowAction::Lead => lead(state, record)?,
        FollowAction::TakeOver { above } => take_over(state, record, others, *above)?,
        FollowAction::KeepLeading => {
            record.role = FollowRole::Leading;
            forget_source(state, &name)?;
        }
        FollowAction::Yield { scope, to } => {
            record.role = FollowRole::Superseded { scope: scope.clone(), by: to.clone() };
            record.is_exact = false;
        }
        FollowAction::HandOver(other) if record.role == FollowRole::Leading => {
            record.role = FollowRole::HandingOver;
            record.source = Some(*other);
            record.position = None;
            record.is_exact = false;
        }
        FollowAction::Resume { source, position } => {
            record.source = Some(*source);
            begin(state, record, position.map_or(FollowStart::Discarding, FollowStart::At));
        }
        FollowAction::Begin { source, lead, caches, known, start } => {
            record.standing.has_own_images =
                matches!(record.role, FollowRole::Joining(_)) && *start == FollowStart::Comparing;
            record.standing.lead = lead.clone();
            record.standing.known = *known;
            record.standing.left_out = None;
            record.standing.source_caches = FollowScope::default();
            add_source_caches(record, caches);
            record.source = Some(*source);
            begin(state, record, *start);
            settle_fences(state, record, others);
        }
        FollowAction::Learn { lead, clusters, caches, is_other_older } => {
            record.standing.is_other_older = *is_other_older;
            if record.role == FollowRole::Following {
                record.standing.lead = record.lead().later(lead.clone());
                record.standing.clusters.clone_from(clusters);
                add_source_caches(record, caches);
            }
        }
        FollowAction::Note { lag, coming } | FollowAction::Progress { lag, coming, .. } => {
            state.replace(keys::follow_lag(name.name()), lag)?;
            if let Some(coming) = coming {
                state.replace(keys::follow_coming(name.name()), coming)?;
            }
            if let FollowAction::Progress { missing, .. } = action {
                state.replace(keys::follow_missing(name.name()), missing)?;
            }
        }
        FollowAction::Documents { change, origins, known } => {
            if record.role == FollowRole::Following {
                record.standing.known = known.or(record.standing.known);
            }
            state.set_document_origins(origins);
            return accounts::change(state, change);
        }
        FollowAction::Erase(repository) => {
            let Some(refusal) = record.refusal(repository) else { return changed(&name) };
            return repositories::erase_history(state, repository, refusal);
        }
        FollowAction::Sweep(manifests) if record.knows_caches() => followed_images::sweep(state, manifests)?,
        FollowAction::Stop(question) if matches!(record.role, FollowRole::Joining(_)) => {
            record.role = FollowRole::Joining(Some(question.clone()));
        }
        _ if record.role == FollowRole::Following => return follow(state, record, others, action),
        _ => return changed(&name),
    }
    Ok(Ok(Outcome::Done))
}

/// The actions of a site that follows.
fn follow(
    state: &mut State<'_>,
    record: &mut FollowRecord,
    others: &mut [FollowRecord],
    action: &FollowAction,
) -> Applied {
    match action {
        FollowAction::Bind(source) => record.source = record.source.or(Some(*source)),
        // A push has slipped in between the comparison and its acceptance.
        FollowAction::Stop(reason) if record.standing.has_own_images && record.advanced < record.since => {
            record.role = FollowRole::Joining(Some(reason.clone()));
        }
        FollowAction::Stop(reason) => record.role = FollowRole::Stopped(reason.clone()),
        FollowAction::Succeed { number } if *number > record.lead().number => {
            record.standing.lead = new_lead(state, *number, false)?;
            lead(state, record)?;
            lift_fences(state, record, others);
            expect_clusters(state, record)?;
        }
        FollowAction::LeaveOut(repository) => record.standing.left_out = Some(repository.clone()),
        FollowAction::Store { put, time_ms, is_partial } => {
            return followed_images::store(state, put, *time_ms, *is_partial);
        }
        FollowAction::StoreCopy { put, time_ms, is_partial, origin } => {
            state.copy_from(origin, &record.name);
            return followed_images::store(state, put, *time_ms, *is_partial);
        }
        FollowAction::Advance { base, changes, postpones, position } if *base == record.advanced => {
            advance(state, record, *position);
            return followed_images::change(state, changes, *postpones);
        }
        FollowAction::Repeat { base, changes, position, known } if *base == record.advanced => {
            let has_consent = record.has_consent();
            advance(state, record, *position);
            record.standing.known = *known;
            return followed_images::repeat(state, &record.name, changes, has_consent);
        }
        FollowAction::Sweep(manifests) => followed_images::sweep(state, manifests)?,
        FollowAction::Copied(documents) => state.replace(keys::follow_copied(record.name.name()), documents)?,
        _ => return changed(&record.name),
    }
    Ok(Ok(Outcome::Done))
}

fn begin(state: &State<'_>, record: &mut FollowRecord, start: FollowStart) {
    record.role = FollowRole::Following;
    record.position = if let FollowStart::At(position) = start { Some(position) } else { None };
    record.is_exact = record.position.is_some();
    record.may_delete = start != FollowStart::Comparing;
    record.reached_ms = state.time_ms();
}

fn advance(state: &State<'_>, record: &mut FollowRecord, position: Option<SourcePosition>) {
    record.advanced = state.index();
    record.is_exact = position.is_some();
    if position.is_some() {
        record.position = position;
        record.may_delete = true;
        record.reached_ms = state.time_ms();
    }
}

fn lead(state: &mut State<'_>, record: &mut FollowRecord) -> Result<(), StorageError> {
    record.role = FollowRole::Leading;
    record.advanced = state.index();
    let key = keys::follow_lag(record.name.name());
    let lag: FollowLag = state.get(&key)?.unwrap_or_default();
    if record.knows_caches() {
        state.delete_long(keys::follow_copied(record.name.name()))?;
    }
    state.replace(key, &FollowLag { error: None, ..lag })
}

fn new_lead(state: &State<'_>, number: u64, is_take_over: bool) -> Result<Lead, StorageError> {
    let site = state.get(&keys::cluster_id())?.unwrap_or_default();
    let by = if is_take_over { state.actor().to_owned() } else { String::new() };
    Ok(Lead { number, is_take_over, time_ms: state.time_ms(), site, by })
}

/// Leads with a number above every known one. `above` is what the other site has just said, if it has answered.
fn take_over(
    state: &mut State<'_>,
    record: &mut FollowRecord,
    others: &mut [FollowRecord],
    above: u64,
) -> Result<(), StorageError> {
    let related = others.iter().filter(|other| other.scope.overlaps(&record.scope));
    let highest = related.map(|other| other.lead().number).fold(above.max(record.lead().number), u64::max);
    if !Bug::TakeOverKeepsNumber.is_planted() {
        record.standing.lead = new_lead(state, highest.saturating_add(1), true)?;
    }
    lead(state, record)?;
    lift_fences(state, record, others);
    expect_clusters(state, record)
}

/// Declares the clusters that reported to the source. Until they have reported here, retention would delete what runs there.
fn expect_clusters(state: &mut State<'_>, record: &mut FollowRecord) -> Result<(), StorageError> {
    for cluster in std::mem::take(&mut record.standing.clusters) {
        let Ok(name) = DocumentName::new(DocumentKind::Cluster, &cluster) else { continue };
        if !state.exists(&keys::report_head(&name))? {
            let text = Some(format!("kind: cluster\nname: \"{cluster}\"\n"));
            if documents::change(state, &[DocumentChange { name, text }], None, None, None, &[])?.is_err() {
                record.standing.clusters.push(cluster);
            }
        }
    }
    Ok(())
}

/// Lets the other documents for the same repositories take pushes again, if they had given way to an earlier lead.
fn lift_fences(state: &State<'_>, leading: &FollowRecord, others: &mut [FollowRecord]) {
    for other in others.iter_mut().filter(|other| other.scope.overlaps(&leading.scope)) {
        if matches!(&other.role, FollowRole::Superseded { by, .. } if leading.standing.lead.is_after(by)) {
            other.role = FollowRole::Leading;
            other.standing.lead = leading.standing.lead.clone();
            other.since = state.index();
        }
    }
}

/// Lets the other documents stop waiting for a person, if they have given way for repositories that this site now follows.
fn settle_fences(state: &State<'_>, following: &FollowRecord, others: &mut [FollowRecord]) {
    for other in others {
        if matches!(&other.role, FollowRole::Superseded { scope, .. } if following.scope.includes(scope)) {
            other.role = FollowRole::Leading;
            other.since = state.index();
        }
    }
}

fn add_source_caches(record: &mut FollowRecord, caches: &FollowScope) {
    let all = record.standing.source_caches.union(caches);
    record.standing.source_caches = if all.0.len() > SOURCE_CACHES_MAX { record.scope.clone() } else { all };
}

/// Takes the role from a backup, unless this site already knows of a later one.
fn restore(state: &State<'_>, record: &mut FollowRecord, saved: &SavedRole) {
    let is_undecided = matches!(record.role, FollowRole::Joining(_)) && !record.lead().is_after(&saved.lead);
    if !is_undecided && !saved.lead.is_after(&record.lead()) {
        return;
    }
    record.role = saved.role.clone();
    record.source = saved.source;
    record.position = None;
    record.is_exact = false;
    record.may_delete = false;
    let has_taken_over = saved.role == FollowRole::Leading && saved.lead.is_after(&Lead::default());
    record.advanced = if has_taken_over { state.index() } else { 0 };
    let caches = record.standing.caches.take().or(Some(FollowScope::default()));
    record.standing =
        Standing { lead: saved.lead.clone(), clusters: saved.clusters.clone(), caches, ..Standing::default() };
}

fn declare(state: &State<'_>, record: &mut FollowRecord, document: u64, scope: &FollowScope) -> Applied {
    let key = keys::document_version(&record.name, document);
    let is_newest = state.first_after(&keys::document(&record.name), None)?.is_some_and(|(newest, _)| newest == key);
    if !is_newest || state.get::<DocumentVersion>(&key)?.is_none_or(|version| version.text.is_none()) {
        return changed(&record.name);
    }
    if record.role == FollowRole::HandingOver && record.scope != *scope {
        return conflict("the repositories cannot change during a hand-over".to_owned());
    }
    if !record.scope.includes(scope) {
        record.is_exact = false;
        record.may_delete = false;
    }
    record.document = document;
    record.scope = scope.clone();
    Ok(Ok(Outcome::Done))
}

fn define(
    state: &State<'_>,
    record: &mut FollowRecord,
    document: u64,
    scope: &FollowScope,
    caches: &FollowScope,
    copies_accounts: bool,
) -> Applied {
    if let Err(refusal) = declare(state, record, document, scope)? {
        return Ok(Err(refusal));
    }
    let site = state.get(&keys::cluster_id())?.unwrap_or_default();
    let adds_accounts = copies_accounts && !record.standing.copies_accounts;
    record.standing.copies_accounts = copies_accounts;
    match record.standing.caches.replace(caches.clone()) {
        None if record.has_taken_over() && record.standing.lead == Lead::default() => {
            record.standing.lead = Lead { is_take_over: true, time_ms: record.since_ms, site, ..Lead::default() };
        }
        Some(former) if (former != *caches || adds_accounts) && record.role.copies() => {
            record.is_exact = false;
            record.may_delete = false;
            // The worker that has not compared all of this must not advance any more.
            record.advanced = state.index();
            record.standing.left_out = None;
        }
        _ => {}
    }
    if record.standing.lead.site.is_nil() && record.role == FollowRole::Leading {
        record.standing.lead.site = site;
    }
    Ok(Ok(Outcome::Done))
}

fn changed(name: &DocumentName) -> Applied {
    conflict(format!("the state of {name} has changed in the meantime"))
}

fn conflict(reason: String) -> Applied {
    Ok(Err(Refusal::FollowConflict(reason)))
}
