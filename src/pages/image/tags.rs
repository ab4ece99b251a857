//! All tags of an image.

use std::cmp::Reverse;

use flotilla_raft::Tag;
use maud::{Markup, html};

use super::tabs::ImageTab;
use super::{ImagePage, filter_form, filter_text};
use crate::http::error::HttpError;
use crate::pages::actions::PageAction;
use crate::pages::addresses::{self, in_query};
use crate::pages::paging::Paging;
use crate::pages::search::terms::SearchTerms;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::view::View;
use crate::trust::inspection::READ_TIMEOUT;
use crate::values::version::TagByVersion;

/// The tab with the tags, the highest version first.
pub(super) async fn tab(page: &ImagePage<'_>) -> Result<Markup, HttpError> {
    let named = page.named;
    let text = filter_text(named.request, "tags");
    let terms = SearchTerms::of(&text);
    let paging = Paging::of(named.request);
    let repository = named.repository.clone();
    let digest = page.image.digest;
    let view = View::of(named.request)?;
    let read = named.node.inspector.examine(&view, READ_TIMEOUT, move |examiner| {
        let tagged = examiner.images_by_tags(&repository)?;
        let own = tagged.images.iter().chain(&tagged.attachments).filter(|image| image.digest == digest);
        let mut tags = Vec::from_iter(own.flat_map(|image| &image.tags));
        tags.retain(|tag| terms.is_tag(repository.name().as_str(), tag.as_str(), &digest));
        let order = |tag: &&Tag| Reverse(TagByVersion::of(tag.as_str()));
        tags.sort_by_cached_key(order);
        let listed = paging.find(&tags, order);
        Ok((Vec::from_iter(listed.rows(&tags).iter().copied().cloned()), listed, tagged.is_complete))
    });
    let (tags, listed, is_complete) = read.await?;

    let repository = named.repository.name();
    let head = html! { th { "Tag" } (ui::buttons_heading()) };
    let rows = html! { @for tag in &tags { tr {
        td.name { (ui::tag(tag.as_str(), &addresses::of_image(repository, tag))) }
        td.buttons { (named.offers.button(&PageAction::DeleteTags { repository: repository.clone(), tags: vec![tag.clone()] })) }
    } } };
    let address = format!("{}&tags={}", ImageTab::Tags.address(page), in_query(&text));
    Ok(html! {
        @if !is_complete { (ui::note(Tone::Warning, "This list may be incomplete: the repository has too many tags to read them all.")) }
        (filter_form(page, "tags", "Filter by tag", &text))
        @if tags.is_empty() {
            (ui::empty(Icon::Tag, "No tags to show", &html! {}))
        } @else {
            (ui::table("Tags", &head, &rows))
            (listed.footer(&address, "tag", "tags"))
        }
    })
}
