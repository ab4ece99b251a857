//! Finds the credentials for a request: in the upstream's file, or through the helper that this file names.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::documents::upstreams::Upstream;
use crate::values::credential_helper::CredentialHelper;
use crate::values::credentials::{DockerConfig, NoCredentials, RemoteLogin, Stored, check_source};

/// How long the answer of a helper is used. Helpers do not say when it expires.
const ANSWER_LASTS: Duration = Duration::from_secs(60);

/// How long a helper that has failed is left alone.
const FAILURE_LASTS: Duration = Duration::from_secs(5);

/// A helper runs at most this often for a host, however many requests are refused.
const RUNS_EVERY: Duration = Duration::from_secs(1);

/// How long a helper may run on a node.
const HELPER_TIMEOUT: Duration = Duration::from_secs(30);

/// How long after its start requests wait for a helper, and for one that failed the last time. Three nodes may try in turn,
/// and clients give up after 30 seconds.
const WAITED_FOR: Duration = Duration::from_secs(8);
const WAITED_FOR_AGAIN: Duration = Duration::from_secs(1);

/// The runs of a helper for one host. There is only one at a time.
#[derive(Default)]
struct Runs {
    /// The last answer, and when it came.
    last: Option<(Instant, Result<RemoteLogin, NoCredentials>)>,
    /// Until when requests wait for the run in progress, if there is one.
    awaited_until: Option<tokio::time::Instant>,
}

impl Runs {
    fn is_due(&self, since: Option<Instant>) -> bool {
        self.awaited_until.is_none()
            && self.last.as_ref().is_none_or(|(at, answer)| match answer {
                Ok(_) => at.elapsed() > ANSWER_LASTS || since.is_some_and(|since| *at < since),
                Err(_) => at.elapsed() > FAILURE_LASTS,
            })
    }
}

/// The credentials for the upstreams of one client.
pub(super) struct Keychain {
    /// The data directory, if this is a node.
    data_dir: Option<PathBuf>,
    /// By the host of an upstream and the name of its helper.
    runs: Mutex<HashMap<(String, String), watch::Sender<Runs>>>,
}

impl Keychain {
    pub(super) fn new(data_dir: Option<PathBuf>) -> Self {
        Self { data_dir, runs: Mutex::default() }
    }

    /// The credentials for a repository; `None` if the upstream has no file of them. `since`: what a helper answered
    /// before then was refused.
    pub(super) async fn find(
        &self,
        upstream: &Upstream,
        repository: &str,
        since: Option<Instant>,
    ) -> anyhow::Result<Option<Result<RemoteLogin, NoCredentials>>> {
        let Some(file) = upstream.credentials.clone() else { return Ok(None) };
        let image = format!("{}/{repository}", upstream.host());
        let data_dir = self.data_dir.clone();
        let stored = tokio::task::spawn_blocking(move || anyhow::Ok(read(&file, data_dir.as_deref())?.find(&image)));
        Ok(Some(match stored.await?? {
            Ok(Stored::Login(secret)) => Ok(secret),
            Ok(Stored::Helper { name, server, fallback }) => {
                self.ask(upstream.host().to_owned(), name, server, since).await.or_else(|reason| fallback.ok_or(reason))
            }
            Err(reason) => Err(reason),
        }))
    }

    /// Whether a helper has been asked about this upstream.
    pub(super) fn has_helper(&self, upstream: &Upstream) -> bool {
        let host = upstream.host();
        self.runs.lock().keys().any(|(known, _)| *known == host)
    }

    async fn ask(
        &self,
        host: String,
        name: String,
        server: String,
        since: Option<Instant>,
    ) -> Result<RemoteLogin, NoCredentials> {
        let runs = self.runs.lock().entry((host, name.clone())).or_default().clone();
        let mut changes = runs.subscribe();
        let is_node = self.data_dir.is_some();
        runs.send_if_modified(|state| {
            let is_due = state.is_due(since);
            if is_due {
                let has_failed = matches!(state.last, Some((_, Err(NoCredentials::HelperFailedOnNode))));
                let wait = if has_failed { WAITED_FOR_AGAIN } else { WAITED_FOR };
                let pause =
                    state.last.as_ref().map_or(Duration::ZERO, |(at, _)| RUNS_EVERY.saturating_sub(at.elapsed()));
                state.awaited_until = Some(tokio::time::Instant::now() + wait);
                let runs = runs.clone();
                // Not a blocking task, for which a node would wait when it stops.
                std::thread::spawn(move || {
                    std::thread::sleep(pause);
                    let answer = run(&name, &server, is_node);
                    runs.send_replace(Runs { last: Some((Instant::now(), answer)), awaited_until: None });
                });
            }
            is_due
        });

        let until = if is_node { changes.borrow().awaited_until } else { None };
        let ended = async { changes.wait_for(|state| state.awaited_until.is_none()).await.map(drop) };
        let _ = match until {
            Some(until) => tokio::time::timeout_at(until, ended).await.unwrap_or(Ok(())),
            None => ended.await,
        };
        // An earlier password may still be valid.
        runs.borrow().last.as_ref().map_or(Err(NoCredentials::HelperIsSlow), |(_, answer)| answer.clone())
    }
}

/// Reads a file of credentials. Does blocking I/O.
fn read(file: &Path, data_dir: Option<&Path>) -> anyhow::Result<DockerConfig> {
    let config = DockerConfig::read(file).map_err(|error| match check_source(file) {
        // Earlier releases stored a password that was pasted in place of the path, and the error would repeat it.
        Err(reason) if data_dir.is_some() => anyhow!("`credentials` of the upstream: {reason}"),
        _ => error,
    })?;
    // Otherwise, a document could name a helper through a blob that somebody has pushed.
    if let (Some(Ok(data_dir)), Ok(real)) = (data_dir.map(Path::canonicalize), file.canonicalize()) {
        let is_allowed = !real.starts_with(data_dir) || !config.names_helpers();
        ensure!(is_allowed, "{}: a file that names helpers must be outside data_dir", file.display());
    }
    Ok(config)
}

/// Asks a helper. Does blocking I/O.
fn run(name: &str, server: &str, is_node: bool) -> Result<RemoteLogin, NoCredentials> {
    let helper = CredentialHelper::named(name);
    let answer = helper.and_then(|helper| if is_node { helper.unattended(HELPER_TIMEOUT) } else { helper }.get(server));
    match answer {
        Ok(Some((name, secret))) => Ok(RemoteLogin::of_helper(&name, secret)),
        Ok(None) => Err(NoCredentials::UnknownToHelper),
        Err(error) if is_node => {
            // Only operators should learn what it has printed.
            tracing::error!(host = server, reason = format!("{error:#}"), "a credential helper has failed");
            Err(NoCredentials::HelperFailedOnNode)
        }
        Err(error) => Err(NoCredentials::HelperFailed(format!("{error:#}"))),
    }
}
