//! Turns documents into one change: compares them with those in force, and proposes what differs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use actix_web::ResponseError as _;
use actix_web::http::StatusCode;
use flotilla_raft::command::{DocumentBatch, RestoreAction};
use flotilla_raft::second_site::{FollowRole, FollowScope};
use flotilla_raft::secrets::{AccountOrigin, RevocationRecords, SecretIndex as _, SecretTerms};
use flotilla_raft::{Command, DocumentCondition, DocumentKind, DocumentName, Refusal, Registry, WholeState as _};
use flotilla_storage::StorageError;
use tokio::sync::Mutex;

use super::copies::{CopyChanges, CopyHandling};
use super::{ChangedDocument, DocumentResult, refused};
use crate::api::{propose, require_level};
use crate::documents::access_review::{AccessReview, ChangeAuthor};
use crate::documents::content::DocumentContent;
use crate::documents::delegation::{has_teams, is_retention};
use crate::documents::in_force::DocumentError;
use crate::documents::issuer::login_note;
use crate::documents::merge::{Merge, MergeError, Origin};
use crate::documents::ownership::Ownership;
use crate::documents::restoring::{beneath_git, keep_declared_secrets};
use crate::documents::retention::RetentionRules;
use crate::documents::screening::Screened;
use crate::documents::source::SyncWarning;
use crate::documents::team_review::{TeamReview, keep_teams};
use crate::documents::teams::Teams;
use crate::documents::{self, Document, SpaceChange, account_changes, footprint};
use crate::events::hooks::{filter_warning, receiver_warnings};
use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;

/// How often a change of retention rules is tried while other nodes change other documents with such rules.
pub(super) const ATTEMPTS_MAX: usize = 50;

/// How often a change is planned while others change the same passwords and tokens.
const PLANS_MAX: usize = 3;

/// Goes with the warnings about retention rules, which mostly suggest a wider pattern.
const WIDER_RETENTION: &str =
    "a rule for more repositories deletes more tags: try a correction with `flotilla retention plan -f FILE` first";

/// A node changes retention rules for one request at a time, so that only nodes compete.
static CHANGING_RETENTION: Mutex<()> = Mutex::const_new(());

/// Changes documents, and waits until no reachable node uses the former ones: somebody may just have lost a permission.
pub(in crate::api) async fn change(node: &Node, command: Command) -> Result<u64, HttpError> {
    let revision = propose(node, command).await?;
    node.consensus.wait_applied_everywhere(revision).await;
    Ok(revision)
}

/// The response if a command for accounts cannot be made.
pub(in crate::api) fn unavailable(error: anyhow::Error) -> HttpError {
    HttpError::unavailable(format!("{error:#}"))
}

/// Plans and makes a change again if apply has found a conflict that the plan did not foresee.
pub(super) async fn replanning<T, F>(attempt: impl Fn() -> F) -> Result<T, HttpError>
where
    F: Future<Output = Result<T, HttpError>>,
{
    for _ in 1..PLANS_MAX {
        match attempt().await {
            Err(error) if error.status_code() == StatusCode::CONFLICT => {}
            result => return result,
        }
    }
    attempt().await
}

/// Applies some documents and deletes others, in one change.
pub(super) async fn commit(
    node: &Node,
    put: Vec<Document>,
    deleted: Vec<DocumentName>,
    condition: Option<DocumentCondition>,
    terms: Terms,
) -> Result<u64, HttpError> {
    let secrets = terms.secrets();
    let propose_batch = |batch: DocumentBatch| async move {
        if let Origin::Restore { made_ms } = terms.origin {
            let accounts = account_changes::change(&node.consensus, batch, secrets).await.map_err(unavailable)?;
            let action = RestoreAction::Documents { change: Box::new(accounts), made_ms };
            return change(node, Command::Restore(Box::new(action))).await;
        }
        change(node, account_changes::command(&node.consensus, batch, secrets).await.map_err(unavailable)?).await
    };
    let bears_on_retention = |name: &DocumentName| is_retention(name) || has_teams(name);
    let has_retention = put.iter().map(|document| &document.name).chain(&deleted).any(bears_on_retention);
    if !has_retention {
        return propose_batch(documents::batch(put, deleted, condition, None)).await;
    }
    let _turn = CHANGING_RETENTION.lock().await;
    let mut refusal = None;
    for _ in 0..ATTEMPTS_MAX {
        node.consensus.read_barrier().await?;
        let space = space_change(node, &put, &deleted).await?;
        let known = space.as_ref().map(|space| space.revision);
        // Nothing else has changed, so the request's own condition has failed.
        if let Some((_, error)) = refusal.take_if(|(before, _)| *before == known) {
            return Err(error);
        }
        match propose_batch(documents::batch(put.clone(), deleted.clone(), condition, space)).await {
            Err(error) if error.status_code() == StatusCode::PRECONDITION_FAILED => refusal = Some((known, error)),
            result => return result,
        }
    }
    Err(HttpError::unavailable("other retention rules keep changing; try again"))
}

