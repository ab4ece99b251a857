//! The list of the images in a repository, each with its tags, or of those without a tag.

use std::cmp::Reverse;

use actix_web::HttpRequest;
use bytesize::ByteSize;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use crate::access::Client;
use crate::http::request::query;
use crate::pages::actions::{Offers, PageAction};
use crate::pages::addresses::{self, in_query};
use crate::pages::paging::{ListPage, Paging};
use crate::pages::search::terms::SearchTerms;
use crate::pages::ui::{self, Icon, Tone, limited};
use crate::registry::image::Artifact;
use crate::registry::view::Repository;
use crate::trust::inspection::{
    Assurance, Examiner, Fact, ImageWithTags, ImagesByTags, Inspection, Topic, Wanted, WantedRows,
};

/// How many tags a row shows.
const ROW_TAGS_MAX: usize = 10;

/// How many platforms a row names.
const ROW_PLATFORMS_MAX: usize = 2;

/// The most images without a tag that are listed.
const UNTAGGED_MAX: usize = 100_000;

/// Which manifests a tab lists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ImageList {
    Tagged,
    Untagged,
    /// What the tags of attachments point at.
    Attachments,
}

/// Which images a request asks for.
#[derive(Clone)]
pub(super) struct ImageFilter {
    /// A part of a tag; empty for all.
    search: String,
    by_version: bool,
    paging: Paging,
}

/// The images on a page.
pub(super) struct ImageRows {
    pub(super) list: ImageList,
    pub(super) rows: Vec<ImageRow>,
    page: ListPage,
    /// False if the repository has more than is read.
    is_complete: bool,
}

pub(super) struct ImageRow {
    /// Its first tags that match the filter.
    pub(super) tags: Vec<Tag>,
    /// How many other tags it has.
    other_tags: usize,
    /// For an image without a tag: the one that it had last.
    last_tag: Option<Tag>,
    pub(super) image: Inspection,
    /// Whether an index lists it.
    is_part: bool,
    /// The manifests by which pods may know it.
    pub(super) in_pods: Vec<Digest>,
}

impl ImageFilter {
    pub(super) fn of(request: &HttpRequest) -> Self {
        Self {
            search: limited(query(request, "search").unwrap_or_default().trim()).to_owned(),
            by_version: query(request, "sort").is_some_and(|order| order == "version"),
            paging: Paging::of(request),
        }
    }

    /// Inspects the images of a list that are on the page.
    pub(super) fn read(
        &self,
        examiner: &Examiner,
        repository: &Repository,
        list: ImageList,
        tagged: &ImagesByTags,
    ) -> Result<ImageRows, StorageError> {
        let images = match list {
            ImageList::Tagged => &tagged.images,
            ImageList::Attachments => &tagged.attachments,
            ImageList::Untagged => return self.read_untagged(examiner, repository),
        };
        let terms = SearchTerms::of(&self.search);
        let is_wanted = |tag: &Tag, image: &Digest| terms.is_tag(repository.name().as_str(), tag.as_str(), image);
        let mut found =
            Vec::from_iter(images.iter().filter(|image| image.tags.iter().any(|tag| is_wanted(tag, &image.digest))));
        let page = if self.by_version {
            found.sort_unstable_by_key(|image| image.place_by_version);
            self.paging.find(&found, |image| Reverse(image.version()))
        } else {
            self.paging.find(&found, |image| (Reverse(image.pushed), image.newest.to_string()))
        };
        let mut rows = Vec::new();
        for ImageWithTags { digest, tags, newest, .. } in page.rows(&found) {
            let shown = Vec::from_iter(tags.iter().filter(|tag| is_wanted(tag, digest)).take(ROW_TAGS_MAX).cloned());
            let row = ImageRow::read(examiner, repository, Some(newest), *digest)?;
            rows.push(ImageRow { other_tags: tags.len() - shown.len(), tags: shown, ..row });
        }
        Ok(ImageRows { list, rows, page, is_complete: tagged.is_complete })
    }

