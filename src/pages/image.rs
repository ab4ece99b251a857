//! The page about an image: platforms, layers, how it was built, signatures, and the history of its tag.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use actix_web::{HttpRequest, HttpResponse};
use bytesize::ByteSize;
use flotilla_raft::{Tag, TagVersion};
use flotilla_storage::{Digest, StorageError};
use futures::TryStreamExt as _;
use maud::{Markup, html};
use serde_json::Value;

use super::{Live, Page, address, ago, by, capitalized, container, host, is_plain, limited, public_url, rules, short};
use crate::access::Client;
use crate::admission::Admission;
use crate::documents::access::Permission;
use crate::escape;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::request::client;
use crate::http::view::{Repository, View};
use crate::image::{Companion, Descriptor, Manifest, Platform};
use crate::node::Node;

/// The largest manifest or configuration that is shown, in bytes.
const DOCUMENT_MAX: u64 = 1 << 20;

/// The largest JSON document that is shown as it is written, in bytes.
const RAW_MAX: usize = 32 << 10;

/// How many versions of a tag, how many referrers and how many platforms are shown.
const SHOWN_MAX: usize = 20;

/// The media type of the configuration of a Helm chart.
const HELM_CHART: &str = "application/vnd.cncf.helm.config.v1+json";

/// The media type of a configuration without content (OCI image specification, guidance for artifacts).
const EMPTY: &str = "application/vnd.oci.empty.v1+json";

/// The annotation with the name of a file (OCI image specification, annotations).
const TITLE: &str = "org.opencontainers.image.title";

/// The media type of a statement about how an image was built (in-toto).
const ATTESTATION: &str = "application/vnd.in-toto+json";

/// What cosign attaches under a tag, if the registry is not asked for referrers.
const COSIGN_TAGS: [(Companion, &str); 3] = [
    (Companion::Signatures, "Signature by cosign"),
    (Companion::Attestations, "Attestation by cosign"),
    (Companion::Sbom, "SBOM by cosign"),
];

/// How many statements of an attestation are shown.
const STATEMENTS_MAX: usize = 5;

/// How many tags are suggested for a comparison.
const SUGGESTED_MAX: usize = 100;

/// What a list shows about an image.
#[derive(Debug, Default)]
pub(super) struct Summary {
    pub(super) platforms: Vec<String>,
    /// The size of its blobs, in bytes. For an index, of those of all platforms. `None` if the manifest is too large to be
    /// read for a list.
    pub(super) bytes: Option<u64>,
    pub(super) artifact: Artifact,
}

/// How something is pulled.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) enum Artifact {
    #[default]
    Image,
    Chart,
    /// Files with names.
    Files,
    /// Anything else, such as a signature.
    Other,
}

impl Artifact {
    fn of(manifest: &Manifest) -> Self {
        let layers = &manifest.layers;
        // As in attestations and the signatures of cosign.
        let has_no_files = || !layers.is_empty() && layers.iter().all(|layer| !layer.media_type.contains("tar"));
        match manifest.config.as_ref().map_or("", |config| &config.media_type) {
            HELM_CHART => Self::Chart,
            kind if manifest.artifact_type.is_some() || kind == EMPTY || has_no_files() => {
                if layers.iter().any(|layer| !layer.annotation(TITLE).is_empty()) { Self::Files } else { Self::Other }
            }
            _ => Self::Image,
        }
    }

    /// The command that pulls it.
    pub(super) fn pull(self, name: &str, is_plain: bool) -> String {
        let plain = |flag| if is_plain { flag } else { "" };
        let url = format!("oci://{name}");
        let (name, url) = (escape::argument(name), escape::argument(&url));
        match self {
            Self::Image => format!("docker pull {name}"),
            Self::Chart => format!("helm pull {}{url}", plain("--plain-http ")),
            Self::Files => format!("oras pull {}{name}", plain("--plain-http ")),
            Self::Other => format!("oras copy {}{name} --to-oci-layout copy", plain("--from-plain-http ")),
        }
    }
}

