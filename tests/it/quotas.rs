//! What a quota counts, how space is explained, and how a repository is moved.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::{Image, random_bytes};
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{SOON, command, on_cluster_with, push_index, succeeds, tags_of, want};

const MIB: u64 = 1 << 20;

fn single() -> Options {
    Options { nodes: 1, ..Options::default() }
}

fn image_of(mebibytes: u64) -> Image {
    Image::random(&mut rand::rng(), &[(mebibytes * MIB) as usize])
}

async fn space(client: &Client, path: &str) -> Result<Value> {
    Ok(client.get(&format!("/api/v1/space?path={path}")).await?.expect(&[200])?.json())
}

/// Checks a size, apart from manifests and configurations.
fn has_mebibytes(bytes: &Value, wanted: u64) -> Result<()> {
    ensure!(
        bytes.as_u64().is_some_and(|bytes| bytes / MIB == wanted && bytes % MIB < 50_000),
        "{bytes}, not {wanted} MiB"
    );
    Ok(())
}

async fn used(client: &Client) -> Result<Value> {
    Ok(client.get("/api/v1/repositories").await?.expect(&[200])?.json()["quotas"][0]["used_bytes"].clone())
}

async fn refusal(client: &Client, repository: &str, image: &Image) -> Result<String> {
    let refused = client.push(repository, "refused", image, Way::Put).await.err().context("it was accepted")?;
    ensure!(refused.status() == Some(403), "{refused}");
    Ok(refused.to_string())
}

/// Pushes five services with a common base of 2 MiB. Each sends it anew, and without naming its digest first.
async fn push_services(client: &Client) -> Result<()> {
    let base = random_bytes(&mut rand::rng(), 2 << 20);
    for number in 0..5 {
        let image = Image::of(Bytes::from(format!("{{\"service\":{number}}}")), vec![base.clone()]);
        client.push(&format!("team/service{number}"), "v1", &image, Way::Patch).await?;
    }
    Ok(())
}

#[test]
fn a_shared_layer_counts_once_and_a_full_quota_says_when_there_will_be_room() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let client = cluster.client();
        client.apply("kind: retention\nquotas: [{path: team, limit: 3.5MiB}]").await?;
        push_services(&client).await?;
        has_mebibytes(&used(&client).await?, 2)?;
        ensure!(refusal(&client, "team/ci", &image_of(2)).await?.contains("flotilla repository space team"));

        // The allowance takes three of these, and the fourth only a little.
        let mut last = image_of(1);
        for number in 0..4 {
            last = image_of(1);
            client.push("team/ci", "build", &last, Way::Put).await?;
            if number < 3 {
                client.delete(&format!("/v2/team/ci/manifests/{}", last.digest)).await?.expect(&[202])?;
            }
        }
        let said = succeeds(cluster, &["tag", "delete", &format!("team/ci@{}", last.digest), "--dry-run"]).await?;
        ensure!(said.contains("at once, and") && said.contains("allowance for deleted images is full"), "{said}");
        let refused = refusal(&client, "team/ci", &image_of(2)).await?;
        ensure!(refused.contains("There will be room at 20") && refused.contains("if you delete 1.5 MiB"), "{refused}");

        client.delete("/v2/team/ci/manifests/build").await?.expect(&[202])?;
        let listed = succeeds(cluster, &["tag", "list", "team/ci", "--untagged"]).await?;
        ensure!(listed.contains(&last.digest) && listed.matches("sha256:").count() == 1, "{listed}");
        let rest = client.get(&format!("/api/v1/tags/team/ci?untagged=true&after={}", last.digest)).await?;
        ensure!(rest.expect(&[200])?.json()["images"] == serde_json::json!([]), "the next page repeats the image");

        // An erasure also frees the deleted images, and a deletion frees no layer that another repository has.
        let said = succeeds(cluster, &["repository", "delete", "team/ci", "--erase", "--dry-run"]).await?;
        ensure!(said.contains("This frees 4.0 MiB on the disks"), "{said}");
        let said = succeeds(cluster, &["repository", "delete", "team/service0", "--dry-run"]).await?;
        ensure!(said.contains(" B on the disks") && !said.contains("MiB"), "{said}");
        let rules = cluster.folder().join("rules.yaml");
        std::fs::write(&rules, "{kind: retention, rules: [{repositories: team/ci, keep_newest: 5}]}")?;
        let said = succeeds(cluster, &["retention", "plan", "-f", &rules.to_string_lossy()]).await?;
        ensure!(said.contains("1 image without a tag would be deleted. This frees 1.0 MiB"), "{said}");

        let report = space(&client, "team/**").await?;
        for (part, wanted) in
            [("tagged_bytes", 2), ("untagged_bytes", 1), ("deleted_bytes", 3), ("unfinished_bytes", 0)]
        {
            has_mebibytes(&report["total"][part], wanted).with_context(|| format!("{part}: {report}"))?;
        }
        has_mebibytes(&report["quotas"][0]["deleted_bytes"], 3)?;
        ensure!(
            report["deleted_until"].is_string() && report["repositories"][5]["repository"] == "team/ci",
            "{report}"
        );
        let page = client.get("/ui/storage?path=team/").await?.expect(&[200])?.text();
        ensure!(
            ["Untagged", "1.0 MiB", "3.0 MiB of 3.5 MiB", "team/ci?untagged"].iter().all(|said| page.contains(said)),
            "{page}"
        );
        ensure!(client.get("/ui/storage?path=Team!").await?.expect(&[400])?.text().contains(r#"value="Team!""#));

        client.apply("kind: retention\nquotas: [{path: team, limit: 3.1MiB}]").await?;
        let metrics = client.get("/metrics").await?.text();
        ensure!(metrics.contains("\nflotilla_quotas_nearly_full 1\n") && !metrics.contains("team"), "{metrics}");
        Ok(())
    })
}

