//! Exports and imports, with two clusters.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Pushed, Way, plain_http};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::fixture::stored;
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, random_bytes, sha256};
use chaos_tests::process::Process;
use chaos_tests::slow_import::SlowImport;
use chaos_tests::wait::until_ok;
use chaos_tests::{ports, tools};
use serde_json::json;
use tokio::process::Command;

use crate::fixture::{SOON, block_on, command, flotilla, on_cluster_with, push_small, succeeds, tags_of};

const MIB: usize = 1 << 20;

/// A cluster of three with images, a single empty node, and a folder for archives.
fn on_two_clusters(test: impl AsyncFnOnce(&Cluster, &Cluster, &str) -> Result<()>) -> Result<()> {
    block_on(async {
        let source = Cluster::start(Options::default()).await?;
        let target = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let folder = tempfile::tempdir()?;
        let archive = folder.path().join("archive");
        let result = test(&source, &target, archive.to_str().context("a path")?).await;
        source.judged(target.judged(result))
    })
}

async fn export(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let urls = cluster.urls().join(",");
    let (done, said) = flotilla(&[&["export", "--url", &urls], arguments].concat()).await?;
    ensure!(done, "{said}");
    Ok(said)
}

async fn import(cluster: &Cluster, arguments: &[&str]) -> Result<(bool, String)> {
    flotilla(&[&["import", "--url", &cluster.node(0).url], arguments].concat()).await
}

/// The number of blobs in an archive.
fn blobs(archive: &str) -> Result<usize> {
    Ok(std::fs::read_dir(Path::new(archive).join("blobs/sha256"))?.count())
}

#[test]
fn a_restored_registry_equals_its_source() -> Result<()> {
    on_two_clusters(async |source, target, archive| {
        let client = source.client();
        let mut pushed = Vec::new();
        for (repository, sizes) in [("library/app", [MIB, 3000]), ("team/deep/app", [20_000, 9 * MIB])] {
            let image = Image::random(&mut rand::rng(), &sizes);
            for tag in ["v1", "latest"] {
                pushed.push(client.push(repository, tag, &image, Way::Put).await?);
            }
        }
        let (image, _) = push_small(source, "library/app", "child").await?;
        let child = descriptor(OCI_MANIFEST, &image.manifest);
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [child]}).to_string();
        client.put_manifest("library/app", "multi", OCI_INDEX, index.into()).await?.expect(&[201])?;
        let signature = json!({
            "schemaVersion": 2, "mediaType": OCI_MANIFEST, "subject": child, "artifactType": "application/x-signature",
            "config": descriptor("application/json", &image.blobs[0]), "layers": [],
        });
        let signature = signature.to_string();
        let digest = chaos_tests::image::sha256(signature.as_bytes());
        client.put_manifest("library/app", &digest, OCI_MANIFEST, signature.into()).await?.expect(&[201])?;
        client.apply("kind: settings\nhistory: 9d\n").await?;

        let said = export(source, &["--everything", archive]).await?;
        ensure!(said.contains("Exported revision"), "{said}");
        let (done, said) = import(target, &[archive, "--everything"]).await?;
        ensure!(done && said.contains("changed 6 tags"), "{said}");
        let before = stored(&client).await?;
        let after = stored(&target.client()).await?;
        ensure!(before == after, "{before:#?}\n{after:#?}");
        for pushed in &pushed {
            target.client().verify(pushed).await?;
        }
        let referrers = target.client().get(&format!("/v2/library/app/referrers/{}", image.digest)).await?;
        ensure!(referrers.json()["manifests"][0]["digest"] == digest, "{}", referrers.text());
        let settings = target.client().get("/api/v1/documents/settings/default").await?.expect(&[200])?;
        ensure!(settings.text().contains("9d"), "{}", settings.text());

        let (done, said) = import(target, &[archive]).await?;
        ensure!(done && said.contains("Imported 0 manifests; changed 0 tags"), "{said}");
        Ok(())
    })
}

