//! Who may do what: accounts, access tokens and access rules, on real nodes.

mod complete_log;
mod ended;
mod hidden;
mod https;
mod leftovers;
mod listed_texts;
mod owners;
mod previews;
mod records;
mod robots;
mod searches;
mod self_service;
mod sign_on;
mod visitor;
mod withdrawn;
mod withheld;
mod without_administrators;

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Reply, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, random_bytes, sha256};
use chaos_tests::raw::Connection;
use chaos_tests::wait::until_ok;
use serde_json::Value;

use crate::fixture::{SOON, ZEROS, add, each, flotilla, is_error, on_cluster_with};

/// Every route and method, with the permission that it needs: `open` to everyone, or only a `login`.
pub(crate) const ROUTES: &[(&str, &str, &str)] = &[
    ("GET", "/startupz", "open"),
    ("GET", "/healthz", "open"),
    ("GET", "/readyz", "open"),
    ("GET", "/metrics", "open"),
    ("GET", "/token", "open"),
    ("POST", "/token", "open"),
    ("GET", "/v2/", "login"),
    ("GET", "/v2/_catalog", "pull"),
    ("GET", "/v2/{repository}/tags/list", "pull"),
    ("GET", "/v2/{repository}/manifests/{reference}", "pull"),
    ("PUT", "/v2/{repository}/manifests/{reference}", "push"),
    ("DELETE", "/v2/{repository}/manifests/{reference}", "manage"),
    ("GET", "/v2/{repository}/referrers/{digest}", "pull"),
    ("GET", "/v2/{repository}/blobs/{digest}", "pull"),
    ("DELETE", "/v2/{repository}/blobs/{digest}", "manage"),
    ("POST", "/v2/{repository}/blobs/uploads/", "push"),
    ("GET", "/v2/{repository}/blobs/uploads/{id}", "push"),
    ("PATCH", "/v2/{repository}/blobs/uploads/{id}", "push"),
    ("PUT", "/v2/{repository}/blobs/uploads/{id}", "push"),
    ("DELETE", "/v2/{repository}/blobs/uploads/{id}", "push"),
    ("GET", "/api/v1/account", "login"),
    ("PUT", "/api/v1/account/password", "login"),
    ("POST", "/api/v1/account/revoke", "login"),
    ("GET", "/api/v1/revocations", "audit"),
    ("PUT", "/api/v1/revocations", "admin"),
    ("POST", "/api/v1/revocations", "admin"),
    ("GET", "/api/v1/access/explain", "login"),
    ("GET", "/api/v1/admission/explain", "login"),
    ("GET", "/api/v1/cache-notes", "pull"),
    ("PUT", "/api/v1/cache-notes", "admin"),
    ("GET", "/api/v1/admission/key", "audit"),
    ("GET", "/api/v1/audit", "audit"),
    ("GET", "/api/v1/blocks/plan", "admin"),
    ("GET", "/api/v1/blocks/tags", "audit"),
    ("GET", "/api/v1/running", "audit"),
    ("GET", "/api/v1/running/search", "audit"),
    ("GET", "/api/v1/search", "pull"),
    ("GET", "/api/v1/inspection", "pull"),
    ("GET", "/api/v1/resolve", "pull"),
    ("GET", "/api/v1/tags/{repository}", "pull"),
    ("POST", "/api/v1/promotions", "push"),
    ("POST", "/api/v1/running/fetch", "admin"),
    ("POST", "/api/v1/running/preview", "admin"),
    ("GET", "/api/v1/scanner", "audit"),
    ("GET", "/api/v1/scanner/verdict", "pull"),
    ("POST", "/api/v1/scanner/news", "admin"),
    ("GET", "/api/v1/scanner/round", "admin"),
    ("GET", "/api/v1/scanner/order", "admin"),
    ("GET", "/api/v1/cluster", "audit"),
    ("POST", "/api/v1/cluster/confirm-move", "admin"),
    ("POST", "/api/v1/cluster/reset-time", "admin"),
    ("POST", "/api/v1/cluster/upgrade", "admin"),
    ("DELETE", "/api/v1/nodes/{node}", "admin"),
    ("PUT", "/api/v1/nodes/{node}/drain", "admin"),
    ("DELETE", "/api/v1/nodes/{node}/drain", "admin"),
    ("POST", "/api/v1/nodes/{node}/replace", "admin"),
    ("GET", "/api/v1/hooks", "audit"),
    ("POST", "/api/v1/hooks/{name}/test", "admin"),
    ("POST", "/api/v1/hooks/{name}/skip", "admin"),
    ("GET", "/api/v1/scrub", "audit"),
    ("POST", "/api/v1/scrub", "admin"),
    ("GET", "/api/v1/gc/plan", "audit"),
    ("POST", "/api/v1/gc/run", "admin"),
    ("GET", "/api/v1/gc/blobs/{digest}", "audit"),
    ("GET", "/api/v1/retention/plan", "audit"),
    ("POST", "/api/v1/retention/preview", "admin"),
    ("POST", "/api/v1/retention/confirm/{team}", "admin"),
    ("POST", "/api/v1/retention/run", "admin"),
    ("GET", "/api/v1/repositories", "login"),
    ("GET", "/api/v1/space", "login"),
    ("DELETE", "/api/v1/repositories/{repository}", "manage"),
    ("POST", "/api/v1/deletions/{repository}/preview", "manage"),
    ("GET", "/api/v1/unused-images", "audit"),
    ("GET", "/api/v1/deleted-repositories", "login"),
    ("POST", "/api/v1/deleted-repositories/{repository}/restore", "manage"),
    ("POST", "/api/v1/undo", "admin"),
    ("GET", "/api/v1/clusters", "audit"),
    ("GET", "/api/v1/clusters/{name}/report", "report"),
    ("PUT", "/api/v1/clusters/{name}/report", "report"),
    ("GET", "/api/v1/follows", "login"),
    ("POST", "/api/v1/follows/{name}/take-over", "admin"),
    ("POST", "/api/v1/follows/{name}/hand-over", "admin"),
    ("POST", "/api/v1/follows/{name}/resume", "admin"),
    ("GET", "/api/v1/source/site", "follow"),
    ("GET", "/api/v1/source/changes", "follow"),
    ("GET", "/api/v1/source/inventory", "follow"),
    ("GET", "/api/v1/source/manifest", "follow"),
    ("GET", "/api/v1/source/documents", "follow"),
    ("GET", "/api/v1/source/ended", "follow"),
    ("POST", "/api/v1/source/former", "follow"),
    ("POST", "/api/v1/source/take-over", "follow"),
    ("PUT", "/api/v1/source/report", "follow"),
    ("GET", "/api/v1/follow-roles", "audit"),
    ("PUT", "/api/v1/follow-roles", "admin"),
    ("GET", "/api/v1/restore", "audit"),
    ("POST", "/api/v1/restore", "admin"),
    ("DELETE", "/api/v1/restore", "admin"),
    ("POST", "/api/v1/restore/gap", "admin"),
    ("POST", "/api/v1/restore/steps", "admin"),
    ("GET", "/api/v1/lineage", "pull"),
    ("POST", "/api/v1/images/deleted", "pull"),
    ("GET", "/api/v1/secret-files", "audit"),
    ("GET", "/api/v1/documents", "audit"),
    ("PUT", "/api/v1/documents", "admin"),
    ("POST", "/api/v1/documents/preview", "admin"),
    ("POST", "/api/v1/documents/sync", "admin"),
    ("POST", "/api/v1/documents/config-map", "admin"),
    ("GET", "/api/v1/documents/{kind}/{name}", "audit"),
    ("DELETE", "/api/v1/documents/{kind}/{name}", "admin"),
    ("GET", "/api/v1/documents/{kind}/{name}/history", "audit"),
    ("POST", "/api/v1/documents/{kind}/{name}/rollback", "admin"),
    ("POST", "/api/v1/robots/{name}", "admin"),
    ("POST", "/api/v1/robots/{name}/tokens", "admin"),
    ("GET", "/api/v1/repositories/{repository}/tags/{tag}/history", "pull"),
    ("POST", "/api/v1/repositories/{repository}/tags/{tag}/rollback", "manage"),
    ("POST", "/api/v1/transactions", "push"),
    ("GET", "/api/v1/images", "pull"),
    ("GET", "/api/v1/watch", "pull"),
];

