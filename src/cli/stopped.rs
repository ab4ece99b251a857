//! Shows which running images a change of documents would stop.

use flotilla_raft::DocumentName;
use reqwest::{Method, RequestBuilder};

use super::api::{self, Node};
use super::output::complain;
use crate::api::running::StoppedImages;
use crate::documents::join;
use crate::running::StoppedImage;

/// Whether a change of this document can stop an image.
pub(super) fn decides_on_pods(name: &DocumentName) -> bool {
    matches!(name.kind(), "policy" | "signer" | "block" | "settings")
}

/// Prints the images in use that could not start again. Returns whether there are any, or may be.
pub(super) async fn show_stopped(node: &Node, changed: Vec<String>) -> bool {
    if changed.is_empty() {
        return false;
    }
    let found = async {
        let fill = |request: RequestBuilder| request.timeout(api::PATIENCE).body(join(changed));
        let answer = node.open(Method::POST, "/api/v1/running/preview", fill).await?;
        match answer.status() {
            // The node knows no Kubernetes cluster, or the next request will get the same refusal.
            status if status.is_client_error() => anyhow::Ok(Vec::new()),
            _ => Ok(api::accepted(answer).await?.json::<StoppedImages>().await?.stopped),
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
