//! Adds blocks. The node merges them with those in force.

use reqwest::{Method, RequestBuilder};

use super::api::{self, Node};
use crate::api::documents::DocumentChanges;

/// The path that adds a block. `seen` is a revision at which the active one with its name stopped nothing more. A node that
/// cannot merge blocks then refuses the change, instead of replacing what somebody has added since.
pub(crate) fn path(seen: u64) -> String {
    format!("/api/v1/documents?widen=true&unchanged_since={seen}")
}

/// Sends a block to a [`path`]. The same text changes nothing, so it is sent again while a leader is elected.
pub(crate) async fn add(node: &Node, path: &str, text: &str) -> anyhow::Result<DocumentChanges> {
    let fill = |request: RequestBuilder| request.body(text.to_owned());
    let response = api::with_retries(async || node.attempt(Method::PUT, path, fill).await);
    Ok(response.await?.json().await?)
}
