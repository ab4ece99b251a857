//! Background tasks. Each has a name, and records how its last round ended, so that operators can see which one fails.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a round may take if the task only makes a few calls or reads.
pub const SHORT_ROUND: Duration = Duration::from_secs(60);

/// How long a round may take if the task may work through all blobs or repositories.
pub const LONG_ROUND: Duration = Duration::from_secs(60 * 60);

/// Rounds begin at multiples of this, so that tasks wake up together. Waking a thread costs more than most rounds do.
const ROUNDS_BEGIN_EVERY: Duration = Duration::from_millis(250);

/// Background tasks that stop together. Cheap to clone.
#[derive(Clone)]
pub struct Tasks {
    records: Arc<Mutex<BTreeMap<&'static str, TaskRecord>>>,
    stopped: watch::Sender<bool>,
    created: Instant,
}

/// A round of a task that has failed.
#[derive(Debug, Clone)]
pub struct RoundFailure {
    /// When it failed.
    pub time: SystemTime,
    /// Why it failed.
    pub error: String,
}

/// How the rounds of a task have ended.
#[derive(Debug, Clone, Default)]
pub struct TaskRecord {
    /// When a round last succeeded.
    pub last_success: Option<SystemTime>,
    /// When a round last failed, and why.
    pub last_error: Option<RoundFailure>,
    /// Since when all rounds have failed; `None` if the last one succeeded.
    pub failing_since: Option<SystemTime>,
    /// Whether the task has panicked, so that there will be no more rounds.
    pub has_crashed: bool,
    /// The round in progress, if its task has reported the beginning.
    round: Option<RunningRound>,
}

/// When a round began, and how long it may take.
#[derive(Debug, Clone, Copy)]
struct RunningRound {
    began: Instant,
    limit: Duration,
}

impl TaskRecord {
    /// How long the round in progress has taken, if that is longer than it should.
    pub fn hangs_for(&self) -> Option<Duration> {
        let RunningRound { began, limit } = self.round?;
        let taken = began.elapsed();
        if taken > limit { Some(taken) } else { None }
    }
}

/// The handle with which a running task reports its rounds. Cheap to clone.
#[derive(Clone)]
pub struct Task {
    name: &'static str,
    tasks: Tasks,
}

impl Default for Tasks {
    fn default() -> Self {
        Self { records: Arc::default(), stopped: watch::Sender::new(false), created: Instant::now() }
    }
}

impl Tasks {
    /// Runs a task that has a loop of its own. [`Tasks::stop`] drops it wherever it waits.
    pub fn spawn<F: Future<Output = ()> + Send + 'static>(&self, name: &'static str, run: impl FnOnce(Task) -> F) {
        self.records.lock().entry(name).or_default();
        let task = Task { name, tasks: self.clone() };
        self.spawn_boxed(task.clone(), Box::pin(run(task)));
    }

    /// Not generic, so that it is only compiled once.
    fn spawn_boxed(&self, task: Task, running: BoxFuture<'static, ()>) {
        let running = AssertUnwindSafe(running).catch_unwind();
        let mut stopped = self.stopped.subscribe();
        tokio::spawn(async move {
            tokio::select! {
                _ = stopped.wait_for(|stopped| *stopped) => {}
                ended = running => if ended.is_err() {
                    task.report(Err("it has crashed: restart this node, and report a bug"));
                    task.tasks.records.lock().entry(task.name).or_default().has_crashed = true;
                },
            }
        });
    }

    /// Runs `round` on a part of the node now, and again after each `pause`. A round hangs if it takes longer than
    /// [`SHORT_ROUND`], or than ten pauses.
    pub fn every<P, F, E>(&self, name: &'static str, pause: Duration, part: &P, round: fn(P) -> F)
    where
        P: Clone + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        self.every_within(name, pause, SHORT_ROUND.max(10 * pause), part, round);
    }

    /// Runs `round` on a part of the node now, and again after each `pause`, or up to 250 ms sooner. A round hangs if it
    /// takes longer than `limit`.
    pub fn every_within<P, F, E>(
        &self,
        name: &'static str,
        pause: Duration,
        limit: Duration,
        part: &P,
        round: fn(P) -> F,
    ) where
        P: Clone + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        let part = part.clone();
        self.spawn(name, |task| async move {
            loop {
                task.begin(limit);
                let round = round(part.clone());
                task.report(round.await);
                tokio::time::sleep(task.tasks.aligned(pause)).await;
            }
        });
    }

    /// Shortens a pause that begins now, so that it ends at a multiple of [`ROUNDS_BEGIN_EVERY`]. A pause that could
    /// lose more than half of its length stays as it is.
    fn aligned(&self, pause: Duration) -> Duration {
        if pause < 2 * ROUNDS_BEGIN_EVERY {
            return pause;
        }
        let end = self.created.elapsed().saturating_add(pause);
        let excess_ns = end.as_nanos() % ROUNDS_BEGIN_EVERY.as_nanos();
        pause - Duration::from_nanos(excess_ns as u64)
    }

    /// Stops all tasks, including those that are spawned later.
    pub fn stop(&self) {
        self.stopped.send_replace(true);
    }

    /// The records of all tasks, by name.
    pub fn records(&self) -> BTreeMap<&'static str, TaskRecord> {
        self.records.lock().clone()
    }
}

