//! The OpenID Connect issuer of `tests/tools/issuer`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use serde_json::Value;
use tempfile::TempDir;

use crate::client::plain_http;
use crate::fixture::SOON;
use crate::ports;
use crate::process::{Process, Signal};
use crate::wait::until_ok;
use crate::webhooks::Files;

/// Its program, for [`crate::tools::find`].
pub const PROGRAM: &str = "issuer/issuer.mjs";

/// The secret of its client `flotilla`. It has characters that must be encoded.
pub const CLIENT_SECRET: &str = "client+secret/=";

/// A running issuer. Dropping it ends it.
#[derive(Debug)]
pub struct Issuer {
    /// Where it listens.
    pub url: String,
    http: reqwest::Client,
    process: Process,
    folder: TempDir,
}

impl Issuer {
    /// Starts one for programs, which get their tokens without a browser.
    pub async fn start(program: PathBuf, tls: Option<&Files>) -> Result<Self> {
        Self::start_with(program, tls, "").await
    }

    /// Starts one at which people can log in to this registry, if the registry calls it `corp`.
    pub async fn start_for(program: PathBuf, registry_url: &str) -> Result<Self> {
        Self::start_with(program, None, &format!("{registry_url}/login/callback/corp")).await
    }

    async fn start_with(program: PathBuf, tls: Option<&Files>, redirect_uri: &str) -> Result<Self> {
        let port = ports::free(1)?[0];
        let folder = tempfile::tempdir()?;
        let log = File::create(folder.path().join("log"))?;
        let mut command = Command::new("node");
        command.arg(program).arg(port.to_string()).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        command.env("REDIRECT_URI", redirect_uri);
        let mut scheme = "http";
        let mut http = plain_http(SOON);
        if let Some(tls) = tls {
            command.arg(&tls.cert).arg(&tls.key);
            let authority = reqwest::Certificate::from_pem(&fs::read(&tls.authority)?)?;
            (scheme, http) =
                ("https", reqwest::Client::builder().no_proxy().timeout(SOON).tls_certs_only([authority]).build()?);
        }
        let process = Process::start(command).context("node")?;
        let issuer = Self { url: format!("{scheme}://127.0.0.1:{port}"), http, process, folder };
        until_ok(SOON, "the issuer answers", async || issuer.token("https://any.example").await).await?;
        Ok(issuer)
    }

    /// The documents that let its people log in to a registry: Alice may manage all repositories, and Bob may do nothing. The
    /// secret is in the file `corp-client`.
    pub fn documents(&self, registry_url: &str) -> String {
        format!(
            "kind: issuer
name: corp
url: {}
audience: flotilla
username: preferred_username
login: {{registry_url: '{registry_url}', secret: corp-client, token_lifetime: 7d}}
groups:
- {{name: payments, claims: {{realm_access.roles: payments}}}}
- {{name: ops, claims: {{groups: ops}}}}
---
kind: access
rules:
- {{who: ['group:payments'], may: manage, repositories: ['**']}}
- {{who: [anonymous], may: audit}}
",
            self.url
        )
    }

    /// A token for the client `alice`.
    pub async fn token(&self, audience: &str) -> Result<String> {
        let form = format!("grant_type=client_credentials&resource={audience}");
        let request = self.http.post(format!("{}/token", self.url)).basic_auth("alice", Some("secret"));
        let request = request.header("content-type", "application/x-www-form-urlencoded").body(form);
        let answer: Value = request.send().await?.error_for_status()?.json().await?;
        Ok(answer["access_token"].as_str().context("a token")?.to_owned())
    }

    /// How often its keys were fetched.
    pub fn fetches(&self) -> Result<usize> {
        Ok(fs::read_to_string(self.folder.path().join("log"))?.matches("GET /jwks flotilla/").count())
    }

    /// Sends it a signal.
    pub fn send(&mut self, signal: Signal) -> Result<()> {
        Ok(self.process.send(signal)?)
    }
}

/// A directory for `--secrets-dir`, with this as the secret `corp-client`.
pub fn secrets_dir(secret: &str) -> Result<TempDir> {
    let folder = tempfile::tempdir()?;
    fs::create_dir(folder.path().join("issuers"))?;
    fs::write(folder.path().join("issuers/corp-client"), format!("{secret}\n"))?;
    Ok(folder)
}
