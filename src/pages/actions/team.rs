//! The documents of the team that an action concerns: its access and retention documents, and its robots.

use std::collections::BTreeMap;

use flotilla_raft::{DocumentKind, DocumentName};

use super::step::{ActionStep, invalid};
use crate::api::documents::{DocumentChanges, DocumentResult, Terms, editing};
use crate::documents::access::Permission;
use crate::documents::teams::Team;
use crate::documents::{Document, parse_stored};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::registry::view::View;

/// A team that the client owns, or any team for an administrator.
pub(super) struct TeamDocuments<'a> {
    step: &'a ActionStep<'a>,
    pub(super) team: Team,
    /// The name of its access document, which need not exist.
    pub(super) access: DocumentName,
    managed_elsewhere: BTreeMap<DocumentName, String>,
}

impl<'a> TeamDocuments<'a> {
    /// The team in the path of an action.
    ///
    /// # Errors
    /// 404 if it is not the client's, whether it exists or not.
    pub(super) async fn of(step: &'a ActionStep<'a>) -> Result<Self, HttpError> {
        let view = View::of(step.request)?;
        let teams = match view.client().confined_to(Permission::Admin) {
            Some(owned) => owned,
            None => blocking_http(move || view.access_rules()).await?.unwrap_or_default().teams().clone(),
        };
        let Some(team) = teams.get(step.team_name()).cloned() else {
            return Err(HttpError::not_found(Code::Unsupported, "you look after no team with this name"));
        };
        let access = DocumentName::new(DocumentKind::Access, &team.name)?;
        let managed_elsewhere = editing::managed_elsewhere(step.node, &team.name).await?;
        Ok(Self { step, team, access, managed_elsewhere })
    }

    /// Refuses with 403 if a document comes from Git or from another site, even for an administrator.
    pub(super) fn check_changeable(&self, name: &DocumentName) -> Result<(), HttpError> {
        match self.managed_elsewhere.get(name) {
            Some(reason) => Err(HttpError::forbidden(reason.as_str())),
            None => Ok(()),
        }
    }

    /// The text of a document, with the revision at which it took effect; `None` if it does not exist.
    ///
    /// # Errors
    /// 412 if it is newer than the plan.
    pub(super) async fn read(&self, name: &DocumentName) -> Result<Option<(u64, String)>, HttpError> {
        let found = editing::read(self.step.node, self.step.request, name, u64::MAX).await?;
        self.step.check_not_after(found.as_ref().map_or(0, |(revision, _)| *revision))?;
        Ok(found)
    }

    /// Applies some texts and deletes other documents in one change, unless one of them has changed since the plan.
    pub(super) async fn apply(
        &self,
        texts: Vec<String>,
        deleted: Vec<DocumentName>,
        is_dry_run: bool,
    ) -> Result<DocumentChanges, HttpError> {
        let put = self.parse_changeable(texts).await?;
        deleted.iter().try_for_each(|name| self.check_changeable(name))?;
        let terms = Terms::since(self.step.seen, is_dry_run);
        let changes = editing::apply(self.step.node, self.step.request, put, deleted, terms).await?;
        if changes.changes.iter().all(|change| change.result == DocumentResult::Skipped) {
            return Err(HttpError::conflict(warnings_about(&changes, "").join("; ")));
        }
        Ok(changes)
    }

    /// Parses the next versions of documents, and checks that they can be changed here.
    pub(super) async fn parse_changeable(&self, texts: Vec<String>) -> Result<Vec<Document>, HttpError> {
        let parse = move || {
            let mut documents = Vec::new();
            for text in texts {
                documents.extend(parse_stored(&text).map_err(invalid)?);
            }
            Ok::<_, HttpError>(documents)
        };
        let documents = blocking_http(parse).await?;
        documents.iter().try_for_each(|document| self.check_changeable(&document.name))?;
        Ok(documents)
    }
}

/// What the API has to say about some changes. Of the clients in the rules, only `who` is of interest.
pub(super) fn warnings_about(changes: &DocumentChanges, who: &str) -> Vec<String> {
    let name = who.split_once(':').map_or(who, |(_, name)| name);
    let issuer = name.split('/').next().unwrap_or_default();
    let is_wanted = |warning: &&String| {
        !warning.contains("].who: ")
            || warning.contains(&format!(" {name} "))
            || warning.contains(&format!("issuer {issuer} "))
    };
    let all = changes.changes.iter().flat_map(|change| change.warnings.iter().chain(&change.notes));
    all.filter(is_wanted).map(|warning| without_place(warning).to_owned()).collect()
}

/// A warning without the place in the document at its beginning, such as `rules[2].who[0]`.
fn without_place(warning: &str) -> &str {
    match warning.split_once(": ") {
        Some((place, rest)) if place.starts_with("rules[") && !place.contains(' ') => rest,
        _ => warning,
    }
}
