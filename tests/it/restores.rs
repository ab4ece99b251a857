//! Restores as a state of the cluster, repairs, and the branches of an archive. `chaos-tests restores` mixes them with Git and CI.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::fixture::{add, on_own_cluster};
use chaos_tests::image::{Image, sha256};
use serde_json::{Value, json};

use crate::fixture::{SOON, block_on, flotilla, push_small, tags_of, want};

/// One node with the image `app:v1`, and an archive with its backup.
struct Disaster<'a> {
    cluster: &'a mut Cluster,
    folder: PathBuf,
    image: Image,
}

fn with_backup(test: impl AsyncFnOnce(&mut Disaster<'_>) -> Result<()>) -> Result<()> {
    let options = Options { nodes: 1, ..Options::with_args(["--await-restore", "false"]) };
    block_on(on_own_cluster(options, async |cluster| {
        let folder = tempfile::tempdir()?;
        let image = Image::random(&mut rand::rng(), &[50_000]);
        cluster.client().push("app", "v1", &image, Way::Put).await?;
        let mut disaster = Disaster { cluster, folder: folder.path().to_owned(), image };
        disaster.succeeds("export --everything @archive", "").await?;
        test(&mut disaster).await
    }))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    ensure!(std::process::Command::new("cp").arg("-a").arg(from.join(".")).arg(to).status()?.success());
    Ok(())
}

impl Disaster<'_> {
    /// Runs a command in which `@` stands for the folder, and checks its success and its output.
    async fn run(&self, words: &str, succeeds: bool, wanted: &str) -> Result<String> {
        let mut line = words.replace('@', &format!("{}/", self.folder.display()));
        if !["export verify", "export list", "export prune"].iter().any(|local| words.starts_with(local)) {
            line +=
                &format!(" --url {} --secret-file {}", self.cluster.node(0).url, self.cluster.secret_file().display());
        }
        let (is_done, said) = flotilla(&Vec::from_iter(line.split(' '))).await?;
        ensure!(is_done == succeeds && said.contains(wanted), "flotilla {words}: {said}");
        Ok(said)
    }

    async fn succeeds(&self, words: &str, wanted: &str) -> Result<()> {
        self.run(words, true, wanted).await.map(drop)
    }

    async fn fails(&self, words: &str, wanted: &str) -> Result<()> {
        self.run(words, false, wanted).await.map(drop)
    }

    async fn restart(&self, meanwhile: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        self.cluster.node(0).kill();
        meanwhile(&self.cluster.node(0).data_dir)?;
        self.cluster.node(0).restart()?;
        self.cluster.wait_ready(SOON).await
    }

    async fn reinstall(&self) -> Result<()> {
        self.restart(|_| self.cluster.node(0).wipe()).await
    }

    async fn tags(&self) -> Result<String> {
        Ok(Vec::from_iter(tags_of(&self.cluster.client(), "app").await?).join(" "))
    }

    /// When each tag and manifest was pushed.
    async fn times(&self) -> Result<Value> {
        let images = self.cluster.client().get("/api/v1/images").await?.expect(&[200])?.json();
        Ok(json!([images["tags"][0]["pushed"].as_str().context("a time")?, images["manifests"][0]["pushed"]]))
    }

    async fn branches(&self) -> Result<Vec<String>> {
        let listed: Value = serde_json::from_str(&self.run("export list @archive --json", true, "").await?)?;
        let exports = listed["exports"].as_array().context("a list")?;
        Ok(exports.iter().filter_map(|export| Some(export["branch"].as_str()?.to_owned())).collect())
    }
}

#[test]
fn a_restore_keeps_times_meets_no_quota_and_its_backups_continue_beside_the_old_ones() -> Result<()> {
    with_backup(async |it| {
        let before = it.times().await?;
        it.reinstall().await?;
        it.cluster.client().apply("{kind: retention, quotas: [{repositories: app, limit: 1KB}]}").await?;
        it.fails("export --everything @archive", "another cluster").await?;
        it.succeeds("import --everything @archive", "The restore is complete").await?;
        ensure!(it.times().await? == before);

        push_small(it.cluster, "new", "v1").await?;
        for _ in 0..2 {
            it.succeeds("export --everything --keep 1 @archive", "Kept 1 export of another cluster").await?;
        }
        it.succeeds("export verify @archive", "0 damaged").await?;
        it.reinstall().await?;
        it.succeeds("import --everything @archive", "changed 2 tags").await
    })
}

