//! Asks upstreams which repositories they serve without credentials. [`PrivateCaches`] decides by the answers.

use std::time::{Duration, Instant};

use flotilla_raft::DocumentKind;
use flotilla_raft::actor::ANONYMOUS;
use flotilla_raft::{CacheNotes, Command, RepositoryName, UpstreamVisibility, WholeState as _, actor, level};
use flotilla_storage::{Digest, StorageError};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use uuid::Uuid;

use super::single_flight::RunningOnce;
use super::{CHECK_EVERY, COMPARED_WITHIN, Cached, Fetcher, RETRY_EVERY};
use crate::access::PrivateCaches;
use crate::cache::client::{RemoteError, RemoteRepository};
use crate::documents::access::Permission;
use crate::http::mirror::AskUpstream;
use crate::http::route::Route;
use crate::process::blocking::blocking;
use crate::process::config::Auth;
use crate::process::problems::{Problem, ProblemKind};
use crate::registry::oci::extract::Reference;
use crate::values::text::first_of;

/// The most repositories about which upstreams are asked at a time, and for which the last question is remembered.
const RUNNING_MAX: usize = 2000;
const REMEMBERED_MAX: usize = 100_000;

/// How long a client waits for the first answer about a repository that has nothing here.
const FIRST_ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// How often the leader looks for repositories without an answer, and about how many it asks in one round.
pub(super) const COMPLETED_EVERY: Duration = Duration::from_secs(3);
const ASKED_IN_ROUND_MAX: usize = 50;

/// How often it looks while all have an answer, and the settings stay the same.
const SETTLED_FOR: Duration = Duration::from_secs(60);

/// How often it asks again about a repository that the upstream lacks.
const REPEATED_EVERY: Duration = Duration::from_secs(60 * 60);

/// The most manifests of a previous upstream that are checked at the new one. A repository with more stays private.
const INHERITED_MAX: usize = 256;

/// The most repositories that a problem names.
const NAMED_MAX: usize = 20;

/// The questions of this node, and their answers.
pub(super) struct Visibilities {
    caches: PrivateCaches,
    running: RunningOnce<()>,
    asked: Cache<RepositoryName, LastQuestion>,
    /// When a question to each upstream last failed.
    failing: Cache<String, Instant>,
    /// `None` unless this node was the leader in its last round.
    withheld: Mutex<Option<Withheld>>,
    /// When the leader last found nothing to ask, with the revision of the settings.
    settled: Mutex<Option<(Instant, u64)>>,
}

/// The repositories without an answer in the state that count as private. Only the leader lists them.
#[derive(Default)]
struct Withheld {
    all: Vec<String>,
    /// Those whose upstream has not answered.
    unanswered: Vec<String>,
}

/// When this node last asked about a repository, and how that ended.
#[derive(Clone, Copy)]
struct LastQuestion {
    at: Instant,
    outcome: QuestionOutcome,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum QuestionOutcome {
    Answered,
    /// The upstream has none of the images that it was asked for, not even with the credentials.
    NoImage,
    /// The upstream is down, or limits its clients.
    Failed,
}

impl Visibilities {
    pub(super) fn new(caches: PrivateCaches) -> Self {
        Self {
            caches,
            running: RunningOnce::up_to(RUNNING_MAX),
            asked: Cache::new(REMEMBERED_MAX),
            failing: Cache::new(RUNNING_MAX),
            withheld: Mutex::default(),
            settled: Mutex::default(),
        }
    }
}

impl AskUpstream for Fetcher {
    fn ask_whether_public(&self, route: &Route) -> Option<BoxFuture<'static, ()>> {
        let (repository, reference) = match route {
            Route::Manifest(repository, reference) => (repository, Some(reference)),
            Route::Tags(repository) | Route::Referrers(repository, _) | Route::Blob(repository, _) => {
                (repository, None)
            }
            _ => return None,
        };
        // The handler of the request reports a state that cannot be read.
        let cached = self.cache_to_ask_about(repository).ok()??;
        let caches = &self.0.visibilities.caches;
        let is_known = caches.known(&cached.upstream, repository).ok()?.is_some();
        let is_due = self.0.visibilities.asked.get(repository).is_none_or(|last| match last.outcome {
            QuestionOutcome::Failed => last.at.elapsed() >= cached.upstream.fresh_for.min(RETRY_EVERY),
            // This request may name an image that the upstream has.
            _ => !is_known || last.at.elapsed() >= cached.upstream.fresh_for,
        });
        if !is_due {
            if is_known && self.answer_to_store(&cached).ok()?.is_some() {
                self.store_answer_soon(&cached);
            }
            return None;
        }

