//! Runs the commands that print tables in a terminal of 80 columns, with long names.

use std::collections::BTreeSet;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::Client;
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::fixture::report_running;
use chaos_tests::image::sha256;
use chaos_tests::reports::{SBOM, SCAN, Subject, sbom, scan};
use chaos_tests::signing::Key;
use regex_lite::Regex;
use serde_json::json;
use tokio::process::Command;
use tokio::time::timeout;

use crate::architecture::modules;
use crate::fixture::{SOON, add, push_index, push_small, succeeds};
use crate::search::says;
use crate::second_site::{follow, on_sites};

const COLUMNS: usize = 80;

const TEAM: &str = "payments-platform-engineering";
const APP: &str = "payments-platform-engineering/settlement-services/reconciliation-worker";
const TAG: &str = "2027.01.08-feature-retry-failed-settlements-4f9c2d1e";
const NAME: &str = "settlement-services-production-eu-central-1-blue";

/// The heads of the tables that no command below prints with `--wide`.
const NOT_PRINTED: [&str; 2] = [
    // `repository list --unused` needs the pulls of 30 days.
    "repository digest tags size last push last pull",
    // A drill is too slow to run a second time.
    "operation ok failed unknown p50/p99 before during after",
];

#[test]
#[ignore = "needs test tools"]
fn every_table_fits_a_terminal_of_80_columns() -> Result<()> {
    let mut screen = Screen::default();
    on_sites(async |primary, replica| {
        let protected = Cluster::start(Options { nodes: 1, auth: true, ..Options::default() }).await?;
        let commands = async {
            images(&mut screen, primary).await?;
            sites(&mut screen, primary, replica).await?;
            nodes(&mut screen, primary).await?;
            accounts(&mut screen, &protected).await
        };
        protected.judged(tokio::try_join!(commands, drill(&protected)).map(drop))
    })?;

    let mut missing = tables_in_the_source()?;
    ensure!(missing.len() > 30, "the search has only found {missing:?}");
    missing.retain(|heads| !screen.wide_lines.contains(heads) && !NOT_PRINTED.contains(&heads.as_str()));
    screen.mistakes.extend(missing.iter().map(|heads| format!("no command here prints the table `{heads}`")));
    ensure!(screen.mistakes.is_empty(), "{}", screen.mistakes.join("\n"));
    Ok(())
}

async fn images(screen: &mut Screen, cluster: &Cluster) -> Result<()> {
    let client = cluster.client();
    let image = format!("{APP}:{TAG}");
    let digest = push_and_describe(cluster, &client).await?;
    client
        .apply(&format!(
            "{{kind: settings, registry_names: [reg.example], collect_untagged: [{{repositories: '**', after: 1d}}]}}\n---\n\
             {{kind: cluster, name: {NAME}}}\n---\n\
             {{kind: policy, name: {NAME}, mode: audit, default: approve, rules: [{{verb: deny, images: ['**:latest']}}]}}\n---\n\
             {{kind: hook, name: {NAME}, url: '{}/nowhere'}}\n---\n\
             {{kind: retention, rules: [{{repositories: '**', keep_newest: 1}}], quotas: [{{repositories: '{APP}', limit: 1GiB}}]}}",
            cluster.node(0).url
        ))
        .await?;
    let running = [format!("reg.example/{image}"), format!("quay.example/{APP}:v1")]
        .map(|image| json!({"image": image, "namespace": NAME, "digest": digest}));
    report_running(&client, NAME, &running).await?;
    says(cluster, "search CVE-2026-1234", &[APP]).await?;

    let short = &digest[..19];
    screen.shows(cluster, "repository list", &[APP]).await?;
    screen.shows(cluster, &format!("repository space {TEAM}"), &[APP]).await?;
    screen.shows(cluster, "repository list --deleted", &[&format!("{APP}-old")]).await?;
    screen.shows(cluster, &format!("tag list {APP} --long"), &[TAG, short]).await?;
    screen.shows(cluster, &format!("tag list {APP} --untagged"), &[TAG]).await?;
    screen.shows(cluster, &format!("tag history {image}"), &[short]).await?;
    screen.shows(cluster, "retention plan", &[APP, &format!("{TAG}-old")]).await?;
    screen.shows(cluster, "gc plan", &[APP]).await?;
    screen.shows(cluster, &format!("inspect {image}"), &[&format!("{APP}@{digest}")]).await?;
    screen.shows(cluster, &format!("inspect {image} --findings --packages"), &["CVE-2026-1234", NAME]).await?;
    screen.shows(cluster, "search CVE-2026-1234 --unknown", &[&format!("reg.example/{image}@{short}")]).await?;
    let layer = &client.manifest(APP, &digest).await?.json()["layers"][0]["digest"];
    screen.shows(cluster, &format!("search --layer {layer}"), &[&format!("reg.example/{image}@{short}")]).await?;
    screen.shows(cluster, "running", &[&format!("reg.example/{image}")]).await?;
    screen.shows(cluster, "scanner status", &[&format!("quay.example/{APP}:v1@{short}")]).await?;
    screen.shows(cluster, "history", &[&format!("policy/{NAME}")]).await?;
    for line in ["policy list", "hook list", "reporter list"] {
        screen.shows(cluster, line, &[NAME]).await?;
    }
    Ok(())
}

