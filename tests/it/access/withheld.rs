//! Invariant I42: no route gives away a blocked or deleted image or anything of a deleted repository, and the audit log finds whoever
//! got a layer or a blocked manifest. Routes and parameters are found as in `hidden.rs`, so new ones are covered at once.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Reply, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, sha256};
use chaos_tests::wait::until_ok;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::hidden::{Route, reading_routes};
use crate::fixture::{SOON, add, on_cluster_with};

/// It was deleted, and its name is in use again. The new repository has the blocked image, and was deleted and restored.
const REUSED: &str = "team/reused";
const DELETED: &str = "team/deleted";
const ERASED: &str = "team/erased";

const BLOCKED_TAG: &str = "bad";
const DELETED_TAG: &str = "bygone";

/// The tag of an image that was deleted from [`REUSED`], which still exists.
const LEAKED_TAG: &str = "leak";
const LEAKED_NOTE: &str = "note of the leaked manifest";
const LEAKED_LAYER: &str = "layer of the leaked image";

/// The blocked image, the deleted one and one that is served have this.
const SHARED_LAYER: &str = "layer of all images";

/// Only the blocked manifest contains this.
const BLOCKED_NOTE: &str = "note of the blocked manifest";

const BLOCKED_LAYER: &str = "layer of the blocked image";
const DELETED_LAYER: &str = "layer of the deleted image";

const FOLLOWER_ID: &str = "00000000-0000-4000-8000-000000000001";

const RULES: &str = "kind: access
rules:
  - {who: ['robot:reader', 'robot:auditor'], may: pull, repositories: ['team/**']}
  - {who: ['robot:reader'], may: push, repositories: ['own/**']}
  - {who: ['robot:auditor'], may: audit}
  - {who: ['robot:follower'], may: follow, repositories: ['team/**']}
";

/// The images of the test.
struct Scene {
    blocked: Image,
    deleted: Image,
    leaked: Image,
    /// A revision at which the leaked image had its tag.
    leaked_at: String,
    /// A revision at which the deleted repositories existed.
    revision: String,
}

impl Scene {
    async fn set_up(root: &Client) -> Result<Self> {
        let image = |layer: &'static str| Image::of(Bytes::from_static(b"{}"), vec![SHARED_LAYER.into(), layer.into()]);
        let blocked = image(BLOCKED_LAYER).variant(BLOCKED_NOTE);
        let deleted = image(DELETED_LAYER);
        for repository in [REUSED, DELETED, ERASED] {
            root.push(repository, DELETED_TAG, &deleted, Way::Put).await?;
        }
        let revision = root.apply(RULES).await?.to_string();
        for path in [REUSED, DELETED, &format!("{ERASED}?erase=true")] {
            root.delete(&format!("/api/v1/repositories/{path}")).await?.expect(&[200, 202, 204])?;
        }
        root.push(REUSED, BLOCKED_TAG, &blocked, Way::Put).await?;
        root.delete(&format!("/api/v1/repositories/{REUSED}")).await?.expect(&[200, 202, 204])?;
        root.post(&format!("/api/v1/deleted-repositories/{REUSED}/restore")).await?.expect(&[200])?;
        let leaked = image(LEAKED_LAYER).variant(LEAKED_NOTE);
        root.push(REUSED, LEAKED_TAG, &leaked, Way::Put).await?;
        root.push(REUSED, "good", &image("layer of the good image"), Way::Put).await?;
        let leaked_at = root.apply(&format!("{RULES}# a new revision")).await?.to_string();
        root.delete(&format!("/v2/{REUSED}/manifests/{}", leaked.digest)).await?.expect(&[202])?;
        let digest = &blocked.digest;
        root.apply(&format!("{{kind: block, name: b, image: '{digest}', reason: CVE-1, digests: ['{digest}']}}"))
            .await?;
        Ok(Self { blocked, deleted, leaked, leaked_at, revision })
    }

    /// What a request may name in a repository.
    fn names(&self, repository: &str) -> Vec<String> {
        if repository != REUSED {
            return vec![DELETED_TAG.to_owned()];
        }
        let deleted = [DELETED_TAG.to_owned(), self.deleted.digest.clone(), sha256(DELETED_LAYER.as_bytes())];
        let blocked = [BLOCKED_TAG.to_owned(), self.blocked.digest.clone(), sha256(BLOCKED_LAYER.as_bytes())];
        let leaked = [LEAKED_TAG.to_owned(), self.leaked.digest.clone(), sha256(LEAKED_LAYER.as_bytes())];
        [deleted, blocked, leaked].concat()
    }

