//! `flotilla drill`: a failure of a `flotilla dev` cluster rehearsed under load.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use chaos_tests::client::Client;
use chaos_tests::cluster::{Node, binary};
use chaos_tests::dev::{Dev, free_base};
use chaos_tests::script::quoted;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use crate::access::on_protected;
use crate::fixture::{add, flotilla};

/// Runs a drill to its end, which must be that status; what it printed on standard output and standard error.
async fn drill(url: &str, arguments: &[&str], status: i32) -> Result<[String; 2]> {
    let mut command = Command::new(binary()?);
    command.args(["drill", "--url", url]).args(arguments).stdin(Stdio::null());
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    let said = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    ensure!(output.status.code() == Some(status), "{}, not {status}: {said:?}", output.status);
    Ok(said)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_crash_of_the_leader_is_rehearsed_and_judged_by_the_objectives() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut dev = Dev::start(folder.path(), free_base()?)?;
    let urls = dev.urls().await?;
    let program = binary()?.display().to_string();
    let data = dev.data_dir().display().to_string();
    let crash = [program.as_str(), "dev", "node", "kill", "leader", "--for", "3s", "--data-dir", &data];
    // Bounds that hold on a busy machine: how fast it is, is not what this asks.
    let met = ["--objective", "push-gap=60s", "--objective", "lost=0", "--objective", "stale=0"];
    let [report, said] =
        drill(&urls[0], &[&["--json", "--duration", "5s"], &met[..], &["--"], &crash].concat(), 0).await?;
    ensure!(said.contains("is ready") && said.contains("healthy again"), "{said}");

    let report: Value = serde_json::from_str(&report)?;
    let count = |path: &str| report.pointer(path).and_then(Value::as_f64).unwrap_or(-1.0);
    ensure!(count("/read_back/pushes") >= 20.0 && count("/read_back/lost") == 0.0, "{report:#}");
    ensure!(count("/read_back/nodes") == 3.0, "one URL leads to all nodes: {report:#}");
    ensure!(count("/tag_reads/judged") > 0.0 && count("/tag_reads/stale") == 0.0, "{report:#}");
    ensure!(count("/without_push/longest_ms") > 100.0, "an election takes a while: {report:#}");
    for phase in ["before", "during", "after"] {
        ensure!(count(&format!("/operations/0/{phase}/p50_ms")) > 0.0, "no pushes {phase}: {report:#}");
    }
    let clients: Vec<Client> = urls.iter().map(|url| Client::new(vec![url.clone()])).collect();
    nothing_left(&clients, report["run"].as_str().context("run")?).await?;

    let impossible = ["--duration", "1s", "--objective", "push-gap=1ms", "--", "true"];
    let [report, _] = drill(&urls[1], &impossible, 1).await?;
    ensure!(report.starts_with("FAILED: true") && report.contains("NOT MET"), "{report}");
    let [report, _] = drill(&urls[2], &["--duration", "1s", "--", "false"], 1).await?;
    ensure!(report.contains("the command failed: exit status: 1"), "{report}");
    dev.end().await
}