/// What a change does to the rules about space.
pub(super) async fn space_change(
    node: &Node,
    put: &[Document],
    deleted: &[DocumentName],
) -> Result<Option<SpaceChange>, HttpError> {
    let registry = node.consensus.registry().clone();
    let in_force = node.documents.clone();
    let put = put.to_vec();
    let deleted = deleted.to_vec();
    blocking_http(move || in_force.space_change(&registry, &put, &deleted).map_err(unknown_retention)).await
}

/// The retention rules after a change.
pub(in crate::api) async fn retention_with(
    node: &Node,
    put: Vec<Document>,
    deleted: Vec<DocumentName>,
) -> Result<RetentionRules, HttpError> {
    let registry = node.consensus.registry().clone();
    let in_force = node.documents.clone();
    blocking_http(move || in_force.retention_with(&registry, &put, &deleted).map_err(unknown_retention)).await
}

fn unknown_retention(error: DocumentError) -> HttpError {
    match error {
        DocumentError::Storage(error) => error.into(),
        unreadable => HttpError::conflict(format!("{unreadable}: correct or delete it first")),
    }
}

/// Applies the documents that differ from the versions in force.
pub(in crate::api) async fn put_all(
    node: &Node,
    documents: Vec<Document>,
    expected: Option<u64>,
) -> Result<Vec<ChangedDocument>, HttpError> {
    put_on_terms(node, documents, Vec::new(), Terms::at(expected)).await
}

/// What a request says about its documents.
#[derive(Clone, Copy, Default)]
pub(crate) struct Terms {
    /// The revision that each must have.
    pub(super) expected: Option<u64>,
    /// The revision after which none may have changed.
    pub(super) unchanged_since: Option<u64>,
    pub(super) origin: Origin,
    /// Whether an administrator wants ended passwords and tokens back.
    pub(super) revives_secrets: bool,
    pub(super) is_dry_run: bool,
}

impl Terms {
    /// The terms for documents that must each have a revision, if one is given.
    pub(super) fn at(expected: Option<u64>) -> Self {
        let origin = if expected.is_some() { Origin::Edit } else { Origin::Person };
        Self { expected, origin, ..Self::default() }
    }

    /// The terms for documents that were read at a revision, and must not have changed since.
    pub(crate) fn since(revision: u64, is_dry_run: bool) -> Self {
        Self { unchanged_since: Some(revision), is_dry_run, origin: Origin::Edit, ..Self::default() }
    }

    /// Whether their author has seen the versions that they replace.
    fn has_read(self) -> bool {
        let is_conditional = self.expected.is_some() || self.unchanged_since.is_some();
        self.origin == Origin::Edit || (self.origin == Origin::Rollback && is_conditional)
    }

    fn secrets(self) -> SecretTerms {
        let origin = if self.origin.is_backup() { AccountOrigin::Restored } else { AccountOrigin::Applied };
        SecretTerms { origin, revives: self.revives_secrets }
    }

    /// A command that has read one document to change it must not print a password that does not work.
    fn copies(self) -> CopyHandling {
        match self.expected {
            _ if self.origin == Origin::Git || self.origin.is_backup() => CopyHandling::Skip,
            Some(_) => CopyHandling::EndOrRefuse,
            None => CopyHandling::EndOrSkip,
        }
    }
}

/// Applies the documents that differ from the versions in force, and deletes others in the same change. Passwords and tokens
/// that an account cannot get are left out with a warning.
pub(super) async fn put_on_terms(
    node: &Node,
    mut documents: Vec<Document>,
    mut deleted: Vec<DocumentName>,
    terms: Terms,
) -> Result<Vec<ChangedDocument>, HttpError> {
    node.consensus.read_barrier().await?;
    let copies = CopyChanges::take(node, &mut documents, &mut deleted, terms.copies()).await?;
    let put = || Box::pin(put_once(node, documents.clone(), deleted.clone(), terms));
    let mut changes = replanning(put).await?;
    changes.extend(if terms.is_dry_run { copies.results } else { end_copies(node, copies).await? });
    Ok(changes)
}