    /// The paths of a route with every name in its placeholders, and with every name in each of its parameters.
    fn requests(&self, route: &Route) -> BTreeSet<String> {
        let mut requests = BTreeSet::new();
        for repository in [REUSED, DELETED, ERASED] {
            // Routes need some of these before they read any other parameter.
            let mut usual = vec![("repository", repository), ("repositories", repository)];
            if route.queries.contains("follower") {
                // For these routes, a revision is a part of the follower's position.
                usual.extend([("follower", FOLLOWER_ID), ("accounts", "false"), ("level", "10")]);
            } else {
                usual.push(("revision", self.revision.as_str()));
            }
            usual.retain(|(name, _)| route.queries.contains(*name));
            for name in self.names(repository) {
                let path = route.path_with(repository, &name);
                requests.insert(route.request(&path, &[]).path);
                requests.insert(route.request(&path, &usual).path);
                if route.queries.contains("revision") {
                    let query = [("repository", repository), ("revision", self.leaked_at.as_str())];
                    requests.insert(route.request(&path, &query).path);
                }
                requests.extend(route.image_tabs(&path, &name).into_iter().map(|request| request.path));
                if route.path.replace("{repository}", "").contains('{') {
                    continue;
                }
                let separator = if name.contains(':') { '@' } else { ':' };
                let image = format!("{repository}{separator}{name}");
                for parameter in &route.queries {
                    let value = if route.path.contains('{') || parameter == "digest" { &name } else { &image };
                    for value in [value.as_str(), "true"] {
                        let query = [&[(parameter.as_str(), value)], &usual[..]].concat();
                        requests.insert(route.request(&path, &query).path);
                    }
                }
            }
        }
        requests
    }

    fn has_blocked_manifest(&self, text: &str) -> bool {
        text.contains(BLOCKED_NOTE) || text.contains(&BASE64_STANDARD.encode(&self.blocked.manifest))
    }

    /// Checks the response to a client that may only pull.
    fn check_for_reader(&self, path: &str, reply: &Reply) -> Result<()> {
        let text = format!("{:?} {}", reply.headers, reply.text());
        ensure!(!self.has_blocked_manifest(&text), "{path} has the blocked manifest");
        let has_leaked = text.contains(LEAKED_NOTE) || text.contains(&BASE64_STANDARD.encode(&self.leaked.manifest));
        ensure!(!has_leaked, "{path} has the deleted manifest");
        for layer in [BLOCKED_LAYER, LEAKED_LAYER] {
            let digest = sha256(layer.as_bytes());
            ensure!(!text.contains(layer), "{path} has the {layer}");
            ensure!(path.contains(digits(&digest)) || !text.contains(digits(&digest)), "{path} names the {layer}");
        }
        // Watchers have to learn which tags are gone.
        if path.starts_with("/api/v1/watch?") {
            return Ok(());
        }
        for name in [DELETED_TAG, digits(&self.deleted.digest)] {
            ensure!(path.contains(name) || !text.contains(name), "{path} lists {name} of a deleted repository: {text}");
        }
        Ok(())
    }

    /// Checks the response to any client. Returns the digests by which the audit log must find it.
    fn check_for_anybody(&self, path: &str, reply: &Reply) -> Result<Vec<String>> {
        let text = reply.text();
        let manifest = &self.deleted.manifest;
        let has_deleted =
            text.contains(DELETED_LAYER) || reply.body == *manifest || text.contains(&BASE64_STANDARD.encode(manifest));
        ensure!(!has_deleted, "{path} has content of a deleted repository");
        let mut digests = Vec::new();
        if self.has_blocked_manifest(&text) {
            digests.push(self.blocked.digest.clone());
        }
        if text.contains(BLOCKED_LAYER) {
            digests.push(sha256(BLOCKED_LAYER.as_bytes()));
        }
        Ok(digests)
    }
}

/// The digits of a digest that pages and the audit log show.
fn digits(digest: &str) -> &str {
    &digest[7..19]
}

/// A response with a layer or a blocked manifest.
struct Download {
    request_id: String,
    digest: String,
}

