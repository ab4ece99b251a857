//! Forms that change something. Each has a proof that one of our pages has shown it, against cross-site request
//! forgery. The guard has already checked where it comes from.

use std::collections::HashMap;

use actix_web::{HttpRequest, web};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use maud::{Markup, html};
use sha2::{Digest as _, Sha256};

use super::addresses::public_url;
use crate::http::cookies::Cookie;
use crate::http::error::HttpError;
use crate::http::route::is_action;
use crate::node::Node;
use crate::peers::secret::KeyPurpose;

/// The maximum size of a form, in bytes.
const FORM_MAX: u64 = 16 << 10;

/// What the cluster secret signs for a proof if logins are off.
const WITHOUT_LOGINS: &str = "a form without a session";

/// A hidden field that only our own pages can know: those of this session, unless logins are off.
pub(super) fn proof_field(request: &HttpRequest) -> Markup {
    let proof = match request.app_data::<web::Data<Node>>() {
        Some(node) if needs_cluster_proof(node, request) => cluster_proof(node),
        _ => session_proof(request),
    };
    html! { input type="hidden" name="proof" value=[proof]; }
}

/// Reads a form that has nothing but the [`proof_field`].
///
/// # Errors
/// 403 if that is missing or wrong.
pub(super) async fn check_form(node: &Node, request: &HttpRequest, payload: web::Payload) -> Result<(), HttpError> {
    checked_fields(node, request, payload).await?;
    Ok(())
}

/// Reads a form that must have the [`proof_field`], and returns its other fields.
///
/// # Errors
/// 403 if the proof is missing or wrong.
pub(super) async fn checked_fields(
    node: &Node,
    request: &HttpRequest,
    payload: web::Payload,
) -> Result<HashMap<String, String>, HttpError> {
    let mut fields = fields(node, request, payload).await?;
    let sent = fields.remove("proof").unwrap_or_default();
    let is_right = if needs_cluster_proof(node, request) {
        let cluster = node.guard.access().cluster()?;
        node.secret.get().unseal::<String>(KeyPurpose::Forms, cluster, &sent).as_deref() == Some(WITHOUT_LOGINS)
    } else {
        // The time that it takes to compare hashes says nothing about the proof.
        session_proof(request).is_some_and(|right| Sha256::digest(&sent) == Sha256::digest(right))
    };
    if !is_right {
        let message = "this form does not belong to your session, which may be newer than the page";
        return Err(HttpError::forbidden(message));
    }
    Ok(fields)
}

/// 409 for a form that has made its change before.
pub(super) fn already_sent() -> HttpError {
    HttpError::conflict("this form has already been sent")
}

/// Reads a form without checking its proof. Only a request without a session may do that, such as a login.
pub(super) async fn fields(
    node: &Node,
    request: &HttpRequest,
    payload: web::Payload,
) -> Result<HashMap<String, String>, HttpError> {
    let (body, _memory) = node.read_body(request, payload, FORM_MAX).await?;
    Ok(form_urlencoded::parse(&body).into_owned().collect())
}

/// Without logins, all browsers get the same proof. So it only appears on the pages of actions, which the guard lets no
/// other site read.
fn needs_cluster_proof(node: &Node, request: &HttpRequest) -> bool {
    !node.guard.access().is_required() && is_action(request.path())
}

fn cluster_proof(node: &Node) -> Option<String> {
    let cluster = node.guard.access().cluster().ok()?;
    Some(node.secret.get().seal(KeyPurpose::Forms, cluster, &WITHOUT_LOGINS))
}

fn session_proof(request: &HttpRequest) -> Option<String> {
    let session = Cookie::session(&public_url(request)).get(request.headers())?;
    Some(URL_SAFE_NO_PAD.encode(Sha256::digest(format!("form:{session}"))))
}
