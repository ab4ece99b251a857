//! Runs each command of `docs/site-loss.md` as it is written, and checks what the page says about it.

use std::collections::VecDeque;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Stdio;
use std::{env, fs};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use tokio::process::Command;

use super::position::{FOLLOWED, TIMEOUT, caught_up, differences, reaches_state, reported, tags_at};
use crate::checkers::none_of;
use crate::client::{Client, Pushed, RequestError, Way};
use crate::cluster::{Cluster, Options, binary};
use crate::fixture::add;
use crate::image::Image;
use crate::wait::until_ok;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/site-loss.md");
const REPOSITORY: &str = "prod/app";

const ACCESS: &str = "
kind: access
rules:
  - {who: ['robot:site-a', 'robot:site-b'], may: follow, repositories: ['prod/**']}
  - {who: ['robot:site-a', 'robot:site-b'], may: follow-accounts}
  - {who: ['robot:ci'], may: manage, repositories: ['prod/**']}
";

/// Goes through the runbook with one node at each site. All accounts are created at A.
///
/// # Errors
/// A command fails, does something other than the page says, or is not covered.
pub async fn site_loss() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let secrets = folder.path().to_str().context("a path")?;
    let options = Options { nodes: 1, auth: true, ..Options::with_args(["--secrets-dir", secrets]) };
    let (a, b) = tokio::try_join!(Cluster::start(options.clone()), Cluster::start(options))?;
    let steps = async {
        let mut reader = RunbookReader::new(&a, &b, folder.path()).await?;
        reader.set_up().await.context("B begins to follow")?;
        reader.prepare().await.context("Prepare for failover")?;
        reader.switch_as_planned().await.context("Planned switchover")?;
        let stranded = reader.lose_a().await.context("Failover")?;
        reader.apply_again().await.context("B gets its document again")?;
        reader.bring_a_back(&stranded).await.context("Failback")?;
        reader.roll_back(&stranded).await.context("A leads again")?;
        ensure!(reader.commands.is_empty(), "these commands were not run: {:?}", reader.commands);
        Ok(())
    };
    a.judged(b.judged(steps.await))
}

/// A site, and a pipeline that is logged in to it.
struct RunbookSite<'a> {
    cluster: &'a Cluster,
    client: Client,
}

/// An administrator of both sites.
struct RunbookReader<'a> {
    a: RunbookSite<'a>,
    b: RunbookSite<'a>,
    /// The working directory, which is also the `secrets_dir` of both sites.
    folder: &'a Path,
    password: String,
    /// The commands of the page that have not been run yet.
    commands: VecDeque<String>,
}

impl<'a> RunbookReader<'a> {
    async fn new(a: &'a Cluster, b: &'a Cluster, folder: &'a Path) -> Result<Self> {
        symlink(fs::canonicalize(binary()?)?, folder.join("flotilla"))?;
        let password = add(a, &["user", "add", "alice", "--admin"]).await?;
        let token = add(a, &["robot", "add", "ci"]).await?;
        let [a, b] = [a, b].map(|cluster| RunbookSite { cluster, client: cluster.client().logged_in("ci", &token) });
        let page = fs::read_to_string(PAGE).context(PAGE)?;
        let blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
        Ok(Self { a, b, folder, password, commands: blocks.flat_map(str::lines).map(str::to_owned).collect() })
    }

    async fn set_up(&self) -> Result<()> {
        fs::create_dir(self.folder.join("follow"))?;
        for (name, source, robot) in [("site-a", &self.a, "site-b"), ("site-b", &self.b, "site-a")] {
            let token = add(self.a.cluster, &["robot", "add", robot]).await?;
            fs::write(self.folder.join("follow").join(name), format!("{robot}:{token}\n"))?;
            let document = json!({
                "kind": "follow", "name": name, "urls": source.cluster.urls(), "repositories": [FOLLOWED],
                "credentials_file": name, "accounts": true,
            });
            fs::write(self.folder.join(format!("follow-{name}.yaml")), document.to_string())?;
        }
        self.a.administrator(&self.password).apply(ACCESS).await?;
        let first = self.a.push("live").await?;
        // B has no accounts yet.
        let secret = format!("--secret-file '{}'", self.b.cluster.secret_file().display());
        self.shell(&format!("unset FLOTILLA_USER; flotilla apply -f follow-site-a.yaml --url $B {secret}")).await?;
        let administrator = self.b.administrator(&self.password);
        self.shell(&format!("unset FLOTILLA_USER; flotilla follow wait --url $B {secret}")).await?;
        until_ok(TIMEOUT, "the accounts of A work at B", async || {
            administrator.verify(&first).await?;
            Ok(self.b.client.verify(&first).await?)
        })
        .await
    }

