//! Each problem is caused on real processes, found in all views, fixed, and then gone from all of them.

use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Way, trusting_http};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::fixture::on_own_cluster;
use chaos_tests::image::{Image, random_bytes, sha256};
use chaos_tests::nemesis::Syncs;
use chaos_tests::wait::until_ok;
use futures::future::try_join_all;
use reqwest::Method;

use crate::fixture::{SOON, add, block_on, each, flotilla, want};

/// Where an operator sees problems, all through the first node.
pub(crate) struct Views {
    client: Client,
    arguments: Vec<String>,
}

impl Views {
    pub(crate) fn of(cluster: &Cluster) -> Self {
        let secret = cluster.secret_file().display().to_string();
        let arguments = ["--url", &cluster.node(0).url, "--secret-file", &secret].map(str::to_owned).into();
        Self { client: cluster.client_of(cluster.node(0)), arguments }
    }

    async fn run(&self, command: &[&str]) -> Result<(bool, String)> {
        flotilla(&command.iter().copied().chain(self.arguments.iter().map(String::as_str)).collect::<Vec<_>>()).await
    }

    /// Waits until all views show the problem, with these words. The log must not repeat it.
    pub(crate) async fn show(&self, cluster: &Cluster, name: &str, words: &str) -> Result<()> {
        let said = self.agree(cluster, name, true).await?;
        ensure!(said.contains(words), "{name}: {said}");
        Ok(())
    }

    /// Waits until no view shows the problem.
    pub(crate) async fn lose(&self, cluster: &Cluster, name: &str) -> Result<()> {
        self.agree(cluster, name, false).await.map(drop)
    }

    async fn agree(&self, cluster: &Cluster, name: &str, is_there: bool) -> Result<String> {
        until_ok(SOON, &format!("{name} is shown: {is_there}"), async || {
            let metrics = self.client.get("/metrics").await?.text();
            let count =
                metrics.lines().find_map(|line| line.strip_prefix(&format!("flotilla_problems{{name=\"{name}\"}} ")));
            let count: usize = count.context("no metric")?.parse()?;
            ensure!((count > 0) == is_there, "the metric is {count}");
            let log = cluster.node(0).log();
            let log = log.replace("\":\"", "=\"");
            let log = log.rsplit("data_dir=").next().unwrap_or_default();
            let [begun, ended] =
                ["problem", "resolved"].map(|field| log.matches(&format!("{field}=\"{name}\"")).count());
            ensure!(
                begun == ended + count,
                "since the last start, it began {begun} and ended {ended} times in the log"
            );
            let page = self.client.get("/ui/cluster").await?.expect(&[200])?.text();
            ensure!(page.contains(name) == is_there, "{page}");
            let (is_healthy, said) = self.run(&["status"]).await?;
            ensure!(said.contains(name) == is_there && is_healthy != said.contains("\nProblem "), "{said}");
            Ok(said)
        })
        .await
    }
}

/// Finds the problems of a follower whose `disk` hangs, and fixes them after `meanwhile`. It cannot be the first node.
///
/// This takes several seconds, so `probes.rs` calls it while it waits for such a disk anyway.
pub(crate) async fn of_a_hanging_disk(
    cluster: &Cluster,
    name: &str,
    disk: Syncs,
    meanwhile: impl AsyncFnOnce() -> Result<()>,
) -> Result<()> {
    let views = Views::of(cluster);
    let path = format!("/api/v1/nodes/{name}/drain");
    let drain = async |method| want(&views.client, method, &path, &[], "", &[204]).await;
    until_ok(SOON * 10, "it is 1,000 entries behind", async || {
        // These entries change nothing, so they are the cheapest to write and to apply.
        for _ in 0..25 {
            try_join_all((0..50).map(|_| drain(Method::DELETE))).await?;
        }
        let lag = cluster.status(cluster.node(0)).await?.member(name).and_then(|member| member.lag);
        ensure!(lag > Some(1000), "it is {lag:?} entries behind");
        Ok(())
    })
    .await?;
    // These change where blobs belong, and the node does not learn of it.
    for method in [Method::PUT, Method::DELETE] {
        until_ok(SOON, "the layout changes", async || drain(method.clone()).await).await?;
    }
    // Together, because the status takes two seconds while a disk hangs.
    tokio::try_join!(
        views.show(cluster, "node_behind", "log entries behind"),
        views.show(cluster, "copies_unchecked", "is checking which blobs it should have"),
        views.show(cluster, "node_unfit", "because its storage hangs"),
        meanwhile(),
    )?;
    drop(disk);
    views.lose(cluster, "node_unfit").await?;
    views.lose(cluster, "node_behind").await?;
    views.lose(cluster, "copies_unchecked").await
}

