//! Finds the credentials for a request: in the upstream's file, or through the helper that this file names.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use parking_lot::Mutex;

use crate::documents::upstreams::Upstream;
use crate::values::credential_helper::CredentialHelper;
use crate::values::credentials::{DockerConfig, NoCredentials, Secret, Stored};

/// How long the answer of a helper is used. Helpers do not say when it expires.
const ANSWER_LASTS: Duration = Duration::from_secs(60);

/// How long a helper that has failed is left alone.
const FAILURE_LASTS: Duration = Duration::from_secs(5);

/// A helper runs at most this often for a host, however many requests are refused.
const RUNS_EVERY: Duration = Duration::from_secs(1);

/// How long a node waits for a helper. Clients give up after 30 seconds.
const HELPER_LIMIT: Duration = Duration::from_secs(15);

/// The last answer of a helper, and when it came. It is locked while the helper runs, so that it only runs once.
type LastAnswer = Arc<tokio::sync::Mutex<Option<(Instant, Result<Secret, NoCredentials>)>>>;

/// The credentials for the upstreams of one client.
pub(super) struct Keychain {
    /// The data directory, if this is a node.
    data_dir: Option<PathBuf>,
    /// By the helper and the host that it was asked about.
    answers: Mutex<HashMap<(String, String), LastAnswer>>,
}

impl Keychain {
    pub(super) fn new(data_dir: Option<PathBuf>) -> Self {
        Self { data_dir, answers: Mutex::default() }
    }

    /// The credentials for a repository; `None` if the upstream has no file of them. `since`: what a helper answered
    /// before then was refused.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(super) async fn find(
        &self,
        upstream: &Upstream,
        repository: &str,
        since: Option<Instant>,
    ) -> anyhow::Result<Option<Result<Secret, NoCredentials>>> {
        let Some(file) = upstream.credentials.clone() else { return Ok(None) };
        let (image, data_dir) = (format!("{}/{repository}", upstream.host()), self.data_dir.clone());
        let stored = tokio::task::spawn_blocking(move || anyhow::Ok(read(&file, data_dir.as_deref())?.find(&image)));
        Ok(Some(match stored.await?? {
            Ok(Stored::Secret(secret)) => Ok(secret),
            Ok(Stored::Helper { name, server }) => self.ask(name, server, since).await?,
            Err(reason) => Err(reason),
        }))
    }

    /// Whether any helper has been asked.
    pub(super) fn uses_helpers(&self) -> bool {
        !self.answers.lock().is_empty()
    }

    async fn ask(
        &self,
        name: String,
        server: String,
        since: Option<Instant>,
    ) -> anyhow::Result<Result<Secret, NoCredentials>> {
        let last = self.answers.lock().entry((name.clone(), server.clone())).or_default().clone();
        let mut last = last.lock_owned().await;
        if let Some((at, answer)) = last.clone() {
            let is_usable = match &answer {
                Ok(_) => at.elapsed() < ANSWER_LASTS && since.is_none_or(|since| at > since),
                Err(_) => at.elapsed() < FAILURE_LASTS,
            };
            if is_usable {
                return Ok(answer);
            }
            tokio::time::sleep(RUNS_EVERY.saturating_sub(at.elapsed())).await;
        }
        let is_node = self.data_dir.is_some();
        // The thread keeps the lock, even if this request is cancelled.
        let asked = tokio::task::spawn_blocking(move || {
            let answer = run(&name, &server, is_node);
            *last = Some((Instant::now(), answer.clone()));
            answer
        });
        Ok(asked.await?)
    }
}

/// Reads a file of credentials. Blocks.
fn read(file: &Path, data_dir: Option<&Path>) -> anyhow::Result<DockerConfig> {
    // Otherwise, a document could name a helper through a blob that somebody has pushed.
    if let (Some(Ok(data_dir)), Ok(real)) = (data_dir.map(Path::canonicalize), file.canonicalize())
        && real.starts_with(data_dir)
    {
        return DockerConfig::read(file).and_then(|config| {
            ensure!(!config.names_helpers(), "{}: a file that names helpers must be outside data_dir", file.display());
            Ok(config)
        });
    }
    DockerConfig::read(file)
}

/// Asks a helper. Blocks.
fn run(name: &str, server: &str, is_node: bool) -> Result<Secret, NoCredentials> {
    let helper = CredentialHelper::named(name);
    let answer = helper.and_then(|helper| if is_node { helper.unattended(HELPER_LIMIT) } else { helper }.get(server));
    match answer {
        Ok(Some((name, secret))) => Ok(Secret::of_helper(&name, secret)),
        Ok(None) => Err(NoCredentials::UnknownToHelper),
        Err(error) if is_node => {
            // Only operators should learn what it has printed.
            tracing::error!(host = server, reason = format!("{error:#}"), "a credential helper has failed");
            Err(NoCredentials::HelperFailedOnNode)
        }
        Err(error) => Err(NoCredentials::HelperFailed(format!("{error:#}"))),
    }
}
