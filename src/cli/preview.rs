//! Prints what a node says about a change before it is made. The pages show the same.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::{DocumentName, RepositoryName};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde::de::DeserializeOwned;

use crate::api::deletions::DeletionPreview;
use crate::api::documents::{ChangedDocument, DocumentChanges, DocumentResult};
use crate::client::api::{self, Node};
use crate::client::documents::tell_warnings;
use crate::documents::delegation::is_retention;
use crate::registry::maintenance::PlannedDeletion;
use crate::terminal::output::complain;

/// The most rights that are printed.
const RIGHTS_MAX: usize = 30;

/// What has been printed about a change of documents.
#[derive(Default)]
pub(super) struct ShownPreview {
    warnings: BTreeSet<(DocumentName, String)>,
}

impl ShownPreview {
    /// Asks a node about a change, and prints the answer. `fill` adds the documents to the request.
    pub(super) async fn ask(node: &Node, fill: impl Fn(RequestBuilder) -> RequestBuilder) -> Self {
        match request::<DocumentChanges>(node, "/api/v1/documents/preview", fill).await {
            Ok(Some(planned)) => Self::of(&planned.changes),
            Ok(None) => Self::default(),
            Err(error) => {
                complain(format_args!("note: cannot tell whose rights change: {error:#}"));
                Self::default()
            }
        }
    }

    /// Prints the rights that change, and the warnings that a person should read first.
    pub(super) fn of(planned: &[ChangedDocument]) -> Self {
        let mut rights = Vec::new();
        for change in planned {
            rights.extend(change.rights.iter().map(|right| (&change.document, right)));
        }
        rights.sort_by_key(|(_, right)| !right.concerns_administrators());
        for (document, right) in rights.iter().take(RIGHTS_MAX) {
            complain(format_args!("{document}: {right}"));
        }
        if rights.len() > RIGHTS_MAX {
            complain(format_args!("{} more rights change", rights.len() - RIGHTS_MAX));
        }
        let mut shown = Self::default();
        for change in planned.iter().filter(|change| change.needs_confirmation) {
            tell_warnings(change);
            shown.warnings.extend(change.warnings.iter().map(|warning| (change.document.clone(), warning.clone())));
        }
        shown
    }

    /// Whether a person at a terminal should be asked.
    pub(super) fn needs_confirmation(&self) -> bool {
        !self.warnings.is_empty()
    }

    /// Removes the warnings that have been printed.
    pub(super) fn remove_from(&self, changes: &mut [ChangedDocument]) {
        for change in changes {
            change.warnings.retain(|warning| !self.warnings.contains(&(change.document.clone(), warning.clone())));
        }
    }
}

/// The retention documents that a replica would skip, because only the primary can change them.
pub(super) async fn skipped_retention(node: &Node, body: &str) -> Vec<DocumentName> {
    let fill = |request: RequestBuilder| request.body(body.to_owned());
    // The preview that follows reports an error.
    let Ok(Some(planned)) = request::<DocumentChanges>(node, "/api/v1/documents/preview", fill).await else {
        return Vec::new();
    };
    let skipped = planned.changes.into_iter().filter(|change| change.result == DocumentResult::Skipped);
    skipped.map(|change| change.document).filter(is_retention).collect()
}

/// Prints the rights and all warnings of changes that had no preview.
pub(super) fn tell_effects(mut changes: Vec<ChangedDocument>) {
    ShownPreview::of(&changes).remove_from(&mut changes);
    changes.iter().for_each(tell_warnings);
}

/// Prints the notes about a document.
pub(super) fn tell_notes(ChangedDocument { document, notes, .. }: &ChangedDocument) {
    notes.iter().for_each(|note| complain(format_args!("note: {document}: {note}")));
}

/// Prints the warnings about deletions, and what they free. Returns whether there are warnings.
pub(super) async fn warn_of_deletions(node: &Node, deletions: BTreeMap<RepositoryName, PlannedDeletion>) -> bool {
    let mut warnings = Vec::new();
    for (repository, deletion) in deletions {
        let path = format!("/api/v1/deletions/{repository}/preview?erase={}", deletion.erases);
        match request::<DeletionPreview>(node, &path, |request| request.json(&deletion)).await {
            Ok(None) => {}
            Ok(Some(preview)) => {
                warnings.extend(preview.warnings);
                if let Some(frees) = preview.frees.filter(|frees| frees.bytes > 0 || !frees.quotas.is_empty()) {
                    complain(format_args!("note: {repository}: {frees}"));
                    if frees.bytes == 0 && !deletion.tags.is_empty() {
                        complain(format_args!(
                            "note: to delete an image, name its digest. `flotilla tag list {repository} --untagged` lists \
                             those without a tag"
                        ));
                    }
                }
            }
            Err(error) => warnings.push(format!("cannot tell whether this is in use: {error:#}")),
        }
    }
    warnings.dedup();
    warnings.iter().for_each(|warning| complain(format_args!("warning: {warning}")));
    !warnings.is_empty()
}

/// Sends a preview. Returns `None` if it is refused, because the change itself then gets the same refusal.
async fn request<T: DeserializeOwned>(
    node: &Node,
    path: &str,
    fill: impl Fn(RequestBuilder) -> RequestBuilder,
) -> anyhow::Result<Option<T>> {
    let response = node.open(Method::POST, path, fill).await?;
    match response.status() {
        status if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS => Ok(None),
        _ => Ok(Some(api::accepted(response).await?.json().await?)),
    }
}