#[test]
fn an_import_brings_back_a_lost_blob_and_only_counts_its_image() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let node = cluster.node(0);
        let folder = tempfile::tempdir()?;
        let archive = folder.path().to_str().context("a path")?;
        let image = Image::random(&mut rand::rng(), &[MIB]);
        let pushed = client.push("team/app", "damaged", &image, Way::Put).await?;
        push_small(cluster, "team/app", "whole").await?;
        export(cluster, &[archive]).await?;

        std::fs::remove_file(node.blob_file(&sha256(&image.blobs[1])))?;
        until_ok(SOON, "the node knows that a blob is missing", async || {
            ensure!(client.verify(&pushed).await.is_err(), "the image is complete");
            let blobs = cluster.status(node).await?.nodes.remove(0).blobs;
            ensure!(blobs.as_ref().is_some_and(|blobs| blobs.missing == 1), "{blobs:?}");
            Ok(())
        })
        .await?;
        let (done, said) = import(cluster, &[archive, "--keep-tags"]).await?;
        ensure!(done && said.contains("Imported 1 manifest; changed 0 tags."), "{said}");
        Ok(client.verify(&pushed).await?)
    })
}

#[test]
#[ignore = "slow"]
fn a_later_export_only_writes_what_is_new_and_keeps_local_changes() -> Result<()> {
    on_two_clusters(async |source, target, archive| {
        let client = source.client();
        for tag in ["stays", "moves", "local"] {
            push_small(source, "app", tag).await?;
        }
        export(source, &[archive]).await?;
        let (done, said) = import(target, &[archive]).await?;
        ensure!(done, "{said}");
        let first = blobs(archive)?;

        let (moved, _) = push_small(source, "app", "moves").await?;
        push_small(source, "app", "local").await?;
        let (local, _) = push_small(target, "app", "local").await?;
        export(source, &[archive]).await?;
        // Two images, each with a config, a layer and a manifest.
        ensure!(blobs(archive)? == first + 6, "{} blobs, {first} before", blobs(archive)?);
        let (done, said) = import(target, &[archive]).await?;
        ensure!(!done && said.contains("app:local points at") && said.contains("--overwrite"), "{said}");
        let digest = async |tag: &str| -> Result<String> {
            let reply = target.client().manifest("app", tag).await?.expect(&[200])?;
            Ok(reply.header("docker-content-digest").context("a digest")?.to_owned())
        };
        ensure!(digest("moves").await? == moved.digest && digest("local").await? == local.digest);
        let (done, said) = import(target, &[archive, "--overwrite"]).await?;
        ensure!(done && said.contains("changed 1 tag."), "{said}");
        ensure!(digest("local").await? != local.digest);

        // For another site, on an empty disk.
        let revision = client.get("/v2/app/tags/list").await?.header("flotilla-revision").context("one")?.to_owned();
        let (new, _) = push_small(source, "app", "new").await?;
        let small = format!("{archive}-small");
        export(source, &["--after", &revision, &small]).await?;
        ensure!(blobs(&small)? == 3, "{} blobs", blobs(&small)?);
        let exports = std::fs::read_dir(format!("{small}/exports"))?.flatten().map(|export| export.file_name());
        let elsewhere = exports.filter(|name| name.to_string_lossy().ends_with("-elsewhere.json")).count();
        ensure!(elsewhere == 1, "the record of what the site has could be overwritten");
        let (done, said) = flotilla(&["export", "verify", &small]).await?;
        ensure!(done && said.contains("0 missing"), "{said}");
        // The same disk again.
        let (newer, _) = push_small(source, "app", "newer").await?;
        export(source, &["--after", &revision, &small]).await?;
        ensure!(blobs(&small)? == 6, "{} blobs", blobs(&small)?);
        let layer = Path::new(&small).join("blobs").join(sha256(&newer.blobs[1]).replace(':', "/"));
        std::fs::rename(&layer, format!("{small}-layer"))?;
        let (done, said) = flotilla(&["export", "verify", &small]).await?;
        ensure!(!done && said.contains("1 missing") && said.contains(&sha256(&newer.blobs[1])), "{said}");
        std::fs::rename(format!("{small}-layer"), layer)?;
        let (done, said) = import(target, &[&small]).await?;
        ensure!(done && digest("new").await? == new.digest, "{said}");
        // What the site has in another repository is not written again, except the manifest.
        let promoted = client.push("prod/app", "v1", &new, Way::Put).await?;
        let revision = client.get("/v2/app/tags/list").await?.header("flotilla-revision").context("one")?.to_owned();
        client.push("prod/other", "v1", &new, Way::Put).await?;
        let (done, said) = import(target, &[&small]).await?;
        ensure!(done, "{said}");
        let shared = format!("{archive}-shared");
        export(source, &["--after", &revision, "--repository", "prod/**", &shared]).await?;
        ensure!(blobs(&shared)? == 1, "{} blobs", blobs(&shared)?);
        let (done, said) = import(target, &[&shared]).await?;
        ensure!(done, "{said}");
        target.client().verify(&Pushed { repository: "prod/other".into(), ..promoted }).await?;

        let (done, said) = flotilla(&["export", "prune", archive, "--keep", "1"]).await?;
        ensure!(done && said.contains("Deleted 1 export"), "{said}");

        // A tag that cannot be changed does not keep others from being changed.
        let rules = "kind: settings\nimmutable_tags: [{name: fixed, repositories: app, tags: local}]\n";
        target.client().apply(rules).await?;
        push_small(source, "app", "local").await?;
        let (moved, _) = push_small(source, "app", "moves").await?;
        export(source, &[archive]).await?;
        let (done, said) = import(target, &[archive, "--overwrite"]).await?;
        ensure!(!done && said.contains("app:local: ") && said.contains("changed 1 tag."), "{said}");
        ensure!(digest("moves").await? == moved.digest);
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn other_tools_read_an_archive_and_other_layouts_are_imported() -> Result<()> {
    on_two_clusters(async |source, target, archive| {
        let image = Image::random(&mut rand::rng(), &[MIB]);
        let pushed = source.client().push("library/app", "v1", &image, Way::Put).await?;
        export(source, &[archive]).await?;
        let layout = format!("{archive}-layout");
        // From the archive to an ordinary layout, without a registry.
        let from = format!("oci:{archive}:library/app:v1");
        let to = format!("oci:{layout}:v1");
        let copy =
            Command::new("skopeo").args(["--insecure-policy", "copy", "--preserve-digests", &from, &to]).output().await;
        let copy = copy.context("skopeo")?;
        ensure!(copy.status.success(), "{}", String::from_utf8_lossy(&copy.stderr));
        let (done, said) = import(target, &[&layout]).await?;
        ensure!(!done && said.contains("--into"), "{said}");
        let (done, said) = import(target, &[&layout, "--into", "library/app"]).await?;
        ensure!(done, "{said}");
        target.client().verify(&pushed).await?;
        Ok(())
    })
}

#[test]
fn a_damaged_archive_is_refused() -> Result<()> {
    on_two_clusters(async |source, target, archive| {
        let layer = random_bytes(&mut rand::rng(), MIB);
        let image = Image::of("{}".into(), vec![layer]);
        source.client().push("app", "v1", &image, Way::Put).await?;
        export(source, &[archive]).await?;
        let blob = chaos_tests::image::sha256(&image.blobs[1]).replace("sha256:", "blobs/sha256/");
        std::fs::write(Path::new(archive).join(blob), vec![0; MIB])?;
        let (done, said) = import(target, &[archive]).await?;
        ensure!(!done && said.contains("is damaged; `flotilla export verify"), "{said}");
        target.client().manifest("app", "v1").await?.expect(&[404])?;
        let (done, said) = flotilla(&["export", "verify", archive]).await?;
        ensure!(!done && said.contains("is damaged: move it out") && said.contains("1 damaged"), "{said}");
        let index = std::fs::read(Path::new(archive).join("index.json"))?;
        let manifest = chaos_tests::image::sha256(&image.manifest).replace("sha256:", "blobs/sha256/");
        std::fs::remove_file(Path::new(archive).join(manifest))?;
        let (done, said) = flotilla(&["export", "verify", archive]).await?;
        ensure!(!done && said.contains("1 damaged, 1 missing"), "{said}");
        // A backup of older data must not replace a newer one.
        let newer = String::from_utf8(index)?.replace("\"flotilla.revision\":\"", "\"flotilla.revision\":\"9");
        std::fs::write(Path::new(archive).join("index.json"), newer.replace("flotilla.checksum", "edited"))?;
        let (done, said) = flotilla(&["export", archive, "--url", &source.node(0).url]).await?;
        ensure!(!done && said.contains("has an export of revision 9"), "{said}");
        // The backup of one cluster must not replace that of another.
        let (done, said) = flotilla(&["export", archive, "--url", &target.node(0).url]).await?;
        ensure!(!done && said.contains("has exports of another cluster"), "{said}");
        Ok(())
    })
}

#[test]
fn a_lost_index_lets_no_other_cluster_prune_the_archive() -> Result<()> {
    on_two_clusters(async |source, target, archive| {
        push_small(source, "app", "v1").await?;
        export(source, &[archive]).await?;
        let index = Path::new(archive).join("index.json");
        std::fs::remove_file(&index)?;
        let (done, said) = flotilla(&["export", archive, "--keep", "1", "--url", &target.node(0).url]).await?;
        ensure!(!done && said.contains("has exports of another cluster"), "{said}");
        export(source, &[archive, "--keep", "1"]).await?;

        // Earlier releases wrote such an export into the archive.
        let other = format!("{archive}-other");
        export(target, &[&other]).await?;
        std::fs::copy(Path::new(&other).join("index.json"), &index)?;
        let said = export(target, &[archive, "--keep", "1"]).await?;
        ensure!(said.contains("Deleted 0 exports") && said.contains("Kept 1 export of another cluster"), "{said}");
        Ok(())
    })
}

#[test]
fn an_incomplete_export_does_not_take_the_place_of_a_complete_one() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let folder = tempfile::tempdir()?;
        let archive = folder.path().to_str().context("a path")?;
        let exports = || -> Result<Vec<_>> {
            let files = std::fs::read_dir(folder.path().join("exports"))?.flatten().map(|file| file.path());
            Ok(files.collect::<BTreeSet<_>>().into_iter().collect())
        };
        let mut layers = Vec::new();
        for tag in ["v1", "v2", "v3", "v4"] {
            layers.push(sha256(&push_small(cluster, "app", tag).await?.0.blobs[1]));
            export(cluster, &[archive]).await?;
        }
        let all = exports()?;
        std::fs::remove_file(folder.path().join("blobs").join(layers[2].replace(':', "/")))?;
        for _ in 0..2 {
            let (done, said) = flotilla(&["export", "prune", archive, "--keep", "1"]).await?;
            ensure!(exports()? == [all[1].clone(), all[3].clone()], "{said}");
            ensure!(done && said.contains("Kept 1 older export"), "{said}");
        }
        export(cluster, &["--keep", "1", archive]).await?;
        ensure!(exports()?.len() == 1, "the newest one is complete");

        // An export from a machine with the wrong date does not take the place of later ones.
        let misdated = folder.path().join("exports/29990101T000000.000Z.json");
        std::fs::rename(&exports()?[0], &misdated)?;
        push_small(cluster, "app", "v5").await?;
        export(cluster, &["--keep", "1", archive]).await?;
        ensure!(exports()?.len() == 1 && !misdated.exists(), "{:?}", exports()?);
        Ok(())
    })
}