/// The routes that the owners of teams may use without the permission. Each must keep them to their teams: give it a
/// move in `owners/property/moves.rs`.
const FOR_OWNERS: &[&str] = &[
    "/api/v1/audit",
    "/api/v1/documents",
    "/api/v1/documents/preview",
    "/api/v1/documents/{kind}/{name}",
    "/api/v1/documents/{kind}/{name}/history",
    "/api/v1/documents/{kind}/{name}/rollback",
    "/api/v1/robots/{name}",
    "/api/v1/robots/{name}/tokens",
    "/api/v1/retention/plan",
    "/api/v1/retention/preview",
    "/api/v1/running",
    "/api/v1/undo",
    "/api/v1/unused-images",
    "/ui/actions/add-member/{team}",
    "/ui/actions/add-robot/{team}",
    "/ui/actions/change-member/{team}",
    "/ui/actions/delete-robot/{team}",
    "/ui/actions/remove-member/{team}",
    "/ui/actions/renew-token/{team}",
    "/ui/actions/revert-members/{team}",
    "/ui/actions/revoke-token/{team}",
    "/ui/actions/set-retention/{team}",
    "/ui/actions/remove-retention/{team}",
    "/ui/audit",
    "/ui/teams",
    "/ui/teams/{team}",
];

/// The team of the user `owner`. It has the name that the test puts into the paths of documents.
const DELEGATION: &str = "delegations: [{name: v1, path: team, owners: ['user:owner']}]\n";