    async fn prepare(&mut self) -> Result<()> {
        self.next("apply").await?;
        mentions(&self.next("follow status").await?, &["site-b", "leading"])?;
        self.a.leads(&self.b, "prepared").await?;

        let policy = "{kind: settings, history: 9d}";
        self.a.administrator(&self.password).apply(policy).await?;
        let output = self.shell("! flotilla follow check --url $B").await?;
        mentions(&output, &["settings/default only exists at the other site"])?;
        self.b.administrator(&self.password).apply(policy).await?;
        mentions(&self.next("follow check").await?, &["could take over now"])
    }

    async fn switch_as_planned(&mut self) -> Result<()> {
        let last = self.a.push("last-at-a").await?;
        self.next("follow hand-over").await?;
        self.b.client.verify(&last).await?;
        self.b.leads(&self.a, "switched").await?;

        let last = self.b.push("last-at-b").await?;
        self.next("follow hand-over").await?;
        self.a.client.verify(&last).await?;
        self.a.leads(&self.b, "switched-back").await
    }

    /// Returns the pushes of A's last seconds: a new tag, and one that has moved.
    async fn lose_a(&mut self) -> Result<[Pushed; 2]> {
        let copied = caught_up(&self.a.client, &self.b.client).await?;
        let tags = tags_at(&self.a.client, None).await?;
        self.b.cluster.node(0).kill();
        let stranded = [self.a.push("stranded").await?, self.a.push("live").await?];
        let missed = self.a.revision_of(&stranded[0]).await?;
        add(self.a.cluster, &["robot", "add", "latecomer"]).await?;
        self.a.cluster.node(0).kill();
        self.b.restart().await?;

        let output = self.next_confirmed("follow take-over").await?;
        let is_named = (copied..missed).any(|revision| output.contains(&format!("revision {revision} ")));
        ensure!(is_named, "B has revision {copied} and lacks {missed}, but prints: {output}");
        mentions(&output, &["last answered", "may be missing"])?;
        none_of("tag that the take-over has changed", &differences(&tags, &tags_at(&self.b.client, None).await?))?;
        self.b.push("taken-over").await?;
        Ok(stranded)
    }

    async fn apply_again(&self) -> Result<()> {
        for line in [
            "flotilla apply -f follow-site-a.yaml --url $B",
            "flotilla delete follow/site-a --yes --url $B && flotilla apply -f follow-site-a.yaml --url $B",
            r#"sed 's/"name":"site-a"/"name":"renamed"/' follow-site-a.yaml >renamed.yaml &&
               flotilla delete follow/site-a --yes --url $B && flotilla apply -f renamed.yaml --url $B"#,
        ] {
            self.shell(line).await?;
            self.b.takes_pushes("applied-again").await.context(line)?;
        }
        Ok(())
    }

    async fn bring_a_back(&mut self, stranded: &[Pushed]) -> Result<()> {
        self.a.restart().await?;
        reaches_state(&self.a.client, "stopped").await?;
        ensure!(self.a.push("stray").await.is_err_and(|error| error.status() == Some(403)));
        for (site, words) in [("$A", "the other site took over at"), ("$B", "this site took over at")] {
            mentions(&self.shell(&format!("flotilla follow status --url {site}")).await?, &[words, "user:alice"])?;
        }
        mentions(&self.shell("! flotilla follow resume --yes --url $B").await?, &["this site took over"])?;
        let only_at_a = ["prod/app:stranded", "prod/app:live", "robot/latecomer"];
        let output = self.next("follow resume --dry-run").await?;
        mentions(&output, &only_at_a)?;
        ensure!(!output.contains("prod/app:prepared"), "it lists a tag that both sites have: {output}");
        for pushed in stranded {
            self.a.client.verify(pushed).await?;
        }

        let mut kept = tags_at(&self.b.client, None).await?;
        self.next("export").await?;
        self.next("import").await?;
        kept.insert((REPOSITORY.to_owned(), "stranded".to_owned()), stranded[0].digest.clone());
        none_of("tag that differs after the rescue", &differences(&kept, &tags_at(&self.b.client, None).await?))?;

        mentions(&self.next_confirmed("follow resume").await?, &only_at_a[1..])?;
        self.next("follow wait").await?;
        none_of("tag that differs after the wait", &differences(&kept, &tags_at(&self.a.client, None).await?))?;
        self.b.leads(&self.a, "returned").await?;
        mentions(&self.shell("flotilla robot list --url $A").await?, &["latecomer"])
    }

