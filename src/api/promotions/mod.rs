//! The HTTP API for promotions, which copy images to other repositories with everything that belongs to them.
//!
//! [`plan`] finds the parts of an image and checks everything that can be known beforehand, [`copy`] adds them to the target
//! without any tag, and then one log entry moves all tags, including those of [`companions`]. [`whole`] copies
//! whole repositories instead.

mod companions;
mod copy;
mod plan;
mod whole;

use std::collections::BTreeSet;

use actix_web::http::StatusCode;
use actix_web::{HttpMessage as _, HttpRequest, HttpResponse, post, web};
use flotilla_raft::json::objects;
use flotilla_raft::{Command, Condition, Refusal, TagChange};
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::documents::refused;
use crate::access::audit::{AuditOperation, AuditVerb};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::operations::OperationNotes;
use crate::http::record::HandlerNotes;
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::values::name;
use companions::CompanionTags;
use plan::{PromotionPlan, PromotionRoute};
pub(crate) use whole::PromotedRepository;

/// The most images and namespaces of one request, and its largest body in bytes.
const IMAGES_MAX: usize = 100;
const NAMESPACES_MAX: usize = 20;
const BODY_MAX: u64 = 256 << 10;

/// The most tags that move together, in one log entry.
const TAGS_MAX: usize = 1000;

/// How often the tags of signatures are merged if others keep signing in the target.
const ATTEMPTS: usize = 5;

/// Images to promote together.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Promotions {
    /// 1 to 100 of them.
    #[serde(deserialize_with = "objects")]
    pub(crate) images: Vec<Promotion>,
    /// Refuse unless new pods in each of these namespaces could run the promoted images.
    #[serde(default)]
    pub(crate) admitted_in: Vec<String>,
    /// Copy whole repositories, with their untagged images, and the order, ages, pushers and last pulls of all. Each source
    /// and target is then a repository, or both are `PATH/**`. Needs the permission `manage` for the targets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) all: bool,
    /// Only check the promotion. Nothing is fetched or copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) dry_run: bool,
}

/// An image, and where to copy it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Promotion {
    /// `REPOSITORY:TAG` or `REPOSITORY@DIGEST`. The first 12 digits of a digest are enough.
    pub(crate) source: String,
    /// `REPOSITORY:TAG`, or a repository to use the tag of the source.
    pub(crate) target: String,
}

/// The result of a promotion.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Promoted {
    /// The revision at which all tags moved; after a dry run, the current one.
    pub(crate) revision: u64,
    /// In the order of the request.
    pub(crate) images: Vec<PromotedImage>,
    /// What `all` has copied instead; missing otherwise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) repositories: Vec<PromotedRepository>,
    /// What was left out, or could not be checked.
    pub(crate) warnings: Vec<String>,
    /// Whether nothing was changed, because this was a dry run; missing otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) dry_run: bool,
}

/// An image in its new place.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PromotedImage {
    /// `REPOSITORY:TAG`
    pub(crate) target: String,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    /// What the tag pointed at before; null if it is new.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) previous: Option<Digest>,
    /// How many manifests of signatures and other attachments came with it.
    pub(crate) attachments: u64,
}

/// Copies images with all platforms and attachments to other repositories, and then moves all their tags at one revision.
///
/// After an error, no tag has moved, except with `all`, which copies one repository after the other. Repeating the request is safe.
#[cfg_attr(test, utoipa::path(
    request_body = Promotions,
    responses(
        (status = 200, body = Promoted),
        (status = 403, description = "A permission, a quota, an immutable tag, a block or a policy forbids it"),
        (status = 404, description = "A source does not exist"),
        (status = 409, description = "A source lacks a platform or a layer"),
    )
))]
#[post("/api/v1/promotions")]
pub(super) async fn promote(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let promotions = node.read_json(&request, payload, BODY_MAX).await?;
    let promoted = promote_images(&node, &request, promotions, &[]).await?;
    Ok(at_revision(promoted.revision, Freshness::Current, &promoted))
}

