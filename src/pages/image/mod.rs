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
mod tags;

use actix_web::{HttpRequest, HttpResponse};
use flotilla_raft::Tag;
use maud::{Markup, html};

use super::actions::Offers;
use super::addresses;
use super::layout::{Live, Page, Section};
use super::ui::{self, limited};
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

/// How many lines a page of layers, settings or annotations has.
const LINES_MAX: usize = 100;

/// How many tags the heading has. An image with more has a tab for them.
const HEADING_TAGS_MAX: usize = 10;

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
    /// Whether an index lists it.
    is_part: bool,
    /// The namespaces in which it runs, if the client may know them.
    namespaces: Vec<String>,
    /// The name of its repository, including the host.
    full_repository: String,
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
        ImageTab::Tags => tags::tab(&page).await?,
        ImageTab::Values => chart::values(&page).await?,
        ImageTab::Findings => reports::findings_tab(&page),
        ImageTab::Packages => reports::packages_tab(&page),
        ImageTab::Layers => layers::tab(&page).await?,
        ImageTab::Configuration => configuration::tab(&page, &tab.address(&page)),
        ImageTab::Attachments => attachments::tab(&page),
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
        let separator = if self.tag.is_some() { ':' } else { '@' };
        format!("{}{separator}{}", self.repository, ui::short_reference(self.reference))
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
            Ok((inspection, repository.images().is_listed(&digest)?, users.namespaces(&versions)))
        });
        let (inspection, is_part, namespaces) = examined.await?;
        let full_repository = format!("{}/{}", addresses::host(named.request).await?, named.repository);
        Ok(Self { named, image, only_platform, inspection, is_part, namespaces, full_repository })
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

/// What the [`filter_form`] of a list has sent.
fn filter_text(request: &HttpRequest, list: &str) -> String {
    limited(query(request, list).unwrap_or_default().trim()).to_owned()
}

/// A form that filters a list. `list` is its name, and that of the parameter.
fn filter_form(page: &ImagePage<'_>, list: &str, hint: &str, text: &str) -> Markup {
    let label = format!("Filter the {list}");
    html! { form.filters method="get" action=(addresses::of_repository(page.named.repository)) role="search" aria-label=(label) {
        input type="hidden" name="image" value=(page.named.reference);
        input type="search" name=(list) value=(text) placeholder=(hint) aria-label=(hint);
        button { "Filter" }
    } }
}

/// Folds the commands that do the same as a page.
fn folded_commands(commands: &Markup) -> Markup {
    html! { details {
        summary { "With the CLI" }
        div.stack { (commands) }
    } }
}
