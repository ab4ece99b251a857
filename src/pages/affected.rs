//! Shows which images have something. The search, the list of what runs and the page of a base share this.

use actix_web::HttpRequest;
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::addresses::{in_query, of_image, of_tags};
use super::paging::Paging;
use super::ui::{self, Icon, Tone, capitalized, counted, unverified};
use crate::http::request::query;
use crate::trust::inspection::index::{BaseImage, ExposedImage, Judgement, Question, ReportMatch, Searcher};

/// How many tags, workloads and matches of an image are named. Its page has the others.
const NAMED_MAX: usize = 3;

/// The part of an answer that a request asks for.
pub(super) struct AnswerQuery {
    pub(super) paging: Paging,
    /// Lists the images that could not be judged, instead of the affected ones.
    is_unknown: bool,
    now_ms: u64,
}

impl AnswerQuery {
    pub(super) fn of(request: &HttpRequest, now_ms: u64) -> Self {
        Self { paging: Paging::of(request), is_unknown: query(request, "unknown").is_some(), now_ms }
    }

    /// The summary of an answer, and a page of its images. `address` is that of the first page, and has a query.
    pub(super) fn show<'a>(
        &self,
        searcher: &Searcher<'a>,
        question: &Question,
        judged: &Judgement<'a>,
        address: &str,
    ) -> Result<Markup, StorageError> {
        let found = &judged.counts;
        let tone = match question {
            _ if found.affected_count() == 0 && !found.is_complete() => Tone::Warning,
            Question::Vulnerability(_) if found.affected_count() > 0 => Tone::Bad,
            _ => Tone::Neutral,
        };
        let of_unknown = format!("{address}&unknown");
        let summary = html! { p {
            bdi { (found.summary(question).join(" ")) } " "
            @if self.is_unknown {
                a href=(address) { "List the affected images" }
            } @else if found.unknown_count() > 0 {
                a href=(of_unknown) { "List the images that could not be judged" }
            }
        } };
        let all = if self.is_unknown { &judged.unknown } else { &judged.affected };
        let page = self.paging.find(all, |candidate| candidate.order());
        let images = page.rows(all).iter().map(|candidate| searcher.explain(judged, candidate));
        let images = images.collect::<Result<Vec<_>, _>>()?;
        let caveats = found.caveats(question);
        Ok(html! {
            (ui::notice(tone, &summary))
            @if !images.is_empty() { (table(&images, self.now_ms)) }
            (page.pager(if self.is_unknown { &of_unknown } else { address }, "images"))
            @if !caveats.is_empty() { p.muted { (caveats.join(" ")) } }
        })
    }
}

/// The images with what was found in each.
pub(super) fn table(images: &[ExposedImage], now_ms: u64) -> Markup {
    let head = html! { th { "Image" } th { "Found" } };
    let rows = html! { @for image in images { tr {
        td.name { (title(image, &parameters(image))) }
        td.wrap.explained { (evidence(image, now_ms)) }
    } } };
    ui::flowing_table("Images", &head, &rows)
}

/// The parameters that open the tab of an image on which its first match is.
fn parameters(image: &ExposedImage) -> String {
    match image.matches.first() {
        Some(found) if found.id.is_empty() => format!("&packages={}", in_query(&found.package)),
        Some(found) => format!("&findings={}", in_query(&found.id)),
        None => String::new(),
    }
}

/// The name of an image, its tags and where it runs. The link leads to its page, with `parameters` added to the address.
pub(super) fn title(image: &ExposedImage, parameters: &str) -> Markup {
    let reference = image.tags.first().cloned().or(image.digest.map(|digest| digest.to_string()));
    let name = ui::abridged(&image.image);
    let others = Vec::from_iter(image.tags.iter().filter(|tag| !image.image.ends_with(&format!(":{tag}"))));
    let more = others.len().saturating_sub(NAMED_MAX) as u64 + image.other_tags;
    let content = html! {
        div.row {
            @match image.repository.as_ref().zip(reference) {
                Some((repository, reference)) => a href={ (of_image(repository, reference)) (parameters) } { (name) },
                None => strong { (name) },
            }
            @if !image.used_by.is_empty() { (ui::badge(Tone::Neutral, Some(Icon::Server), "Runs")) }
        }
        // A name that runs may stand for another image by now.
        @if let (Some(digest), false) = (image.digest, others.len() < image.tags.len()) { small { (ui::short(&digest.to_string())) } }
        @if !others.is_empty() { small {
            "Also " (Vec::from_iter(others.iter().take(NAMED_MAX).map(|tag| tag.as_str())).join(", "))
            @if let (1.., Some(repository), Some(digest)) = (more, &image.repository, image.digest) {
                " and " a href=(of_tags(repository, digest)) { (counted(more, "other tag", "other tags")) }
            }
        } }
        @for user in &image.used_by { small { (ui::abridged(&capitalized(user))) } }
    };
    ui::named(Icon::Image, &content)
}

fn evidence(image: &ExposedImage, now_ms: u64) -> Markup {
    let has_evidence = !image.matches.is_empty() || image.commit.is_some() || image.base.is_some();
    let more = image.matches.len().saturating_sub(NAMED_MAX);
    html! {
        @for found in image.matches.iter().take(NAMED_MAX) { (report_match(found, now_ms)) }
        @if more > 0 { small { "The page of the image has more." } }
        @if let Some(commit) = &image.commit {
            div { code { (ui::abridged(&commit.text)) } }
            small { "Its " (commit.source) ", " @if commit.is_verified { "verified" } @else { "unverified" } }
        }
        @if let Some(found) = &image.base { (base(found)) }
        @if let Some(gap) = &image.gap {
            @if !has_evidence { (ui::badge(Tone::Warning, None, "Unknown")) }
            small { (ui::abridged(&capitalized(gap))) "." }
        } @else if !has_evidence {
            "It has this layer."
        }
    }
}

fn report_match(found: &ReportMatch, now_ms: u64) -> Markup {
    html! {
        div {
            @if let Some(severity) = found.severity { (ui::severity(severity, capitalized(&severity.to_string()))) " " }
            strong { bdi { (found.in_words()) } }
            @if !found.fixed.is_empty() { ", fixed in " (ui::abridged(&found.fixed)) }
            @if found.signers.is_empty() { " " (unverified()) }
        }
        small {
            @if found.is_undated { "Attached " } @else { "Reported " }
            (ui::ago_at(now_ms, &found.time))
            @if !found.signers.is_empty() { " by " (found.signers.join(" and ")) }
        }
    }
}

/// The name of a base, and whether its tag has moved on.
pub(super) fn base(base: &BaseImage) -> Markup {
    let name = ui::abridged(&base.short_name());
    html! {
        div {
            @match base.repository.as_ref().zip(base.digest) {
                Some((repository, digest)) => a href=(of_image(repository, digest)) { (name) },
                None => { (name) ", according to an annotation" }
            }
        }
        @if let Some(movement) = base.movement() { small { (capitalized(&movement)) "." } }
    }
}
