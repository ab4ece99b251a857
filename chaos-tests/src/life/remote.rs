//! Adds, switches off and retires the second Kubernetes cluster, which the registry only knows through its reporter.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::observed::Life;
use super::operation::RemoteState;
use super::world::REMOTE;
use crate::fixture::SOON;
use crate::wait::until_ok;

/// More than three reports take.
const SILENCE: Duration = Duration::from_secs(20 * 60);

impl Life {
    pub(super) async fn switch_remote(&mut self, state: RemoteState) -> Result<()> {
        match state {
            RemoteState::On if !self.model.is_remote_on => {
                self.world.registry.client.apply(&format!("kind: cluster\nname: {REMOTE}\n")).await?;
                self.model.documents.expects_remote = true;
                self.model.is_remote_on = true;
                self.world.start_reporter()?;
                self.wait_for_remote().await
            }
            RemoteState::Off if self.model.is_remote_on => {
                self.model.is_remote_on = false;
                self.world.stop_reporter();
                // Until the cluster counts as silent, each run of retention would wait for half a minute.
                self.world.pass(SILENCE).await?;
                self.wait_for_remote().await
            }
            RemoteState::Retired if self.model.documents.expects_remote => {
                self.model.documents.expects_remote = false;
                self.model.is_remote_on = false;
                self.world.stop_reporter();
                self.world.registry.run(&["delete", &format!("cluster/{REMOTE}"), "--yes"], "").await?;
                self.forget_remote_pods().await
            }
            _ => Ok(()),
        }
    }

    /// Connects the reporter to a restored registry. A backup has no reports.
    pub(super) async fn reconnect_remote(&mut self) -> Result<()> {
        if !self.model.is_remote_on {
            return self.forget_remote_pods().await;
        }
        self.world.start_reporter()?;
        self.wait_for_remote().await
    }

    async fn forget_remote_pods(&mut self) -> Result<()> {
        self.model.pods.retain(|pod| !pod.is_remote);
        self.world.set_pods(&self.model.pods).await
    }

    async fn wait_for_remote(&self) -> Result<()> {
        let is_silent = !self.model.is_remote_on;
        until_ok(SOON, if is_silent { "the cluster is silent" } else { "the cluster reports" }, async || {
            let list: Value = self.world.registry.ask(&["reporter", "list"]).await?;
            ensure!(list["clusters"][0]["silent"] == is_silent, "{list}");
            Ok(())
        })
        .await
    }
}
