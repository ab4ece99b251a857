//! Changes the records of `follow` documents: their roles, and how far they have followed (invariant I40).

use flotilla_storage::StorageError;
use flotilla_storage::planted::Bug;

use super::read_only::{forget_primary, records};
use super::{Applied, State, accounts, documents, followed_images, keys, repositories};
use crate::answer::{Outcome, Refusal};
use crate::command::{DocumentChange, FirstRole, FollowAction, FollowCommand, FollowStart};
use crate::document_kind::DocumentKind;
use crate::level;
use crate::names::DocumentName;
use crate::records::DocumentVersion;
use crate::second_site::{
    FollowLag, FollowRecord, FollowRole, FollowScope, Lead, PrimaryPosition, SavedRole, Standing,
};
use crate::second_site_records::FollowRecords;

/// The maximum number of records. It is small because every push reads all of them.
const FOLLOWS_MAX: usize = 64;

/// The maximum number of the primary's caches that a record lists. With more, the whole scope counts as a cache there.
const PRIMARY_CACHES_MAX: usize = 200;

/// How far the number of a notice may exceed those that this site knows. A later take-over must be able to exceed it.
const NOTICE_AHEAD_MAX: u64 = 1000;

/// Applies a command to the record of its document, unless the role has changed since the command was made.
pub(super) fn change(state: &mut State<'_>, command: &FollowCommand) -> Applied {
    let FollowCommand { name, since, action } = command;
    let before = records(state)?;
    let mut others = before.clone();
    let index = others.iter().position(|record| record.name == *name);
    let stored = index.map(|index| others.remove(index));
    let mut record = match (stored.clone(), action) {
        (Some(record), _) if record.since != *since => return outdated(name),
        (Some(record), FollowAction::Define { .. } | FollowAction::Restore(_))
            if record.role == FollowRole::Released =>
        {
            // The new document inherits from the released record, which `first_record` then removes.
            others.push(record);
            first_record(name, action, &mut others)
        }
        (Some(record), _) => record,
        (None, FollowAction::Declare { .. } | FollowAction::Define { .. } | FollowAction::Restore(_)) => {
            first_record(name, action, &mut others)
        }
        (None, FollowAction::GiveWay { scope, caches, to }) if state.level()? >= level::TAKE_OVER_NOTICES => {
            let decided = decided_otherwise(state, &others, to)?;
            if decided.includes(scope) {
                return conflict(
                    "a `follow` document or a later take-over decides who takes the pushes here".to_owned(),
                );
            }
            let mut record = FollowRecord::new(name.clone(), scope.clone(), FollowRole::Joining(None));
            // A record leaves these repositories alone.
            record.standing.caches = Some(caches.union(&decided));
            record
        }
        (None, _) => return outdated(name),
    };
    // The first document for the site that has taken over carries on the wait, so that `follow resume` can end it. A
    // backup brings the role before the document, and the notice may arrive before or between the two.
    if record.document == 0 && matches!(action, FollowAction::Define { .. } | FollowAction::Restore(_)) {
        let scope = record.scope.clone();
        for notice in others.extract_if(.., |other| other.is_from_notice() && scope.includes(&other.scope)) {
            record.role = notice.role;
        }
    }
    if others.len() >= FOLLOWS_MAX {
        return conflict(format!("there can be {FOLLOWS_MAX} documents of the kind follow"));
    }

    if state.restore()?.is_running() && needs_whole_site(&record, action) {
        return Ok(Err(Refusal::Restoring("this site".to_owned())));
    }

    let outcome = match apply_action(state, &mut record, &mut others, action)? {
        Ok(outcome) => outcome,
        Err(refusal) => return Ok(Err(refusal)),
    };

    let is_resumed = matches!(action, FollowAction::Resume { .. } | FollowAction::Begin { .. });
    let has_new_role_or_scope = stored.is_none_or(|stored| stored.role != record.role || stored.scope != record.scope);
    if is_resumed || has_new_role_or_scope {
        if let Some(reason) = role_conflict(state, &record, &others)? {
            return conflict(reason);
        }
        record.since = state.index();
        record.since_ms = state.time_ms();
    }
    let is_restored = matches!(action, FollowAction::Restore(_)) && state.restore()?.is_running() && !record.has_copy();
    if is_resumed || is_restored {
        forget_primary(state, name)?;
    }

    others.push(record);
    others.sort_by(|one, other| one.name.cmp(&other.name));
    if others != before {
        state.replace(keys::follows(), &FollowRecords(others))?;
    }
    Ok(Ok(outcome))
}

