//! Compares a change with the documents in force: what is stored for each, and what its author should know. Does blocking I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use flotilla_raft::second_site::FollowRole;
use flotilla_raft::secrets::{AccountOrigin, SecretIndex as _, SecretTerms};
use flotilla_raft::{DocumentKind, DocumentName, Member, Refusal, Registry};
use flotilla_storage::StorageError;

use super::access_review::{AccessReview, ChangeAuthor};
use super::content::DocumentContent;
use super::issuer::login_note;
use super::merge::{Merge, Origin};
use super::outcome::{ChangedDocument, DocumentResult};
use super::ownership::Ownership;
use super::references::Defined;
use super::restoring::{beneath_git, keep_declared_secrets};
use super::screening::Screened;
use super::source::SyncWarning;
use super::team_review::{TeamReview, keep_teams};
use super::teams::Teams;
use super::{ChangeError, Document, footprint};
use crate::process::config::Config;

/// Goes with the warnings about retention rules, which mostly suggest a wider pattern.
const WIDER_RETENTION: &str =
    "a corrected pattern may delete more tags: try it first with `flotilla retention plan -f FILE`";

/// What a request says about its documents.
#[derive(Clone, Copy, Default)]
pub(crate) struct Terms {
    /// The revision that each must have.
    pub(crate) expected: Option<u64>,
    /// The revision after which none may have changed.
    pub(crate) unchanged_since: Option<u64>,
    pub(crate) origin: Origin,
    /// Whether an administrator wants revoked passwords and tokens back.
    pub(crate) revives_secrets: bool,
    pub(crate) is_dry_run: bool,
}

impl Terms {
    /// The terms for documents that must each have a revision, if one is given.
    pub(crate) fn at(expected: Option<u64>) -> Self {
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

    /// The rules by which apply treats their passwords and tokens.
    pub(crate) fn secrets(self) -> SecretTerms {
        let origin = if self.origin.is_backup() { AccountOrigin::Restored } else { AccountOrigin::Applied };
        SecretTerms { origin, revives: self.revives_secrets }
    }
}

/// What a change would do.
#[derive(Default)]
pub(crate) struct ChangePlan {
    /// What the client is told.
    pub(crate) changes: Vec<ChangedDocument>,
    /// The documents to store.
    pub(crate) differing: Vec<Document>,
}

/// Plans one change.
pub(crate) struct ChangePlanner<'a> {
    pub(crate) merge: Merge<'a>,
    pub(crate) config: &'a Config,
    pub(crate) members: &'a [Member],
    /// The revision that is reported for documents that are left out.
    pub(crate) applied: u64,
    pub(crate) actor: &'a str,
    /// The teams of a client that is no administrator, and must not learn about others.
    pub(crate) owned: Option<&'a Teams>,
    pub(crate) terms: Terms,
}

