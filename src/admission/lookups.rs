//! What a decision needs from outside the state of this node: images and signatures of upstreams that nobody has pulled yet,
//! and signatures that are too large for the log. All of it has a deadline, and a failure never satisfies a policy.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use actix_web::web;
use bytes::Bytes;
use flotilla_raft::{Consensus, RepositoryName, Tag, WholeState as _};
use flotilla_storage::Digest;
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};

use super::Admission;
use super::decide::Reason;
use super::documents::Documents;
use super::scan_requests::ScanRequests;
use crate::cache::client::RemoteError;
use crate::cache::{Fetcher, LocalAge, LookedUp};
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;
use crate::http::memory::Share;
use crate::registry::oci::Oci;
use crate::registry::oci::extract::Reference;
use crate::trust::scanning::protocol::ScanJob;
use crate::trust::scanning::summary::{RESCAN_AFTER_MS, ScanResult};
use crate::trust::signatures::search::Files;

/// How many images are looked up at a time.
const LOOKED_UP_AT_ONCE: usize = 64;

const LATE: &str = "the upstream or the node that stores them did not answer in time";

/// An image that is about to be promoted.
#[derive(Debug, Clone)]
pub(crate) struct PlannedImage {
    /// The repository that has it, and its signatures.
    pub(crate) source: RepositoryName,
    pub(crate) target: RepositoryName,
    pub(crate) tag: Tag,
    pub(crate) digest: Digest,
    /// When it arrives in the target, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
}

/// The lookups for one decision, or for one list of them.
pub(crate) struct Lookups {
    consensus: Consensus,
    oci: Arc<Oci>,
    fetcher: Fetcher,
    /// Decisions are made on a blocking thread, which waits for this runtime.
    runtime: Handle,
    deadline: Instant,
    /// Whether upstreams may be asked for signatures.
    may_fetch: bool,
    /// The tags of upstreams that were not fetched because they point at a blocked manifest.
    blocked: HashMap<(RepositoryName, Tag), Digest>,
    /// Why the upstream of a repository did not provide an image.
    failures: HashMap<RepositoryName, String>,
    /// Why an image may have parts that are not known, by its repository and its tag or digest.
    unread: HashMap<(RepositoryName, String), String>,
    /// The objections of cooldowns, by repository and tag or digest.
    cooldowns: HashMap<(RepositoryName, String), Reason>,
    /// An image that counts as promoted.
    pub(super) planned: Option<PlannedImage>,
    /// The manifests whose signatures were asked for, with the result.
    asked: Mutex<HashMap<(RepositoryName, Digest), Result<(), String>>>,
    has_fetched: AtomicBool,
    /// `None` unless somebody waits for the images.
    scan_requests: Option<ScanRequests>,
}

impl Lookups {
    /// Lookups that end within this time.
    pub(super) fn within(admission: &Admission, limit: Duration) -> Self {
        Self {
            consensus: admission.consensus.clone(),
            oci: admission.oci.clone(),
            fetcher: admission.fetcher.clone(),
            runtime: Handle::current(),
            deadline: Instant::now() + limit,
            may_fetch: true,
            blocked: HashMap::new(),
            failures: HashMap::new(),
            unread: HashMap::new(),
            cooldowns: HashMap::new(),
            planned: None,
            asked: Mutex::default(),
            has_fetched: AtomicBool::new(false),
            scan_requests: None,
        }
    }

    /// Lookups that ask the scanner for the scans that are missing or old.
    pub(super) fn awaited(self, admission: &Admission) -> Self {
        Self { scan_requests: Some(admission.scan_requests.clone()), ..self }
    }

    /// Asks for a scan of a manifest, unless its result is recent.
    pub(super) fn request_scan(&self, repository: &RepositoryName, digest: Digest, result: Option<&ScanResult>) {
        let is_recent = |result: &ScanResult| {
            let scan = result.checked();
            scan.is_settled() && self.consensus.now_ms() < scan.scanned_ms + RESCAN_AFTER_MS
        };
        if let Some(requests) = &self.scan_requests
            && !result.is_some_and(is_recent)
        {
            requests.add(ScanJob { repository: repository.clone(), digest });
        }
    }

    /// Lookups as if all upstreams were away.
    pub(super) fn offline(self) -> Self {
        Self { may_fetch: false, ..self }
    }

    /// Looks up the images that `images` returns and brings this node up to date, in at most three times `max_wait`. Also
    /// returns whether its data may be stale.
    pub(super) async fn for_images(
        admission: &Arc<Admission>,
        images: impl FnOnce(&ImageRules) -> Vec<String> + Clone + Send + 'static,
        max_wait: Duration,
    ) -> (Self, bool) {
        let mut lookups = Self::within(admission, 3 * max_wait).awaited(admission);
        let known = admission.consensus.applied_index();
        lookups.fetch_images(admission, images.clone(), 2 * max_wait).await;
        let is_stale = admission.catch_up(max_wait).await;
        // The documents say what to look up. A node that had missed a block would not recognise the image under another tag.
        let has_learned = || Documents::changed(admission.consensus.registry()).is_ok_and(|changed| changed > known);
        if !admission.fetcher.has_upstreams() || !has_learned() {
            return (lookups, is_stale);
        }
        let max_wait = lookups.deadline.saturating_duration_since(Instant::now()) / 3;
        lookups.fetch_images(admission, images, 2 * max_wait).await;
        (lookups, admission.catch_up(max_wait).await)
    }

