//! A second site that follows the registry. Its clock stays behind when the registry's moves on.

use anyhow::{Result, ensure};

use super::inventory::Inventory;
use super::observed::Life;
use crate::client::Client;
use crate::cluster::{Cluster, Options};
use crate::fixture::SOON;
use crate::wait::until_ok;

impl Life {
    /// Starts the second site, unless it runs.
    pub(super) async fn start_standby(&mut self) -> Result<()> {
        if self.standby.is_some() {
            return Ok(());
        }
        self.standby = Some(Cluster::start(Options { nodes: 1, ..Options::default() }).await?);
        self.point_standby().await
    }

    async fn point_standby(&self) -> Result<()> {
        let Some(standby) = &self.standby else { return Ok(()) };
        standby
            .client()
            .apply(&format!("{{kind: follow, name: life, urls: {:?}}}", self.world.registry.cluster.urls()))
            .await?;
        Ok(())
    }

    /// Lets it follow a restored registry, which it must not do by itself.
    pub(super) async fn reconnect_standby(&self) -> Result<()> {
        let Some(client) = self.standby.as_ref().map(Cluster::client) else { return Ok(()) };
        self.point_standby().await?;
        until_ok(SOON, "the second site stops", async || {
            let list = client.get("/api/v1/follows").await?.json();
            ensure!(list["follows"][0]["state"] == "stopped", "{list}");
            Ok(())
        })
        .await?;
        client.post("/api/v1/follows/life/resume").await?.expect(&[200])?;
        Ok(())
    }

    /// It gets the same tags, images and blocks, and nothing of the cache.
    pub(super) async fn check_standby(&self) -> Result<()> {
        let Some(client) = self.standby.as_ref().map(Cluster::client) else { return Ok(()) };
        until_ok(SOON, "the second site catches up", async || self.compare_standby(&client).await).await
    }

    async fn compare_standby(&self, client: &Client) -> Result<()> {
        let list = client.get("/api/v1/follows").await?.json();
        ensure!(list["follows"][0]["state"] == "following", "{list}");
        let mut copy = Inventory::read(client, &Inventory::default()).await?;
        let mut held = self.model.held.clone();
        held.tags.retain(|(repository, _), _| !repository.is_cached());
        held.manifests.retain(|(repository, _)| !repository.is_cached());
        let tags =
            |of: &Inventory| Vec::from_iter(of.tags.iter().map(|(key, it)| (*key, it.manifest, it.pushed.clone())));
        ensure!(tags(&copy) == tags(&held), "it has {:?} instead of {:?}", copy.tags, held.tags);
        ensure!(copy.blocks == held.blocks, "it blocks {:?} instead of {:?}", copy.blocks, held.blocks);
        ensure!(
            copy.manifests.is_superset(&held.manifests),
            "it only has {:?} of {:?}",
            copy.manifests,
            held.manifests
        );
        copy.verify_blobs(client).await?;
        for &(repository, manifest) in &held.manifests {
            ensure!(
                manifest.blobs().into_iter().all(|blob| copy.blobs.contains(&(repository, blob))),
                "{manifest:?} lacks a blob"
            );
        }
        // A block keeps its evidence.
        ensure!(copy.manifests == held.manifests || !held.blocks.is_empty(), "it still has {:?}", copy.manifests);
        Ok(())
    }
}
