//! The owners of teams: what they can do, and that it ends at their paths (invariant I49).

mod documents;
mod pages;
mod property;
mod retention;
mod robots;

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::fixture::robot_token;
use chaos_tests::image::Image;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::fixture::{add, on_cluster_with, want};

const TEAMS: &str = "kind: access
delegations:
  - {name: pay, path: pay, owners: ['group:leads']}
  - {name: web, path: web, owners: ['robot:rival']}
";

/// The token of a robot.
#[derive(Clone, Debug)]
struct Token(String);

impl Token {
    fn random() -> Self {
        Self(robot_token())
    }

    fn hash(&self) -> String {
        hex::encode(Sha256::digest(self.0.as_bytes()))
    }

    fn client(&self, cluster: &Cluster) -> Client {
        cluster.client().logged_in("robot", &self.0)
    }
}

/// The document of a robot without a team.
fn global_robot(name: &str, groups: &[&str], token: &Token) -> Value {
    json!({"kind": "robot", "name": name, "groups": groups, "tokens": [{"sha256": token.hash()}]})
}

/// The document of a team's robot.
fn team_robot(name: &str, team: &str, token: &Token) -> Value {
    json!({"kind": "robot", "name": name, "team": team, "tokens": [{"sha256": token.hash()}]})
}

/// Several documents as one text.
fn joined(documents: &[Value]) -> String {
    Vec::from_iter(documents.iter().map(Value::to_string)).join("\n---\n")
}

/// Creates an administrator with the cluster secret.
async fn add_admin(cluster: &Cluster, name: &str) -> Result<Token> {
    Ok(Token(add(cluster, &["robot", "add", name, "--group", "admins"]).await?))
}

fn single() -> Options {
    Options { nodes: 1, auth: true, ..Options::default() }
}

/// The clients of a registry with [`TEAMS`].
struct Staff {
    root: Client,
    /// The owner of the team `pay`.
    lead: Client,
    /// The owner of the team `web`.
    rival: Client,
}

fn on_teams(test: impl AsyncFnOnce(&Cluster, &Staff) -> Result<()>) -> Result<()> {
    on_teams_with(single(), test)
}

fn on_teams_with(options: Options, test: impl AsyncFnOnce(&Cluster, &Staff) -> Result<()>) -> Result<()> {
    on_cluster_with(options, async |cluster| {
        let root = add_admin(cluster, "root").await?.client(cluster);
        let lead = Token::random();
        let rival = Token::random();
        root.apply(&joined(&[global_robot("lead", &["leads"], &lead), global_robot("rival", &[], &rival)])).await?;
        root.apply(TEAMS).await?;
        let staff = Staff { root, lead: lead.client(cluster), rival: rival.client(cluster) };
        test(cluster, &staff).await
    })
}

/// Applies documents that must be refused with this status, and with these words in the reason.
async fn is_refused(client: &Client, documents: &str, status: u16, words: &str) -> Result<()> {
    let reply = want(client, Method::PUT, "/api/v1/documents", &[], documents.to_owned(), &[status]).await?;
    ensure!(reply.text().contains(words), "{documents}: {}", reply.text());
    Ok(())
}

async fn roll_back(client: &Client, document: &str, revision: u64, status: u16) -> Result<()> {
    let path = format!("/api/v1/documents/{document}/rollback");
    want(client, Method::POST, &path, &[], json!({"revision": revision}).to_string(), &[status]).await?;
    Ok(())
}

/// Pushes a new image under each tag, in this order.
async fn push_tags(client: &Client, repository: &str, tags: &[&str]) -> Result<()> {
    for tag in tags {
        let image = Image::random(&mut rand::rng(), &[]);
        client.push(repository, tag, &image, Way::Post).await?;
    }
    Ok(())
}