    fn read_untagged(&self, examiner: &Examiner, repository: &Repository) -> Result<ImageRows, StorageError> {
        let mut found = repository.untagged_manifests(None).take(UNTAGGED_MAX).collect::<Result<Vec<_>, _>>()?;
        found.sort_by_key(|(_, pushed_ms)| Reverse(*pushed_ms));
        let page = self.paging.find(&found, |(_, pushed_ms)| Reverse(*pushed_ms));
        let mut rows = Vec::new();
        for (digest, _) in page.rows(&found) {
            let row = ImageRow::read(examiner, repository, None, *digest)?;
            rows.push(ImageRow { last_tag: repository.last_tag(digest)?, ..row });
        }
        Ok(ImageRows { list: ImageList::Untagged, rows, page, is_complete: found.len() < UNTAGGED_MAX })
    }
}

impl ImageRow {
    /// A row without tags, with the time of the push of `tag`, or else of the image.
    fn read(
        examiner: &Examiner,
        repository: &Repository,
        tag: Option<&Tag>,
        digest: Digest,
    ) -> Result<Self, StorageError> {
        Ok(Self {
            tags: Vec::new(),
            other_tags: 0,
            last_tag: None,
            image: examiner.inspect(repository, tag, digest, Wanted::Newest, &WantedRows::default())?,
            is_part: repository.images().is_listed(&digest)?,
            in_pods: repository.images().versions_in_pods(digest)?,
        })
    }
}

/// The tab with an [`ImageList`].
pub(super) struct ImagesTab<'a> {
    pub(super) repository: &'a RepositoryName,
    pub(super) filter: &'a ImageFilter,
    pub(super) found: &'a ImageRows,
    pub(super) client: &'a Client,
    pub(super) offers: &'a Offers,
    pub(super) now_ms: u64,
}

