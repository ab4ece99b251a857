//! Warns of policies and signers that are in force, but do nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use actix_web::HttpRequest;
use flotilla_raft::DocumentKind;

use super::{ChangedDocument, DocumentResult};
use crate::documents::policy::Mode;
use crate::http::error::HttpError;
use crate::node::Node;
use crate::node::scanning::enforcement::{INSTALL_WEBHOOKS, NoWebhook};
use crate::node::scanning::work::{NO_SCANNER, current_key};
use crate::registry::view::View;

/// How long the signatures of a new signer are looked for, and in how many repositories and images of each.
const SEARCH_WITHIN: Duration = Duration::from_secs(3);
const REPOSITORIES_MAX: usize = 1000;
const IMAGES_EACH: usize = 20;

/// Adds the warnings. The change itself has been made, so nothing fails here.
pub(super) async fn warn_of_idle(node: &Node, request: &HttpRequest, changes: &mut [ChangedDocument]) {
    if let Err(error) = warn_of_policies(node, changes).await.and(warn_of_signers(node, request, changes).await) {
        tracing::warn!(%error, "cannot check whether the applied documents have an effect");
    }
}

async fn warn_of_policies(node: &Node, changes: &mut [ChangedDocument]) -> Result<(), HttpError> {
    let is_policy = |change: &ChangedDocument| change.document.kind() == DocumentKind::Policy;
    if !changes.iter().any(is_policy) {
        return Ok(());
    }
    let policies = node.admission.policies().await?;
    let no_webhook = NoWebhook::find(node).await;
    let has_scanner = current_key(node).await?.is_some() || node.config.kubernetes.scanner_secret.is_some();
    for change in changes.iter_mut().filter(|change| is_policy(change)) {
        let Some(policy) = policies.iter().find(|policy| policy.name == change.document.name()) else { continue };
        if policy.mode == Mode::Enforce
            && let Some(lack) = no_webhook
        {
            change.warnings.push(format!("it has `mode: enforce`, but {}. {INSTALL_WEBHOOKS}", lack.reason()));
        }
        if policy.requires_scans() && !has_scanner {
            change.warnings.push(format!("it requires scans, but {NO_SCANNER}"));
        }
    }
    Ok(())
}

async fn warn_of_signers(node: &Node, request: &HttpRequest, changes: &mut [ChangedDocument]) -> Result<(), HttpError> {
    let is_new_signer = |change: &ChangedDocument| {
        change.document.kind() == DocumentKind::Signer
            && matches!(change.result, DocumentResult::Created | DocumentResult::Changed)
    };
    let mut idle =
        BTreeSet::from_iter(changes.iter().filter(|it| is_new_signer(it)).map(|it| it.document.name().to_owned()));
    if idle.is_empty() {
        return Ok(());
    }
    let view = View::of(request)?;
    let seen = view.clone();
    let search = node.inspector.examine(&view, SEARCH_WITHIN, move |examiner| {
        let mut searched = 0;
        for repository in seen.catalog(None, REPOSITORIES_MAX)?.into_iter().filter_map(|name| seen.repository(name)) {
            if idle.is_empty() || !examiner.has_time() {
                break;
            }
            for image in examiner.images_by_tags(&repository)?.images.iter().take(IMAGES_EACH) {
                searched += 1;
                for signer in examiner.signers_of(Some(repository.name()), image.digest) {
                    idle.remove(&signer);
                }
            }
        }
        Ok((idle, searched))
    });
    let (idle, searched): (_, usize) = search.await?;
    for change in changes.iter_mut().filter(|change| is_new_signer(change)) {
        if searched > 0 && idle.contains(change.document.name()) {
            change.warnings.push(format!(
                "it has signed no recent image ({searched} searched). If it should have, check its key or identity, and name \
                 the `repository` if its signatures are kept apart from the images"
            ));
        }
    }
    Ok(())
}
