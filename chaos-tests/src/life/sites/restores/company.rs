//! Git, CI and the people of a company: what they do to a site, and what they see there.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context as _, Result, ensure};
use reqwest::Method;
use serde_json::json;
use tempfile::TempDir;

use crate::client::Way;
use crate::fixture::robot_token;
use crate::image::{Image, sha256};
use crate::life::sites::site::{PairedSite, REPOSITORY, TIMEOUT};
use crate::life::sites::step::SiteName;
use crate::wait::with_retries;

/// The repository that the import waits for. The second site does not follow it.
pub(super) const SLOW: &str = "slow/model";

const ACCESS: &str = "
kind: access
delegations: [{name: team, path: team, owners: ['robot:owner']}]
rules:
  - {who: ['robot:operator'], may: admin}
";

const TEAM: &str = "
{kind: access, name: team, rules: [{who: ['robot:ci'], may: push, repositories: ['team/**']}]}
---
{kind: retention, name: team, rules: [{repositories: 'team/**', keep_newest: COUNT}]}
";

/// A change that can be repeated at another site.
#[derive(Clone)]
pub(super) enum SiteChange {
    /// Applies these documents as the source `git`.
    Git(String),
    Revoke,
    Push {
        repository: &'static str,
        tag: String,
        image: Image,
    },
    Untag,
    Block(&'static str),
    Unblock,
    /// Applies a team's documents, with a rule that keeps this many tags.
    Grant(usize),
    Withdraw,
}

impl SiteChange {
    /// Whether it deletes something.
    pub(super) fn is_deletion(&self) -> bool {
        matches!(self, Self::Untag | Self::Unblock | Self::Withdraw)
    }

    /// Whether it deletes what another one has made.
    pub(super) fn deletes(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Untag, Self::Push { tag, .. }) => tag == "live",
            (Self::Unblock, Self::Block(_)) | (Self::Withdraw, Self::Grant(_)) => true,
            _ => false,
        }
    }
}

/// What clients and operators see at a site.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Observation {
    /// With their digests, in the order of their pushes.
    tags: Vec<String>,
    documents: BTreeSet<String>,
    /// Whether each of [`Company::tokens`] works.
    tokens: Vec<bool>,
    team_retention: Option<String>,
    /// Whether each of [`Company::scanner_keys`] is retired.
    retired_keys: Vec<bool>,
}

pub(super) struct Company {
    /// Has Git, the archive and the credentials of the sites.
    pub(super) folder: TempDir,
    /// The documents in Git that never change.
    pub(super) fixed: Vec<String>,
    /// The document of the robot `ci` in Git.
    ci: String,
    /// That of a robot that comes and goes.
    extra: Option<String>,
    /// The tokens that these two have had.
    pub(super) tokens: Vec<String>,
    /// The scanner's document after each new key.
    pub(super) scanner_keys: Vec<String>,
    operator: String,
    owner: String,
}

/// The document of a new robot, and its token.
fn robot(name: &str) -> (String, String) {
    let token = robot_token();
    let hash = sha256(token.as_bytes()).replace("sha256:", "");
    (json!({"kind": "robot", "name": name, "tokens": [{"sha256": hash}]}).to_string(), token)
}

