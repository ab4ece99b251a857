//! docker's credential helpers: programs that keep passwords in a keychain, or get them from a cloud. Secrets only pass
//! through pipes.

use std::fmt;
use std::io::{Read, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::json;

use super::lenient;

/// How long a helper may take. It may ask for the passphrase of its keychain.
const LIMIT: Duration = Duration::from_secs(120);

/// The longest answer, in bytes.
const ANSWER_MAX: u64 = 1 << 20;

/// What a helper prints for a host that it does not know.
const NOT_FOUND: &str = "credentials not found";

/// How often to look whether a helper has ended, and how long reading its output may take after that.
const LOOK_EVERY: Duration = Duration::from_millis(5);
const READ_WITHIN: Duration = Duration::from_secs(2);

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

    /// Adapts this helper for a server: it gets another time limit, and its complaints become part of the error.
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
        let began = Instant::now();
        let mut command = Command::new(&self.program);
        if !self.is_attended {
            command.stderr(Stdio::piped()).process_group(0);
        }
        let child = command.arg(action).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.with_context(|| {
            format!(
                "cannot run {self}: install it as an executable, or remove it from `credsStore` or `credHelpers` in docker's \
                 config.json"
            )
        })?;
        let output = Printed::by(child.stdout.take());
        let errors = Printed::by(child.stderr.take());
        if let Some(mut input) = child.stdin.take() {
            // If the helper does not read this, its exit status says why.
            std::thread::spawn(move || input.write_all(request.as_bytes()));
        }
        while child.try_wait()?.is_none() && began.elapsed() < self.limit {
            std::thread::sleep(LOOK_EVERY);
        }
        let Some(status) = child.try_wait()? else {
            if !self.is_attended {
                // A script's programs, too.
                let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
            }
            let _ = child.kill().and_then(|()| child.wait());
            let guess = if self.is_attended { ": is its keychain locked?" } else { "" };
            bail!("{self} has not answered within {} s{guess}", self.limit.as_secs());
        };
        let answer = output.all();
        if status.success() {
            return Ok(Some(answer));
        }
        let printed = [answer, errors.all()].map(|printed| String::from_utf8_lossy(&printed).into_owned());
        // JSON is no reason, and may contain the password.
        let reason = printed.each_ref().map(|printed| printed.split('{').next().unwrap_or_default().trim()).join(" ");
        ensure!(reason.contains(NOT_FOUND), "`{self} {action}` failed ({status}) {:.400}", reason.trim());
        Ok(None)
    }
}

/// What a program writes to a pipe.
struct Printed(Receiver<Vec<u8>>);

impl Printed {
    fn by(pipe: Option<impl Read + Send + 'static>) -> Self {
        let (sender, receiver) = mpsc::channel();
        if let Some(mut pipe) = pipe.map(|pipe| pipe.take(ANSWER_MAX)) {
            std::thread::spawn(move || {
                let mut piece = [0; 4096];
                while let Ok(length @ 1..) = pipe.read(&mut piece)
                    && sender.send(piece[..length].to_vec()).is_ok()
                {}
            });
        }
        Self(receiver)
    }

    /// Call this once the program has ended. It may have left the pipe open in a daemon.
    fn all(self) -> Vec<u8> {
        let until = Instant::now() + READ_WITHIN;
        std::iter::from_fn(|| self.0.recv_timeout(until.saturating_duration_since(Instant::now())).ok())
            .flatten()
            .collect()
    }
}

impl fmt::Display for CredentialHelper {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.program)
    }
}
