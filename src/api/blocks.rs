//! The HTTP API that prepares a block: which manifests it has to name, what it would stop, and what it cannot stop.

use std::collections::BTreeSet;

use actix_web::{HttpRequest, HttpResponse, get, web};
use flotilla_raft::{Registry, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::documents::refused;
use crate::documents::BLOCKS_LEVEL;
use crate::documents::block::{Block, BlockTarget, DIGESTS_MAX, has_registry};
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::request::{header, query};
use crate::http::revision::at_revision;
use crate::http::view::View;
use crate::kubernetes::survey::{Survey, WebhookReach};
use crate::node::Node;
use crate::oci::extract::Reference;
use crate::running::used_by;
use crate::values::text::bare;

/// How many repositories are read at a time.
const PAGE: usize = 1000;

/// The most places in a plan, and the most tags and indexes of one manifest among them.
const PLACES_MAX: usize = 1000;
const NAMES_MAX: usize = 20;

/// What blocking an image means.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct BlockPlan {
    /// The name of the image for the document.
    pub(crate) image: String,
    /// The manifests to block: all versions of a tag, what its upstream has now, their platforms, and what is blocked already.
    #[schema(value_type = Vec<String>)]
    pub(crate) digests: BTreeSet<Digest>,
    /// Why there may be more, and what to do; null if there are none.
    pub(crate) incomplete: Option<String>,
    /// Where they are stored, and the indexes that list them.
    pub(crate) places: Vec<BlockedPlace>,
    /// The workloads and pods that use them.
    pub(crate) used_by: Vec<String>,
    /// What a block cannot stop.
    pub(crate) gaps: Vec<String>,
}

/// A manifest in a repository that a block would stop.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct BlockedPlace {
    #[schema(value_type = String)]
    pub(crate) repository: RepositoryName,
    #[schema(value_type = String)]
    pub(crate) digest: Digest,
    pub(crate) tags: Vec<String>,
}

/// Finds what a block of an image has to name, and what it would stop. Changes nothing.
#[utoipa::path(
    params(("image" = String, Query, description = "As in a pod, or a repository of this registry; with a tag or a digest. Or a digest alone")),
    responses((status = 200, body = BlockPlan), (status = 404, body = Object, description = "This registry has no such image")),
)]
#[get("/api/v1/blocks/plan")]
pub(super) async fn plan_block(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let text = query(&request, "image").ok_or_else(|| refused("the query parameter `image` is required"))?;
    let target = BlockTarget::parse(&text).map_err(|reason| refused(format_args!("{:.300}: {reason}", &*text)))?;
    super::require_level(&node, BLOCKS_LEVEL).await?;
    node.consensus.read_barrier().await?;
    let rules = node.admission.image_rules().await?;
    let registry = View::of(&request)?.everything()?;
    let (mut plan, is_cached) = match &target {
        BlockTarget::Image(image) => {
            plan_image(&node, registry, &rules, bare(&text), image, header(&request, "host")).await?
        }
        BlockTarget::Digest(digest) => (plan_digest(&node, registry, *digest).await?, node.fetcher.has_upstreams()),
    };
    let survey = node.running.survey().await;
    plan.used_by = survey.as_ref().map_or(Vec::new(), |survey| plan.users(survey, &target, &rules));
    let survey = survey.as_ref().map_err(|error| node.running.is_connected().then(|| error.message()));
    plan.gaps = [plan.gaps(survey, is_cached), plan.gaps].concat();
    Ok(at_revision(node.consensus.applied_index(), Freshness::Current, &plan))
}

