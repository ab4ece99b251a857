//! The leader's task that gives the chart's scanner its key, and turns what goes wrong with scans into problems.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use actix_web::web::Data;
use anyhow::Context as _;
use flotilla_raft::{Actor, DocumentCondition, DocumentKind, DocumentName, LONG_ROUND, Task, WholeState as _, actor};
use flotilla_storage::StorageError;
use uuid::Uuid;

use super::enforcement::NoWebhook;
use super::notes::last_report;
use super::work::database_flaw;
use crate::admission::workloads::RunningScans;
use crate::documents::in_force::Versioned;
use crate::documents::parse_all;
use crate::documents::policy::{Mode, Policy};
use crate::documents::proposal::Proposal;
use crate::documents::scan_limit::FLAWS;
use crate::documents::scan_settings::ScanSettings;
use crate::documents::scanner::ScannerKeys;
use crate::node::Node;
use crate::process::blocking::blocking;
use crate::process::problems::{Problem, ProblemKind};
use crate::registry::other_clusters::contacts::Aged;
use crate::trust::scanning::key::ScannerKey;
use crate::trust::scanning::protocol::ScannerReport;
use crate::trust::scanning::summary::RESCAN_AFTER_MS;

/// The pause between two rounds of the task.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// How often Kubernetes is asked about the Secret and the webhooks.
const ASK_EVERY: Duration = Duration::from_secs(20);

/// How often the images in use are counted if the registry does not change, and how long their lists may take.
const COUNT_EVERY: Duration = Duration::from_secs(60);
const LISTS_WITHIN: Duration = Duration::from_secs(10 * 60);

/// The pause after a count is at least this many times as long as the count.
const COUNT_PAUSE_FACTOR: u32 = 30;

/// After this time without a report, the scanner counts as stopped.
const SILENT_AFTER: Duration = Duration::from_secs(60);

/// After this time without a review, webhooks that cannot be seen count as missing.
const UNCALLED_AFTER: Duration = Duration::from_secs(5 * 60);

/// How long a new image may wait for its scan.
const WAIT_MAX: Duration = Duration::from_secs(15 * 60);

/// The most vulnerabilities that are reported as problems.
const FINDINGS_MAX: usize = 10;

const READ_ITS_LOG: &str = "Read the scanner's log, and see `flotilla scanner status`";

/// Starts the task.
pub(crate) fn start(node: &Data<Node>) {
    node.tasks.spawn("scans", |task| run(node.clone(), task));
}

