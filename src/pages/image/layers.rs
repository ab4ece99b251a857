//! The platforms of an index, and the layers of an image.

use bytesize::ByteSize;
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use super::tabs::ImageTab;
use super::{ImagePage, LINES_MAX};
use crate::documents::access::Permission;
use crate::http::error::{HttpError, blocking_http};
use crate::pages::addresses;
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Icon};
use crate::registry::image::Descriptor;
use crate::trust::inspection::{ImageSummary, platform_name};

/// The tab with the layers and the platforms.
pub(super) async fn tab(page: &ImagePage<'_>) -> Result<Markup, HttpError> {
    let has_layers = !page.shown().manifest.layers.is_empty();
    let has_entries = !page.image.manifest.manifests.is_empty();
    Ok(html! {
        @if has_layers { (layers(page).await?) }
        @if has_entries { (platforms(page).await?) }
        @if !has_layers && !has_entries { (ui::empty(Icon::Image, "No layers to show", &html! {})) }
    })
}

/// The sizes of some entries of an index, as they are shown.
async fn read_sizes(page: &ImagePage<'_>, digests: Vec<Digest>) -> Result<Vec<String>, HttpError> {
    let repository = page.named.repository.clone();
    blocking_http(move || {
        let mut sizes = Vec::new();
        for digest in &digests {
            if repository.images().record(digest)?.is_none() {
                sizes.push("Not stored here".to_owned());
                continue;
            }
            let bytes = ImageSummary::of(&repository, digest)?.bytes;
            sizes.push(bytes.map_or_else(|| "Unknown".to_owned(), |bytes| ByteSize(bytes).to_string()));
        }
        Ok::<_, StorageError>(sizes)
    })
    .await
}

/// For each of some layers, the nodes that should store it.
async fn read_nodes(page: &ImagePage<'_>, digests: Vec<Digest>) -> Result<Vec<String>, HttpError> {
    let blobs = page.named.node.blobs.clone();
    let repository = page.named.repository.clone();
    blocking_http(move || {
        let mut nodes = Vec::new();
        for digest in &digests {
            nodes.push(match repository.link(digest)? {
                None => "–".to_owned(),
                // Small blobs are part of the state.
                Some(link) if link.inline => "All".to_owned(),
                Some(_) => blobs.holder_names(digest).join(", "),
            });
        }
        Ok::<_, StorageError>(nodes)
    })
    .await
}

/// The layers, each with the command that created it and, for auditors, its nodes.
async fn layers(page: &ImagePage<'_>) -> Result<Markup, HttpError> {
    let image = page.shown();
    let all = Vec::from_iter(image.layers());
    let listed = Paging::of(page.named.request).of_list("Layers").with_rows(LINES_MAX).find_in_fixed(&all);
    let shown = listed.rows(&all);
    let mut nodes = None;
    if page.named.client.may(Permission::Audit, None) {
        nodes = Some(read_nodes(page, shown.iter().map(|(layer, _)| layer.digest).collect()).await?);
    }
    let has_commands = all.iter().any(|(_, command)| !command.is_empty());
    let head = html! {
        @if has_commands { th { @if image.config["history"].is_array() { "Created by" } @else { "File" } } }
        th { "Digest" }
        th.number { "Size" }
        @if nodes.is_some() { th.minor { "Nodes" } }
    };
    let rows = html! { @for (number, (layer, command)) in shown.iter().enumerate() { tr {
        @if has_commands { td.wrap { (ui::long_text(command, |text| html! { code { bdi { (text) } } })) } }
        td { (ui::short(&layer.digest.to_string())) }
        td.number { (ByteSize(layer.size)) }
        @if let Some(names) = nodes.as_ref().and_then(|nodes| nodes.get(number)) { td.wrap.minor { (names) } }
    } } };
    let content = html! {
        (ui::flowing_table("Layers", &head, &rows))
        (listed.pager(&ImageTab::Layers.address(page), "layers"))
    };
    Ok(listed.anchored(&ui::card("Layers", &html! {}, &content)))
}

/// The entries of an index, with its attestations last.
async fn platforms(page: &ImagePage<'_>) -> Result<Markup, HttpError> {
    let entries = &page.image.manifest.manifests;
    let mut all = Vec::from_iter(entries);
    all.sort_by_key(|entry| entry.is_attestation());
    let listed = Paging::of(page.named.request).of_list("Platforms").find_in_fixed(&all);
    let shown = listed.rows(&all);
    let sizes = read_sizes(page, shown.iter().map(|entry| entry.digest).collect()).await?;
    let head = html! { th { "Platform" } th { "Digest" } th.number { "Size" } };
    let rows = html! { @for (entry, size) in shown.iter().zip(sizes) { tr {
        td.name {
            a href=(addresses::of_image(page.named.repository, entry.digest)) { bdi { (entry_name(entries, entry)) } }
        }
        td { (ui::short(&entry.digest.to_string())) }
        td.number { (size) }
    } } };
    let content = html! {
        (ui::flowing_table("Platforms", &head, &rows))
        (listed.pager(&ImageTab::Layers.address(page), "entries"))
    };
    Ok(listed.anchored(&ui::card("Platforms", &html! {}, &content)))
}

/// What one of the `entries` of an index is.
fn entry_name(entries: &[Descriptor], entry: &Descriptor) -> String {
    match platform_name(entry.platform.as_ref()) {
        Some(platform) => platform,
        None if entry.is_attestation() => {
            let attested = entry.attested();
            let about = entries.iter().find(|other| Some(other.digest) == attested);
            let platform = about.and_then(|other| platform_name(other.platform.as_ref()));
            format!("Attestation: how {} was built", platform.as_deref().unwrap_or("an image"))
        }
        None if entry.is_nested_index() => "Another index".to_owned(),
        None => "Other".to_owned(),
    }
}
