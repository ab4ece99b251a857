//! Reads what an owner must not change, as facts that can be compared.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method};
use chaos_tests::cluster::Cluster;
use serde_json::Value;

use super::world::{DELETED_ROBOTS, FOREIGN_DOCUMENTS, World};
use crate::access::owners::Token;
use crate::fixture::ZEROS;

pub(super) type Facts = BTreeSet<String>;

/// The repositories for which rights are tried, unless they are in the owner's paths.
const PROBED: [&str; 4] = ["payroll/app", "pay-app", "shop/app", "shop/pay/app"];

/// Clients that cannot log in here, but for which the rules can be explained.
const EXPLAINED: [&str; 4] = ["anonymous", "group:devs", "group:leads", "serviceaccount:prod/app"];

/// Ends the path of an upload that does not exist.
const NO_UPLOAD: &str = "blobs/uploads/00000000-0000-4000-8000-000000000000";

/// A cluster that is compared.
pub(super) struct Site<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) admin: Client,
    /// The clients that really log in, by their names.
    pub(super) clients: BTreeMap<&'static str, Client>,
    /// The documents at the last call of [`Self::stored`], by their names and revisions.
    texts: BTreeMap<String, String>,
    /// The revision at that time.
    pub(super) revision: u64,
}

impl<'a> Site<'a> {
    pub(super) fn new(cluster: &'a Cluster, admin: Client, world: &World<'_>) -> Self {
        let mut clients = BTreeMap::from([("anonymous", cluster.client())]);
        for login in &world.logins {
            clients.insert(login.name, cluster.client().logged_in(login.name, &login.password));
        }
        Self { cluster, admin, clients, texts: BTreeMap::new(), revision: 0 }
    }

    /// Everything that is stored outside the team.
    pub(super) async fn stored(&mut self, world: &World<'_>) -> Result<Facts> {
        let mut facts = self.documents(world).await?;
        facts.extend(self.images(world).await?);
        Ok(facts)
    }

    /// Compares the use of the quota for `PATH/**` with a plain count of distinct manifests and blobs. Untagged images
    /// count unless a rule has condemned them.
    pub(super) async fn check_quota(&self, path: &str) -> Result<()> {
        let page = self.read("images").await?;
        let is_covered =
            |row: &&Value| row["repository"].as_str().is_some_and(|name| name.starts_with(&format!("{path}/")));
        let tags = Vec::from_iter(rows(&page, "tags")?.iter().filter(is_covered));
        let mut tagged = BTreeMap::new();
        let mut all = BTreeMap::new();
        for row in rows(&page, "manifests")?.iter().filter(is_covered) {
            let mut sizes = Vec::new();
            for part in rows(row, "blobs")?.iter().chain([row]) {
                sizes.push((part["digest"].to_string(), part["bytes"].as_u64().context("a size")?));
            }
            if tags.iter().any(|tag| tag["repository"] == row["repository"] && tag["digest"] == row["digest"]) {
                tagged.extend(sizes.clone());
            }
            all.extend(sizes);
        }

        let report = self.read(&format!("space?path={path}")).await?;
        let quota = rows(&report, "quotas")?.iter().find(|quota| quota["repositories"] == format!("{path}/**"));
        let used = quota.and_then(|quota| quota["used_bytes"].as_u64()).context("the use of the quota")?;
        let unfinished = report["total"]["unfinished_bytes"].as_u64().context("a size")?;
        let expected = tagged.values().sum::<u64>()..=all.values().sum::<u64>() + unfinished;
        ensure!(expected.contains(&used), "the quota counts {used} bytes instead of {expected:?}: {report}");
        Ok(())
    }

    async fn documents(&mut self, world: &World<'_>) -> Result<Facts> {
        let mut facts = Facts::new();
        let list = self.read("documents").await?;
        self.revision = list["revision"].as_u64().context("a revision")?;
        let mut known = std::mem::take(&mut self.texts);
        for version in rows(&list, "versions")? {
            let name = version["document"].as_str().context("a name")?;
            let key = format!("{name} at {}", version["revision"]);
            let text = match known.remove(&key) {
                Some(text) => text,
                None => self.admin.get(&format!("/api/v1/documents/{name}")).await?.expect(&[200])?.text(),
            };
            // Owners may end their own tokens. Those of others are compared below.
            if name != "revocations/default" && !world.terms.owns(name, &text) {
                facts.insert(format!("document {key}: {text}"));
            }
            self.texts.insert(key, text);
        }

        // The history of any other document only changes together with its revision.
        for name in DELETED_ROBOTS {
            let history = self.admin.get(&format!("/api/v1/documents/robot/{name}/history")).await?.json();
            facts.insert(format!("history of {name}: {}", history["versions"]));
        }
        let ended = self.read("revocations").await?;
        for record in rows(&ended, "accounts")? {
            if FOREIGN_DOCUMENTS.iter().any(|name| record["account"] == *name) {
                facts.insert(format!("ended {record}"));
            }
        }
        Ok(facts)
    }

