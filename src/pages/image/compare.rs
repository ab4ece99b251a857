//! What differs between two images.

use std::collections::{BTreeMap, BTreeSet};

use actix_web::{HttpRequest, HttpResponse};
use bytesize::ByteSize;
use flotilla_storage::Digest;
use maud::{Markup, html};

use super::configuration::lines;
use super::stored::{Image, unknown};
use super::{LINES_MAX, first_of};
use crate::http::error::HttpError;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::pages::addresses::{self, in_query};
use crate::pages::layout::{Page, Section};
use crate::pages::ui::{self, Heading, Tone, limited};
use crate::registry::image::Platform;
use crate::registry::view::Repository;
use crate::trust::inspection::platform_name;

const UNREADABLE: &str = "They cannot be compared, because a manifest is too large or blocked.";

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
    let content = html! {
        (heading(&repository, [one, other]))
        @if images[0].digest == images[1].digest {
            (ui::note(Tone::Info, "Both are the same image."))
        } @else if images.iter().any(|image| image.document.is_null()) {
            (ui::note(Tone::Warning, UNREADABLE))
        } @else {
            (platforms_card(&repository, [one, other], &platforms))
            @if let Some((platform, images)) = &chosen {
                @if images[0].digest != images[1].digest { (differences([one, other], images, platform)) }
            } @else {
                (differences([one, other], &images, ""))
            }
        }
    };
    let title = format!("{one} and {other} in {repository}");
    Ok(Page { freshness, ..Page::new(&title, Section::Repositories, &client) }.show(&content))
}

/// The digest of the image for each platform.
fn by_platform(image: &Image) -> BTreeMap<String, String> {
    let own = platform_name(Platform::of(&image.config).as_ref()).map(|name| (name, image.digest.to_string()));
    image.platforms().map(|(child, name)| (name, child.digest.to_string())).chain(own).collect()
}

/// A tag, or the beginning of a digest.
fn brief(reference: &str) -> Markup {
    html! { @if reference.contains(':') { (ui::short(reference)) } @else { (reference) } }
}

fn heading(repository: &Repository, [one, other]: [&str; 2]) -> Heading {
    let link = |reference: &str| ui::tag(brief(reference), &addresses::of_image(repository, reference));
    Heading {
        crumbs: addresses::crumbs_through(repository.name()),
        lead: Some(html! { "What differs between " (link(one)) " and " (link(other)) }),
        ..Heading::new("Comparison")
    }
}

fn platforms_card(
    repository: &Repository,
    [one, other]: [&str; 2],
    platforms: &[BTreeMap<String, String>; 2],
) -> Markup {
    let names: BTreeSet<&String> = platforms.iter().flat_map(BTreeMap::keys).collect();
    if names.is_empty() {
        return html! {};
    }
    let address = format!("{}&with={other}&platform=", addresses::of_image(repository, one));
    let content = html! {
        ul { @for name in names.iter().copied().take(LINES_MAX) {
            li { @match (platforms[0].get(name), platforms[1].get(name)) {
                (Some(first), Some(second)) if first == second => { (name) " is the same" }
                (Some(_), Some(_)) => { a href={ (address) (in_query(name)) } { (name) } " differs" }
                (Some(_), None) => { (name) " is only in " (brief(one)) }
                (None, _) => { (name) " is only in " (brief(other)) }
            } }
        } }
        (first_of(LINES_MAX, names.len()))
    };
    ui::card("Platforms", &html! {}, &content)
}

fn differences(names: [&str; 2], images: &[Image; 2], platform: &str) -> Markup {
    let of_platform = if platform.is_empty() { String::new() } else { format!(" of {platform}") };
    html! {
        (ui::card(&format!("Layers{of_platform}"), &html! {}, &layers(names, images)))
        (ui::card(&format!("Settings{of_platform}"), &html! {}, &settings(names, images)))
    }
}

fn layers(names: [&str; 2], images: &[Image; 2]) -> Markup {
    if images.iter().any(|image| image.document.is_null()) {
        return html! { p { (UNREADABLE) } };
    }
    let digests = |image: &Image| -> BTreeSet<Digest> { image.layers().map(|(layer, _)| layer.digest).collect() };
    let [one, other] = images.each_ref().map(digests);
    let mut count = 0;
    let mut bytes = 0;
    for (layer, _) in images[0].layers().filter(|(layer, _)| other.contains(&layer.digest)) {
        count += 1;
        bytes = layer.size.saturating_add(bytes);
    }
    let mut different = Vec::new();
    for (name, image, others) in [(names[0], &images[0], &other), (names[1], &images[1], &one)] {
        for (layer, command) in image.layers().filter(|(layer, _)| !others.contains(&layer.digest)) {
            different.push((name, layer, command));
        }
    }
    let head = html! { th { "Only in" } th { "Layer" } th.number { "Size" } };
    let rows = html! { @for (name, layer, command) in different.iter().take(LINES_MAX) { tr {
        td.wrap { (brief(name)) }
        td.wrap {
            @if !command.is_empty() { code { bdi { (limited(command)) } } }
            small { (ui::short(&layer.digest.to_string())) }
        }
        td.number { (ByteSize(layer.size)) }
    } } };
    html! {
        p { "They have " (ui::counted(count, "layer", "layers")) " in common (" (ByteSize(bytes)) ")." }
        @if !different.is_empty() { (ui::flowing_table("Different layers", &head, &rows)) }
        (first_of(LINES_MAX, different.len()))
    }
}

fn settings(names: [&str; 2], images: &[Image; 2]) -> Markup {
    if images.iter().any(Image::lacks_config) {
        return html! { p { "They cannot be compared, because a configuration is missing, too large or unreadable." } };
    }
    let [one, other] = images.each_ref().map(|image| lines(&image.config));
    let different = Vec::from_iter(one.symmetric_difference(&other));
    if different.is_empty() {
        return html! { p { "They are the same." } };
    }
    let head = html! { th { "Only in" } th { "Setting" } th { "Value" } };
    let rows = html! { @for line in different.iter().copied().take(LINES_MAX) { tr {
        td.wrap { (brief(if one.contains(line) { names[0] } else { names[1] })) }
        td.nowrap { (line.0) }
        td.wrap { code { bdi { (limited(&line.1)) } } }
    } } };
    html! {
        (ui::flowing_table("Different settings", &head, &rows))
        (first_of(LINES_MAX, different.len()))
    }
}
