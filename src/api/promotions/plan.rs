//! What a promotion has to copy, and whether it may.

use std::collections::HashSet;
use std::fmt;

use actix_web::HttpRequest;
use flotilla_raft::{ManifestRecord, Refusal, Tag};
use flotilla_storage::Digest;

use crate::admission::explain::{AskedPod, PlannedImage};
use crate::api::documents::refused;
use crate::api::image_names::NamedImage;
use crate::documents::access::Permission;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::header;
use crate::node::Node;
use crate::registry::image::{ImageGraph, Manifest, OmittedPart, Pointer, may_configure_container};
use crate::registry::oci::content;
use crate::registry::oci::extract::Reference;
use crate::registry::view::{Grant, Handout, Item, Purpose, Repository, View};
use crate::values::name;

/// The most manifests of an image with its attachments.
const MANIFESTS_MAX: usize = ImageGraph::REFERRERS_MAX;

/// The largest configuration of an attachment that is read, in bytes.
const CONFIG_MAX: u64 = 1 << 20;

/// Where an image comes from, and where it goes. The client may do that.
pub(super) struct PromotionRoute {
    pub(super) source: NamedImage,
    pub(super) target: Repository,
    pub(super) tag: Tag,
    view: View,
}

impl PromotionRoute {
    pub(super) async fn of(node: &Node, request: &HttpRequest, source: &str, target: &str) -> Result<Self, HttpError> {
        let source = NamedImage::of(node, request, source).await?;
        let target = NamedImage::needing(Permission::Push, node, request, target).await?;
        let view = View::of(request)?;
        let path = &target.name.path;
        if target.has_unknown_host
            && let Some(advice) = name::without_registry(path)
        {
            return Err(refused(format_args!("{path}: an image can only be promoted within this registry; {advice}")));
        }
        node.fetcher.check_push(target.repository.name())?;
        node.second_sites.check_change(target.repository.name())?;
        let tag = target.name.tag.clone().or(source.name.tag.clone()).or(source.tag());
        match tag.filter(|tag| target.name.digest.is_none() && tag.companion_of().is_none()) {
            Some(tag) => Ok(Self { source, target: target.repository, tag, view }),
            None => Err(refused(format_args!("{}: the target needs an ordinary tag, as in {path}:v1", target.name))),
        }
    }
}

/// The target, as `REPOSITORY:TAG`.
impl fmt::Display for PromotionRoute {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.target, self.tag)
    }
}

/// An image whose parts are all here. Only in a dry run may a cached image lack some.
pub(super) struct PromotionPlan {
    pub(super) route: PromotionRoute,
    pub(super) digest: Digest,
    /// The manifests of the image itself.
    pub(super) parts: HashSet<Digest>,
    /// The manifests of the image and of its attachments. Each comes before the indexes that list it, and otherwise
    /// they are in the order of their pushes.
    pub(super) manifests: Vec<(Digest, ManifestRecord)>,
    /// Which attachments are left out, and why.
    omissions: Vec<String>,
}