    /// Looks up images for documents that are not in force yet. That and the lookups afterwards may each take `max_wait`.
    pub(super) async fn for_preview(
        admission: &Arc<Admission>,
        rules: &ImageRules,
        images: &[String],
        max_wait: Duration,
    ) -> Self {
        let mut lookups = Self::within(admission, 2 * max_wait);
        lookups.look_up(images.iter().filter_map(|text| in_repository(rules, text)).collect(), max_wait).await;
        admission.catch_up(max_wait / 4).await;
        lookups
    }

    /// Looks up the images that `images` returns, if any document depends on them.
    async fn fetch_images(
        &mut self,
        admission: &Arc<Admission>,
        images: impl FnOnce(&ImageRules) -> Vec<String> + Send + 'static,
        limit: Duration,
    ) {
        if !admission.fetcher.has_upstreams() {
            return;
        }
        let known = admission.clone();
        let found = web::block(move || {
            let documents = known.documents.at(known.consensus.registry(), known.consensus.applied_index());
            let Ok(documents) = documents else { return Vec::new() };
            let rules = &documents.rules;
            let needs_all = !documents.policies.is_empty() || !documents.blocks.all.is_empty();
            if !needs_all && !rules.has_cooldown(None) {
                return Vec::new();
            }
            let mut found = Vec::from_iter(images(rules).iter().filter_map(|text| in_repository(rules, text)));
            found.retain(|(repository, _)| needs_all || rules.has_cooldown(Some(repository)));
            found
        });
        self.look_up(found.await.unwrap_or_default(), limit).await;
    }

    /// Fetches the manifests of the images that belong to an upstream. What has begun and takes longer than `limit` is fetched
    /// in the background.
    async fn look_up(&mut self, mut images: Vec<(RepositoryName, String)>, limit: Duration) {
        let mut seen = HashSet::new();
        // An image without an upstream needs no lookup, and must not count as late.
        images.retain(|image| self.fetcher.is_cached(&image.0).unwrap_or(true) && seen.insert(image.clone()));
        let fetcher = self.fetcher.clone();
        let until = Instant::now() + limit;
        let fetched = stream::iter(images).map(|(repository, reference)| {
            let fetcher = fetcher.clone();
            async move {
                // A timeout polls once, which would begin all that are left.
                let result = match Instant::now() < until {
                    true => timeout_at(until, fetcher.look_up(&repository, &reference)).await.ok(),
                    false => None,
                };
                (result, repository, reference)
            }
        });
        let fetched: Vec<_> = fetched.buffer_unordered(LOOKED_UP_AT_ONCE).collect().await;
        for (result, repository, reference) in fetched {
            let key = (repository.clone(), reference.clone());
            match self.cooldown_after(&repository, &reference, result.as_ref()).await {
                Some(reason) => self.cooldowns.insert(key, reason),
                None => self.cooldowns.remove(&key),
            };
            let unread = match result {
                Some(Ok(LookedUp { blocked, unread, is_unkept })) => {
                    if is_unkept {
                        self.failures
                            .insert(repository.clone(), "there is no room or no quorum to store it".to_owned());
                    }
                    self.blocked.extend(reference.parse().ok().map(|tag| (repository.clone(), tag)).zip(blocked));
                    unread
                }
                Some(Err(error)) if error.is_missing() => None,
                Some(Err(error)) => {
                    self.failures.insert(repository.clone(), error.to_string());
                    Some(error.to_string())
                }
                None => {
                    self.failures.insert(repository.clone(), LATE.to_owned());
                    Some("its upstream did not answer in time".to_owned())
                }
            };
            match unread {
                Some(reason) => self.unread.insert((repository, reference), reason),
                // An earlier attempt may have failed.
                None => self.unread.remove(&(repository, reference)),
            };
        }
    }

    /// Notes what a cooldown says about the images that are not cached, as if their upstreams were away.
    pub(super) async fn assume_no_upstreams(&mut self, rules: &ImageRules, images: impl Iterator<Item = &str>) {
        for key in images.filter_map(|text| in_repository(rules, text)) {
            if rules.has_cooldown(Some(&key.0))
                && let Some(reason) = self.cooldown_by_state(&key.0, &key.1, "it is not cached").await
            {
                self.cooldowns.insert(key, reason);
            }
        }
    }

