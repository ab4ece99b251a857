//! The page of a repository, with tabs for its images, its deleted tags and its rules.

mod deleted_tags;
mod images;
mod origin;
mod reading;
mod rules;

use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse};
use flotilla_raft::{RepositoryDeletion, RepositoryName};
use maud::{Markup, html};

use super::actions::{Offers, PageAction};
use super::addresses::{self, crumbs_to, see};
use super::layout::{Live, Page, Section};
use super::ui::{self, Heading, Icon, Tab, Tone};
use crate::access::Client;
use crate::admission::workloads::Patience;
use crate::http::error::{Code, HttpError};
use crate::http::request::client;
use crate::node::Node;
use crate::registry::image::Artifact;
use crate::registry::view::{Repository, View};
use images::{ImageFilter, ImageList, ImagesTab};
pub(super) use origin::RepositoryOrigin;
use reading::{
    OfferedImage, RepositoryContents, RepositoryLookup, RepositoryReader, RepositoryTab, RepositoryTabContent,
};

/// How long the page may read reports. Those that it does not get to are read for the next update.
const REPORTS_TIMEOUT: Duration = Duration::from_millis(1500);

const IMAGES: &str = "Images";
const UNTAGGED: &str = "Untagged images";
const ATTACHMENTS: &str = "Attachment tags";
const DELETED_TAGS: &str = "Deleted tags";
const RULES: &str = "Access and rules";

/// `GET /ui/repositories/{repository}`
pub(super) async fn show(
    node: &Node,
    request: &HttpRequest,
    repository: Repository,
) -> Result<HttpResponse, HttpError> {
    let client = client(request)?;
    let view = View::of(request)?;
    let name = repository.name().clone();
    let filter = ImageFilter::of(request);
    let freshness = node.catch_up().await?;
    let live = Live::images(node, name.as_str());
    let now_ms = node.consensus.now_ms();
    let reader = RepositoryReader {
        repository,
        tab: RepositoryTab::of(request),
        filter: filter.clone(),
        view: view.clone(),
        fetcher: node.fetcher.clone(),
        rules: node.consensus.rules(),
        now_ms,
    };
    let found = node.inspector.examine(&view, REPORTS_TIMEOUT, move |examiner| Ok(reader.read(examiner)?)).await?;
    let offers = Offers::of(node, request).await?;
    let parts = RepositoryPage { name: &name, client: &client, offers: &offers, now_ms };
    let content = match found {
        RepositoryLookup::Found(mut contents) => {
            if let RepositoryTabContent::Images(found) = &mut contents.tab {
                let users = node.workloads.users(&view, &name, Patience::Page).await;
                for row in &mut found.rows {
                    users.add_to(&mut row.image, &row.in_pods);
                }
            }
            let host = addresses::host(request).await?;
            html! {
                (parts.heading(&contents))
                (contents.origin.notice())
                @if let Some(OfferedImage { tag, digest, artifact }) = &contents.offered {
                    (ui::command(artifact.pull(&format!("{host}/{name}"), Some(tag), digest, addresses::is_plain(request))))
                }
                (parts.tabs(&contents))
                (parts.tab(&contents, &filter))
            }
        }
        RepositoryLookup::Deleted(deletion) => {
            parts.deleted(&deletion, deletion.kept_until_ms(&name, &node.consensus.rules()))
        }
        RepositoryLookup::Path => return Ok(see(&addresses::of_path(&name)).finish()),
        RepositoryLookup::Unknown => {
            return Err(freshness.missing(HttpError::not_found(Code::NameUnknown, "no such repository")));
        }
    };
    Ok(Page { freshness, live, ..Page::new(name.as_str(), Section::Repositories, &client) }.show(&content))
}

/// A badge for the kind of an artifact, unless it is an image, or of no known kind.
pub(super) fn kind_badge(artifact: Artifact) -> Markup {
    match artifact {
        Artifact::Image | Artifact::Other => html! {},
        Artifact::Files => ui::badge(Tone::Neutral, None, "Files"),
        other => ui::badge(Tone::Neutral, None, ui::capitalized(other.kind())),
    }
}

