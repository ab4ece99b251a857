//! Changes in the pages (docs/adr/0035). Each action has one address: GET shows what it would do, and POST does it.
//!
//! The form carries the revision at which its plan was made. An action is refused if what it concerns has changed since,
//! and a form that has made its change is not carried out again. It **never** proposes a command itself: it calls the function of the API.

mod completion;
mod condemned;
mod dialogs;
mod images;
mod kinds;
mod member_names;
mod members;
mod mistakes;
mod offers;
mod promotion;
mod repeats;
mod repositories;
mod restoring;
mod results;
mod retention;
mod robots;
mod step;
mod tags;
mod team;

use std::collections::HashMap;

use actix_web::http::StatusCode;
use actix_web::{HttpMessage as _, HttpRequest, HttpResponse, ResponseError as _, web};
use maud::Markup;

use super::forms::checked_fields;
use super::submission::{EarlierChange, Submission};
use crate::http::error::HttpError;
use crate::http::guard::check_again;
use crate::http::operations::OperationNotes;
use crate::http::record::HandlerNotes;
use crate::http::request::{client, query_all};
use crate::node::Node;
use dialogs::{ActionPlan, RefusedAt};
use kinds::ActionKind;
pub(super) use kinds::PageAction;
use mistakes::Mistake;
pub(super) use offers::Offers;
use offers::check_enabled;
use results::ActionResult;
use robots::RobotAction;
use step::{ActionStep, invalid, outdated};

/// Registers the routes below `/ui`.
pub(super) fn configure(routes: &mut web::ServiceConfig) {
    routes.route("/actions/result", web::get().to(results::show));
    for kind in ActionKind::ALL {
        let get = move |node: web::Data<Node>, request: HttpRequest| show(kind, node, request);
        let post = move |node: web::Data<Node>, request: HttpRequest, payload: web::Payload| {
            submit(kind, node, request, payload)
        };
        routes.service(web::resource(kind.pattern()).get(get).post(post));
    }
}

/// `GET /ui/actions/…`
async fn show(kind: ActionKind, node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    check_enabled(&request).await?;
    node.consensus.read_barrier().await?;
    let mut fields = HashMap::from_iter(form_urlencoded::parse(request.query_string().as_bytes()).into_owned());
    // Each box that was ticked has this name.
    if let Some(images) = fields.get_mut("images") {
        *images = query_all(&request, "images").join(",");
    }
    let step = ActionStep::new(kind, &node, &request, fields, node.consensus.applied_index());
    let page = ask_or_confirm(step).await;
    // A dry run has left these, but somebody who only looks at a page has not tried to change anything.
    request.extensions_mut().remove::<OperationNotes>();
    request.extensions_mut().remove::<HandlerNotes>();
    page
}

/// The page with the input fields of an action, or the one with its plan.
async fn ask_or_confirm(mut step: ActionStep<'_>) -> Result<HttpResponse, HttpError> {
    let mut status = StatusCode::OK;
    if !step.kind.has_inputs() || !step.field("review").is_empty() {
        // Before the plan, which takes time: after an election, the mark would no longer belong to the revision.
        let history = step.history_mark(step.seen)?;
        match plan(&step).await {
            Ok(plan) => return dialogs::confirmation(&step, plan, history),
            Err(error) if step.kind.has_inputs() && dialogs::can_explain(&error) => {
                status = error.status_code();
                step.mistake = Some(Mistake::of(step.kind, &error));
            }
            Err(error) => return dialogs::refusal(&step, error, RefusedAt::Plan),
        }
    }
    match inputs(&step).await {
        Ok(inputs) => dialogs::questions(&step, &inputs, status),
        Err(error) => dialogs::refusal(&step, error, RefusedAt::Plan),
    }
}

/// `POST /ui/actions/…`
async fn submit(
    kind: ActionKind,
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let fields = checked_fields(&node, &request, payload).await?;
    // Once this node has caught up, it may know that the session has ended, or that the actions are off.
    node.consensus.read_barrier().await?;
    check_again(&request).await?;
    check_enabled(&request).await?;
    let seen = fields.get("seen").and_then(|text| text.parse::<u64>().ok());
    let seen = seen.ok_or_else(|| invalid("this form does not say when it was shown: load the page again"))?;
    let submission = Submission::new(client(&request)?.name(), request.path(), &fields, seen);
    let step = ActionStep::new(kind, &node, &request, fields, seen);
    step.check_characters()?;
    if !step.has_same_history()? {
        return dialogs::refusal(&step, outdated(), RefusedAt::OldForm);
    }
    run_once(&step, submission).await
}

