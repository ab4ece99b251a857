//! What old releases have stored opens whole with today's program. `old_data/README.md` describes the fixtures.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Node, Options};
use chaos_tests::fixture::{GROWN, on_own_cluster};
use chaos_tests::image::{Image, sha256};
use chaos_tests::wait::until_ok;
use flotilla_raft::Levels;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::fixture::{ROOT, SOON, block_on, succeeds, want};

/// The only fixture of a release without logins.
const WITHOUT_LOGINS: &str = "200ce71";

/// How long other tests may use the addresses of a fixture.
const TURN_WITHIN: Duration = Duration::from_secs(480);

#[test]
#[ignore = "slow"]
fn a_stopped_cluster_of_0_2_opens() -> Result<()> {
    opens_whole("200ce71", "stopped")
}

#[test]
fn a_killed_cluster_of_0_2_opens() -> Result<()> {
    opens_whole("200ce71", "killed")
}

#[test]
#[ignore = "slow"]
fn a_stopped_cluster_of_0_11_opens() -> Result<()> {
    opens_whole("9d7da45", "stopped")
}

#[test]
#[ignore = "slow"]
fn a_killed_cluster_of_0_11_opens() -> Result<()> {
    opens_whole("9d7da45", "killed")
}

#[test]
#[ignore = "slow"]
fn a_stopped_cluster_of_0_12_opens() -> Result<()> {
    opens_whole("d6a7ecc", "stopped")
}

#[test]
#[ignore = "slow"]
fn a_killed_cluster_of_0_12_opens() -> Result<()> {
    opens_whole("d6a7ecc", "killed")
}

#[test]
#[ignore = "slow"]
fn a_stopped_cluster_of_0_14_opens() -> Result<()> {
    opens_whole("71a8840", "stopped")
}

#[test]
#[ignore = "slow"]
fn a_killed_cluster_of_0_14_opens() -> Result<()> {
    opens_whole("71a8840", "killed")
}

#[test]
#[ignore = "slow"]
fn a_stopped_cluster_of_0_16_opens() -> Result<()> {
    opens_whole("3d40db2", "stopped")
}

#[test]
#[ignore = "slow"]
fn a_killed_cluster_of_0_16_opens() -> Result<()> {
    opens_whole("3d40db2", "killed")
}

#[test]
#[ignore = "slow"]
fn a_stopped_cluster_of_0_17_opens() -> Result<()> {
    opens_whole("91e5a9e", "stopped")
}

#[test]
fn a_killed_cluster_of_0_17_opens() -> Result<()> {
    opens_whole("91e5a9e", "killed")
}

/// Runs a test on the three nodes of a fixture, once they are ready. `state` is `stopped` or `killed`. The other files of the
/// fixture are in the folder of the cluster.
pub(crate) fn on_old_data(
    commit: &str,
    state: &str,
    options: Options,
    test: impl AsyncFnOnce(&Cluster) -> Result<()>,
) -> Result<()> {
    block_on(async {
        let _addresses = reserve_addresses(commit).await?;
        let mut cluster = Cluster::stopped(&Options { nodes: 3, ..options })?;
        unpack(commit, cluster.folder())?;
        let members: Vec<Member> = read_json(&cluster.folder().join("nodes.json"))?;
        let peers = members.iter().map(|member| member.peer_address.as_str()).collect::<Vec<_>>().join(",");
        let data = cluster.folder().join(state);
        for (number, member) in members.iter().enumerate() {
            let node = cluster.node_mut(number);
            fs::rename(data.join(&node.name), &node.data_dir)?;
            node.set_argument("--listen", &member.address);
            node.set_argument("--peer-listen", &member.peer_address);
            node.set_argument("--peers", &peers);
            // The records are as old as the fixture.
            node.set_argument("--audit-max-age", "36500d");
            node.url = format!("http://{}", member.address);
            node.peer_address.clone_from(&member.peer_address);
        }
        cluster.nodes().iter().try_for_each(Node::restart)?;
        cluster.judged(cluster.wait_ready(GROWN).await)?;
        cluster.judged(test(&cluster).await)
    })
}

/// Unpacks a fixture. In the folder of a cluster, that replaces the cluster secret.
pub(crate) fn unpack(commit: &str, folder: &Path) -> Result<()> {
    let path = format!("{ROOT}/tests/it/old_data/{commit}.tar.zst");
    let file = File::open(&path).with_context(|| path.clone())?;
    tar::Archive::new(zstd::Decoder::new(file)?).unpack(folder).context(path)
}

