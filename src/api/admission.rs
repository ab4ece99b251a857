//! The HTTP API that explains admission decisions, and helps to register the webhooks.

use actix_web::{HttpRequest, HttpResponse, get, web};
use serde::{Deserialize, Serialize};

use crate::admission::explain::AskedPod;
#[cfg(test)]
use crate::admission::explain::Explanation;
use crate::http::error::{Code, HttpError};
use crate::http::freshness::Freshness;
use crate::http::request::query;
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::view::View;

/// Explains whether an image may run in a pod, with the result of each policy and rule.
///
/// It needs the permission to pull the image, or `audit`.
#[cfg_attr(test, utoipa::path(
    params(
        ("image" = String, Query, description = "The image, written as in a pod"),
        ("namespace" = String, Query),
        ("service_account" = Option<String>, Query, description = "The ServiceAccount that creates the pod, as `NAMESPACE/NAME`"),
    ),
    responses((status = 200, body = Explanation, description = "The decision and its reasons"))
))]
#[get("/api/v1/admission/explain")]
pub(crate) async fn explain_image(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let wanted = |name: &str| {
        let missing = || HttpError::bad_request(Code::Unsupported, format!("the query parameter `{name}` is required"));
        query(&request, name).map(|text| text.into_owned()).ok_or_else(missing)
    };
    let image = wanted("image")?;
    let namespace = wanted("namespace")?;
    let pod = AskedPod { namespace, account: wanted("service_account").ok(), planned: None };
    let explanation = node.admission.explain(&View::of(&request)?, &image, pod).await?;
    Ok(at_revision(explanation.revision, Freshness::Current, &explanation))
}

/// The key of the mutating admission webhook.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct WebhookKey {
    /// It follows `/admission/mutate/` in the path. Null if the webhook needs none.
    pub(crate) key: Option<String>,
}

/// For `flotilla policy webhooks`: returns the key with which an API server gets tags pinned.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = WebhookKey))))]
#[get("/api/v1/admission/key")]
pub(crate) async fn webhook_key(node: web::Data<Node>) -> web::Json<WebhookKey> {
    web::Json(WebhookKey { key: node.admission.webhook_key() })
}
