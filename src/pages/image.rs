//! The page about an image: platforms, layers, how it was built, and the history of its tag.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use actix_web::{HttpRequest, HttpResponse};
use bytesize::ByteSize;
use flotilla_raft::{Tag, TagVersion};
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};
use serde_json::Value;

use super::{
    Live, Page, address, ago, ago_at, breadcrumbs, by, capitalized, container, host, is_plain, limited, public_url,
    rules, short, source_link, trust,
};
use crate::access::Client;
use crate::admission::Admission;
use crate::documents::access::Permission;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::request::client;
use crate::node::Node;
use crate::registry::image::{Artifact, Descriptor, Manifest, Platform, ShortDigest, TITLE};
use crate::registry::oci::content;
use crate::registry::view::{Handout, Item, Purpose, Repository, View};
use crate::trust::inspection::{ImageSummary, Inspection, READ_TIMEOUT, Wanted, platform_name};
use crate::values::escape;

/// The largest manifest or configuration that is shown, in bytes.
const DOCUMENT_MAX: u64 = 1 << 20;

/// The largest JSON document that is shown as it is written, in bytes.
const RAW_MAX: usize = 32 << 10;

/// How many versions of a tag and how many platforms are shown.
const SHOWN_MAX: usize = 20;

/// How many tags are suggested for a comparison.
const SUGGESTED_MAX: usize = 100;

fn text<'a>(value: &'a Value, name: &str) -> &'a str {
    value[name].as_str().unwrap_or_default()
}

/// A manifest with its configuration.
pub(super) struct Image {
    pub(super) digest: Digest,
    /// The manifest as it is written; null if it is too large, or blocked for this client.
    pub(super) document: Value,
    pub(super) manifest: Manifest,
    /// Null if it is missing or too large.
    pub(super) config: Value,
}

impl Image {
    /// Reads an image by a tag or a digest; `None` if the repository does not have it.
    pub(super) async fn read(node: &Node, repository: &Repository, reference: &str) -> Result<Option<Self>, HttpError> {
        let read = repository.clone();
        let wanted = reference.to_owned();
        let found = blocking_http(move || {
            let Ok(pointer) = wanted.parse() else { return Ok(None) };
            read.resolve(&pointer)
        });
        let Some(digest) = found.await? else { return Ok(None) };
        let Some(document) = json_document(node, repository, Item::Manifest(digest)).await? else { return Ok(None) };
        let manifest = Manifest::of(&document);
        let config = match &manifest.config {
            Some(config) => json_document(node, repository, Item::Blob(config.digest)).await?.unwrap_or_default(),
            None => Value::Null,
        };
        Ok(Some(Self { digest, document, manifest, config }))
    }

    /// Whether it names a configuration that cannot be shown.
    pub(super) fn lacks_config(&self) -> bool {
        self.config.is_null() && self.manifest.config.is_some()
    }

    /// The manifests for platforms, if this is an index.
    pub(super) fn platforms(&self) -> impl Iterator<Item = (&Descriptor, String)> {
        self.manifest.manifests.iter().filter_map(|child| Some((child, platform_name(child.platform.as_ref())?)))
    }

    /// For each layer, the command that created it, or the name of its file.
    pub(super) fn layers(&self) -> impl Iterator<Item = (&Descriptor, &str)> {
        let mut steps =
            self.config["history"].as_array().into_iter().flatten().filter(|step| step["empty_layer"] != true);
        self.manifest.layers.iter().map(move |layer| {
            let title = layer.annotation(TITLE);
            (layer, steps.next().map_or(title, |step| text(step, "created_by")))
        })
    }
}

