//! Two sites that are set up as the manual says, and what the test knows about them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::{Index, IndexMut};

use anyhow::{Result, ensure};
use serde_json::json;
use tempfile::TempDir;

use super::site::{PairedSite, TIMEOUT};
use super::step::{Release, SiteName};
use crate::fixture::add;
use crate::wait::until_ok;

const ACCESS: &str = "
kind: access
delegations: [{name: ops, path: ops, owners: ['robot:operator']}]
rules:
  - {who: ['robot:operator'], may: admin}
  - {who: ['robot:sites'], may: follow, repositories: ['**']}
  - {who: ['robot:sites'], may: follow-accounts}
  - {who: [anonymous], may: pull, repositories: ['team/**']}
";

pub(super) struct Pair {
    pub(super) sites: [PairedSite; 2],
    /// Has the credentials of both sites, their backups and the copies of their disks.
    pub(super) folder: TempDir,
    /// The layer of each image that was ever pushed.
    pub(super) layers: BTreeMap<String, String>,
    /// The images that somebody has deleted at either site.
    pub(super) deleted: BTreeSet<String>,
    /// The images whose layer a site has lost.
    pub(super) damaged: BTreeSet<String>,
    /// All tokens that the robot `ci` has ever had.
    pub(super) tokens: Vec<String>,
    /// The scanner's document after each new key.
    pub(super) scanner_keys: Vec<String>,
}

impl Index<SiteName> for Pair {
    type Output = PairedSite;

    fn index(&self, name: SiteName) -> &PairedSite {
        &self.sites[name as usize]
    }
}

impl IndexMut<SiteName> for Pair {
    fn index_mut(&mut self, name: SiteName) -> &mut PairedSite {
        &mut self.sites[name as usize]
    }
}

impl Pair {
    /// A leads, and B has copied one image and all accounts.
    pub(super) async fn start() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let start = |name| PairedSite::start(name, folder.path());
        let mut sites = <[PairedSite; 2]>::from(tokio::try_join!(start(SiteName::A), start(SiteName::B))?);
        let first = &sites[0].cluster;
        let administrator = add(first, &["robot", "add", "operator"]).await?;
        let follower = add(first, &["robot", "add", "sites"]).await?;
        let tokens = vec![add(first, &["robot", "add", "ci"]).await?];
        fs::create_dir(folder.path().join("follow"))?;
        fs::write(folder.path().join("follow/other"), format!("sites:{follower}"))?;
        for site in &mut sites {
            site.client = site.client.logged_in("operator", &administrator);
        }
        let mut pair = Self {
            sites,
            folder,
            layers: BTreeMap::new(),
            deleted: BTreeSet::new(),
            damaged: BTreeSet::new(),
            tokens,
            scanner_keys: Vec::new(),
        };
        let connected = pair.connect().await;
        pair.sites.iter().fold(connected, |result, site| site.cluster.judged(result))?;
        Ok(pair)
    }

    async fn connect(&mut self) -> Result<()> {
        self.apply(SiteName::A, ACCESS).await?;
        self.change_team_rule(SiteName::A).await?;
        self.push_to(SiteName::A, Release::Live).await?;
        self.declare(SiteName::B).await?;
        self[SiteName::B].run("follow wait --wait 30s").await?;
        self.declare(SiteName::A).await?;
        until_ok(TIMEOUT, "A leads, and B follows", async || {
            ensure!(self.leader().await? == Some(SiteName::A), "{:?}", self[SiteName::A].role().await?);
            Ok(())
        })
        .await
    }

    async fn declare(&self, name: SiteName) -> Result<()> {
        let document = json!({
            "kind": "follow", "name": "other", "urls": [self[name.other()].entrance.url], "credentials_file": "other",
            "accounts": true,
        });
        self.apply(name, &document.to_string()).await
    }

    /// Applies a document with the cluster secret, because the administrator does not exist yet.
    async fn apply(&self, name: SiteName, document: &str) -> Result<()> {
        let file = self.folder.path().join("document.yaml");
        fs::write(&file, document)?;
        self[name].run(&format!("apply --yes -f {}", file.display())).await.map(drop)
    }

    /// Gives a team a rule that it has hardly had before. A replica skips it.
    pub(super) async fn change_team_rule(&self, name: SiteName) -> Result<()> {
        let rule = json!({"repositories": "ops/**", "keep_newest": rand::random_range(1..10_000)});
        self.apply(name, &json!({"kind": "retention", "name": "ops", "rules": [rule]}).to_string()).await
    }

    /// Whether each site can ask the other.
    pub(super) fn is_linked(&self) -> bool {
        self.sites.iter().all(|site| !site.entrance.is_cut())
    }

    /// The site that leads while the other one follows.
    pub(super) async fn leader(&self) -> Result<Option<SiteName>> {
        let [a, b] = &self.sites;
        Ok(match (a.role().await?.state.as_str(), b.role().await?.state.as_str()) {
            ("leading", "following") => Some(SiteName::A),
            ("following", "leading") => Some(SiteName::B),
            _ => None,
        })
    }

    /// The site that leads, once the other one has everything; `None` if a fault may keep it from that.
    pub(super) async fn steady_leader(&self) -> Result<Option<SiteName>> {
        let has_fault = self.sites.iter().any(|site| site.is_full || site.has_other_history);
        if has_fault || !self.is_linked() || !self.damaged.is_subset(&self.deleted) {
            return Ok(None);
        }
        let Some(leader) = self.leader().await? else { return Ok(None) };
        self.await_follower(leader).await?;
        Ok(Some(leader))
    }
}