/// Each user, and what the access rules let it do.
const USERS: [(&str, &[&str]); 8] = [
    ("nobody", &[]),
    ("reader", &["pull"]),
    ("writer", &["pull", "push"]),
    ("manager", &["pull", "push", "manage"]),
    ("owner", &["pull", "push", "manage"]),
    ("auditor", &["audit"]),
    ("follower", &["pull", "follow"]),
    ("reporter", &["report"]),
];

const EVERYTHING: [&str; 7] = ["pull", "push", "manage", "follow", "report", "audit", "admin"];

const PUBLIC: &str = "  - {who: [anonymous], may: pull, repositories: ['public/**']}\n";

const RULES: &str = "kind: access
rules:
  - {who: [anonymous], may: pull, repositories: ['public/**']}
  - {who: ['user:reader'], may: pull, repositories: ['team/**']}
  - {who: ['user:writer', 'robot:ci'], may: push, repositories: ['team/**']}
  - {who: ['user:manager'], may: manage, repositories: ['team/**']}
  - {who: ['user:auditor'], may: audit}
  - {who: ['user:reporter'], may: report, clusters: [v1]}
  - {who: ['user:follower'], may: follow, repositories: ['team/**']}
";

pub(crate) fn on_protected(test: impl AsyncFnOnce(&Cluster, &Client) -> Result<()>) -> Result<()> {
    on_protected_with(&[], test)
}

/// Runs a test on a cluster that wants logins, whose nodes get these further arguments. The test gets an administrator.
pub(crate) fn on_protected_with(
    arguments: &[&str],
    test: impl AsyncFnOnce(&Cluster, &Client) -> Result<()>,
) -> Result<()> {
    let extra_args = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    let options = Options { auth: true, extra_args, ..Options::default() };
    on_cluster_with(options, async |cluster| test(cluster, &protect(cluster).await?).await)
}

/// Runs a test on a single node that wants logins, for what does not depend on the node that is asked.
pub(crate) fn on_protected_node(test: impl AsyncFnOnce(&Cluster, &Client) -> Result<()>) -> Result<()> {
    let options = Options { nodes: 1, auth: true, ..Options::default() };
    on_cluster_with(options, async |cluster| test(cluster, &protect(cluster).await?).await)
}

/// Applies [`RULES`], and returns an administrator.
async fn protect(cluster: &Cluster) -> Result<Client> {
    // The first administrator is created by somebody who has the cluster secret.
    let root = cluster.client().logged_in("root", &add(cluster, &["user", "add", "root", "--admin"]).await?);
    root.apply(RULES).await?;
    Ok(root)
}

/// Gets an access token for these scopes. Without a name, an anonymous one.
pub(crate) async fn token(client: &Client, scopes: &[&str]) -> Result<String> {
    let query: String = scopes.iter().map(|scope| format!("&scope={scope}")).collect();
    let reply = client.get(&format!("/token?service=x{query}")).await?.expect(&[200])?;
    Ok(reply.json()["token"].as_str().context("a token")?.to_owned())
}

fn challenge(reply: &Reply) -> Result<String> {
    Ok(reply
        .header("www-authenticate")
        .with_context(|| format!("no challenge: {} {}", reply.status, reply.text()))?
        .to_owned())
}