/// Promotes images, if the client of the request may. `shown` is empty, or has the result of a dry run that the promotion
/// must still match.
///
/// # Errors
/// 412 if it does not match, and otherwise as the route.
pub(crate) async fn promote_images(
    node: &Node,
    request: &HttpRequest,
    promotions: Promotions,
    shown: &[PromotedImage],
) -> Result<Promoted, HttpError> {
    let Promotions { images, admitted_in, all, dry_run } = promotions;
    if images.is_empty() || images.len() > IMAGES_MAX || admitted_in.len() > NAMESPACES_MAX {
        return Err(refused(format_args!(
            "a promotion has 1 to {IMAGES_MAX} images, and up to {NAMESPACES_MAX} namespaces"
        )));
    }
    admitted_in.iter().try_for_each(|namespace| name::check_namespace(namespace)).map_err(refused)?;
    let also = images.iter().flat_map(|one| [&one.target, &one.source]).map(|name| format!("{name:.400}")).collect();
    request.extensions_mut().insert(HandlerNotes { also, ..HandlerNotes::default() });
    let notes = OperationNotes::of(request);
    notes.set(images.iter().map(|one| operation(&one.source, &one.target)));
    notes.set_dry_run(dry_run);
    node.consensus.read_barrier().await?;
    if all && !admitted_in.is_empty() {
        return Err(refused("admission can only be checked for single images, not for whole repositories"));
    }
    if all {
        return Box::pin(whole::promote_all(node, request, images, dry_run)).await;
    }
    let mut routes = Vec::new();
    let mut targets = BTreeSet::new();
    for Promotion { source, target } in &images {
        let route = PromotionRoute::of(node, request, source, target).await?;
        if !targets.insert(route.to_string()) {
            return Err(refused(format_args!("{route} is the target of two images")));
        }
        routes.push(route);
    }
    let mut plans = Vec::new();
    let mut warnings = Vec::new();
    for route in routes {
        let plan = PromotionPlan::of(node, route, dry_run, &mut warnings).await?;
        plan.check_admitted(node, request, &admitted_in, &mut warnings).await?;
        plans.push(plan);
    }
    notes.set(plans.iter().map(|plan| {
        operation(&plan.route.source.name.to_string(), &plan.route.to_string()).with_manifest(plan.digest)
    }));
    for (plan, shown) in plans.iter().zip(shown) {
        plan.check_as_shown(node, shown)?;
    }
    let (plans, sizes) = blocking_http(move || copy::sizes(&plans).map(|sizes| (plans, sizes))).await?;
    copy::check_quotas(node, sizes).await?;
    if dry_run {
        // A dry run changes nothing, so its record names nothing as affected.
        request.extensions_mut().remove::<HandlerNotes>();
        let images = plans.iter().map(PromotionPlan::result).collect::<Result<_, _>>()?;
        let revision = node.consensus.applied_index();
        warnings.dedup();
        return Ok(Promoted { revision, images, repositories: Vec::new(), warnings, dry_run });
    }
    let also = plans.iter().flat_map(|plan| [plan.route.to_string(), plan.route.source.name.to_string()]).collect();
    request.extensions_mut().insert(HandlerNotes { also, ..HandlerNotes::default() });
    // A search of the audit log for the digest of a bad image must find where it went, however many parts the others have.
    for plan in &plans {
        plan.grant(plan.digest)?;
    }
    for plan in &plans {
        copy::copy(node, plan).await?;
    }
    let images = plans.iter().map(PromotionPlan::result).collect::<Result<_, _>>()?;
    let revision = move_tags(node, &plans, shown, &mut warnings).await?;
    warnings.dedup();
    Ok(Promoted { revision, images, repositories: Vec::new(), warnings, dry_run })
}

/// A promotion as the audit log records it.
fn operation(source: &str, target: &str) -> AuditOperation {
    let operation = AuditOperation::new(AuditVerb::Promote, format!("{target:.400}"));
    AuditOperation { source: Some(format!("{source:.400}")), ..operation }
}

/// Returns the revision.
async fn move_tags(
    node: &Node,
    plans: &[PromotionPlan],
    shown: &[PromotedImage],
    warnings: &mut Vec<String>,
) -> Result<u64, HttpError> {
    for _ in 0..ATTEMPTS {
        node.consensus.read_barrier().await?;
        let mut changes = Vec::new();
        let mut companions = CompanionTags::default();
        for (number, plan) in plans.iter().enumerate() {
            // Copying may have taken a while.
            plan.check_not_blocked(node)?;
            companions.add(node, plan).await?;
            let repository = plan.route.target.name().clone();
            let tag = plan.route.tag.clone();
            let condition = shown.get(number).map(|image| image.previous.map_or(Condition::Absent, Condition::At));
            changes.push(TagChange { repository, tag, digest: Some(plan.digest), condition });
        }
        changes.extend(companions.changes.into_values());
        if changes.len() > TAGS_MAX {
            return Err(refused(format_args!(
                "with their signatures, these are more than {TAGS_MAX} tags: promote fewer images"
            )));
        }
        let answer = node.consensus.propose(Uuid::new_v4(), Command::MoveTags(changes)).await?;
        match answer.result {
            Ok(_) => {
                warnings.extend(companions.warnings);
                return Ok(answer.revision);
            }
            // Only the conditions for the tags of signatures are worth another attempt.
            Err(Refusal::InChange { number, refusal })
                if number as usize >= shown.len() && matches!(*refusal, Refusal::ConditionFailed { .. }) => {}
            Err(Refusal::InChange { refusal, .. }) => return Err(HttpError::from(*refusal).revision(answer.revision)),
            Err(refusal) => return Err(HttpError::from(refusal).revision(answer.revision)),
        }
    }
    Err(HttpError::unavailable("others keep signing the image in the target; try again"))
}

impl PromotionPlan {
    /// Refuses a plan that differs from its dry run, before anything is copied.
    fn check_as_shown(&self, node: &Node, shown: &PromotedImage) -> Result<(), HttpError> {
        let planned = self.result()?;
        // A dry run cannot count the attachments that are still at an upstream.
        let has_same_attachments =
            planned.attachments == shown.attachments || node.fetcher.is_cached(self.route.source.repository.name())?;
        let is_same =
            planned.target == shown.target && planned.digest == shown.digest && planned.previous == shown.previous;
        if is_same && has_same_attachments {
            return Ok(());
        }
        let message = format!("{} or {} has changed since the dry run", self.route.source.name, self.route);
        Err(HttpError::new(StatusCode::PRECONDITION_FAILED, Code::Denied, message))
    }

    fn result(&self) -> Result<PromotedImage, HttpError> {
        let previous = self.route.target.tag(&self.route.tag)?.map(|record| record.digest);
        let attachments = self.manifests.iter().filter(|(digest, _)| !self.parts.contains(digest)).count() as u64;
        Ok(PromotedImage { target: self.route.to_string(), digest: self.digest, previous, attachments })
    }
}