fn on(options: Options, test: impl AsyncFnOnce(&mut Cluster, Views) -> Result<()>) -> Result<()> {
    block_on(on_own_cluster(options, async |cluster| {
        let views = Views::of(cluster);
        test(cluster, views).await
    }))
}

fn one_node() -> Options {
    Options { nodes: 1, ..Options::default() }
}

fn restart(cluster: &mut Cluster, arguments: &[(&str, &str)]) -> Result<()> {
    let node = cluster.node_mut(0);
    node.kill();
    arguments.iter().for_each(|(flag, value)| node.set_argument(flag, value));
    node.restart()
}

#[test]
fn a_full_disk_degrades_the_cluster_whichever_node_is_asked() -> Result<()> {
    on(Options::default(), async |cluster, views| {
        let free = cluster.metric(cluster.node(0), "flotilla_disk_free_bytes").await? as u64;
        restart(cluster, &[("--min-free", "1PiB")])?;
        views.show(cluster, "disk_full", "Problem disk_full").await?;
        let (is_healthy, said) = flotilla(&["status", "--wait", "3s", "--url", &cluster.node(1).url]).await?;
        ensure!(!is_healthy && said.contains("Degraded: pushes to n1 are refused"), "{said}");
        restart(cluster, &[("--min-free", &format!("{}B", free / 2))])?;
        let (is_healthy, said) = views.run(&["status", "--wait", "1m"]).await?;
        ensure!(is_healthy, "{said}");
        views.lose(cluster, "disk_full").await?;
        views.show(cluster, "disk_nearly_full", "Warning disk_nearly_full").await?;
        restart(cluster, &[("--min-free", "16MiB")])?;
        views.lose(cluster, "disk_nearly_full").await
    })
}

#[test]
#[ignore = "slow"]
fn nodes_that_are_away_or_lost_their_disk() -> Result<()> {
    on(Options::default(), async |cluster, views| {
        cluster.nodes()[1..].iter().for_each(|node| node.kill());
        let refused = format!("n3 is unreachable at {}: connection refused", cluster.node(2).peer_address);
        views.show(cluster, "no_quorum", "flotilla cluster recover").await?;
        views.show(cluster, "node_away", &refused).await?;
        cluster.node(2).wipe()?;
        cluster.nodes()[1..].iter().try_for_each(|node| node.restart())?;
        views.lose(cluster, "no_quorum").await?;
        views.show(cluster, "disk_lost", "flotilla node replace n3").await?;
        views.lose(cluster, "node_away").await?;
        let (is_done, said) = views.run(&["node", "replace", "n3"]).await?;
        ensure!(is_done, "{said}");
        views.lose(cluster, "disk_lost").await
    })
}

