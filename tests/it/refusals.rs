//! Whoever is refused learns why, and all ways of asking agree with the webhooks.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;
use chaos_tests::signing::Key;
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::{ApiServer, Hook, pod};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::fixture::{SOON, add, flotilla, on_cluster_with, succeeds, want};

const DOCUMENTS: &str = "
{kind: settings, registry_names: [a.example, 'b.example:5000'], immutable_tags: [{name: fixed, repositories: 'prod/**', tags: 'v*'}]}
---
{kind: access, rules: [{who: ['robot:dev'], may: push, repositories: ['prod/**']}, {who: ['robot:dev'], may: pull, repositories: [base]}]}
";

/// A registry with logins, an image, and a developer who may only pull and push.
struct Company {
    root: Client,
    developer: Client,
    /// The developer's `FLOTILLA_USER`.
    login: String,
    api_server: ApiServer,
    image: Image,
}

fn in_company(test: impl AsyncFnOnce(&Cluster, &Company) -> Result<()>) -> Result<()> {
    on_cluster_with(Options { nodes: 1, auth: true, webhooks: true, ..Options::default() }, async |cluster| {
        let root =
            cluster.client().logged_in("root", &add(cluster, &["robot", "add", "root", "--group", "admins"]).await?);
        let token = add(cluster, &["robot", "add", "dev"]).await?;
        root.apply(DOCUMENTS).await?;
        let key = root.get("/api/v1/admission/key").await?.json();
        let api_server = cluster.api_server()?.with_key(key["key"].as_str().context("a key")?);
        let image = Image::of(r#"{"os": "linux", "architecture": "amd64", "rootfs": {}}"#.into(), vec!["layer".into()]);
        root.push("prod/app", "v1", &image, Way::Put).await?;
        let developer = cluster.client().logged_in("dev", &token);
        test(cluster, &Company { root, developer, login: format!("dev:{token}"), api_server, image }).await
    })
}

impl Company {
    async fn command(&self, cluster: &Cluster, arguments: &[&str]) -> Result<(bool, String)> {
        flotilla(&[arguments, &["--url", &cluster.node(0).url, "--user", &self.login]].concat()).await
    }
}

fn random_policy(rng: &mut StdRng, name: &str) -> Value {
    let patterns =
        ["**", "a.example/**", "b.example:5000/prod/*", "**:v*", "**:latest", "other.example/**", "localhost/**"];
    let verbs = [
        json!("approve"),
        json!("approve"),
        json!("deny"),
        json!({"require": {"signed": ["release"]}}),
        json!({"require": {"exists": true, "max_age": "1d"}}),
        json!({"require": {"digest": true}}),
    ];
    let rules = Vec::from_iter(
        (0..rng.random_range(0..4)).map(|_| json!({"images": [patterns.choose(rng)], "verb": verbs.choose(rng)})),
    );
    json!({
        "kind": "policy", "name": name, "rules": rules, "mode": (["enforce", "enforce", "warn"].choose(rng)),
        "default": (["deny", "approve"].choose(rng)), "namespaces": [(["prod", "prod", "other"].choose(rng))],
    })
}

#[test]
fn the_webhooks_the_command_the_page_and_a_promotion_agree() -> Result<()> {
    in_company(async |cluster, company| {
        let Company { root, developer, api_server, image, .. } = company;
        let key = Key::new()?;
        root.apply(&key.signer("release")).await?;
        let mut rng = StdRng::seed_from_u64(137);
        let mut verdicts = Vec::new();
        for round in 0..30 {
            if round == 15 {
                key.sign(root, "prod/app", &image.digest).await?;
            }
            let policies = format!("{}\n---\n{}", random_policy(&mut rng, "one"), random_policy(&mut rng, "two"));
            root.apply(&policies).await?;
            let is_allowed = api_server.admit("prod", "a.example/prod/app:v1").await?.allowed;
            verdicts.push(is_allowed);
            let mut spelled = String::new();
            for host in ["A.example:443", "b.example:5000", "b.example:05000"] {
                spelled = format!(
                    "{host}/prod/app:v1{}",
                    if rng.random() { format!("@{}", image.digest) } else { String::new() }
                );
                ensure!(api_server.admit("prod", &spelled).await?.allowed == is_allowed, "{spelled}: {policies}");
            }
            let (done, said) = company.command(cluster, &["policy", "explain", &spelled, "-n", "prod"]).await?;
            let verdict =
                said.lines().next().and_then(|line| line.strip_prefix(&spelled)).with_context(|| said.clone())?;
            ensure!(done && verdict.starts_with(" may run") == is_allowed, "{said}\n{policies}");
            let page = developer.get("/ui/repositories/prod/app?image=v1&namespace=prod").await?.expect(&[200])?.text();
            ensure!(page.contains(verdict), "{verdict}\n{policies}\n{page}");
            let promotion = ["promote", "prod/app:v1", "prod/copy", "--admitted-in", "prod", "--dry-run"];
            let (done, said) = company.command(cluster, &promotion).await?;
            ensure!(done == is_allowed && (done || said.contains(verdict)), "{verdict}\n{said}\n{policies}");
        }
        ensure!(verdicts.contains(&true) && verdicts.contains(&false), "{verdicts:?}");
        Ok(())
    })
}

#[test]
fn a_denial_begins_with_its_cause_and_its_advice_works_for_a_developer() -> Result<()> {
    in_company(async |cluster, company| {
        let Company { root, developer, api_server, image, .. } = company;
        let rules = json!([
            {"name": "signed", "images": ["a.example/**"], "verb": {"require": {"signed": ["release"], "digest": true}}},
            {"name": "secret-project", "images": ["a.example/hidden/**"], "verb": "deny"},
        ]);
        let policy =
            json!({"kind": "policy", "name": "strict", "mode": "enforce", "default": "approve", "rules": rules});
        root.apply(&format!(
            "{}---\n{}---\n{policy}",
            Key::new()?.signer("release"),
            Key::new()?.signer("secret-signer")
        ))
        .await?;
        root.push("hidden/app", "v1", image, Way::Put).await?;
        for (name, cause) in [("a.example/prod/app:typo", "no such tag: "), ("a.example/prod/app:v1", "not signed: ")] {
            let said = api_server.call(Hook::Validate, &pod("prod", &[name, name])).await?.message;
            ensure!(
                said.starts_with(cause) && said.matches(name).count() == 1 && !said.contains("its digest"),
                "{said}"
            );
        }
        let said = api_server.admit("prod", "a.example/prod/app:v1").await?.message;
        let advice = said.split('`').nth(1).with_context(|| said.clone())?.replace("IMAGE", "a.example/prod/app:v1");
        let (done, said) =
            company.command(cluster, &Vec::from_iter(advice.split(' ').skip(1).chain(["--json"]))).await?;
        ensure!(done && said.contains("signature by release") && !said.contains("secret"), "{said}");

        for image in ["a.example/hidden/app:v1", "a.example/hidden/none:v1", "nginx"] {
            developer.get(&format!("/api/v1/admission/explain?namespace=prod&image={image}")).await?.expect(&[403])?;
        }
        for target in ["hidden/app", "base"] {
            let (done, said) = company.command(cluster, &["promote", "prod/app:v1", target]).await?;
            ensure!(!done && said.contains(&format!("may not push {target}")), "{said}");
        }
        let page = root.get("/ui/rules?namespace=prod&who=dev+&may=push&repository=prod/app").await?.text();
        ensure!(page.contains("strict (enforce)") && page.contains("Yes: taken as robot:dev"), "{page}");
        Ok(())
    })
}

#[test]
fn a_developer_gets_a_verdict_on_the_page_of_a_registry_without_names() -> Result<()> {
    in_company(async |_, Company { root, developer, .. }| {
        root.apply("kind: settings").await?;
        let page = developer.get("/ui/repositories/prod/app?image=v1&namespace=prod").await?.expect(&[200])?.text();
        ensure!(page.contains("may run in namespace prod"), "{page}");
        Ok(())
    })
}

#[test]
fn the_audit_log_has_the_reason_of_each_refusal_and_counts_failed_logins() -> Result<()> {
    in_company(async |cluster, Company { root, developer, .. }| {
        let other = Image::random(&mut rand::rng(), &[100]);
        for repository in ["prod/app", "base"] {
            ensure!(developer.push(repository, "v1", &other, Way::Put).await.is_err());
        }
        let url = &cluster.node(0).url;
        let form = [("content-type", "application/x-www-form-urlencoded"), ("origin", url)];
        want(&cluster.client(), Method::POST, "/login", &form, "name=nobody&password=wrong", &[401]).await?;
        cluster.client().logged_in("nobody", "wrong").get("/api/v1/account").await?.expect(&[401])?;
        cluster.client().get("/v2/").await?.expect(&[401])?;
        until_ok(SOON, "the records are written", async || {
            let found = root.get("/api/v1/audit?action=refused").await?.expect(&[200])?.json();
            let records = found["records"].as_array().context("records")?;
            ensure!(records.len() == 4, "{found}");
            for words in ["immutable", "may not push base", "password"] {
                let has = |record: &Value| {
                    ["reason", "sentence"].iter().all(|field| record[field].to_string().contains(words))
                };
                ensure!(records.iter().any(has), "{words}: {found}");
            }
            Ok(())
        })
        .await
    })
}

#[test]
fn a_registry_that_awaits_its_restore_admits_nothing_by_itself() -> Result<()> {
    let options = Options { nodes: 1, webhooks: true, ..Options::with_args(["--await-restore", "true"]) };
    on_cluster_with(Options { nodes: 1, webhooks: true, ..Options::default() }, async |old| {
        old.client()
            .apply(
                "{kind: policy, name: p, mode: enforce, default: approve, rules: [{images: ['**/miner'], verb: deny}]}",
            )
            .await?;
        let archive = old.folder().join("archive").display().to_string();
        succeeds(old, &["export", "--everything", &archive]).await?;
        let new = Cluster::start(options).await?;
        let api_server = new.api_server()?;
        let failed =
            api_server.call(Hook::Validate, &pod("prod", &["evil.example/miner"])).await.err().context("a verdict")?;
        ensure!(failed.to_string().contains("503") && failed.to_string().contains("has not restored"), "{failed}");
        succeeds(&new, &["import", "--everything", &archive]).await?;
        ensure!(!api_server.admit("prod", "evil.example/miner").await?.allowed);
        ensure!(api_server.admit("prod", "nginx").await?.allowed);
        Ok(())
    })
}