/// Ends the secrets that a request has taken from copies. Returns what the client is told about these.
pub(super) async fn end_copies(node: &Node, copies: CopyChanges) -> Result<Vec<ChangedDocument>, HttpError> {
    if !copies.ended.is_empty() {
        let command = account_changes::addition(&node.consensus, RevocationRecords::new(), copies.ended).await;
        change(node, command.map_err(unavailable)?).await?;
    }
    Ok(copies.results)
}

/// Compares a change with the documents in force. Returns what the client is told, and the documents that differ. `owned`
/// has the teams of a client that is no administrator, and must not learn about others.
pub(super) async fn plan(
    node: &Node,
    documents: Vec<Document>,
    gone: Vec<DocumentName>,
    terms: Terms,
    owned: Option<Teams>,
) -> Result<(Vec<ChangedDocument>, Vec<Document>), HttpError> {
    let registry = node.consensus.registry().clone();
    let in_force = node.documents.clone();
    let config = node.config.clone();
    let members = node.consensus.members();
    let now_ms = node.consensus.now_ms();
    let applied = node.consensus.applied_index();
    let actor = flotilla_raft::actor::current();
    let level = node.consensus.level();
    blocking_http(move || {
        let mut documents = documents;
        let mut kept = match terms.origin {
            Origin::Restore { .. } => beneath_git(&registry, &mut documents)?,
            Origin::Backup if !terms.revives_secrets => keep_declared_secrets(&registry, &mut documents)?,
            _ => Vec::new(),
        };
        if terms.origin.is_backup() {
            kept.extend(keep_teams(&registry, &mut documents)?);
        }
        let teams = TeamReview::of(&registry, &in_force, &documents, &gone)?;
        if let Some(contradiction) = teams.contradiction()
            && !terms.origin.is_backup()
        {
            return Err(refused(contradiction));
        }
        check_follows(&registry, &documents, &gone)?;
        check_unchanged(&registry, &gone, terms.unchanged_since)?;
        let defined = in_force.defined_with(&registry, &documents, &gone)?;
        let touched = Vec::from_iter(documents.iter().map(|document| &document.name).chain(&gone).cloned());
        let mut changes = Vec::new();
        let mut differing = Vec::new();
        for SyncWarning { document, reason } in kept {
            changes.push(ChangedDocument::skipped(document, applied, reason));
        }
        let Screened { documents, rewritten, skipped, warnings: mut about_secrets } =
            Screened::new(&registry, documents, &gone, terms.secrets())?;
        if owned.is_some()
            && let Some(name) = about_secrets.keys().next()
        {
            // The warnings name other robots, and options for administrators.
            let robot = name.name();
            let advice = format!("`flotilla robot token {robot}` or `flotilla robot add` creates a new one");
            return Err(refused(format_args!(
                "{name}: a token has been revoked or belongs to another robot; {advice}"
            )));
        }
        let mut about_secrets = |name: &DocumentName| about_secrets.remove(name).unwrap_or_default();
        let merge =
            Merge { registry: &registry, in_force: &in_force, followed: &FollowScope::default(), level, now_ms };
        for mut document in documents {
            let text = std::mem::take(&mut document.text);
            document.text = match merge.text(&document.name, text, terms.origin, &mut document.warnings) {
                Ok(Some(text)) => text,
                Ok(None) => continue,
                Err(MergeError::Storage(error)) => return Err(error.into()),
                Err(MergeError::Invalid(invalid)) => return Err(refused(invalid)),
            };
            if !terms.origin.is_backup() {
                check_no_secret(&registry, &document, &config.secrets_dir)?;
            }
            let flaw = document
                .flaw
                .take()
                .or_else(|| Some(format!("{}: {}", document.name, defined.flaw(&document.references)?)));
            match &flaw {
                // The nodes have had this text before, so none is too old for it.
                _ if was_in_force(&registry, &document)? => document.level = 0,
                Some(flaw) if !terms.origin.is_backup() => return Err(refused(flaw)),
                _ => {}
            }
            let (revision, result) = compare(&registry, &document, terms)?;
            let mut change = ChangedDocument::new(document.name.clone(), revision, result);
            change.warnings.extend(flaw);
            if let Some(teams) = &owned {
                change.warnings.extend(defined.warnings_for_owner(&document.references));
                change
                    .warnings
                    .extend(Ownership { registry: &registry, in_force: &in_force, teams }.warnings(&document)?);
                change.warnings.extend(document.references.folders(&registry)?);
            } else if terms.origin.is_backup()
                && matches!(document.name.kind(), DocumentKind::Access | DocumentKind::Robot)
            {
                // A large backup arrives in several parts, so what these documents refer to may be in a later one.
                if let DocumentContent::Access(rules) = &document.content {
                    change.warnings.extend(teams.restore_warnings(&document.name, rules)?);
                }
            } else {
                change.warnings.extend(defined.warnings(&document.references, &config.tls.names));
                change.warnings.extend(document.references.folders(&registry)?);
                change.warnings.extend(defined.unknown_hosts(&document.references, &config.tls.names, &registry)?);
                change.warnings.extend(teams.warnings(&document.name, Some(&document.content))?);
            }
            change.warnings.append(&mut document.warnings);
            change.warnings.extend(filter_warning(&document, &registry, &in_force)?);
            change.warnings.extend(receiver_warnings(&document, Some(config.secrets_dir.as_path())));
            if document.name.kind() == DocumentKind::Retention && !change.warnings.is_empty() {
                change.notes.push(WIDER_RETENTION.to_owned());
            }
            change.warnings.extend(about_secrets(&document.name));
            if let DocumentContent::Issuer(issuer) = &document.content {
                change.notes.push(login_note(issuer, &members));
            }
            if terms.is_dry_run && rewritten.contains(&document.name) {
                change.text = Some(document.text.clone());
            }
            changes.push(change);
            if result != DocumentResult::Unchanged {
                differing.push(document);
            }
        }
        for name in skipped {
            let warnings = Vec::from_iter(about_secrets(&name));
            changes.push(ChangedDocument { warnings, ..ChangedDocument::new(name, applied, DocumentResult::Skipped) });
        }
        for name in &gone {
            let mut change = ChangedDocument::new(name.clone(), 0, DocumentResult::Deleted);
            change.warnings = in_force.deletion_warnings(&registry, name, &touched)?;
            change.warnings.extend(teams.warnings(name, None)?);
            changes.push(change);
        }
        if !terms.origin.is_backup() || owned.is_some() {
            footprint::check_change(&in_force.footprints(&registry)?, &differing, &gone, level, owned.is_some())
                .map_err(refused)?;
        }
        if !terms.origin.is_backup() {
            let author = ChangeAuthor { name: &actor, owned: owned.as_ref(), has_read: terms.has_read() };
            add_consequences(
                &AccessReview::of(&registry, &in_force, author, &differing, &gone)?,
                &differing,
                &mut changes,
            )?;
        }
        Ok::<_, HttpError>((changes, differing))
    })
    .await
}

