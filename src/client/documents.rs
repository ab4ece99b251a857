//! Reads the documents of a registry.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::DocumentName;
use reqwest::{Method, RequestBuilder};

use super::api::Node;
use crate::api::documents::{ChangedDocument, DocumentVersions, ListedVersion};
use crate::terminal::output::complain;

/// The most documents that a request names, because proxies limit the length of a URL. For more, it names their kinds.
const NAMED_MAX: usize = 20;

/// Lists documents with their texts: at a revision, or now. `only` has kinds and names, and is empty for all.
pub(crate) async fn list_with_texts(
    node: &Node,
    only: impl IntoIterator<Item = &str>,
    revision: Option<u64>,
) -> anyhow::Result<DocumentVersions> {
    let only = BTreeSet::from_iter(only);
    let query = form_urlencoded::Serializer::new(String::new())
        .append_pair("texts", "true")
        .extend_pairs(revision.map(|revision| ("revision", revision.to_string())))
        .extend_pairs(only.iter().map(|only| ("only", only)))
        .finish();
    let (mut all, mut next): (DocumentVersions, _) = node.get(&format!("/api/v1/documents?{query}")).await?;
    while let Some(path) = next {
        let (page, after): (DocumentVersions, _) = node.get(&path).await?;
        all.versions.extend(page.versions);
        next = after;
    }
    // A node ignores a parameter that it does not know, and so may list other documents, or the same ones again.
    let mut seen = BTreeSet::new();
    all.versions.retain(|version| seen.insert(version.document.clone()));
    let is_named = |name: &DocumentName| only.contains(name.kind_text()) || only.contains(name.as_str());
    all.versions.retain(|version| only.is_empty() || is_named(&version.document));
    Ok(all)
}

/// Takes the text out of an entry of the list at `revision`. If it has none, asking for it gets the node's refusal.
pub(crate) async fn take_text(node: &Node, version: &mut ListedVersion, revision: u64) -> anyhow::Result<String> {
    match version.text.take() {
        Some(text) => Ok(text),
        None => text_at(node, &version.document, revision).await,
    }
}

/// Gets the text of one document, of all documents of a kind, or of all documents: at a revision, or now.
pub(crate) async fn texts(node: &Node, what: Option<&str>, revision: Option<u64>) -> anyhow::Result<Vec<String>> {
    let DocumentVersions { revision, versions } = list_with_texts(node, what, revision).await?;
    let mut texts = Vec::new();
    for mut version in versions {
        texts.push(take_text(node, &mut version, revision).await?);
    }
    Ok(texts)
}

/// Gets the texts of some documents at a revision, in the same order. With teams, there may be thousands.
pub(crate) async fn texts_at(
    node: &Node,
    names: Vec<DocumentName>,
    revision: u64,
) -> anyhow::Result<Vec<(DocumentName, String)>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let only = names.iter().map(if names.len() > NAMED_MAX { DocumentName::kind_text } else { DocumentName::as_str });
    let listed = list_with_texts(node, only, Some(revision)).await?.versions;
    let mut listed = BTreeMap::from_iter(listed.into_iter().map(|version| (version.document, version.text)));
    let mut texts = Vec::new();
    for name in names {
        let text = match listed.remove(&name).flatten() {
            Some(text) => text,
            None => text_at(node, &name, revision).await?,
        };
        texts.push((name, text));
    }
    Ok(texts)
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
