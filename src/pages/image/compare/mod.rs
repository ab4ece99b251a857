//! What differs between two images. The page only calls "the same" what it has compared in full.

mod contents;
mod reports;
mod table;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse};
use maud::{Markup, html};

use super::nearby::NearbyImages;
use super::stored::{Image, unknown};
use crate::http::error::HttpError;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::pages::addresses::{self, in_query};
use crate::pages::layout::{Page, Section};
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Heading, Tone, limited};
use crate::registry::image::{ImageName, Platform};
use crate::registry::view::{Repository, View};
use crate::trust::inspection::{READ_TIMEOUT, platform_name};
use table::{Comparison, brief};

const UNREADABLE: &str = "They cannot be compared, because a manifest is too large, blocked or not stored here.";

/// The digest of the image for each platform.
type PlatformDigests = BTreeMap<String, String>;

/// Two images of a repository, by their tags or digests. If `typed` is empty, the other image is the previous version.
pub(super) async fn show(
    node: &Node,
    request: &HttpRequest,
    repository: Repository,
    reference: &str,
    typed: &str,
) -> Result<HttpResponse, HttpError> {
    let client = client(request)?;
    let freshness = node.catch_up().await?;
    let image =
        Image::read(node, &repository, reference).await?.ok_or_else(|| freshness.missing(unknown(reference)))?;
    let nearby = NearbyImages::read(node, request, &repository, reference, image.digest).await?;
    let other =
        if typed.is_empty() { nearby.previous.clone().unwrap_or_default() } else { reference_in(&repository, typed) };
    let other = other.as_str();
    let title = format!("Comparison of {reference} in {repository}");
    let page = Page { freshness, ..Page::new(&title, Section::Repositories, &client) };

    let Some(other_image) = Image::read(node, &repository, other).await? else {
        let content = html! {
            (heading(&repository, &[reference]))
            @if typed.is_empty() {
                (ui::note(Tone::Info, "This repository has no earlier version of this image."))
            } @else {
                (ui::note(Tone::Bad, html! { "This repository has no image " (ui::abridged(typed)) "." }))
            }
            (nearby.form(&repository, reference, limited(typed)))
        };
        return Ok(page.show_with(if typed.is_empty() { StatusCode::OK } else { StatusCode::NOT_FOUND }, &content));
    };
    let names = [reference, other];
    let content = html! {
        (heading(&repository, &names))
        (nearby.form(&repository, reference, ""))
        @if image.digest == other_image.digest {
            (ui::note(Tone::Info, "Both are the same image."))
        } @else if image.document.is_null() || other_image.document.is_null() {
            (ui::note(Tone::Warning, UNREADABLE))
        } @else {
            (differences(node, request, &repository, names, [image, other_image]).await?)
        }
    };
    Ok(page.show(&content))
}

/// The tag or the digest in a text, which may be the whole name of an image in the repository.
fn reference_in(repository: &Repository, text: &str) -> String {
    let own = repository.name().as_str();
    let name = text.parse::<ImageName>().ok().filter(|name| name.path == own || name.path_without_host() == own);
    name.and_then(|name| name.pointer()).map_or_else(|| text.to_owned(), |pointer| pointer.to_string())
}

fn heading(repository: &Repository, references: &[&str]) -> Heading {
    let link = |reference: &&str| ui::tag(brief(reference), &addresses::of_image(repository, reference));
    let lead = match references {
        [one, other] => html! { "What differs between " (link(one)) " and " (link(other)) },
        _ => html! { @for reference in references { (link(reference)) } },
    };
    Heading { crumbs: addresses::crumbs_through(repository.name()), lead: Some(lead), ..Heading::new("Comparison") }
}