impl ImagesTab<'_> {
    pub(super) fn show(&self) -> Markup {
        let ImageRows { list, rows, page, is_complete } = self.found;
        let (one, several) = if self.of_attachments() { ("attachment", "attachments") } else { ("image", "images") };
        let cut_short = if *list == ImageList::Untagged {
            "This list was cut short: the repository has so many images without a tag that some are missing."
        } else {
            "This list was cut short: the repository has so many tags that those at the end of the alphabet are missing."
        };
        html! {
            @if !is_complete { (ui::note(Tone::Warning, cut_short)) }
            @if *list != ImageList::Untagged && (!rows.is_empty() || !self.filter.search.is_empty()) { (self.form()) }
            @if rows.is_empty() { (self.nothing()) } @else { (self.table(rows)) }
            (self.offers.selection_form(self.repository, !rows.is_empty()))
            @if !rows.is_empty() { (page.footer(&self.address(self.filter.by_version), one, several)) }
        }
    }

    fn of_attachments(&self) -> bool {
        self.found.list == ImageList::Attachments
    }

    /// The address of the first page in an order.
    fn address(&self, by_version: bool) -> String {
        let own = addresses::of_repository(self.repository);
        let search = in_query(&self.filter.search);
        let order = if by_version { "&sort=version" } else { "" };
        match self.found.list {
            ImageList::Tagged => format!("{own}?search={search}{order}"),
            ImageList::Attachments => format!("{own}?search={search}&attachments={order}"),
            ImageList::Untagged => format!("{own}?untagged"),
        }
    }

    fn form(&self) -> Markup {
        html! { form.filters method="get" action=(addresses::of_repository(self.repository)) role="search" aria-label="Tags" {
            input type="search" name="search" value=(self.filter.search) placeholder="Filter by tag" aria-label="Filter by tag";
            @if self.of_attachments() { input type="hidden" name="attachments" value=""; }
            select name="sort" aria-label="Order" {
                option value="pushed" { "Newest first" }
                option value="version" selected[self.filter.by_version] { "Highest version first" }
            }
            button { "Filter" }
        } }
    }

    fn nothing(&self) -> Markup {
        let search = &self.filter.search;
        if self.found.list == ImageList::Untagged {
            let advice = html! { p { "An image appears here when its last tag moves or is deleted." } };
            return ui::empty(Icon::Image, "No untagged images", &advice);
        }
        if search.is_empty() {
            let address = format!("{}?untagged", addresses::of_repository(self.repository));
            let advice =
                html! { p { a href=(address) { "Images without a tag" } " can still be pulled by their digest." } };
            return ui::empty(Icon::Tag, "No tags", &advice);
        }
        let advice = html! { @if search.parse::<Tag>().is_ok() {
            p { a href=(addresses::of_image(self.repository, search)) { "Was it deleted?" } }
        } };
        ui::empty(Icon::Search, format!("No tag contains “{search}”"), &advice)
    }

    /// Deletes the whole image. If that is cached, blocked or a part of an index, only its tags can be deleted.
    fn delete_button(&self, row: &ImageRow) -> Markup {
        let repository = self.repository.clone();
        let tags = row.tags.clone();
        let whole =
            PageAction::DeleteImage { repository: repository.clone(), image: row.image.digest, tags: tags.clone() };
        if self.offers.allows(&whole) && row.image.blocked.is_none() && !row.is_part {
            return self.offers.button(&whole);
        }
        self.offers.button(&PageAction::DeleteTags { repository, tags })
    }

    fn table(&self, rows: &[ImageRow]) -> Markup {
        let buttons = Vec::from_iter(rows.iter().map(|row| self.delete_button(row)));
        let has_buttons = buttons.iter().any(|button| !button.0.is_empty());
        let by_version = self.filter.by_version;
        let head = html! {
            @if self.found.list == ImageList::Untagged {
                th { "Image" }
            } @else {
                th aria-sort=[by_version.then_some("descending")] {
                    a href=(self.address(true)) title="Sort by version" { "Tags" }
                }
            }
            @if !self.of_attachments() {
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
                small {
                    @if let Some(tag) = &row.last_tag { "Last tagged " (tag.as_str()) }
                    @else if row.tags.is_empty() { "No tag" }
                    @else { (ui::short(&image.digest.to_string())) }
                    (self.platforms(image))
                }
                @for fact in facts.iter().filter(|fact| fact.topic == Topic::Runs && !fact.brief.is_empty()) {
                    small { (ui::abridged(&fact.brief.replacen("runs:", "Runs:", 1))) }
                }
            }
            @if !self.of_attachments() {
                td.wrap { (ui::signature(image)) }
                td { (ui::findings(image)) (scan_age(&facts, self.now_ms)) }
                td.number data-label="Pulls" {
                    (ui::number(image.pulls))
                    @if let Some(time) = &image.last_pulled {
                        div.minor { small { @if image.pulls > 0 { "Pulled " } @else { "Requested " } (ui::ago_at(self.now_ms, time)) } }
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
        let digest = row.image.digest;
        html! { div.row {
            (self.offers.checkbox(self.repository, digest, &row.tags))
            @for tag in &row.tags { (ui::tag(tag.as_str(), &addresses::of_image(self.repository, tag))) }
            @if row.tags.is_empty() {
                a href=(addresses::of_image(self.repository, digest)) { (ui::short(&digest.to_string())) }
                @if row.image.kind != Artifact::Image.kind() { (ui::badge(Tone::Neutral, None, ui::capitalized(&row.image.kind))) }
            }
            @if row.other_tags > 0 { small {
                "and " a href=(addresses::of_tags(self.repository, digest)) {
                    (ui::counted(row.other_tags as u64, "other tag", "other tags"))
                }
            } }
            @if row.image.blocked.is_some() { (ui::badge(Tone::Bad, Some(Icon::Blocked), "Blocked")) }
        } }
    }

    /// The first platforms, and a link to the others.
    fn platforms(&self, image: &Inspection) -> Markup {
        let (first, others) = image.platforms.split_at(image.platforms.len().min(ROW_PLATFORMS_MAX));
        html! { @if !first.is_empty() {
            " · "
            (ui::abridged(&first.join(", ")))
            @if !others.is_empty() {
                " and " a href={ (addresses::of_image(self.repository, image.digest)) "&tab=layers" } { (others.len()) " more" }
            }
        } }
    }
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
