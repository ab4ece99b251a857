//! The list of the images in a repository, each with its tags.

use actix_web::HttpRequest;
use bytesize::ByteSize;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use crate::access::Client;
use crate::http::request::query;
use crate::pages::actions::{Offers, PageAction};
use crate::pages::addresses::{self, ROWS, in_query};
use crate::pages::search::terms::SearchTerms;
use crate::pages::ui::{self, Icon, Tone, limited};
use crate::registry::view::Repository;
use crate::trust::inspection::{Assurance, Examiner, Fact, ImageWithTags, Inspection, Topic, Wanted, WantedRows};

/// How many tags a row shows.
const ROW_TAGS_MAX: usize = 10;

/// How many platforms a row names.
const ROW_PLATFORMS_MAX: usize = 2;

/// Which images a request asks for.
#[derive(Clone)]
pub(super) struct ImageFilter {
    /// A part of a tag; empty for all.
    search: String,
    by_version: bool,
    skipped: usize,
}

/// The images on a page.
pub(super) struct ImageRows {
    pub(super) rows: Vec<ImageRow>,
    /// The number of images on all pages.
    total: usize,
}

pub(super) struct ImageRow {
    /// Its first tags that match the filter; at least one.
    pub(super) tags: Vec<Tag>,
    /// How many other tags it has.
    other_tags: usize,
    pub(super) image: Inspection,
    /// The manifests by which pods may know it.
    pub(super) in_pods: Vec<Digest>,
}

impl ImageFilter {
    pub(super) fn of(request: &HttpRequest) -> Self {
        Self {
            search: limited(query(request, "search").unwrap_or_default().trim()).to_owned(),
            by_version: query(request, "sort").is_some_and(|order| order == "version"),
            skipped: addresses::skipped(request),
        }
    }

    /// Inspects those of `images` that are on the page.
    pub(super) fn read(
        &self,
        examiner: &Examiner,
        repository: &Repository,
        images: &[ImageWithTags],
    ) -> Result<ImageRows, StorageError> {
        let terms = SearchTerms::of(&self.search);
        let is_wanted = |tag: &Tag, image: &Digest| terms.is_tag(repository.name().as_str(), tag.as_str(), image);
        let mut found =
            Vec::from_iter(images.iter().filter(|image| image.tags.iter().any(|tag| is_wanted(tag, &image.digest))));
        if self.by_version {
            found.sort_unstable_by_key(|image| image.place_by_version);
        }
        let mut rows = Vec::new();
        for ImageWithTags { digest, tags, newest, .. } in found.iter().skip(self.skipped).take(ROWS) {
            let shown = Vec::from_iter(tags.iter().filter(|tag| is_wanted(tag, digest)).take(ROW_TAGS_MAX).cloned());
            rows.push(ImageRow {
                other_tags: tags.len() - shown.len(),
                tags: shown,
                image: examiner.inspect(repository, Some(newest), *digest, Wanted::Newest, &WantedRows::default())?,
                in_pods: repository.images().versions_in_pods(*digest)?,
            });
        }
        Ok(ImageRows { rows, total: found.len() })
    }
}

/// The tab with the images, or with the tags of attachments.
pub(super) struct ImagesTab<'a> {
    pub(super) repository: &'a RepositoryName,
    pub(super) filter: &'a ImageFilter,
    pub(super) of_attachments: bool,
    pub(super) client: &'a Client,
    pub(super) offers: &'a Offers,
    pub(super) now_ms: u64,
}