#[test]
fn the_table_of_this_test_has_every_route() -> Result<()> {
    let document = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/openapi.json"))?;
    let document: Value = serde_json::from_str(&document)?;
    let paths = document["paths"].as_object().context("paths")?;
    let described: BTreeSet<(String, &str)> = paths
        .iter()
        .flat_map(|(path, item)| item.as_object().into_iter().flatten().map(move |(method, _)| (method, path)))
        .map(|(method, path)| (method.to_uppercase(), path.as_str()))
        .collect();
    let listed = ROUTES.iter().filter(|(_, path, _)| !path.starts_with("/v2"));
    let listed: BTreeSet<_> = listed.map(|(method, path, _)| ((*method).to_owned(), *path)).collect();
    ensure!(described == listed, "{:?}", described.symmetric_difference(&listed).collect::<Vec<_>>());
    Ok(())
}

/// Unlike the next test, this one also covers the pages and the routes of former releases.
#[test]
fn only_the_listed_routes_are_marked_for_owners() -> Result<()> {
    let code = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../src/http/route.rs"))?;
    let marked = code.split("Resource::new(").filter(|declaration| declaration.contains(".also_for_owners()"));
    let marked: BTreeSet<&str> = marked.filter_map(|declaration| declaration.split('"').nth(1)).collect();
    let listed: BTreeSet<&str> = FOR_OWNERS.iter().copied().collect();
    ensure!(marked == listed, "{:?}", marked.symmetric_difference(&listed).collect::<Vec<_>>());
    Ok(())
}

#[test]
fn every_route_wants_its_permission_from_every_kind_of_client() -> Result<()> {
    on_protected_node(async |cluster, root| {
        // Otherwise, everyone could list what anonymous clients may pull.
        root.apply(&(RULES.replace(PUBLIC, "") + DELEGATION)).await?;
        let anonymous = cluster.client();
        let mut users = Vec::new();
        for (name, may) in USERS {
            users.push((name, may, cluster.client().logged_in(name, &add(cluster, &["user", "add", name]).await?)));
        }
        let users = users.iter().map(|(name, may, client)| (*name, *may, client));
        let others = [("anonymous", &[][..], &anonymous), ("root", &EVERYTHING[..], root)];
        let clients: Vec<(&str, &[&str], &Client)> = users.chain(others).collect();
        let mut wrong = Vec::new();
        for (method, template, needed) in ROUTES {
            let path = template
                .replace("{repository}", "team/app")
                .replace("{digest}", ZEROS)
                .replace("{node}", "n9")
                .replace("{kind}", "access")
                .replace("{id}", "00000000-0000-4000-8000-000000000000");
            let path = ["{reference}", "{tag}", "{name}"].iter().fold(path, |path, part| path.replace(part, "v1"));
            let path = if path.ends_with("/watch") { path + "?wait=0" } else { path };
            for (name, may, client) in &clients {
                let reply = client.send(method.parse()?, &path, &[], Bytes::new()).await?;
                let is_right = match *needed {
                    "open" => reply.status != 401 && reply.status != 403,
                    _ if *name == "anonymous" => reply.status == 401 && challenge(&reply)?.starts_with("Bearer realm="),
                    "login" => [200, 400].contains(&reply.status),
                    needed if may.contains(&needed) => reply.status != 401 && reply.status != 403,
                    _ if *name == "owner" && FOR_OWNERS.contains(template) => ![401, 403].contains(&reply.status),
                    _ => reply.status == 403,
                };
                if !is_right {
                    wrong.push(format!("{name}: {method} {path} → {} {}", reply.status, reply.text()));
                }
            }
        }
        ensure!(wrong.is_empty(), "{wrong:#?}");
        Ok(())
    })
}

