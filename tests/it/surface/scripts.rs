//! What scripts see of commands: exit statuses, and the fields of `--json`. `script.txt` has the commands.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::{Image, sha256};
use chaos_tests::offered::{json_fields, still_offered};
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use super::read;
use crate::fixture::{ROOT, block_on, flotilla, on_cluster_with};
use crate::refused_lists::started;
use crate::stand_in::Proxy;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(90);

/// Commands with `--json` that have no row.
const WITHOUT_ROW: &[&str] = &[
    "watch",                // It never ends, so `run_script` reads its first line.
    "fsck",                 // `run_script` runs it after it has stopped the node.
    "cluster confirm-move", // It needs several nodes that have moved.
    "node remove",          // It needs several nodes.
    "policy list",          // The previous release's asks a route that is gone.
    "scanner wait",         // It needs a scanner.
];

/// The beginnings of lines that are not recorded.
const UNRECORDED: &[&str] = &[
    // Documents and settings have their own lists, and Kubernetes defines its objects.
    "get: .documents[].content.",
    "check-config: .settings.",
    "check-config: .sources.",
    "policy webhooks: .items[]",
    // These depend on the machine, or on timing.
    "check-config: .warnings[]",
    "audit: .completeness.gaps[]",
    "scrub run: .nodes[].scrub.ended",
];

/// Fields of the `follow` commands that can be null or not, depending on the last contact between the sites.
const PROGRESS: &[&str] =
    &[".revision ", ".complete_", ".lag_", ".last_contact ", ".error ", ".source_", ".followers[]"];

/// The files that the rows use.
const FILES: &[(&str, &str)] = &[
    ("a.yaml", include_str!("a.yaml")),
    ("b.yaml", include_str!("b.yaml")),
    ("follow-b.yaml", include_str!("follow-b.yaml")),
    ("password", "password-1"),
    ("follow/credentials", "site:password-1"),
    ("htpasswd", "eve:$2y$05$LhayLxezLhK1LhWvKxCyLOj0j1u.Kj0jZ0pEmm134uzrQlFvQJLF6\n"),
    (
        "kubeconfig",
        "current-context: a\ncontexts: [{name: a, context: {cluster: a}}]\n\
         clusters: [{name: a, cluster: {server: '$STAND_IN'}}]",
    ),
];

#[test]
fn exit_statuses_and_json_fields_that_a_release_offered_are_still_there() -> Result<()> {
    still_offered("scripts.txt", block_on(observe(binary()?))?)
}

#[test]
#[ignore = "needs an earlier release"]
fn the_cli_and_the_reporter_of_the_previous_release_work_with_current_nodes() -> Result<()> {
    let mut lines = block_on(observe(tools::previous_release()?))?;
    ensure!(lines.contains("reporter run: exit status 0"), "the reporter did not run");
    for recorded in read("tests/surface/scripts.txt")?.lines() {
        lines.remove(recorded);
    }
    ensure!(lines.is_empty(), "not in scripts.txt (UPDATE_SURFACE=1 adds new fields of the nodes): {lines:#?}");
    Ok(())
}

#[test]
fn every_command_with_json_has_a_row() -> Result<()> {
    let rows = rows()?;
    for section in read("docs/commands.md")?.split("\n### flotilla ").skip(1) {
        let command = section.lines().next().context("a heading")?;
        let has_json = section.contains("\n| `--json`")
            || section.lines().any(|line| line.starts_with("Takes ") && line.contains("`--json`"));
        if has_json && !WITHOUT_ROW.contains(&command) {
            ensure!(rows.iter().any(|row| row.command == command), "add `{command}` to tests/it/surface/script.txt");
        }
    }
    Ok(())
}

/// This has no row, because the export waits 30 s for the blob.
#[test]
#[ignore = "slow"]
fn an_export_that_lacks_an_image_exits_with_3() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let image = push(cluster, "v1").await?;
        fs::remove_file(cluster.node(0).blob_file(&sha256(&image.blobs[1])))?;
        let variables = vec![("$URL_A", cluster.node(0).url.clone())];
        let shell = Shell { program: binary()?, folder: tempfile::tempdir()?, variables };
        shell.run(&Row::parse("3 | export | archive")?).await.map(drop)
    })
}

/// A line of `script.txt`.
struct Row {
    status: i32,
    command: &'static str,
    arguments: &'static str,
    awaited: Option<&'static str>,
}

impl Row {
    fn parse(line: &'static str) -> Result<Self> {
        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        let [status, command, arguments, ..] = cells[..] else { bail!("a row needs three cells: {line}") };
        Ok(Self { status: status.parse()?, command, arguments, awaited: cells.get(3).copied() })
    }
}

fn rows() -> Result<Vec<Row>> {
    include_str!("script.txt")
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(Row::parse)
        .collect()
}