impl ImagesTab<'_> {
    pub(super) fn show(&self, found: &ImageRows) -> Markup {
        html! {
            @if found.total > 1 || !self.filter.search.is_empty() { (self.form()) }
            @if found.rows.is_empty() { (self.nothing(found.total)) } @else { (self.table(&found.rows)) }
            (self.offers.selection_form(self.repository, !found.rows.is_empty()))
            @if found.total > 0 { (self.pager(found)) }
        }
    }

    /// The address of the first page in an order.
    fn address(&self, by_version: bool) -> String {
        let mut address =
            format!("{}?search={}", addresses::of_repository(self.repository), in_query(&self.filter.search));
        if self.of_attachments {
            address.push_str("&attachments=");
        }
        if by_version {
            address.push_str("&sort=version");
        }
        address
    }

    fn form(&self) -> Markup {
        html! { form.filters method="get" action=(addresses::of_repository(self.repository)) role="search" aria-label="Tags" {
            input type="search" name="search" value=(self.filter.search) placeholder="Filter by tag" aria-label="Filter by tag";
            @if self.of_attachments { input type="hidden" name="attachments" value=""; }
            select name="sort" aria-label="Order" {
                option value="pushed" { "Newest first" }
                option value="version" selected[self.filter.by_version] { "Highest version first" }
            }
            button { "Filter" }
        } }
    }

    fn nothing(&self, total: usize) -> Markup {
        let search = &self.filter.search;
        if total > 0 {
            return ui::empty(Icon::Tag, "There are no more tags", &html! {});
        }
        if search.is_empty() {
            let advice = html! { p { "Images without a tag can still be pulled by their digest." } };
            return ui::empty(Icon::Tag, "No tags", &advice);
        }
        let advice = html! { @if search.parse::<Tag>().is_ok() {
            p { a href=(addresses::of_image(self.repository, search)) { "Was it deleted?" } }
        } };
        ui::empty(Icon::Search, format!("No tag contains “{search}”"), &advice)
    }

    fn pager(&self, found: &ImageRows) -> Markup {
        let skipped = self.filter.skipped;
        let end = skipped + found.rows.len();
        let (one, several) = if self.of_attachments { ("attachment", "attachments") } else { ("image", "images") };
        let summary = html! {
            @if (1..found.total).contains(&found.rows.len()) {
                (ui::number(skipped as u64 + 1)) " to " (ui::number(end as u64)) " of "
            }
            (ui::counted(found.total as u64, one, several))
        };
        let address = format!("{}&skip=", self.address(self.filter.by_version));
        let (previous, next) = addresses::neighbours(&address, skipped, end < found.total);
        ui::pager(summary, previous, next)
    }

    fn table(&self, rows: &[ImageRow]) -> Markup {
        let delete = |row: &ImageRow| {
            self.offers.button(&PageAction::DeleteTags { repository: self.repository.clone(), tags: row.tags.clone() })
        };
        let buttons = Vec::from_iter(rows.iter().map(delete));
        let has_buttons = buttons.iter().any(|button| !button.0.is_empty());
        let by_version = self.filter.by_version;
        let head = html! {
            th aria-sort=[by_version.then_some("descending")] {
                a href=(self.address(true)) title="Sort by version" { "Tags" }
            }
            @if !self.of_attachments {
                th { "Signature" }
                th { "Findings" }
                th.number title="In the last 30 days" { "Pulls" }
            }
            th.number { "Size" }
            th aria-sort=[(!by_version).then_some("descending")] { a href=(self.address(false)) { "Pushed" } }
            @if has_buttons { (ui::buttons_heading()) }
        };
        let rows = html! { @for (row, button) in rows.iter().zip(&buttons) { tr {
            (self.cells(row))
            @if has_buttons { td.buttons { (button) } }
        } } };
        ui::flowing_table("Images", &head, &rows)
    }

    fn cells(&self, row: &ImageRow) -> Markup {
        let image = &row.image;
        let facts = image.facts();
        html! {
            td.name {
                (self.tags(row))
                small { (ui::short(&image.digest.to_string())) (platforms(&image.platforms)) }
                @for fact in facts.iter().filter(|fact| fact.topic == Topic::Runs && !fact.brief.is_empty()) {
                    small { bdi { (limited(&fact.brief).replacen("runs:", "Runs:", 1)) } }
                }
            }
            @if !self.of_attachments {
                td.wrap { (ui::signature(image)) }
                td { (ui::findings(image)) (scan_age(&facts, self.now_ms)) }
                td.number data-label="Pulls" {
                    (ui::number(image.pulls))
                    @if let Some(time) = &image.last_pulled {
                        div.minor { small { "Last " (ui::ago_at(self.now_ms, time)) } }
                    }
                }
            }
            td.number { @if let Some(bytes) = image.bytes { (ByteSize(bytes)) } @else { "–" } }
            td.wrap data-label="Pushed" {
                (ui::ago_at(self.now_ms, &image.pushed))
                div.minor { small { (ui::by(self.client, &image.pushed_by)) } }
            }
        }
    }

    fn tags(&self, row: &ImageRow) -> Markup {
        html! { div.row {
            (self.offers.checkbox(self.repository, row.image.digest, &row.tags))
            @for tag in &row.tags { (ui::tag(tag.as_str(), &addresses::of_image(self.repository, tag))) }
            @if row.other_tags > 0 { small { "and " (ui::counted(row.other_tags as u64, "other tag", "other tags")) } }
            @if row.image.blocked.is_some() { (ui::badge(Tone::Bad, Some(Icon::Blocked), "Blocked")) }
        } }
    }
}

/// The first platforms, and how many more there are.
fn platforms(names: &[String]) -> Markup {
    let (first, others) = names.split_at(names.len().min(ROW_PLATFORMS_MAX));
    html! { @if !first.is_empty() {
        " · "
        bdi title=(limited(&names.join(", "))) { (limited(&first.join(", "))) }
        @if !others.is_empty() { " and " (others.len()) " more" }
    } }
}

/// How old the findings are.
fn scan_age(facts: &[Fact], now_ms: u64) -> Markup {
    let scans = facts.iter().filter(|fact| fact.topic == Topic::Scanned);
    let newest = scans.max_by(|one, other| one.time.cmp(&other.time));
    html! {
        @if let Some(Fact { time: Some(time), is_undated, assurance, .. }) = newest {
            div { small {
                @if *is_undated { "Attached " } @else { "Scanned " }
                (ui::ago_at(now_ms, time))
                @if *assurance == Assurance::Unverified { " (unverified)" }
            } }
        }
    }
}