#[test]
fn anonymous_clients_pull_what_is_public_and_must_log_in_to_push() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let image = Image::random(&mut rand::rng(), &[2_000]);
        root.push("public/app", "v1", &image, Way::Put).await?;
        root.push("team/app", "v1", &image, Way::Put).await?;
        let anonymous = cluster.client();
        let refused = anonymous.get("/v2/").await?.expect(&[401])?;
        is_error(&refused, &[401], &["UNAUTHORIZED"])?;
        ensure!(refused.header("www-authenticate").is_some_and(|all| all.matches("realm=").count() == 1));
        anonymous.manifest("public/app", "v1").await?.expect(&[200])?;
        let bearer =
            anonymous.authorized(&format!("Bearer {}", token(&anonymous, &["repository:public/app:pull"]).await?));
        bearer.manifest("public/app", "v1").await?.expect(&[200])?;
        let push = bearer.post("/v2/public/app/blobs/uploads/").await?.expect(&[401])?;
        ensure!(challenge(&push)?.contains("scope=\"repository:public/app:pull,push\""), "{}", challenge(&push)?);
        // Python's `oras` keeps the token for its first request, which is the `HEAD` of a blob.
        let blob = format!("/v2/team/app/blobs/{ZEROS}");
        for (method, actions) in [("HEAD", "pull,push"), ("GET", "pull")] {
            let asked = anonymous.send(method.parse()?, &blob, &[], Bytes::new()).await?.expect(&[401])?;
            let said = challenge(&asked)?;
            ensure!(said.contains(&format!("scope=\"repository:team/app:{actions}\"")), "{said}");
        }
        let wide = token(&anonymous, &["repository:public/app:pull,push"]).await?;
        let wide = anonymous.authorized(&format!("Bearer {wide}"));
        wide.manifest("public/app", "v1").await?.expect(&[200])?;
        wide.post("/v2/public/app/blobs/uploads/").await?.expect(&[401])?;
        // The answer is the same whether or not the repository exists.
        for path in ["/v2/team/app/tags/list", "/v2/team/none/tags/list"] {
            anonymous.get(path).await?.expect(&[401])?;
        }
        let names = |reply: Reply| reply.json()["repositories"].to_string();
        let asked = anonymous.get("/v2/_catalog").await?.expect(&[401])?;
        ensure!(challenge(&asked)?.contains("scope=\"registry:catalog:*\""), "{}", challenge(&asked)?);
        let lister = anonymous.authorized(&format!("Bearer {}", token(&anonymous, &["registry:catalog:*"]).await?));
        ensure!(names(lister.get("/v2/_catalog").await?.expect(&[200])?) == r#"["public/app"]"#);
        // Events say who pushed.
        lister.get("/api/v1/watch?since=0&wait=0").await?.expect(&[401])?;
        ensure!(names(root.get("/v2/_catalog").await?.expect(&[200])?) == r#"["public/app","team/app"]"#);
        Ok(())
    })
}

#[test]
fn an_access_token_is_worth_no_more_than_its_account() -> Result<()> {
    on_protected(async |cluster, root| {
        let image = Image::random(&mut rand::rng(), &[2_000]);
        root.push("team/app", "v1", &image, Way::Put).await?;
        let password = add(cluster, &["user", "add", "reader"]).await?;
        let reader = cluster.client().logged_in("reader", &password);
        let bearer = |token: &str| cluster.client().authorized(&format!("Bearer {token}"));
        let pulls = async |token: &str| Ok::<_, anyhow::Error>(bearer(token).manifest("team/app", "v1").await?);

        let pull = token(&reader, &["repository:team/app:pull"]).await?;
        for client in each(cluster) {
            client.authorized(&format!("Bearer {pull}")).manifest("team/app", "v1").await?.expect(&[200])?;
        }
        let other = pulls(&token(&reader, &["repository:team/other:pull"]).await?).await?.expect(&[401])?;
        ensure!(challenge(&other)?.contains("error=\"insufficient_scope\""), "{}", challenge(&other)?);
        let changed = pulls(&format!("{}x", &pull[..pull.len() - 1])).await?.expect(&[401])?;
        ensure!(challenge(&changed)?.contains("error=\"invalid_token\""), "{}", challenge(&changed)?);
        bearer(&pull).get("/token").await?.expect(&[401])?;

        // A permission that is removed on one node is gone on all others at once.
        root.only(0).apply("kind: access\n").await?;
        for client in each(cluster) {
            client.authorized(&format!("Bearer {pull}")).manifest("team/app", "v1").await?.expect(&[403])?;
        }
        root.apply(RULES).await?;
        pulls(&pull).await?.expect(&[200])?;
        regroup(root, "user/reader").await?;
        pulls(&pull).await?.expect(&[200])?;
        // A token whose user has a new password, or was deleted and created again, ends at once.
        add(cluster, &["user", "password", "reader"]).await?;
        pulls(&pull).await?.expect(&[401])?;
        reader.manifest("team/app", "v1").await?.expect(&[401])?;
        root.delete("/api/v1/documents/user/reader").await?.expect(&[200])?;
        add(cluster, &["user", "add", "reader"]).await?;
        pulls(&pull).await?.expect(&[401])?;
        Ok(())
    })
}