/// The plan for an image that was written as `text`, without what Kubernetes knows. Also returns whether it has an upstream.
async fn plan_image(
    node: &Node,
    registry: Registry,
    rules: &ImageRules,
    text: &str,
    image: &ImageReference,
    host: Option<&str>,
) -> Result<(BlockPlan, bool), HttpError> {
    let reference = Reference::of(image).ok_or_else(HttpError::internal)?;
    let own = own_repository(&registry, text, image, host)?;
    let is_short = own.is_some() && !has_registry(text);
    let name = if is_short { text.to_owned() } else { image.to_string() };
    let repository = own.or_else(|| rules.repository_of(&image.registry, &image.repository));

    let (mut digests, mut incomplete) = (BTreeSet::from_iter(image.digest), None);
    let is_cached = repository.as_ref().map_or(Ok(false), |repository| node.fetcher.is_cached(repository))?;
    if let Some(repository) = &repository {
        match node.fetcher.digests_at_upstream(repository, &reference).await {
            Ok(found) => digests.extend(found),
            Err(error) => {
                incomplete = Some(format!(
                    "cannot look up the current digest at {}: {error}. Run this again later",
                    image.registry
                ))
            }
        }
    }
    let tag = repository.clone().zip(image.tag.clone().filter(|_| image.digest.is_none()));
    let mut plan = plan_stored(node, registry, name, digests, tag).await?;
    if plan.digests.is_empty() && repository.is_none() {
        incomplete = Some(format!(
            "{} is neither an upstream nor in registry_names, so no pull is stopped, and only pods with exactly this name are \
             denied. Check the name, or block the image by its digest",
            image.registry
        ));
    }
    if let Some(repository) = repository.filter(|_| plan.digests.is_empty() && !is_cached) {
        return Err(HttpError::not_found(
            Code::ManifestUnknown,
            format!("{repository} has no such tag, now or in its history"),
        ));
    }
    plan.incomplete = incomplete;
    plan.gaps
        .extend(is_short.then(|| format!("{image}, which is what this name means in a pod: block it by that name")));
    Ok((plan, is_cached))
}

/// The plan for a digest without a name, which does not say which upstream to ask.
async fn plan_digest(node: &Node, registry: Registry, digest: Digest) -> Result<BlockPlan, HttpError> {
    let mut plan = plan_stored(node, registry.clone(), digest.to_string(), [digest].into(), None).await?;
    if !plan.places.is_empty() {
        return Ok(plan);
    }
    if blocking_http(move || registry.blob_exists(&digest)).await? {
        plan.incomplete = Some(
            "this is the digest of a layer or the ID of an image, and only manifests are blocked. Block the image by its tag"
                .to_owned(),
        );
    }
    plan.gaps.push("its platforms, if it is an index: it is not stored here, so block NAME@DIGEST as well".to_owned());
    Ok(plan)
}

/// A plan with these digests and those that the state adds: of an earlier block of this name, of all versions of a tag, and of
/// their platforms.
async fn plan_stored(
    node: &Node,
    registry: Registry,
    name: String,
    mut digests: BTreeSet<Digest>,
    tag: Option<(RepositoryName, Tag)>,
) -> Result<BlockPlan, HttpError> {
    let documents = node.documents.clone();
    blocking_http(move || {
        let blocks = documents.blocks(&registry).map_err(|error| HttpError::unavailable(error.to_string()))?;
        let block = Block::name_for(&name);
        digests.extend(blocks.all.iter().filter(|other| other.name == block).flat_map(|same| &same.digests));
        if let Some((repository, tag)) = &tag {
            let versions = registry.tag_history(repository, tag, None, DIGESTS_MAX + 1)?;
            digests.extend(versions.iter().filter_map(|(_, version)| version.digest));
        }
        let places = places(&registry, &mut digests)?;
        if digests.len() > DIGESTS_MAX {
            return Err(refused(format_args!(
                "{name} has had more than {DIGESTS_MAX} manifests: block the bad ones by their digests"
            )));
        }
        Ok(BlockPlan { image: name, digests, incomplete: None, places, used_by: Vec::new(), gaps: Vec::new() })
    })
    .await
}

/// The repository, if an image is named as people name those of this registry: without a host, or with the one of this request.
fn own_repository(
    registry: &Registry,
    text: &str,
    image: &ImageReference,
    host: Option<&str>,
) -> Result<Option<RepositoryName>, StorageError> {
    if has_registry(text) {
        return Ok((host == Some(&image.registry)).then(|| image.repository.clone()));
    }
    let Some(repository) = text.split([':', '@']).next().and_then(|name| name.parse().ok()) else { return Ok(None) };
    Ok(registry.repository_exists(&repository)?.then_some(repository))
}