impl PromotionPlan {
    pub(super) async fn of(
        node: &Node,
        route: PromotionRoute,
        is_dry_run: bool,
        warnings: &mut Vec<String>,
    ) -> Result<Self, HttpError> {
        let source = route.source.repository.clone();
        let name = route.source.name.clone();
        let reference = match route.source.pointer() {
            Pointer::Tag(tag) => Reference::Tag(tag),
            Pointer::Digest(digest) => Reference::Digest(digest),
            Pointer::Short(_) => Reference::Digest(route.source.digest().await?),
        };
        let skips_fetch = is_dry_run && node.fetcher.is_cached(source.name())?;
        if skips_fetch {
            warnings.push(format!("a dry run only checks what the cache has of {name}, and asks no upstream"));
        }
        let fetched = if is_dry_run { None } else { node.fetcher.store_whole(source.name(), &reference).await? };
        let digest = match &fetched {
            Some((digest, _)) => *digest,
            None => route.source.digest().await?,
        };
        if let Some((_, Some(error))) = fetched {
            warnings.push(format!("{name} may have further attachments at its upstream: {error}"));
        }

        let moves_tag = route.target.tag(&route.tag)?.is_some_and(|current| current.digest != digest);
        if moves_tag && let Some(rule) = node.consensus.rules().forbids_move(route.target.name(), &route.tag) {
            let repository = route.target.name().clone();
            let tag = route.tag.clone();
            let rule = rule.to_owned();
            return Err(Refusal::TagImmutable { repository, tag, rule }.into());
        }

        let view = route.view.clone();
        let found = blocking_http(move || SourceManifests::of(&source, digest, &view)).await?;
        let mut plan = Self { route, digest, parts: found.parts, manifests: Vec::new(), omissions: Vec::new() };
        plan.check_not_blocked(node)?;
        let mut usable = HashSet::new();
        let mut left_out = 0;
        let mut images = Vec::new();
        for (part, record) in found.manifests {
            let lack = match &record {
                _ if node.oci.is_blocked(&part)? => Some("it is blocked".to_owned()),
                Some(record) => plan.lack(node, part, record, &usable).await?,
                None => Some(format!("the manifest {part} is not stored here")),
            };
            match (lack, record) {
                (Some(_), _) if skips_fetch && plan.parts.contains(&part) => {}
                (Some(lack), _) if plan.parts.contains(&part) => {
                    return Err(HttpError::conflict(format!("{name} is incomplete: {lack}. Push all of it first")));
                }
                (None, Some(_)) if !plan.parts.contains(&part) && plan.is_runnable(node, part).await? => {
                    images.push(part)
                }
                (None, Some(record)) => {
                    usable.insert(part);
                    plan.manifests.push((part, record));
                }
                _ => left_out += 1,
            }
        }

        if left_out > 0 {
            plan.omissions.push(format!("{left_out} of the attachments of {name} are incomplete or blocked"));
        }
        if let Some(first) = images.first() {
            let count = images.len();
            plan.omissions
                .push(format!("{count} of the attachments of {name} are images that can be run, such as {first}"));
        }
        warnings.extend(plan.omissions.iter().map(|omission| format!("{omission}, and were left out")));
        if found.depends_on_index {
            warnings.push(format!(
                "{name} is part of an index whose signatures stay behind: promote the index to keep them"
            ));
        }
        Ok(plan)
    }

    /// What a manifest lacks. `usable` are the complete ones before it.
    async fn lack(
        &self,
        node: &Node,
        digest: Digest,
        record: &ManifestRecord,
        usable: &HashSet<Digest>,
    ) -> Result<Option<String>, HttpError> {
        let source = self.route.source.repository.clone();
        let mut entries = record.manifests.iter().chain(&record.either);
        if let Some(entry) =
            entries.find(|entry| !usable.contains(entry) && !source.link(entry).is_ok_and(|it| it.is_some()))
        {
            return Ok(Some(format!("the manifest {entry} is not stored here")));
        }
        let parts = blocking_http(move || source.images().parts([digest])).await?;
        if let Some(OmittedPart::Blob(gap) | OmittedPart::Manifest(gap)) = parts.gaps.first() {
            return Ok(Some(format!("{gap} is not stored here")));
        }
        for part in parts.held {
            if !node.blobs.is_available(&part).await? {
                return Err(HttpError::unavailable(format!("no node that holds {part} can be reached")));
            }
        }
        Ok(None)
    }

    /// Whether an attachment is an image of its own. Anybody who may push to the source can attach one, and policies that trust
    /// the target would admit it.
    async fn is_runnable(&self, node: &Node, attachment: Digest) -> Result<bool, HttpError> {
        let source = &self.route.source.repository;
        let grant = |item| {
            let handout = source.content(item, Purpose::Describe)?;
            handout
                .and_then(Handout::granted)
                .ok_or_else(|| HttpError::unavailable("an attachment has just changed; try again"))
        };
        let bytes = content::read(&node.oci, &grant(Item::Manifest(attachment))?).await?;
        let memory = node.oci.memory_to_read(bytes.len()).await?;
        let config = blocking_http(move || {
            let _memory = memory;
            let manifest = Manifest::read(&bytes);
            Ok::<_, HttpError>(if manifest.has_file_system_layer() { manifest.config } else { None })
        });
        let Some(config) = config.await? else { return Ok(false) };
        let config = grant(Item::Blob(config.digest))?;
        if config.size() > CONFIG_MAX {
            return Ok(true);
        }
        let bytes = content::read(&node.oci, &config).await?;
        blocking_http(move || Ok::<_, HttpError>(may_configure_container(&bytes))).await
    }