/// Adds to each change what it means for who has access. Does blocking I/O.
fn add_consequences(
    review: &AccessReview<'_>,
    put: &[Document],
    changes: &mut [ChangedDocument],
) -> Result<(), StorageError> {
    let put = BTreeMap::from_iter(put.iter().map(|document| (&document.name, document)));
    for change in changes.iter_mut().filter(|change| change.result.is_made()) {
        let found = review.consequences(&change.document, put.get(&change.document).copied())?;
        change.needs_confirmation = !found.warnings.is_empty();
        change.rights = found.rights;
        change.warnings.extend(found.warnings);
        change.notes.extend(found.notes);
    }
    Ok(())
}

async fn put_once(
    node: &Node,
    documents: Vec<Document>,
    deleted: Vec<DocumentName>,
    terms: Terms,
) -> Result<Vec<ChangedDocument>, HttpError> {
    node.consensus.read_barrier().await?;
    // These documents and restores are merged with what is in force, so apply must refuse them if that changes in between.
    let applied = node.consensus.applied_index();
    let is_merged =
        documents.iter().any(|it| matches!(it.name.kind(), DocumentKind::Revocations | DocumentKind::Scanner));
    let merged_at = (is_merged || matches!(terms.origin, Origin::Restore { .. })).then_some(applied);
    let terms = Terms { unchanged_since: terms.unchanged_since.or(merged_at), ..terms };
    let (mut changes, differing) = plan(node, documents, deleted.clone(), terms, None).await?;
    if terms.is_dry_run || (differing.is_empty() && deleted.is_empty()) {
        return Ok(changes);
    }

    require_level(node, differing.iter().map(|document| document.level).max().unwrap_or_default()).await?;
    let made: Vec<_> = changes.iter_mut().filter(|change| change.result.is_made()).collect();
    let condition = match (terms.expected, terms.unchanged_since, made.as_slice()) {
        (Some(expected), ..) => Some(DocumentCondition::At(expected)),
        (_, Some(_), [only]) if deleted.is_empty() => Some(DocumentCondition::At(only.revision)),
        (_, Some(since), _) => Some(DocumentCondition::UnchangedSince(since)),
        _ => None,
    };
    let revision = commit(node, differing, deleted, condition, terms).await?;
    for change in made {
        change.revision = revision;
    }
    Ok(changes)
}