#[test]
fn a_backup_reads_no_earlier_index_unless_its_summary_is_lost() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let folder = tempfile::tempdir()?;
        let archive = folder.path().to_str().context("a path")?;
        let files = |path: &str| -> Result<Vec<_>> {
            Ok(std::fs::read_dir(folder.path().join(path))?.flatten().map(|file| file.path()).collect())
        };
        let age_blobs = || -> Result<()> {
            for blob in files("blobs/sha256")? {
                std::fs::File::open(blob)?.set_modified(std::time::UNIX_EPOCH)?;
            }
            Ok(())
        };
        let (first, _) = push_small(cluster, "app", "v1").await?;
        export(cluster, &[archive]).await?;
        cluster.client().delete(&format!("/v2/app/manifests/{}", first.digest)).await?.expect(&[202])?;
        push_small(cluster, "app", "v2").await?;
        export(cluster, &[archive]).await?;

        // Earlier releases wrote no summaries.
        std::fs::remove_dir_all(folder.path().join("summaries"))?;
        age_blobs()?;
        let said = export(cluster, &["--keep", "3", archive]).await?;
        ensure!(said.contains("Deleted 0 exports and 0 blobs"), "{said}");
        for summary in files("summaries/exports")?.iter().filter(|file| file.extension() == Some("contents".as_ref())) {
            let damaged = std::fs::read_to_string(summary)?.replace(&first.digest, &sha256(b""));
            std::fs::write(summary, damaged)?;
        }
        let (_, said) = flotilla(&["export", "prune", archive, "--keep", "3"]).await?;
        ensure!(said.contains("Deleted 0 exports and 0 blobs"), "{said}");
        let said = export(cluster, &["--keep", "3", archive]).await?;
        ensure!(said.contains("Deleted 1 export and 3 blobs") && files("summaries/exports")?.len() == 6, "{said}");

        // Only a command that reads an index can notice this damage.
        for index in files("exports")?.into_iter().chain([folder.path().join("index.json")]) {
            let before = index.metadata()?;
            std::fs::write(&index, vec![0; before.len() as usize])?;
            std::fs::File::open(&index)?.set_modified(before.modified()?)?;
        }
        let said = export(cluster, &["--keep", "4", archive]).await?;
        ensure!(said.contains("Deleted 0 exports and 0 blobs"), "{said}");
        let (done, said) = flotilla(&["export", "verify", archive]).await?;
        ensure!(!done && said.contains("is damaged"), "{said}");
        Ok(())
    })
}

