//! What nodes record about requests, and what they must never record.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use super::{ROUTES, RULES, on_protected, on_protected_with, token};
use crate::fixture::{SOON, add, flotilla};

#[test]
fn every_request_is_recorded_with_its_client_and_the_rule() -> Result<()> {
    on_protected(async |cluster, _| {
        let token = add(cluster, &["robot", "add", "ci"]).await?;
        let robot = cluster.client().logged_in("ci", &token);
        let image = Image::random(&mut rand::rng(), &[2_000]);
        robot.push("team/app", "v1", &image, Way::Put).await?;
        robot.push_blob("other/app", &Bytes::from_static(b"x"), Way::Put).await.expect_err("it may not");
        cluster.client().manifest("team/app", "v1").await?.expect(&[401])?;
        let urls = cluster.urls().join(",");
        let secret = cluster.secret_file();
        let secret = secret.to_str().context("a path")?;
        let audit = async |arguments: &[&str]| {
            flotilla(&[&["audit"], arguments, &["--url", &urls, "--secret-file", secret, "--json"]].concat()).await
        };
        let records = until_ok(SOON, "all three are recorded", async || {
            let (done, said) = audit(&["--repository", "*/app"]).await?;
            ensure!(done, "{said}");
            let found: Value = serde_json::from_str(said.lines().next().unwrap_or_default())?;
            let records = found["records"].as_array().context("records")?.clone();
            let is_there = |who: &str, status: u64, path: &str| {
                records.iter().any(|one| one["who"] == who && one["status"] == status && one["path"] == path)
            };
            ensure!(is_there("robot:ci", 201, "/v2/team/app/manifests/v1"), "{said}");
            ensure!(is_there("robot:ci", 403, "/v2/other/app/blobs/uploads/"), "{said}");
            ensure!(is_there("anonymous", 401, "/v2/team/app/manifests/v1"), "{said}");
            Ok(records)
        })
        .await?;
        let pushed = records.iter().find(|one| one["status"] == 201 && one["path"] == "/v2/team/app/manifests/v1");
        let pushed = pushed.context("the push")?;
        ensure!(pushed["allowed_by"] == "rules[2]" && pushed["digest"] == image.digest.as_str(), "{pushed}");
        ensure!(pushed["authenticated_by"] == "robot token" && pushed["tags"][0] == "v1", "{pushed}");
        ensure!(pushed["revision"].is_u64() && pushed["address"] == "127.0.0.1", "{pushed}");
        let (_, said) = audit(&["--by", "anonymous"]).await?;
        ensure!(!said.contains("robot:ci") && !said.contains(&token), "{said}");
        // Also what no route supports, and a secret in the place of the name.
        cluster.client().logged_in(&token, "").get("/v2/team/app/nonsense").await?.expect(&[404])?;
        until_ok(SOON, "it is recorded", async || {
            let (_, said) = audit(&[]).await?;
            ensure!(said.contains("/v2/team/app/nonsense") && !said.contains(&token), "{said}");
            Ok(())
        })
        .await?;
        Ok(())
    })
}

/// The sentences of all pages of a search, the newest first.
pub(super) async fn sentences(client: &Client, query: &str) -> Result<Vec<String>> {
    let mut sentences = Vec::new();
    let mut until = String::new();
    loop {
        let page = client.get(&format!("/api/v1/audit?{query}&until={until}")).await?.expect(&[200])?.json();
        for record in page["records"].as_array().context("records")?.iter().rev() {
            sentences.push(record["sentence"].as_str().context("a sentence")?.to_owned());
        }
        let Some(next) = page["next_until"].as_str() else { return Ok(sentences) };
        until = next.to_owned();
    }
}

/// Waits until a search gives exactly these sentences, in any order.
pub(super) async fn finds(client: &Client, query: &str, expected: &[&str]) -> Result<()> {
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    until_ok(SOON, query, async || {
        let mut found = sentences(client, query).await?;
        found.sort();
        ensure!(found == expected, "{found:#?}");
        Ok(())
    })
    .await
}