/// Only one test on this machine can have this abstract socket, until it drops it or ends.
async fn reserve_addresses(commit: &str) -> Result<UnixDatagram> {
    let name = SocketAddr::from_abstract_name(format!("flotilla-test-old-data-{commit}"))?;
    until_ok(TURN_WITHIN, "no other test uses this fixture", async || Ok(UnixDatagram::bind_addr(&name)?)).await
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T> {
    serde_json::from_slice(&fs::read(path)?).with_context(|| path.display().to_string())
}

#[derive(Deserialize)]
struct Member {
    address: String,
    peer_address: String,
}

/// What the old program answered. The keys of the maps are paths, except for the documents.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expected {
    pulls: BTreeMap<String, Pull>,
    /// The status of each pull without a login.
    #[serde(default)]
    anonymous: BTreeMap<String, u16>,
    /// Tags and referrers.
    lists: BTreeMap<String, Value>,
    /// The versions of tags and documents.
    histories: BTreeMap<String, Value>,
    documents: BTreeMap<String, String>,
    /// Whether admission or access is allowed.
    decisions: BTreeMap<String, bool>,
    /// The first one is an administrator.
    logins: Vec<Login>,
    ended: Vec<EndedLogin>,
    /// Accounts whose sessions were revoked.
    revoked: Vec<String>,
    /// The records of writes.
    audit: Vec<Value>,
}

#[derive(Debug, PartialEq, Deserialize)]
struct Pull {
    status: u16,
    digest: Option<String>,
}

#[derive(Deserialize)]
struct Login {
    name: String,
    secret: String,
}

#[derive(Deserialize)]
struct EndedLogin {
    name: String,
    secret: String,
    /// The version of the account that had this secret.
    document: String,
}

fn opens_whole(commit: &str, state: &str) -> Result<()> {
    let auth = commit != WITHOUT_LOGINS;
    on_old_data(commit, state, Options { auth, ..Options::default() }, async |cluster| {
        let expected: Expected = read_json(&cluster.folder().join(state).join("expected.json"))?;
        let admin = expected.administrator(&cluster.client());
        for node in cluster.nodes() {
            expected.check_contents(&cluster.client_of(node)).await.context(node.name.clone())?;
        }
        expected.check_histories(&admin).await?;
        expected.check_audit_log(&admin).await?;
        expected.check_logins(&cluster.client()).await?;
        cluster.checksums_agree(&admin, SOON).await?;

        complete_upgrade(&admin).await?;
        admin.push("team/web", "today", &Image::random(&mut rand::rng(), &[20_000]), Way::Put).await?;
        admin.delete("/v2/team/web/manifests/today").await?.expect(&[202])?;
        expected.check_ended_secrets_stay_ended(&cluster.client()).await?;
        expected.check_logins(&cluster.client()).await.context("after accounts have changed")?;

        let wiped = cluster.node(2);
        replay_log(cluster, wiped, &admin).await?;
        expected.check_contents(&cluster.client_of(wiped)).await.context("after the replay")?;
        cluster.checksums_agree(&admin, SOON).await?;

        let backup = cluster.folder().join("backup");
        if backup.exists() {
            let backed_up = read_json(&cluster.folder().join("stopped/expected.json"))?;
            check_backup(&backup, &backed_up).await.context("the backup")?;
        }
        Ok(())
    })
}

async fn complete_upgrade(admin: &Client) -> Result<()> {
    until_ok(SOON, "the cluster has the highest level", async || {
        admin.post("/api/v1/cluster/upgrade").await?.expect(&[204])?;
        let level = admin.get("/api/v1/cluster").await?.expect(&[200])?.json()["level"].take();
        ensure!(level == Levels::SUPPORTED.highest, "it has {level}");
        Ok(())
    })
    .await
}

/// Wipes a node, and waits until it has caught up. The log is too short for a snapshot, so the node applies every entry.
pub(crate) async fn replay_log(cluster: &Cluster, node: &Node, admin: &Client) -> Result<()> {
    node.stop().await?;
    node.wipe()?;
    node.restart()?;
    until_ok(SOON, "the empty node replaces its former self", async || {
        Ok(admin.post(&format!("/api/v1/nodes/{}/replace", node.name)).await?.expect(&[200, 202, 204])?)
    })
    .await?;
    cluster.wait_ready(GROWN).await
}

async fn check_backup(backup: &Path, expected: &Expected) -> Result<()> {
    on_own_cluster(Options { nodes: 1, auth: true, ..Options::default() }, async |cluster| {
        let secret = cluster.secret_file().display().to_string();
        succeeds(cluster, &["import", "--everything", &backup.display().to_string(), "--secret-file", &secret]).await?;
        expected.check_contents(&cluster.client()).await?;
        expected.check_logins(&cluster.client()).await
    })
    .await
}