impl Summary {
    /// Reads a manifest and, for an index, those below it.
    pub(super) fn of(repository: &Repository, digest: &Digest) -> Result<Self, StorageError> {
        let document = json_body(repository, digest)?;
        if document.is_null() {
            return Ok(Self::default());
        }
        let manifest = Manifest::of(&document);
        let (mut sizes, mut platforms) = (BTreeMap::new(), Vec::new());
        for (part, record) in repository.images().manifests(*digest)? {
            let below = match record {
                Some(_) if part == *digest => manifest.clone(),
                Some(_) => Manifest::of(&json_body(repository, &part)?),
                None => continue,
            };
            sizes.extend(below.blobs().map(|blob| (blob.digest, blob.size)));
            let images = below.manifests.iter().filter(|entry| !entry.is_nested_index());
            platforms.extend(images.filter_map(|entry| platform(entry.platform.as_ref())));
        }
        let bytes = sizes.into_values().fold(0, u64::saturating_add);
        if let Some(config) = &manifest.config {
            platforms.extend(platform(Platform::of(&json_body(repository, &config.digest)?).as_ref()));
        }
        Ok(Self { platforms, bytes: Some(bytes), artifact: Artifact::of(&manifest) })
    }
}

/// A manifest or a configuration; null if the repository does not hold it, or it is too large to be stored in the state.
fn json_body(repository: &Repository, digest: &Digest) -> Result<Value, StorageError> {
    Ok(repository.body(digest)?.and_then(|body| serde_json::from_slice(&body).ok()).unwrap_or_default())
}

fn text<'a>(value: &'a Value, name: &str) -> &'a str {
    value[name].as_str().unwrap_or_default()
}

