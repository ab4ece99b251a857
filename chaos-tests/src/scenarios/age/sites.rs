//! The node that ages, its follower and the receiver of its hook, and the load on them.
//!
//! Two bounds are not settings: a node remembers the requests and the collected digests of 65,536 log entries, and caches
//! 32 MiB of small bodies. An image has many small layers, so that both are full in about ten minutes at little cost.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

use super::work::{NodeWork, WorkDone};
use crate::client::{Client, Pushed, Way};
use crate::cluster::Cluster;
use crate::fixture::add;
use crate::image::{Image, OCI_MANIFEST};
use crate::wait::with_retries;
use crate::workload::random;

/// In each round, this many builders log in and push an image, each to its own repository.
pub(super) const BUILDERS: u64 = 10;
pub(super) const ROUND_EVERY: Duration = Duration::from_secs(1);

/// With its config and its manifest, an image takes ten log entries. Only the last layer is a file.
const LAYER_BYTES: [usize; 8] = [400, 400, 400, 400, 400, 400, 400, 13_000];

const CLEAN_EVERY: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(30);

const SETTINGS: &str = "{kind: settings, history: 1m, garbage_grace: 30s}";
const RETENTION: &str = "{kind: retention, rules: [{repositories: 'ci/**', keep_newest: 20}]}";
const ACCESS: &str = "kind: access
rules:
- {who: ['robot:ci', 'user:alice'], may: push, repositories: ['ci/**']}
- {who: ['robot:site'], may: follow, repositories: ['**']}
";

/// Two clusters of one node each.
pub(super) struct AgingSites<'a> {
    pub(super) source: &'a Cluster,
    pub(super) follower: &'a Cluster,
    /// An administrator of the source.
    admin: Client,
    robot_token: String,
    user_password: String,
    receiver: JoinHandle<()>,
    pushes: AtomicU64,
    deleted_tags: AtomicU64,
    deliveries: Arc<AtomicU64>,
}

impl<'a> AgingSites<'a> {
    /// Creates the accounts and applies the documents. `secrets` is the `secrets_dir` of the follower.
    pub(super) async fn connect(source: &'a Cluster, follower: &'a Cluster, secrets: &Path) -> Result<Self> {
        let admin_token = add(source, &["robot", "add", "admin", "--group", "admins"]).await?;
        let robot_token = add(source, &["robot", "add", "ci"]).await?;
        let user_password = add(source, &["user", "add", "alice"]).await?;
        let site_token = add(source, &["robot", "add", "site"]).await?;
        fs::create_dir(secrets.join("follow"))?;
        fs::write(secrets.join("follow/source"), format!("site:{site_token}"))?;

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let hook = json!({"kind": "hook", "name": "receiver", "url": format!("http://{}", listener.local_addr()?)});
        let admin = source.client().with_timeout(REQUEST_TIMEOUT).logged_in("admin", &admin_token);
        admin.apply(&format!("{SETTINGS}\n---\n{RETENTION}\n---\n{ACCESS}---\n{hook}")).await?;
        // Otherwise, the builders would not log in.
        source.client().get("/v2/").await?.expect(&[401])?;

        let follow = json!({"kind": "follow", "name": "source", "urls": source.urls(), "credentials_file": "source"});
        follower.client().apply(&format!("{SETTINGS}\n---\n{follow}")).await?;

        let deliveries = Arc::new(AtomicU64::new(0));
        Ok(Self {
            source,
            follower,
            admin,
            robot_token,
            user_password,
            receiver: tokio::spawn(receive(listener, deliveries.clone())),
            pushes: AtomicU64::new(0),
            deleted_tags: AtomicU64::new(0),
            deliveries,
        })
    }

    /// Lets all builders push at once, so that they share the syncs of the log.
    pub(super) async fn push_round(&self, round: u64, seed: u64) -> Result<Vec<Pushed>> {
        try_join_all((0..BUILDERS).map(|builder| self.build(builder, round, seed))).await
    }