/// Changes and requests that are none, within the path `team` and outside of it. Returns the digest of an image outside.
async fn work_in_two_teams(root: &Client, follower: &Client) -> Result<String> {
    let post = async |path: &str, body: Value| {
        root.send(Method::POST, path, &[], body.to_string().into()).await?.expect(&[200])?;
        anyhow::Ok(())
    };
    let image = Image::random(&mut rand::rng(), &[2_000]);
    let hidden = Image::random(&mut rand::rng(), &[2_000]);
    root.push("team/app", "v1", &image, Way::Put).await?;
    root.push("hidden/app", "v1", &hidden, Way::Put).await?;
    let images = json!([
        {"source": "team/app:v1", "target": "hidden/prod:v1"},
        {"source": "hidden/app:v1", "target": "hidden/prod:v2"},
    ]);
    post("/api/v1/promotions", json!({"images": images, "dry_run": true})).await?;
    // This route takes no such parameter, so it cannot hide the change.
    post("/api/v1/promotions?dry_run=true", json!({"images": images})).await?;
    let changes = json!([{"repository": "team/app", "tag": "v1"}, {"repository": "hidden/prod", "tag": "v2"}]);
    post("/api/v1/transactions", json!({"changes": changes})).await?;

    let robot = |name: &str, team: &str, digit: &str| {
        format!("kind: robot\nname: {name}\n{team}tokens: [{{sha256: {}}}]\n", digit.repeat(64))
    };
    let robots = format!("{}---\n{}", robot("builder", "team: team\n", "a"), robot("team.hidden", "", "b"));
    root.apply(&robots).await?;
    root.apply(&robots).await?;
    root.delete("/api/v1/documents/robot/builder").await?.expect(&[200])?;

    let asked = |scope: &str| {
        format!("repositories={scope}&accounts=false&level=10&follower=00000000-0000-4000-8000-000000000001")
    };
    follower.get(&format!("/api/v1/source/site?{}", asked("team/**"))).await?.expect(&[200])?;
    follower.get(&format!("/api/v1/source/site?{}", asked("hidden/**"))).await?.expect(&[403])?;
    root.push("team/app", "v2", &image, Way::Put).await?;
    let manifest = format!("/api/v1/source/manifest?{}&repository=team/app&digest={}", asked("team/**"), image.digest);
    follower.get(&manifest).await?.expect(&[200])?;
    Ok(hidden.digest)
}

#[test]
fn changes_are_sentences_and_an_owner_only_gets_those_of_the_team() -> Result<()> {
    on_protected(async |cluster, root| {
        let lead = cluster.client().logged_in("lead", &add(cluster, &["user", "add", "lead"]).await?);
        let follower = cluster.client().logged_in("follower", &add(cluster, &["user", "add", "follower"]).await?);
        root.apply(&format!("{RULES}delegations: [{{name: team, path: team, owners: ['user:lead']}}]\n")).await?;
        let hidden = work_in_two_teams(root, &follower).await?;

        let for_auditors = [
            "user:root created the document access/default: user:manager gains manage on team/**, robot:ci gains push on team/**, \
             user:writer gains push on team/**, anonymous gains pull on public/**, user:auditor gains the permission audit, \
             and 3 more rights change.",
            "user:root changed the document access/default: team:team gains the path team, and user:lead becomes an owner of the team team.",
            "user:root pushed team/app:v1.",
            "user:root pushed hidden/app:v1.",
            "user:root promoted team/app:v1 to hidden/prod:v1 and hidden/app:v1 to hidden/prod:v2.",
            "user:root deleted the tags team/app:v1 and hidden/prod:v2.",
            "user:root created the documents robot/builder and robot/team.hidden, and gave robot/builder and robot/team.hidden a new token: \
             robot:builder becomes a robot of the team team.",
            "user:root deleted the document robot/builder: robot:builder is no longer a robot of the team team.",
            "user:root pushed team/app:v2.",
        ];
        finds(root, "changes=true&who=root&limit=2", &for_auditors).await?;
        let refused = "user:follower was not allowed to read /api/v1/source/site: user:follower may not follow hidden/**: an \
                       access rule must name this, or a path above it with /**.";
        let read = "user:follower read manifests of team/app.";
        finds(root, "who=follower", &[refused, read]).await?;

        let promoted = "user:root promoted team/app:v1 to a repository outside your teams.";
        let for_owners = [
            "user:root pushed team/app:v1.",
            promoted,
            "user:root deleted the tag team/app:v1.",
            "user:root created the document robot/builder, and gave robot/builder a new token.",
            "user:root deleted the document robot/builder.",
            "user:root pushed team/app:v2.",
        ];
        finds(&lead, "changes=true&limit=2", &for_owners).await?;
        finds(&lead, "who=follower", &[read]).await?;
        for query in [format!("digest={hidden}"), "repository=hidden/**".to_owned(), "who=operator".to_owned()] {
            ensure!(!sentences(root, &query).await?.is_empty(), "{query}");
            ensure!(sentences(&lead, &query).await?.is_empty(), "{query}");
        }
        for path in ["/api/v1/audit", "/ui/audit", "/ui/audit?action=&format=csv"] {
            let shown = lead.get(path).await?.expect(&[200])?.text();
            // The page shows the account apart from the rest of the sentence.
            let expected = if path == "/ui/audit" { promoted.trim_start_matches("user:root ") } else { promoted };
            ensure!(shown.contains(expected) && shown.contains("user:root"), "{path}: {shown}");
            ensure!(
                ["hidden/", "team.hidden", &hidden[7..19]].iter().all(|name| !shown.contains(name)),
                "{path}: {shown}"
            );
            ensure!(shown.contains("upload") == (path != "/ui/audit"), "{path}: {shown}");
        }

        let secret = cluster.secret_file();
        let connection = ["--url", &cluster.node(0).url, "--secret-file", secret.to_str().context("a path")?];
        let (done, csv) =
            flotilla(&[&["audit", "--changes", "--by", "root", "--csv"][..], &connection].concat()).await?;
        ensure!(
            done && csv.lines().filter(|line| !line.starts_with("flotilla: ")).count() == 1 + for_auditors.len(),
            "{csv}"
        );
        ensure!(for_auditors.iter().all(|sentence| csv.contains(sentence)), "{csv}");
        Ok(())
    })
}