/// Reads a manifest or a blob as JSON; `None` if the repository does not hold it. Null if it is blocked for this client, too large
/// or unreadable.
async fn json_document(node: &Node, repository: &Repository, item: Item) -> Result<Option<Value>, HttpError> {
    let grant = match repository.content(item, Purpose::Describe)? {
        Some(Handout::Granted(grant)) if grant.size() <= DOCUMENT_MAX => grant,
        Some(_) => return Ok(Some(Value::Null)),
        None => return Ok(None),
    };
    let bytes = content::read(&node.oci, &grant).await.unwrap_or_default();
    Ok(Some(serde_json::from_slice(&bytes).unwrap_or_default()))
}

/// What the state says about an image.
#[derive(Default)]
struct Records {
    history: Vec<(u64, TagVersion)>,
    /// Other tags, for a comparison.
    tags: Vec<Tag>,
    /// For an index, the sizes of its manifests; `None` for those that are not here.
    sizes: Vec<Option<u64>>,
}

fn records(repository: &Repository, reference: &str, image: &Image) -> Result<Records, StorageError> {
    let mut records = Records::default();
    if let Ok(tag) = reference.parse::<Tag>() {
        records.history = repository.tag_history(&tag, None, SHOWN_MAX)?;
        records.tags = repository.tags(None, SUGGESTED_MAX)?;
        records.tags.retain(|other| *other != tag && other.companion_of().is_none());
    }
    let images = repository.images();
    for child in image.manifest.manifests.iter().take(SHOWN_MAX) {
        let is_here = images.record(&child.digest)?.is_some();
        records.sizes.push(if is_here {
            Some(ImageSummary::of(repository, &child.digest)?.bytes.unwrap_or(0))
        } else {
            None
        });
    }
    Ok(records)
}

/// The error for an image that does not exist.
pub(super) fn unknown(reference: &str) -> HttpError {
    HttpError::not_found(Code::ManifestUnknown, format!("this repository has no image {reference}"))
}