    /// What a lookup says about the cooldown of an image, if its upstream has one. `result` is `None` if it was late.
    async fn cooldown_after(
        &self,
        repository: &RepositoryName,
        reference: &str,
        result: Option<&Result<LookedUp, RemoteError>>,
    ) -> Option<Reason> {
        match result {
            Some(Ok(_)) => None,
            Some(Err(error)) if error.is_missing() => None,
            Some(Err(error)) if error.is_withheld() => Some(Reason::Cooldown(error.to_string())),
            Some(Err(error)) if error.is_temporary() => {
                self.cooldown_by_state(repository, reference, &error.to_string()).await
            }
            // The pod may have a login that this registry lacks.
            Some(Err(error)) => match self.cooldown_by_state(repository, reference, &error.to_string()).await {
                Some(Reason::AgeUnknown(cause)) => Some(Reason::CooldownUnchecked(cause)),
                known => known,
            },
            // Finding the age of a new image can take longer than a review. It continues in the background.
            None => self.cooldown_by_state(repository, reference, "its upstream has not answered yet").await,
        }
    }

    /// The objection of a cooldown to an image whose upstream cannot be asked, for the reason `cause`.
    async fn cooldown_by_state(&self, repository: &RepositoryName, reference: &str, cause: &str) -> Option<Reason> {
        let age = timeout_at(self.deadline, self.fetcher.age_without_upstream(repository, reference)).await;
        match age.unwrap_or(LocalAge::Unknown) {
            LocalAge::OldEnough => None,
            LocalAge::TooNew(reason) => Some(Reason::Cooldown(reason)),
            LocalAge::Unknown => Some(Reason::AgeUnknown(cause.to_owned())),
            LocalAge::Unrecorded => Some(Reason::CooldownUnchecked(cause.to_owned())),
        }
    }

    /// The objection of a cooldown to an image.
    pub(super) fn cooldown(&self, repository: &RepositoryName, image: &ImageReference) -> Option<Reason> {
        self.cooldowns.get(&(repository.clone(), Reference::of(image)?.to_string())).cloned()
    }

    /// The manifest of a tag that is not here because it is blocked. A machine would get it from the upstream instead.
    pub(super) fn blocked_at_upstream(&self, repository: &RepositoryName, tag: &Tag) -> Option<Digest> {
        self.blocked.get(&(repository.clone(), tag.clone())).copied()
    }

    /// Why the manifest of an image, or an index inside it, could not be read from its upstream.
    pub(super) fn unread(&self, repository: &RepositoryName, image: &ImageReference) -> Option<String> {
        self.unread.get(&(repository.clone(), Reference::of(image)?.to_string())).cloned()
    }

    /// Why the upstream of a repository did not provide an image, if it failed.
    pub(super) fn failure_in(&self, repository: &RepositoryName) -> Option<String> {
        self.failures.get(repository).cloned()
    }

    /// Fetches the signatures of a manifest, if the repository has an upstream. Does blocking I/O.
    ///
    /// # Errors
    /// Why there may be more.
    pub(super) fn fetch_signatures(&self, repository: &RepositoryName, subject: Digest) -> Result<(), String> {
        if !self.fetcher.is_cached(repository).map_err(|error| error.to_string())? {
            return Ok(());
        }
        if !self.may_fetch {
            return Err("none that counts is stored here".to_owned());
        }
        let fetch = || {
            self.has_fetched.store(true, Ordering::Relaxed);
            self.wait(async {
                let fetched = self.fetcher.fetch_signatures(repository, subject).await;
                // Another node may have stored them, so without the barrier it is unknown whether there are any.
                let caught_up = self.consensus.read_barrier().await;
                fetched.map_err(|error| error.to_string())?;
                caught_up.map_err(|error| error.to_string())
            })
        };
        self.asked.lock().entry((repository.clone(), subject)).or_insert_with(fetch).clone()
    }

    /// Whether signatures were fetched since the last call.
    pub(super) fn take_fetched(&self) -> bool {
        self.has_fetched.swap(false, Ordering::Relaxed)
    }

    /// Whether the deadline has passed.
    pub(super) fn is_late(&self) -> bool {
        Instant::now() >= self.deadline
    }

    fn wait<T>(&self, work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        self.runtime.block_on(async { timeout_at(self.deadline, work).await }).map_err(|_| LATE.to_owned())?
    }
}

/// The repository and the tag or digest of an image; `None` if its name does not refer to this registry.
fn in_repository(rules: &ImageRules, text: &str) -> Option<(RepositoryName, String)> {
    let image = ImageReference::parse(text).ok()?;
    Some((rules.repository_of(&image.registry, &image.repository)?, Reference::of(&image)?.to_string()))
}

impl Files for Lookups {
    fn read(&self, digest: &Digest, size: u64, factor: usize) -> Result<(Bytes, Share), String> {
        self.wait(async {
            let memory = self.oci.memory_for(usize::try_from(size).unwrap_or(usize::MAX).saturating_mul(factor)).await;
            let memory = memory.map_err(|error| error.message())?;
            Ok((self.oci.read_file(digest, size).await.map_err(|error| error.message())?, memory))
        })
    }
}
