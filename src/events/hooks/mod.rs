//! Hooks post the events of the registry to other programs. The leader sends them, and the position of each hook is in
//! the replicated state (ADR 0022).
//!
//! Trace: [`events`] reads the state → [`delivery`] keeps the order, and [`chat`] sums up → [`formats`] → [`sender`], which
//! adds [`advice`] to a failure.

mod advice;
mod chat;
mod delivery;
mod events;
mod filters;
mod formats;
mod receivers;
mod sender;
mod status;

use std::sync::Arc;

use anyhow::Context as _;
use flotilla_raft::{Consensus, Cursor, DocumentName, Place, Provenance, Tasks, WholeState as _};
use flotilla_storage::{Algorithm, Digest, StorageError};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use tokio::sync::Semaphore;
use uuid::Uuid;

use crate::documents::hook::{EventType, Hook, HookFormat};
use crate::documents::in_force::InForce;
use crate::peers::client::PeerClient;
use crate::peers::supervisor::Supervisor;
use crate::process::blocking::blocking;
use crate::process::config::Config;
use crate::process::problems::Problem;
use crate::values::timestamp::now;
use delivery::Delivery;
use events::{About, HookEvent};
pub(crate) use filters::{filter_mismatch, filter_warning};
use formats::Notification;
pub(crate) use receivers::receiver_warnings;
use sender::Sender;
pub(crate) use sender::{header as parse_authorization, signing_key as parse_signing_key};
pub(crate) use status::HookStatus;

/// The hooks of the cluster, on one node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Hooks {
    consensus: Consensus,
    documents: InForce,
    config: Arc<Config>,
    /// The supervisor, which knows which hooks cannot run.
    pub(crate) supervisor: Supervisor,
    /// Has one permit, so that all hooks together use one thread to read the state, however many hooks there are.
    reading: Arc<Semaphore>,
}

/// What all notifications of a hook say about this registry.
struct EventSource {
    cluster: Uuid,
    /// The name of the registry, with which the names of its images begin.
    registry: String,
}

impl EventSource {
    /// The id of an event. It includes the id of the cluster, because revisions begin anew after a restore, and has no
    /// dot, which Standard Webhooks forbids. A copied event has the id of its original.
    fn id(&self, event: &HookEvent) -> String {
        let (cluster, Place { revision, number }) = match event.provenance {
            Provenance::Copied(original) => (original.site, original.place),
            Provenance::Own | Provenance::Compared | Provenance::FirstComparison => (self.cluster, event.place),
        };
        format!("{}_{revision}_{number}", cluster.simple())
    }
}

impl Hooks {
    /// Creates the hooks of a node. Nothing is sent until [`Hooks::start`] is called.
    pub(crate) fn new(consensus: Consensus, peers: PeerClient, documents: InForce, config: Arc<Config>) -> Self {
        let supervisor = Supervisor::new(consensus.clone(), peers);
        Self { consensus, documents, config, supervisor, reading: Arc::new(Semaphore::new(1)) }
    }

    /// Starts the task that sends events while this node leads.
    pub(crate) fn start(&self, tasks: &Tasks) {
        let this = self.clone();
        self.supervisor.start(tasks, "hooks", move || {
            // Until its import has begun, a cluster does not know whether it is a rehearsal.
            let restore = this.consensus.registry().restore()?;
            if restore.is_rehearsal || restore.is_locked() {
                return Ok(Vec::new());
            }
            let hooks = this.documents.hooks(this.consensus.registry())?;
            Ok(hooks.into_iter().map(|(name, hook)| Delivery::new(this.clone(), name, hook)).collect())
        });
    }

    /// The status of each hook, by name. Does blocking I/O.
    pub(crate) fn statuses(&self) -> Result<Vec<HookStatus>, StorageError> {
        let registry = self.consensus.registry();
        let now_ms = self.consensus.now_ms();
        let mut statuses = Vec::new();
        for (name, _) in self.documents.hooks(registry)? {
            let failure = self.supervisor.failure(&name);
            if let Some(cursor) = registry.cursor(&name)? {
                statuses.push(HookStatus::new(name.name(), &cursor, failure, now_ms));
            }
        }
        Ok(statuses)
    }

    /// The problems of all hooks. Does blocking I/O.
    pub(crate) fn problems(&self) -> Result<Vec<Problem>, StorageError> {
        Ok(self.statuses()?.iter().flat_map(HookStatus::problems).collect())
    }