/// Refuses a secret in place of the name of its file, unless the history has this text already. Does blocking I/O.
fn check_no_secret(registry: &Registry, document: &Document, secrets_dir: &Path) -> Result<(), HttpError> {
    let Some(file) = document.references.files.iter().find(|file| file.is_pasted_secret(secrets_dir)) else {
        return Ok(());
    };
    if was_in_force(registry, document)? {
        return Ok(());
    }
    Err(refused(format_args!("{}: {}", document.name, file.secret_refusal())))
}

/// Refuses two documents that would follow the same repository. The second would never take effect. Does blocking I/O.
fn check_follows(registry: &Registry, documents: &[Document], deleted: &[DocumentName]) -> Result<(), HttpError> {
    let (leading, mut kept): (Vec<_>, Vec<_>) =
        registry.follows()?.into_iter().partition(|it| it.role == FollowRole::Leading);
    kept.retain(|it| !matches!(it.role, FollowRole::Released | FollowRole::Superseded { .. }));
    kept.retain(|it| !deleted.contains(&it.name) && documents.iter().all(|document| document.name != it.name));
    let mut scopes = Vec::from_iter(kept.into_iter().map(|it| (it.name, it.scope)));
    for Document { name, content, .. } in
        documents.iter().filter(|it| leading.iter().all(|other| other.name != it.name))
    {
        let DocumentContent::Follow(follow) = content else { continue };
        let scope = follow.scope.clone();
        if let Some((other, _)) = scopes.iter().find(|(_, other)| other.overlaps(&scope)) {
            return Err(refused(format_args!(
                "{name}: repositories: {other} follows some of them already; narrow one of the two"
            )));
        }
        scopes.push((name.clone(), scope));
    }
    Ok(())
}

/// Refuses to delete documents that were put after a revision. Does blocking I/O.
fn check_unchanged(registry: &Registry, deleted: &[DocumentName], since: Option<u64>) -> Result<(), HttpError> {
    for name in deleted {
        let current = registry.document_version(name, None)?.map_or(0, |(began, _)| began);
        if since.is_some_and(|since| current > since) {
            return Err(Refusal::DocumentChanged { name: name.clone(), current }.into());
        }
    }
    Ok(())
}

/// The revision of the version in force, 0 for none, and what applying the document would do. Does blocking I/O.
fn compare(registry: &Registry, document: &Document, terms: Terms) -> Result<(u64, DocumentResult), HttpError> {
    let name = &document.name;
    let (last_change, text) =
        registry.document_version(name, None)?.map_or((0, None), |(began, version)| (began, version.text));
    let current = if text.is_some() { last_change } else { 0 };
    // Old data may have retention documents whose rules apply was never told.
    let is_complete = name.kind() != DocumentKind::Retention || registry.has_space_rules()?;
    let disabled = if terms.revives_secrets { registry.disabled_secrets()? } else { BTreeSet::new() };
    let revives = !disabled.is_empty() && registry.held_by(name)?.iter().any(|secret| disabled.contains(&secret.named));
    if is_complete
        && !revives
        && text.as_ref() == Some(&document.text)
        && terms.expected.is_none_or(|expected| expected == current)
    {
        return Ok((current, DocumentResult::Unchanged));
    }
    if terms.unchanged_since.is_some_and(|since| last_change > since) {
        return Err(Refusal::DocumentChanged { name: name.clone(), current }.into());
    }
    Ok((current, if text.is_some() { DocumentResult::Changed } else { DocumentResult::Created }))
}

/// Whether the history of a document has this text. Does blocking I/O.
fn was_in_force(registry: &Registry, document: &Document) -> Result<bool, StorageError> {
    let mut before = None;
    while let Some((revision, version)) = registry.document_version(&document.name, before)? {
        if version.text.is_some_and(|text| document.repeats(&text)) {
            return Ok(true);
        }
        before = Some(revision);
    }
    Ok(false)
}