#[test]
fn a_push_continues_while_its_robot_gets_a_new_token() -> Result<()> {
    on_protected(async |cluster, root| {
        let robot = cluster.client().logged_in("ci", &add(cluster, &["robot", "add", "ci"]).await?);
        let push = token(&robot, &["repository:team/app:pull,push"]).await?;
        let pusher = cluster.client().authorized(&format!("Bearer {push}"));
        let location = pusher.open_upload("team/app").await?;
        let continues = async |status: u16| {
            for node in 0..3 {
                pusher.only(node).patch(&location, None, Bytes::from_static(b"x")).await?.expect(&[status])?;
            }
            Ok::<_, anyhow::Error>(())
        };
        continues(202).await?;
        add(cluster, &["robot", "token", "ci"]).await?;
        continues(202).await?;
        regroup(root, "robot/ci").await?;
        continues(202).await?;
        // Now the robot's token has ended, and with it everything that it was exchanged for.
        add(cluster, &["robot", "token", "ci"]).await?;
        continues(401).await?;
        robot.get("/v2/").await?.expect(&[401])?;
        Ok(())
    })
}

/// Puts an account into a group.
async fn regroup(root: &Client, account: &str) -> Result<()> {
    let document = root.get(&format!("/api/v1/documents/{account}")).await?.expect(&[200])?.text();
    let changed = document.replace("groups: []", "groups: [builders]");
    ensure!(changed != document, "{document}");
    root.apply(&changed).await?;
    Ok(())
}

