//! The load of a drill: clients that push, pull, list and move a tag, each at a constant rate. With
//! `--through-url`, they do not wait for an operation to end before they start the next.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use registry_client::Outcome;
use registry_client::image::{Image, random_bytes, sha256};
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::failover::{FailoverClient, Mode, Pull, TagName, Trouble};
use super::figures::{Figures, OperationKind, Phase};
use super::ledger::{Ledger, Pushed};
use super::moving_tag::MovingTag;
use super::requests::RequestTally;
use crate::terminal::output::progress;

const PUSHERS: usize = 4;
const PULLERS: usize = 3;
const READERS: usize = 2;

/// The most operations that one client has in progress with `--through-url`. The time limit of requests keeps it below
/// that: a push has five requests of up to 5 s, and four pushes start each second.
const IN_PROGRESS_MAX: usize = 128;

/// More than 12 KiB, so that the nodes store the layer as a file and not in their state.
const LAYER_BYTES: usize = 64 * 1024;

/// The name of the moving tag, and of its repository.
const MOVING: &str = "moving";

/// The time limit of an operation.
const OPERATION_WITHIN: Duration = Duration::from_secs(60);

/// The state that all clients of a drill share.
pub(super) struct Rehearsal {
    /// The random id of this drill. Its repositories are `drill/<run>/…`.
    pub(super) run: String,
    pub(super) registry: FailoverClient,
    began: Instant,
    pub(super) figures: Mutex<Figures>,
    /// Only with `--through-url`.
    pub(super) requests: Option<Arc<Mutex<RequestTally>>>,
    pub(super) ledger: Mutex<Ledger>,
    pub(super) tag: Mutex<MovingTag>,
}

/// The running clients. Dropping this aborts them.
pub(super) struct Load {
    over: Arc<AtomicBool>,
    clients: JoinSet<anyhow::Result<()>>,
}

/// One client.
#[derive(Clone, Copy, Debug)]
enum LoadClient {
    Pusher(usize),
    Puller,
    Lister,
    Mover,
    Reader,
}

/// What a client does next.
enum Operation {
    Push { place: TagName, image: Image },
    Pull { pushed: Pushed, by_tag: bool },
    List { repository: String },
    MoveTag { image: Image },
    ReadTag,
}

impl Rehearsal {
    pub(super) fn begin(registry: FailoverClient) -> Self {
        let began = Instant::now();
        let requests = (registry.mode == Mode::ThroughUrl).then(|| Arc::new(Mutex::new(RequestTally::new(began))));
        Self {
            run: format!("{:08x}", rand::random::<u32>()),
            registry: registry.counted_in(requests.clone()),
            began,
            requests,
            figures: Mutex::default(),
            ledger: Mutex::default(),
            tag: Mutex::default(),
        }
    }

    /// The time since the start of the drill.
    pub(super) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    /// Prints the progress to standard error, because standard output is for the report.
    pub(super) fn note(&self, what: impl std::fmt::Display) {
        progress(format_args!("{:7.2} s  {what}", self.now().as_secs_f64()));
    }

    /// Starts the next phase.
    pub(super) fn enter(&self, phase: Phase) {
        self.figures.lock().enter(phase, self.now());
        if let (Phase::Before, Some(requests)) = (phase, &self.requests) {
            requests.lock().open(Instant::now());
        }
    }

    /// Ends the count of requests.
    pub(super) fn close(&self) {
        if let Some(requests) = &self.requests {
            requests.lock().close();
        }
    }

    /// The full name of a repository of this drill.
    pub(super) fn repository(&self, name: impl std::fmt::Display) -> String {
        format!("drill/{}/{name}", self.run)
    }

    /// The repositories that the load may have left in the registry.
    pub(super) fn repositories(&self) -> BTreeSet<String> {
        let mut repositories = self.ledger.lock().repositories();
        if self.tag.lock().next() > 0 {
            repositories.insert(self.repository(MOVING));
        }
        repositories
    }

    fn require_room(&self) -> anyhow::Result<()> {
        let is_full = self.ledger.lock().is_full() || self.tag.lock().is_full();
        anyhow::ensure!(!is_full, "the drill has reached the maximum number of pushes");
        Ok(())
    }

    /// Performs one operation and records its outcome.
    async fn perform(&self, operation: &Operation) {
        let first = rand::random_range(0..self.registry.nodes.len().max(1));
        let begun = self.figures.lock().begin(self.now());
        let done = tokio::time::timeout(OPERATION_WITHIN, self.ask(operation, first)).await;
        let done = done.unwrap_or_else(|_| Err(given_up(operation)));
        self.record(operation, &done);
        self.figures.lock().end(operation.kind(), begun, done.as_ref().map(|_| ()), self.now());
    }