/// Pushes an image with a scan and an SBOM, and others that are old, untagged or deleted. Returns the digest of the first.
async fn push_and_describe(cluster: &Cluster, client: &Client) -> Result<String> {
    push_small(cluster, &format!("{APP}-old"), TAG).await?;
    succeeds(cluster, &["repository", "delete", &format!("{APP}-old"), "--yes"]).await?;
    push_small(cluster, APP, &format!("{TAG}-old")).await?;
    push_small(cluster, APP, TAG).await?;
    let digest = push_small(cluster, APP, TAG).await?.0.digest;
    let subject = Subject { client, repository: APP, digest: &digest };
    let finding = ["CVE-2026-1234", "CRITICAL", NAME, "3.5.1-1ubuntu2.4+esm1", "3.5.1-1ubuntu2.5+esm1"];
    subject.attest(&Key::new()?, SCAN, &scan(&[finding], "", 1)).await?;
    subject.attest(&Key::new()?, SBOM, &sbom([(NAME.to_owned(), sha256(b"")[7..47].to_owned())])).await?;
    Ok(digest)
}

async fn sites(screen: &mut Screen, primary: &Cluster, replica: &Cluster) -> Result<()> {
    push_small(replica, APP, TAG).await?;
    follow(replica, primary, "").await?;
    says(replica, "follow resume --dry-run", &[TAG]).await?;
    screen.shows(replica, "follow resume --dry-run", &[&format!("{APP}:{TAG}")]).await?;
    screen.shows(replica, "follow status", &["other"]).await?;
    succeeds(replica, &["follow", "resume", "--yes"]).await?;
    says(primary, "follow status", &["replica"]).await?;
    screen.shows(primary, "follow status", &["replica"]).await
}

async fn nodes(screen: &mut Screen, cluster: &Cluster) -> Result<()> {
    let status = run(cluster, "status").await?;
    ensure!(status.starts_with("Healthy") || status.starts_with("Degraded"), "{status}");
    ensure!(words(&status).contains("name state role version") && !status.contains("level"), "{status}");
    for line in ["status --tasks", "node list", "scrub status"] {
        screen.shows(cluster, line, &["n1"]).await?;
    }
    run(cluster, "export archive").await?;
    screen.shows(cluster, "export list archive", &["**"]).await?;
    run(cluster, "login $FLOTILLA_URL").await?;
    screen.shows(cluster, "registry list", &[&cluster.node(0).url]).await
}

async fn drill(cluster: &Cluster) -> Result<()> {
    let secret = cluster.secret_file();
    let report = run(cluster, &format!("drill --duration 1s --secret-file '{}' -- true", secret.display())).await?;
    let lines = Vec::from_iter(report.lines().map(words));
    for heads in ["operation ok failed unknown", "operation p50/p99 before during after"] {
        ensure!(lines.iter().any(|line| line == heads), "{report}");
    }
    check_widths(&report)
}