/// The name of a platform. Attestations have none, and say «unknown».
pub(super) fn platform(platform: Option<&Platform>) -> Option<String> {
    let platform = platform.filter(|platform| platform.is_real())?;
    Some(limited(format!("{platform} {}", platform.os_version).trim_end()).to_owned())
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
    pub(super) async fn read(
        node: &Node,
        view: &View,
        repository: &Repository,
        reference: &str,
    ) -> Result<Option<Self>, HttpError> {
        let (read, wanted) = (repository.clone(), reference.to_owned());
        let found = blocking_http(move || {
            let digest = match wanted.parse::<Tag>() {
                Ok(tag) => read.tag(&tag)?.map(|record| record.digest),
                Err(_) => wanted.parse().ok(),
            };
            let Some(digest) = digest else { return Ok(None) };
            Ok::<_, StorageError>(read.manifest(&digest)?.map(|record| (digest, record.size)))
        });
        let Some((digest, size)) = found.await? else { return Ok(None) };
        // The digests of its layers would be enough to download them.
        let document =
            if view.withholds(&digest)? { Value::Null } else { document(node, repository, &digest, size).await };
        let manifest = Manifest::of(&document);
        let config = match &manifest.config {
            Some(config) => linked(node, repository, config.digest).await?,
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
        self.manifest.manifests.iter().filter_map(|child| Some((child, platform(child.platform.as_ref())?)))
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

/// The JSON document of a blob; null if the repository does not hold it. A manifest may name blobs of other
/// repositories, which this user may not see.
async fn linked(node: &Node, repository: &Repository, digest: Digest) -> Result<Value, HttpError> {
    let read = repository.clone();
    Ok(match blocking_http(move || read.link(&digest)).await? {
        Some(link) => document(node, repository, &digest, link.size).await,
        None => Value::Null,
    })
}

/// Reads a JSON document that the repository holds, wherever it is stored; null if that is impossible.
async fn document(node: &Node, repository: &Repository, digest: &Digest, size: u64) -> Value {
    if size > DOCUMENT_MAX {
        return Value::Null;
    }
    let (read, small) = (repository.clone(), *digest);
    if let Ok(Some(body)) = blocking_http(move || read.body(&small)).await {
        return serde_json::from_slice(&body).unwrap_or_default();
    }
    let Ok(pieces) = node.blobs.read(digest, size, 0..size).await else { return Value::Null };
    let body: Result<Vec<_>, _> = pieces.try_collect().await;
    body.ok().and_then(|pieces| serde_json::from_slice(&pieces.concat()).ok()).unwrap_or_default()
}

/// What the state says about an image.
#[derive(Default)]
struct Records {
    history: Vec<(u64, TagVersion)>,
    /// Digests and types of signatures, SBOMs and the like.
    referrers: Vec<(Digest, String)>,
    /// Other tags, for a comparison.
    tags: Vec<Tag>,
    /// For an index, the sizes of its manifests; `None` for those that are not here.
    sizes: Vec<Option<u64>>,
    summary: Summary,
    /// Whether a block stops it, or a manifest below it.
    is_blocked: bool,
}

fn records(repository: &Repository, reference: &str, image: &Image) -> Result<Records, StorageError> {
    let mut records = Records { summary: Summary::of(repository, &image.digest)?, ..Records::default() };
    records.is_blocked = repository.is_blocked(&image.digest)?;
    if let Ok(tag) = reference.parse::<Tag>() {
        records.history = repository.tag_history(&tag, None, SHOWN_MAX)?;
        records.tags = repository.tags(None, SUGGESTED_MAX)?;
        records.tags.retain(|other| *other != tag);
    }
    repository.referrers(&image.digest, None, |digest, referrer| {
        records.referrers.push((digest, referrer.artifact_type.unwrap_or(referrer.media_type)));
        if records.referrers.len() < SHOWN_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    let images = repository.images();
    for (kind, name) in COSIGN_TAGS {
        records.referrers.extend(images.companion(&image.digest, kind)?.map(|digest| (digest, name.to_owned())));
    }
    for child in image.manifest.manifests.iter().take(SHOWN_MAX) {
        let is_here = images.record(&child.digest)?.is_some();
        records.sizes.push(if is_here {
            Some(Summary::of(repository, &child.digest)?.bytes.unwrap_or(0))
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
    let (client, view) = (client(request)?, View::of(request)?);
    let freshness = node.catch_up().await?;
    let live = Live::images(node, repository.name().as_str());
    let Some(image) = Image::read(node, &view, &repository, reference).await? else {
        let Some(content) = deleted(node, request, &client, &repository, reference).await? else {
            return Err(freshness.missing(unknown(reference)));
        };
        return Ok(Page { title: reference, client: &client, freshness, live }.show(&content));
    };
    // docker builds an index even for a single platform, to add an attestation.
    let mut platforms = image.platforms();
    let only = match (platforms.next(), platforms.next()) {
        (Some((child, _)), None) => Image::read(node, &view, &repository, &child.digest.to_string()).await?,
        _ => None,
    };
    drop(platforms);
    let (read, wanted) = (repository.clone(), reference.to_owned());
    let (image, records) = blocking_http(move || {
        let records = records(&read, &wanted, &image)?;
        Ok::<_, StorageError>((image, records))
    })
    .await?;
    let separator = if reference.contains(':') { "@" } else { ":" };
    let full_name = format!("{}/{repository}{separator}{reference}", host(request).await?);
    let verdict = match client.may(Permission::Audit, None) {
        true => Some(rules::verdict(admission, "default", &full_name).await?),
        false => None,
    };
    let shown = only.as_ref().unwrap_or(&image);
    let nodes = match client.may(Permission::Audit, None) {
        true => Some(nodes(node, &repository, shown).await?),
        false => None,
    };
    let statements = statements(node, &repository, shown).await?;
    let config = &shown.config;
    let refusal = node.oci.block_refusal(&image.digest)?.or(node.oci.block_refusal(&shown.digest)?);
    let annotations = [Some(&image), only.as_ref()].into_iter().flatten();
    let annotations = annotations.flat_map(|image| &image.manifest.annotations);
    let annotations: Vec<_> = annotations.take(SHOWN_MAX).collect();
    let name = if separator == "@" {
        short(reference)
    } else {
        html! { (reference) }
    };
    let content = html! {
        (heading(&repository, separator, &name))
        @match &refusal {
            Some(refusal) => p.verdict.warning { bdi { (capitalized(refusal)) } },
            None if records.is_blocked => p.verdict.warning { "One of its platforms is blocked, so pods with this image are denied." },
            None => pre { code { (Artifact::of(&image.manifest).pull(&full_name, is_plain(request))) } },
        }
        @if image.document.is_null() && refusal.is_none() { p.notice { "The manifest is too large to be shown here." } }
        dl {
            dt { "Digest" } dd { code { (image.digest) } }
            @if let Some(bytes) = records.summary.bytes {
                dt { "Size" } dd { (ByteSize(bytes)) @if records.summary.platforms.len() > 1 { ", all platforms" } }
            }
            @if let Some(platform) = platform(Platform::of(config).as_ref()) { dt { "Platform" } dd { (platform) } }
            @if let Some(built_ms) = built_ms(config) { dt { "Built" } dd { (ago(node.consensus.now_ms(), built_ms)) } }
            @if let Some(kind) = &image.manifest.artifact_type { dt { "Type" } dd { (limited(kind)) } }
            @if let Some(verdict) = verdict { dt { "Admission" } dd { (verdict) } }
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
        @for statement in &statements { (json_text(limited(text(statement, "predicateType")), statement)) }
        @if !records.referrers.is_empty() {
            h2 { "Signatures and other attachments" }
            ul { @for (digest, kind) in &records.referrers {
                li { a href=(address(&repository, digest)) { (kind) } }
            } }
        }
        @if !records.history.is_empty() { (versions(&client, &repository, reference, &records.history, node.consensus.now_ms(), &public_url(request))) }
        (json_text("Manifest", &image.document))
    };
    let title = format!("{repository}{separator}{reference}");
    Ok(Page { title: &title, client: &client, freshness, live }.show(&content))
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

/// The statements that an attestation makes about an image, as far as they are small.
async fn statements(node: &Node, repository: &Repository, image: &Image) -> Result<Vec<Value>, HttpError> {
    let mut statements = Vec::new();
    let attested = image.manifest.layers.iter().filter(|layer| layer.media_type == ATTESTATION);
    for layer in attested.filter(|layer| layer.size <= RAW_MAX as u64).take(STATEMENTS_MAX) {
        statements.push(linked(node, repository, layer.digest).await?);
    }
    Ok(statements)
}

/// When an image was built, in milliseconds since the Unix epoch. `None` for reproducible builds, which claim to be from
/// 1970.
fn built_ms(config: &Value) -> Option<u64> {
    let time = humantime::parse_rfc3339(text(config, "created")).ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(time.as_millis() as u64).filter(|built_ms| *built_ms > 0)
}

fn heading(repository: &Repository, separator: &str, name: &Markup) -> Markup {
    html! {
        p.path { a href="/" { "Repositories" } " / " a href={ "/ui/repositories/" (repository) } { (repository) } }
        h1 { (repository) (separator) (name) }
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
                    @match platform(child.platform.as_ref()) {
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
    about.and_then(|child| platform(child.platform.as_ref())).unwrap_or_else(|| "an image".to_owned())
}

/// For each layer, the nodes that should store it.
async fn nodes(node: &Node, repository: &Repository, image: &Image) -> Result<Vec<String>, HttpError> {
    let layers: Vec<_> = image.manifest.layers.iter().map(|layer| layer.digest).collect();
    let (blobs, read) = (node.blobs.clone(), repository.clone());
    let nodes = move |digest: Digest| {
        Ok::<_, StorageError>(match read.link(&digest)? {
            None => "–".to_owned(),
            // Small blobs are part of the state.
            Some(_) if read.body(&digest)?.is_some() => "all".to_owned(),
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
                td.minor { @if let Some(digest) = version.digest.filter(|_| number > 0 && history[0].1.digest.is_some()) {
                    a href={ (address(repository, digest)) "&with=" (tag) } { "with the current image" }
                } }
                @if may_restore { td.command { @if version.digest.is_some_and(|digest| history[0].1.digest != Some(digest)) {
                    code { "flotilla tag rollback " (repository) ":" (tag) " --to " (revision) " --url " (escape::argument(url)) }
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