#[test]
fn an_access_token_expires_with_the_robots_token() -> Result<()> {
    on_protected_node(async |cluster, _| {
        let robot = add(cluster, &["robot", "add", "ci", "--expires", "10s"]).await?;
        let pull = token(&cluster.client().logged_in("ci", &robot), &["repository:team/app:pull"]).await?;
        let puller = cluster.client().authorized(&format!("Bearer {pull}"));
        puller.manifest("team/app", "v1").await?.expect(&[404])?;
        until_ok(SOON, "it has expired", async || Ok(puller.manifest("team/app", "v1").await?.expect(&[401])?)).await?;
        Ok(())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_waits_for_its_cluster_calls_no_password_wrong() -> Result<()> {
    let mut cluster = Cluster::start(Options { nodes: 1, auth: true, ..Options::default() }).await?;
    let result = waits_for_its_cluster(&mut cluster).await;
    cluster.judged(result)
}

async fn waits_for_its_cluster(cluster: &mut Cluster) -> Result<()> {
    let user = format!("root:{}", add(cluster, &["user", "add", "root", "--admin"]).await?);
    // Nobody listens on the port of discard, so it is not taken in.
    let waiting = cluster.add(&["--peer-advertise", "127.0.0.1:9"])?.url.clone();
    let client = cluster.client().only(1);
    until_ok(SOON, "it has started", async || Ok(client.get("/startupz").await?.expect(&[200])?)).await?;
    let (name, password) = user.split_once(':').context("a password")?;
    for client in [client.logged_in(name, password), client] {
        let refused = client.get("/api/v1/cluster").await?.expect(&[503])?;
        ensure!(refused.text().contains("not in a cluster yet"), "{}", refused.text());
    }
    let secret = cluster.secret_file();
    let urls = format!("{waiting},{}", cluster.node(0).url);
    let logins = [["--user", &user], ["--secret-file", secret.to_str().context("a path")?]];
    for (login, new) in logins.iter().zip(["user1", "user2"]) {
        for command in [&["cluster", "status"][..], &["repository", "list"], &["user", "add", new]] {
            let (done, said) = flotilla(&[command, &["--url", &urls], login].concat()).await?;
            ensure!(done, "{command:?} {}: {said}", login[0]);
        }
        let (done, said) = flotilla(&[&["cluster", "status", "--url", &waiting], &login[..]].concat()).await?;
        ensure!(!done && said.contains("not in a cluster yet"), "{said}");
    }
    Ok(())
}

#[test]
fn an_administrator_that_is_deleted_while_its_request_arrives_changes_nothing() -> Result<()> {
    on_protected(async |cluster, root| {
        let password = add(cluster, &["user", "add", "eve", "--admin"]).await?;
        let eve = cluster.client().only(0).logged_in("eve", &password);
        let document =
            format!("kind: robot\nname: backdoor\ngroups: [admins]\ntokens: [{{sha256: {}}}]", "0a".repeat(32));
        let (sender, pieces) = futures::channel::mpsc::unbounded::<Result<Bytes, std::io::Error>>();
        sender.unbounded_send(Ok(Bytes::from(document)))?;
        let body = reqwest::Body::wrap_stream(pieces);
        let request = eve.send_stream(Method::PUT, "/api/v1/documents", &[], None, body);
        let deletion = async {
            // Her request has begun once the node has counted it.
            until_ok(SOON, "the request is in progress", async || {
                let in_flight = cluster.metric(cluster.node(0), "flotilla_http_requests_in_flight").await?;
                ensure!(in_flight > 1.0, "{in_flight}");
                Ok(())
            })
            .await?;
            root.delete("/api/v1/documents/user/eve").await?.expect(&[200])?;
            drop(sender);
            Ok::<_, anyhow::Error>(())
        };
        let (answer, deleted) = futures::join!(request, deletion);
        deleted?;
        answer?.expect(&[401])?;
        root.get("/api/v1/documents/robot/backdoor").await?.expect(&[404])?;
        Ok(())
    })
}

#[test]
fn a_robot_pushes_with_its_token_and_every_change_names_it() -> Result<()> {
    on_protected(async |cluster, root| {
        let first = add(cluster, &["robot", "add", "ci"]).await?;
        let second = add(cluster, &["robot", "token", "ci"]).await?;
        let image = Image::random(&mut rand::rng(), &[2_000, 50_000]);
        for (tag, token) in [("v1", &first), ("v2", &second)] {
            cluster.client().logged_in("anything", token).push("team/app", tag, &image, Way::Put).await?;
        }
        add(cluster, &["robot", "token", "ci"]).await?;
        cluster.client().logged_in("ci", &first).get("/v2/").await?.expect(&[401])?;
        let history = root.get("/api/v1/repositories/team/app/tags/v1/history").await?.expect(&[200])?.json();
        ensure!(history["history"][0]["actor"] == "robot:ci", "{history}");
        // Its token is stored as a hash, which only administrators can read.
        let stored = root.get("/api/v1/documents/robot/ci").await?.expect(&[200])?.text();
        ensure!(!stored.contains(&second), "{stored}");
        let auditor = cluster.client().logged_in("auditor", &add(cluster, &["user", "add", "auditor"]).await?);
        auditor.get("/api/v1/documents").await?.expect(&[200])?;
        auditor.get("/api/v1/documents/robot/ci").await?.expect(&[403])?;
        Ok(())
    })
}

#[test]
fn a_blob_is_only_mounted_from_a_repository_that_the_client_may_pull() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let blob: Bytes = random_bytes(&mut rand::rng(), 50_000);
        let digest = sha256(&blob);
        root.push_blob("secret/app", &blob, Way::Put).await?;
        root.push_blob("team/base", &blob, Way::Put).await?;
        let writer = cluster.client().logged_in("writer", &add(cluster, &["user", "add", "writer"]).await?);
        for query in [format!("mount={digest}"), format!("mount={digest}&from=secret/app"), format!("mount={ZEROS}")] {
            writer.post(&format!("/v2/team/app/blobs/uploads/?{query}")).await?.expect(&[202])?;
            writer.head(&format!("/v2/team/app/blobs/{digest}")).await?.expect(&[404])?;
        }
        writer.post(&format!("/v2/team/app/blobs/uploads/?mount={digest}&from=team/base")).await?.expect(&[201])?;
        Ok(())
    })
}

#[test]
fn an_upload_belongs_to_the_client_that_began_it() -> Result<()> {
    on_protected(async |cluster, root| {
        let writer = cluster.client().logged_in("writer", &add(cluster, &["user", "add", "writer"]).await?);
        let location = writer.only(0).open_upload("team/app").await?;
        for node in 0..3 {
            root.only(node).patch(&location, None, Bytes::from_static(b"x")).await?.expect(&[404])?;
            writer.only(node).patch(&location, None, Bytes::from_static(b"x")).await?.expect(&[202])?;
        }
        Ok(())
    })
}