impl ChangePlanner<'_> {
    /// Plans to apply some documents and to delete others. Passwords and tokens that an account cannot get are left out with
    /// a warning.
    pub(crate) fn plan(&self, mut put: Vec<Document>, deleted: &[DocumentName]) -> Result<ChangePlan, ChangeError> {
        let Merge { registry, in_force, .. } = self.merge;
        let terms = self.terms;
        let mut plan = ChangePlan::default();
        for SyncWarning { document, reason } in self.leave_out_of_backup(&mut put)? {
            plan.changes.push(ChangedDocument::skipped(document, self.applied, reason));
        }
        let teams = TeamReview::of(registry, in_force, &put, deleted)?;
        if let Some(contradiction) = teams.contradiction()
            && !terms.origin.is_backup()
        {
            return Err(ChangeError::invalid(contradiction));
        }
        if !terms.origin.is_backup()
            && let Some(publication) = teams.unintended_publication()?
        {
            return Err(ChangeError::invalid(publication));
        }
        check_follows(registry, &put, deleted)?;
        check_unchanged(registry, deleted, terms.unchanged_since)?;
        let defined = in_force.defined_with(registry, &put, deleted)?;
        let touched = Vec::from_iter(put.iter().map(|document| &document.name).chain(deleted).cloned());

        let mut screened = self.screen(put, deleted)?;
        for document in screened.documents {
            let Some(mut document) = self.merge.document(document, terms.origin)? else { continue };
            let mut change = self.review(&mut document, &defined, &teams)?;
            change.warnings.extend(screened.warnings.remove(&document.name).unwrap_or_default());
            if terms.is_dry_run && screened.rewritten.contains(&document.name) {
                change.text = Some(document.text.clone());
            }
            if change.result != DocumentResult::Unchanged {
                plan.differing.push(document);
            }
            plan.changes.push(change);
        }
        for name in screened.skipped {
            let mut change = ChangedDocument::new(name, self.applied, DocumentResult::Skipped);
            change.warnings.extend(screened.warnings.remove(&change.document).unwrap_or_default());
            plan.changes.push(change);
        }
        for name in deleted {
            let mut change = ChangedDocument::new(name.clone(), 0, DocumentResult::Deleted);
            change.warnings = in_force.deletion_warnings(registry, name, &touched)?;
            change.warnings.extend(teams.warnings(name, None)?);
            plan.changes.push(change);
        }
        if !terms.origin.is_backup() {
            let footprints = in_force.footprints(registry)?;
            footprint::check_change(&footprints, &plan.differing, deleted, self.merge.level, self.owned.is_some())?;
            let author = ChangeAuthor {
                name: self.actor,
                owned: self.owned,
                has_read: terms.has_read(),
                only_creates: terms.expected == Some(0),
            };
            let review = AccessReview::of(registry, in_force, author, &plan.differing, deleted)?;
            add_consequences(&review, &plan.differing, &mut plan.changes)?;
        }
        Ok(plan)
    }

    /// Takes out the documents of a backup that must not replace those in force, and says why.
    fn leave_out_of_backup(&self, put: &mut Vec<Document>) -> Result<Vec<SyncWarning>, StorageError> {
        let registry = self.merge.registry;
        let mut left_out = match self.terms.origin {
            Origin::Restore { .. } => beneath_git(registry, put)?,
            Origin::Backup if self.terms.revives_secrets => Vec::new(),
            Origin::Backup => keep_declared_secrets(registry, put)?,
            _ => return Ok(Vec::new()),
        };
        left_out.extend(keep_teams(registry, put)?);
        Ok(left_out)
    }

    fn screen(&self, put: Vec<Document>, deleted: &[DocumentName]) -> Result<Screened, ChangeError> {
        let screened = Screened::new(self.merge.registry, put, deleted, self.terms.secrets())?;
        match screened.warnings.keys().next() {
            // The warnings name other robots, and options for administrators.
            Some(name) if self.owned.is_some() => Err(ChangeError::invalid(format_args!(
                "{name}: a token has been revoked or belongs to another robot; `flotilla robot token {}` or \
                 `flotilla robot add` creates a new one",
                name.name()
            ))),
            _ => Ok(screened),
        }
    }

    /// Checks a merged document, and says what storing it would do.
    fn review(
        &self,
        document: &mut Document,
        defined: &Defined,
        teams: &TeamReview<'_>,
    ) -> Result<ChangedDocument, ChangeError> {
        let Merge { registry, in_force, .. } = self.merge;
        let is_backup = self.terms.origin.is_backup();
        if !is_backup {
            check_no_secret(registry, document, &self.config.secrets_dir)?;
        }
        let Document { name, references, content, .. } = &*document;
        let flaw = document.flaw.clone().or_else(|| Some(format!("{name}: {}", defined.flaw(references)?)));
        let is_known = was_in_force(registry, document)?;
        if let Some(flaw) = &flaw
            && !is_known
            && !is_backup
        {
            return Err(ChangeError::invalid(flaw));
        }

        let (revision, result) = compare(registry, document, self.terms)?;
        let mut change = ChangedDocument::new(name.clone(), revision, result);
        change.warnings.extend(flaw);
        if let Some(teams) = self.owned {
            change.warnings.extend(defined.warnings_for_owner(references));
            change.warnings.extend(Ownership { registry, in_force, teams }.warnings(document)?);
            change.warnings.extend(references.folders(registry)?);
        } else if is_backup && matches!(name.kind(), DocumentKind::Access | DocumentKind::Robot) {
            // A large backup arrives in several parts, so what these documents refer to may be in a later one.
            if let DocumentContent::Access(rules) = content {
                change.warnings.extend(teams.restore_warnings(name, rules)?);
            }
        } else {
            let hosts = &self.config.tls.names;
            change.warnings.extend(defined.warnings(references, hosts));
            change.warnings.extend(references.folders(registry)?);
            change.warnings.extend(defined.unknown_hosts(references, hosts, registry)?);
            change.warnings.extend(teams.warnings(name, Some(content))?);
        }
        change.warnings.extend_from_slice(&document.warnings);
        match content {
            DocumentContent::Retention(_) if !change.warnings.is_empty() => {
                change.notes.push(WIDER_RETENTION.to_owned());
            }
            DocumentContent::Issuer(issuer) => change.notes.push(login_note(issuer, self.members)),
            _ => {}
        }
        if is_known {
            // The nodes have had this text before, so none is too old for it.
            document.level = 0;
        }
        Ok(change)
    }
}

/// Adds to each change what it means for who has access.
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

/// Refuses a secret in place of the name of its file, unless the history has this text already.
fn check_no_secret(registry: &Registry, document: &Document, secrets_dir: &Path) -> Result<(), ChangeError> {
    let Some(file) = document.references.files.iter().find(|file| file.is_pasted_secret(secrets_dir)) else {
        return Ok(());
    };
    if was_in_force(registry, document)? {
        return Ok(());
    }
    Err(ChangeError::invalid(format_args!("{}: {}", document.name, file.secret_refusal())))
}

/// Refuses two documents that would follow the same repository. The second would never take effect.
fn check_follows(registry: &Registry, documents: &[Document], deleted: &[DocumentName]) -> Result<(), ChangeError> {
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
            return Err(ChangeError::invalid(format_args!(
                "{name}: repositories: {other} follows some of them already; narrow one of the two"
            )));
        }
        scopes.push((name.clone(), scope));
    }
    Ok(())
}

/// Refuses to delete documents that were put after a revision.
fn check_unchanged(registry: &Registry, deleted: &[DocumentName], since: Option<u64>) -> Result<(), ChangeError> {
    for name in deleted {
        let current = registry.document_version(name, None)?.map_or(0, |(began, _)| began);
        if since.is_some_and(|since| current > since) {
            return Err(Refusal::DocumentChanged { name: name.clone(), current }.into());
        }
    }
    Ok(())
}

/// The revision of the version in force, 0 for none, and what applying the document would do.
fn compare(registry: &Registry, document: &Document, terms: Terms) -> Result<(u64, DocumentResult), ChangeError> {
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

/// Whether the history of a document has this text.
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
