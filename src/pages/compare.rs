//! What differs between two images.

use std::collections::{BTreeMap, BTreeSet};

use actix_web::{HttpRequest, HttpResponse};
use bytesize::ByteSize;
use flotilla_storage::Digest;
use maud::{Markup, html};

use super::container::{LINES_MAX, lines};
use super::image::{Image, unknown};
use super::{Live, Page, address, limited, short};
use crate::http::error::HttpError;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::image::Platform;
use crate::registry::oci::extract::encoded;
use crate::registry::view::Repository;
use crate::trust::inspection::platform_name;

/// Two images of a repository, by their tags or digests.
pub(super) async fn show(
    node: &Node,
    request: &HttpRequest,
    repository: Repository,
    [one, other]: [&str; 2],
) -> Result<HttpResponse, HttpError> {
    let client = client(request)?;
    let freshness = node.catch_up().await?;
    let read = async |reference: &str| {
        let image = Image::read(node, &repository, reference).await?;
        image.ok_or_else(|| freshness.missing(unknown(reference)))
    };
    let images = [read(one).await?, read(other).await?];
    let platforms = [by_platform(&images[0]), by_platform(&images[1])];
    let shared: Vec<_> =
        platforms[0].iter().filter_map(|(name, digest)| Some((name, [digest, platforms[1].get(name)?]))).collect();
    // Compares the images for one platform: the one that was asked for, or else one that differs.
    let asked = query(request, "platform").unwrap_or_default();
    let chosen = shared.iter().find(|(name, _)| **name == asked);
    let chosen = chosen.or_else(|| shared.iter().find(|(_, [one, other])| one != other)).or(shared.first());
    let chosen = chosen.map(|(name, digests)| (name.to_string(), *digests));
    // Images for different platforms can be compared, too.
    let chosen = chosen.or_else(|| {
        let (one, first) = platforms[0].iter().next()?;
        let (other, second) = platforms[1].iter().next()?;
        Some((format!("{one} and {other}"), [first, second]))
    });
    let chosen = match chosen {
        Some((name, [one, other])) => Some((name, [read(one).await?, read(other).await?])),
        None => None,
    };
    let names: BTreeSet<&String> = platforms.iter().flat_map(BTreeMap::keys).collect();
    let content = html! {
        p.path { a href="/" { "Repositories" } " / " a href={ "/ui/repositories/" (repository) } { (repository) } }
        h1 { "Comparison of " a href=(address(&repository, one)) { (one) } " and " a href=(address(&repository, other)) { (other) } }
        @if images[0].digest == images[1].digest {
            p.verdict { "Both are the same image." }
        } @else if images.iter().any(|image| image.document.is_null()) {
            p.notice { "They cannot be compared: a manifest is too large or blocked." }
        } @else {
            @if !names.is_empty() { ul { @for name in names.into_iter().take(LINES_MAX) {
                li { @match platforms.each_ref().map(|platforms| platforms.get(name)) {
                    [Some(one), Some(other)] if one == other => { (name) " is the same" },
                    [Some(_), Some(_)] => {
                        a href={ (address(&repository, one)) "&with=" (other) "&platform=" (encoded(name)) } { (name) } " differs"
                    },
                    [Some(_), None] => { (name) " is only in " (one) },
                    _ => { (name) " is only in " (other) },
                } }
            } } }
            @if let Some((platform, images)) = &chosen {
                @if images[0].digest != images[1].digest { (differences([one, other], images, platform)) }
            } @else { (differences([one, other], &images, "")) }
        }
    };
    let title = format!("{one} and {other} in {repository}");
    Ok(Page { title: &title, client: &client, freshness, live: Live::No }.show(&content))
}

/// The digest of the image for each platform.
fn by_platform(image: &Image) -> BTreeMap<String, String> {
    let own = platform_name(Platform::of(&image.config).as_ref()).map(|name| (name, image.digest.to_string()));
    image.platforms().map(|(child, name)| (name, child.digest.to_string())).chain(own).collect()
}

fn differences(names: [&str; 2], images: &[Image; 2], platform: &str) -> Markup {
    let of_platform = html! { @if !platform.is_empty() { " of " (platform) } };
    html! {
        h2 { "Layers" (of_platform) }
        @if images.iter().any(|image| image.document.is_null()) { p { "They cannot be compared: a manifest is too large or blocked." } }
        @else { (layers(names, images)) }
        h2 { "Settings" (of_platform) }
        @if images.iter().any(Image::lacks_config) { p { "They cannot be compared: a configuration is too large or missing." } }
        @else { (settings(names, images)) }
    }
}

fn layers(names: [&str; 2], images: &[Image; 2]) -> Markup {
    let digests = |image: &Image| -> BTreeSet<Digest> { image.layers().map(|(layer, _)| layer.digest).collect() };
    let [one, other] = [digests(&images[0]), digests(&images[1])];
    let mut count = 0;
    let mut bytes = 0;
    for (layer, _) in images[0].layers().filter(|(layer, _)| other.contains(&layer.digest)) {
        count += 1;
        bytes = layer.size.saturating_add(bytes);
    }
    let own = [(names[0], &images[0], &other), (names[1], &images[1], &one)];
    html! {
        p { "They have " (count) @if count == 1 { " layer" } @else { " layers" } " in common (" (ByteSize(bytes)) ")." }
        @if one != other { div.scroll { table {
            thead { tr { th { "Only in" } th.number { "Size" } th { "Created by" } th.minor { "Digest" } } }
            tbody { @for (name, image, others) in own {
                @for (layer, command) in image.layers().filter(|(layer, _)| !others.contains(&layer.digest)) { tr {
                    td { (name) }
                    td.number { (ByteSize(layer.size)) }
                    td.command { code { (limited(command)) } }
                    td.minor { (short(&layer.digest.to_string())) }
                } }
            } }
        } } }
    }
}

fn settings(names: [&str; 2], images: &[Image; 2]) -> Markup {
    let [one, other] = [lines(&images[0].config), lines(&images[1].config)];
    let different: Vec<_> = one.symmetric_difference(&other).collect();
    html! {
        @if different.is_empty() { p { "They are the same." } } @else { div.scroll { table {
            thead { tr { th { "Only in" } th { "Setting" } th { "Value" } } }
            tbody { @for line in different.into_iter().take(LINES_MAX) { tr {
                td { (names[usize::from(!one.contains(line))]) }
                td { (line.0) }
                td.command { code { (limited(&line.1)) } }
            } } }
        } } }
    }
}