#[test]
fn a_prune_deletes_nothing_while_the_newest_complete_export_is_damaged() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let folder = tempfile::tempdir()?;
        let archive = folder.path().to_str().context("a path")?;
        let decay = |file: &std::path::Path| -> Result<Vec<u8>> {
            let (intact, before) = (std::fs::read(file)?, file.metadata()?);
            std::fs::write(file, vec![0; intact.len()])?;
            std::fs::File::open(file)?.set_modified(before.modified()?)?;
            Ok(intact)
        };
        let exports = || -> Result<Vec<_>> {
            Ok(std::fs::read_dir(folder.path().join("exports"))?.flatten().map(|file| file.path()).collect())
        };
        push_small(cluster, "app", "v1").await?;
        export(cluster, &[archive]).await?;
        let (image, _) = push_small(cluster, "app", "v2").await?;
        export(cluster, &[archive]).await?;

        let manifest = folder.path().join("blobs").join(image.digest.replace(':', "/"));
        let intact = decay(&manifest)?;
        let (done, said) = command(cluster, &["export", "--keep", "1", archive]).await?;
        ensure!(!done && said.contains("is damaged") && exports()?.len() == 3, "{said}");

        std::fs::write(&manifest, intact)?;
        decay(&exports()?.into_iter().max().context("an export")?)?;
        let (done, said) = flotilla(&["export", "prune", archive, "--keep", "1"]).await?;
        ensure!(!done && said.contains("is damaged") && exports()?.len() == 3, "{said}");
        Ok(())
    })
}