/// The repositories for which the notice of a take-over does not count. A document asks the other site itself, which cannot
/// be forged.
fn decided_otherwise(state: &State<'_>, records: &[FollowRecord], claimed: &Lead) -> Result<FollowScope, StorageError> {
    let mut decided = FollowScope::default();
    for record in records.iter().filter(|record| record.role != FollowRole::Released) {
        let is_later = record.lead().is_after(claimed);
        if is_later || record.is_from_notice() || documents::revision(state, &record.name)? > 0 {
            decided = decided.union(&record.scope);
        }
    }
    Ok(decided)
}

/// Whether an action relies on a comparison of the sites, which means nothing while this one is half restored.
fn needs_whole_site(record: &FollowRecord, action: &FollowAction) -> bool {
    match action {
        FollowAction::Begin { .. } | FollowAction::HandOver(_) => true,
        FollowAction::Repeat { .. } | FollowAction::StoreCopy { .. } => !record.has_copy(),
        _ => false,
    }
}

/// Creates the record of a new document. It inherits the lead of a deleted or renamed document for the same
/// repositories, and the released records that it replaces are removed from `others`.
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

    // A role from a backup brings its own lead.
    if !matches!(action, FollowAction::Restore(_)) {
        for other in others.iter().filter(|other| other.scope.overlaps(&record.scope)) {
            if other.has_taken_over() {
                record.role = FollowRole::Leading;
            }
            if other.has_taken_over() || other.role == FollowRole::Released {
                record.standing.lead = other.standing.lead.clone().later(record.standing.lead);
            }
        }
    }

    let is_full = others.len() >= FOLLOWS_MAX;
    others.retain(|other| {
        let is_replaced = other.name == *name || other.scope.overlaps(&record.scope);
        let is_dropped = other.role == FollowRole::Released && (is_replaced || is_full);
        !is_dropped
    });
    record
}

/// Why a record cannot take its new role or scope; `None` if it can.
fn role_conflict(
    state: &State<'_>,
    record: &FollowRecord,
    others: &[FollowRecord],
) -> Result<Option<String>, StorageError> {
    // Nothing may keep a site from leading, or from giving way to a later lead.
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
    if state.first_after(&keys::deletions(), None)?.is_some() {
        return Ok(Some("a repository is being deleted: try again".to_owned()));
    }
    Ok(None)
}

