//! The page of an image or a chart. Its [`summary`] is at the top of every tab, and each tab reads the rest itself.

mod attachments;
mod chart;
mod compare;
mod configuration;
mod history;
mod layers;
mod nearby;
mod overview;
mod reports;
mod stored;
mod summary;
mod tabs;

use actix_web::{HttpRequest, HttpResponse};
use flotilla_raft::Tag;
use maud::{Markup, html};

use super::actions::Offers;
use super::addresses;
use super::layout::{Live, Page, Section};
use super::ui;
use crate::access::Client;
use crate::admission::workloads::Patience;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::image::Artifact;
use crate::registry::view::{Repository, View};
use crate::trust::inspection::{Inspection, READ_TIMEOUT, Wanted};
pub(super) use attachments::download;
use stored::{Image, unknown};
use tabs::ImageTab;

/// How many lines a table of layers, settings or annotations has.
const LINES_MAX: usize = 100;

/// An image as a request names it, whether it exists or not.
struct RequestedImage<'a> {
    node: &'a Node,
    request: &'a HttpRequest,
    client: &'a Client,
    repository: &'a Repository,
    /// A tag, a digest, or the beginning of a digest.
    reference: &'a str,
    /// `None` unless the reference is a tag.
    tag: Option<Tag>,
    offers: Offers,
    freshness: Freshness,
    now_ms: u64,
}

/// What all tabs know about an image.
struct ImagePage<'a> {
    named: &'a RequestedImage<'a>,
    image: Image,
    /// The image below an index for a single platform.
    only_platform: Option<Image>,
    inspection: Inspection,
    /// The namespaces in which it runs, if the client may know them.
    namespaces: Vec<String>,
    /// The name with which it is pulled, including the host.
    full_name: String,
}

/// An image by a tag or a digest, or its comparison with another one if the query has `with`. If that is empty, the
/// other one is the previous version.
pub(super) async fn show(
    node: &Node,
    request: &HttpRequest,
    repository: Repository,
    reference: &str,
) -> Result<HttpResponse, HttpError> {
    if let Some(other) = query(request, "with") {
        return compare::show(node, request, repository, reference, other.trim()).await;
    }
    let client = client(request)?;
    let freshness = node.catch_up().await?;
    let live = Live::images(node, repository.name().as_str());
    let named = RequestedImage {
        node,
        request,
        client: &client,
        repository: &repository,
        reference,
        tag: reference.parse().ok(),
        offers: Offers::of(node, request).await?,
        freshness,
        now_ms: node.consensus.now_ms(),
    };
    let title = named.title();
    let frame = Page { freshness, live, ..Page::new(&title, Section::Repositories, &client) };
    let Some(image) = Image::read(node, &repository, reference).await? else {
        let content = history::of_deleted_tag(&named).await?;
        return Ok(frame.show(&content.ok_or_else(|| freshness.missing(unknown(reference)))?));
    };

    let tab = ImageTab::of(request);
    let page = ImagePage::read(&named, image, tab).await?;
    let below = match tab {
        ImageTab::Overview => overview::tab(&page).await?,
        ImageTab::Values => chart::values(&page).await?,
        ImageTab::Findings => reports::findings_tab(&page),
        ImageTab::Packages => reports::packages_tab(&page),
        ImageTab::Layers => layers::tab(&page).await?,
        ImageTab::Configuration => configuration::tab(&page),
        ImageTab::Attachments => attachments::tab(&page.inspection, named.now_ms),
        ImageTab::History => history::tab(&named, page.image.digest).await?,
        ImageTab::Manifest => configuration::manifest_tab(&page.image.document),
    };
    let content = html! {
        (summary::of(&page, tab)?)
        (tabs::row(&page, tab))
        (below)
    };
    // The audit log notes who reads the values, so that tab must not refresh itself.
    let live = if tab == ImageTab::Values { Live::No } else { live };
    Ok(Page { live, ..frame }.show(&content))
}

impl RequestedImage<'_> {
    /// The repository with the tag, or with the beginning of the digest.
    fn title(&self) -> String {
        match self.reference.split_once(':') {
            Some((algorithm, digits)) => format!("{}@{algorithm}:{digits:.12}", self.repository),
            None => format!("{}:{}", self.repository, self.reference),
        }
    }

    /// A command of `flotilla` for this registry, with what it does.
    fn command(&self, purpose: &str, arguments: &str) -> Markup {
        let url = addresses::public_url(self.request);
        html! { div {
            small { (purpose) }
            (ui::flotilla_command(&url, arguments))
        } }
    }
}

impl<'a> ImagePage<'a> {
    async fn read(named: &'a RequestedImage<'a>, image: Image, tab: ImageTab) -> Result<Self, HttpError> {
        let node = named.node;
        let view = View::of(named.request)?;
        let only_platform = image.read_only_platform(node, named.repository).await?;
        let users = node.workloads.users(&view, named.repository.name(), Patience::Page).await;
        let repository = named.repository.clone();
        let tag = named.tag.clone();
        let digest = image.digest;
        let rows = reports::wanted_rows(named.request, tab);
        let examined = node.inspector.examine(&view, READ_TIMEOUT, move |examiner| {
            let mut inspection = examiner.inspect(&repository, tag.as_ref(), digest, Wanted::Newest, &rows)?;
            let versions = repository.images().versions_in_pods(digest)?;
            users.add_to(&mut inspection, &versions);
            Ok((inspection, users.namespaces(&versions)))
        });
        let (inspection, namespaces) = examined.await?;
        let host = addresses::host(named.request).await?;
        let full_name = match &named.tag {
            Some(tag) => format!("{host}/{}:{tag}", named.repository),
            None => format!("{host}/{}@{digest}", named.repository),
        };
        Ok(Self { named, image, only_platform, inspection, namespaces, full_name })
    }

    /// The image whose layers and settings are shown.
    fn shown(&self) -> &Image {
        self.only_platform.as_ref().unwrap_or(&self.image)
    }

    /// Whether it is a Helm chart whose manifest the client may read.
    fn is_chart(&self) -> bool {
        Artifact::of(&self.shown().manifest) == Artifact::Chart
    }

    /// Whether it is something that Kubernetes runs.
    fn is_container(&self) -> bool {
        self.inspection.kind == Artifact::Image.kind()
    }
}

/// Says that a list has been cut, if it has more than `shown` entries.
fn first_of(shown: usize, all: usize) -> Markup {
    html! { @if all > shown { small { "These are the first " (shown) " of " (ui::number(all as u64)) "." } } }
}

/// Folds the commands that do the same as a page.
fn folded_commands(commands: &Markup) -> Markup {
    html! { details {
        summary { "With the CLI" }
        div.stack { (commands) }
    } }
}