#[test]
fn without_a_majority_logins_and_pulls_continue() -> Result<()> {
    on_protected(async |cluster, root| {
        let image = Image::random(&mut rand::rng(), &[2_000]);
        root.push("team/app", "v1", &image, Way::Put).await?;
        let reader = cluster.client().logged_in("reader", &add(cluster, &["user", "add", "reader"]).await?);
        cluster.node(1).kill();
        cluster.node(2).kill();
        let pull = token(&reader.only(0), &["repository:team/app:pull"]).await?;
        let bearer = cluster.client().only(0).authorized(&format!("Bearer {pull}"));
        until_ok(SOON, "it pulls", async || {
            Ok(bearer.get(&format!("/v2/team/app/manifests/{}", image.digest)).await?.expect(&[200])?)
        })
        .await?;
        Ok(())
    })
}

#[test]
fn a_watcher_sees_what_it_may_pull_until_that_changes() -> Result<()> {
    on_protected(async |cluster, root| {
        let reader = cluster.client().logged_in("reader", &add(cluster, &["user", "add", "reader"]).await?);
        let image = Image::random(&mut rand::rng(), &[2_000]);
        for repository in ["secret/app", "team/app"] {
            root.push(repository, "v1", &image, Way::Put).await?;
        }
        let seen = reader.get("/api/v1/watch?since=0&wait=1").await?.expect(&[200])?.text();
        ensure!(seen.contains("team/app") && !seen.contains("secret/app"), "{seen}");
        Ok(())
    })
}

#[test]
fn a_client_that_expects_100_is_refused_before_it_sends_its_body() -> Result<()> {
    on_protected_node(async |cluster, _| {
        let mut connection = Connection::open(&cluster.node(0).url).await?;
        let headers = ["Expect: 100-continue", "Content-Length: 2000000"];
        connection.request("PUT", "/v2/team/app/manifests/v1", &headers).await?;
        // actix-web asks for the body before the request is judged. The answer does not wait for it.
        let mut head = connection.head(SOON).await?;
        if head.status == 100 {
            head = connection.head(SOON).await?;
        }
        ensure!(head.status == 401, "{}", head.status);
        Ok(())
    })
}

#[test]
fn who_guesses_passwords_has_to_wait() -> Result<()> {
    on_protected(async |cluster, root| {
        let mut statuses = BTreeSet::new();
        for number in 0..12 {
            let mallory = cluster.client().only(0).logged_in("root", &format!("wrong{number}"));
            let reply = mallory.get("/v2/").await?.expect(&[401, 429])?;
            ensure!(reply.status == 401 || reply.header("retry-after").is_some());
            statuses.insert(reply.status);
        }
        ensure!(statuses.len() == 2, "{statuses:?}");
        root.only(0).get("/v2/").await?.expect(&[200])?;
        Ok(())
    })
}

#[test]
fn the_command_line_explains_the_rules() -> Result<()> {
    on_protected_node(async |cluster, _| {
        let url = cluster.node(0).url.clone();
        let secret = cluster.secret_file();
        let secret = secret.to_str().context("a path")?;
        let can = async |arguments: &[&str]| {
            flotilla(&[&["access", "can"], arguments, &["--url", &url, "--secret-file", secret]].concat()).await
        };
        let (done, said) = can(&["writer", "push", "team/app"]).await?;
        ensure!(done && said.contains("user:writer may push team/app: rules[2]"), "{said}");
        let (done, said) = can(&["anonymous", "pull", "team/app"]).await?;
        ensure!(!done && said.contains("anonymous may not pull team/app: no rule"), "{said}");
        let (done, said) = flotilla(&["cluster", "status", "--url", &url]).await?;
        ensure!(!done && said.contains("log in") && said.contains("--user"), "{said}");
        Ok(())
    })
}

/// Runs a command line with a login, which is `NAME:PASSWORD`. It must succeed. Returns its standard output and error.
async fn run_as(cluster: &Cluster, login: &str, line: &str) -> Result<(String, String)> {
    let mut command = tokio::process::Command::new(chaos_tests::cluster::binary()?);
    command.args(line.split_whitespace().take_while(|word| *word != "#")).current_dir(cluster.folder());
    let output = command.env("FLOTILLA_URL", cluster.urls().join(",")).env("FLOTILLA_USER", login).output().await?;
    let errors = String::from_utf8(output.stderr)?;
    ensure!(output.status.success(), "{line}: {errors}");
    Ok((String::from_utf8(output.stdout)?, errors))
}

/// Creates a robot that may do everything, and returns its login.
async fn administrator(cluster: &Cluster, name: &str) -> Result<String> {
    Ok(format!("{name}:{}", add(cluster, &["robot", "add", name, "--group", "admins"]).await?))
}