/// What all parts of the page need.
struct RepositoryPage<'a> {
    name: &'a RepositoryName,
    client: &'a Client,
    offers: &'a Offers,
    now_ms: u64,
}

impl RepositoryPage<'_> {
    fn heading(&self, contents: &RepositoryContents) -> Heading {
        let about = contents.about.clone().unwrap_or_default();
        let badges = html! {
            (kind_badge(about.artifact))
            (contents.origin.badge())
            @if !contents.exists { (ui::badge(Tone::Warning, None, "Deleted")) }
        };
        let has_description = !about.description.is_empty();
        let has_source = !about.source.is_empty();
        let lead = html! {
            @if has_description { (ui::abridged(&about.description)) }
            @if has_description && has_source { br; }
            @if has_source { "Source: " (ui::source_link(&about.source)) }
        };
        let delete = PageAction::DeleteRepository { repository: self.name.clone() };
        Heading {
            crumbs: crumbs_to(self.name),
            title: self.name.to_string(),
            badges: Some(badges),
            lead: (has_description || has_source).then_some(lead),
            buttons: contents.exists.then(|| {
                html! { a.button href=(addresses::of_storage(self.name)) { "Storage" } (self.offers.button(&delete)) }
            }),
        }
    }

    fn tabs(&self, contents: &RepositoryContents) -> Markup {
        let own = addresses::of_repository(self.name);
        let current = match &contents.tab {
            RepositoryTabContent::Images(found) => match found.list {
                ImageList::Tagged => IMAGES,
                ImageList::Untagged => UNTAGGED,
                ImageList::Attachments => ATTACHMENTS,
            },
            RepositoryTabContent::DeletedTags(_) => DELETED_TAGS,
            RepositoryTabContent::Rules(_) => RULES,
        };
        let images = contents.tagged.images.len() as u64;
        let attachments = contents.tagged.attachments.len() as u64;
        let mut tabs = vec![Tab { count: Some(images), ..Tab::new(IMAGES, &own) }];
        tabs.push(Tab::new(UNTAGGED, addresses::of_untagged(self.name)));
        if attachments > 0 || current == ATTACHMENTS {
            tabs.push(Tab { count: Some(attachments), ..Tab::new(ATTACHMENTS, format!("{own}?attachments=")) });
        }
        tabs.push(Tab::new(DELETED_TAGS, format!("{own}?deleted")));
        tabs.push(Tab::new(RULES, format!("{own}?tab=access")));
        ui::tabs("Repository", &tabs, current)
    }

    fn tab(&self, contents: &RepositoryContents, filter: &ImageFilter) -> Markup {
        let Self { name, client, offers, now_ms } = *self;
        let found = match &contents.tab {
            RepositoryTabContent::Images(found) => found,
            RepositoryTabContent::DeletedTags(deleted) => return deleted.show(name, client, offers, now_ms),
            RepositoryTabContent::Rules(rules) => return rules.show(name, client),
        };
        ImagesTab { repository: name, filter, found, client, offers, now_ms }.show()
    }

    /// The whole page of a deleted repository.
    fn deleted(&self, deletion: &RepositoryDeletion, kept_until_ms: u64) -> Markup {
        let heading = Heading {
            crumbs: crumbs_to(self.name),
            badges: Some(ui::badge(Tone::Warning, None, "Deleted")),
            ..Heading::new(self.name.as_str())
        };
        let advice = html! {
            p { "It was deleted " (ui::ago(self.now_ms, deletion.time_ms)) (ui::by(self.client, &deletion.actor)) "." }
            p { "It can be restored with its images and tags until " (ui::moment(Duration::from_millis(kept_until_ms))) "." }
            (self.offers.button(&PageAction::RestoreRepository { repository: self.name.clone() }))
        };
        html! {
            (heading)
            (ui::empty(Icon::Delete, "This repository was deleted", &advice))
        }
    }
}