/// Adds the platforms of these manifests, and finds all of them in all repositories. Blocks.
fn places(registry: &Registry, digests: &mut BTreeSet<Digest>) -> Result<Vec<BlockedPlace>, StorageError> {
    let (mut found, mut wanted) = (BTreeSet::new(), digests.clone());
    while !wanted.is_empty() && digests.len() <= DIGESTS_MAX {
        let (mut platforms, mut last) = (BTreeSet::new(), None::<RepositoryName>);
        loop {
            let page = registry.repositories(last.as_ref().map(RepositoryName::as_str), PAGE)?;
            for (repository, digest) in
                page.iter().flat_map(|repository| wanted.iter().map(move |digest| (repository, digest)))
            {
                let former =
                    || Ok::<_, StorageError>(registry.former_manifest(repository, digest)?.map(|former| former.record));
                let Some(record) =
                    registry.manifest(repository, digest)?.map_or_else(former, |record| Ok(Some(record)))?
                else {
                    continue;
                };
                platforms.extend(record.manifests);
                let indexes = registry.indexes_with(repository, digest, NAMES_MAX)?;
                found.extend(indexes.into_iter().chain([*digest]).map(|digest| (repository.clone(), digest)));
            }
            last = page.into_iter().next_back();
            if last.is_none() {
                break;
            }
        }
        wanted = platforms.into_iter().filter(|platform| digests.insert(*platform)).collect();
    }
    let with_tags = |(repository, digest)| {
        let tags = registry.tags_of(&repository, &digest, None, NAMES_MAX)?.into_iter().map(String::from).collect();
        Ok(BlockedPlace { repository, digest, tags })
    };
    found.into_iter().take(PLACES_MAX).map(with_tags).collect()
}

impl BlockPlan {
    /// What runs these manifests, or names them.
    fn users(&self, survey: &Survey, target: &BlockTarget, rules: &ImageRules) -> Vec<String> {
        let is_stopped =
            |digest: &Digest| self.digests.contains(digest) || self.places.iter().any(|place| place.digest == *digest);
        let is_named = |image: ImageReference| match (&image.digest, &image.tag) {
            (Some(digest), _) => is_stopped(digest),
            // This registry may have names that it does not know.
            (None, tag) => {
                let repository =
                    rules.repository_of(&image.registry, &image.repository).unwrap_or(image.repository.clone());
                let has_tag =
                    |place: &BlockedPlace| tag.as_ref().is_some_and(|tag| place.tags.contains(&tag.to_string()));
                matches!(target, BlockTarget::Image(blocked) if *blocked == image)
                    || self.places.iter().any(|place| place.repository == repository && has_tag(place))
            }
        };
        let users = survey.images.iter().filter(|(text, usage)| {
            usage.digests.iter().any(is_stopped) || ImageReference::parse(text).is_ok_and(is_named)
        });
        users.flat_map(|(_, usage)| used_by(usage, None)).collect()
    }

    /// `survey` fails without a reason if this node knows no Kubernetes cluster.
    fn gaps(&self, survey: Result<&Survey, Option<String>>, is_cached: bool) -> Vec<String> {
        let mut gaps = Vec::new();
        if self.digests.is_empty() {
            gaps.push(
                "the same image under another tag or its digest, because no digest is known: block that as well"
                    .to_owned(),
            );
        }
        gaps.push(match survey.as_ref().map(|survey| &survey.webhook) {
            Err(Some(error)) => format!("pods that run it, which are not listed: {error}"),
            _ => "pods that are already running: delete them".to_owned(),
        });
        match survey.as_ref().map(|survey| &survey.webhook) {
            Ok(WebhookReach::None) => {
                gaps.push("new pods on machines that have the image, because the webhooks are not installed".to_owned())
            }
            Ok(WebhookReach::All { except, fails_open }) => {
                let except = Vec::from_iter(except.iter().map(String::as_str)).join(", ");
                gaps.extend(
                    (!except.is_empty()).then(|| format!("new pods in namespaces without the webhooks: {except}")),
                );
                gaps.extend(
                    fails_open
                        .then(|| "new pods while no node answers the webhooks (failurePolicy: Ignore)".to_owned()),
                );
                gaps.push("new pods in other clusters, unless they call these webhooks".to_owned());
            }
            _ => gaps.push("new pods in clusters and namespaces without the webhooks".to_owned()),
        }
        if is_cached && !survey.is_ok_and(|survey| survey.has_no_fallback) {
            gaps.push("machines that ask the upstream after a refusal here, unless `flotilla node-setup` runs with --no-fallback".to_owned());
        }
        gaps
    }
}