    async fn roll_back(&self, stranded: &[Pushed]) -> Result<()> {
        self.shell("flotilla follow hand-over --url $B").await?;
        for pushed in &stranded[1..] {
            let name = format!("{REPOSITORY}:{}", pushed.tag);
            let short_digest = format!("{:.8}", pushed.digest.trim_start_matches("sha256:"));
            mentions(&self.shell(&format!("flotilla tag history {name} --url $A")).await?, &[&short_digest])?;
            let revision = self.a.revision_of(pushed).await?;
            self.shell(&format!("flotilla tag rollback {name} --to {revision} --url $A")).await?;
            caught_up(&self.a.client, &self.b.client).await?;
            tokio::try_join!(self.a.client.verify(pushed), self.b.client.verify(pushed))?;
        }
        self.a.leads(&self.b, "home").await
    }

    /// Runs the next command of the page, which must have these words.
    async fn next(&mut self, words: &str) -> Result<String> {
        let line = self.next_line(words)?;
        self.shell(&line).await
    }

    /// The same for a command that asks first. Nobody can answer here, so it must fail as it is written.
    async fn next_confirmed(&mut self, words: &str) -> Result<String> {
        let line = self.next_line(words)?;
        mentions(&self.shell(&format!("! {line}")).await?, &["Nothing was changed"])?;
        self.shell(&format!("{line} --yes")).await
    }

    fn next_line(&mut self, words: &str) -> Result<String> {
        let line = self.commands.pop_front().with_context(|| format!("the page lacks `flotilla {words}`"))?;
        ensure!(line.contains(words), "expected `flotilla {words}`, but the page has `{line}`");
        Ok(line)
    }

    async fn shell(&self, line: &str) -> Result<String> {
        let mut command = Command::new("sh");
        command.args(["-euc", line]).current_dir(self.folder).stdin(Stdio::null()).kill_on_drop(true);
        command.env("PATH", format!("{}:{}", self.folder.display(), env::var("PATH")?)).env("HOME", self.folder);
        command.env("A", &self.a.cluster.node(0).url).env("B", &self.b.cluster.node(0).url);
        command.env("FLOTILLA_USER", format!("alice:{}", self.password));
        let output = tokio::time::timeout(TIMEOUT, command.output()).await.context(line.to_owned())??;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        println!("$ {line}\n{text}");
        ensure!(output.status.success(), "{line}: {text}");
        Ok(text)
    }
}

impl RunbookSite<'_> {
    fn administrator(&self, password: &str) -> Client {
        self.cluster.client().logged_in("alice", password)
    }

    /// Checks that a push to this site reaches the other one, which is read-only and has the same tags.
    async fn leads(&self, follower: &Self, tag: &str) -> Result<()> {
        let pushed = self.takes_pushes(tag).await?;
        let refused = follower.push("refused").await;
        ensure!(refused.as_ref().is_err_and(|error| error.status() == Some(403)), "the follower answers {refused:?}");
        caught_up(&self.client, &follower.client).await?;
        follower.client.delete(&format!("/v2/{REPOSITORY}/manifests/{tag}")).await?.expect(&[403])?;
        follower.client.verify(&pushed).await?;
        let expected = tags_at(&self.client, None).await?;
        none_of("tag that differs", &differences(&expected, &tags_at(&follower.client, None).await?))
    }

    async fn takes_pushes(&self, tag: &str) -> Result<Pushed> {
        let position = reported(&self.client).await?;
        ensure!(position.state == "leading", "the site must lead, but reports {position:?}");
        Ok(self.push(tag).await?)
    }

    async fn push(&self, tag: &str) -> Result<Pushed, RequestError> {
        let image = Image::mixed(&mut rand::rng());
        self.client.push(REPOSITORY, tag, &image, Way::Put).await
    }

    async fn revision_of(&self, pushed: &Pushed) -> Result<u64> {
        let path = format!("/api/v1/repositories/{REPOSITORY}/tags/{}/history", pushed.tag);
        let list = self.client.get(&path).await?.expect(&[200])?.json();
        let entry = list["history"].as_array().into_iter().flatten().find(|entry| entry["digest"] == pushed.digest);
        entry.and_then(|entry| entry["revision"].as_u64()).with_context(|| format!("{pushed:?} is not in {list}"))
    }

    async fn restart(&self) -> Result<()> {
        self.cluster.node(0).restart()?;
        self.cluster.wait_ready(TIMEOUT).await
    }
}

fn mentions(output: &str, expected: &[&str]) -> Result<()> {
    for text in expected {
        ensure!(output.contains(text), "`{text}` is missing in: {output}");
    }
    Ok(())
}
