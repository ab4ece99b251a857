//! docker's credential helpers: programs that keep passwords in a keychain. Secrets only pass through pipes.

use std::fmt;
use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde::Deserialize;
use serde_json::json;

use super::Credentials;

/// How long a helper may take. It may ask for the passphrase of its keychain.
const LIMIT: Duration = Duration::from_secs(120);

/// The longest answer, in bytes.
const ANSWER_MAX: u64 = 1 << 20;

/// What a helper prints for a host that it does not know.
const NOT_FOUND: &str = "credentials not found";

/// A program on the `PATH`. All methods block.
pub(super) struct CredentialHelper(String);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperAnswer {
    username: String,
    secret: String,
}

impl CredentialHelper {
    /// The helper that docker's file calls by this name.
    pub(super) fn named(name: &str) -> anyhow::Result<Self> {
        ensure!(!name.contains('/'), "docker's config.json has a path where the name of a credential helper belongs");
        Ok(Self(format!("docker-credential-{name}")))
    }

    pub(super) fn get(&self, host: &str) -> anyhow::Result<Option<Credentials>> {
        let Some(answer) = self.run("get", host.to_owned())? else { return Ok(None) };
        // The error of the parser could quote the password.
        let HelperAnswer { username, secret } =
            serde_json::from_slice(&answer).ok().with_context(|| format!("cannot parse the answer of {self}"))?;
        // Some helpers answer with empty fields for a host that they do not know.
        Ok((!secret.is_empty()).then_some(Credentials { name: username, password: secret }))
    }

    pub(super) fn store(&self, host: &str, Credentials { name, password }: &Credentials) -> anyhow::Result<()> {
        let request = json!({ "ServerURL": host, "Username": name, "Secret": password });
        self.run("store", request.to_string())?.map(drop).with_context(|| format!("{self} did not store the login"))
    }

    pub(super) fn erase(&self, host: &str) -> anyhow::Result<()> {
        self.run("erase", host.to_owned()).map(drop)
    }

    /// Returns the answer; `None` if the helper does not know the host.
    fn run(&self, action: &str, request: String) -> anyhow::Result<Option<Vec<u8>>> {
        let child = Command::new(&self.0).arg(action).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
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
        let Ok(answer) = receiver.recv_timeout(LIMIT) else {
            let _ = child.kill().and_then(|()| child.wait());
            bail!("{self} has not answered within {} s: is its keychain locked?", LIMIT.as_secs());
        };
        let (status, answer) = (child.wait()?, answer?);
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
        out.write_str(&self.0)
    }
}