#[test]
#[ignore = "slow"]
fn settings_that_differ_are_warnings_and_a_node_with_another_secret_is_named() -> Result<()> {
    on(Options::default(), async |cluster, views| {
        cluster.node(2).kill();
        let url = cluster.node(0).url.clone();
        for (flag, value) in [("--replicas", "1"), ("--auth", "required"), ("--advertise-url", &url)] {
            cluster.node_mut(2).set_argument(flag, value);
        }
        cluster.node(2).restart()?;
        views.show(cluster, "settings_differ", "`auth` is off on n1, n2, but required on n3").await?;
        views.show(cluster, "setting_ineffective", "n1, n3 have the same `advertise_url`").await?;
        let (is_healthy, said) = views.run(&["status", "--wait", "1m"]).await?;
        ensure!(is_healthy && said.contains("`replicas` is 1 on n3, but 3 on n1, n2"), "{said}");
        ensure!(said.contains("cannot survive the loss of a node"), "{said}");

        cluster.node(2).kill();
        let file = cluster.folder().join("other.secret");
        fs::write(&file, chaos_tests::cluster::new_secret(&binary()?)?)?;
        cluster.node_mut(2).set_argument("--secret-file", &file.display().to_string());
        cluster.node(2).restart()?;
        until_ok(SOON, "the reason", async || views.show(cluster, "node_away", "it has another secret").await).await
    })
}

#[test]
fn a_push_is_confirmed_in_two_zones_or_the_status_says_that_it_is_not() -> Result<()> {
    on(Options { zones: ["a", "a", "b"].map(str::to_owned).into(), ..Options::default() }, async |cluster, views| {
        until_ok(SOON, "the zones are known", async || {
            ensure!(views.run(&["status"]).await?.1.contains("the loss of zone a."), "not yet");
            Ok(())
        })
        .await?;
        let reaches_zone_b = async |cluster: &Cluster| {
            let layer = random_bytes(&mut rand::rng(), 100_000);
            views.client.push_blob("app", &layer, Way::Put).await?.expect(&[201])?;
            anyhow::Ok(cluster.node(2).blob_file(&sha256(&layer)).exists())
        };
        for _ in 0..20 {
            ensure!(reaches_zone_b(cluster).await?, "confirmed in one zone");
        }
        cluster.node(2).stop().await?;
        cluster.node_mut(2).set_argument("--min-free", "1PiB");
        cluster.node(2).restart()?;
        cluster.wait_ready(SOON).await?;
        ensure!(!reaches_zone_b(cluster).await?, "a full disk took a copy");
        views.show(cluster, "pushes_in_one_zone", "only in zone a").await
    })
}

#[test]
#[ignore = "slow"]
fn a_drain_does_not_wait_for_blobs_that_were_confirmed_without_the_node() -> Result<()> {
    on(Options { nodes: 4, ..Options::default() }, async |cluster, views| {
        ensure!(views.run(&["node", "drain", "n1"]).await?.0 && views.run(&["status", "--wait", "1m"]).await?.0);
        // Without n4, the drained node must keep its copies.
        cluster.node(3).stop().await?;
        let layer = random_bytes(&mut rand::rng(), 100_000);
        views.client.push_blob("app", &layer, Way::Put).await?.expect(&[201])?;
        views.show(cluster, "node_away", "n1 is drained.").await?;
        ensure!(cluster.nodes()[..3].iter().all(|node| node.blob_file(&sha256(&layer)).exists()));
        Ok(())
    })
}

#[test]
fn a_node_that_nobody_reaches_knows_it_and_too_few_nodes_are_named() -> Result<()> {
    on(Options::with_args(["--min-copies", "3"]), async |cluster, views| {
        cluster.node(2).kill();
        let advertised = cluster.node(2).peer_address.clone();
        let port = chaos_tests::ports::free(1)?[0];
        cluster.node_mut(2).set_argument("--peer-advertise", &advertised);
        cluster.node_mut(2).set_argument("--peer-listen", &format!("127.0.0.1:{port}"));
        cluster.node(2).restart()?;
        views.show(cluster, "too_few_nodes", "`min_copies` asks for 3 nodes, and only 2").await?;
        until_ok(SOON, "the node itself reports it", async || {
            let (is_healthy, said) = flotilla(&["status", "--url", &cluster.node(2).url]).await?;
            ensure!(!is_healthy && said.contains("the leader cannot reach it at"), "{said}");
            Ok(())
        })
        .await
    })
}