/// An image, by a tag or a digest.
pub(super) async fn show(
    node: &Node,
    admission: &Arc<Admission>,
    request: &HttpRequest,
    repository: Repository,
    reference: &str,
) -> Result<HttpResponse, HttpError> {
    let client = client(request)?;
    let view = View::of(request)?;
    let freshness = node.catch_up().await?;
    let live = Live::images(node, repository.name().as_str());
    let Some(image) = Image::read(node, &repository, reference).await? else {
        let Some(content) = deleted(node, request, &client, &repository, reference).await? else {
            return Err(freshness.missing(unknown(reference)));
        };
        return Ok(Page { title: reference, client: &client, freshness, live }.show(&content));
    };
    // docker builds an index even for a single platform, to add an attestation.
    let mut platforms = image.platforms();
    let only = match (platforms.next(), platforms.next()) {
        (Some((child, _)), None) => Image::read(node, &repository, &child.digest.to_string()).await?,
        _ => None,
    };
    drop(platforms);
    let tag = reference.parse::<Tag>().ok();
    let digest = image.digest;
    let listing = trust::listing(request);
    let read = repository.clone();
    let wanted = reference.to_owned();
    let asked = listing.clone();
    let users = node.workloads.users(&view, repository.name(), true).await;
    let examined = node.inspector.examine(&view, READ_TIMEOUT, move |examiner| {
        let mut inspection = examiner.inspect(&read, tag.as_ref(), digest, Wanted::Newest, &asked)?;
        users.add_to(&mut inspection, &read.images().versions_in_pods(digest)?);
        Ok((records(&read, &wanted, &image)?, image, inspection))
    });
    let (records, image, inspection) = examined.await?;
    let now_ms = node.consensus.now_ms();
    let (separator, name, whole) = match reference.contains(':') {
        true => ("@", short(&digest.to_string()), format!("{repository}@{digest}")),
        false => (":", html! { (reference) }, format!("{repository}:{reference}")),
    };
    let full_name = format!("{}/{whole}", host(request).await?);
    if let Some(list) = trust::list(&repository, reference, &inspection, &listing) {
        let content = html! { (heading(&repository, separator, &html! { a href=(address(&repository, reference)) { (name) } })) (list) };
        return Ok(Page { title: &whole, client: &client, freshness, live }.show(&content));
    }
    let verdict = match client.may(Permission::Audit, None) {
        true => Some(rules::verdict(admission, "default", &full_name).await?),
        false => None,
    };
    let shown = only.as_ref().unwrap_or(&image);
    let nodes = match client.may(Permission::Audit, None) {
        true => Some(nodes(node, &repository, shown).await?),
        false => None,
    };
    let config = &shown.config;
    let refusal = node.oci.block_refusal(&image.digest)?.or(node.oci.block_refusal(&shown.digest)?);
    let annotations = [Some(&image), only.as_ref()].into_iter().flatten();
    let annotations = annotations.flat_map(|image| &image.manifest.annotations);
    let annotations: Vec<_> = annotations.take(SHOWN_MAX).collect();
    let source = inspection.labelled_build.as_ref().map(|build| &build.source).filter(|source| !source.is_empty());
    let content = html! {
        (heading(&repository, separator, &name))
        @if !inspection.description.is_empty() { p.lead { bdi { (inspection.description) } } }
        @match &refusal {
            Some(refusal) => p.verdict.warning { bdi { (capitalized(refusal)) } },
            None if inspection.blocked.is_some() => p.verdict.warning { "One of its platforms is blocked, so pods with this image are denied." },
            None => pre { code { (Artifact::of(&image.manifest).pull(&full_name, is_plain(request))) } },
        }
        @if image.document.is_null() && refusal.is_none() { p.notice { "The manifest is too large to be shown here." } }
        dl.facts {
            (trust::facts(&inspection, now_ms))
            @if let Some(verdict) = verdict { dt { "Admission" } dd { (verdict) } }
        }
        (trust::sections(&repository, reference, &inspection, now_ms))
        h2 { "Details" }
        dl {
            dt { "Digest" } dd { code { (image.digest) } }
            dt { "Pushed" } dd { (ago_at(now_ms, &inspection.pushed)) (by(&client, &inspection.pushed_by)) }
            @if let Some(source) = source { dt { "Source" } dd { (source_link(source)) } }
            @if let Some(bytes) = inspection.bytes {
                dt { "Size" } dd { (ByteSize(bytes)) @if inspection.platforms.len() > 1 { ", all platforms" } }
            }
            @if let Some(platform) = platform_name(Platform::of(config).as_ref()) { dt { "Platform" } dd { (platform) } }
            @if let Some(built_ms) = built_ms(config) { dt { "Created" } dd { (ago(now_ms, built_ms)) } }
            @if let Some(kind) = &image.manifest.artifact_type { dt { "Type" } dd { (limited(kind)) } }
        }
        @if !records.tags.is_empty() { (compare_with(&repository, reference, &records.tags)) }
        (children(&repository, &image, &records.sizes))
        (layers(shown, nodes.as_deref()))
        (container::table(config))
        @if !annotations.is_empty() {
            h2 { "Annotations" }
            dl { @for (name, value) in annotations {
                dt { bdi { (limited(name)) } } dd { bdi { (limited(value)) } }
            } }
        }
        (commands(node, &client, &repository, (reference, &inspection), &public_url(request)))
        @if !records.history.is_empty() { (versions(&client, &repository, reference, &records.history, node.consensus.now_ms(), &public_url(request))) }
        (json_text("Manifest", &image.document))
    };
    Ok(Page { title: &whole, client: &client, freshness, live }.show(&content))
}

