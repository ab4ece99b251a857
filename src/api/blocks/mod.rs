//! The HTTP API that prepares a block: which manifests it has to name, what it would stop, and what it cannot stop.

pub(super) mod former_tags;
mod manifests;
mod places;
mod plan;
mod pods;
mod versions;

use std::collections::BTreeSet;

use actix_web::{HttpRequest, HttpResponse, get, web};
use flotilla_raft::{Registry, RepositoryName};
use flotilla_storage::{Digest, StorageError};

use super::documents::refused;
use crate::documents::block::{Block, BlockTarget, DIGESTS_MAX, has_registry};
use crate::documents::image_reference::{ImageReference, without_scheme};
use crate::documents::images::ImageRules;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::request::{header, query, query_all};
use crate::http::revision::at_revision;
use crate::kubernetes::survey::Usage;
use crate::node::Node;
use crate::registry::image::{Manifest, Platform};
use crate::registry::oci::extract::Reference;
use crate::registry::view::View;
use crate::values::duration;
use crate::values::text::bare;
use crate::values::timestamp::{now, rfc3339};
pub(crate) use former_tags::BlockedTags;
pub(super) use former_tags::tags_that_have_left;
use manifests::ManifestSearch;
use places::PlaceSearch;
pub(crate) use places::{BlockedPlace, NAMES_MAX};
pub(crate) use plan::BlockPlan;
use pods::KubernetesState;
pub(crate) use versions::PlannedVersion;
use versions::{VersionChoice, Versions};

/// How many of the versions that stay available keep the platforms that they share with blocked ones, the newest first.
const SPARED_MAX: usize = 100;

/// What an operator asks for.
struct BlockRequest {
    /// The image as it was written.
    text: String,
    target: BlockTarget,
    choice: VersionChoice,
    /// Empty for all.
    platforms: Vec<Platform>,
    /// Whether the upstream and Kubernetes are left out, so that a first block can be written at once.
    is_quick: bool,
}

/// Finds what a block of an image has to name, and what it would stop. Changes nothing.
#[cfg_attr(test, utoipa::path(
    params(
        ("image" = String, Query, description = "As in a pod, or a repository of this registry; with a tag or a digest. Or a digest alone"),
        ("current" = Option<bool>, Query, description = "Only the image that the tag names now"),
        ("since" = Option<String>, Query, description = "Only the images that the tag first named after this time, in RFC 3339 format, or within a duration such as `1h`"),
        ("platform" = Option<String>, Query, description = "Only the images for this platform, such as `linux/amd64`. May be repeated"),
        ("quick" = Option<bool>, Query, description = "Ask neither the upstream nor Kubernetes"),
    ),
    responses((status = 200, body = BlockPlan), (status = 404, body = Object, description = "This registry has no such image")),
))]
#[get("/api/v1/blocks/plan")]
pub(super) async fn plan_block(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let asked = BlockRequest::of(&request)?;
    node.consensus.read_barrier().await?;
    let rules = node.admission.image_rules().await?;
    let registry = View::of(&request)?.everything()?;
    let cluster = if asked.is_quick { KubernetesState::Unknown } else { KubernetesState::of(&node).await };
    let own = match &asked.target {
        BlockTarget::Image(image) => own_repository(&registry, &asked.text, image, header(&request, "host"))?,
        BlockTarget::Digest(_) => None,
    };
    let planner = Planner::new(&node, registry, &rules, &asked, own)?;
    let mut plan = planner.plan(&cluster).await?;
    plan.add_pods(&node, &cluster, &asked.target, &rules).await;
    if !asked.is_quick {
        plan.add_other_clusters(&node, &asked.target, &rules).await?;
    }
    let is_digest = matches!(asked.target, BlockTarget::Digest(_));
    plan.add_gaps(&cluster, planner.is_cached || (is_digest && node.fetcher.has_upstreams()));
    Ok(at_revision(node.consensus.applied_index(), Freshness::Current, &plan))
}

