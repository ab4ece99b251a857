//! `flotilla scanner run`: asks the registry what to scan, and works through that.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use tokio::time::sleep;

use super::backlog::{JobUrgency, ScanBacklog, ScanLane, WaitingJob};
use super::connection::ScannerConnection;
use super::scan::{JobResult, ScanAttempt, ScanOptions};
use super::socket::{Frames, RELEASE, TrivyRequest, TrivyState};
use crate::client::api::{self, Node};
use crate::documents::scan_limit::DeniedSeverity;
use crate::process::backoff::Backoff;
use crate::process::signals;
use crate::terminal::output::{complain, progress};
use crate::trust::scanning::findings;
use crate::trust::scanning::key::ScannerKey;
use crate::trust::scanning::protocol::{NewsCursor, NewsRequest, ScannerReport};
use crate::trust::scanning::summary::OUTCOME_RULES;

/// The pause between two rounds. Only what is due is scanned, so most rounds find nothing.
const ROUND_PAUSE: Duration = Duration::from_secs(15 * 60);

/// How often idle loops look at the backlog, and how often the key and Trivy's database are looked at.
const POLL_EVERY: Duration = Duration::from_millis(200);
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How long Trivy's process may take to say how it is.
const STATE_TIMEOUT: Duration = Duration::from_secs(10);

/// The longest pause after a failed request.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// For how long a round may fail before that is reported. Until then, it may only be an election.
const ROUND_FAILS_FOR: Duration = Duration::from_secs(60);

/// The settings of the scanner. The help of `flotilla scanner run` explains them.
pub(crate) struct Scanner {
    pub(crate) key_file: PathBuf,
    pub(crate) options: ScanOptions,
    pub(crate) trust_trivy: bool,
    pub(crate) node: Node,
}

impl Scanner {
    /// Scans until the process is told to stop.
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        signals::stop_request()?.run_until_cancelled(self.run_with_each_key()).await.unwrap_or(Ok(()))
    }

    async fn run_with_each_key(&self) -> anyhow::Result<()> {
        let file = &self.key_file;
        let is_missing = || matches!(file.try_exists(), Ok(false));
        if is_missing() {
            complain(format_args!("waiting for the key in {}; see `flotilla scanner init --help`", file.display()));
            until(|| !is_missing()).await;
        }
        loop {
            let unusable =
                || format!("cannot read the scanner's key in {}; see `flotilla scanner init --help`", file.display());
            let pem = tokio::fs::read(file).await.with_context(unusable)?;
            let scanner = RunningScanner {
                settings: self,
                registry: ScannerConnection::new(&self.node, ScannerKey::parse(&pem).with_context(unusable)?),
                trivy: RefCell::new(self.trivy_state().await?),
                backlog: RefCell::default(),
                is_accepted: Cell::new(false),
                round_began: Cell::new(None),
                round_error: RefCell::default(),
            };
            let work = async {
                tokio::join!(
                    scanner.follow_news(),
                    scanner.make_rounds(),
                    scanner.work(ScanLane::Quick),
                    scanner.work(ScanLane::Any)
                )
            };
            tokio::select! {
                _ = work => {}
                changed = scanner.watch_until_key_changes(&pem) => changed?,
            }
        }
    }

    async fn trivy_state(&self) -> anyhow::Result<TrivyState> {
        let key_file = std::path::absolute(&self.key_file)?;
        let asked = async {
            let mut frames = Frames::ask(&self.options.socket, &TrivyRequest::State { key_file }).await?;
            let state: TrivyState = frames.receive_json().await?;
            ensure!(state.release == RELEASE, "`flotilla scanner trivy` runs another release: restart it");
            Ok(state)
        };
        let state = tokio::time::timeout(STATE_TIMEOUT, asked)
            .await
            .context("`flotilla scanner trivy` does not answer")
            .flatten();
        let state =
            state.unwrap_or_else(|error| TrivyState { trouble: Some(format!("{error:#}")), ..TrivyState::default() });
        ensure!(
            !state.can_read_key || self.trust_trivy,
            "Trivy could read the scanner's key: run `flotilla scanner trivy` as another user or in another container. To \
             only try the scanner, add --trust-trivy"
        );
        Ok(state)
    }
}

/// The state of the loops, which share one thread.
struct RunningScanner<'a> {
    settings: &'a Scanner,
    registry: ScannerConnection,
    trivy: RefCell<TrivyState>,
    backlog: RefCell<ScanBacklog>,
    /// Whether the registry has accepted the last report, with its key and its database.
    is_accepted: Cell<bool>,
    round_began: Cell<Option<Instant>>,
    /// Since when the round cannot continue, and why.
    round_error: RefCell<Option<(Instant, String)>>,
}

