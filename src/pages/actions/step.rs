//! A request to show or to carry out an action: its fields, and the revision that it is based on.

use std::collections::HashMap;
use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, web};
use flotilla_raft::second_site::{HistoryMark, PrimaryPosition};
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};

use super::kinds::{ActionForm, ActionKind, PageAction};
use super::mistakes::{Mistake, invalid_field};
use super::offers::Offers;
use crate::documents::account::is_name;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::guard::checked_repository;
use crate::node::Node;
use crate::pages::addresses;
use crate::pages::ui::{self, TextField};
use crate::registry::view::{Repository, View};
use crate::values::{escape, patterns};

/// A request for an action. The plan and the change read it with the same functions, so they cannot disagree about it.
pub(super) struct ActionStep<'a> {
    pub(super) kind: ActionKind,
    pub(super) node: &'a web::Data<Node>,
    pub(super) request: &'a HttpRequest,
    /// The revision at which the plan is made, or was made.
    pub(super) seen: u64,
    fields: HashMap<String, String>,
    /// What was wrong with the fields, if their form is shown again.
    pub(super) mistake: Option<Mistake>,
}

impl<'a> ActionStep<'a> {
    /// The step with the fields of a query or a form.
    pub(super) fn new(
        kind: ActionKind,
        node: &'a web::Data<Node>,
        request: &'a HttpRequest,
        fields: HashMap<String, String>,
        seen: u64,
    ) -> Self {
        Self { kind, node, request, seen, fields, mistake: None }
    }

    /// Refuses control characters with 400. A page shows them as escapes, so its form would send other values than were planned.
    pub(super) fn check_characters(&self) -> Result<(), HttpError> {
        let is_odd = |value: &str| value.contains(char::is_control) || escape::line(value) != value;
        match self.kind.fields().iter().find(|name| is_odd(self.field(name))) {
            Some(name) => Err(invalid_field(name, "remove the control characters")),
            None if self.fields.values().any(|value| is_odd(value.trim())) => {
                Err(invalid("a field contains control characters: remove them"))
            }
            None => Ok(()),
        }
    }

    /// The value of a field; empty if it is missing.
    pub(super) fn field(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", |value| value.trim())
    }

    /// The names or patterns in a field, which spaces or commas separate.
    pub(super) fn words(&self, name: &str) -> Vec<String> {
        let words = self.field(name).split_whitespace().flat_map(patterns::listed);
        words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
    }

    /// A field with the reason why its text was refused, if it was.
    pub(super) fn with_mistake<'f>(&'f self, field: TextField<'f>) -> TextField<'f> {
        let mistake = self.mistake.as_ref().filter(|mistake| mistake.field == Some(field.name));
        TextField { error: mistake.map(|mistake| mistake.reason.as_str()), ..field }
    }

    /// The form whose address shows the plan for the same again.
    pub(super) fn plan_form(&self) -> ActionForm {
        if self.kind.has_inputs() { self.form().with("review", 1) } else { self.form() }
    }

    /// The form that asks for the same again.
    pub(super) fn form(&self) -> ActionForm {
        let mut form = ActionForm::at(self.request.path());
        for name in self.kind.fields().iter().filter(|name| self.fields.contains_key(**name)) {
            form = form.with(name, self.field(name));
        }
        form
    }

    /// The team in the path; empty if there is none.
    pub(super) fn team_name(&self) -> &str {
        self.request.match_info().get("team").unwrap_or_default()
    }

    /// The page that offers this action. It is derived from valid names, so no link can make it another site's.
    pub(super) fn origin(&self) -> String {
        let team = if self.kind.fields().contains(&"team") { self.field("team") } else { self.team_name() };
        let tab = match self.kind {
            ActionKind::AddRobot | ActionKind::RenewToken | ActionKind::RevokeToken | ActionKind::DeleteRobot => {
                "robots"
            }
            ActionKind::SetRetention | ActionKind::RemoveRetention => "retention",
            ActionKind::DeleteImages => "unused",
            ActionKind::RestoreRepository => "deleted",
            _ => "members",
        };
        let repository = checked_repository(self.request).or_else(|| self.field("repository").parse().ok());
        match repository {
            _ if is_name(team) => format!("{}?tab={tab}", addresses::of_team(team)),
            Some(repository) if self.kind != ActionKind::RestoreRepository => addresses::of_repository(repository),
            _ => "/".to_owned(),
        }
    }

    /// The manifest that a tag points at; `None` if the tag does not exist. Make it a condition of the change, so that
    /// apply notices what happens after this call.
    ///
    /// # Errors
    /// 412 if the tag has changed since the plan, even if it has changed back.
    pub(super) async fn unchanged_tag(&self, repository: &Repository, tag: &Tag) -> Result<Option<Digest>, HttpError> {
        let repository = repository.clone();
        let tag = tag.clone();
        let read = move || {
            let record = repository.tag(&tag)?;
            let versions = repository.tag_history(&tag, None, 1)?;
            let moved = record.as_ref().map_or(0, |record| record.revision);
            let changed = versions.first().map_or(0, |(revision, _)| *revision);
            Ok::<_, StorageError>((record.map(|record| record.digest), moved.max(changed)))
        };
        let (digest, revision) = blocking_http(read).await?;
        self.check_not_after(revision)?;
        Ok(digest)
    }

    /// Refuses with 412 if something has changed at a revision after the plan.
    pub(super) fn check_not_after(&self, revision: u64) -> Result<(), HttpError> {
        if revision > self.seen { Err(outdated()) } else { Ok(()) }
    }

    /// Which history has led to a revision that this node has applied.
    pub(super) fn history_mark(&self, revision: u64) -> Result<HistoryMark, HttpError> {
        Ok(View::of(self.request)?.history_mark(revision)?)
    }

    /// Whether the form is from this cluster's history, and not from one that was lost when its disks were restored.
    pub(super) fn has_same_history(&self) -> Result<bool, HttpError> {
        let Ok(era) = self.field("era").parse::<u64>() else { return Ok(false) };
        let Ok(changed_ms) = self.field("changed_ms").parse::<u64>() else { return Ok(false) };
        if self.seen > self.node.consensus.applied_index() {
            return Ok(false);
        }
        let mark = HistoryMark { position: PrimaryPosition { revision: self.seen, changed_ms }, era };
        Ok(View::of(self.request)?.has_history(mark)?)
    }

    /// The form of an action that takes this one back; `None` if the client cannot use it.
    pub(super) async fn undo_by(&self, action: PageAction) -> Option<ActionForm> {
        // The change has been made, so a failure here must not look like its refusal.
        let offers = Offers::of(self.node, self.request).await.ok()?;
        offers.allows(&action).then(|| action.form())
    }

    /// Until when something can be restored that is deleted from a repository now.
    pub(super) fn kept_until(&self, repository: &RepositoryName) -> String {
        let history_ms = self.node.consensus.rules().history_in_ms(repository);
        ui::to_minute(Duration::from_millis(self.node.consensus.now_ms().saturating_add(history_ms)))
    }
}

/// 400 for a field.
pub(super) fn invalid(reason: impl ToString) -> HttpError {
    HttpError::bad_request(Code::Unsupported, reason.to_string())
}

/// 412: the plan that was confirmed no longer holds.
pub(super) fn outdated() -> HttpError {
    HttpError::new(StatusCode::PRECONDITION_FAILED, Code::Denied, "things have changed since this was shown")
}