    /// Sends the requests of an operation. Returns whether an earlier attempt may still undo it.
    async fn ask(&self, operation: &Operation, first: usize) -> Result<bool, Trouble> {
        let registry = &self.registry;
        match operation {
            Operation::Push { place, image } => registry.push(first, place, image).await,
            Operation::Pull { pushed, by_tag } => {
                let reference = if *by_tag { &pushed.place.tag } else { &pushed.digest };
                let pull = Pull {
                    repository: &pushed.place.repository,
                    reference,
                    digest: &pushed.digest,
                    blobs: &pushed.blobs,
                };
                registry.pull(first, &pull).await.map(|()| false)
            }
            Operation::List { repository } => registry.list(first, repository).await.map(|()| false),
            Operation::MoveTag { image } => self.move_tag(first, image).await,
            Operation::ReadTag => self.read_tag(first).await.map(|()| false),
        }
    }

    async fn move_tag(&self, first: usize, image: &Image) -> Result<bool, Trouble> {
        let place = TagName { repository: self.repository(MOVING), tag: MOVING.to_owned() };
        self.tag.lock().sent(image.digest.clone());
        // All versions have the same blobs.
        let has_blobs = self.tag.lock().floor().is_some();
        if has_blobs {
            self.registry.put_manifest(first, &place, image).await
        } else {
            self.registry.push(first, &place, image).await
        }
    }

    /// Reads the tag from one node only, so that the result shows whether this node is up to date.
    async fn read_tag(&self, node: usize) -> Result<(), Trouble> {
        let repository = self.repository(MOVING);
        let floor = self.tag.lock().floor();
        let read = self.registry.only(node).manifest(0, &repository, MOVING).await;
        let (shown, warned) = match read {
            Ok(reply) => (Some(sha256(&reply.body)), reply.header("warning").is_some()),
            Err(trouble) if trouble.status == Some(404) => (None, false),
            Err(trouble) if self.registry.mode == Mode::ThroughUrl => return Err(trouble),
            // This node cannot respond, so ask another one, as a client would.
            Err(_) => return self.registry.manifest(node + 1, &repository, MOVING).await.map(drop),
        };
        let name = self.registry.nodes.get(node).map_or("?", |node| node.name.as_str());
        self.tag.lock().judge(floor, name, shown.as_deref(), warned);
        Ok(())
    }

    /// Updates the ledger and the moving tag.
    fn record(&self, operation: &Operation, done: &Result<bool, Trouble>) {
        let outcome = done.as_ref().map_or_else(|trouble| trouble.outcome, |_| Outcome::Ok);
        match operation {
            Operation::Push { place, image } => self.ledger.lock().add(place.clone(), image, outcome),
            Operation::MoveTag { .. } => {
                self.tag.lock().settled(outcome, done.as_ref().is_ok_and(|is_disputed| *is_disputed));
            }
            Operation::Pull { .. } | Operation::List { .. } | Operation::ReadTag => {}
        }
    }
}

impl Operation {
    fn kind(&self) -> OperationKind {
        match self {
            Self::Push { .. } => OperationKind::Push,
            Self::Pull { by_tag: true, .. } => OperationKind::PullByTag,
            Self::Pull { by_tag: false, .. } => OperationKind::PullByDigest,
            Self::List { .. } => OperationKind::List,
            Self::MoveTag { .. } => OperationKind::MoveTag,
            Self::ReadTag => OperationKind::ReadTag,
        }
    }
}

impl LoadClient {
    /// The pause between two operations. It limits how much a drill writes to disks, and the precision of the gaps.
    fn pace(self) -> Duration {
        Duration::from_millis(match self {
            Self::Pusher(_) | Self::Mover => 100,
            Self::Puller | Self::Reader => 40,
            Self::Lister => 250,
        })
    }

    /// The time between the starts of two operations with `--through-url`, and how many may be in progress. Together,
    /// the clients open about 50 connections per second.
    fn fixed_pace(self) -> (Duration, usize) {
        let (every_ms, in_progress_max) = match self {
            Self::Pusher(_) => (250, IN_PROGRESS_MAX),
            Self::Puller => (200, IN_PROGRESS_MAX),
            Self::Lister => (1_000, IN_PROGRESS_MAX),
            Self::Reader => (100, IN_PROGRESS_MAX),
            // The versions of the tag must have an order.
            Self::Mover => (250, 1),
        };
        (Duration::from_millis(every_ms), in_progress_max)
    }

