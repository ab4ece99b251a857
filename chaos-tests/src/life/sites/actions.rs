//! Performs the steps.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use reqwest::Method;
use serde_json::json;

use super::pair::Pair;
use super::rules::{ONE_LEADER_WITHIN, SiteRule};
use super::site::{PairedSite, REPOSITORY, SavedSite, TIMEOUT};
use super::step::{PairAction, Release, SiteAction, SiteName, SiteStep, TagAction};
use crate::client::Way;
use crate::cluster::Cluster;
use crate::image::{Image, sha256};
use crate::namespaces;
use crate::wait::until_ok;

/// Large enough to be stored as a file. Two layers fill the quota.
const LAYER_BYTES: usize = 40_000;
const QUOTA: &str = "{kind: retention, quotas: [{path: team, limit: 100KB}]}";

const RETENTION: &str = "{kind: retention, rules: [{repositories: 'team/**', keep_newest: 1}]}";

/// What a site may answer to a change: it follows, hands over, or has no room.
const REFUSALS: [u16; 3] = [403, 413, 503];

impl Pair {
    pub(super) async fn perform(&mut self, step: SiteStep) -> Result<()> {
        match step {
            SiteStep::Tag(action, tag) => self.change_tag(action, tag).await,
            SiteStep::Site(action, name) => self.change_site(action, name).await,
            SiteStep::Pair(PairAction::HandOver) => self.hand_over().await,
            SiteStep::Pair(PairAction::InterruptHandOver) => self.interrupt_hand_over().await,
            SiteStep::Pair(PairAction::DeleteRepository) => self.delete_repository("").await,
            SiteStep::Pair(PairAction::EraseRepository) => self.delete_repository(" --erase").await,
            SiteStep::Pair(PairAction::Mend) => {
                self.mend();
                Ok(())
            }
            SiteStep::Pair(PairAction::Settle) => self.settle().await,
        }
    }

    pub(super) fn mend(&self) {
        self.sites.iter().for_each(|site| site.entrance.set_cut(false));
    }

