//! Robots as Git declares them.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::Value;

use super::installation::{Login, printed};
use crate::wait::until_ok;

/// How soon a declared change must be in force.
const IN_FORCE_WITHIN: Duration = Duration::from_secs(120);

pub(super) struct Robot {
    pub(super) name: &'static str,
    pub(super) token: String,
    pub(super) document: Value,
}

impl Robot {
    /// Makes a token and its document. No registry knows them yet.
    pub(super) async fn new(name: &'static str) -> anyhow::Result<Self> {
        let made: Value = serde_json::from_str(&printed(&["robot", "add", name, "--print", "--json"]).await?)?;
        let token = made["token"].as_str().context("no token")?.to_owned();
        let document = serde_saphyr::from_str(made["document"].as_str().context("no document")?)?;
        Ok(Self { name, token, document })
    }

    /// Waits until its token is accepted.
    pub(super) async fn is_accepted(&self, login: &Login) -> anyhow::Result<()> {
        self.gets(login, 200).await
    }

    /// Waits until its token is refused.
    pub(super) async fn is_refused(&self, login: &Login) -> anyhow::Result<()> {
        self.gets(login, 401).await
    }

    async fn gets(&self, login: &Login, wanted: u16) -> anyhow::Result<()> {
        let client = login.client.clone().logged_in(self.name, &self.token);
        until_ok(IN_FORCE_WITHIN, &format!("robot/{} gets {wanted}", self.name), async || {
            let status = client.get("/v2/").await?.status;
            ensure!(status == wanted, "it gets {status}");
            Ok(())
        })
        .await
    }
}