        let has_copy = self.0.consensus.registry().repository_exists(repository).ok()?;
        let max_wait = if has_copy { COMPARED_WITHIN } else { FIRST_ANSWER_WITHIN };
        let reference = reference.and_then(|reference| Reference::parse(reference).ok());
        let fetcher = self.clone();
        let of = cached.clone();
        let asked = self.0.visibilities.running.start(&cached, "ask", async move {
            fetcher.ask_and_note(&of, reference).await;
            Ok(())
        });
        Some(async move { drop(tokio::time::timeout(max_wait, asked).await) }.boxed())
    }
}

impl Fetcher {
    /// The upstream of a repository, if what anonymous clients get depends on its answer.
    fn cache_to_ask_about(&self, repository: &RepositoryName) -> Result<Option<Cached>, StorageError> {
        if self.0.config.auth == Auth::Off {
            return Ok(None);
        }
        let Some(cached) = self.cached(repository)?.filter(|cached| !cached.upstream.shares_private()) else {
            return Ok(None);
        };
        if cached.upstream.credentials.is_none()
            && !self.0.visibilities.caches.is_private(&cached.upstream, repository)?
        {
            return Ok(None);
        }
        let rules = self.0.maintenance.documents().access(self.0.consensus.registry())?;
        let rule = rules.allowing(&[ANONYMOUS.to_owned()], Permission::Admin, Permission::Pull, Some(repository));
        Ok(rule.map(|_| cached))
    }

    /// Asks the upstream. Without an answer, the last one still counts.
    async fn ask_and_note(&self, cached: &Cached, reference: Option<Reference>) {
        let visibilities = &self.0.visibilities;
        let repository = cached.repository.clone();
        let outcome = match self.is_public(cached, reference).await {
            Ok(Some(is_public)) => {
                let source = cached.upstream.source(&repository);
                visibilities.caches.note(repository.clone(), UpstreamVisibility { source, is_public });
                QuestionOutcome::Answered
            }
            Ok(None) => QuestionOutcome::NoImage,
            Err(error) => {
                tracing::debug!(%repository, %error, "cannot ask an upstream whether a repository is public");
                visibilities.failing.insert(cached.upstream.registry().to_owned(), Instant::now());
                QuestionOutcome::Failed
            }
        };
        visibilities.asked.insert(repository, LastQuestion { at: Instant::now(), outcome });
        self.store_answer_soon(cached);
    }

    /// Asks about a repository in the background after credentials have fetched a manifest, even if no rule for `anonymous`
    /// covers it. The stored answer also counts under later rules, and wherever a backup is imported.
    pub(super) fn ask_after_fetch(&self, cached: &Cached, digest: Digest) {
        let Cached { upstream, repository, .. } = cached;
        if self.0.config.auth == Auth::Off || upstream.credentials.is_none() || upstream.shares_private() {
            return;
        }
        if self.0.visibilities.asked.get(repository).is_some_and(|last| last.at.elapsed() < upstream.fresh_for) {
            return;
        }
        let fetcher = self.clone();
        let of = cached.clone();
        drop(self.0.visibilities.running.start(cached, "ask", async move {
            fetcher.ask_and_note(&of, Some(Reference::Digest(digest))).await;
            // The assumption may still be on its way to the log, and then no second task is started.
            fetcher.store_answer(&of).await
        }));
    }

    /// Stores what is known about a repository in the background. No client waits for the log.
    pub(super) fn store_answer_soon(&self, cached: &Cached) {
        let fetcher = self.clone();
        let of = cached.clone();
        drop(self.0.visibilities.running.start(cached, "store", async move { fetcher.store_answer(&of).await }));
    }

    /// Tries the image that a client wants, one that is here, and one that the upstream lists, until the upstream has one.
    /// A list of tags is no evidence, because some registries let anybody browse what they may not pull.
    async fn is_public(&self, cached: &Cached, wanted: Option<Reference>) -> Result<Option<bool>, RemoteError> {
        if self.has_private_images_from_elsewhere(cached).await? {
            return Ok(None);
        }
        if let Some(wanted) = wanted
            && let Some(is_public) = self.is_image_public(cached, &wanted).await?
        {
            return Ok(Some(is_public));
        }
        let registry = self.0.consensus.registry().clone();
        let repository = cached.repository.clone();
        if let Some((digest, _)) = blocking(move || registry.manifests_at(&repository, u64::MAX, None, 1)).await??.pop()
            && let Some(is_public) = self.is_image_public(cached, &Reference::Digest(digest)).await?
        {
            return Ok(Some(is_public));
        }
        match self.list(cached, None).await.names.last().and_then(|tag| tag.parse().ok()) {
            Some(tag) => self.is_image_public(cached, &Reference::Tag(tag)).await,
            None => Ok(None),
        }
    }