impl Expected {
    fn administrator(&self, client: &Client) -> Client {
        match self.logins.first() {
            Some(login) => client.logged_in(&login.name, &login.secret),
            None => client.clone(),
        }
    }

    /// Compares everything that a backup has, too.
    async fn check_contents(&self, client: &Client) -> Result<()> {
        let admin = self.administrator(client);
        for (path, pull) in &self.pulls {
            let reply = want(&admin, Method::GET, path, &[("accept", "*/*")], "", &[pull.status]).await?;
            ensure!(pull.digest.iter().all(|digest| *digest == sha256(&reply.body)), "{path} has other bytes");
        }
        for (path, status) in &self.anonymous {
            want(client, Method::GET, path, &[("accept", "*/*")], "", &[*status]).await.context("without a login")?;
        }
        for (path, list) in &self.lists {
            check_response(&admin, path, list).await?;
        }
        for (name, text) in &self.documents {
            let today = admin.get(&format!("/api/v1/documents/{name}")).await?.expect(&[200])?.text();
            // An import adds the tags that a blocked image has had, and the revocations also list the secrets in old versions.
            let added = today.strip_prefix(text.as_str());
            let is_same =
                added.is_some_and(|added| matches!(added.lines().next(), None | Some("former_tags:" | "declared:")));
            ensure!(is_same, "{name} was\n{text}\nand is\n{today}");
        }
        for (path, is_allowed) in &self.decisions {
            let today = admin.get(path).await?.expect(&[200])?.json();
            ensure!(today["allowed"] == *is_allowed, "{path} has changed: {today}");
        }
        Ok(())
    }

    async fn check_histories(&self, admin: &Client) -> Result<()> {
        for (path, history) in &self.histories {
            check_response(admin, path, history).await?;
        }
        Ok(())
    }

    async fn check_audit_log(&self, admin: &Client) -> Result<()> {
        if self.logins.is_empty() {
            return Ok(());
        }
        ensure!(!self.audit.is_empty(), "the fixture has no audit records");
        let path = "/api/v1/audit?since=2000-01-01T00:00:00Z&action=write";
        let found = admin.get(path).await?.expect(&[200])?.json();
        let records = found["records"].as_array().context("a list")?;
        for old in &self.audit {
            ensure!(records.iter().any(|record| includes(record, old)), "the audit log lacks {old}: {found}");
        }
        Ok(())
    }

    async fn check_logins(&self, client: &Client) -> Result<()> {
        for Login { name, secret } in &self.logins {
            client.logged_in(name, secret).get("/v2/").await?.expect(&[200]).context(name.clone())?;
        }
        for EndedLogin { name, secret, .. } in &self.ended {
            client.logged_in(name, secret).get("/v2/").await?.expect(&[401]).context(name.clone())?;
        }
        Ok(())
    }

    /// Applies the documents with ended secrets under new names, before and after the first change of an account.
    async fn check_ended_secrets_stay_ended(&self, client: &Client) -> Result<()> {
        let admin = self.administrator(client);
        for round in ["first", "second"] {
            for EndedLogin { name, document, .. } in &self.ended {
                let renamed = document.replace(name, &format!("{name}-again"));
                let reply = want(&admin, Method::PUT, "/api/v1/documents", &[], renamed, &[200]).await?;
                ensure!(reply.json()["changes"][0]["result"] == "skipped", "{round} round: {}", reply.text());
            }
            for account in &self.revoked {
                let records = admin.get("/api/v1/revocations").await?.expect(&[200])?.json();
                let mut accounts = records["accounts"].as_array().context("a list")?.iter();
                let is_revoked = accounts.any(|one| one["account"] == *account && one["revoked"].is_string());
                ensure!(is_revoked, "{round} round: {account} is not revoked: {records}");
            }
            let hash = sha256(round.as_bytes()).replace("sha256:", "");
            admin.apply(&format!("{{kind: robot, name: {round}, tokens: [{{sha256: '{hash}'}}]}}")).await?;
        }
        Ok(())
    }
}

async fn check_response(client: &Client, path: &str, old: &Value) -> Result<()> {
    let today = client.get(path).await?.expect(&[200])?.json();
    ensure!(includes(&today, old), "{path} was {old}, and is {today}");
    Ok(())
}

/// Whether two values are equal, except for fields that only `today` has.
pub(crate) fn includes(today: &Value, old: &Value) -> bool {
    match (today, old) {
        (Value::Object(_), Value::Object(fields)) => fields.iter().all(|(name, value)| includes(&today[name], value)),
        (Value::Array(today), Value::Array(old)) => {
            today.len() == old.len() && today.iter().zip(old).all(|(today, old)| includes(today, old))
        }
        _ => today == old,
    }
}
