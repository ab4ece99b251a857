//! Fetches images of other registries that nobody has pulled yet, so that policies find them here.

use std::sync::Arc;
use std::time::Duration;

use actix_web::web;
use futures::future::join_all;
use tokio::time::timeout;

use super::Admission;
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;

/// Fetches the manifests of the images that `images` returns, if they belong to an upstream. What takes longer than
/// `limit` is fetched in the background.
pub(super) async fn fetch(
    admission: &Arc<Admission>,
    images: impl FnOnce(&ImageRules) -> Vec<String> + Send + 'static,
    limit: Duration,
) {
    if !admission.fetcher.has_upstreams() {
        return;
    }
    let known = admission.clone();
    let found = web::block(move || {
        let documents = known.documents.at(known.consensus.registry(), known.consensus.applied_index());
        let Some(documents) = documents.ok().filter(|documents| !documents.policies.is_empty()) else {
            return Vec::new();
        };
        let wanted = |text: &String| {
            let image = ImageReference::parse(text).ok()?;
            let repository = documents.rules.repository_of(&image.registry, &image.repository)?;
            let reference = image.digest.map(|digest| digest.to_string()).or(image.tag.map(|tag| tag.to_string()))?;
            Some((repository, reference))
        };
        images(&documents.rules).iter().filter_map(wanted).collect()
    });
    let found = found.await.unwrap_or_default();
    let fetched = found.iter().map(|(repository, reference)| admission.fetcher.look_up(repository, reference));
    let _ = timeout(limit, join_all(fetched)).await;
}