#[test]
fn secrets_are_never_logged_stored_or_returned() -> Result<()> {
    on_protected_with(&["--log-level", "debug"], async |cluster, root| {
        let name = "reader";
        let password = add(cluster, &["user", "add", "reader"]).await?;
        let robot = add(cluster, &["robot", "add", "ci"]).await?;
        let reader = cluster.client().logged_in(name, &password);
        let bearer = token(&reader, &["repository:team/app:pull"]).await?;
        let image = Image::random(&mut rand::rng(), &[2_000]);
        cluster.client().logged_in("ci", &robot).push("team/app", "v1", &image, Way::Put).await?;
        reader.manifest("team/app", "v1").await?.expect(&[200])?;
        cluster.client().authorized(&format!("Bearer {bearer}")).manifest("team/app", "v1").await?.expect(&[200])?;
        let form = format!("grant_type=password&username={name}&password={password}");
        let header = [("content-type", "application/x-www-form-urlencoded")];
        reader.send(Method::POST, "/token", &header, form.into()).await?.expect(&[200])?;
        let mistyped = format!("{password}-mistyped");
        cluster.client().logged_in(name, &mistyped).get("/v2/").await?.expect(&[401])?;

        let mut answers = String::new();
        for (method, path, _) in ROUTES.iter().filter(|(method, path, _)| *method == "GET" && *path != "/token") {
            let path = path.replace("{repository}", "team/app").replace("{tag}", "v1").replace("{reference}", "v1");
            let path = path.replace("{kind}/{name}", "user/reader").replace("{digest}", &image.digest);
            let reply = root.send(method.parse()?, &format!("{path}?since=0&wait=0"), &[], Bytes::new()).await?;
            answers.push_str(&reply.text());
        }
        for node in cluster.nodes() {
            node.stop().await?;
        }
        let secrets = fs::read_to_string(cluster.secret_file())?;
        let secrets = secrets.lines().filter(|line| line.len() > 40 && !line.starts_with('#'));
        let basic = BASE64_STANDARD.encode(format!("{name}:{password}"));
        let planted = secrets.map(str::to_owned).chain([password, robot, bearer, basic, mistyped]).collect::<Vec<_>>();
        ensure!(planted.len() > 6, "the secret file has no secrets");
        let mut files = 0;
        for path in files_below(cluster.folder())?.into_iter().filter(|path| *path != cluster.secret_file()) {
            files += 1;
            let content = fs::read(&path)?;
            for secret in &planted {
                let is_there = memchr::memmem::find(&content, secret.as_bytes()).is_some();
                ensure!(!is_there, "{} contains a secret: {secret:.8}…", path.display());
            }
        }
        ensure!(files > 20, "only {files} files");
        ensure!(!planted.iter().any(|secret| answers.contains(&**secret)), "a response contains a secret");
        Ok(())
    })
}

fn files_below(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() { found.extend(files_below(&path)?) } else { found.push(path) }
    }
    Ok(found)
}