#[test]
fn a_cluster_that_awaits_its_restore_only_opens_for_a_backup_or_an_empty_archive() -> Result<()> {
    with_backup(async |it| {
        it.cluster.node_mut(0).set_argument("--await-restore", "true");
        it.cluster.node_mut(0).set_argument("--auth", "required");
        it.restart(|_| Ok(())).await?;
        it.succeeds("import --if-awaited @archive", "not waiting").await?;
        it.succeeds("export @images", "").await?;
        fs::create_dir(it.folder.join("empty"))?;

        for (archive, status, said) in [("@archive", 200, "Healthy"), ("@empty", 404, "may be mistyped")] {
            it.reinstall().await?;
            let token = add(it.cluster, &["robot", "add", "ci", "--group", "admins"]).await?;
            let client = it.cluster.client().logged_in("ci", &token);
            it.fails("import --if-awaited @unreadable", "no directory").await?;
            it.fails("import --if-awaited @images", "made without --everything").await?;
            it.fails("import @archive", "waiting for its restore").await?;
            client.get("/v2/").await?.expect(&[503])?;
            it.fails("status", "no import has begun").await?;
            it.fails("export @other", "being restored").await?;
            it.fails("gc run", "being restored").await?;

            it.succeeds(&format!("import --if-awaited {archive}"), "").await?;
            client.manifest("app", "v1").await?.expect(&[status])?;
            it.succeeds("status --wait 30s", said).await?;
        }
        it.reinstall().await?;
        it.succeeds("cluster abandon-restore --yes", "abandoned").await?;
        it.fails("cluster abandon-restore --yes", "not being restored").await
    })
}

#[test]
fn an_import_finishes_although_the_backup_replaces_its_account() -> Result<()> {
    with_backup(async |it| {
        it.cluster.node_mut(0).set_argument("--auth", "required");
        let old = add(it.cluster, &["user", "add", "root", "--admin"]).await?;
        it.succeeds("export --everything @archive", "").await?;
        it.reinstall().await?;
        let new = add(it.cluster, &["user", "add", "root", "--admin"]).await?;
        it.succeeds(&format!("import --everything @archive --user root:{new}"), "The restore is complete").await?;
        for (password, status) in [(old.as_str(), 200), (new.as_str(), 401), ("flotilla-restore-0", 401)] {
            it.cluster.client().logged_in("root", password).manifest("app", "v1").await?.expect(&[status])?;
        }
        Ok(())
    })
}

#[test]
fn the_login_of_an_import_ends_with_its_account() -> Result<()> {
    with_backup(async |it| {
        it.cluster.node_mut(0).set_argument("--auth", "required");
        it.restart(|_| Ok(())).await?;
        let root = it.cluster.client().logged_in("root", &add(it.cluster, &["user", "add", "root", "--admin"]).await?);
        add(it.cluster, &["user", "add", "other"]).await?;
        let key = "flotilla-restore-1";
        let start = json!({
            "backup": {"branch": "x", "revision": 1},
            "made_ms": 1,
            "key": sha256(key.as_bytes()),
            "is_forced": true,
            "is_rehearsal": false,
        });
        want(&root, Method::POST, "/api/v1/restore", &[], start.to_string(), &[200]).await?;
        for (user, status) in [("other", 200), ("root", 401)] {
            it.succeeds(&format!("user delete {user} --yes"), "").await?;
            it.cluster.client().logged_in("root", key).get("/api/v1/documents").await?.expect(&[status])?;
        }
        Ok(())
    })
}

#[test]
fn a_restore_keeps_a_later_rollback_to_an_image_of_an_earlier_backup() -> Result<()> {
    with_backup(async |it| {
        push_small(it.cluster, "app", "v1").await?;
        it.succeeds("export --everything @archive", "").await?;
        it.reinstall().await?;
        it.cluster.client().push("app", "v1", &it.image, Way::Put).await?;
        it.succeeds("import --everything @archive", "app:v1 stays").await?;
        ensure!(it.cluster.client().manifest("app", "v1").await?.body == it.image.manifest);
        Ok(())
    })
}