#[test]
fn an_import_only_widens_blocks() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let folder = tempfile::tempdir()?;
        let archive = folder.path().to_str().context("a path")?;
        let block = |name: &str, digests: &str| {
            format!("kind: block\nname: {name}\nimage: reg.example/app:{name}\nreason: hostile\ndigests: [{digests}]\n")
        };
        let mut digests = Vec::new();
        for tag in ["first", "second", "third"] {
            digests.push(push_small(cluster, "app", tag).await?.0.digest);
        }
        client.apply(&[block("moved", &digests[0]), block("named", &digests[2])].join("---\n")).await?;
        export(cluster, &["--everything", archive]).await?;
        // A block without digests stops its tag, whatever that points at.
        client.apply(&[block("moved", &digests[1]), block("named", "")].join("---\n")).await?;
        succeeds(cluster, &["import", "--everything", archive]).await?;
        for digest in &digests {
            client.manifest("app", digest).await?.expect(&[403])?;
        }
        ensure!(client.get("/api/v1/documents/block/named").await?.text() == block("named", ""));
        let said = succeeds(cluster, &["import", "--everything", archive]).await?;
        ensure!(!said.contains("Blocked"), "{said}");
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn a_registry_is_restored_from_a_bucket() -> Result<()> {
    let [program] = tools::find(["python/bin/moto_server"])?;
    on_two_clusters(async |source, target, _| {
        let port = ports::free(1)?[0].to_string();
        let mut command = std::process::Command::new(&program);
        command.args(["-H", "127.0.0.1", "-p", &port]).stdout(Stdio::null()).stderr(Stdio::null());
        let _server = Process::start(command)?;
        let store = format!("http://127.0.0.1:{port}");
        until_ok(SOON, "there is a bucket", async || {
            Ok(plain_http(SOON).put(format!("{store}/backups")).send().await?.error_for_status()?)
        })
        .await?;
        let run = async |cluster: &Cluster, arguments: &[&str]| -> Result<String> {
            let mut command = Command::new(binary()?);
            command.args(arguments).args(["--url", &cluster.node(0).url]).envs([
                ("AWS_ACCESS_KEY_ID", "backup"),
                ("AWS_SECRET_ACCESS_KEY", "secret"),
                ("AWS_REGION", "us-east-1"),
                ("AWS_ENDPOINT_URL", &store),
                ("AWS_ALLOW_HTTP", "true"),
            ]);
            let output = command.output().await?;
            ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        };
        let archive = "s3://backups/registry";
        let image = Image::random(&mut rand::rng(), &[20 * MIB]);
        let pushed = source.client().push("library/app", "v1", &image, Way::Put).await?;
        run(source, &["export", archive]).await?;
        let (_, second) = push_small(source, "library/app", "v2").await?;
        run(source, &["export", "--keep", "1", archive]).await?;
        let said = run(target, &["import", archive]).await?;
        ensure!(said.contains("changed 2 tags"), "{said}");
        target.client().verify(&pushed).await?;
        Ok(target.client().verify(&second).await?)
    })
}

