//! The notes of the cache in an archive. With them, private images stay private, public ones are served while their upstream
//! is down, and cooldowns do not begin again.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use flotilla_raft::{CacheNotes, RepositoryName, Sighting, UpstreamVisibility};
use reqwest::{Method, RequestBuilder, StatusCode};

use super::console::Console;
use super::layout::{BLOB, CACHE_NOTES, Descriptor, Destination, FETCHED, INDEX, Index, MARK, PRIVATE_NOTES};
use super::store::Archive;
use crate::api::cache_notes::{CacheNotesPage, NOTES_MAX};
use crate::api::restore::NEEDS_NOTES;
use crate::client::api::{self, Failure, Node};

const PATH: &str = "/api/v1/cache-notes";

/// Writes the notes about some repositories as one blob; `None` if there are none. Only an export of
/// `everything` has the sightings.
pub(super) async fn export(
    node: &Node,
    archive: &Archive,
    repositories: &BTreeSet<RepositoryName>,
    everything: bool,
) -> anyhow::Result<Option<Descriptor>> {
    let mut notes = fetch(node).await.context("cannot read the notes of the cache")?;
    notes.visibilities.retain(|repository, _| repositories.contains(repository));
    if !everything {
        notes.sightings.clear();
    }
    if notes.count() == 0 {
        return Ok(None);
    }
    let has_private = notes.visibilities.values().any(|visibility| !visibility.is_public);
    let media_type = if has_private { PRIVATE_NOTES } else { BLOB };
    let mut entry = archive.put_entry(media_type, serde_json::to_vec(&notes)?.into()).await?;
    entry.annotations.insert(CACHE_NOTES.to_owned(), "true".to_owned());
    Ok(Some(entry))
}

async fn fetch(node: &Node) -> anyhow::Result<CacheNotes> {
    all_pages(async |path| {
        let response = node.open(Method::GET, path, |request| request.timeout(api::RETRY_TIMEOUT)).await?;
        // The previous release has no notes to give.
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        Ok(api::accepted(response).await?.json().await?)
    })
    .await
}

/// Reads the notes of a registry. `page` returns `None` if it has none.
pub(super) async fn all_pages(
    page: impl AsyncFn(&str) -> anyhow::Result<Option<CacheNotesPage>>,
) -> anyhow::Result<CacheNotes> {
    let mut all = CacheNotes::default();
    let mut query = String::new();
    loop {
        let Some(CacheNotesPage { notes, next }) = page(&format!("{PATH}?{query}")).await? else {
            ensure!(query.is_empty(), "the registry has sent only a part of them");
            return Ok(all);
        };
        all.visibilities.extend(notes.visibilities);
        all.sightings.extend(notes.sightings);
        let Some(next) = next else { return Ok(all) };
        ensure!(next != query, "the registry has repeated a page");
        query = next;
    }
}

/// The notes that belong to the images of an import, under the names that these get.
pub(super) fn for_import(
    mut notes: CacheNotes,
    images: &[(Destination, Option<Descriptor>)],
    everything: bool,
) -> CacheNotes {
    let mut wanted = CacheNotes::default();
    for (to, image) in images {
        let from = image.as_ref().and_then(Descriptor::repository).unwrap_or_else(|| to.repository.clone());
        if let Some(visibility) = notes.visibilities.get(&from) {
            wanted.visibilities.insert(to.repository.clone(), *visibility);
        }
        // The cooldown is restored before the images, and must not hold them back until they are here.
        if let Some(image) = image.as_ref().filter(|image| everything && image.annotations.contains_key(FETCHED)) {
            wanted.sightings.push(Sighting::of_cached(&to.repository, &image.digest));
        }
    }
    if everything {
        wanted.sightings.append(&mut notes.sightings);
    }
    wanted
}

/// The notes of an export. If they are damaged, or missing although they were needed, all cached repositories count as private.
pub(super) async fn read(archive: &Archive, index: &Index, console: &dyn Console) -> anyhow::Result<CacheNotes> {
    let Some(entry) = index.manifests.iter().find(|entry| entry.annotations.contains_key(CACHE_NOTES)) else {
        if index.annotations.get(MARK).is_some_and(|mark| mark.ends_with(NEEDS_NOTES)) {
            return Ok(all_private(
                index,
                "the release that made this export did not record which ones are public",
                console,
            ));
        }
        return Ok(CacheNotes::default());
    };
    let read = async { anyhow::Ok(serde_json::from_slice(&archive.manifest(&entry.digest).await?)?) };
    let damage = match read.await {
        Ok(notes) => return Ok(notes),
        Err(error) => error,
    };
    // An archive that is away is not damaged.
    archive.has(INDEX).await?;
    Ok(all_private(index, &format!("{damage:#}"), console))
}

/// Notes that make all cached repositories of an export private. Warns with the reason.
fn all_private(index: &Index, reason: &str, console: &dyn Console) -> CacheNotes {
    console.warn(&format!("warning: cached images count as private until their upstreams say otherwise: {reason}"));
    let fetched = index.manifests.iter().filter(|entry| entry.annotations.contains_key(FETCHED));
    let private = fetched.filter_map(|entry| Some((entry.repository()?, UpstreamVisibility::assumed_private())));
    CacheNotes { visibilities: private.collect(), sightings: Vec::new() }
}

/// Adds notes to a registry. That must come before their images.
///
/// # Errors
/// The registry does not answer, or could not keep private images private.
pub(super) async fn import(node: &Node, notes: &CacheNotes) -> anyhow::Result<()> {
    let mut parts = Vec::new();
    for some in Vec::from_iter(notes.visibilities.clone()).chunks(NOTES_MAX) {
        parts.push(CacheNotes { visibilities: some.iter().cloned().collect(), sightings: Vec::new() });
    }
    for some in notes.sightings.chunks(NOTES_MAX) {
        parts.push(CacheNotes { sightings: some.to_vec(), ..CacheNotes::default() });
    }
    let private = notes.visibilities.iter().find(|(_, visibility)| !visibility.is_public);
    for part in parts {
        let fill = |request: RequestBuilder| request.json(&part).timeout(api::RETRY_TIMEOUT);
        let added = api::with_retries(async || {
            let response = node.open(Method::PUT, PATH, fill).await.map_err(Failure::Temporary)?;
            // The other notes only save time, so whoever may push can import without them.
            if response.status().is_client_error() && private.is_none() {
                return Ok(());
            }
            api::succeeded(response).await.map(drop)
        });
        added.await.with_context(|| match private {
            Some((repository, _)) => format!("cannot keep the cached images in {repository} private"),
            None => "cannot add the notes of the cache".to_owned(),
        })?;
    }
    Ok(())
}