impl RunningScanner<'_> {
    /// The time of the database; `None` while nothing can be scanned.
    fn database_ms(&self) -> Option<u64> {
        if self.is_accepted.get() { self.trivy.borrow().database_ms } else { None }
    }

    async fn watch_until_key_changes(&self, pem: &[u8]) -> anyhow::Result<()> {
        while !tokio::fs::read(&self.settings.key_file)
            .await
            .is_ok_and(|now| now != pem && ScannerKey::parse(&now).is_ok())
        {
            sleep(LOOK_EVERY).await;
            let state = self.settings.trivy_state().await?;
            if self.trivy.replace(state.clone()) != state {
                self.backlog.borrow_mut().end_pauses();
            }
        }
        Ok(())
    }

    fn report(&self) -> ScannerReport {
        let TrivyState { database_ms, java_index_ms, mut trouble, .. } = self.trivy.borrow().clone();
        if let Some((since, error)) = &*self.round_error.borrow()
            && since.elapsed() > ROUND_FAILS_FOR
        {
            trouble.get_or_insert_with(|| error.clone());
        }
        ScannerReport {
            database_ms,
            java_index_ms,
            rules: OUTCOME_RULES,
            trouble: trouble.map(|text| format!("{text:.500}")),
            round_seconds: self.round_began.get().map_or(0, |began| began.elapsed().as_secs()),
            ..self.backlog.borrow().report()
        }
    }

    async fn follow_news(&self) {
        let mut cursor = NewsCursor::default();
        let mut backoff = Backoff::new(api::PAUSE, PAUSE_MAX);
        let mut last_error = String::new();
        loop {
            let trivy = self.trivy.borrow().clone();
            let request = NewsRequest { report: self.report(), cursor: cursor.clone(), waits: self.is_accepted.get() };
            let has_changed =
                || *self.trivy.borrow() != trivy || (request.report.waiting > 0 && self.backlog.borrow().is_empty());
            let answer = tokio::select! {
                answer = self.registry.news(&request) => answer,
                () = until(has_changed) => continue,
            };
            match answer {
                Ok(news) => {
                    if !self.is_accepted.replace(true) {
                        progress("The scanner is ready.");
                    }
                    self.backlog.borrow_mut().add(news.awaited, JobUrgency::Awaited);
                    self.backlog.borrow_mut().add(news.pushed, JobUrgency::Pushed);
                    cursor = news.cursor;
                    backoff.reset();
                    last_error.clear();
                }
                Err(error) => {
                    self.is_accepted.set(false);
                    let text = match trivy.trouble.clone() {
                        Some(trouble) if trivy.database_ms.is_none() => trouble,
                        _ => format!("{:#}", error),
                    };
                    if text != last_error {
                        complain(format_args!("{text}; trying again"));
                        last_error = text;
                    }
                    let _ = tokio::time::timeout(backoff.advance(), until(has_changed)).await;
                }
            }
        }
    }

    async fn make_rounds(&self) {
        let mut warnings = Vec::new();
        let mut after = None;
        let mut made_with = None;
        loop {
            until(|| self.database_ms().is_some()).await;
            let Some(database_ms) = self.database_ms() else { continue };
            let has_other_database = || self.database_ms().is_some_and(|now| now != database_ms);
            // What runs comes first with each new database.
            if made_with.replace(database_ms) != Some(database_ms) {
                after = None;
            }
            self.round_began.set(self.round_began.get().or(Some(Instant::now())));
            let page = match self.registry.round(database_ms, after.as_deref()).await {
                Ok(page) => page,
                Err(error) => {
                    let text = format!("cannot list the images that are due: {error:#}");
                    complain(format_args!("{text}; trying again"));
                    self.round_error.borrow_mut().get_or_insert((Instant::now(), text));
                    let _ = tokio::time::timeout(PAUSE_MAX, until(has_other_database)).await;
                    continue;
                }
            };
            self.round_error.take();
            if after.is_none() {
                for warning in page.warnings.iter().filter(|warning| !warnings.contains(*warning)) {
                    complain(format_args!("warning: {warning}"));
                }
                warnings = page.warnings;
            }
            self.backlog.borrow_mut().add(page.jobs, JobUrgency::Round);
            until(|| !self.backlog.borrow().has_round() || has_other_database()).await;
            after = page.next;
            if after.is_none() {
                self.round_began.set(None);
                let _ = tokio::time::timeout(ROUND_PAUSE, until(has_other_database)).await;
            }
        }
    }

    async fn work(&self, lane: ScanLane) {
        loop {
            let next =
                self.database_ms().and_then(|database_ms| Some((database_ms, self.backlog.borrow_mut().begin(lane)?)));
            let Some((database_ms, begun)) = next else {
                sleep(POLL_EVERY).await;
                continue;
            };
            let attempt = ScanAttempt {
                registry: &self.registry,
                options: &self.settings.options,
                job: &begun.job,
                database_ms,
                is_only_pushed: begun.urgency == JobUrgency::Pushed,
                is_repeated: begun.failures > 0,
            };
            let result = attempt.run(lane).await;
            self.conclude(begun, result);
        }
    }

    fn conclude(&self, mut ended: WaitingJob, result: anyhow::Result<JobResult>) {
        let mut backlog = self.backlog.borrow_mut();
        let error = result.as_ref().err().map(|error| format!("{error:#}"));
        match result {
            Ok(JobResult::Skipped) => {}
            Ok(JobResult::Split(jobs)) => backlog.add(jobs, ended.urgency),
            Ok(JobResult::Deferred) => {
                ended.is_large = true;
                backlog.put(ended.clone());
            }
            Ok(JobResult::Stored(summary)) => {
                let limit = if summary.is_about_image() { None } else { Some(summary.reason.clone()) };
                backlog.note_scan(&ended.job, limit);
                let [critical, high] = [DeniedSeverity::Critical, DeniedSeverity::High]
                    .map(|severity| findings::count(summary.findings.iter().filter(|it| it.severity == severity)));
                let counts = format!("{critical} critical, {high} high");
                progress(format_args!("Scanned {}: {}.", ended.job, summary.shortcoming().unwrap_or(counts)));
            }
            Err(error) => complain(format_args!("cannot scan {}: {error:#}", ended.job)),
        }
        backlog.end(ended, error);
    }
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL_EVERY).await;
    }
}