impl BlockRequest {
    fn of(request: &HttpRequest) -> Result<Self, HttpError> {
        let text = query(request, "image").ok_or_else(|| refused("the query parameter `image` is required"))?;
        let text = without_scheme(bare(&text)).to_owned();
        let target = BlockTarget::parse(&text).map_err(|reason| refused(format_args!("{text:.300}: {reason}")))?;
        let is_set = |name| query(request, name).is_some_and(|value| value == "true");
        let choice = match (is_set("current"), query(request, "since")) {
            (false, None) => VersionChoice::All,
            (true, None) => VersionChoice::Current,
            (false, Some(time)) => {
                let time =
                    duration::point_in_time(&time, now()).map_err(|reason| refused(format_args!("since: {reason}")))?;
                VersionChoice::Since(rfc3339(time.as_millis() as u64))
            }
            (true, Some(_)) => return Err(refused("ask for either `current` or `since`")),
        };
        if choice != VersionChoice::All && !matches!(&target, BlockTarget::Image(image) if image.digest.is_none()) {
            return Err(refused("a digest names only one image: `current` and `since` choose among those of a tag"));
        }
        let platforms = query_all(request, "platform").iter().map(|text| text.parse()).collect::<Result<_, _>>();
        let platforms = platforms.map_err(|reason| refused(format_args!("platform: {reason}")))?;
        Ok(Self { text, target, choice, platforms, is_quick: is_set("quick") })
    }
}

/// Finds the manifests for one request.
struct Planner<'a> {
    node: &'a Node,
    registry: Registry,
    rules: &'a ImageRules,
    asked: &'a BlockRequest,
    /// The repository of this registry that the name refers to.
    repository: Option<RepositoryName>,
    /// Whether the name is one of this registry, and not an alias.
    is_own: bool,
    is_cached: bool,
}

impl<'a> Planner<'a> {
    fn new(
        node: &'a Node,
        registry: Registry,
        rules: &'a ImageRules,
        asked: &'a BlockRequest,
        own: Option<RepositoryName>,
    ) -> Result<Self, HttpError> {
        let mut repository = own.clone();
        let mut is_own = own.is_some();
        if let BlockTarget::Image(image) = &asked.target {
            repository = repository.or_else(|| rules.repository_of(&image.registry, &image.repository));
            is_own |= rules.names.contains(&image.registry);
        }
        let is_cached = repository.as_ref().map_or(Ok(false), |repository| node.fetcher.is_cached(repository))?;
        Ok(Self { node, registry, rules, asked, repository, is_own, is_cached })
    }

    /// Whether the image was named without a registry.
    fn is_short(&self) -> bool {
        self.is_own && !has_registry(&self.asked.text)
    }

