//! The registry of a rollout, as it is deployed: with HTTPS, logins, the audit log and an upstream.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use reqwest::Certificate;

use crate::balancer::Balancer;
use crate::client::{Client, trusting_http};
use crate::cluster::{Cluster, Options};
use crate::fixture::{add, flotilla};
use crate::wait::until_ok;

const READY_WITHIN: Duration = Duration::from_secs(60);

/// How fast the upstream sends each layer, in bytes per second. As over the internet, clients then wait for it.
const LAYER_RATE: u32 = 25_000_000;

/// No rule covers `prod/**`, so roles in Kubernetes decide there.
const RULE: &str =
    "{who: ['serviceaccount:prod/*', 'user:alice', 'robot:puller'], may: pull, repositories: ['team/**', 'hub/**']}";

/// The nodes, and the registry that they cache as `hub/**`.
pub(super) struct Deployed {
    pub(super) cluster: Cluster,
    /// The authority that issued the certificates of the nodes.
    pub(super) authority: Certificate,
    pub(super) admin: Client,
    pub(super) upstream: Cluster,
    pub(super) upstream_admin: Client,
    _link: Balancer,
    rule_changes: AtomicUsize,
}

impl Deployed {
    pub(super) async fn start(nodes: usize, kubeconfig: &Path) -> anyhow::Result<Self> {
        // Like Docker Hub, it wants a token even from anonymous clients.
        let upstream = Cluster::start(Options { nodes: 1, auth: true, ..Options::default() }).await?;
        let upstream_admin = new_admin(&upstream).await?;
        upstream_admin.apply("{kind: access, rules: [{who: [anonymous], may: pull, repositories: ['**']}]}").await?;
        let link = Balancer::start_slow(&upstream.urls(), LAYER_RATE).await?;

        let arguments = ["--tls-enabled", "true", "--kubeconfig", kubeconfig.to_str().context("a path")?];
        let mut cluster = Cluster::launch(&Options { nodes, auth: true, ..Options::with_args(arguments) })?;
        for index in 0..nodes {
            let node = cluster.node_mut(index);
            node.url = node.url.replace("http://", "https://");
        }
        cluster.judged(wait_ready(&cluster).await)?;
        let (_, authority) = flotilla(&["ca", "--secret-file", &cluster.secret_file().to_string_lossy()]).await?;
        let authority = Certificate::from_pem(authority.as_bytes())?;
        let admin = new_admin(&cluster).await?;
        let cached = format!("{{images: hub.example/**, repositories: hub/**, url: '{}'}}", link.url);
        admin.apply(&format!("kind: settings\nupstreams: [{cached}]")).await?;
        let rule_changes = AtomicUsize::new(0);
        let deployed = Self { cluster, authority, admin, upstream, upstream_admin, _link: link, rule_changes };
        deployed.change_rules().await?;
        Ok(deployed)
    }

    /// Restarts all nodes, which then remember no login.
    pub(super) async fn restart(&self) -> anyhow::Result<()> {
        for node in self.cluster.nodes() {
            node.kill();
            node.restart()?;
        }
        wait_ready(&self.cluster).await
    }

    /// Changes an access rule that concerns no machine.
    pub(super) async fn change_rules(&self) -> anyhow::Result<()> {
        let number = self.rule_changes.fetch_add(1, Ordering::Relaxed);
        let other = format!("{{who: [anonymous], may: pull, repositories: ['public{number}/**']}}");
        self.admin.apply(&format!("kind: access\nrules: [{RULE}, {other}]")).await.map(drop)
    }

    /// How many requests for images and tokens the upstream has answered.
    pub(super) async fn upstream_requests(&self) -> anyhow::Result<usize> {
        let metrics = self.upstream.client().get("/metrics").await?.expect(&[200])?.text();
        let requests = metrics.lines().filter(|line| line.starts_with("flotilla_http_requests_total"));
        let counted = requests.filter(|line| line.contains("\"/v2/") || line.contains("\"/token"));
        counted.map(|line| Ok(line.rsplit(' ').next().unwrap_or_default().parse::<usize>()?)).sum()
    }
}

/// A robot, so that its requests do not take part in what happens to passwords.
async fn new_admin(cluster: &Cluster) -> anyhow::Result<Client> {
    let token = add(cluster, &["robot", "add", "admin", "--group", "admins"]).await?;
    Ok(Client::over(trusting_http(), cluster.urls()).with_timeout(READY_WITHIN).logged_in("admin", &token))
}

async fn wait_ready(cluster: &Cluster) -> anyhow::Result<()> {
    for url in cluster.urls() {
        let client = Client::over(trusting_http(), vec![url]);
        until_ok(READY_WITHIN, "a node is ready", async || Ok(client.get("/readyz").await?.expect(&[200])?)).await?;
    }
    Ok(())
}
