//! Which manifests are in use, and by what.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use actix_web::ResponseError as _;
use actix_web::http::StatusCode;
use flotilla_raft::{Registry, ReportedImage, RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};

use super::clusters::Surveyed;
use super::summary::used_by;
use super::{LISTED_MAX, REPORT_WITHIN, RunningWorkloads, unknown, within};
use crate::documents::access::Permission;
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;
use crate::documents::teams::{Paths, Teams};
use crate::http::error::{HttpError, blocking_http};
use crate::kubernetes::Age;
use crate::kubernetes::survey::{Survey, Usage};
use crate::registry::image::Platform;
use crate::registry::view::View;
use crate::trust::inspection::Inspection;
use crate::trust::inspection::index::{ImagesInUse, UsedImage};

/// The most users of one image that are named.
const USERS_MAX: usize = 20;

/// How long a client waits for what is not known yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    Page,
    Command,
}

impl Patience {
    /// How long to wait for the lists of Kubernetes, and how old they may be.
    fn for_lists(self) -> (Duration, Age) {
        match self {
            Self::Page => (Duration::from_secs(2), Age::Recent),
            Self::Command => (Duration::from_secs(10), Age::NewIfCheap),
        }
    }

    /// How long to wait for images that are not indexed yet. Commands give up after a minute.
    pub(crate) fn for_index(self) -> Duration {
        match self {
            Self::Page => Duration::from_secs(2),
            Self::Command => Duration::from_secs(40),
        }
    }
}

/// What uses each manifest. Empty for clients that may not know.
#[derive(Debug, Default)]
pub(crate) struct ImageUsers {
    /// `None` if no cluster could be asked.
    users: Option<HashMap<Digest, Vec<String>>>,
    /// The namespaces that use each manifest in the cluster that this registry is connected to.
    namespaces: HashMap<Digest, Vec<String>>,
    /// Why there may be more.
    pub(crate) failure: Option<String>,
}

impl ImageUsers {
    /// What uses any of the manifests of an image.
    pub(crate) fn of(&self, manifests: &[Digest]) -> Vec<String> {
        let mut all = Vec::new();
        for user in manifests.iter().filter_map(|digest| self.users.as_ref()?.get(digest)).flatten() {
            if all.len() < USERS_MAX && !all.contains(user) {
                all.push(user.clone());
            }
        }
        all
    }

    /// The namespaces that use any of the manifests of an image, in the cluster that this registry is connected to.
    pub(crate) fn namespaces(&self, manifests: &[Digest]) -> Vec<String> {
        let all = manifests.iter().filter_map(|digest| self.namespaces.get(digest)).flatten();
        BTreeSet::from_iter(all).into_iter().cloned().collect()
    }

    /// Adds the users of an image to its inspection.
    pub(crate) fn add_to(&self, inspection: &mut Inspection, manifests: &[Digest]) {
        let users = self.of(manifests);
        if users.is_empty() && self.failure.is_some() {
            inspection.use_unknown.clone_from(&self.failure);
        } else {
            inspection.used_by = self.users.as_ref().map(|_| users);
        }
    }
}

impl RunningWorkloads {
    /// What uses the manifests of a repository, if the client may audit or owns it. In other clusters, only names that end like its own count,
    /// because all reports together are too large to look up for each page.
    pub(crate) async fn users(&self, view: &View, repository: &RepositoryName, patience: Patience) -> ImageUsers {
        if view.client().confined_to(Permission::Audit).is_some_and(|teams| !teams.paths().contains(repository)) {
            return ImageUsers::default();
        }
        let end = repository.as_str().rsplit('/').next().unwrap_or_default().to_owned();
        self.users_among(view, patience, move |entry| entry.image.contains(&end)).await
    }

    /// What uses these manifests, under any name if the client may audit, and otherwise under the names of its teams.
    pub(crate) async fn users_of(&self, view: &View, digests: BTreeSet<Digest>) -> ImageUsers {
        let digests = Arc::new(digests);
        self.users_among(view, Patience::Command, move |entry| {
            entry.digest.is_none_or(|digest| digests.contains(&digest))
        })
        .await
    }