#[test]
fn an_import_reports_a_rolled_back_tag_as_a_conflict() -> Result<()> {
    with_backup(async |it| {
        let (newer, _) = push_small(it.cluster, "app", "v1").await?;
        it.succeeds("export --everything @archive", "").await?;
        it.succeeds("tag rollback app:v1", "").await?;
        it.fails("import --yes @archive", "app:v1 was rolled back").await?;
        it.cluster.client().pull_manifest("app", "v1", &it.image.digest).await?;
        it.succeeds("import --overwrite --yes @archive", "").await?;
        it.cluster.client().pull_manifest("app", "v1", &newer.digest).await?;
        Ok(())
    })
}

#[test]
fn a_standby_follows_a_tag_that_goes_back_and_forth_at_its_source() -> Result<()> {
    with_backup(async |it| {
        let standby = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let archive = it.folder.join("archive").display().to_string();
        let import = async || crate::fixture::succeeds(&standby, &["import", &archive]).await;
        let newer = Image::random(&mut rand::rng(), &[100]);
        // The standby is always one push behind.
        for image in [&newer, &it.image, &newer] {
            it.cluster.client().push("app", "v1", image, Way::Put).await?;
            import().await?;
            it.succeeds("export --everything @archive", "").await?;
        }
        import().await?;
        standby.client().pull_manifest("app", "v1", &newer.digest).await?;
        Ok(())
    })
}

#[test]
fn the_cron_job_of_the_chart_only_restores_a_cluster_that_is_not_in_use() -> Result<()> {
    with_backup(async |it| {
        let job = "import --restore --unless-in-use --yes @archive";
        it.fails(job, "neither new nor being restored").await?;
        it.reinstall().await?;
        it.succeeds(job, "The restore is complete").await?;
        it.fails(job, "neither new nor being restored").await?;
        it.succeeds("import --if-awaited --yes @archive", "").await
    })
}

#[test]
fn neither_a_backup_nor_an_old_file_brings_back_a_revoked_key_of_the_scanner() -> Result<()> {
    with_backup(async |it| {
        it.succeeds("scanner init --key-file @stolen", "").await?;
        it.succeeds("export --everything @archive", "").await?;
        let path = "/api/v1/documents/scanner/default";
        fs::write(it.folder.join("old.yaml"), it.cluster.client().get(path).await?.body)?;
        it.succeeds("scanner retire-key", "").await?;
        let client = it.cluster.client();
        client.apply("{kind: scanner}").await?;
        let stored = client.get(path).await?;
        ensure!(stored.text().contains("PUBLIC KEY"), "a file that merely lacks a key has revoked it");
        let edit = [("if-match", stored.header("etag").context("a revision")?)];
        want(&client, Method::PUT, "/api/v1/documents", &edit, "{kind: scanner}", &[200]).await?;

        it.succeeds("import --everything @archive", "revoked for good").await?;
        it.fails("apply -f @old.yaml --yes", "has been retired").await?;
        it.fails("scanner init --key-file @stolen", "has been retired").await?;
        ensure!(!it.cluster.client().get(path).await?.expect(&[200])?.text().contains("PUBLIC KEY"));
        it.succeeds("scanner init --key-file @new", "").await
    })
}