/// Applies an action to a record, which the caller stores.
///
/// An action that makes repositories read-only must not write rows here, because the caller may still refuse it.
fn apply_action(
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
        FollowAction::Restore(saved) => restore(state, record, saved)?,
        FollowAction::Lead => start_leading(state, record)?,
        FollowAction::TakeOver { above } => take_over(state, record, others, *above)?,
        FollowAction::KeepLeading => {
            record.role = FollowRole::Leading;
            // Otherwise, chance would decide between this site and one that is restored with an equal lead.
            if state.level()? >= level::RESTORES && record.standing.lead.site.is_nil() {
                record.standing.lead.site = state.get(&keys::cluster_id())?.unwrap_or_default();
            }
            forget_primary(state, &name)?;
        }
        FollowAction::Yield { scope, to } => {
            record.role = FollowRole::Superseded { scope: scope.clone(), by: to.clone() };
            record.is_exact = false;
        }
        FollowAction::GiveWay { scope, to, .. } if record.since == 0 => {
            let known = others.iter().map(|other| other.lead().number).max().unwrap_or(0);
            let by = Lead { number: to.number.min(known.saturating_add(NOTICE_AHEAD_MAX)), ..to.clone() };
            record.role = FollowRole::Superseded { scope: scope.clone(), by };
        }
        FollowAction::HandOver(other) if record.role == FollowRole::Leading => {
            record.role = FollowRole::HandingOver;
            record.primary = Some(*other);
            record.position = None;
            record.is_exact = false;
        }
        FollowAction::Resume { primary, position } => {
            record.primary = Some(*primary);
            start_following(state, record, position.map_or(FollowStart::Discarding, FollowStart::At));
        }
        FollowAction::Begin { primary, lead, caches, known, start } => {
            record.standing.has_own_images =
                matches!(record.role, FollowRole::Joining(_)) && *start == FollowStart::Comparing;
            record.standing.lead = lead.clone();
            record.standing.known = *known;
            record.standing.left_out = None;
            record.standing.primary_caches = FollowScope::default();
            add_primary_caches(record, caches);
            record.primary = Some(*primary);
            start_following(state, record, *start);
            settle_superseded(state, record, others);
        }
        FollowAction::Learn { lead, clusters, caches, is_other_older } => {
            record.standing.is_other_older = *is_other_older;
            if record.role == FollowRole::Following {
                record.standing.lead = record.lead().later(lead.clone());
                record.standing.clusters.clone_from(clusters);
                add_primary_caches(record, caches);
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
            let Some(refusal) = record.refusal(repository) else { return outdated(&name) };
            return repositories::erase_history(state, repository, refusal);
        }
        FollowAction::Sweep(manifests) if record.knows_caches() => followed_images::sweep(state, manifests)?,
        FollowAction::Stop(question) if matches!(record.role, FollowRole::Joining(_)) => {
            record.role = FollowRole::Joining(Some(question.clone()));
        }
        _ if record.role == FollowRole::Following => return apply_as_replica(state, record, others, action),
        _ => return outdated(&name),
    }
    Ok(Ok(Outcome::Done))
}

/// Applies the actions that are only valid while this site follows.
fn apply_as_replica(
    state: &mut State<'_>,
    record: &mut FollowRecord,
    others: &mut [FollowRecord],
    action: &FollowAction,
) -> Applied {
    match action {
        FollowAction::Bind(primary) => record.primary = record.primary.or(Some(*primary)),
        // A push arrived between the first comparison and its acceptance. No tag has been changed yet, so the site
        // takes pushes again.
        FollowAction::Stop(reason) if record.standing.has_own_images && record.advanced < record.since => {
            record.role = FollowRole::Joining(Some(reason.clone()));
        }
        FollowAction::Stop(reason) => record.role = FollowRole::Stopped(reason.clone()),
        FollowAction::Succeed { number } if *number > record.lead().number => {
            record.standing.lead = new_lead(state, *number, false)?;
            start_leading(state, record)?;
            reinstate_superseded(state, record, others);
            declare_clusters(state, record)?;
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
            return followed_images::repeat_at_level_7(state, changes, *postpones);
        }
        FollowAction::Repeat { base, changes, position, known } if *base == record.advanced => {
            let has_consent = record.has_consent();
            advance(state, record, *position);
            record.standing.known = *known;
            return followed_images::repeat(state, &record.name, changes, has_consent);
        }
        FollowAction::Sweep(manifests) => followed_images::sweep(state, manifests)?,
        FollowAction::Copied(documents) => state.replace(keys::follow_copied(record.name.name()), documents)?,
        _ => return outdated(&record.name),
    }
    Ok(Ok(Outcome::Done))
}

/// Makes the record follow, either from a known position or with a comparison.
fn start_following(state: &State<'_>, record: &mut FollowRecord, start: FollowStart) {
    record.role = FollowRole::Following;
    record.position = if let FollowStart::At(position) = start { Some(position) } else { None };
    record.is_exact = record.position.is_some();
    record.may_delete = start != FollowStart::Comparing;
    record.reached_ms = state.time_ms();
}