    async fn users_among(
        &self,
        view: &View,
        patience: Patience,
        is_wanted: impl Fn(&ReportedImage) -> bool + Clone + Send + 'static,
    ) -> ImageUsers {
        let mut found = ImageUsers::default();
        let teams = view.client().confined_to(Permission::Audit);
        let paths = teams.as_ref().map(Teams::paths);
        if teams.is_some_and(|teams| teams.is_empty()) {
            return found;
        }
        for cluster in self.clusters(None).await.unwrap_or_default() {
            match self.images_of(&cluster, patience.for_lists(), Arc::default(), is_wanted.clone()).await {
                Ok(images) => {
                    let users = found.users.get_or_insert_default();
                    for image in images.into_iter().filter(|image| is_within(image, paths.as_ref())) {
                        let Some(digest) = image.digest else { continue };
                        users.entry(digest).or_default().extend(image.used_by);
                        found.namespaces.entry(digest).or_default().extend(image.namespaces);
                    }
                    found.failure = found.failure.or(cluster.doubt_within(paths.as_ref()));
                }
                Err(error) => found.failure = Some(error.message()),
            }
        }
        found
    }

    /// The images in use in a cluster. `limit` and `age` are for the API server, and `is_wanted` is for a report.
    async fn images_of(
        &self,
        cluster: &Surveyed,
        (limit, age): (Duration, Age),
        machines: Arc<[Platform]>,
        is_wanted: impl Fn(&ReportedImage) -> bool + Send + 'static,
    ) -> Result<Vec<UsedImage>, HttpError> {
        let registry = self.consensus.registry().clone();
        let rules = self.admission.image_rules().await?;
        let images = move |survey: &Survey| Ok::<_, HttpError>(in_use(survey, &machines, &registry, &rules)?);
        if let Surveyed::Reporting(reporter) = cluster {
            let survey = self.report_of(reporter, is_wanted).await?;
            return blocking_http(move || images(&survey)).await;
        }
        let workloads = within(limit, self.kubernetes()?.workloads(age)).await?;
        blocking_http(move || images(workloads.survey().map_err(unknown)?)).await
    }

    /// The images in use, as far as the client may know them: all with the permission `audit`, and otherwise those of its teams.
    /// `None` if no cluster is set up. A cluster that cannot be asked becomes a warning.
    pub(crate) async fn images_in_use(&self, view: &View, patience: Patience) -> Option<ImagesInUse> {
        let teams = view.client().confined_to(Permission::Audit);
        let paths = teams.as_ref().map(Teams::paths);
        if teams.is_some_and(|teams| teams.is_empty()) {
            return None;
        }
        let mut found = ImagesInUse::default();
        let clusters = match self.clusters(None).await {
            Ok(clusters) => clusters,
            Err(error) if error.status_code() == StatusCode::NOT_FOUND => return None,
            Err(error) => return Some(ImagesInUse { warnings: vec![error.message()], ..found }),
        };
        for cluster in clusters {
            if let Err(error) = self.add_in_use(&mut found, &cluster, patience.for_lists(), paths.as_ref()).await {
                found.warnings.push(error.message());
            }
        }
        Some(found)
    }

    /// The images in use in all clusters, or `only` in one that reports.
    ///
    /// # Errors
    /// 404 if there is no such cluster, 503 if one cannot be asked.
    pub(crate) async fn all_images_in_use(&self, only: Option<&str>) -> Result<ImagesInUse, HttpError> {
        let mut found = ImagesInUse::default();
        for cluster in self.clusters(only).await? {
            self.add_in_use(&mut found, &cluster, (REPORT_WITHIN, Age::NewIfCheap), None).await?;
        }
        Ok(found)
    }