#[test]
fn a_rollback_revokes_no_key_of_the_scanner() -> Result<()> {
    with_backup(async |it| {
        let client = it.cluster.client();
        let path = "/api/v1/documents/scanner/default";
        client.apply("{kind: scanner}").await?;
        let without_keys: u64 =
            client.get(path).await?.header("etag").context("a revision")?.trim_matches('"').parse()?;
        it.succeeds("scanner init --key-file @key", "").await?;
        it.succeeds("scanner retire-key", "").await?;

        let stored = client.get(path).await?;
        let condition = [("if-match", stored.header("etag").context("a revision")?)];
        let rollback = json!({"revision": without_keys}).to_string();
        want(&client, Method::POST, &format!("{path}/rollback"), &condition, rollback, &[200]).await?;
        ensure!(client.get(path).await?.text().contains("PUBLIC KEY"));
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_backup_without_a_quorum_fails_and_prunes_nothing() -> Result<()> {
    block_on(on_own_cluster(Options::default(), async |cluster| {
        let (image, _) = push_small(cluster, "app", "v1").await?;
        let it = Disaster { folder: cluster.folder().to_owned(), cluster, image };
        it.succeeds("export @archive", "").await?;
        it.cluster.node(1).kill();
        it.cluster.node(2).kill();
        it.fails("export --keep 1 @archive", "may lack the newest changes").await?;
        it.succeeds("export prune --keep 1 @archive", "Deleted 0 exports").await?;
        ensure!(it.branches().await?.len() == 2);
        Ok(())
    }))
}

#[test]
fn a_restore_that_has_tried_everything_ends_and_can_be_completed_later() -> Result<()> {
    with_backup(async |it| {
        let layer = it.folder.join("archive/blobs").join(sha256(&it.image.blobs[1]).replace(':', "/"));
        push_small(it.cluster, "leak", "v1").await?;
        it.succeeds("export --everything @archive", "").await?;
        fs::write(&layer, "damaged")?;
        it.reinstall().await?;
        it.fails("import --everything @archive", "app:v1").await?;
        it.succeeds("status --wait 30s", "without a part of the backup").await?;
        push_small(it.cluster, "app", "v2").await?;
        it.succeeds("repository delete leak --erase --yes", "").await?;
        it.succeeds("import --dry-run @archive", "--skip-deleted: leak:v1\n").await?;
        it.succeeds("export --everything @archive", "stays forked").await?;
        it.fails("import @archive", "has forked").await?;

        fs::write(&layer, &it.image.blobs[1])?;
        it.succeeds("import --restore --unless-in-use @archive", "The restore is complete").await?;
        ensure!(it.tags().await? == "v1 v2");
        it.cluster.client().manifest("leak", "v1").await?.expect(&[404])?;
        it.succeeds("export --everything @archive", "").await?;
        it.succeeds("import @archive", "").await
    })
}

#[test]
fn only_the_missing_part_of_the_same_backup_completes_a_restore() -> Result<()> {
    with_backup(async |it| {
        it.succeeds("export --everything @older", "").await?;
        it.cluster.client().apply("{kind: settings, missing_content: [{repositories: app, mode: all}]}").await?;
        push_small(it.cluster, "team", "v1").await?;
        it.succeeds("export --everything @archive", "").await?;
        it.succeeds("export --everything --repository team @team", "").await?;
        let digest = sha256(&it.image.blobs[1]);
        let layer = it.folder.join("archive/blobs").join(digest.replace(':', "/"));
        fs::remove_file(&layer)?;
        it.reinstall().await?;
        for _ in 0..2 {
            it.fails("import --restore @archive", "is incomplete").await?;
        }
        it.fails("import --restore @team", "only a part").await?;
        it.fails("import --restore @older", "another backup").await?;

        fs::write(&layer, &it.image.blobs[1])?;
        it.succeeds("import --restore @archive", "The restore is complete").await?;
        it.cluster.client().pull_blob("app", &digest).await?;
        Ok(())
    })
}

#[test]
fn nothing_is_deleted_after_a_restore_without_its_documents_until_it_is_abandoned() -> Result<()> {
    with_backup(async |it| {
        it.cluster.client().apply("{kind: retention, rules: [{repositories: app, keep_newest: 9}]}").await?;
        it.succeeds("export --everything @archive", "").await?;
        for file in fs::read_dir(it.folder.join("archive/blobs/sha256"))? {
            let path = file?.path();
            if fs::read_to_string(&path).is_ok_and(|text| text.contains("keep_newest")) {
                fs::write(path, "damaged")?;
            }
        }
        it.reinstall().await?;
        it.fails("import --everything @archive", "the configuration").await?;
        it.succeeds("status --wait 30s", "are paused").await?;
        it.fails("retention run", "being restored").await?;
        it.succeeds("cluster abandon-restore --yes", "retention may delete").await?;
        it.succeeds("gc run", "").await
    })
}

#[test]
fn older_disks_are_noticed_although_the_last_backup_has_no_mark() -> Result<()> {
    older_disks_without_a_mark(&["a", "b", "c"])
}

#[test]
fn older_disks_without_a_mark_are_noticed_by_the_history_of_a_tag() -> Result<()> {
    older_disks_without_a_mark(&["latest"; 5])
}

fn older_disks_without_a_mark(later_tags: &[&str]) -> Result<()> {
    with_backup(async |it| {
        let snapshot = it.folder.join("snapshot");
        it.restart(|disk| copy(disk, &snapshot)).await?;
        for tag in ["lost", "lost-too"] {
            push_small(it.cluster, "app", tag).await?;
        }
        it.succeeds("export --everything --keep 1 @archive", "").await?;
        let export = fs::read_dir(it.folder.join("archive/exports"))?.next().context("an export")??.path();
        for path in [export, it.folder.join("archive/index.json")] {
            let mut index: Value = serde_json::from_slice(&fs::read(&path)?)?;
            for name in ["flotilla.mark", "flotilla.checksum"] {
                index["annotations"].as_object_mut().and_then(|all| all.remove(name)).context(name)?;
            }
            fs::write(path, index.to_string())?;
        }
        it.restart(|disk| it.cluster.node(0).wipe().and_then(|()| copy(&snapshot, disk))).await?;
        for tag in later_tags {
            push_small(it.cluster, "app", tag).await?;
        }
        it.succeeds("export --everything --keep 1 @archive", "gone back in time").await?;
        ensure!(it.branches().await?.len() == 2);
        Ok(())
    })
}

#[test]
fn a_restored_tag_can_be_rolled_back_to_the_revision_that_is_listed() -> Result<()> {
    with_backup(async |it| {
        it.reinstall().await?;
        it.succeeds("import --everything @archive", "").await?;
        let listed = it.cluster.client().get("/api/v1/images").await?.json()["tags"][0].take();
        push_small(it.cluster, "app", "v1").await?;
        let rollback = format!("tag rollback app:v1 --to {}", listed["revision"]);
        it.succeeds(&rollback, listed["digest"].as_str().context("a digest")?).await
    })
}

#[test]
fn an_import_names_every_document_that_it_would_replace_and_only_a_restore_does_not_ask() -> Result<()> {
    with_backup(async |it| {
        let rule = |count: u8| format!("{{kind: retention, rules: [{{repositories: app, keep_newest: {count}}}]}}");
        it.cluster.client().apply(&rule(1)).await?;
        it.succeeds("export --everything @archive", "").await?;
        it.cluster.client().apply(&rule(50)).await?;
        it.fails("import --everything --skip-deleted @archive", "are imported: retention/default").await?;
        it.succeeds("get retention/default", "keep_newest: 50").await?;

        it.reinstall().await?;
        it.cluster.client().apply(&rule(50)).await?;
        it.succeeds("import --everything @archive", "unless Git declares them: retention/default").await?;
        it.succeeds("get retention/default", "keep_newest: 1").await
    })
}

#[test]
fn a_rehearsal_needs_a_new_cluster_and_makes_no_backups() -> Result<()> {
    with_backup(async |it| {
        it.succeeds("block app:v1 --reason bad --yes", "").await?;
        it.succeeds("export --everything @archive", "").await?;
        it.fails("import --rehearsal --restore @archive", "not new").await?;
        it.reinstall().await?;
        it.succeeds("import --rehearsal @archive", "changed 1 tag").await?;
        it.fails("export --everything @archive", "rehearsal").await?;
        it.succeeds("status --wait 30s", "rehearsal").await?;
        it.succeeds("unblock app:v1", "").await?;
        it.succeeds("import --restore --yes @archive", "").await?;
        it.cluster.client().manifest("app", "v1").await?.expect(&[403])?;
        it.succeeds("export --everything @archive", "").await
    })
}

#[test]
fn a_repair_brings_back_only_bytes_and_an_import_names_or_skips_what_was_deleted() -> Result<()> {
    with_backup(async |it| {
        let client = it.cluster.client();
        let (withdrawn, _) = push_small(it.cluster, "app", "v2").await?;
        it.succeeds("export --everything @archive", "").await?;
        client.delete(&format!("/v2/app/manifests/{}", withdrawn.digest)).await?.expect(&[202])?;
        let layer = sha256(&it.image.blobs[1]);
        it.restart(|_| Ok(fs::remove_file(it.cluster.node(0).blob_file(&layer))?)).await?;

        it.succeeds("import --repair @archive", "Repaired 1 blob").await?;
        client.pull_blob("app", &layer).await?;
        it.succeeds("import --skip-deleted @archive", "deleted here: app:v2").await?;
        ensure!(it.tags().await? == "v1");

        push_small(it.cluster, "app", "hotfix").await?;
        it.succeeds("import --yes @archive", "--skip-deleted: app:v2").await?;
        client.apply("{kind: retention, rules: [{repositories: app, keep_newest: 1}]}").await?;
        it.succeeds("retention run", "").await?;
        ensure!(it.tags().await? == "hotfix");
        Ok(())
    })
}

#[test]
fn a_cluster_on_an_older_disk_is_not_restored_from_its_own_backup_but_a_new_one_is() -> Result<()> {
    with_backup(async |it| {
        let snapshot = it.folder.join("snapshot");
        it.restart(|disk| copy(disk, &snapshot)).await?;
        let (moved, _) = push_small(it.cluster, "app", "v1").await?;
        it.succeeds("export --everything @archive", "").await?;
        it.restart(|disk| it.cluster.node(0).wipe().and_then(|()| copy(&snapshot, disk))).await?;

        let (hotfix, _) = push_small(it.cluster, "app", "v1").await?;
        for options in ["", " --dry-run", " --overwrite --yes"] {
            it.fails(&format!("import --restore @archive{options}"), "keep the old volumes").await?;
        }
        let backup = json!({"branch": it.branches().await?[0], "revision": 1});
        let start =
            json!({"backup": backup, "made_ms": 1, "key": sha256(b"key"), "is_forced": true, "is_rehearsal": false});
        want(&it.cluster.client(), Method::POST, "/api/v1/restore", &[], start.to_string(), &[409]).await?;
        it.succeeds("inspect app:v1", &hotfix.digest).await?;

        it.reinstall().await?;
        it.succeeds("import --restore @archive", "The restore is complete").await?;
        it.succeeds("inspect app:v1", &moved.digest).await
    })
}

#[test]
fn a_cluster_on_an_older_disk_keeps_the_backups_that_know_more_and_a_restore_has_to_choose() -> Result<()> {
    with_backup(async |it| {
        let snapshot = it.folder.join("snapshot");
        it.restart(|disk| copy(disk, &snapshot)).await?;
        push_small(it.cluster, "app", "lost").await?;
        it.succeeds("export --everything --keep 1 @archive", "").await?;
        it.restart(|disk| it.cluster.node(0).wipe().and_then(|()| copy(&snapshot, disk))).await?;
        for (tag, said) in [("a", "gone back in time"), ("b", "Deleted 1 export")] {
            push_small(it.cluster, "app", tag).await?;
            it.succeeds("export --everything --keep 1 @archive", said).await?;
        }

        it.reinstall().await?;
        let branches = it.branches().await?;
        it.fails("import --everything @archive", "has forked").await?;
        it.succeeds(&format!("import --everything @archive --branch {}", branches[1]), "").await?;
        ensure!(it.tags().await? == "lost v1");
        it.fails(&format!("export prune @archive --delete-branch {}", branches[0]), "the last export").await?;
        it.succeeds(&format!("export prune @archive --delete-branch {}", branches[1]), "Deleted 1 export").await
    })
}

#[test]
fn a_damaged_or_outdated_index_is_found_and_does_not_mislead_an_import() -> Result<()> {
    with_backup(async |it| {
        let index = it.folder.join("archive/index.json");
        let outdated = fs::read_to_string(&index)?;
        push_small(it.cluster, "app", "v2").await?;
        it.succeeds("export --everything @archive", "").await?;
        let damaged = fs::read_to_string(&index)?.replace("app:v2", "app:v3");
        for (text, said) in [(outdated, "outdated"), (damaged, "its checksum is wrong")] {
            fs::write(&index, text)?;
            it.fails("export verify @archive", said).await?;
            it.reinstall().await?;
            it.succeeds("import --everything @archive", "").await?;
            ensure!(it.tags().await? == "v1 v2");
        }
        Ok(())
    })
}

#[test]
fn a_forced_restore_into_a_new_cluster_names_what_it_replaces_and_does_not_ask() -> Result<()> {
    with_backup(async |it| {
        it.cluster.client().apply("{kind: settings, history: 2d}").await?;
        it.succeeds("export --everything @archive", "").await?;
        it.reinstall().await?;
        it.cluster.client().apply("{kind: settings, history: 3d}").await?;
        it.succeeds("import --restore @archive", "replaces these documents").await
    })
}