    /// Whether a repository was private at a previous URL, and has a manifest that is not public at the current one. The
    /// current upstream's answer must not publish that manifest.
    async fn has_private_images_from_elsewhere(&self, cached: &Cached) -> Result<bool, RemoteError> {
        let registry = self.0.consensus.registry().clone();
        let repository = cached.repository.clone();
        let Some(stored) = registry.visibility(&repository)? else { return Ok(false) };
        let source = cached.upstream.source(&repository);
        let is_assumed =
            stored == UpstreamVisibility::assumed_private() || stored == UpstreamVisibility::assumed_private_at(source);
        if stored.is_public || is_assumed || stored.source == source {
            return Ok(false);
        }
        let manifests = blocking(move || registry.manifests_at(&repository, u64::MAX, None, INHERITED_MAX)).await??;
        if manifests.len() >= INHERITED_MAX {
            return Ok(true);
        }
        for (digest, _) in manifests {
            if self.is_image_public(cached, &Reference::Digest(digest)).await? != Some(true) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// `None` if the upstream does not serve the image with the credentials either. Many registries refuse what they lack
    /// in the same way as what is private, and a public image that was deleted there must stay available here.
    async fn is_image_public(&self, cached: &Cached, image: &Reference) -> Result<Option<bool>, RemoteError> {
        let anonymous = cached.upstream.without_credentials();
        if (RemoteRepository { upstream: &anonymous, ..self.remote(cached)? }).serves(image).await? {
            return Ok(Some(true));
        }
        Ok(self.remote(cached)?.serves(image).await?.then_some(false))
    }

    /// The command that stores this node's answer about a repository, if the state should have it but does not.
    fn answer_to_store(&self, cached: &Cached) -> Result<Option<Command>, StorageError> {
        let Cached { upstream, repository, .. } = cached;
        let caches = &self.0.visibilities.caches;
        let consensus = &self.0.consensus;
        if consensus.level() < level::PRIVATE_CACHES || !consensus.registry().repository_exists(repository)? {
            return Ok(None);
        }
        let stored = caches.stored(upstream, repository)?;
        let Some(known) = caches.known(upstream, repository)? else { return self.assumed_answer(cached) };
        if Some(known) == stored {
            return Ok(None);
        }
        // Another node may have asked later than this one.
        let has_just_asked = || {
            let last = self.0.visibilities.asked.get(repository);
            last.is_some_and(|last| last.outcome == QuestionOutcome::Answered && last.at.elapsed() < COMPARED_WITHIN)
        };
        let command = Command::RecordVisibility { repository: repository.clone(), visibility: known };
        Ok((stored.is_none() || !known.is_public || has_just_asked()).then_some(command))
    }

    /// What follows from the way in which the images of a repository are fetched. It outlasts a change of the credentials.
    fn assumed_answer(&self, Cached { upstream, repository, .. }: &Cached) -> Result<Option<Command>, StorageError> {
        let registry = self.0.consensus.registry();
        if self.0.config.auth == Auth::Off
            || upstream.shares_private()
            || registry.was_private(repository)?
            || !registry.has_fetched(repository)?
        {
            return Ok(None);
        }
        let assumed = match upstream.credentials {
            Some(_) => UpstreamVisibility::assumed_private_at(upstream.source(repository)),
            None => UpstreamVisibility { source: upstream.source(repository), is_public: true },
        };
        Ok(Some(Command::AddCacheNotes(CacheNotes::for_repository(repository.clone(), assumed))))
    }

    async fn store_answer(&self, cached: &Cached) -> Result<(), RemoteError> {
        let fetcher = self.clone();
        let of = cached.clone();
        let Some(command) = blocking(move || fetcher.answer_to_store(&of)).await?? else { return Ok(()) };
        let consensus = &self.0.consensus;
        // Without a quorum, a later request or round stores it.
        if let Ok(answer) = actor::on_behalf_of(cached.actor(), consensus.propose(Uuid::new_v4(), command)).await {
            consensus.wait_applied(answer.revision, COMPARED_WITHIN).await;
        }
        Ok(())
    }

    /// Lets the leader complete the answers in the state, such as after an upgrade or a restore. Otherwise, public images
    /// would be refused in the next outage, and private ones be served once their upstream is removed.
    pub(super) async fn complete_visibilities(&self) -> Result<(), RemoteError> {
        let visibilities = &self.0.visibilities;
        let consensus = &self.0.consensus;
        let settings = consensus.registry().kind_revision(DocumentKind::Settings)?;
        if visibilities.settled.lock().is_some_and(|(at, revision)| revision == settings && at.elapsed() < SETTLED_FOR)
        {
            return Ok(());
        }
        let fetcher = self.clone();
        let leads = consensus.is_leader();
        let unstored = if leads { blocking(move || fetcher.caches_without_answer()).await?? } else { Vec::new() };

        let mut asked_count = 0;
        let mut withheld = Withheld::default();
        for cached in unstored {
            let Cached { upstream, repository, .. } = &cached;
            self.store_answer(&cached).await?;
            if self.cache_to_ask_about(repository)?.is_none() {
                continue;
            }
            let is_due = visibilities.asked.get(repository).is_none_or(|last| match last.outcome {
                QuestionOutcome::Answered => true,
                QuestionOutcome::NoImage => last.at.elapsed() >= REPEATED_EVERY,
                QuestionOutcome::Failed => true,
            });
            let is_due = is_due
                && asked_count < ASKED_IN_ROUND_MAX
                && visibilities.failing.get(upstream.registry()).is_none_or(|at| at.elapsed() >= CHECK_EVERY);
            if visibilities.caches.known(upstream, repository)?.is_none() && is_due {
                asked_count += 1;
                self.ask_and_note(&cached, None).await;
            }
            if visibilities.caches.is_private(upstream, repository)? {
                withheld.all.push(repository.to_string());
                if visibilities.asked.get(repository).is_none_or(|last| last.outcome == QuestionOutcome::Failed) {
                    withheld.unanswered.push(repository.to_string());
                }
            }
        }
        consensus.hold_upgrade(
            "upstreams have not said yet which cached repositories are public",
            !withheld.unanswered.is_empty(),
        );
        if leads && withheld.all.is_empty() && consensus.level() >= level::PRIVATE_CACHES {
            *visibilities.settled.lock() = Some((Instant::now(), settings));
        }
        *visibilities.withheld.lock() = if leads { Some(withheld) } else { None };
        Ok(())
    }

    /// Does blocking I/O.
    fn caches_without_answer(&self) -> Result<Vec<Cached>, StorageError> {
        let registry = self.0.consensus.registry();
        let mut found = Vec::new();
        if self.0.config.auth == Auth::Off || !self.has_upstreams() {
            return Ok(found);
        }
        for repository in registry.walk_repositories() {
            // Unreadable settings are reported as a problem of their own.
            if let Ok(Some(cached)) = self.cached(&repository?)
                && !cached.upstream.shares_private()
                && self.0.visibilities.caches.stored(&cached.upstream, &cached.repository)?.is_none()
            {
                found.push(cached);
            }
        }
        Ok(found)
    }

    /// Lists what anonymous clients lose once the upgrade is complete, or lack because an upstream does not answer.
    pub(crate) fn withheld_problem(&self) -> Option<Problem> {
        let withheld = self.0.visibilities.withheld.lock();
        let Some(Withheld { all, unanswered }) = &*withheld else { return self.unasked_problem() };
        if self.0.consensus.level() < level::PRIVATE_CACHES && !all.is_empty() {
            let message = format!(
                "once the upgrade is complete, anonymous clients get nothing from these cached repositories, which their upstreams \
                 have not served without credentials: {}",
                first_of(all, NAMED_MAX)
            );
            let remedy = "Give their clients a login. To keep sharing them, set `share_private: true` for the upstream as soon as \
                          the upgrade is complete";
            return Some(Problem::new(ProblemKind::UpgradeWaiting, "upstreams", message, remedy));
        }
        if unanswered.is_empty() {
            return None;
        }
        let message = format!(
            "anonymous clients get nothing from these cached repositories until their upstreams say whether they are public: {}",
            first_of(unanswered, NAMED_MAX)
        );
        let remedy = "If the upstream stays away, and none of its images is private, set `share_private: true` for it";
        Some(Problem::new(ProblemKind::UpstreamFailing, "upstreams", message, remedy))
    }

    /// Stands in for that list until a new leader has made it. Otherwise, `flotilla cluster upgrade` would not ask.
    fn unasked_problem(&self) -> Option<Problem> {
        let consensus = &self.0.consensus;
        let is_follower = consensus.leader().is_some_and(|leader| leader != consensus.node_id());
        if is_follower || consensus.level() >= level::PRIVATE_CACHES || self.0.config.auth == Auth::Off {
            return None;
        }
        let upstreams = self.0.upstreams.all(consensus.registry()).ok()?;
        if upstreams.iter().all(|upstream| upstream.credentials.is_none()) {
            return None;
        }
        let message = "once the upgrade is complete, anonymous clients get nothing from private cached repositories, and the \
                       leader has not found out yet which these are";
        let remedy = "Wait until `flotilla status` lists them, or no longer reports this";
        Some(Problem::new(ProblemKind::UpgradeWaiting, "upstreams", message, remedy))
    }
}