    async fn change_tag(&mut self, action: TagAction, tag: Release) -> Result<()> {
        if action == TagAction::Retain {
            return self.retain(tag).await;
        }
        if action == TagAction::LoseBlob {
            return self.lose_blob(tag).await;
        }
        for &name in SiteName::ALL {
            let digest = self[name].tags_at(None).await?.0.remove(&tag.to_string());
            match (action, digest) {
                (TagAction::Push, _) => self.push_to(name, tag).await?,
                (TagAction::Untag, Some(_)) => self.delete(name, &tag.to_string()).await?,
                (TagAction::Delete, Some(digest)) => self.delete_image(name, &digest).await?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Pushes a new image, unless the site refuses that.
    pub(super) async fn push_to(&mut self, name: SiteName, tag: Release) -> Result<()> {
        let image = Image::random(&mut rand::rng(), &[LAYER_BYTES]);
        let layer = image.blobs.iter().find(|blob| blob.len() == LAYER_BYTES).context("a layer")?;
        self.layers.insert(image.digest.clone(), sha256(layer));
        match self[name].client.push(REPOSITORY, &tag.to_string(), &image, Way::Put).await {
            Ok(_) => drop(self[name].images.insert(image.digest)),
            Err(error) => ensure!(error.status().is_some_and(|status| REFUSALS.contains(&status)), "{error}"),
        }
        Ok(())
    }

    pub(super) async fn delete(&mut self, name: SiteName, reference: &str) -> Result<()> {
        let reply = self[name].client.delete(&format!("/v2/{REPOSITORY}/manifests/{reference}")).await?;
        if reply.expect(&[202, 403, 404, 503])?.status == 202 {
            self.deleted.insert(reference.to_owned());
        }
        Ok(())
    }

    async fn delete_image(&mut self, name: SiteName, image: &str) -> Result<()> {
        let is_source = self.steady_leader().await? == Some(name);
        self.delete(name, image).await?;
        if is_source { self.check_withdrawn(name, std::slice::from_ref(&self.layers[image])).await } else { Ok(()) }
    }

    async fn delete_repository(&mut self, options: &str) -> Result<()> {
        let leader = self.steady_leader().await?;
        let mut withdrawn = Vec::new();
        for (image, layer) in &self.layers {
            if let Some(leader) = leader
                && self[leader.other()].has_image(image).await?
            {
                withdrawn.push(layer.clone());
            }
        }
        self.deleted.extend(self.layers.keys().cloned());
        for site in &self.sites {
            if site.takes_pushes().await? {
                site.attempt(&format!("repository delete {REPOSITORY} --yes{options}")).await?;
            }
        }
        let Some(leader) = leader else { return Ok(()) };
        self.check_withdrawn(leader, &withdrawn).await
    }

    async fn check_withdrawn(&self, leader: SiteName, layers: &[String]) -> Result<()> {
        self.await_follower(leader).await?;
        for layer in layers {
            let reply = self[leader.other()].client.get(&format!("/v2/{REPOSITORY}/blobs/{layer}")).await?;
            reply.expect(&[404]).context(SiteRule::Withdrawn)?;
        }
        Ok(())
    }

    async fn retain(&mut self, tag: Release) -> Result<()> {
        let Some(leader) = self.steady_leader().await? else { return Ok(()) };
        // Otherwise it might be the newest tag, which stays anyway.
        self.push_to(leader, if tag == Release::V1 { Release::V2 } else { Release::V1 }).await?;
        let source = &self[leader];
        let follower = &self[leader.other()];
        let (before, _) = source.tags_at(None).await?;
        follower.client.apply("{kind: cluster, name: edge}").await?;
        report(follower, tag).await?;
        let has_quota = exists(source, "retention/default").await?;
        source.client.apply(RETENTION).await?;
        let keep_reporting = until_ok(TIMEOUT, "retention has run", async || {
            report(follower, tag).await?;
            tokio::time::sleep(TIMEOUT / 300).await;
            Err::<String, _>(anyhow::anyhow!("it still runs"))
        });
        tokio::select! {
            result = source.run("retention run") => result?,
            result = keep_reporting => result?,
        };
        source.run("delete retention/default --yes").await?;
        if has_quota {
            source.client.apply(QUOTA).await?;
        }
        // After a take-over, retention would wait for this cluster.
        follower.run("delete cluster/edge --yes").await?;
        let (after, _) = source.tags_at(None).await?;
        let tag = tag.to_string();
        let is_spared = before.get(&tag) == after.get(&tag);
        self.deleted.extend(self.layers.keys().filter(|image| after.values().all(|kept| kept != *image)).cloned());
        SiteRule::Spared.demand(is_spared, || format!("{tag} is gone"))
    }

    async fn lose_blob(&mut self, tag: Release) -> Result<()> {
        let Some(leader) = self.leader().await? else { return Ok(()) };
        let follower = leader.other();
        let Some(image) = self[follower].tags_at(None).await?.0.remove(&tag.to_string()) else { return Ok(()) };
        let layer = self.layers[&image].clone();
        self.damaged.insert(image);
        let lose = |cluster: &Cluster| {
            let file = cluster.node(0).blob_file(&layer);
            if file.exists() {
                fs::remove_file(file)?;
            }
            Ok(())
        };
        self[follower].restart(lose).await
    }

    async fn change_site(&mut self, action: SiteAction, name: SiteName) -> Result<()> {
        match action {
            SiteAction::TakeOver => self.take_over(name).await?,
            SiteAction::Resume => drop(self.resume(name).await?),
            SiteAction::SaveBackup => self.save_backup(name).await?,
            SiteAction::RestoreBackup => self.restore_backup(name).await?,
            SiteAction::SaveDisk => self.save_disk(name).await?,
            SiteAction::RestoreDisk => self.restore_disk(name).await?,
            SiteAction::Restart => self[name].restart(|_| Ok(())).await?,
            SiteAction::NewToken | SiteAction::DeleteRobot => self.change_robot(action, name).await?,
            SiteAction::TeamRule => self.change_team_rule(name).await?,
            SiteAction::RotateKey => {
                let document = self[name].rotate_scanner_key(self.folder.path()).await?;
                self.scanner_keys.push(document);
            }
            SiteAction::Quota => drop(toggle(&self[name], "retention/default", QUOTA).await?),
            SiteAction::Fill => {
                self[name].is_full = true;
                self[name].restart(|_| Ok(())).await?;
            }
            SiteAction::Cache => self.toggle_cache(name).await?,
            SiteAction::Cut => self[name.other()].entrance.set_cut(true),
        }
        Ok(())
    }

    pub(super) async fn take_over(&self, name: SiteName) -> Result<()> {
        let site = &self[name];
        let other = &self[name.other()];
        site.run("follow take-over --yes").await.context(SiteRule::TakenOver)?;
        let leads_alone = until_ok(ONE_LEADER_WITHIN, "it leads alone", async || {
            ensure!(!self.is_linked() || !other.takes_pushes().await?, "{:?}", other.role().await?);
            // A site that has handed over may be about to lead, if the link is cut.
            ensure!(site.takes_pushes().await? || !self.is_linked(), "{:?}", site.role().await?);
            Ok(())
        });
        leads_alone.await.context(SiteRule::TakenOver)
    }

    /// Returns whether it has succeeded, and what it said.
    pub(super) async fn resume(&mut self, name: SiteName) -> Result<(bool, String)> {
        let (status, said) = self[name].attempt("follow resume --yes").await?;
        if status == Some(0) {
            // The consent is for all that the comparison finds, and that may take a while.
            self[name].images.clear();
            self[name].has_other_history = true;
        }
        Ok((status == Some(0), said))
    }

    async fn hand_over(&self) -> Result<()> {
        let Some(leader) = self.steady_leader().await? else { return Ok(()) };
        let (before, _) = self[leader].tags_at(None).await?;
        self[leader].run("follow hand-over").await.context(SiteRule::HandedOver)?;
        let (after, _) = self[leader.other()].tags_at(None).await?;
        let is_complete = before == after && self[leader.other()].takes_pushes().await?;
        SiteRule::HandedOver.demand(is_complete, || format!("{before:?} became {after:?}"))
    }

    async fn interrupt_hand_over(&self) -> Result<()> {
        let Some(leader) = self.steady_leader().await? else { return Ok(()) };
        self[leader].entrance.set_cut(true);
        let pauses = until_ok(TIMEOUT, "pushes pause", async || {
            ensure!(self[leader].role().await?.state == "handing-over");
            Ok(())
        });
        tokio::select! {
            result = self[leader].attempt("follow hand-over") => result.map(drop),
            result = pauses => result,
        }
    }

    fn new_path(&self) -> Result<PathBuf> {
        Ok(tempfile::tempdir_in(self.folder.path())?.keep())
    }

    async fn save_backup(&mut self, name: SiteName) -> Result<()> {
        let path = self.new_path()?;
        let (status, said) = self[name].attempt(&format!("export --everything {}", path.display())).await?;
        ensure!(status == Some(0) || !self.damaged.is_empty(), "the backup fails: {said}");
        if status == Some(0) {
            self[name].backup = Some(SavedSite { path, ended: self[name].ended.clone() });
        }
        Ok(())
    }

    async fn restore_backup(&mut self, name: SiteName) -> Result<()> {
        let Some(saved) = self[name].backup.clone() else { return Ok(()) };
        self[name].is_full = false;
        self[name].restart(|cluster| cluster.node(0).wipe()).await?;
        self[name].run(&format!("import --everything --yes {}", saved.path.display())).await?;
        self.restored(name, saved);
        Ok(())
    }

    async fn save_disk(&mut self, name: SiteName) -> Result<()> {
        let path = self.new_path()?;
        self[name].restart(|cluster| copy(&cluster.node(0).data_dir, &path)).await?;
        self[name].disk = Some(SavedSite { path, ended: self[name].ended.clone() });
        Ok(())
    }

    async fn restore_disk(&mut self, name: SiteName) -> Result<()> {
        let Some(saved) = self[name].disk.clone() else { return Ok(()) };
        let replaced = self[name].restart(|cluster| {
            cluster.node(0).wipe()?;
            copy(&saved.path, &cluster.node(0).data_dir)
        });
        replaced.await?;
        self.restored(name, saved);
        Ok(())
    }

    fn restored(&mut self, name: SiteName, saved: SavedSite) {
        self[name].ended = saved.ended;
        self[name].images.clear();
        for site in &mut self.sites {
            site.has_other_history = true;
        }
    }

    async fn change_robot(&mut self, action: SiteAction, name: SiteName) -> Result<()> {
        let before = self.accepted_at(name).await?;
        if action == SiteAction::DeleteRobot {
            let (status, said) = self[name].attempt("delete robot/ci --yes").await?;
            // The other site may have ended them meanwhile.
            let left = self.accepted_at(name).await?;
            SiteRule::Ended.demand(before.iter().all(|token| !left.contains(token)), || said)?;
            if status == Some(0) {
                self[name].ended.extend(before);
            }
            return Ok(());
        }
        let (_, mut said) = self[name].attempt("robot token ci").await?;
        if !said.contains("token: ") {
            (_, said) = self[name].attempt("robot add ci").await?;
        }
        let Some(token) = said.lines().find_map(|line| line.strip_prefix("token: ")) else { return Ok(()) };
        self.tokens.push(token.to_owned());
        let left = self.accepted_at(name).await?;
        // A site that has begun to follow may have replaced the account instead.
        if self[name].takes_pushes().await? {
            self[name].ended.extend(before.into_iter().filter(|token| !left.contains(token)));
        }
        Ok(())
    }

    async fn toggle_cache(&self, name: SiteName) -> Result<()> {
        let url = &self[name.other()].entrance.url;
        let upstream = json!({"images": "hub.example/**", "repositories": "hub/**", "url": url});
        let settings = json!({"kind": "settings", "upstreams": [upstream]});
        if toggle(&self[name], "settings/default", &settings.to_string()).await? {
            self[name].client.manifest(&format!("hub/{REPOSITORY}"), "live").await?;
        }
        Ok(())
    }
}

async fn exists(site: &PairedSite, document: &str) -> Result<bool> {
    Ok(site.client.get(&format!("/api/v1/documents/{document}")).await?.expect(&[200, 404])?.status == 200)
}

/// Applies a document, or deletes it if it exists. Returns whether it exists now.
async fn toggle(site: &PairedSite, name: &str, text: &str) -> Result<bool> {
    if exists(site, name).await? {
        site.run(&format!("delete {name} --yes")).await?;
        return Ok(false);
    }
    site.client.apply(text).await?;
    Ok(true)
}

/// Sends one report of the cluster `edge`, in which this tag runs.
async fn report(site: &PairedSite, tag: Release) -> Result<()> {
    const PATH: &str = "/api/v1/clusters/edge/report";
    let turn = site.client.get(PATH).await?.expect(&[200])?.json();
    let report = json!({
        "revision": turn["revision"], "time_ms": turn["time_ms"], "identity": "uid", "platforms": [], "unchecked_namespaces": [],
        "images": [{"image": format!("registry.example/{REPOSITORY}:{tag}"), "namespace": "shop", "digest": null}],
    });
    let headers = [("content-type", "application/json")];
    site.client.send(Method::PUT, PATH, &headers, report.to_string().into()).await?.expect(&[200, 204])?;
    Ok(())
}

fn copy(from: &Path, into: &Path) -> Result<()> {
    namespaces::run(Command::new("cp").arg("-a").arg(from.join(".")).arg(into)).map(drop)
}