    async fn add_in_use(
        &self,
        found: &mut ImagesInUse,
        cluster: &Surveyed,
        (limit, age): (Duration, Age),
        paths: Option<&Paths>,
    ) -> Result<(), HttpError> {
        if let Surveyed::Reporting(reporter) = cluster
            && found.images.len() >= LISTED_MAX
        {
            found.warnings.push(match paths {
                Some(_) => "too many images run to include all clusters".to_owned(),
                None => format!(
                    "the cluster {0} was not searched: use `flotilla running --cluster {0}`",
                    reporter.name.name()
                ),
            });
            return Ok(());
        }
        found.warnings.extend(cluster.doubt_within(paths));
        // Without the machines, all platforms of an image matter.
        let machines = tokio::time::timeout(limit, self.platforms_of(cluster)).await.ok().and_then(Result::ok);
        let images = self.images_of(cluster, (limit, age), machines.unwrap_or_default().into(), |_| true).await?;
        found.images.extend(images.into_iter().filter(|image| is_within(image, paths)));
        Ok(())
    }
}

/// Whether an image is in one of the `paths`, if there are any.
fn is_within(image: &UsedImage, paths: Option<&Paths>) -> bool {
    paths.is_none_or(|paths| image.repository.as_ref().is_some_and(|name| paths.contains(name)))
}

/// Each manifest that pods run, and the one that a new pod would get, for each name. Does blocking I/O.
fn in_use(
    survey: &Survey,
    machines: &Arc<[Platform]>,
    registry: &Registry,
    rules: &ImageRules,
) -> Result<Vec<UsedImage>, StorageError> {
    let mut all = Vec::new();
    for (text, usage) in survey.images.iter().chain(&survey.debuggers) {
        let image = ImageReference::parse(text).ok();
        let repository = image.as_ref().and_then(|image| rules.repository_of(&image.registry, &image.repository));
        let mut named = image.as_ref().and_then(|image| image.digest);
        // While this registry has no name, any host may be this registry.
        let likely = match (&repository, &image) {
            (None, Some(image)) if usage.digests.is_empty() && rules.names.is_empty() => Some(image.repository.clone()),
            _ => repository.clone(),
        };
        if let (None, Some(repository), Some(tag)) = (named, &likely, image.and_then(|image| image.tag)) {
            named = registry.tag(repository, &tag)?.map(|record| record.digest);
        }

        let all_pods: u64 = usage.pods.values().sum();
        let running: u64 = usage.digests.iter().map(|digest| usage.pods_with(*digest)).sum();
        let waiting = all_pods.saturating_sub(running);
        let may_start_pods = waiting > 0 || !usage.workloads.is_empty() || usage.cluster.is_some();
        let mut digests = BTreeSet::from_iter(usage.digests.iter().copied().map(Some));
        if digests.is_empty() || (named.is_some() && may_start_pods) {
            digests.insert(named);
        }
        for digest in &digests {
            let pods = digest.map_or(0, |it| usage.pods_with(it)) + if *digest == named { waiting } else { 0 };
            let used_by = if digests.len() == 1 { used_by(usage, None) } else { some_users(usage, *digest, pods) };
            let namespaces = match digest {
                _ if usage.cluster.is_some() => Vec::new(),
                Some(running) if *digest != named => usage.namespaces_with(*running),
                _ => usage.pods.keys().cloned().collect(),
            };
            all.push(UsedImage {
                name: text.clone(),
                repository: repository.clone(),
                digest: *digest,
                pods,
                used_by,
                namespaces,
                machines: machines.clone(),
            });
        }
    }
    Ok(all)
}

/// The users of one of several manifests that go by the same name.
fn some_users(usage: &Usage, digest: Option<Digest>, pods: u64) -> Vec<String> {
    if usage.cluster.is_some() {
        let places = usage.reported_places(|_, runs| runs == digest);
        let later = || used_by(usage, None).iter().map(|place| format!("new pods of {place}")).collect();
        return if places.is_empty() { later() } else { places.into_iter().take(USERS_MAX).collect() };
    }
    let names = usage.pod_names(|runs| runs == digest);
    if names.is_empty() {
        let workloads = usage.workloads.iter().take(USERS_MAX).map(|name| format!("new pods of {name}"));
        return workloads.chain((pods > 0).then(|| format!("{pods} starting pods"))).collect();
    }
    let more = pods.saturating_sub(names.len() as u64);
    names.into_iter().map(|name| format!("Pod {name}")).chain((more > 0).then(|| format!("{more} more pods"))).collect()
}