    /// The next operation; `None` if there is nothing to do yet.
    fn plan(self, rehearsal: &Rehearsal, number: usize, base: &Image, random: &mut StdRng) -> Option<Operation> {
        match self {
            Self::Pusher(pusher) => {
                let place = TagName {
                    repository: rehearsal.repository(format_args!("app-{pusher}")),
                    tag: format!("t{number}"),
                };
                Some(Operation::Push { place, image: new_image(random) })
            }
            Self::Puller => {
                let pushed = rehearsal.ledger.lock().any(random)?;
                Some(Operation::Pull { pushed, by_tag: random.random() })
            }
            Self::Lister => {
                let pushed = rehearsal.ledger.lock().any(random)?;
                Some(Operation::List { repository: pushed.place.repository })
            }
            Self::Mover => Some(Operation::MoveTag { image: base.variant(&rehearsal.tag.lock().next().to_string()) }),
            Self::Reader => rehearsal.tag.lock().floor().map(|_| Operation::ReadTag),
        }
    }

    async fn work(self, rehearsal: &Rehearsal, over: &AtomicBool) -> anyhow::Result<()> {
        let mut random = rand::make_rng::<StdRng>();
        let base = new_image(&mut random);
        let mut number = 0;
        while !over.load(Ordering::Relaxed) {
            if let Some(operation) = self.plan(rehearsal, number, &base, &mut random) {
                rehearsal.perform(&operation).await;
                number += 1;
            }
            rehearsal.require_room()?;
            tokio::time::sleep(self.pace()).await;
        }
        Ok(())
    }

    /// Starts operations on time even while earlier ones hang, as independent users do. A client that waited would send
    /// the fewest requests during an outage, and miss its end.
    async fn work_at_fixed_pace(self, rehearsal: &Arc<Rehearsal>, over: &AtomicBool) -> anyhow::Result<()> {
        let mut random = rand::make_rng::<StdRng>();
        let base = new_image(&mut random);
        let (every, in_progress_max) = self.fixed_pace();
        let mut ticks = tokio::time::interval(every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut in_progress = JoinSet::new();
        let mut number = 0;
        while !over.load(Ordering::Relaxed) {
            ticks.tick().await;
            while let Some(ended) = in_progress.try_join_next() {
                ended?;
            }
            if in_progress.len() < in_progress_max
                && let Some(operation) = self.plan(rehearsal, number, &base, &mut random)
            {
                let rehearsal = Arc::clone(rehearsal);
                in_progress.spawn(async move { rehearsal.perform(&operation).await });
                number += 1;
            }
            rehearsal.require_room()?;
        }
        while let Some(ended) = in_progress.join_next().await {
            ended?;
        }
        Ok(())
    }
}

impl Load {
    /// Starts the clients.
    pub(super) fn start(rehearsal: &Arc<Rehearsal>) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let mut clients = JoinSet::new();
        let mode = rehearsal.registry.mode;
        let (pushers, pullers, readers) = match mode {
            Mode::Members => (PUSHERS, PULLERS, READERS),
            Mode::ThroughUrl => (1, 1, 1),
        };
        let pushers = (0..pushers).map(LoadClient::Pusher);
        let pullers = std::iter::repeat_n(LoadClient::Puller, pullers);
        let readers = std::iter::repeat_n(LoadClient::Reader, readers);
        for client in pushers.chain(pullers).chain(readers).chain([LoadClient::Lister, LoadClient::Mover]) {
            let rehearsal = Arc::clone(rehearsal);
            let over = Arc::clone(&over);
            clients.spawn(async move {
                match mode {
                    Mode::Members => client.work(&rehearsal, &over).await,
                    Mode::ThroughUrl => client.work_at_fixed_pace(&rehearsal, &over).await,
                }
            });
        }
        Self { over, clients }
    }

    /// Waits until the clients have finished their current operations.
    ///
    /// # Errors
    /// A client ended early, so the figures are incomplete.
    pub(super) async fn end(mut self) -> anyhow::Result<()> {
        self.over.store(true, Ordering::Relaxed);
        while let Some(ended) = self.clients.join_next().await {
            ended.context("a client of the load")??;
        }
        Ok(())
    }

    /// Waits until a client ends by itself, which should never happen.
    pub(super) async fn broken(&mut self) -> anyhow::Error {
        match self.clients.join_next().await {
            Some(Ok(Err(error))) => error,
            Some(Ok(Ok(()))) | None => anyhow::anyhow!("the load ended early"),
            Some(Err(error)) => anyhow::Error::from(error).context("a client of the load"),
        }
    }
}

/// An image that no registry has yet.
fn new_image(random: &mut StdRng) -> Image {
    Image::of_layers(vec![random_bytes(random, LAYER_BYTES)])
}

fn given_up(operation: &Operation) -> Trouble {
    let changes = matches!(operation.kind(), OperationKind::Push | OperationKind::MoveTag);
    let outcome = if changes { Outcome::Unknown } else { Outcome::Failed };
    Trouble { outcome, status: None, reason: format!("did not finish within {} s", OPERATION_WITHIN.as_secs()) }
}
