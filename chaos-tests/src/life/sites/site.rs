//! One site of one node, as its operator and its clients see it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use tokio::process::Command;

use super::link::Relay;
use super::step::SiteName;
use crate::client::Client;
use crate::cluster::{Cluster, Options, binary};

/// The repository that pipelines push to.
pub(super) const REPOSITORY: &str = "team/app";

/// How long anything may take that has no limit of its own.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// The values of `storage_limit` for a site that has room, and for one that has none.
const ROOMY: &str = "1GiB";
const FULL: &str = "1KiB";

/// Digests by tag.
pub(super) type Releases = BTreeMap<String, String>;

pub(super) struct PairedSite {
    pub(super) name: SiteName,
    pub(super) cluster: Cluster,
    /// Logged in as an administrator.
    pub(super) client: Client,
    /// The other site asks this one through it.
    pub(super) entrance: Relay,
    pub(super) is_full: bool,
    /// The tokens of which it knows that they have ended.
    pub(super) ended: BTreeSet<String>,
    /// The images that it was seen to have, and may only lose if somebody deletes them.
    pub(super) images: BTreeSet<String>,
    /// Whether the other site was restored since this one last caught up, so that their revisions may mean different things.
    pub(super) has_other_history: bool,
    pub(super) backup: Option<SavedSite>,
    pub(super) disk: Option<SavedSite>,
}

/// A backup, or a copy of the disk.
#[derive(Clone)]
pub(super) struct SavedSite {
    pub(super) path: PathBuf,
    /// [`PairedSite::ended`] at that time.
    pub(super) ended: BTreeSet<String>,
}

/// What a site says about its `follow` document.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(super) struct ShownRole {
    pub(super) state: String,
    pub(super) revision: Option<u64>,
    pub(super) takes_pushes: bool,
    pub(super) error: Option<String>,
}

impl PairedSite {
    pub(super) async fn start(name: SiteName, secrets: &Path) -> Result<Self> {
        let arguments = ["--secrets-dir", secrets.to_str().context("a path")?, "--storage-limit", ROOMY];
        let cluster = Cluster::start(Options { nodes: 1, auth: true, ..Options::with_args(arguments) }).await?;
        Ok(Self {
            name,
            client: cluster.client(),
            entrance: Relay::to(&cluster.node(0).url).await?,
            cluster,
            is_full: false,
            ended: BTreeSet::new(),
            images: BTreeSet::new(),
            has_other_history: false,
            backup: None,
            disk: None,
        })
    }

    /// Runs a command with the cluster secret. Returns its exit status, and what it said.
    pub(super) async fn attempt(&self, words: &str) -> Result<(Option<i32>, String)> {
        let mut command = Command::new(binary()?);
        command.args(words.split(' ')).args(["--url", &self.cluster.node(0).url]).kill_on_drop(true);
        command.env("FLOTILLA_SECRET_FILE", self.cluster.secret_file());
        let output = tokio::time::timeout(TIMEOUT, command.output()).await.context(words.to_owned())??;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Ok((output.status.code(), said))
    }

    /// Runs a command that must succeed.
    pub(super) async fn run(&self, words: &str) -> Result<String> {
        let (status, said) = self.attempt(words).await?;
        ensure!(status == Some(0), "`flotilla {words}` fails at {}: {said}", self.name);
        Ok(said)
    }

    /// Kills the node, lets `meanwhile` change its disk, and starts it again.
    pub(super) async fn restart(&mut self, meanwhile: impl FnOnce(&Cluster) -> Result<()>) -> Result<()> {
        self.cluster.node(0).kill();
        meanwhile(&self.cluster)?;
        self.cluster.node_mut(0).set_argument("--storage-limit", if self.is_full { FULL } else { ROOMY });
        self.cluster.node(0).restart()?;
        self.cluster.wait_ready(TIMEOUT).await
    }

    pub(super) async fn role(&self) -> Result<ShownRole> {
        let response = self.client.get("/api/v1/follows").await?.expect(&[200])?;
        ShownRole::deserialize(&response.json()["follows"][0]).with_context(|| response.text())
    }

    /// Whether a push may begin. Unlike [`ShownRole::takes_pushes`], this is not the site's own claim.
    pub(super) async fn takes_pushes(&self) -> Result<bool> {
        // A full site refuses every upload, but a deletion needs the same role.
        if self.is_full {
            let reply = self.client.delete("/v2/probe/manifests/missing").await?;
            return Ok(reply.expect(&[403, 404, 503])?.status == 404);
        }
        let reply = self.client.post("/v2/probe/blobs/uploads/").await?.expect(&[202, 403, 503])?;
        if reply.status == 202 {
            self.client.delete(&reply.location()?).await?;
        }
        Ok(reply.status == 202)
    }

    pub(super) async fn accepts(&self, token: &str) -> Result<bool> {
        let reply = self.cluster.client().logged_in("ci", token).get("/v2/").await?;
        // After many wrong tokens, further ones get 429.
        Ok(reply.expect(&[200, 401, 429])?.status == 200)
    }

    /// The tags at a revision of this site, or now; and that revision.
    pub(super) async fn tags_at(&self, revision: Option<u64>) -> Result<(Releases, u64)> {
        let at = revision.map(|revision| format!("&revision={revision}")).unwrap_or_default();
        let path = format!("/api/v1/images?manifests=false&repository={REPOSITORY}{at}");
        let list = self.client.get(&path).await?.expect(&[200])?.json();
        let mut tags = Releases::new();
        for row in list["tags"].as_array().context("a list of tags")? {
            let text = |field: &str| row[field].as_str().map(str::to_owned).with_context(|| row.to_string());
            tags.insert(text("tag")?, text("digest")?);
        }
        Ok((tags, list["revision"].as_u64().context("a revision")?))
    }

    pub(super) async fn has_image(&self, digest: &str) -> Result<bool> {
        let reply = self.client.manifest(REPOSITORY, digest).await?;
        Ok(reply.expect(&[200, 404, 503])?.status == 200)
    }
}