/// What is known about a deleted tag; `None` if there was none.
async fn deleted(
    node: &Node,
    request: &HttpRequest,
    client: &Client,
    repository: &Repository,
    reference: &str,
) -> Result<Option<Markup>, HttpError> {
    let Ok(tag) = reference.parse::<Tag>() else { return Ok(None) };
    let read = repository.clone();
    let history = blocking_http(move || read.tag_history(&tag, None, SHOWN_MAX)).await?;
    let url = public_url(request);
    Ok((!history.is_empty()).then(|| {
        html! {
            (heading(repository, ":", &html! { (reference) }))
            p.notice { "This tag was deleted." }
            (versions(client, repository, reference, &history, node.consensus.now_ms(), &url))
        }
    }))
}

/// When an image was built, in milliseconds since the Unix epoch. `None` for reproducible builds, which claim to be from
/// 1970.
fn built_ms(config: &Value) -> Option<u64> {
    let time = humantime::parse_rfc3339(text(config, "created")).ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(time.as_millis() as u64).filter(|built_ms| *built_ms > 0)
}

fn heading(repository: &Repository, separator: &str, name: &Markup) -> Markup {
    html! {
        (breadcrumbs(repository, true))
        h1 { (repository) (separator) (name) }
    }
}

/// The commands for an image that this client may use.
fn commands(
    node: &Node,
    client: &Client,
    repository: &Repository,
    (reference, image): (&str, &Inspection),
    url: &str,
) -> Markup {
    let tag = reference.parse::<Tag>().ok();
    let (name, target) = match &tag {
        Some(tag) => (format!("{repository}:{tag}"), format!("REPOSITORY:{tag}")),
        None => (format!("{repository}@{}", ShortDigest::text_of(&image.digest)), "REPOSITORY:TAG".to_owned()),
    };
    let may_promote = client.may(Permission::Push, None) && image.blocked.is_none();
    let may_delete = client.may(Permission::Manage, Some(repository.name()))
        && tag.is_some_and(|tag| node.consensus.rules().immutable(repository.name(), &tag).is_none());
    let command = |words: String| html! { dd { code.run { "flotilla " (words) " --url " (escape::argument(url)) } } };
    html! {
        h2 { "Commands" }
        dl {
            dt { "Inspect" } (command(format!("inspect {name}")))
            @if may_promote { dt { "Promote" } (command(format!("promote {name} {target}"))) }
            @if may_delete { dt { "Delete the tag" } (command(format!("tag delete {name}"))) }
        }
    }
}

fn compare_with(repository: &Repository, reference: &str, tags: &[Tag]) -> Markup {
    html! {
        form.inline method="get" action={ "/ui/repositories/" (repository) } {
            input type="hidden" name="image" value=(reference);
            label for="with" { "Compare with" }
            input #with name="with" list="tags" required size="12";
            datalist #tags { @for tag in tags { option value=(tag) {} } }
            button { "Compare" }
        }
    }
}

fn children(repository: &Repository, image: &Image, sizes: &[Option<u64>]) -> Markup {
    let children = &image.manifest.manifests;
    html! { @if !children.is_empty() {
        h2 { "Platforms" }
        div.scroll { table {
            thead { tr { th { "Platform" } th.number { "Size" } th.minor { "Digest" } } }
            tbody { @for (child, bytes) in children.iter().zip(sizes) { tr {
                td.name { a href=(address(repository, child.digest)) {
                    @match platform_name(child.platform.as_ref()) {
                        Some(platform) => (platform),
                        None if child.is_attestation() => {
                            "Attestation: how " (attested(children, child)) " was built"
                        }
                        None if child.is_nested_index() => "Another index",
                        None => "Other",
                    }
                } }
                td.number { @match bytes { Some(bytes) => (ByteSize(*bytes)), None => "not stored here" } }
                td.minor { (short(&child.digest.to_string())) }
            } } }
        } }
        @if children.len() > sizes.len() { p.count { "The first " (sizes.len()) " of " (children.len()) } }
    } }
}

/// The platform that an attestation in an index is about.
fn attested(children: &[Descriptor], attestation: &Descriptor) -> String {
    let about = children.iter().find(|child| Some(child.digest) == attestation.attested());
    about.and_then(|child| platform_name(child.platform.as_ref())).unwrap_or_else(|| "an image".to_owned())
}