    /// Connects, logs in, pushes a new image under a new tag, and disconnects.
    async fn build(&self, builder: u64, round: u64, seed: u64) -> Result<Pushed> {
        let account = if builder.is_multiple_of(2) {
            ("ci", self.robot_token.as_str())
        } else {
            ("alice", self.user_password.as_str())
        };
        let repository = format!("ci/app{builder}");
        let anonymous = Client::new(self.source.urls()).with_timeout(REQUEST_TIMEOUT);
        let client = anonymous.log_in(Some(account), &repository).await?;

        let image = Image::random(&mut random(seed, builder, round), &LAYER_BYTES);
        let (file, small_blobs) = image.blobs.split_last().context("an image has blobs")?;
        for blob in small_blobs {
            client.push_blob(&repository, blob, Way::Post).await?;
        }
        client.push_blob(&repository, file, Way::number(round as usize)).await?;
        let tag = format!("build-{round:06}");
        client.put_manifest(&repository, &tag, OCI_MANIFEST, image.manifest.clone()).await?.expect(&[201])?;
        self.pushes.fetch_add(1, Ordering::Relaxed);
        Ok(Pushed { repository, tag, digest: image.digest })
    }

    /// Runs retention and garbage collection until one of them fails. By itself, retention would wait for an hour.
    pub(super) async fn keep_cleaning(&self) -> anyhow::Error {
        let mut ticks = tokio::time::interval(CLEAN_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if let Err(error) = self.clean().await {
                return error;
            }
        }
    }

    async fn clean(&self) -> Result<()> {
        let reply = self.admin.post("/api/v1/retention/run").await?.expect(&[200])?;
        let deleted = reply.json()["deleted"].as_u64().with_context(|| reply.text())?;
        self.deleted_tags.fetch_add(deleted, Ordering::Relaxed);
        self.admin.post("/api/v1/gc/run").await?.expect(&[200])?;
        self.follower.client().with_timeout(REQUEST_TIMEOUT).post("/api/v1/gc/run").await?.expect(&[200])?;
        Ok(())
    }

    /// Waits until these images can be pulled from the follower.
    pub(super) async fn wait_for_follower(&self, images: &[Pushed]) -> Result<()> {
        let client = self.follower.client();
        for image in images {
            with_retries(FOLLOWER_TIMEOUT, "the follower is up to date", async || Ok(client.verify(image).await?))
                .await?;
        }
        Ok(())
    }

    pub(super) async fn work_done(&self) -> Result<WorkDone> {
        Ok(WorkDone {
            pushes: self.pushes.load(Ordering::Relaxed),
            deleted_tags: self.deleted_tags.load(Ordering::Relaxed),
            deliveries: self.deliveries.load(Ordering::Relaxed),
            source: work_of(self.source).await?,
            follower: work_of(self.follower).await?,
        })
    }
}

impl Drop for AgingSites<'_> {
    fn drop(&mut self) {
        self.receiver.abort();
    }
}

async fn work_of(site: &Cluster) -> Result<NodeWork> {
    let node = site.node(0);
    Ok(NodeWork {
        entries: site.metric(node, "flotilla_raft_applied_index").await? as u64,
        snapshots: site.metric(node, "flotilla_raft_snapshots_built_total").await? as u64,
        held_files: site.metric(node, "flotilla_blobs_held").await? as u64,
    })
}

/// Accepts and counts the events of the hook.
async fn receive(listener: TcpListener, deliveries: Arc<AtomicU64>) {
    while let Ok((connection, _)) = listener.accept().await {
        let deliveries = deliveries.clone();
        let service = service_fn(move |request| count_event(request, deliveries.clone()));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service));
    }
}

async fn count_event(request: Request<Incoming>, deliveries: Arc<AtomicU64>) -> hyper::Result<Response<String>> {
    request.into_body().collect().await?;
    deliveries.fetch_add(1, Ordering::Relaxed);
    Ok(Response::new(String::new()))
}
