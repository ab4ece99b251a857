//! docker's credential helpers: programs that keep passwords in a keychain, or get them from a cloud. Secrets only pass
//! through pipes.

use std::fmt;
use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use serde_json::json;

use super::lenient;

/// How long a helper may take. It may ask for the passphrase of its keychain.
const LIMIT: Duration = Duration::from_secs(120);

/// The longest answer, in bytes.
const ANSWER_MAX: u64 = 1 << 20;

/// What a helper prints for a host that it does not know.
const NOT_FOUND: &str = "credentials not found";

/// How often to look whether a helper that has answered has also ended.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// A program on the `PATH`. All methods block.
pub(crate) struct CredentialHelper {
    program: String,
    limit: Duration,
    /// Whether somebody sees what it prints besides its answer.
    is_attended: bool,
}

impl CredentialHelper {
    /// The helper that docker's file calls by this name.
    pub(crate) fn named(name: &str) -> anyhow::Result<Self> {
        ensure!(!name.contains('/'), "docker's config.json has a path where the name of a credential helper belongs");
        Ok(Self { program: format!("docker-credential-{name}"), limit: LIMIT, is_attended: true })
    }

    /// The same helper for a server: it has a shorter time limit, and cannot write to the log.
    pub(crate) fn unattended(self, limit: Duration) -> Self {
        Self { limit, is_attended: false, ..self }
    }

    /// Whether the `PATH` has it.
    pub(crate) fn is_installed(&self) -> bool {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path).any(|folder| folder.join(&self.program).is_file())
    }

    /// The name and the password for a host; `None` if the helper does not know it.
    pub(crate) fn get(&self, host: &str) -> anyhow::Result<Option<(String, String)>> {
        let Some(answer) = self.run("get", host.to_owned())? else { return Ok(None) };
        let answer = lenient::json(&answer);
        ensure!(answer.is_object(), "cannot parse the answer of {self}");
        let [name, secret] =
            ["Username", "Secret"].map(|name| lenient::field(&answer, name).as_str().unwrap_or_default());
        // Some helpers answer with empty fields for a host that they do not know.
        Ok((!secret.is_empty()).then(|| (name.to_owned(), secret.to_owned())))
    }

    /// Stores the name and the password for a host.
    pub(crate) fn store(&self, host: &str, name: &str, password: &str) -> anyhow::Result<()> {
        let request = json!({ "ServerURL": host, "Username": name, "Secret": password });
        self.run("store", request.to_string())?.map(drop).with_context(|| format!("{self} did not store the login"))
    }

    /// Deletes what it has for a host.
    pub(crate) fn erase(&self, host: &str) -> anyhow::Result<()> {
        self.run("erase", host.to_owned()).map(drop)
    }

    /// Returns the answer; `None` if the helper does not know the host.
    fn run(&self, action: &str, request: String) -> anyhow::Result<Option<Vec<u8>>> {
        let (began, mut command) = (Instant::now(), Command::new(&self.program));
        if !self.is_attended {
            command.stderr(Stdio::null());
        }
        let child = command.arg(action).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.with_context(|| {
            format!(
                "cannot run {self}: install it, or remove it from `credsStore` or `credHelpers` in docker's config.json"
            )
        })?;
        let (mut input, output) = child.stdin.take().zip(child.stdout.take()).expect("both are pipes");
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            // If the helper does not read this, its exit status says why.
            let _ = input.write_all(request.as_bytes());
            drop(input);
            let mut answer = Vec::new();
            let _ = sender.send(output.take(ANSWER_MAX).read_to_end(&mut answer).map(|_| answer));
        });
        let answer = receiver.recv_timeout(self.limit);
        while child.try_wait()?.is_none() && began.elapsed() < self.limit {
            std::thread::sleep(LOOK_EVERY);
        }
        let (Ok(answer), Some(status)) = (answer, child.try_wait()?) else {
            let _ = child.kill().and_then(|()| child.wait());
            let guess = if self.is_attended { ": is its keychain locked?" } else { "" };
            bail!("{self} has not answered within {} s{guess}", self.limit.as_secs());
        };
        let answer = answer?;
        if status.success() {
            return Ok(Some(answer));
        }
        let reason = String::from_utf8_lossy(&answer);
        // JSON is no reason, and may contain the password.
        let reason = reason.split(['{', '\n']).next().unwrap_or_default();
        ensure!(reason.contains(NOT_FOUND), "`{self} {action}` failed ({status}) {reason:.200}");
        Ok(None)
    }
}

impl fmt::Display for CredentialHelper {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.program)
    }
}