#[test]
#[ignore = "slow"]
fn files_that_vanish_and_cannot_be_replaced() -> Result<()> {
    on(Options::default(), async |cluster, views| {
        let layer = random_bytes(&mut rand::rng(), 100_000);
        views.client.push("app", "v1", &Image::of("{}".into(), vec![layer.clone()]), Way::Put).await?;
        ensure!(views.run(&["status", "--wait", "1m"]).await?.0, "not healthy");
        until_ok(SOON, "the node counts its copy", async || {
            ensure!(cluster.metric(cluster.node(0), "flotilla_blobs_held").await? > 0.0, "not yet");
            Ok(())
        })
        .await?;
        let file = cluster.node(0).blob_file(&sha256(&layer));
        let folder = file.parent().context("a folder")?;
        fs::remove_dir_all(folder)?;
        views.show(cluster, "files_vanished", "1 blob file has disappeared").await?;
        views.show(cluster, "task_failing", "the task \"repair\" fails").await?;
        let id = [("x-request-id", "one-push")];
        let path = format!("/v2/other/blobs/uploads/?digest={}", sha256(&layer));
        want(&views.client, Method::POST, &path, &id, layer.clone(), &[500]).await?;
        views.show(cluster, "disk_failing", "a disk error made a request fail").await?;
        let log = cluster.node(0).log();
        ensure!(log.lines().any(|line| line.contains("ERROR") && line.ends_with("request_id=one-push")), "{log}");
        fs::create_dir(folder)?;
        views.lose(cluster, "task_failing").await?;
        views.lose(cluster, "copies_missing").await
    })
}

#[test]
#[ignore = "needs test tools"]
fn a_disk_that_is_too_slow_for_elections() -> Result<()> {
    on(one_node(), async |cluster, views| {
        let _disk = Syncs::slow(cluster.node(0), Duration::from_millis(300))?;
        until_ok(SOON * 2, "most syncs have been slow", async || {
            want(&views.client, Method::DELETE, "/api/v1/nodes/n1/drain", &[], "", &[204]).await?;
            ensure!(views.client.get("/api/v1/cluster").await?.text().contains("disk_slow"), "not yet");
            Ok(())
        })
        .await?;
        views.show(cluster, "disk_slow", "above 250 ms, elections may fail").await
    })
}