    /// Registers the lag of each hook. Does blocking I/O.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let lags = Family::<[(&str, String); 1], Gauge>::default();
        for HookStatus { name, lag_seconds, .. } in self.statuses().unwrap_or_default() {
            lags.get_or_create(&[("hook", name)]).set(lag_seconds as i64);
        }
        registry.register_with_unit("hook_lag", "How long the next event of a hook has waited", Unit::Seconds, lags);
    }

    /// A hook and its cursor; `None` if there is no such hook. Does blocking I/O.
    pub(crate) fn find(&self, name: &DocumentName) -> Result<Option<(Arc<Hook>, Cursor)>, StorageError> {
        let registry = self.consensus.registry();
        let hook = self.documents.hooks(registry)?.into_iter().find(|(other, _)| other == name);
        let hook = hook.map(|(_, versioned)| versioned.content);
        let cursor = registry.cursor(name)?;
        Ok(hook.zip(cursor))
    }

    /// Sends a test event from this node: a made-up push of `flotilla/test:test`. Returns the reasons why real
    /// events may still not arrive.
    ///
    /// # Errors
    /// Fails with the reason if the receiver does not accept the event.
    pub(crate) async fn test(&self, hook: Arc<Hook>, cursor: &Cursor, actor: String) -> anyhow::Result<Vec<String>> {
        let repository = "flotilla/test".parse()?;
        let tag = "test".parse()?;
        let about = About::Tag { repository, tag, digest: Some(Digest::of(Algorithm::Sha256, b"")), previous: None };
        let event = HookEvent {
            place: Place::default(),
            kind: EventType::TagPut,
            about,
            actor,
            time: now(),
            provenance: Provenance::Own,
        };
        let id = format!("test_{}", Uuid::new_v4().simple());
        let source = self.event_source(&hook).await?;
        let notification = Notification::new(hook.format, &event, id, &source.registry);
        let sender = Sender::new(hook.clone(), &self.config.secrets_dir).await?;
        let delivered = sender.send(&notification).await.map_err(|undelivered| anyhow::anyhow!(undelivered.reason))?;

        let mut notes = Vec::new();
        if delivered.is_page {
            notes.push("the answer is a web page: check that the URL is that of a webhook, not of a login page".into());
        }
        if let Some(stall) = cursor.failure() {
            notes.push(self.note_about_failure(&hook.name, stall.place));
        }
        let hooks = self.clone();
        notes.extend(blocking(move || hooks.notes_about_document(&hook, &source.registry)).await??);
        Ok(notes)
    }

    /// What to do if a test succeeds while an event is failing. Only then can it help to skip the event.
    fn note_about_failure(&self, name: &str, event: Place) -> String {
        if !self.consensus.is_leader() {
            return format!(
                "event {event} has failed on the leader, whose files or network may differ. If `flotilla hook list` \
                 still shows it in a minute, repeat this test with the --url of the leader"
            );
        }
        format!(
            "event {event} has failed, and is retried. If `flotilla hook list` still shows it in five minutes, the \
             receiver refuses only that event: correct the receiver, or lose the event with `flotilla hook skip {name}`"
        )
    }

    /// What a test event cannot show about a hook. `registry_name` is the name in that event. Does blocking I/O.
    fn notes_about_document(&self, hook: &Hook, registry_name: &str) -> Result<Vec<String>, StorageError> {
        let state = self.consensus.registry();
        let mut notes = Vec::new();
        if hook.filters_tags() {
            notes.push("the test ignores `repositories` and `tags`".to_owned());
        }
        notes.extend(filter_mismatch(hook, state, &self.documents)?);
        let has_no_name = self.documents.registry_names(state)?.is_empty();
        if has_no_name && hook.registry.is_none() && hook.format != HookFormat::Slack {
            notes.push(format!(
                "events name images by the address of a node, such as {registry_name}. If the receiver knows them by \
                 another name, set `registry_names` in the settings, or `registry` in the hook"
            ));
        }
        Ok(notes)
    }

    /// Describes this registry for a hook. The registry's name comes from the hook, or else from its own names, or else
    /// from the URL of this node.
    async fn event_source(&self, hook: &Hook) -> anyhow::Result<EventSource> {
        let hooks = self.clone();
        let name_in_hook = hook.registry.clone();
        let read = move || {
            let state = hooks.consensus.registry();
            let own_name = hooks.documents.registry_names(state)?.all().next().map(str::to_owned);
            let name_in_url = || {
                let without_scheme = hooks.config.advertise_url.rsplit("://").next().unwrap_or_default();
                without_scheme.trim_end_matches('/').to_owned()
            };
            let registry = name_in_hook.or(own_name).unwrap_or_else(name_in_url);
            let cluster = state.cluster_id()?.context("the cluster has no id")?;
            Ok(EventSource { cluster, registry })
        };
        blocking(read).await?
    }
}