/// Compares the platforms of two images, and the images for one of those platforms.
async fn differences(
    node: &Node,
    request: &HttpRequest,
    repository: &Repository,
    names: [&str; 2],
    images: [Image; 2],
) -> Result<Markup, HttpError> {
    let platforms = images.each_ref().map(by_platform);
    let asked = query(request, "platform").unwrap_or_default();
    let address = format!("{}&with={}&platform=", addresses::of_image(repository, names[0]), names[1]);
    let has_index = images.iter().any(|image| !image.manifest.manifests.is_empty());
    let mut platform = String::new();
    let mut parts = None;
    if has_index && let Some((name, [one, other])) = choose_platform(&platforms, &asked) {
        let one = Image::read(node, repository, one).await?.filter(|part| !part.document.is_null());
        let other = Image::read(node, repository, other).await?.filter(|part| !part.document.is_null());
        let (Some(one), Some(other)) = (one, other) else {
            return Ok(html! { (platforms_card(&address, names, &platforms)) (ui::note(Tone::Warning, UNREADABLE)) });
        };
        platform = name;
        parts = Some([one, other]);
    }
    let comparison = Comparison {
        names: names.map(str::to_owned),
        address: format!("{address}{}", in_query(&platform)),
        platform,
        paging: Paging::of(request),
    };

    let view = View::of(request)?;
    let repository = repository.clone();
    let compared = node.inspector.examine(&view, READ_TIMEOUT, move |examiner| {
        let shown = parts.as_ref().unwrap_or(&images);
        let names = comparison.names.each_ref().map(String::as_str);
        Ok(html! {
            @if has_index { (platforms_card(&address, names, &platforms)) }
            @if shown[0].digest != shown[1].digest {
                (reports::compare(&comparison, examiner, &repository, shown)?)
                (contents::compare(&comparison, examiner, &repository, shown))
            }
            (contents::annotations(&comparison, &images, shown))
        })
    });
    compared.await
}

/// An index may have several images for one platform, such as with different compressions. Those are numbered.
fn by_platform(image: &Image) -> PlatformDigests {
    let own = platform_name(Platform::of(&image.config).as_ref()).map(|name| (name, image.digest));
    let mut counts = HashMap::<String, usize>::new();
    let mut digests = PlatformDigests::new();
    for (name, digest) in image.platforms().map(|(child, name)| (name, child.digest)).chain(own) {
        let count = counts.entry(name.clone()).or_default();
        *count += 1;
        digests.insert(if *count == 1 { name } else { format!("{name} ({count})") }, digest.to_string());
    }
    digests
}

/// The platform that was `asked` for, or else one that differs, with its two digests.
fn choose_platform<'a>([ones, others]: &'a [PlatformDigests; 2], asked: &str) -> Option<(String, [&'a String; 2])> {
    let shared = Vec::from_iter(ones.iter().filter_map(|(name, digest)| Some((name, [digest, others.get(name)?]))));
    let chosen = shared.iter().find(|(name, _)| *name == asked);
    if let Some((name, digests)) =
        chosen.or_else(|| shared.iter().find(|(_, [one, other])| one != other)).or(shared.first())
    {
        return Some((String::clone(name), *digests));
    }
    // Images for different platforms can be compared, too.
    let (one, first) = ones.first_key_value()?;
    let (other, second) = others.first_key_value()?;
    Some((format!("{one} and {other}"), [first, second]))
}

/// `address` ends with `platform=`.
fn platforms_card(address: &str, [one, other]: [&str; 2], platforms: &[PlatformDigests; 2]) -> Markup {
    let names: BTreeSet<&String> = platforms.iter().flat_map(BTreeMap::keys).collect();
    if names.is_empty() {
        return html! {};
    }
    let content = html! { ul { @for name in names {
        li { @match (platforms[0].get(name), platforms[1].get(name)) {
            (Some(first), Some(second)) if first == second => { (name) " is the same" }
            (Some(_), Some(_)) => { a href={ (address) (in_query(name)) } { (name) } " differs" }
            (Some(_), None) => { (name) " is only in " (brief(one)) }
            (None, _) => { (name) " is only in " (brief(other)) }
        } }
    } } };
    ui::card("Platforms", &html! {}, &content)
}