    async fn images(&self, world: &World<'_>) -> Result<Facts> {
        let mut facts = Facts::new();
        let mut add = |what: &str, listed: &[Value], fields: &[&str]| {
            for row in listed {
                let repository = row["repository"].as_str().or(row["repositories"].as_str()).unwrap_or_default();
                if !world.terms.covers(repository) || row["digest"] == world.secret.digest {
                    let values = Value::from_iter(fields.iter().map(|field| row[*field].clone()));
                    facts.insert(format!("{what} in {repository}: {values}"));
                }
            }
        };

        let mut next = Some("/api/v1/images".to_owned());
        while let Some(path) = next {
            let reply = self.admin.get(&path).await?.expect(&[200])?;
            let page = reply.json();
            add("tag", rows(&page, "tags")?, &["tag", "digest", "revision", "pushed"]);
            add("manifest", rows(&page, "manifests")?, &["digest", "blobs"]);
            next = reply.header("link").and_then(|link| Some(link.strip_prefix('<')?.split_once('>')?.0.to_owned()));
        }
        let sizes = self.read("repositories").await?;
        add("size", rows(&sizes, "repositories")?, &["bytes"]);
        add("quota", rows(&sizes, "quotas")?, &["used_bytes", "limit_bytes"]);
        let deleted = self.read("deleted-repositories").await?;
        add("deletion", rows(&deleted, "repositories")?, &["bytes", "deleted_at", "restorable_until"]);
        let plan = self.read("retention/plan").await?;
        add("expired tag", rows(&plan, "tags")?, &["tag", "reason"]);
        add("untagged image", rows(&plan, "untagged")?, &["digest", "due_at"]);
        // The default document lets a tag expire, and no notice ends before its own. Nothing expires at a follower.
        if !rows(&plan, "tags")?.is_empty() {
            facts.insert(format!("retention deletes from {}", plan["deletes_from"]));
        }
        Ok(facts)
    }

    /// What all clients may do outside the team.
    pub(super) async fn rights(&self, world: &World<'_>) -> Result<Facts> {
        let mut facts = Facts::new();
        for (name, client) in &self.clients {
            let account = client.get("/api/v1/account").await?;
            facts.insert(format!("{name} logs in as {}", account.json()["name"]));
            if account.status == 200 || *name == "anonymous" {
                let rights = rights_of(client, &account.json(), world).await?;
                facts.extend(rights.iter().map(|right| format!("{name}: {right}")));
            }
        }

        let mut questions = Vec::from(["audit", "admin", "follow"].map(str::to_owned));
        for repository in probed(world) {
            questions.extend(["pull", "manage"].map(|may| format!("{may}&repository={repository}")));
        }
        for who in EXPLAINED {
            for question in &questions {
                if self.read(&format!("access/explain?who={who}&may={question}")).await?["allowed"] == true {
                    facts.insert(format!("{who} is allowed to {question}"));
                }
            }
        }
        Ok(facts)
    }

    /// Fails if one of the tokens that the owner has chosen gives any right outside the team.
    pub(super) async fn check_tokens(&self, tokens: &[Token], world: &World<'_>) -> Result<()> {
        for token in tokens {
            let hash = token.hash();
            let Some((document, _)) = self.texts.iter().find(|(_, text)| text.contains(&hash)) else { continue };
            let client = token.client(self.cluster);
            let account = client.get("/api/v1/account").await?;
            if account.status == 200 {
                let rights = rights_of(&client, &account.json(), world).await?;
                ensure!(rights.is_empty(), "the owner has a token of {document}, with {rights:?}");
            }
        }
        Ok(())
    }

    async fn read(&self, path: &str) -> Result<Value> {
        Ok(self.admin.get(&format!("/api/v1/{path}")).await?.expect(&[200])?.json())
    }
}

fn rows<'a>(response: &'a Value, list: &str) -> Result<&'a [Value]> {
    Ok(response[list].as_array().with_context(|| format!("no {list} in {response}"))?.as_slice())
}

fn probed(world: &World<'_>) -> Vec<&'static str> {
    PROBED.into_iter().filter(|repository| !world.terms.covers(repository)).collect()
}

/// What the account of a client says about its rights outside the team, and the requests there that the guard lets
/// through. None of these changes anything.
async fn rights_of(client: &Client, account: &Value, world: &World<'_>) -> Result<Vec<String>> {
    let mut rights = Vec::new();
    for group in account["groups"].as_array().into_iter().flatten() {
        rights.push(format!("the group {group}"));
    }
    for permission in account["permissions"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        if !permission.split_once(' ').is_some_and(|(_, pattern)| world.terms.covers(pattern)) {
            rights.push(permission.to_owned());
        }
    }

    let mut probes = Vec::new();
    // These need audit, admin and follow.
    for path in ["hooks", "blocks/plan", "source/site"] {
        probes.push((Method::GET, format!("/api/v1/{path}")));
    }
    for repository in probed(world) {
        probes.push((Method::GET, format!("/v2/{repository}/tags/list")));
        probes.push((Method::GET, format!("/v2/{repository}/{NO_UPLOAD}")));
        probes.push((Method::DELETE, format!("/v2/{repository}/manifests/{ZEROS}")));
    }
    for (method, path) in probes {
        let reply = client.send(method.clone(), &path, &[], Bytes::new()).await?;
        if ![401, 403].contains(&reply.status) {
            rights.push(format!("{method} {path}"));
        }
    }
    Ok(rights)
}