impl Company {
    pub(super) fn new() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let (operator_text, operator) = robot("operator");
        let (owner_text, owner) = robot("owner");
        let (ci, token) = robot("ci");
        fs::create_dir(folder.path().join("follow"))?;
        fs::write(folder.path().join("follow/other"), format!("operator:{operator}"))?;
        let fixed = vec![ACCESS.to_owned(), operator_text, owner_text];
        Ok(Self { folder, fixed, ci, extra: None, tokens: vec![token], scanner_keys: Vec::new(), operator, owner })
    }

    pub(super) async fn empty_site(&self, name: SiteName) -> Result<PairedSite> {
        let mut site = PairedSite::start(name, self.folder.path()).await?;
        site.client = site.client.logged_in("operator", &self.operator);
        Ok(site)
    }

    pub(super) fn git(&self) -> SiteChange {
        SiteChange::Git(Vec::from_iter(self.fixed.iter().chain([&self.ci]).chain(&self.extra).cloned()).join("\n---\n"))
    }

    pub(super) fn rotate_in_git(&mut self) {
        let (text, token) = robot("ci");
        self.ci = text;
        self.tokens.push(token);
    }

    pub(super) fn toggle_in_git(&mut self) {
        if self.extra.take().is_none() {
            let (text, token) = robot("extra");
            self.extra = Some(text);
            self.tokens.push(token);
        }
    }

    /// Returns whether the site has acknowledged the change.
    pub(super) async fn attempt(&mut self, site: &PairedSite, change: &SiteChange) -> Result<bool> {
        const DOCUMENTS: &str = "/api/v1/documents";
        let owner = site.cluster.client().logged_in("owner", &self.owner);
        let status = match change {
            SiteChange::Git(text) => {
                let file = self.folder.path().join("git.yaml");
                fs::write(&file, text)?;
                let command = format!("apply -f {} --prune --source git --yes", file.display());
                // The other site may change an account between the plan and the change.
                with_retries(TIMEOUT, "Git is applied", async || site.run(&command).await).await?;
                return Ok(true);
            }
            SiteChange::Revoke => {
                let (status, said) = site.attempt("robot token ci --revoke").await?;
                self.tokens.extend(said.lines().find_map(|line| Some(line.strip_prefix("token: ")?.to_owned())));
                return Ok(status == Some(0));
            }
            SiteChange::Push { repository, tag, image } => {
                match site.client.push(repository, tag, image, Way::Put).await {
                    Ok(_) => 201,
                    Err(error) => error.status().with_context(|| error.to_string())?,
                }
            }
            SiteChange::Untag => site.client.delete(&format!("/v2/{REPOSITORY}/manifests/live")).await?.status,
            SiteChange::Block(name) => {
                let digest = sha256(name.as_bytes());
                let block =
                    json!({"kind": "block", "name": name, "image": digest, "digests": [digest], "reason": "a test"});
                site.client.send(Method::PUT, DOCUMENTS, &[], block.to_string().into()).await?.status
            }
            SiteChange::Unblock => site.client.delete(&format!("{DOCUMENTS}/block/alarm")).await?.status,
            SiteChange::Grant(count) => {
                owner.send(Method::PUT, DOCUMENTS, &[], TEAM.replace("COUNT", &count.to_string()).into()).await?.status
            }
            SiteChange::Withdraw => {
                owner.delete(&format!("{DOCUMENTS}/retention/team")).await?;
                owner.delete(&format!("{DOCUMENTS}/access/team")).await?.status
            }
        };
        ensure!(matches!(status, 200..=202 | 401 | 403 | 404 | 429 | 503), "the change gets {status}");
        Ok(status < 300)
    }

    /// Looks at the repositories that match a glob, and at the documents that do not have one of these names.
    pub(super) async fn observe(&self, site: &PairedSite, glob: &str, ignored: &[&str]) -> Result<Observation> {
        let list =
            site.client.get(&format!("/api/v1/images?manifests=false&repository={glob}")).await?.expect(&[200])?;
        let mut tags = list.json()["tags"].as_array().context("a list of tags")?.clone();
        tags.sort_by_key(|tag| {
            let rank = tag["rank"].as_u64().or(tag["revision"].as_u64());
            (tag["repository"].to_string(), tag["pushed"].to_string(), rank)
        });
        let tags = tags.iter().map(|tag| format!("{} {:.16}", tag["tag"], tag["digest"].to_string()).replace('"', ""));

        let list = site.client.get("/api/v1/documents").await?.expect(&[200])?.json();
        let names =
            list["versions"].as_array().context("a list")?.iter().filter_map(|version| version["document"].as_str());
        // Each site has a scanner document of its own, which `retired_keys` stands for.
        let documents =
            names.filter(|name| !ignored.contains(name) && *name != "scanner/default").map(str::to_owned).collect();

        let mut tokens = Vec::new();
        for token in &self.tokens {
            tokens.push(site.accepts(token).await?);
        }
        let team_retention = site.document("retention/team").await?;
        let retired_keys = site.retired_keys(&self.scanner_keys).await?;
        Ok(Observation { tags: tags.collect(), documents, tokens, team_retention, retired_keys })
    }
}