    async fn plan(&self, cluster: &KubernetesState) -> Result<BlockPlan, HttpError> {
        let BlockRequest { text, target, choice, platforms, is_quick } = self.asked;
        let holders = PlaceSearch::new(self.registry.clone(), self.repository.clone());
        let upstream = if self.is_cached && !is_quick { self.repository.clone() } else { None };
        let mut search = ManifestSearch::new(self.node, holders, upstream);
        let narrowed = *choice != VersionChoice::All || !platforms.is_empty();
        let mut plan = BlockPlan { narrowed, ..BlockPlan::default() };

        let mut versions = Versions::default();
        let mut users = Vec::new();
        let mut is_resolved = true;
        match target {
            BlockTarget::Digest(digest) | BlockTarget::Image(ImageReference { digest: Some(digest), .. }) => {
                versions.entry(*digest);
            }
            BlockTarget::Image(image) => {
                users = cluster.with_tag(image, |other| self.is_same(image, other));
                versions = self.versions(image, &users, &mut search).await?;
                is_resolved = !self.is_cached || (!is_quick && search.failure.is_none());
            }
        }
        versions.choose(choice);

        plan.image = match target {
            BlockTarget::Image(_) if self.is_short() => text.clone(),
            BlockTarget::Image(image) => image.to_string(),
            BlockTarget::Digest(digest) => digest.to_string(),
        };
        plan.digests = self.manifests(&versions, &mut search, &mut plan.warnings).await?;
        if narrowed && is_resolved && plan.digests.is_empty() {
            let what = match choice {
                _ if versions.digests(true).next().is_some() => "for this platform",
                VersionChoice::Since(_) => "from that time",
                _ => "now",
            };
            return Err(refused(format_args!(
                "{text} has no such image {what}: with --dry-run and no other option, `flotilla block` lists what it has"
            )));
        }
        plan.platforms = search.platforms.into_iter().filter(|(digest, _)| plan.digests.contains(digest)).collect();
        let is_known = !versions.0.is_empty();
        if matches!(target, BlockTarget::Image(image) if image.digest.is_none()) {
            plan.versions = versions.0.into_iter().take(DIGESTS_MAX).collect();
        }

        let documents = self.node.documents.clone();
        let registry = self.registry.clone();
        let holders = search.holders;
        let mut plan = blocking_http(move || {
            let blocks = documents.blocks(&registry).map_err(|error| HttpError::unavailable(error.to_string()))?;
            let name = Block::name_for(&plan.image);
            plan.digests.extend(blocks.all.iter().filter(|other| other.name == name).flat_map(|same| &same.digests));
            if plan.digests.len() > DIGESTS_MAX {
                return Err(refused(format_args!(
                    "{} has had more than {DIGESTS_MAX} manifests: choose versions with --current or --since, or block \
                     the bad ones by their digests",
                    plan.image
                )));
            }
            for version in plan.versions.iter_mut().filter(|version| blocks.of_digest(&version.digest).is_some()) {
                version.blocked = true;
            }
            plan.places = holders.lock().places(&plan.digests)?;
            // Otherwise, they would be lost if this block takes the place of a wider one.
            let overlapping =
                blocks.all.iter().filter(|other| other.digests.iter().any(|one| plan.digests.contains(one)));
            plan.former_tags = overlapping.flat_map(|other| other.former_tags().cloned()).collect();
            Ok(plan)
        })
        .await?;

        // Without a digest, a block stops its tag anyway.
        plan.unresolved = !is_resolved && !plan.digests.is_empty();
        plan.add_written_digests(&users);
        self.explain(&mut plan, is_known, search.failure).await?;
        Ok(plan)
    }

    /// Whether another reference names the same repository as the one that was asked for.
    fn is_same(&self, asked: &ImageReference, other: &ImageReference) -> bool {
        let is_here = self.repository.is_some()
            && self.rules.repository_of(&other.registry, &other.repository) == self.repository;
        is_here || (!self.is_short() && other.name() == asked.name())
    }

    /// What a tag has named according to its history, its upstream and its `users`.
    async fn versions(
        &self,
        image: &ImageReference,
        users: &[&Usage],
        search: &mut ManifestSearch<'_>,
    ) -> Result<Versions, HttpError> {
        let run: Vec<Digest> = users.iter().flat_map(|usage| usage.resolved.iter().copied()).collect();
        let Some((repository, tag)) = self.repository.clone().zip(image.tag.clone()) else {
            let mut versions = Versions::default();
            run.into_iter().for_each(|digest| versions.entry(digest).current = true);
            return Ok(versions);
        };
        let registry = self.registry.clone();
        let reference = Reference::Tag(tag.clone());
        let mut versions = blocking_http(move || Versions::stored(&registry, &repository, &tag, &run)).await?;
        match search.at_upstream(&reference).await {
            Some(digest) => versions.set_current(Some(digest)),
            // The version that is stored here may be the good one before it, so the upstream is asked first.
            None if self.is_cached && self.asked.is_quick => versions.set_current(None),
            None => {}
        }
        Ok(versions)
    }