async fn accounts(screen: &mut Screen, cluster: &Cluster) -> Result<()> {
    let password = add(cluster, &["user", "add", NAME, "--admin"]).await?;
    let admin = cluster.client().logged_in(NAME, &password);
    let owner = add(cluster, &["user", "add", "owner", "--group", NAME, "--group", TEAM]).await?;
    add(cluster, &["robot", "add", NAME, "--group", NAME]).await?;
    admin
        .apply(&format!("{{kind: access, delegations: [{{name: pay, path: {TEAM}, owners: ['user:owner']}}]}}"))
        .await?;
    for repository in [APP.to_owned(), format!("{APP}-old")] {
        push_index(&admin, &repository, TAG, &["amd64"]).await?;
    }
    let login = format!("--user '{NAME}:{password}'");
    run(cluster, &format!("repository delete {APP}-old --yes {login}")).await?;

    for line in ["user list", "robot list"] {
        screen.shows(cluster, &format!("{line} {login}"), &[NAME]).await?;
    }
    screen.shows(cluster, &format!("audit --changes --by {NAME} {login}"), &[&format!("user:{NAME}")]).await?;
    screen.shows(cluster, &format!("repository list --user 'owner:{owner}'"), &[APP, TEAM]).await?;
    let thief = add(cluster, &["user", "add", "thief", "--admin"]).await?;
    let stolen = cluster.client().logged_in("thief", &thief);
    push_index(&stolen, APP, TAG, &["amd64"]).await?;
    stolen.apply(&format!("{{kind: cluster, name: {NAME}}}")).await?;
    run(cluster, &format!("repository restore {APP}-old {login}")).await?;
    run(cluster, &format!("repository delete {APP}-old --yes --user 'thief:{thief}'")).await?;
    let undo = format!("undo --by user:thief --since 1h --dry-run {login}");
    screen.shows(cluster, &undo, &[&format!("{APP}:{TAG}"), &format!("cluster/{NAME}")]).await
}

/// Remembers which tables were checked, and what was wrong with them.
#[derive(Default)]
struct Screen {
    /// What commands have printed with `--wide`, with single spaces.
    wide_lines: BTreeSet<String>,
    mistakes: Vec<String>,
}

impl Screen {
    /// Checks that the tables of a command fit, and that these words appear in one piece.
    async fn shows(&mut self, cluster: &Cluster, line: &str, wanted: &[&str]) -> Result<()> {
        let shown = run(cluster, line).await?;
        if let Err(error) = check_widths(&shown) {
            self.mistakes.push(format!("{line}: {error}"));
        }
        for word in wanted {
            if !shown.split_whitespace().any(|one| one.trim_end_matches(',') == *word) {
                self.mistakes.push(format!("{line}: {word} is missing"));
            }
        }
        let wide = run(cluster, &format!("{line} --wide")).await?;
        let short_digest = Regex::new(r"(?m)^ \S.*sha256:[0-9a-f]{12}( |$)")?;
        // The sentences of the audit log are made by the node.
        if short_digest.is_match(&wide) && !line.starts_with("audit") {
            self.mistakes.push(format!("{line} --wide: a digest is short"));
        }
        self.wide_lines.extend(wide.lines().map(words));
        Ok(())
    }
}

/// Runs a command in a pseudo-terminal, and returns what it shows.
async fn run(cluster: &Cluster, line: &str) -> Result<String> {
    let mut script = Command::new("script");
    script.args(["-qec", &format!("stty cols {COLUMNS} rows 24; \"$PROGRAM\" {line}"), "/dev/null"]);
    script.env_clear().env("PATH", std::env::var("PATH")?).env("HOME", cluster.folder());
    // This terminal gets no status line.
    script.env("SHELL", "/bin/sh").env("TERM", "dumb");
    script.env("PROGRAM", binary()?.canonicalize()?).env("FLOTILLA_URL", &cluster.node(0).url);
    script.current_dir(cluster.folder()).stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(3 * SOON, script.output()).await.with_context(|| format!("{line} does not end"))??;
    let shown = String::from_utf8(output.stdout)?.replace('\r', "");
    println!("$ flotilla {line}\n{shown}");
    Ok(shown)
}

/// A table begins with one space, and all its lines are indented. Only a name or a command on its own line may be too wide.
fn check_widths(shown: &str) -> Result<()> {
    let mut is_table = false;
    for line in shown.lines() {
        is_table = line.starts_with(' ') && (is_table || !line.starts_with("  "));
        let is_one_piece = !line.trim().contains(' ') || line.starts_with(" flotilla ");
        ensure!(!is_table || is_one_piece || line.chars().count() <= COLUMNS, "this line is too wide: {line}");
    }
    Ok(())
}

/// The heads of each table, with single spaces.
fn tables_in_the_source() -> Result<BTreeSet<String>> {
    let call = Regex::new(r"\b(?:table|section)\(\s*\[([^\]]*)\]")?;
    let mut tables = BTreeSet::new();
    for (module, code) in modules("src")? {
        if ["cli", "terminal", "tools"].contains(&module[0].as_str()) {
            for found in call.captures_iter(&code) {
                tables.insert(words(&Vec::from_iter(found[1].split('"').skip(1).step_by(2)).join(" ")));
            }
        }
    }
    Ok(tables)
}

fn words(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}