    /// The permission to copy one of its manifests.
    pub(super) fn grant(&self, digest: Digest) -> Result<Grant, HttpError> {
        let source = &self.route.source;
        match source.repository.content(Item::KeptManifest(digest), Purpose::Copy)? {
            Some(Handout::Granted(grant)) => Ok(grant),
            Some(Handout::Blocked) => {
                Err(HttpError::forbidden(format!("{}: {digest} has just been blocked", source.name)))
            }
            None => Err(HttpError::manifest_unknown(digest)),
        }
    }

    pub(super) fn check_not_blocked(&self, node: &Node) -> Result<(), HttpError> {
        for part in &self.parts {
            if let Some(refusal) = node.oci.block_refusal(part)? {
                return Err(HttpError::forbidden(format!("{}: {refusal}", self.route.source.name)));
            }
        }
        Ok(())
    }

    /// Asks admission about the target as it will be, so that nothing is copied for an image that is refused.
    pub(super) async fn check_admitted(
        &self,
        node: &Node,
        request: &HttpRequest,
        namespaces: &[String],
        warnings: &mut Vec<String>,
    ) -> Result<(), HttpError> {
        let PromotionRoute { source, target, tag, view } = &self.route;
        for namespace in namespaces {
            if let Some(omission) = self.omissions.first() {
                let message =
                    format!("{omission}. They would be left out, so admission cannot be checked: delete them");
                return Err(HttpError::conflict(message));
            }
            let planned = PlannedImage {
                source: source.repository.name().clone(),
                target: target.name().clone(),
                tag: tag.clone(),
                digest: self.digest,
                time_ms: node.consensus.now_ms(),
            };
            let pod = AskedPod { planned: Some(planned), ..AskedPod::in_namespace(namespace) };
            // With the digest, because a policy may only want pods to name that.
            let ending = format!(":{tag}@{}", self.digest);
            let host = header(request, "host").unwrap_or("localhost");
            let found = node.admission.explain_stored(view, (target.name(), &ending), host, pod).await?;
            let verdict = format!("{} {}", self.route, found.verdict(namespace));
            if !found.allowed {
                let reason = found.first_finding().map(|(_, finding)| format!(" In detail: {}.", finding.reason));
                return Err(HttpError::forbidden(format!(
                    "{verdict}{} {}",
                    reason.unwrap_or_default(),
                    found.coverage(namespace)
                )));
            }
            if found.policies.is_empty() {
                warnings.push(format!("no policy applies to the namespace {namespace}"));
            } else if found.first_finding().is_some() {
                warnings.push(format!("{verdict} {}", found.coverage(namespace)));
            }
        }
        Ok(())
    }
}

/// The manifests of an image in its repository.
struct SourceManifests {
    parts: HashSet<Digest>,
    /// In the order of [`PromotionPlan::manifests`].
    manifests: Vec<(Digest, Option<ManifestRecord>)>,
    /// Whether an index that contains it has attachments.
    depends_on_index: bool,
}

impl SourceManifests {
    fn of(source: &Repository, image: Digest, view: &View) -> Result<Self, HttpError> {
        let images = source.images();
        let mut all = Vec::new();
        for digest in images.whole([image])? {
            all.push((images.record(&digest)?.map(|record| record.revision), digest));
        }
        if all.len() >= MANIFESTS_MAX {
            return Err(HttpError::conflict(format!(
                "the image has more than {MANIFESTS_MAX} attachments: delete old ones"
            )));
        }
        all.sort();
        let mut open = Vec::from_iter(all.into_iter().rev().map(|(_, it)| (it, None)));
        let mut seen = HashSet::new();
        let mut manifests = Vec::new();
        while let Some((digest, finished)) = open.pop() {
            if let Some(record) = finished {
                manifests.push((digest, record));
            } else if seen.insert(digest) {
                let record = images.record(&digest)?;
                let entries = record.as_ref().map_or(Ok(Vec::new()), |record| images.entries(record))?;
                open.push((digest, Some(record)));
                open.extend(entries.into_iter().map(|entry| (entry, None)));
            }
        }
        let depends_on_index = !images.signed_containers(image, &view.signature_repositories()?)?.is_empty();
        Ok(Self { parts: images.digests(image)?.into_iter().collect(), manifests, depends_on_index })
    }
}