/// Carries a form out, unless it has made its change before.
async fn run_once(step: &ActionStep<'_>, submission: Submission) -> Result<HttpResponse, HttpError> {
    if let EarlierChange::Made { first, last } = submission.earlier_change(step.node, step.request, &[]).await? {
        return sent_again(step, first, last).await;
    }
    let (outcome, revisions) = submission.run(run(step)).await;
    let error = match outcome {
        Ok(result) => return results::respond(step, result).await,
        Err(error) if dialogs::can_explain(&error) => error,
        Err(error) if revisions.is_empty() => return Err(error),
        Err(error) => return dialogs::refusal(step, error, RefusedAt::Halfway),
    };
    // After a double click, the other request may have got there first.
    match submission.earlier_change(step.node, step.request, &revisions).await? {
        EarlierChange::Made { first, last } => sent_again(step, first, last).await,
        _ if !revisions.is_empty() => dialogs::refusal(step, error, RefusedAt::Halfway),
        EarlierChange::Unknown => dialogs::refusal(step, error, RefusedAt::OldForm),
        EarlierChange::None => dialogs::refusal(step, error, RefusedAt::Start),
    }
}

/// The page for a form that has made changes at the revisions from `first` to `last`.
async fn sent_again(step: &ActionStep<'_>, first: u64, last: u64) -> Result<HttpResponse, HttpError> {
    if completion::is_complete(step, last).await? {
        return repeats::page(step, first, last);
    }
    let error = HttpError::conflict("you have sent this form before, and it has not finished");
    dialogs::refusal(step, error, RefusedAt::Halfway)
}

async fn inputs(step: &ActionStep<'_>) -> Result<Markup, HttpError> {
    match step.kind {
        ActionKind::Promote => promotion::inputs(step),
        ActionKind::AddRobot => robots::inputs_to_add(step).await,
        ActionKind::RenewToken => robots::inputs_to_renew(step).await,
        ActionKind::AddMember => members::inputs(step).await,
        ActionKind::ChangeMember => members::inputs_to_change(step).await,
        ActionKind::RestoreImages => restoring::inputs(step).await,
        ActionKind::SetRetention => retention::inputs(step).await,
        _ => Err(HttpError::internal()),
    }
}

// The futures are boxed, because together they would be too large for the stack of a worker.
async fn plan(step: &ActionStep<'_>) -> Result<ActionPlan, HttpError> {
    step.check_characters()?;
    match step.kind {
        ActionKind::DeleteTags => Box::pin(tags::plan_deletion(step)).await,
        ActionKind::RestoreTags | ActionKind::RollBackTag => Box::pin(tags::plan_return(step)).await,
        ActionKind::DeleteImages => Box::pin(images::plan(step)).await,
        ActionKind::RestoreImages => Box::pin(restoring::plan(step)).await,
        ActionKind::SetRetention | ActionKind::RemoveRetention => Box::pin(retention::plan(step)).await,
        ActionKind::Promote => Box::pin(promotion::plan(step)).await,
        ActionKind::DeleteRepository => Box::pin(repositories::plan_deletion(step)).await,
        ActionKind::RestoreRepository => Box::pin(repositories::plan_restoration(step)).await,
        ActionKind::AddRobot => Box::pin(robots::plan(step, RobotAction::Add)).await,
        ActionKind::RenewToken => Box::pin(robots::plan(step, RobotAction::RenewToken)).await,
        ActionKind::RevokeToken => Box::pin(robots::plan(step, RobotAction::RevokeToken)).await,
        ActionKind::DeleteRobot => Box::pin(robots::plan(step, RobotAction::Delete)).await,
        ActionKind::AddMember | ActionKind::ChangeMember | ActionKind::RemoveMember | ActionKind::RevertMembers => {
            Box::pin(members::plan(step)).await
        }
    }
}

async fn run(step: &ActionStep<'_>) -> Result<ActionResult, HttpError> {
    match step.kind {
        ActionKind::DeleteTags => Box::pin(tags::delete(step)).await,
        ActionKind::RestoreTags | ActionKind::RollBackTag => Box::pin(tags::bring_back(step)).await,
        ActionKind::DeleteImages => Box::pin(images::run(step)).await,
        ActionKind::RestoreImages => Box::pin(restoring::run(step)).await,
        ActionKind::SetRetention | ActionKind::RemoveRetention => Box::pin(retention::run(step)).await,
        ActionKind::Promote => Box::pin(promotion::run(step)).await,
        ActionKind::DeleteRepository => Box::pin(repositories::delete(step)).await,
        ActionKind::RestoreRepository => Box::pin(repositories::restore(step)).await,
        ActionKind::AddRobot => Box::pin(robots::run(step, RobotAction::Add)).await,
        ActionKind::RenewToken => Box::pin(robots::run(step, RobotAction::RenewToken)).await,
        ActionKind::RevokeToken => Box::pin(robots::run(step, RobotAction::RevokeToken)).await,
        ActionKind::DeleteRobot => Box::pin(robots::run(step, RobotAction::Delete)).await,
        ActionKind::AddMember | ActionKind::ChangeMember | ActionKind::RemoveMember | ActionKind::RevertMembers => {
            Box::pin(members::run(step)).await
        }
    }
}