/// For each layer, the nodes that should store it.
async fn nodes(node: &Node, repository: &Repository, image: &Image) -> Result<Vec<String>, HttpError> {
    let layers: Vec<_> = image.manifest.layers.iter().map(|layer| layer.digest).collect();
    let blobs = node.blobs.clone();
    let read = repository.clone();
    let nodes = move |digest: Digest| {
        Ok::<_, StorageError>(match read.link(&digest)? {
            None => "–".to_owned(),
            // Small blobs are part of the state.
            Some(link) if link.inline => "all".to_owned(),
            Some(_) => blobs.holder_names(&digest).join(", "),
        })
    };
    blocking_http(move || layers.into_iter().map(nodes).collect::<Result<_, _>>()).await
}

/// The layers, each with the command that created it and, for operators, its nodes.
fn layers(image: &Image, nodes: Option<&[String]>) -> Markup {
    html! { @if !image.manifest.layers.is_empty() {
        h2 { "Layers" }
        div.scroll { table {
            thead { tr {
                th.number { "Size" } th { "Created by" } th.minor { "Digest" } @if nodes.is_some() { th.minor { "Nodes" } }
            } }
            tbody { @for (number, (layer, command)) in image.layers().take(container::LINES_MAX).enumerate() { tr {
                td.number { (ByteSize(layer.size)) }
                td.command { code { bdi { (limited(command)) } } }
                td.minor { (short(&layer.digest.to_string())) }
                @if let Some(nodes) = nodes { td.minor { (nodes[number]) } }
            } } }
        } }
    } }
}

fn versions(
    client: &Client,
    repository: &Repository,
    tag: &str,
    history: &[(u64, TagVersion)],
    now_ms: u64,
    url: &str,
) -> Markup {
    let may_restore = client.may(Permission::Manage, Some(repository.name()));
    let current = history.first().and_then(|(_, version)| version.digest);
    let comparable_digest =
        |number: usize, version: &TagVersion| if number > 0 && current.is_some() { version.digest } else { None };
    html! {
        h2 { "History of " (tag) }
        div.scroll.lines { table {
            thead { tr { th { "Changed" } th { "Digest" } th.minor { "Compare" } @if may_restore { th { "Command to restore it" } } } }
            tbody { @for (number, (revision, version)) in history.iter().enumerate() { tr {
                td { (ago(now_ms, version.time_ms)) (by(client, &version.actor)) }
                td { @match version.digest {
                    Some(digest) => a href=(address(repository, digest)) { (short(&digest.to_string())) },
                    None => "deleted",
                } }
                td.minor { @if let Some(digest) = comparable_digest(number, version) {
                    a href={ (address(repository, digest)) "&with=" (tag) } { "with the current image" }
                } }
                @if may_restore { td.command { @if version.digest.is_some_and(|digest| current != Some(digest)) {
                    code.run { "flotilla tag rollback " (repository) ":" (tag) " --to " (revision) " --url " (escape::argument(url)) }
                } } }
            } } }
        } }
        @if history.len() == SHOWN_MAX {
            p.count { "The newest " (SHOWN_MAX) ". All: " code { "flotilla tag history " (repository) ":" (tag) } }
        }
    }
}

/// A JSON document, folded.
fn json_text(title: &str, document: &Value) -> Markup {
    let is_short = |text: &String| text.len() <= RAW_MAX;
    // Indented, a hostile document could become a hundred times as long, so it is measured before and after.
    let text = Some(document.to_string()).filter(is_short).and_then(|_| serde_json::to_string_pretty(document).ok());
    html! { @if !document.is_null() {
        details {
            summary { (title) }
            @match text.filter(is_short) {
                Some(text) => pre { code { (text) } },
                None => p { "It is too long for this page." },
            }
        }
    } }
}