#[test]
fn damage_missing_copies_a_quota_and_a_task_that_fails() -> Result<()> {
    on(one_node(), async |cluster, views| {
        let layer = random_bytes(&mut rand::rng(), 1_000_000);
        let client = &views.client;
        let image = Image::of("{}".into(), vec![layer.clone()]);
        client.apply("kind: retention\nquotas: [{repositories: 'team/**', limit: 1MiB}]").await?;
        client.push("team/app", "v1", &image, Way::Put).await?;
        views.show(cluster, "quota_nearly_full", "of its quota of 1.0 MiB").await?;
        client.apply("kind: retention\nquotas: [{repositories: 'team/**', limit: 1GiB}]").await?;
        views.lose(cluster, "quota_nearly_full").await?;

        let file = cluster.node(0).blob_file(&sha256(&layer));
        fs::remove_file(&file)?;
        fs::write(&file, vec![0; 1_000_000])?;
        client.post("/api/v1/scrub").await?.expect(&[200])?;
        let secret = fs::read(cluster.secret_file())?;
        let views = Views { arguments: views.arguments[..2].into(), client: client.clone() };
        fs::write(cluster.secret_file(), "nothing")?;
        views.show(cluster, "damage_found", "Warning damage_found").await?;
        views.show(cluster, "copies_missing", "Problem copies_missing").await?;
        views.show(cluster, "task_failing", "keeps the previous secret").await?;

        fs::write(cluster.secret_file(), secret)?;
        client.push_blob("team/app", &layer, Way::Put).await?;
        client.post("/api/v1/scrub").await?.expect(&[200])?;
        for name in ["damage_found", "copies_missing", "task_failing"] {
            views.lose(cluster, name).await?;
        }
        let (_, tasks) = views.run(&["status", "--tasks"]).await?;
        ensure!(tasks.contains("garbage collection") && tasks.contains("keeps the previous secret"), "{tasks}");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn the_limit_of_documents_is_announced_before_it_is_reached() -> Result<()> {
    on(one_node(), async |cluster, views| {
        let policy = |number| format!("---\nkind: policy\nname: p{number}\nmode: warn\ndefault: deny\n");
        views.client.apply(&(0..901).map(policy).collect::<String>()).await?;
        views.show(cluster, "documents_nearly_full", "there are 901 documents").await?;
        let (is_done, said) = views.run(&["delete", "policy/p0"]).await?;
        ensure!(is_done, "{said}");
        views.lose(cluster, "documents_nearly_full").await
    })
}

#[test]
fn expired_robots_logins_without_https_and_an_audit_log_that_fails() -> Result<()> {
    let options = Options { nodes: 1, auth: true, ..Options::with_args(["--trusted-proxies", "127.0.0.1/32"]) };
    on(options, async |cluster, mut views| {
        views.client = views.client.logged_in("alice", &add(cluster, &["user", "add", "alice", "--admin"]).await?);
        let robot = each(cluster)[0].logged_in("any", &add(cluster, &["robot", "add", "ci", "--expires", "1s"]).await?);
        let refused =
            until_ok(SOON, "the token expires", async || Ok(robot.get("/token").await?.expect(&[401])?)).await?;
        ensure!(refused.text().contains("this token of robot:ci expired at"), "{}", refused.text());
        for _ in 0..20 {
            robot.get("/v2/").await?.expect(&[401])?;
        }
        views.show(cluster, "logins_refused", "21 logins were refused").await?;
        views.show(cluster, "robot_expiring", "flotilla robot token ci").await?;
        ensure!(!views.client.get("/metrics").await?.text().contains("robot:ci"), "everyone can read the robot's name");
        let (may, said) = views.run(&["access", "can", "robot:ci", "pull"]).await?;
        ensure!(!may && said.contains("expired"), "{said}");
        let (_, said) = views.run(&["audit", "--by", "robot:ci"]).await?;
        ensure!(said.contains("401"), "{said}");
        add(cluster, &["robot", "token", "ci", "--expires", "90d"]).await?;
        views.lose(cluster, "logins_refused").await?;
        views.lose(cluster, "robot_expiring").await?;

        // Otherwise, the next line in the log would come in a minute.
        restart(cluster, &[])?;
        cluster.wait_ready(SOON).await?;
        want(&views.client, Method::GET, "/v2/", &[("x-forwarded-for", "192.0.2.7")], "", &[403]).await?;
        views.show(cluster, "logins_refused", "192.0.2.7 used plain HTTP").await?;

        let folder = cluster.node(0).data_dir.join("audit");
        let aside = cluster.folder().join("audit");
        fs::rename(&folder, &aside)?;
        fs::write(&folder, "")?;
        fs::remove_dir_all(aside)?;
        let pushes = async |status| {
            let begin = async || Ok(views.client.post("/v2/app/blobs/uploads/").await?.expect(&[status])?);
            until_ok(SOON, "the node notices its audit log", begin).await
        };
        pushes(503).await?;
        views.show(cluster, "audit_failing", "Problem audit_failing").await?;
        fs::remove_file(&folder)?;
        fs::create_dir_all(&folder)?;
        pushes(202).await?;
        views.lose(cluster, "audit_failing").await
    })
}

#[test]
fn a_certificate_that_ends_soon_and_has_the_wrong_name() -> Result<()> {
    on(one_node(), async |cluster, _| {
        let [cert, key] = ["tls.crt", "tls.key"].map(|name| cluster.folder().join(name).display().to_string());
        let pair = rcgen::KeyPair::generate()?;
        fs::write(&key, pair.serialize_pem())?;
        let issue = |name: &str, days: u64| {
            let mut wanted = rcgen::CertificateParams::new([name, "127.0.0.1"].map(str::to_owned))?;
            wanted.not_after = (SystemTime::now() + Duration::from_secs(days * 24 * 60 * 60)).into();
            anyhow::Ok(fs::write(&cert, wanted.self_signed(&pair)?.pem())?)
        };
        issue("other.example", 2)?;
        let tls = [("--tls-enabled", "true"), ("--tls-cert", &cert), ("--tls-key", &key)];
        restart(cluster, &[&tls[..], &[("--advertise-url", "https://n1.example")]].concat())?;
        let url = cluster.node(0).url.replace("http:", "https:");
        let arguments = ["--url", &url, "--node-ca", &cert].map(str::to_owned).into();
        let views = Views { client: Client::over(trusting_http(), vec![url]), arguments };
        views.show(cluster, "certificate_expiring", "`tls.cert` expires at").await?;
        views.show(cluster, "certificate_name", "not valid for n1.example").await?;
        issue("n1.example", 90)?;
        views.lose(cluster, "certificate_expiring").await?;
        views.lose(cluster, "certificate_name").await
    })
}

#[test]
#[ignore = "needs test tools"]
fn nodes_with_another_clock_and_another_secret_file() -> Result<()> {
    on(Options { clocks: true, ..Options::default() }, async |cluster, views| {
        let file = cluster.folder().join("own.secret");
        let common = fs::read_to_string(cluster.secret_file())?;
        let other = chaos_tests::cluster::new_secret(&binary()?)?;
        let line = other.lines().find(|line| line.starts_with("flotilla-")).context("a secret line")?;
        fs::write(&file, format!("{common}\n{line}\n"))?;
        restart(cluster, &[("--secret-file", &file.display().to_string())])?;
        cluster.node(2).set_clock(60)?;
        views.show(cluster, "clock_differs", "Warning clock_differs").await?;
        views.show(cluster, "secrets_differ", "Warning secrets_differ").await?;
        fs::write(&file, common)?;
        cluster.node(2).set_clock(0)?;
        views.lose(cluster, "clock_differs").await?;
        views.lose(cluster, "secrets_differ").await
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn an_upgrade_waits_to_be_completed() -> Result<()> {
    let former = chaos_tests::tools::previous_release()?;
    on(Options { binary: Some(former), ..one_node() }, async |cluster, views| {
        cluster.node(0).set_program(&binary()?);
        restart(cluster, &[])?;
        views.show(cluster, "upgrade_waiting", "Warning upgrade_waiting").await?;
        views.client.post("/api/v1/cluster/upgrade").await?.expect(&[204])?;
        views.lose(cluster, "upgrade_waiting").await
    })
}

#[test]
fn status_waits_for_a_cluster_that_has_not_formed_yet() -> Result<()> {
    block_on(async {
        let cluster = Cluster::launch(&Options { auth: true, ..Options::default() })?;
        cluster.node(2).kill();
        let views = Views::of(&cluster);
        let requests = async || Ok(views.client.get("/metrics").await?.text());
        until_ok(SOON, "the first node listens", requests).await?;
        let form = async {
            let was_asked = async || requests().await?.find("/api/v1/cluster").context("no request yet");
            until_ok(SOON, "the command has asked", was_asked).await?;
            cluster.node(2).restart()
        };
        let ((is_healthy, said), ()) = tokio::try_join!(views.run(&["status", "--wait", "1m"]), form)?;
        ensure!(is_healthy, "{said}");
        Ok(())
    })
}

#[test]
fn an_empty_registry_is_a_problem_unless_it_is_new() -> Result<()> {
    crate::fixture::on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let views = Views::of(cluster);
        views.lose(cluster, "registry_empty").await?;
        let a_month_ago = SystemTime::now() - Duration::from_secs(30 * 24 * 60 * 60);
        fs::File::open(cluster.secret_file())?.set_modified(a_month_ago)?;
        views.show(cluster, "registry_empty", "that its volume is mounted").await?;
        cluster.client().push("app", "v1", &Image::random(&mut rand::rng(), &[100]), Way::Put).await?;
        views.lose(cluster, "registry_empty").await
    })
}