    /// The manifests of the chosen versions, without those that the other versions need.
    async fn manifests(
        &self,
        versions: &Versions,
        search: &mut ManifestSearch<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<BTreeSet<Digest>, HttpError> {
        let chosen: Vec<Digest> = versions.digests(true).collect();
        let mut digests = search.below(&chosen, &self.asked.platforms).await?;
        let needed = search.below(&Vec::from_iter(versions.digests(false).take(SPARED_MAX)), &[]).await?;
        let all = digests.len();
        digests.retain(|digest| chosen.contains(digest) || !needed.contains(digest));
        if digests.len() < all {
            warnings.push("platforms that the other versions have as well are not blocked".to_owned());
        }
        Ok(digests)
    }

    /// Refuses the digest of a layer or a configuration, whose block would stop nothing. The content decides: otherwise, anybody
    /// who may push could prevent the block of a manifest by uploading it as a blob.
    async fn check_not_a_blob(&self, plan: &mut BlockPlan, digest: Digest) -> Result<(), HttpError> {
        if !self.registry.blob_exists(&digest)? {
            return Ok(());
        }
        let reason = format!(
            "{digest} is a blob, such as a layer or the ID of an image, and only manifests can be blocked. Block the image by its \
             tag, or by the digest that `docker images --digests` shows"
        );
        let bytes = match (self.registry.body(&digest)?, self.registry.file_blob(&digest)?) {
            (Some(bytes), _) => Some(bytes),
            (None, Some(size)) if size <= self.node.config.max_manifest_size.as_u64() => {
                self.node.oci.read_file(&digest, size).await.ok()
            }
            (None, _) => return Err(refused(reason)),
        };
        // A block must not depend on a node that is away.
        let Some(bytes) = bytes else {
            plan.add_incomplete(reason);
            return Ok(());
        };
        if blocking_http(move || Ok::<_, HttpError>(Manifest::read(&bytes).is_recognized)).await? {
            return Ok(());
        }
        Err(refused(reason))
    }

    /// Adds why the block may not stop the image. `is_known`: the name has led to a digest.
    async fn explain(&self, plan: &mut BlockPlan, is_known: bool, failure: Option<String>) -> Result<(), HttpError> {
        if let BlockTarget::Digest(digest) | BlockTarget::Image(ImageReference { digest: Some(digest), .. }) =
            &self.asked.target
            && plan.places.is_empty()
        {
            self.check_not_a_blob(plan, *digest).await?;
        }
        match (&self.asked.target, &self.repository, failure) {
            (BlockTarget::Digest(_), ..) if plan.places.is_empty() => {
                plan.gaps.push("its platforms, if it is an index: it is not stored here, so block NAME@DIGEST as well".to_owned());
            }
            (BlockTarget::Image(image), _, Some(reason)) => plan.add_incomplete(format!(
                "cannot look up the current digest at {}: {reason}. Run this again later",
                image.registry
            )),
            (BlockTarget::Image(image), None, _) if image.digest.is_none() => plan.add_incomplete(format!(
                "{} is neither an upstream nor in registry_names, so no pull is stopped, and only pods with exactly this name \
                 or a listed digest are denied. Check the name, or block the image by its digest",
                image.registry
            )),
            (_, Some(repository), _) if !is_known && plan.digests.is_empty() && self.is_own && !self.is_cached => {
                let message = format!("{repository} has no such tag, now or in its history");
                return Err(HttpError::not_found(Code::ManifestUnknown, message));
            }
            (_, Some(repository), _) if !is_known && plan.digests.is_empty() => plan.add_incomplete(format!(
                "no image has this tag, in {repository} or elsewhere, so only its name is blocked. Check the name"
            )),
            _ => {}
        }
        let is_unnamed =
            |place: &&BlockedPlace| !place.tags.is_empty() && self.rules.names_of(&place.repository).next().is_none();
        if self.node.config.admission.listen.is_some()
            && !has_registry(&plan.image)
            && let Some(place) = plan.places.iter().find(is_unnamed)
        {
            plan.pods_not_stopped = Some(format!(
                "the webhooks cannot recognize the tags of {}: add the host of this registry to registry_names",
                place.repository
            ));
        }
        if !self.asked.platforms.is_empty() {
            plan.gaps.push(
                "`docker run` and other pulls by tag on worker nodes that have the image, unless its index is blocked too"
                    .to_owned(),
            );
        }
        Ok(())
    }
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
    Ok((registry.repository_exists(&repository)? || registry.deletion(&repository)?.is_some()).then_some(repository))
}