/// Sends all requests of a client. Returns the first download from each route.
async fn try_routes(scene: &Scene, who: &str, client: &Client) -> Result<BTreeMap<String, Download>> {
    let mut downloads = BTreeMap::new();
    for route in reading_routes()? {
        let requests = scene.requests(&route);
        if [401, 403, 405].contains(&client.get(requests.first().context("a request")?).await?.status) {
            continue;
        }
        let replies = stream::iter(&requests).map(async |path| anyhow::Ok((path, client.get(path).await?)));
        for (path, reply) in replies.buffered(4).try_collect::<Vec<_>>().await? {
            if who == "reader" {
                scene.check_for_reader(path, &reply)?;
            }
            for digest in scene.check_for_anybody(path, &reply)? {
                let request_id = reply.header("x-request-id").context("an id")?.to_owned();
                downloads.entry(format!("{who} {}", route.path)).or_insert(Download { request_id, digest });
            }
        }
    }
    Ok(downloads)
}

/// Adds a robot, and returns a client that is logged in as it.
async fn robot(cluster: &Cluster, name: &str) -> Result<Client> {
    Ok(cluster.client().logged_in(name, &add(cluster, &["robot", "add", name]).await?))
}

async fn only_shared_layers_are_served_and_mounted(reader: &Client) -> Result<()> {
    for (layer, served, mounted) in [(SHARED_LAYER, 200, 201), (BLOCKED_LAYER, 404, 202), (LEAKED_LAYER, 404, 202)] {
        let digest = sha256(layer.as_bytes());
        reader.head(&format!("/v2/{REUSED}/blobs/{digest}")).await?.expect(&[served])?;
        reader.post(&format!("/v2/own/copy/blobs/uploads/?mount={digest}&from={REUSED}")).await?.expect(&[mounted])?;
        reader.post(&format!("/v2/own/copy/blobs/uploads/?mount={digest}")).await?.expect(&[mounted, 202])?;
        reader.get(&format!("/v2/own/copy/blobs/{digest}")).await?.expect(&[served])?;
    }
    Ok(())
}

#[test]
fn no_route_goes_around_blocks_deletions_or_the_audit_log() -> Result<()> {
    on_cluster_with(Options { nodes: 1, auth: true, ..Options::default() }, async |cluster| {
        let root =
            cluster.client().logged_in("root", &add(cluster, &["robot", "add", "root", "--group", "admins"]).await?);
        let mut clients = BTreeMap::new();
        for who in ["reader", "auditor", "follower"] {
            clients.insert(who, robot(cluster, who).await?);
        }
        let scene = Scene::set_up(&root).await?;
        let mut downloads = BTreeMap::new();
        for (who, client) in &clients {
            downloads.extend(try_routes(&scene, who, client).await?);
        }
        for expected in [
            "auditor /v2/{repository}/blobs/{digest}",
            "auditor /ui/attachments/{repository}",
            "auditor /api/v1/images",
            "auditor /ui/repositories/{repository}",
            "follower /api/v1/source/manifest",
        ] {
            ensure!(downloads.contains_key(expected), "{expected} is not among {:?}", downloads.keys());
        }
        for (route, Download { request_id, digest }) in &downloads {
            until_ok(SOON, &format!("the audit log finds {route}"), async || {
                let found = root.get(&format!("/api/v1/audit?digest={digest}")).await?.expect(&[200])?;
                ensure!(found.text().contains(request_id), "{request_id} is missing");
                Ok(())
            })
            .await?;
        }
        let history = format!("/api/v1/repositories/{DELETED}/tags/{DELETED_TAG}/history");
        root.get(&history).await?.expect(&[200]).context("those who may restore it see its history")?;
        only_shared_layers_are_served_and_mounted(&clients["reader"]).await?;
        // A rollback gives the image back to everybody.
        let rollback = format!("/api/v1/repositories/{REUSED}/tags/{LEAKED_TAG}/rollback");
        let to = format!(r#"{{"revision": {}}}"#, scene.leaked_at);
        root.send(Method::POST, &rollback, &[("content-type", "application/json")], to.into()).await?.expect(&[200])?;
        clients["reader"].pull_blob(REUSED, &sha256(LEAKED_LAYER.as_bytes())).await?;
        Ok(())
    })
}