#[test]
fn retention_makes_room_at_once_and_a_promotion_that_does_not_fit_leaves_nothing() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let client = cluster.client();
        let quota = "kind: retention\nquotas: [{path: ci, limit: 5MiB}]\n";
        client.apply(quota).await?;
        for number in 0..4 {
            client.push("ci/app", &format!("build-{number}"), &image_of(1), Way::Put).await?;
        }
        client.push("other/big", "v1", &image_of(2), Way::Put).await?;
        for options in [&["--dry-run"][..], &[], &["--all"]] {
            let source = if options == ["--all"] { "other/big" } else { "other/big:v1" };
            let (done, said) = command(cluster, &[&["promote", source, "ci/big"], options].concat()).await?;
            ensure!(!done && said.contains("of the quota for ci and below"), "{said}");
        }
        client.get("/v2/ci/big/tags/list").await?.expect(&[404])?;

        client.apply(&format!("{quota}rules: [{{repositories: 'ci/**', keep_newest: 1}}]")).await?;
        let said = succeeds(cluster, &["retention", "plan"]).await?;
        ensure!(said.contains("In the quota for ci and below, 3.0 MiB becomes free at once"), "{said}");
        succeeds(cluster, &["retention", "run", "--yes"]).await?;
        succeeds(cluster, &["promote", "other/big:v1", "ci/big"]).await?;
        has_mebibytes(&used(&client).await?, 3)
    })
}

#[test]
fn what_a_rule_for_some_tags_has_untagged_does_not_fill_the_quota_after_a_restore() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let client = cluster.client();
        let rules = "rules: [{repositories: 'team/**', tags: 'pr-*', keep_newest: 1}]";
        client.apply(&format!("kind: retention\n{rules}\nquotas: [{{path: team, limit: 2.5MiB}}]")).await?;
        for tag in ["pr-1", "pr-2", "pr-3"] {
            client.push("team/app", tag, &image_of(1), Way::Put).await?;
            succeeds(cluster, &["retention", "run"]).await?;
        }
        let backup = cluster.folder().join("backup").to_string_lossy().into_owned();
        succeeds(cluster, &["export", "--everything", &backup]).await?;

        let restored = Cluster::start(single()).await?;
        succeeds(&restored, &["import", "--everything", &backup]).await?;
        has_mebibytes(&used(&restored.client()).await?, 1)?;
        restored.client().push("team/app", "pr-4", &image_of(1), Way::Put).await?;
        Ok(())
    })
}

#[test]
fn a_copied_path_keeps_what_retention_goes_by() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let client = cluster.client();
        let small = || Image::random(&mut rand::rng(), &[100]);
        for number in 7..=12 {
            client.push("old/app", &format!("build-{number}"), &small(), Way::Put).await?;
        }
        let untagged = small();
        client.push("old/app", &untagged.digest, &untagged, Way::Put).await?;
        let (_, platforms) = push_index(&client, "old/deep/multi", "v1", &["amd64", "arm64"]).await?;
        client.manifest("old/app", "build-7").await?.expect(&[200])?;
        let own = small();
        client.push("new/deep/multi", "v1", &own, Way::Put).await?;

        let (done, said) = command(cluster, &["promote", "old/**", "new/**"]).await?;
        ensure!(!done && said.contains("add --all"), "{said}");
        let (done, said) = command(cluster, &["promote", "--all", "old/**", "old/sub/**"]).await?;
        ensure!(!done && said.contains("lies within"), "{said}");
        for _ in 0..2 {
            let said = succeeds(cluster, &["promote", "--all", "old/**", "new/**"]).await?;
            ensure!(said.contains("Copied old/app to new/app: 6 tags, 7 manifests"), "{said}");
            ensure!(said.contains("recently in the target: v1") && !said.contains("run this again"), "{said}");
        }
        let pushes = async |repository: &str| succeeds(cluster, &["tag", "list", repository, "--long"]).await;
        ensure!(pushes("old/app").await? == pushes("new/app").await?, "{}", pushes("new/app").await?);
        for (repository, digest) in [("new/app", &untagged.digest), ("new/deep/multi", &platforms[1])] {
            client.manifest(repository, digest).await?.expect(&[200])?;
        }
        ensure!(client.manifest("new/deep/multi", "v1").await?.body == own.manifest);

        client.apply("kind: retention\nrules: [{repositories: '*/app', keep_newest: 3}]").await?;
        want(&client, Method::POST, "/api/v1/retention/run", &[], json!({}).to_string(), &[200]).await?;
        for repository in ["old/app", "new/app"] {
            ensure!(tags_of(&client, repository).await? == ["build-10", "build-11", "build-12"]);
        }
        Ok(())
    })
}