async fn run(node: Data<Node>, task: Task) {
    let mut oversight = Oversight::default();
    loop {
        task.begin(LONG_ROUND);
        let mut problems = Ok(Vec::new());
        if node.consensus.is_leader() {
            problems = oversight.look(&node).await;
        } else {
            oversight = Oversight::default();
        }
        *node.scanning.counts.lock() = oversight.running.as_ref().map(counts).unwrap_or_default();
        task.report(problems.map(|problems| *node.scanning.problems.lock() = problems));
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// What the leader remembers between two rounds.
#[derive(Default)]
struct Oversight {
    leads_since: Option<Instant>,
    /// The last report, and when it was made. It outlasts the node that received it.
    heard: Option<(Instant, ScannerReport)>,
    asked_at: Option<Instant>,
    key_trouble: Option<String>,
    no_webhook: Option<NoWebhook>,
    running: Option<RunningScans>,
    /// When the images in use may be counted again, and the revision of the last count.
    next_count: Option<(Instant, u64)>,
}

impl Oversight {
    async fn look(&mut self, node: &Data<Node>) -> anyhow::Result<Vec<Problem>> {
        let leads_for = self.leads_since.get_or_insert_with(Instant::now).elapsed();
        let of = node.clone();
        let read = blocking(move || {
            let registry = of.consensus.registry();
            let policies = of.documents.policies_at(registry, of.consensus.applied_index())?;
            let settings = of.documents.settings(registry).map(|settings| settings.scanning()).unwrap_or_default();
            Ok::<_, StorageError>((of.documents.scanner(registry)?, policies, settings))
        });
        let (keys, policies, settings) = read.await??;
        let is_enforcing = policies.iter().any(|policy| policy.mode == Mode::Enforce);
        let is_time = self.asked_at.is_none_or(|at| at.elapsed() >= ASK_EVERY);
        if is_time || keys.content.login.is_none() {
            self.key_trouble = provide_key(node, &keys).await.err().map(|error| format!("{error:#}"));
        }
        if is_time {
            self.asked_at = Some(Instant::now());
            self.no_webhook = if is_enforcing { NoWebhook::find(node).await } else { None };
        }

        let mut problems = Vec::new();
        if let Some(lack) = self.no_webhook
            && (lack == NoWebhook::NotInstalled || (lack == NoWebhook::NeverCalled && leads_for > UNCALLED_AFTER))
        {
            problems.extend(lack.problem(&policies));
        }
        let now_ms = node.consensus.now_ms();
        if let Some(trouble) = &self.key_trouble {
            problems.push(stopped(trouble, "docs/reference/signatures-and-scans.md explains the scanner's key"));
        } else if keys.content.login.is_some() {
            let expected_for = leads_for.min(Duration::from_millis(now_ms.abs_diff(keys.since_ms)));
            problems.extend(scanner_problem(self.hear(node).await.as_ref(), expected_for, &settings, now_ms));
        } else if keys.content.awaits_key {
            let remedy = "Give it the other site's new key, or make one, with `flotilla scanner init`. To do without \
                          a scanner, run `flotilla scanner retire-key`";
            problems.push(stopped(
                "the scanner cannot log in, because its key was retired at another site, or in a backup",
                remedy,
            ));
        } else if let Some(policy) = policies.iter().find(|policy| policy.requires_scans()) {
            let remedy = "Set the chart's value scanner.enabled, or run `flotilla scanner init`";
            problems.push(stopped(&format!("policy/{} requires scans, but there is no scanner", policy.name), remedy));
        }

        let expects_scanner = keys.content.login.is_some() || keys.content.awaits_key;
        if expects_scanner || policies.iter().any(Policy::requires_scans) {
            self.count(node).await;
        } else {
            self.running = None;
        }
        problems.extend(self.running.iter().flat_map(|running| running_problems(running, now_ms)));
        Ok(problems)
    }

    async fn hear(&mut self, node: &Node) -> Option<Aged<ScannerReport>> {
        if let Some(Aged { contact, age }) = last_report(node).await
            && self.heard.as_ref().is_none_or(|(at, _)| age <= at.elapsed())
        {
            self.heard = Instant::now().checked_sub(age).map(|at| (at, contact));
        }
        self.heard.clone().map(|(at, contact)| Aged { contact, age: at.elapsed() })
    }

    /// Reads the scans of the images in use, as often as that is cheap.
    async fn count(&mut self, node: &Node) {
        let began = Instant::now();
        let revision = node.consensus.applied_index();
        if let Some((earliest, counted)) = self.next_count {
            let due = if counted == revision { earliest + COUNT_EVERY } else { earliest };
            if began < due {
                return;
            }
        }
        let mut running = node.workloads.scans(LISTS_WITHIN).await;
        // An API server that is away must not end an alert.
        if running.images.is_empty()
            && !running.warnings.is_empty()
            && let Some(earlier) = self.running.take()
        {
            running.images = earlier.images;
        }
        self.running = Some(running);
        self.next_count = Some((
            Instant::now() + (COUNT_PAUSE_FACTOR * began.elapsed()).clamp(2 * LOOK_EVERY, LISTS_WITHIN),
            revision,
        ));
    }
}

/// Creates the Secret with the scanner's key and registers the key, if the chart asks for that and the registry has none.
async fn provide_key(node: &Node, keys: &Versioned<ScannerKeys>) -> anyhow::Result<()> {
    let Some((installation, name)) = node.installation.as_ref().zip(node.config.kubernetes.scanner_secret.as_ref())
    else {
        return Ok(());
    };
    let registry = node.consensus.registry().clone();
    // A new leader, or a backup that is on its way, may have a key that `keys` lacks.
    node.consensus.read_barrier().await?;
    let latest = blocking(move || {
        Ok::<_, StorageError>((
            registry.restore()?,
            registry.document_at(&DocumentName::default_of(DocumentKind::Scanner), u64::MAX)?,
        ))
    });
    let (restore, document) = latest.await??;
    let revision = document.filter(|(_, version)| version.text.is_some()).map_or(0, |(revision, _)| revision);
    if restore.is_locked() || revision != keys.revision {
        return Ok(());
    }
    let registration = async {
        let Some(pem) = installation.scanner_key(name).await? else {
            installation.store_scanner_key(name, ScannerKey::generate(&keys.content)?).await?;
            return Ok(None);
        };
        ScannerKey::parse(&pem)?.registration(&keys.content)
    };
    if let Some(text) = registration.await.with_context(|| format!("cannot use the scanner's Secret {name}"))? {
        let condition = Some(DocumentCondition::At(revision));
        let proposal = Proposal { put: parse_all(&text)?, condition, ..Proposal::default() };
        let command = proposal.command(&node.consensus, &node.documents).await?;
        actor::on_behalf_of(Actor::Operator.into(), node.consensus.propose(Uuid::new_v4(), command)).await?.result?;
        tracing::info!(name, "registered the scanner's key");
    }
    Ok(())
}

fn stopped(message: &str, remedy: &str) -> Problem {
    Problem::new(ProblemKind::ScannerStopped, "", message, remedy)
}

/// What is wrong according to the scanner's last report. `expected_for` says how long it has had to send one.
pub(crate) fn scanner_problem(
    heard: Option<&Aged<ScannerReport>>,
    expected_for: Duration,
    settings: &ScanSettings,
    now_ms: u64,
) -> Option<Problem> {
    if heard.map_or(expected_for, |heard| heard.age) > SILENT_AFTER {
        let remedy = "Start it, or read its log. If it is gone for good, run `flotilla scanner retire-key`";
        return Some(stopped("the scanner is silent, so new images and new vulnerabilities are not scanned", remedy));
    }
    let report = &heard?.contact;
    let behind = |message: String| Some(Problem::new(ProblemKind::ScannerBehind, "", message, READ_ITS_LOG));
    let trouble = report.trouble.as_deref();
    let Some(database_ms) = report.database_ms else {
        return Some(stopped(
            &format!("the scanner cannot scan: {}", trouble.unwrap_or("it has no database")),
            READ_ITS_LOG,
        ));
    };
    if let Some(flaw) = database_flaw(settings, database_ms, now_ms) {
        let remedy = "Let Trivy update its database, or provide a newer one";
        return Some(stopped(&format!("the scanner signs nothing, because {flaw}"), remedy));
    }
    if let Some(trouble) = trouble {
        return behind(format!("the scanner is in trouble: {trouble}"));
    }
    if report.java_index_ms.is_some_and(|built_ms| settings.is_outdated(built_ms, now_ms)) {
        let message =
            "images with JAR files are not scanned, because the Java index is older than scanning.max_database_age";
        return behind(message.to_owned());
    }
    if report.longest_wait_seconds > WAIT_MAX.as_secs() || report.round_seconds > RESCAN_AFTER_MS / 1000 {
        return behind(format!("the scanner has fallen behind, and at least {} images are waiting", report.waiting));
    }
    behind(format!("the scanner cannot scan {}", report.unreachable.first()?))
}

fn running_problems(running: &RunningScans, now_ms: u64) -> Vec<Problem> {
    let mut affected = BTreeMap::<&str, Vec<&str>>::new();
    for image in &running.images {
        for id in &image.new_findings {
            affected.entry(id).or_default().push(&image.image);
        }
    }
    let mut problems = Vec::new();
    for (id, images) in affected.into_iter().rev().take(FINDINGS_MAX) {
        let more = if images.len() > 1 { format!(" and {} more", images.len() - 1) } else { String::new() };
        let (message, command) = if FLAWS.contains(&id) {
            (format!("the scan of {}{more} is no longer complete: {id}", images[0]), "scanner status".to_owned())
        } else {
            (format!("the new critical finding {id} is in use: {}{more}", images[0]), format!("running --cve {id}"))
        };
        let remedy =
            format!("Update the images that `flotilla {command}` lists, or accept the finding with an exception");
        problems.push(Problem::new(ProblemKind::NewCriticalFinding, id, message, remedy));
    }
    let is_old = |scanned_ms: u64| scanned_ms + 2 * RESCAN_AFTER_MS < now_ms;
    if let Some(image) = running.images.iter().find(|image| image.scanned_ms.is_some_and(is_old)) {
        let message = format!("{} is in use, but its last result is more than two days old", image.image);
        problems.push(Problem::new(ProblemKind::ScannerBehind, "running images", message, READ_ITS_LOG));
    }
    if let Some(warning) = running.warnings.first() {
        let message = format!("new findings in running images may go unnoticed: {warning}");
        problems.push(Problem::new(ProblemKind::ScannerBehind, "clusters", message, "See `flotilla running`"));
    }
    problems
}

/// The values of the metric.
fn counts(running: &RunningScans) -> Vec<(&'static str, usize)> {
    let mut counts = BTreeMap::from(["new_critical", "critical", "unknown", "not_critical"].map(|result| (result, 0)));
    for image in &running.images {
        let result = if !image.new_findings.is_empty() {
            "new_critical"
        } else if image.is_critical {
            "critical"
        } else if image.gap.is_some() {
            "unknown"
        } else {
            "not_critical"
        };
        *counts.entry(result).or_default() += 1;
    }
    counts.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_or_slow_scanner_is_a_problem() {
        let problem = |heard: Option<(u64, ScannerReport)>, expected_s| {
            let heard = heard.map(|(age_s, contact)| Aged { contact, age: Duration::from_secs(age_s) });
            let found = scanner_problem(heard.as_ref(), Duration::from_secs(expected_s), &ScanSettings::default(), 1);
            found.map(|problem| problem.name).unwrap_or_default()
        };
        let well = ScannerReport { database_ms: Some(1), ..ScannerReport::default() };
        assert_eq!(problem(None, 10), "");
        assert_eq!(problem(None, 100), "scanner_stopped");
        assert_eq!(problem(Some((10, well.clone())), 100), "");
        assert_eq!(problem(Some((100, well.clone())), 10), "scanner_stopped");
        assert_eq!(
            problem(Some((1, ScannerReport { longest_wait_seconds: 1000, ..well.clone() })), 1),
            "scanner_behind"
        );
        assert_eq!(problem(Some((1, ScannerReport { round_seconds: 90_000, ..well })), 1), "scanner_behind");
    }
}