/// The drill's repositories hold no tag any more.
async fn nothing_left(clients: &[Client], run: &str) -> Result<()> {
    for client in clients {
        for name in ["app-0", "app-3", "moving"] {
            let reply = client.get(&format!("/v2/drill/{run}/{name}/tags/list")).await?.expect(&[200, 404])?;
            let tags = reply.json()["tags"].as_array().cloned().unwrap_or_default();
            ensure!(tags.is_empty(), "{}: {}", reply.request, reply.text());
        }
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn a_drill_logs_in_like_every_other_command() -> Result<()> {
    on_protected(async |cluster, root| {
        let rules = "kind: access
rules:
- {who: ['user:tester', 'user:pusher'], may: audit}
- {who: ['user:pusher'], may: push, repositories: ['drill/**']}
- {who: ['user:tester'], may: manage, repositories: ['drill/**']}
";
        root.apply(rules).await?;
        let url = &cluster.node(0).url;
        let user = async |name: &str| anyhow::Ok(format!("{name}:{}", add(cluster, &["user", "add", name]).await?));
        let leader = root.get("/api/v1/cluster").await?.json()["leader"]["name"].take();
        let leader =
            cluster.nodes().iter().find(|node| leader == node.name).and_then(Node::pid).context("its process")?;
        let hang = format!("kill -STOP {leader}; sleep 3; kill -CONT {leader}");
        let tester = user("tester").await?;
        let secret = cluster.secret_file();
        let secret = secret.to_str().context("a path")?;
        for login in [["--user", &tester], ["--secret-file", secret]] {
            let harm = ["--json", "--duration", "1s", "--", "sh", "-c", &hang];
            let [report, said] = drill(url, &[&login[..], &harm].concat(), 0).await?;
            let report: Value = serde_json::from_str(&report)?;
            ensure!(report["read_back"]["nodes"] == 3 && report["read_back"]["lost"] == 0, "{report:#}");
            ensure!(report["read_back"]["pushes"].as_u64() > Some(20), "{report:#}");
            ensure!(!said.contains("cannot delete"), "{said}");
            let clients: Vec<Client> = (0..3).map(|node| root.only(node)).collect();
            nothing_left(&clients, report["run"].as_str().context("run")?).await?;
        }
        // Who may not run a drill learns it before it waits for anything.
        let pusher = user("pusher").await?;
        let nobody = user("nobody").await?;
        let denied: [(&[&str], &str); 4] = [
            (&["--user", &pusher], "needs the permissions `audit`, and `manage` for the repositories drill/**"),
            (&["--user", &nobody], "user:nobody may not do this: it needs the permission audit"),
            (&["--user", "tester:wrong-password"], "wrong name or password"),
            (&[], "log in first"),
        ];
        for (login, reason) in denied {
            let [_, said] = drill(url, &[login, &["--", "true"]].concat(), 2).await?;
            ensure!(said.contains(reason) && !said.contains("waiting"), "{login:?}: {said}");
        }
        root.apply("kind: settings\nimmutable_tags: [{name: all, repositories: '**', tags: '*'}]").await?;
        let [_, said] = drill(url, &["--user", &tester, "--", "true"], 2).await?;
        ensure!(said.contains("Let this account push to drill/**"), "{said}");
        Ok(())
    })
}

/// The other two nodes would serve every request, but clients of this address never reach them.
#[test]
#[ignore = "slow"]
fn a_drill_through_the_url_counts_the_requests_that_hang_there() -> Result<()> {
    on_protected(async |cluster, root| {
        let (url, connections) = counting_relay(&cluster.node(0).url).await?;
        let login = format!("tester:{}", add(cluster, &["user", "add", "tester", "--admin"]).await?);
        let node = cluster.node(0).pid().context("its process")?;
        let hang = format!("kill -STOP {node}; sleep 8; kill -CONT {node}");
        let options = ["--through-url", "--json", "--user", &login, "--duration=1s", "--objective=failed-requests=0"];
        let [report, _] = drill(&url, &[&options[..], &["--", "sh", "-c", &hang]].concat(), 1).await?;

        let report: Value = serde_json::from_str(&report)?;
        let count = |path: &str| report.pointer(path).and_then(Value::as_f64).unwrap_or(-1.0);
        ensure!(report["problems"] == serde_json::json!([]), "{report:#}");
        ensure!(
            report["objectives"][0]["met"] == false && report["objectives"][1]["name"] == "failing-for",
            "{report:#}"
        );
        // Five clients that waited for their requests would only see one of them time out each.
        ensure!(count("/requests/failed") > 10.0 && count("/requests/failing_for_ms") > 0.0, "{report:#}");
        ensure!(count("/requests/periods/0/first_at_ms") + 1_000.0 < count("/troubles/0/at_ms"), "{report:#}");
        ensure!(count("/read_back/pushes") > 0.0 && count("/read_back/lost") == 0.0, "{report:#}");
        // Reading a push back takes four requests.
        let requests = count("/requests/sent") + 4.0 * count("/read_back/pushes");
        let connections = connections.load(Ordering::Relaxed);
        ensure!(connections as f64 >= requests, "only {connections} connections: {report:#}");
        nothing_left(std::slice::from_ref(root), report["run"].as_str().context("run")?).await
    })
}

/// Another address of a node, and the number of connections to it.
async fn counting_relay(node: &str) -> Result<(String, Arc<AtomicU64>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let connections = Arc::new(AtomicU64::new(0));
    let node = node.replace("http://", "");
    let counted = Arc::clone(&connections);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            counted.fetch_add(1, Ordering::Relaxed);
            let connecting = TcpStream::connect(node.clone());
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut connecting.await?).await });
        }
    });
    Ok((url, connections))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_lost_disk_is_replaced_and_a_node_that_runs_keeps_its_data() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut dev = Dev::start(folder.path(), free_base()?)?;
    let urls = dev.urls().await?;
    let ids = |nodes: &[Value]| nodes.iter().map(|node| node["id"].to_string()).collect::<Vec<_>>();
    let before = ids(&dev.nodes().await?);
    let data = dev.data_dir().display().to_string();
    let (done, said) = flotilla(&["dev", "node", "wipe", "n1", "--data-dir", &data]).await?;
    ensure!(!done && said.contains("stop it before you wipe it"), "{said}");

    let program = quoted(binary()?);
    let node = |action: &str| format!("{program} dev node {action} n3 --data-dir {}", quoted(&data));
    let replace = format!("until {program} node replace n3 --url {}; do sleep 1; done", urls[0]);
    let lose = [node("kill"), node("wipe"), node("start"), replace].join(" && ");
    drill(&urls[0], &["--duration", "1s", "--", "timeout", "100", "sh", "-c", &lose], 0).await?;
    let after = ids(&dev.nodes().await?);
    let changed = before.iter().zip(&after).filter(|(before, after)| before != after).count();
    ensure!(changed == 1, "{before:?} became {after:?}");
    dev.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_be_run_ends_with_2_and_the_reason() -> Result<()> {
    let nowhere = format!("http://127.0.0.1:{}", free_base()?);
    let cases: [(&[&str], &str); 6] = [
        (&["--objective", "failing-for=5s", "--", "true"], "only measured with --through-url"),
        (&["--through-url", "--url", &nowhere, "--", "true"], "exactly one address"),
        (&["--", "true"], "(connection refused)"),
        (&["--objective", "gap=1s", "--", "true"], "push-gap, pull-gap"),
        (&["--objective", "lost=0", "--objective", "lost=1", "--", "true"], "given twice"),
        (&[], "COMMAND"),
    ];
    for (arguments, reason) in cases {
        let [_, said] = drill(&nowhere, arguments, 2).await?;
        ensure!(said.contains(reason), "{arguments:?}: {said}");
    }
    Ok(())
}