#[test]
fn a_copy_fits_where_its_original_does_and_leaves_the_changes_of_the_target_alone() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let client = cluster.client();
        let quotas = "quotas: [{path: old, limit: 2.5MiB}, {path: new, limit: 2.5MiB}]";
        client.apply(&format!("kind: retention\nrules: [{{repositories: '**', keep_newest: 9}}]\n{quotas}")).await?;
        for _ in 0..3 {
            client.push("old/app", "latest", &image_of(1), Way::Put).await?;
        }
        let [leaked, dropped, own, theirs] = [(); 4].map(|()| Image::random(&mut rand::rng(), &[100]));
        let signature = format!("{}.sig", dropped.digest.replace(':', "-"));
        client.push("new/app", &signature, &own, Way::Put).await?;
        for (tag, image) in [("leaked", &leaked), ("dropped", &dropped), (&signature, &theirs)] {
            client.push("old/app", tag, image, Way::Put).await?;
        }
        let said = succeeds(cluster, &["promote", "--all", "old/app", "new/app"]).await?;
        ensure!(said.contains("keeps its own attachments"), "{said}");
        ensure!(client.manifest("new/app", &signature).await?.body == own.manifest);
        let report = space(&client, "new").await?;
        has_mebibytes(&report["total"]["untagged_bytes"], 2)?;
        has_mebibytes(&report["quotas"][0]["used_bytes"], 1)?;

        for reference in [leaked.digest.as_str(), "dropped"] {
            client.delete(&format!("/v2/new/app/manifests/{reference}")).await?.expect(&[202])?;
        }
        let said = succeeds(cluster, &["promote", "--all", "old/app", "new/app"]).await?;
        ensure!(said.contains(&leaked.digest) && said.contains("recently in the target: dropped"), "{said}");
        ensure!(tags_of(&client, "new/app").await? == ["latest", signature.as_str()]);
        client.manifest("new/app", &leaked.digest).await?.expect(&[404])?;

        // A copy that was deleted as a whole can be made again.
        client.delete("/api/v1/repositories/new/app").await?.expect(&[200])?;
        succeeds(cluster, &["promote", "--all", "old/app", "new/app"]).await?;
        ensure!(tags_of(&client, "new/app").await? == tags_of(&client, "old/app").await?);
        Ok(())
    })
}

#[test]
fn a_repeated_copy_brings_back_what_only_retention_has_deleted_in_the_target() -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        let client = cluster.client();
        client.apply("{kind: settings, garbage_grace: 1s}").await?;
        client.apply("{kind: retention, rules: [{repositories: 'new/**', keep_newest: 1}]}").await?;
        let [old, good, bad] = [(); 3].map(|()| Image::random(&mut rand::rng(), &[100]));
        for (tag, image) in [("v1", &old), ("live", &good), ("live", &bad)] {
            client.push("old/app", tag, image, Way::Put).await?;
        }
        succeeds(cluster, &["promote", "--all", "old/app", "new/app"]).await?;
        succeeds(cluster, &["retention", "run"]).await?;
        ensure!(tags_of(&client, "new/app").await? == ["live"]);
        // Asking for the manifest would count as a pull, and keep it.
        until_ok(SOON, "the untagged image is deleted", async || {
            let said = succeeds(cluster, &["gc", "run"]).await?;
            ensure!(said.contains("untagged manifest"), "{said}");
            Ok(())
        })
        .await?;

        succeeds(cluster, &["tag", "rollback", "old/app:live"]).await?;
        succeeds(cluster, &["promote", "--all", "old/app", "new/app"]).await?;
        ensure!(tags_of(&client, "new/app").await? == ["live", "v1"]);
        ensure!(client.manifest("new/app", "live").await?.body == good.manifest);
        Ok(())
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn a_cluster_of_the_previous_release_gets_the_lower_figures_after_its_upgrade() -> Result<()> {
    let new = binary()?;
    on_cluster_with(Options { binary: Some(tools::previous_release()?), ..Options::default() }, async |cluster| {
        let client = cluster.client();
        client.apply("kind: retention\nquotas: [{path: team, limit: 11MiB}]").await?;
        push_services(&client).await?;
        for node in cluster.nodes() {
            node.stop().await?;
            node.set_program(&new);
            node.restart()?;
            cluster.wait_ready(SOON).await?;
            has_mebibytes(&used(&cluster.client_of(node)).await?, 10)?;
            refusal(&cluster.client_of(node), "team/more", &image_of(2)).await?;
        }
        until_ok(SOON, "the upgrade completes", async || succeeds(cluster, &["cluster", "upgrade", "--yes"]).await)
            .await?;
        client.push("team/more", "v1", &image_of(2), Way::Put).await?;
        until_ok(SOON, "each layer counts once", async || has_mebibytes(&used(&client).await?, 4)).await
    })
}