impl Task {
    /// Records that a round begins. The task hangs if it has not reported its end within `limit`.
    pub fn begin(&self, limit: Duration) {
        let round = RunningRound { began: Instant::now(), limit };
        self.tasks.records.lock().entry(self.name).or_default().round = Some(round);
    }

    /// Records a round that succeeded.
    pub fn succeeded(&self) {
        self.report(Ok::<_, &str>(()));
    }

    /// Records how a round ended. An error that repeats itself is logged once.
    pub fn report(&self, round: Result<(), impl Display>) {
        let now = SystemTime::now();
        let mut records = self.tasks.records.lock();
        let record = records.entry(self.name).or_default();
        record.round = None;
        let Err(error) = round else {
            record.last_success = Some(now);
            record.failing_since = None;
            return;
        };

        let error = format!("{error:#}");
        let is_same_error = record.last_error.as_ref().is_some_and(|last| last.error == error);
        if record.failing_since.is_none() || !is_same_error {
            tracing::warn!(task = self.name, error, "a background task failed");
        }
        record.failing_since.get_or_insert(now);
        record.last_error = Some(RoundFailure { time: now, error });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_fails_until_its_next_success_and_keeps_its_last_error() {
        let task = Task { name: "repair", tasks: Tasks::default() };
        let record = || task.tasks.records()["repair"].clone();
        task.report(Err("first"));
        let since = record().failing_since;
        task.report(Err("second"));
        assert!(since.is_some() && record().failing_since == since && record().last_success.is_none());
        task.succeeded();
        assert!(record().failing_since.is_none() && record().last_success.is_some());
        assert_eq!(record().last_error.unwrap().error, "second");
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_that_does_not_end_hangs_but_a_long_pause_does_not() {
        let tasks = Tasks::default();
        tasks.every("stuck", Duration::from_secs(1), &(), |()| std::future::pending::<Result<(), String>>());
        tasks.every("rare", 100 * LONG_ROUND, &(), |()| std::future::ready(Ok::<_, String>(())));
        tokio::time::sleep(SHORT_ROUND / 2).await;
        assert_eq!(tasks.records()["stuck"].hangs_for(), None);
        tokio::time::sleep(LONG_ROUND).await;
        assert!(tasks.records()["stuck"].hangs_for().is_some() && tasks.records()["rare"].hangs_for().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn long_pauses_end_together_and_never_later_than_asked() {
        let tasks = Tasks::default();
        let ms = Duration::from_millis;
        assert_eq!(tasks.aligned(ms(1000)), ms(1000));
        tokio::time::advance(ms(30)).await;
        assert_eq!(tasks.aligned(ms(1000)), ms(970));
        assert_eq!(tasks.aligned(ms(1100)), ms(970));
        assert_eq!(tasks.aligned(ms(250)), ms(250));
    }

    #[tokio::test]
    async fn a_crash_is_recorded_and_a_stop_drops_the_other_tasks() {
        let tasks = Tasks::default();
        let (held, dropped) = tokio::sync::oneshot::channel::<()>();
        tasks.spawn("crashes", |_| async { unreachable!("on purpose") });
        tasks.spawn("waits", |_| std::future::pending::<()>().map(|()| drop(held)));
        tokio::task::yield_now().await;
        assert!(tasks.records()["crashes"].has_crashed);
        tasks.stop();
        assert!(tokio::time::timeout(Duration::from_secs(60), dropped).await.is_ok());
    }
}