/// Records that changes of the primary are being applied. Without a `position`, the tags then match no revision of the
/// primary.
fn advance(state: &State<'_>, record: &mut FollowRecord, position: Option<PrimaryPosition>) {
    record.advanced = state.index();
    record.is_exact = position.is_some();
    if position.is_some() {
        record.position = position;
        record.may_delete = true;
        record.reached_ms = state.time_ms();
    }
}

/// Makes the record take pushes. The stored lag stays, without its error, so the status can still say what is missing.
fn start_leading(state: &mut State<'_>, record: &mut FollowRecord) -> Result<(), StorageError> {
    record.role = FollowRole::Leading;
    record.advanced = state.index();
    let key = keys::follow_lag(record.name.name());
    let lag: FollowLag = state.get(&key)?.unwrap_or_default();
    if record.knows_caches() {
        state.delete_long(keys::follow_copied(record.name.name()))?;
    }
    state.replace(key, &FollowLag { error: None, ..lag })
}

/// A lead of this site that begins with the current log entry.
fn new_lead(state: &State<'_>, number: u64, is_take_over: bool) -> Result<Lead, StorageError> {
    let site = state.get(&keys::cluster_id())?.unwrap_or_default();
    let by = if is_take_over { state.actor().to_owned() } else { String::new() };
    Ok(Lead { number, is_take_over, time_ms: state.time_ms(), site, by })
}

/// Makes the record lead with a number above every known one. `above` is the number that the other site has just
/// reported, or 0 if it has not answered.
fn take_over(
    state: &mut State<'_>,
    record: &mut FollowRecord,
    others: &mut [FollowRecord],
    above: u64,
) -> Result<(), StorageError> {
    let mut highest = above.max(record.lead().number);
    for other in others.iter().filter(|other| other.scope.overlaps(&record.scope)) {
        highest = highest.max(other.lead().number);
    }
    if !Bug::TakeOverKeepsNumber.is_planted() {
        record.standing.lead = new_lead(state, highest.saturating_add(1), true)?;
    }
    if state.level()? >= level::TAKE_OVER_NOTICES && !state.exists(&keys::first_announced())? {
        state.put(keys::first_announced(), &state.index())?;
    }
    start_leading(state, record)?;
    reinstate_superseded(state, record, others);
    declare_clusters(state, record)
}

/// Declares the Kubernetes clusters that reported to the primary, so that retention waits for their reports. Otherwise
/// it would delete what runs there. Clusters whose documents are refused stay in the record.
fn declare_clusters(state: &mut State<'_>, record: &mut FollowRecord) -> Result<(), StorageError> {
    for cluster in std::mem::take(&mut record.standing.clusters) {
        let Ok(name) = DocumentName::new(DocumentKind::Cluster, &cluster) else { continue };
        if state.exists(&keys::report_head(&name))? {
            continue;
        }
        let text = Some(format!("kind: cluster\nname: \"{cluster}\"\n"));
        let result = documents::change(state, &[DocumentChange { name, text }], None, None, None, &[])?;
        if result.is_err() {
            record.standing.clusters.push(cluster);
        }
    }
    Ok(())
}

/// Makes the other documents for the same repositories lead again, if they gave way to a lead that is earlier than the
/// new one.
fn reinstate_superseded(state: &State<'_>, leading: &FollowRecord, others: &mut [FollowRecord]) {
    for other in others.iter_mut().filter(|other| other.scope.overlaps(&leading.scope)) {
        if matches!(&other.role, FollowRole::Superseded { by, .. } if leading.standing.lead.is_after(by)) {
            other.role = FollowRole::Leading;
            other.standing.lead = leading.standing.lead.clone();
            other.since = state.index();
        }
    }
}

/// Ends the wait of other documents that gave way for repositories that this site follows from here on. They lead
/// again, and the following record keeps those repositories read-only.
fn settle_superseded(state: &State<'_>, following: &FollowRecord, others: &mut [FollowRecord]) {
    for other in others {
        if matches!(&other.role, FollowRole::Superseded { scope, .. } if following.scope.includes(scope)) {
            other.role = FollowRole::Leading;
            other.since = state.index();
        }
    }
}