/// Runs the script with this CLI against current nodes. Returns the lines for `scripts.txt`.
async fn observe(program: PathBuf) -> Result<BTreeSet<String>> {
    let folder = tempfile::tempdir()?;
    let secrets = folder.path().display().to_string();
    let a = Cluster::start(Options { nodes: 1, ..Options::with_args(["--secrets-dir", &secrets]) }).await?;
    let b = Cluster::start(Options { nodes: 1, auth: true, ..Options::default() }).await?;
    // It is both the API server of the reporter and the receiver of the hook.
    let stand_in = Proxy::start("")?;
    stand_in.now(|request| started(request, true));
    let variables = vec![
        ("$B", "--url $URL_B --secret-file b.secret".to_owned()),
        ("$URL_A", a.node(0).url.clone()),
        ("$URL_B", b.node(0).url.clone()),
        ("$DATA_A", a.node(0).data_dir.display().to_string()),
        ("$STAND_IN", stand_in.url.clone()),
        ("$NOWHERE", "http://127.0.0.1:1".to_owned()),
    ];
    let shell = Shell { program, folder, variables };
    shell.write_files(&b.secret_file()).await?;
    let lines = a.judged(b.judged(run_script(&shell, &a).await))?;
    Ok(lines.into_iter().filter(|line| is_recorded(line)).collect())
}

async fn run_script(shell: &Shell, a: &Cluster) -> Result<Vec<String>> {
    push(a, "v1").await?;
    push(a, "v2").await?;
    let mut watch = shell.command("watch --json --after 0").stdout(Stdio::piped()).spawn()?;
    let mut changes = BufReader::new(watch.stdout.take().context("a pipe")?).lines();
    let change = timeout(COMMAND_TIMEOUT, changes.next_line()).await??.context("watch printed nothing")?;
    watch.kill().await?;
    let mut lines = json_fields("watch: ", &serde_json::from_str(&change)?);

    for row in rows()? {
        if row.awaited.is_some() {
            lines.extend(until_ok(COMMAND_TIMEOUT, row.command, async || shell.run(&row).await).await?);
        } else {
            lines.extend(shell.run(&row).await?);
        }
    }
    // Only the release of a node is sure to read its data directory.
    if shell.program == binary()? {
        a.node(0).stop().await?;
        lines.extend(shell.run(&Row::parse("0 | fsck | --data-dir $DATA_A")?).await?);
    }
    Ok(lines)
}

async fn push(cluster: &Cluster, tag: &str) -> Result<Image> {
    let image = Image::random(&mut rand::rng(), &[20_000]);
    cluster.client().push("app", tag, &image, Way::Put).await?;
    Ok(image)
}

fn is_recorded(line: &str) -> bool {
    let is_progress = line.starts_with("follow ") && PROGRESS.iter().any(|field| line.contains(field));
    !is_progress && !UNRECORDED.iter().any(|beginning| line.starts_with(beginning))
}

/// Runs a CLI in a directory of its own, which is also its home.
struct Shell {
    program: PathBuf,
    folder: TempDir,
    /// They are replaced in this order.
    variables: Vec<(&'static str, String)>,
}

impl Shell {
    async fn write_files(&self, secret_file: &Path) -> Result<()> {
        let folder = self.folder.path();
        fs::create_dir(folder.join("follow"))?;
        for (name, text) in FILES {
            fs::write(folder.join(name), self.expand(text))?;
        }
        fs::copy(secret_file, folder.join("b.secret"))?;
        let (_, authority) = flotilla(&["ca", "--secret-file", &secret_file.display().to_string()]).await?;
        fs::write(folder.join("ca.crt"), authority)?;
        let case = folder.join("cases/one");
        fs::create_dir_all(&case)?;
        for file in fs::read_dir(Path::new(ROOT).join("tests/admission/c37-tag-and-digest-true"))? {
            let file = file?;
            fs::copy(file.path(), case.join(file.file_name()))?;
        }
        Ok(())
    }

    /// Runs a row once, and describes its result. A command that this release lacks yields no lines.
    async fn run(&self, row: &Row) -> Result<Vec<String>> {
        let Row { status, command, arguments, awaited } = *row;
        let help = self.command(&format!("{command} --help")).output().await?;
        if !help.status.success() {
            ensure!(self.program != binary()?, "there is no command `{command}`");
            return Ok(Vec::new());
        }
        let has_json = String::from_utf8(help.stdout)?.lines().any(|line| line.trim().starts_with("--json"));
        let line = format!("{command} {} {arguments}", if has_json { "--json" } else { "" });
        let mut process = self.command(&line);
        if arguments.contains("--password-stdin") {
            process.stdin(File::open(self.folder.path().join("password"))?);
        }
        let output = timeout(COMMAND_TIMEOUT, process.output()).await.with_context(|| line.clone())??;
        let stdout = String::from_utf8(output.stdout)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        // Release 0.17 exits with 0 if a result is incomplete.
        let is_former_success = status == 3 && output.status.success() && self.program != binary()?;
        ensure!(
            output.status.code() == Some(status) || is_former_success,
            "{line}: {}, wanted {status}\n{stdout}{stderr}",
            output.status
        );
        ensure!(awaited.is_none_or(|text| stdout.contains(text)), "{line}: wanted {awaited:?} in {stdout}");

        let mut lines = vec![format!("{command}: exit status {status}")];
        if has_json && (status == 0 || !stdout.is_empty()) {
            let value = serde_json::from_str(&stdout).with_context(|| format!("{line}: {stdout}"))?;
            lines.extend(json_fields(&format!("{command}: "), &value));
        }
        Ok(lines)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(self.expand(line).split_whitespace()).current_dir(self.folder.path());
        command.env_clear().env("HOME", self.folder.path()).env("FLOTILLA_URL", self.expand("$URL_A"));
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    fn expand(&self, text: &str) -> String {
        self.variables.iter().fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    }
}
