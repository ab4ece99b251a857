//! The tags of a repository that were deleted and can be restored.

use flotilla_raft::{RepositoryName, Tag, TagVersion};
use flotilla_storage::StorageError;
use maud::{Markup, html};

use crate::access::Client;
use crate::pages::actions::{Offers, PageAction};
use crate::pages::addresses::{self, ROWS};
use crate::pages::ui::{self, Icon};
use crate::registry::view::Repository;

/// How many tags are read at a time.
const TAGS_READ: usize = 500;

/// How often tags are read for one page.
const READS_MAX: usize = 20;

/// A page of deleted tags, in alphabetical order.
pub(super) struct DeletedTagRows {
    tags: Vec<(Tag, TagVersion)>,
    /// The tag after which the next page begins.
    next: Option<Tag>,
}

impl DeletedTagRows {
    /// Up to [`ROWS`] deleted tags after another tag. Does blocking I/O.
    pub(super) fn read(repository: &Repository, mut after: Option<Tag>) -> Result<Self, StorageError> {
        let mut tags = Vec::new();
        for _ in 0..READS_MAX {
            let page = repository.tags_at(u64::MAX, after.as_ref(), TAGS_READ)?;
            if page.is_empty() {
                return Ok(Self { tags, next: None });
            }
            for (tag, digest) in page {
                if digest.is_none()
                    && let Some((_, version)) = repository.tag_history(&tag, None, 1)?.pop()
                {
                    if tags.len() == ROWS {
                        return Ok(Self { tags, next: after });
                    }
                    tags.push((tag.clone(), version));
                }
                after = Some(tag);
            }
        }
        Ok(Self { tags, next: after })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tags.is_empty()
    }

    pub(super) fn show(&self, repository: &RepositoryName, client: &Client, offers: &Offers, now_ms: u64) -> Markup {
        let restore =
            |tag: &Tag| offers.button(&PageAction::RestoreTag { repository: repository.clone(), tag: tag.clone() });
        let buttons = Vec::from_iter(self.tags.iter().map(|(tag, _)| restore(tag)));
        let has_buttons = buttons.iter().any(|button| !button.0.is_empty());
        let head = html! {
            th { "Tag" }
            th { "Deleted" }
            @if has_buttons { (ui::buttons_heading()) }
        };
        let rows = html! { @for ((tag, version), button) in self.tags.iter().zip(&buttons) { tr {
            td.name { (ui::tag(tag.as_str(), &addresses::of_image(repository, tag))) }
            td.wrap data-label="Deleted" { (ui::ago(now_ms, version.time_ms)) (ui::by(client, &version.actor)) }
            @if has_buttons { td.buttons { (button) } }
        } } };
        html! {
            @if !self.tags.is_empty() {
                (ui::flowing_table("Deleted tags", &head, &rows))
            } @else if self.next.is_none() {
                (ui::empty(Icon::Undo, "No deleted tags", &html! { p { "Deleted tags stay here for as long as they can be restored." } }))
            }
            @if let Some(last) = &self.next {
                @let next = format!("{}?deleted={last}", addresses::of_repository(repository));
                (ui::pager(format!("Only the tags up to “{last}” were searched."), None, Some(next)))
            }
        }
    }
}