/// Makes one rule cover all repositories.
async fn retain(cluster: &Cluster, rule: &str) -> Result<()> {
    cluster.client().apply(&format!("kind: retention\nrules:\n- {{repositories: '**', {rule}}}\n")).await?;
    Ok(())
}

async fn delete_expired_tags(cluster: &Cluster) -> Result<()> {
    let (done, said) = flotilla(&["retention", "run", "--url", &cluster.node(0).url]).await?;
    ensure!(done, "{said}");
    Ok(())
}

#[test]
#[ignore = "slow"]
fn retention_keeps_the_newest_releases_after_a_restore() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        for release in ["1.8.0", "1.9.0", "1.10.0", "1.11.0", "1.12.0"] {
            push_small(cluster, "app", release).await?;
        }
        let folder = tempfile::tempdir()?;
        let archive = folder.path().join("archive");
        let name = archive.to_str().context("a path")?;
        export(cluster, &[name]).await?;
        let client = cluster.client();
        let newest = ["1.10.0", "1.11.0", "1.12.0"];
        client.delete("/api/v1/repositories/app").await?.expect(&[200])?;
        let (done, said) = import(cluster, &["--yes", name]).await?;
        ensure!(done, "{said}");
        retain(cluster, "keep_newest: 3").await?;
        delete_expired_tags(cluster).await?;
        ensure!(tags_of(&client, "app").await? == newest);

        // Releases that come back must not displace newer ones that are still here.
        let (done, said) = import(cluster, &["--yes", name]).await?;
        ensure!(done && said.contains("changed 2 tags"), "{said}");
        delete_expired_tags(cluster).await?;
        ensure!(tags_of(&client, "app").await? == newest);

        // Ages count from the import, even if the images are from last century. Pulls have been recorded for a minute now.
        let index = std::fs::read_to_string(archive.join("index.json"))?;
        let mut parts = index.split("\"flotilla.pushed\":\"");
        let first = parts.next().context("an index")?.to_owned();
        let old: Vec<_> = parts.map(|rest| format!("\"flotilla.pushed\":\"1996{}", &rest[4..])).collect();
        ensure!(old.len() == 10, "each of five images and their tags has a date: {index}");
        let edited = first + old.concat().as_str();
        std::fs::write(archive.join("index.json"), edited.replace("flotilla.checksum", "edited"))?;
        client.delete("/api/v1/repositories/app").await?.expect(&[200])?;
        let (done, said) = import(cluster, &["--yes", name]).await?;
        ensure!(done && said.contains("changed 5 tags"), "{said}");
        for rule in ["keep_for: 30s", "keep_pulled: 30s"] {
            retain(cluster, rule).await?;
            delete_expired_tags(cluster).await?;
            ensure!(tags_of(&client, "app").await?.len() == 5, "{rule}");
        }
        Ok(())
    })
}

