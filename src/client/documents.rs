//! Reads the documents of a registry.

use flotilla_raft::DocumentName;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use reqwest::{Method, RequestBuilder};

use super::api::Node;
use crate::api::documents::{ChangedDocument, DocumentVersions};
use crate::terminal::output::complain;

/// How many documents are fetched at a time.
const FETCHES_MAX: usize = 16;

/// Gets the text of one document, of all documents of a kind, or of all documents: at a revision, or now.
pub(crate) async fn texts(node: &Node, what: Option<&str>, revision: Option<u64>) -> anyhow::Result<Vec<String>> {
    let at = revision.map_or_else(String::new, |revision| format!("?revision={revision}"));
    let (DocumentVersions { revision, versions }, _) = node.get(&format!("/api/v1/documents{at}")).await?;
    let mut names = Vec::from_iter(versions.into_iter().map(|version| version.document));
    names.retain(|name| what.is_none_or(|what| what == name.kind_text() || what == name.as_str()));
    Ok(Vec::from_iter(texts_at(node, names, revision).await?.into_iter().map(|(_, text)| text)))
}

/// Gets the texts of some documents at a revision, in the same order. With teams, there may be thousands.
pub(crate) async fn texts_at(
    node: &Node,
    names: Vec<DocumentName>,
    revision: u64,
) -> anyhow::Result<Vec<(DocumentName, String)>> {
    let fetches = stream::iter(names).map(|name| async move {
        let text = text_at(node, &name, revision).await?;
        anyhow::Ok((name, text))
    });
    fetches.buffered(FETCHES_MAX).try_collect().await
}

/// Gets the text of a document at a revision.
pub(crate) async fn text_at(node: &Node, document: &DocumentName, revision: u64) -> anyhow::Result<String> {
    let path = format!("/api/v1/documents/{document}?revision={revision}");
    Ok(node.send(Method::GET, &path, |request| request).await?.text().await?)
}

/// Adds the option `--revive-secrets` to a request that applies documents, if it was given.
pub(crate) fn reviving(request: RequestBuilder, revive_secrets: bool) -> RequestBuilder {
    if revive_secrets { request.query(&[("revive_secrets", "true")]) } else { request }
}

/// Prints the warnings about a document.
pub(crate) fn tell_warnings(ChangedDocument { document, warnings, .. }: &ChangedDocument) {
    for warning in warnings {
        complain(format_args!("warning: {document}: {}", warning.trim_start_matches(&format!("{document}: "))));
    }
}
