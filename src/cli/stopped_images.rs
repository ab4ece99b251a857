//! Shows which running images a change of documents would stop.

use flotilla_raft::{DocumentKind, DocumentName};
use reqwest::{Method, RequestBuilder, StatusCode};

use crate::admission::workloads::StoppedImage;
use crate::api::running::StoppedImages;
use crate::client::api::{self, Node};
use crate::documents::{join, parse_stored};
use crate::terminal::output::complain;

/// Whether a change of this document can stop an image.
pub(super) fn decides_on_pods(name: &DocumentName) -> bool {
    matches!(
        name.kind(),
        DocumentKind::Policy
            | DocumentKind::Signer
            | DocumentKind::Scanner
            | DocumentKind::Block
            | DocumentKind::Settings
    )
}

/// Prints the images in use that could not start again if these documents were applied. Returns whether there are any, or
/// may be.
pub(super) async fn show_stopped(node: &Node, changed: Vec<(DocumentName, String)>) -> bool {
    let is_rule = changed.iter().any(|(name, _)| name.kind() != DocumentKind::Settings);
    let texts = changed.iter().map(|(_, text)| text.clone());
    !changed.is_empty() && show_preview(node, is_rule, |request| request.body(join(texts))).await
}

/// Prints the images in use that could not start again if a document were deleted. For a signer, also names the
/// policies that need it. Returns whether there are any such images or policies, or may be.
pub(super) async fn show_stopped_without(node: &Node, name: &DocumentName, policies: &[String]) -> bool {
    let mut is_needed = false;
    for policy in policies.iter().filter_map(|text| parse_stored(text).ok()).flatten() {
        if policy.needs_signer(name.name()) {
            complain(format_args!(
                "warning: {} names this signer, whose signatures would no longer count",
                policy.name
            ));
            is_needed = true;
        }
    }
    // Lifting a block stops nothing.
    let may_stop = decides_on_pods(name) && name.kind() != DocumentKind::Block;
    let fill = |request: RequestBuilder| request.query(&[("delete", name.as_str())]);
    (may_stop && show_preview(node, name.kind() != DocumentKind::Settings, fill).await) || is_needed
}

/// `is_rule`: the change is about which images may run, so that silence would be taken for "nothing stops".
async fn show_preview(node: &Node, is_rule: bool, fill: impl FnOnce(RequestBuilder) -> RequestBuilder) -> bool {
    let found = async {
        let answer = node.open(Method::POST, "/api/v1/running/preview", fill).await?;
        match answer.status() {
            StatusCode::NOT_FOUND if is_rule => {
                complain("note: running images were not checked, because the node knows no Kubernetes cluster");
                Ok(Vec::new())
            }
            // The next request will get the same refusal.
            status if status.is_client_error() => anyhow::Ok(Vec::new()),
            _ => {
                let StoppedImages { stopped, warnings } = api::accepted(answer).await?.json().await?;
                for warning in warnings {
                    complain(format_args!("warning: {warning}"));
                }
                Ok(stopped)
            }
        }
    };
    let found = found.await.inspect_err(|error| {
        complain(format_args!("warning: cannot check which running images this would stop: {error:#}"))
    });
    for StoppedImage { image, used_by, refusal } in found.iter().flatten() {
        complain(format_args!("{image} could not start again ({refusal}); used by {}", used_by.join(", ")));
    }
    !found.is_ok_and(|stopped| stopped.is_empty())
}
