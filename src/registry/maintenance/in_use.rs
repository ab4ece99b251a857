//! Images that run in Kubernetes, or that its pod templates name. Neither retention rules nor eviction delete them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_raft::second_site::FollowScope;
use flotilla_raft::{Command, ProposeError, Registry, RepositoryName, Tag, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use super::{CollectError, Maintenance};
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;
use crate::kubernetes::{Age, ForbiddenLists, MentionedImages, Workloads};
use crate::process::blocking::blocking;
use crate::process::problems::{Problem, ProblemKind};
use crate::registry::image::ImageGraph;
use crate::registry::other_clusters::Reporter;
use crate::registry::other_clusters::replicas::UsedAtReplica;

/// How often to check whether any rule deletes images. Only then do the permissions in Kubernetes matter.
pub(super) const LOOK_EVERY: Duration = Duration::from_secs(2);

/// How often to ask Kubernetes what this node may list.
const ASK_EVERY: Duration = Duration::from_secs(60);

/// How long a command waits for the reports of other clusters.
pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the leader's own retention runs wait for the reports of other clusters.
pub(super) const LEADER_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// How long to wait for the reports of replicas. A late replica does not pause retention.
const REPLICAS_TIMEOUT: Duration = Duration::from_secs(25);

/// What to do if a node may not list all pods and workloads.
const WITHOUT_LISTS: &str = "Grant `list` on them in all namespaces (docs/running-images.md), or name a reporter of this \
                             cluster in the setting kubernetes.reporter (in the Helm chart, retention.reporter)";

/// What this node may not list in Kubernetes, and when it last asked.
#[derive(Default)]
pub(super) struct ListPermissions {
    forbidden: ForbiddenLists,
    asked: Option<Instant>,
}

/// The images of this registry that are in use.
#[derive(Debug, Default)]
pub(crate) struct InUse {
    tags: HashSet<(RepositoryName, Tag)>,
    digests: HashSet<(RepositoryName, Digest)>,
    /// The indexes whose signatures cover some of the images in use.
    signing: HashSet<(RepositoryName, Digest)>,
    /// The repositories of signers. The images that their signatures belong to are elsewhere.
    signatures: HashSet<RepositoryName>,
    /// When Kubernetes was asked, by the cluster's clock. Pods that were created later may be missing.
    listed_ms: Option<u64>,
    /// Empty, except for the rules.
    any_name: UnderAnyName,
}

/// The stored images in use, without the names of their repositories. Neither a backup nor another site knows which
/// repository is a copy of which, and a copy can have several originals.
#[derive(Debug, Default)]
struct UnderAnyName {
    tags: HashSet<(Tag, Digest)>,
    digests: HashSet<Digest>,
    signing: HashSet<Digest>,
}

impl InUse {
    /// Finds the images that `references` name. This registry may have names that it does not know, so an image counts
    /// under the name of its repository, whatever its registry is.
    fn of(references: &HashSet<String>, rules: &ImageRules) -> Self {
        let mut used = Self::default();
        for text in references {
            // The status of a container may contain other ids.
            let Ok(image) = ImageReference::parse(text.trim_start_matches("docker-pullable://")) else { continue };
            let aliased = rules.repository_of(&image.registry, &image.repository);
            for repository in aliased.into_iter().chain([image.repository.clone()]) {
                used.tags.extend(image.tag.iter().map(|tag| (repository.clone(), tag.clone())));
                used.digests.extend(image.digest.iter().map(|digest| (repository.clone(), *digest)));
            }
        }
        used
    }

    /// Adds the last report of another cluster, as far as its images are here. Does blocking I/O.
    fn add_report(&mut self, registry: &Registry, cluster: &Reporter, rules: &ImageRules) -> Result<(), StorageError> {
        let mut mentioned = MentionedImages::default();
        for entry in registry.reported_images(&cluster.name)? {
            mentioned.add_container(&entry.image, entry.digest);
        }
        let reported = Self::of(&mentioned.references, rules);
        for (repository, tag) in reported.tags {
            if registry.repository_exists(&repository)? {
                self.tags.insert((repository, tag));
            }
        }
        for (repository, digest) in reported.digests {
            if registry.repository_exists(&repository)? {
                self.digests.insert((repository, digest));
            }
        }
        // A silent cluster does not count, or a cache could evict nothing that was pulled since that cluster's last
        // report.
        if !cluster.is_silent
            && let Some(reported_ms) = cluster.reported_ms()
        {
            self.listed_ms = Some(self.listed_ms.map_or(reported_ms, |listed_ms| listed_ms.min(reported_ms)));
        }
        Ok(())
    }

    /// Adds the stored images in use under any name, because their workloads may be about to switch to a copy. That ends
    /// when the original is deleted. Does blocking I/O.
    fn under_any_name(mut self, registry: &Registry) -> Result<Self, StorageError> {
        for (repository, tag) in &self.tags {
            if let Some(record) = registry.tag(repository, tag)? {
                self.any_name.tags.insert((tag.clone(), record.digest));
            }
        }
        for (repository, digest) in &self.digests {
            if registry.manifest(repository, digest)?.is_some() {
                self.any_name.digests.insert(*digest);
            }
        }
        self.any_name.signing.extend(self.signing.iter().map(|(_, index)| *index));
        Ok(self)
    }

    fn add_replicas(&mut self, images: Vec<UsedAtReplica>) {
        for image in images {
            match image {
                UsedAtReplica::Tag(repository, tag) => self.tags.insert((repository, tag)),
                UsedAtReplica::Digest(repository, digest) => self.digests.insert((repository, digest)),
            };
        }
    }

    /// The images in use whose repositories exist here and are in `scope`, as `REPOSITORY:TAG` and `REPOSITORY@DIGEST`.
    /// Does blocking I/O.
    pub(crate) fn names(&self, registry: &Registry, scope: &FollowScope) -> Result<Vec<String>, StorageError> {
        let mut names = Vec::new();
        for (repository, digest) in &self.digests {
            if scope.covers(repository.as_str()) && registry.repository_exists(repository)? {
                names.push(format!("{repository}@{digest}"));
            }
        }
        for (repository, tag) in &self.tags {
            if scope.covers(repository.as_str()) && registry.repository_exists(repository)? {
                names.push(format!("{repository}:{tag}"));
            }
        }
        Ok(names)
    }

    /// The manifests of the images in some repositories, and of the indexes whose signatures cover them. They include
    /// all platforms, but no attachments. Does blocking I/O.
    pub(crate) fn images_in(
        &self,
        registry: &Registry,
        repositories: &HashSet<&RepositoryName>,
    ) -> Result<HashSet<(RepositoryName, Digest)>, StorageError> {
        let digests = self.digests.union(&self.signing);
        let mut images = Vec::from_iter(digests.filter(|(it, _)| repositories.contains(it)).cloned());
        for (repository, tag) in self.tags.iter().filter(|(it, _)| repositories.contains(it)) {
            images.extend(registry.tag(repository, tag)?.map(|record| (repository.clone(), record.digest)));
        }
        let mut manifests = HashSet::new();
        for (repository, image) in images {
            let parts = ImageGraph::new(registry, &repository).digests(image)?;
            manifests.extend(parts.into_iter().map(|part| (repository.clone(), part)));
        }
        Ok(manifests)
    }

    /// Whether a pull at this time may have been for a pod that was created after the pods were listed.
    pub(crate) fn may_miss(&self, pulled_ms: u64) -> bool {
        self.listed_ms.is_some_and(|listed_ms| pulled_ms >= listed_ms)
    }

    pub(super) fn holds_signatures(&self, repository: &RepositoryName) -> bool {
        self.signatures.contains(repository) || repository.holds_scans()
    }

    pub(super) fn has_tag(&self, repository: &RepositoryName, tag: &Tag) -> bool {
        !self.tags.is_empty() && self.tags.contains(&(repository.clone(), tag.clone()))
    }

    /// Whether a tag of this name, which points at this digest, is in use in any repository.
    pub(super) fn has_tag_anywhere(&self, tag: &Tag, digest: &Digest) -> bool {
        !self.any_name.tags.is_empty() && self.any_name.tags.contains(&(tag.clone(), *digest))
    }

    /// The digests in use, and the digests at which the tags in use point. Does blocking I/O.
    pub(crate) fn resolved(&self, registry: &Registry) -> Result<HashSet<(RepositoryName, Digest)>, StorageError> {
        let mut images = self.digests.clone();
        for (repository, tag) in &self.tags {
            images.extend(registry.tag(repository, tag)?.map(|record| (repository.clone(), record.digest)));
        }
        Ok(images)
    }

    /// The manifests that belong to the images in use, the indexes whose signatures cover those images, and what
    /// signers have attached to any of these manifests in their own repositories. Does blocking I/O.
    pub(crate) fn manifests(&self, registry: &Registry) -> Result<HashSet<(RepositoryName, Digest)>, StorageError> {
        let mut manifests = HashSet::new();
        for (repository, digest) in self.resolved(registry)? {
            let needed = self.needed_by(ImageGraph::new(registry, &repository), digest)?;
            for of_signer in &self.signatures {
                let signatures = ImageGraph::new(registry, of_signer);
                for subject in &needed {
                    let attached = signatures.whole(signatures.attachments(subject)?)?;
                    manifests.extend(attached.into_iter().map(|part| (of_signer.clone(), part)));
                }
            }
            manifests.extend(needed.into_iter().map(|part| (repository.clone(), part)));
        }
        Ok(manifests)
    }

    /// The manifests in an image's own repository that the image needs in order to be admitted and pulled. Does
    /// blocking I/O.
    fn needed_by(&self, images: ImageGraph<'_>, image: Digest) -> Result<Vec<Digest>, StorageError> {
        let mut needed = images.whole([image])?;
        for index in images.signed_containers(image, &self.signatures)? {
            needed.push(index);
            needed.extend(images.whole(images.attachments(&index)?)?);
            // Admission only gets from the image to a signed index through the indexes between them.
            let containers = images.containers(image, ImageGraph::SIGNING_MAX)?;
            needed.extend(images.digests(index)?.into_iter().filter(|part| containers.contains(part)));
        }
        Ok(needed)
    }

    /// Finds the indexes for [`InUse::needs_signatures_of`]. Does blocking I/O.
    fn with_signing(mut self, registry: &Registry) -> Result<Self, StorageError> {
        for (repository, digest) in self.resolved(registry)? {
            let indexes = ImageGraph::new(registry, &repository).signed_containers(digest, &self.signatures)?;
            self.signing.extend(indexes.into_iter().map(|index| (repository.clone(), index)));
        }
        Ok(self)
    }

    /// Whether an image in use is one platform of this index, and depends on its signatures.
    pub(super) fn needs_signatures_of(&self, repository: &RepositoryName, index: &Digest) -> bool {
        self.any_name.signing.contains(index)
            || (!self.signing.is_empty() && self.signing.contains(&(repository.clone(), *index)))
    }

    pub(super) fn has_digest(&self, repository: &RepositoryName, digest: &Digest) -> bool {
        self.any_name.digests.contains(digest)
            || (!self.digests.is_empty() && self.digests.contains(&(repository.clone(), *digest)))
    }
}

impl Maintenance {
    /// Whether finding the images in use needs the API server.
    pub(crate) fn asks_kubernetes(&self) -> bool {
        self.own.kubernetes.is_some()
    }

    /// Asks all other clusters and all replicas for a report, and waits until [`Maintenance::in_use`] has them.
    /// Returns `false` if there are none.
    ///
    /// # Errors
    /// Fails if a cluster is silent or has not reported in time. Nothing may be deleted then.
    pub(super) async fn renew_reports(&self, max_wait: Duration) -> Result<bool, CollectError> {
        let has_clusters = self.renew_cluster_reports(max_wait).await?;
        let has_replicas = self.replicas().renew_reports(max_wait.min(REPLICAS_TIMEOUT)).await;
        if !has_replicas.map_err(CollectError::Pulls)? {
            return Ok(has_clusters);
        }
        self.consensus.read_barrier().await.map_err(|_| ProposeError::NoQuorum)?;
        Ok(true)
    }

    /// Asks all other clusters for a report, and waits for the reports. Returns `false` if there are no other clusters.
    /// Unlike [`Maintenance::renew_reports`], this does not ask the replicas, because two sites that follow each other
    /// would keep asking each other.
    pub(crate) async fn renew_cluster_reports(&self, max_wait: Duration) -> Result<bool, CollectError> {
        if self.reporters().all().await?.is_empty() {
            return Ok(false);
        }
        let mut missing = self.reporters().silent().await?;
        if missing.is_empty() {
            let asked = self.consensus.propose(Uuid::new_v4(), Command::RequestReports).await?;
            missing = self.reporters().missing_since(asked.revision, max_wait).await?;
        }
        if !missing.is_empty() {
            return Err(CollectError::Unreported(missing));
        }
        self.consensus.read_barrier().await.map_err(|_| ProposeError::NoQuorum)?;
        Ok(true)
    }

    /// The images that are in use now. This cluster is listed anew, because a deleted image may be lost for good. For
    /// other clusters, their last reports count.
    ///
    /// # Errors
    /// Fails if the API server does not say what runs. Nothing may be deleted then.
    pub(crate) async fn in_use(&self) -> Result<InUse, CollectError> {
        self.in_use_by(Age::New, None).await
    }

    /// What the rules must keep: the images [in use](Self::in_use), and their copies.
    pub(super) async fn kept_from_rules(&self) -> Result<InUse, CollectError> {
        let in_use = self.in_use().await?;
        let registry = self.consensus.registry().clone();
        Ok(blocking(move || in_use.under_any_name(&registry)).await??)
    }

    /// The images that are in use now, without the images that `site` has reported as a replica of this site.
    pub(crate) async fn in_use_except(&self, site: Uuid) -> Result<InUse, CollectError> {
        self.in_use_by(Age::New, Some(site)).await
    }

    /// The images that were in use a few seconds ago. See [`InUse::may_miss`].
    pub(crate) async fn recently_in_use(&self) -> Result<InUse, CollectError> {
        self.in_use_by(Age::Recent, None).await
    }

    /// The images that were in use a few seconds ago, without the images that `site` has reported as a replica of this
    /// site.
    pub(crate) async fn recently_in_use_besides(&self, site: Option<Uuid>) -> Result<InUse, CollectError> {
        self.in_use_by(Age::Recent, site).await
    }

    async fn in_use_by(&self, age: Age, besides: Option<Uuid>) -> Result<InUse, CollectError> {
        let documents = self.documents().clone();
        let registry = self.consensus.registry().clone();
        let signatures = blocking(move || documents.signature_repositories(&registry)).await??;
        let own = self.own_workloads(age).await?;
        let others = self.reporters().all().await?;
        let replicas = self.replicas().clone();
        let at_replicas = blocking(move || replicas.images(besides)).await??;
        if own.is_none() && others.is_empty() && at_replicas.is_empty() {
            return Ok(InUse { signatures, ..InUse::default() });
        }
        let documents = self.documents().clone();
        let registry = self.consensus.registry().clone();
        let listed_ms =
            own.as_ref().map(|own| self.consensus.now_ms().saturating_sub(own.began.elapsed().as_millis() as u64));
        let in_use = blocking(move || {
            let rules = documents.image_rules(&*documents.settings(&registry)?);
            let own = own.map(|own| InUse::of(&own.images.references, &rules));
            let mut in_use = InUse { signatures, listed_ms, ..own.unwrap_or_default() };
            others.iter().try_for_each(|cluster| in_use.add_report(&registry, cluster, &rules))?;
            in_use.add_replicas(at_replicas);
            Ok::<_, CollectError>(in_use.with_signing(&registry)?)
        });
        in_use.await?
    }

    async fn own_workloads(&self, age: Age) -> Result<Option<Arc<Workloads>>, CollectError> {
        let mut found = None;
        let mut forbidden = ForbiddenLists::default();
        if let Some(kubernetes) = &self.own.kubernetes {
            let workloads = kubernetes.workloads(age).await.map_err(CollectError::Kubernetes)?;
            forbidden = workloads.forbidden.clone();
            self.own.permissions.lock().forbidden = forbidden.clone();
            found = Some(workloads);
        }
        let this = self.clone();
        match blocking(move || this.why_deleting_is_paused(&forbidden)).await?? {
            Some(reason) => Err(CollectError::Kubernetes(anyhow::anyhow!("{reason}. {}", self.pause_remedy()))),
            None => Ok(found),
        }
    }

    /// Why this node cannot tell what runs in its own Kubernetes cluster; `None` if it can, or has no such cluster.
    fn why_unlisted(&self, forbidden: &ForbiddenLists) -> Option<String> {
        if self.own.kubernetes.is_none() {
            return self.config.kubeconfig.as_ref().map(|_| "this node could not use its `kubeconfig`".to_owned());
        }
        (!forbidden.is_empty()).then(|| format!("this node may not list {forbidden}"))
    }

    fn pause_remedy(&self) -> &'static str {
        if self.own.kubernetes.is_some() {
            WITHOUT_LISTS
        } else {
            "Correct that file, and restart the node. Its log has the reason"
        }
    }

    /// Why this node deletes no images until an operator acts; `None` if deleting is not paused. Does blocking I/O.
    fn why_deleting_is_paused(&self, forbidden: &ForbiddenLists) -> Result<Option<String>, StorageError> {
        let settings = &self.config.kubernetes;
        if settings.delete_unlisted {
            return Ok(None);
        }
        let Some(reason) = self.why_unlisted(forbidden) else { return Ok(None) };
        let Some(name) = &settings.reporter else { return Ok(Some(reason)) };
        let reporters = self.reporters().known()?;
        Ok(match reporters.iter().find(|reporter| reporter.name.name() == name) {
            Some(reporter) if reporter.head.facts.is_some() => None,
            Some(_) => Some(format!("{reason}, and cluster/{name} has not reported yet")),
            None => Some(format!("{reason}, and there is no document cluster/{name}")),
        })
    }

    /// Why the last search may have missed images in this node's own Kubernetes cluster, whether or not an operator has
    /// accepted that; `None` if it has seen all. `clusters` are those that are expected to report.
    pub(super) fn why_own_workloads_are_unknown(&self, clusters: &[Reporter]) -> Option<String> {
        let own_reporter = self.config.kubernetes.reporter.as_deref();
        if clusters.iter().any(|cluster| Some(cluster.name.name()) == own_reporter) {
            return None;
        }
        self.why_unlisted(&self.own.permissions.lock().forbidden)
    }

    /// Returns a problem if this node has rules that delete images, but does not know which images run. Does blocking
    /// I/O.
    pub(crate) fn running_images_unknown(&self) -> Result<Option<Problem>, StorageError> {
        if !self.deletes_images() {
            return Ok(None);
        }
        let forbidden = self.own.permissions.lock().forbidden.clone();
        Ok(self.why_deleting_is_paused(&forbidden)?.map(|reason| {
            let message = format!("retention and eviction delete nothing, because {reason}");
            Problem::new(ProblemKind::RunningImagesUnknown, "", message, self.pause_remedy())
        }))
    }

    /// Finds missing permissions before the first image is deleted. Every node checks, because any node may become the
    /// leader.
    pub(super) async fn check_permissions(self) -> anyhow::Result<()> {
        let is_due = self.own.permissions.lock().asked.is_none_or(|at| at.elapsed() > ASK_EVERY);
        if let Some(kubernetes) = &self.own.kubernetes
            && is_due
            && self.deletes_images()
        {
            let forbidden = kubernetes.forbidden_lists().await?;
            *self.own.permissions.lock() = ListPermissions { forbidden, asked: Some(Instant::now()) };
        }
        Ok(())
    }

    /// Whether there are retention rules, quotas or caches.
    fn deletes_images(&self) -> bool {
        let rules = self.consensus.rules();
        let settings = self.documents().settings(self.consensus.registry());
        let has_caches = settings.is_ok_and(|settings| !settings.upstreams.is_empty());
        rules.collects_untagged() || !rules.all_quotas().is_empty() || has_caches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_in_use_under_any_name_of_the_registry() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let settings = r#"{"kind":"settings","aliases":[{"images":"docker.io/**","repositories":"mirror/**"}]}"#;
        let references = ["reg:5000/team/app:v1".to_owned(), format!("other/team/app@{digest}"), "nginx".to_owned()];
        let rules = ImageRules::parse(settings).expect("settings");
        let used = InUse::of(&references.into_iter().collect(), &rules);
        let name = |name: &str| name.parse::<RepositoryName>().expect("a name");
        let tag = |tag: &str| tag.parse::<Tag>().expect("a tag");
        assert!(used.has_tag(&name("team/app"), &tag("v1")) && !used.has_tag(&name("team/app"), &tag("v2")));
        assert!(used.has_tag(&name("mirror/library/nginx"), &tag("latest")));
        let digest = digest.parse().expect("a digest");
        assert!(used.has_digest(&name("other/team/app"), &digest));
    }
}
