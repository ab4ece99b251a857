//! Only callers with the key learn digests from the admission webhooks.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options, binary, new_secret};
use chaos_tests::image::Image;
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::{Hook, pod};

use crate::fixture::{SOON, add, block_on, command, on_cluster_with};

const DOCUMENTS: &str = "{kind: settings, registry_names: [reg.example]}
---
kind: policy
name: pushed
mode: enforce
default: deny
rules:
  - {images: ['reg.example/**'], verb: approve}
  - {images: ['reg.example/**'], verb: {require: {exists: true}}}
";

const IMAGE: &str = "reg.example/team/app:v1";

async fn key(root: &Client) -> Result<String> {
    let reply = root.get("/api/v1/admission/key").await?.expect(&[200])?;
    Ok(reply.json()["key"].as_str().context("a key")?.to_owned())
}

async fn pins(cluster: &Cluster, key: &str) -> Result<bool> {
    Ok(cluster.api_server()?.with_key(key).call(Hook::Mutate, &pod("prod", &[IMAGE])).await?.patch.is_some())
}

#[test]
fn strangers_get_decisions_but_no_digests_and_the_key_outlasts_one_rotation() -> Result<()> {
    on_cluster_with(Options { nodes: 1, auth: true, webhooks: true, ..Options::default() }, async |cluster| {
        let root =
            cluster.client().logged_in("root", &add(cluster, &["robot", "add", "root", "--group", "admins"]).await?);
        let image = Image::random(&mut rand::rng(), &[100]);
        root.push("team/app", "v1", &image, Way::Put).await?;
        root.apply(DOCUMENTS).await?;
        let digits = &image.digest[7..19];
        let stranger = cluster.api_server()?;
        let tells_nothing = async |is_allowed: bool| {
            for hook in [Hook::Mutate, Hook::Validate] {
                let verdict = stranger.call(hook, &pod("prod", &[IMAGE])).await?;
                ensure!(!format!("{verdict:?}").contains(digits), "{verdict:?}");
                ensure!(verdict.allowed == (is_allowed || hook == Hook::Mutate), "{verdict:?}");
            }
            anyhow::Ok(())
        };
        tells_nothing(true).await?;
        until_ok(SOON, "the status says that tags are not pinned", async || {
            let status = root.get("/api/v1/cluster").await?.expect(&[200])?.text();
            ensure!(status.contains("called without its key"), "{status}");
            Ok(())
        })
        .await?;
        let first = key(&root).await?;
        ensure!(pins(cluster, &first).await?);
        for wrong in ["0", ".", "00.00"] {
            ensure!(!pins(cluster, &format!("{wrong}0")).await?, "{wrong}");
        }

        let replace_secret = async |text: &str| {
            fs::write(cluster.secret_file(), text)?;
            cluster.node(0).stop().await?;
            cluster.node(0).restart()?;
            cluster.wait_ready(SOON).await
        };
        let old = fs::read_to_string(cluster.secret_file())?;
        let new = new_secret(&binary()?)?;
        let (new_line, _) = new.split_once('\n').context("a line")?;
        let (_, old_authority) = old.split_once('\n').context("a line")?;
        replace_secret(&format!("{new_line}\n{old_authority}")).await?;
        let second = key(&root).await?;
        ensure!(pins(cluster, &first).await?, "a new line has ended the key");
        replace_secret(&new).await?;
        ensure!(pins(cluster, &second).await?, "a new CA has ended the key");
        ensure!(!pins(cluster, &first).await?, "the key has outlasted its whole secret");

        let digest = &image.digest;
        root.apply(&format!("{{kind: block, name: b, image: '{IMAGE}', reason: CVE-1, digests: ['{digest}']}}"))
            .await?;
        tells_nothing(false).await
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn an_upgrade_of_the_chart_asks_about_the_webhooks_of_other_clusters() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = block_on(Kubernetes::start(programs))?;
    let kubeconfig = kubernetes.kubeconfig().display().to_string();
    let chart = Options::with_args(["--kubeconfig", &kubeconfig, "--kubernetes-release", "flotilla"]);
    let former = Options { nodes: 1, auth: true, webhooks: true, binary: Some(tools::previous_release()?), ..chart };
    on_cluster_with(former, async |cluster| {
        let password = add(cluster, &["user", "add", "root", "--group", "admins"]).await?;
        cluster.client().logged_in("root", &password).apply("{kind: cluster, name: edge}").await?;
        cluster.node(0).stop().await?;
        cluster.node(0).set_program(&binary()?);
        cluster.node(0).restart()?;
        cluster.wait_ready(SOON).await?;
        let secret = cluster.secret_file().display().to_string();
        let (is_done, said) = command(cluster, &["cluster", "upgrade", "--secret-file", &secret]).await?;
        ensure!(!is_done && said.contains("register them again"), "{said}");
        Ok(())
    })
}