/// Writes an archive with one image under many names. `tags`: the name of each, and when it was pushed.
fn write_archive(folder: &Path, image: &Image, tags: impl Iterator<Item = (String, Option<String>)>) -> Result<()> {
    let blobs = folder.join("blobs/sha256");
    std::fs::create_dir_all(&blobs)?;
    for blob in image.blobs.iter().chain([&image.manifest]) {
        std::fs::write(blobs.join(sha256(blob).replace("sha256:", "")), blob)?;
    }
    let manifests = tags.map(|(name, pushed)| {
        let mut manifest = descriptor(OCI_MANIFEST, &image.manifest);
        manifest["annotations"] = json!({"org.opencontainers.image.ref.name": name});
        if let Some(pushed) = pushed {
            manifest["annotations"]["flotilla.pushed"] = pushed.into();
        }
        manifest
    });
    let index = json!({"schemaVersion": 2, "manifests": manifests.collect::<Vec<_>>()});
    Ok(std::fs::write(folder.join("index.json"), index.to_string())?)
}

#[test]
#[ignore = "slow"]
fn an_interrupted_import_keeps_the_order_of_more_than_a_thousand_tags() -> Result<()> {
    const TAGS: usize = 1_200;
    const NEWEST: usize = 100;
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let folder = tempfile::tempdir()?;
        let archive = folder.path().to_str().context("a path")?;
        // Their names say nothing about their order.
        let commits: Vec<_> = (0..TAGS).map(|number| sha256(&number.to_le_bytes())[7..19].to_owned()).collect();
        let time = |number: usize| format!("2025-01-01T00:{:02}:{:02}.000Z", number / 60, number % 60);
        let mut tags: Vec<_> =
            commits.iter().enumerate().map(|(number, tag)| (format!("big:{tag}"), Some(time(number)))).collect();
        for team in ["a", "b", "c"] {
            // As in an archive of an earlier release.
            tags.extend((1..=12).map(|minor| (format!("{team}/app:1.{minor}"), None)));
        }
        tags.sort();
        let image = Image::random(&mut rand::rng(), &[1_000]);
        write_archive(folder.path(), &image, tags.into_iter())?;

        let client = cluster.client();
        // Earlier requests name the newest tag as well, but only the one that creates it has a condition.
        let last_change = format!(r#""tag":"{}","digest":"{}","if_"#, commits[TAGS - 1], image.digest);
        let first = SlowImport::start(cluster, folder.path(), &[], last_change).await?;
        let imported = tags_of(&client, "big").await?.len();
        ensure!(imported > NEWEST && imported < TAGS, "{imported} tags are there");
        drop(first);
        let (done, said) = import(cluster, &[archive]).await?;
        ensure!(done && !said.contains("changed 0 tags"), "{said}");
        ensure!(tags_of(&client, "big").await?.len() == TAGS);

        retain(cluster, &format!("keep_newest: {NEWEST}")).await?;
        delete_expired_tags(cluster).await?;
        let kept: BTreeSet<_> = tags_of(&client, "big").await?.into_iter().collect();
        ensure!(kept == commits[TAGS - NEWEST..].iter().cloned().collect(), "{kept:?}");
        retain(cluster, "keep_newest: 3").await?;
        delete_expired_tags(cluster).await?;
        for team in ["a", "b", "c"] {
            ensure!(tags_of(&client, &format!("{team}/app")).await? == ["1.10", "1.11", "1.12"]);
        }
        Ok(())
    })
}