/// Adds paths to those that have been caches at the primary.
fn add_primary_caches(record: &mut FollowRecord, caches: &FollowScope) {
    let all = record.standing.primary_caches.union(caches);
    record.standing.primary_caches = if all.0.len() > PRIMARY_CACHES_MAX { record.scope.clone() } else { all };
}

/// Takes the role from a backup, unless this site already knows of a later one.
fn restore(state: &State<'_>, record: &mut FollowRecord, saved: &SavedRole) -> Result<(), StorageError> {
    let is_restoring = state.restore()?.is_running();
    // Two sites that were installed again have only got their roles from the order in which they started.
    let follows_same_primary =
        record.role == FollowRole::Following && record.primary.is_some() && record.primary == saved.primary;
    let is_by_chance = is_restoring && !follows_same_primary && !matches!(record.role, FollowRole::Superseded { .. });
    let is_undecided = is_by_chance || matches!(record.role, FollowRole::Joining(_));
    if !saved.lead.is_after(&record.lead()) && (!is_undecided || record.lead().is_after(&saved.lead)) {
        return Ok(());
    }
    // The primary may have been restored before this site, and has a new id then.
    let keeps_primary = is_restoring && record.has_copy() && saved.role == FollowRole::Following;
    if !keeps_primary {
        record.primary = saved.primary;
    }
    if is_restoring {
        record.since = state.index();
    }
    record.role = saved.role.clone();
    record.position = None;
    record.is_exact = false;
    record.may_delete = false;
    let has_taken_over = saved.role == FollowRole::Leading && saved.lead.is_after(&Lead::default());
    record.advanced = if has_taken_over { state.index() } else { 0 };
    let caches = record.standing.caches.take().or(Some(FollowScope::default()));
    record.standing =
        Standing { lead: saved.lead.clone(), clusters: saved.clusters.clone(), caches, ..Standing::default() };
    Ok(())
}

/// Puts the version of the document at the revision `document` into effect, unless it has been replaced or deleted.
fn declare(state: &State<'_>, record: &mut FollowRecord, document: u64, scope: &FollowScope) -> Applied {
    let key = keys::document_version(&record.name, document);
    let is_newest = state.first_after(&keys::document(&record.name), None)?.is_some_and(|(newest, _)| newest == key);
    if !is_newest || state.get::<DocumentVersion>(&key)?.is_none_or(|version| version.text.is_none()) {
        return outdated(&record.name);
    }
    if record.role == FollowRole::HandingOver && record.scope != *scope {
        return conflict("the repositories cannot change during a hand-over".to_owned());
    }

    // Repositories that are added to the scope have never been compared.
    if !record.scope.includes(scope) {
        record.is_exact = false;
        record.may_delete = false;
    }
    record.document = document;
    record.scope = scope.clone();
    Ok(Ok(Outcome::Done))
}

/// Puts a version of the document into effect, together with the caches of this site and the setting `accounts`.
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

    let former_caches = record.standing.caches.replace(caches.clone());
    match former_caches {
        // The record comes from level 7, where a take-over did not store a lead.
        None if record.has_taken_over() && record.standing.lead == Lead::default() => {
            record.standing.lead = Lead { is_take_over: true, time_ms: record.since_ms, site, ..Lead::default() };
        }
        // What is copied has changed, so everything has to be compared again.
        Some(former) if (former != *caches || adds_accounts) && record.role.copies() => {
            record.is_exact = false;
            record.may_delete = false;
            // This makes apply refuse the next changes of the running worker, which has not compared them.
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

/// Refuses a command that was made for an earlier state of the record.
fn outdated(name: &DocumentName) -> Applied {
    conflict(format!("the state of {name} has changed in the meantime"))
}

fn conflict(reason: String) -> Applied {
    Ok(Err(Refusal::FollowConflict(reason)))
}
