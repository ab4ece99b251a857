//! The platforms of an index, and the layers of an image.

use bytesize::ByteSize;
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::stored::Image;
use super::{ImagePage, LINES_MAX, first_of};
use crate::documents::access::Permission;
use crate::http::error::{HttpError, blocking_http};
use crate::pages::addresses;
use crate::pages::ui::{self, Icon, limited};
use crate::registry::image::Descriptor;
use crate::trust::inspection::{ImageSummary, platform_name};

/// How many entries of an index are shown.
const ENTRIES_MAX: usize = 20;

/// The tab with the layers and the platforms.
pub(super) async fn tab(page: &ImagePage<'_>) -> Result<Markup, HttpError> {
    let has_layers = !page.shown().manifest.layers.is_empty();
    let has_entries = !page.image.manifest.manifests.is_empty();
    let may_audit = page.named.client.may(Permission::Audit, None);
    let nodes = if has_layers && may_audit { Some(read_nodes(page).await?) } else { None };
    let sizes = if has_entries { read_sizes(page).await? } else { Vec::new() };
    Ok(html! {
        @if has_layers { (layers(page.shown(), nodes.as_deref())) }
        @if has_entries { (platforms(page, &sizes)) }
        @if !has_layers && !has_entries { (ui::empty(Icon::Image, "No layers to show", &html! {})) }
    })
}

/// The sizes of the first entries of an index, as they are shown.
async fn read_sizes(page: &ImagePage<'_>) -> Result<Vec<String>, HttpError> {
    let digests = Vec::from_iter(page.image.manifest.manifests.iter().take(ENTRIES_MAX).map(|entry| entry.digest));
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

/// For each of the first layers, the nodes that should store it.
async fn read_nodes(page: &ImagePage<'_>) -> Result<Vec<String>, HttpError> {
    let digests = Vec::from_iter(page.shown().manifest.layers.iter().take(LINES_MAX).map(|layer| layer.digest));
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
fn layers(image: &Image, nodes: Option<&[String]>) -> Markup {
    let has_commands = image.layers().any(|(_, command)| !command.is_empty());
    let head = html! {
        @if has_commands { th { @if image.config["history"].is_array() { "Created by" } @else { "File" } } }
        th { "Digest" }
        th.number { "Size" }
        @if nodes.is_some() { th.minor { "Nodes" } }
    };
    let rows = html! { @for (number, (layer, command)) in image.layers().take(LINES_MAX).enumerate() { tr {
        @if has_commands { td.wrap { code { bdi { (limited(command)) } } } }
        td { (ui::short(&layer.digest.to_string())) }
        td.number { (ByteSize(layer.size)) }
        @if let Some(names) = nodes.and_then(|nodes| nodes.get(number)) { td.wrap.minor { (names) } }
    } } };
    let content = html! {
        (ui::flowing_table("Layers", &head, &rows))
        (first_of(LINES_MAX, image.manifest.layers.len()))
    };
    ui::card("Layers", &html! {}, &content)
}

fn platforms(page: &ImagePage<'_>, sizes: &[String]) -> Markup {
    let entries = &page.image.manifest.manifests;
    let head = html! { th { "Platform" } th { "Digest" } th.number { "Size" } };
    let rows = html! { @for (entry, size) in entries.iter().zip(sizes) { tr {
        td.name {
            a href=(addresses::of_image(page.named.repository, entry.digest)) { bdi { (entry_name(entries, entry)) } }
        }
        td { (ui::short(&entry.digest.to_string())) }
        td.number { (size) }
    } } };
    let content = html! {
        (ui::flowing_table("Platforms", &head, &rows))
        (first_of(sizes.len(), entries.len()))
    };
    ui::card("Platforms", &html! {}, &content)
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
