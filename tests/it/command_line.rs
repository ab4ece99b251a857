//! The command line as a person uses it every day: logins, JSON, exit statuses and habits.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::script;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::time::timeout;

use crate::fixture::{SOON, block_on, on_cluster, on_cluster_with, push_small};

/// A credential helper that keeps one login in a file.
const HELPER: &str = r#"#!/bin/sh
case $1 in
store) cat >"$HOME/keychain" ;;
get) grep -sF "\"$(cat)\"" "$HOME/keychain" || { echo credentials not found in native keychain; exit 1; } ;;
erase) rm "$HOME/keychain" ;;
esac
"#;

/// Somebody with a home directory of their own.
struct Person(TempDir);

impl Person {
    fn new() -> Result<Self> {
        let person = Self(tempfile::tempdir()?);
        // Lines use `$F` without quotes, and the path of the program may have spaces.
        symlink(binary()?.canonicalize()?, person.path("flotilla"))?;
        Ok(person)
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    fn write(&self, file: &str, text: &str) -> Result<()> {
        fs::create_dir_all(self.path(file).parent().context("a directory")?)?;
        Ok(fs::write(self.path(file), text)?)
    }

    fn command(&self, program: &str) -> Result<Command> {
        let mut command = Command::new(program);
        let path = format!("{}:{}", self.0.path().display(), std::env::var("PATH")?);
        command.env_clear().env("HOME", self.0.path()).env("PATH", path).env("F", self.path("flotilla"));
        command.current_dir(self.0.path()).kill_on_drop(true);
        Ok(command)
    }

    /// Runs a line in a shell, in which `$F` is the program. Returns standard output and standard error.
    async fn run(&self, line: &str, status: i32) -> Result<(String, String)> {
        let output = timeout(SOON, self.command("sh")?.args(["-c", line]).stdin(Stdio::null()).output()).await??;
        let said = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
        ensure!(output.status.code() == Some(status), "{line}: {}, not {status}: {said:?}", output.status);
        Ok(said)
    }

    async fn sees(&self, line: &str, status: i32, wanted: &str) -> Result<()> {
        let (out, err) = self.run(line, status).await?;
        ensure!(out.contains(wanted) || err.contains(wanted), "{line}: no {wanted:?} in {out}{err}");
        Ok(())
    }

    async fn json(&self, arguments: &str) -> Result<Value> {
        let (out, _) = self.run(&format!("$F {arguments} --json"), 0).await?;
        serde_json::from_str(&out).with_context(|| format!("{arguments}: {out}"))
    }

    /// Runs a line in a terminal, and answers each question when it appears. Returns what the terminal has shown.
    async fn types(&self, line: &str, answers: &[(&str, &str)]) -> Result<String> {
        let mut script = self.command("script")?;
        let mut child =
            script.args(["-qec", line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (mut keys, mut screen) = child.stdin.take().zip(child.stdout.take()).context("pipes")?;
        let mut shown = Vec::new();
        for (question, answer) in answers {
            while !String::from_utf8_lossy(&shown).contains(question) {
                let count = timeout(SOON, screen.read_buf(&mut shown)).await??;
                ensure!(count > 0, "no {question:?} in {}", String::from_utf8_lossy(&shown));
            }
            keys.write_all(format!("{answer}\n").as_bytes()).await?;
        }
        timeout(SOON, screen.read_to_end(&mut shown)).await??;
        child.wait().await?;
        Ok(String::from_utf8(shown)?)
    }
}

#[test]
#[ignore = "needs test tools"]
fn a_login_is_remembered_and_shared_with_docker() -> Result<()> {
    block_on(async {
        let cluster = Cluster::launch(&Options { nodes: 1, auth: true, ..Options::with_args(["--tls-enabled=true"]) })?;
        let result = logs_in(&cluster).await;
        cluster.judged(result)
    })
}

async fn logs_in(cluster: &Cluster) -> Result<()> {
    let alice = Person::new()?;
    let host = cluster.node(0).url.trim_start_matches("http://");
    let secret = format!("--secret-file {}", cluster.secret_file().display());
    let operator = format!("--url https://{host} {secret}");
    until_ok(SOON, "the node is ready", async || alice.run(&format!("$F status {operator}"), 0).await).await?;
    alice.run(&format!("$F ca {secret} >ca.crt"), 0).await?;
    alice.run(&format!("echo password-1 | $F user add alice --admin --password-stdin {operator}"), 0).await?;

    alice.sees(&format!("$F login {host}"), 4, "--node-ca").await?;
    let login = format!("$F login {host} --node-ca ca.crt");
    alice.sees(&login, 1, "--password-stdin").await?;
    alice.sees(&format!("{login} --user alice:wrong"), 1, "wrong name or password").await?;
    ensure!(!alice.path(".docker").exists() && !alice.path(".config").exists(), "a failed login has left files");
    let shown = alice.types(&login, &[("User name", "alice"), ("Password:", "password-1")]).await?;
    ensure!(shown.contains("as user:alice") && !shown.contains("password-1"), "{shown}");
    alice.sees("rm ca.crt && $F status", 0, "Healthy").await?;
    ensure!(alice.json("whoami").await?["name"] == "user:alice");
    let stored: Value = serde_json::from_slice(&fs::read(alice.path(".docker/config.json"))?)?;
    ensure!(stored == json!({"auths": {host: {"auth": "YWxpY2U6cGFzc3dvcmQtMQ=="}}}), "{stored}");
    alice.run("echo password-2 | $F user password --password-stdin", 0).await?;
    alice.sees("$F login", 0, "as user:alice").await?;

    let token = alice.json("robot add ci").await?["token"].as_str().context("a token")?.to_owned();
    alice.sees(&format!("FLOTILLA_USER=x:{token} $F whoami"), 0, "robot:ci").await?;
    alice.sees(&format!("$F whoami {operator}"), 0, "operator").await?;
    alice.sees("$F access can robot:ci push app", 1, "may not").await?;
    alice.sees("$F access can robot:ci push app --user alice:wrong", 4, "wrong name").await?;
    // The same node has another name, for which nothing is stored.
    let renamed = format!("--url https://{}", host.replace("127.0.0.1", "localhost"));
    alice
        .sees(&format!("$F ca {secret} >ca.crt; $F user list {renamed} --node-ca ca.crt"), 1, "flotilla login")
        .await?;
    alice.sees(&format!("$F user list {renamed}"), 4, "not from a known CA").await?;

    uses_a_helper(host, &secret, &token).await?;
    finds_the_keychain_and_the_variable(host, &secret, &token).await?;
    uses_what_docker_has_stored(&alice, host).await
}

async fn uses_a_helper(host: &str, secret: &str, token: &str) -> Result<()> {
    let robot = Person::new()?;
    robot.write(".docker/config.json", r#"{"credsStore": "test"}"#)?;
    let login = format!("$F ca {secret} >ca.crt; echo {token} | $F login {host} --node-ca ca.crt --password-stdin");
    robot.sees(&login, 1, "cannot run docker-credential-test").await?;
    script::write(&robot.path("docker-credential-test"), HELPER)?;
    robot.sees(&login, 0, "as robot:ci").await?;
    ensure!(fs::read_to_string(robot.path("keychain"))?.contains(token));
    ensure!(!fs::read_to_string(robot.path(".docker/config.json"))?.contains("\"auth\""));
    robot.sees("$F whoami", 0, "robot:ci").await?;
    robot.sees("$F logout", 0, "Logged out").await?;
    ensure!(!robot.path("keychain").exists() && robot.json("registry list").await? == json!({"registries": []}));
    Ok(())
}

async fn finds_the_keychain_and_the_variable(host: &str, secret: &str, token: &str) -> Result<()> {
    let robot = Person::new()?;
    robot
        .run(&format!("$F ca {secret} >ca.crt; $F secret new >other; $F ca --secret-file other >other.crt"), 0)
        .await?;
    robot.sees(&format!("$F whoami --url https://{host} --node-ca other.crt"), 4, "intermediate certificates").await?;

    let config = json!({"auths": {host: {"username": "ci", "password": token}}});
    let whoami = format!("DOCKER_AUTH_CONFIG='{config}' $F whoami --url https://{host} --node-ca ca.crt");
    robot.sees(&whoami, 0, "robot:ci").await?;

    // Which of them is the default depends on the programs of this machine.
    for helper in ["docker-credential-pass", "docker-credential-secretservice"] {
        script::write(&robot.path(helper), HELPER)?;
    }
    robot.run(&format!("echo {token} | $F login {host} --node-ca ca.crt --password-stdin"), 0).await?;
    ensure!(fs::read_to_string(robot.path("keychain"))?.contains(token));
    ensure!(!fs::read_to_string(robot.path(".docker/config.json"))?.contains("\"auth\""));
    robot.sees("$F whoami", 0, "robot:ci").await
}

async fn uses_what_docker_has_stored(alice: &Person, host: &str) -> Result<()> {
    alice.write("rules.yaml", "kind: access\nrules: [{who: [anonymous], may: pull, repositories: [app]}]")?;
    alice.run("$F apply -f rules.yaml", 0).await?;
    let shown = alice.types("$F delete access/default", &[("Delete it?", "n")]).await?;
    ensure!(shown.contains("this removes rules") && shown.contains("Nothing was changed"), "{shown}");

    let stored = |password| json!({"auths": {host: {"username": "alice", "password": password}}}).to_string();
    let options = format!("--url https://{host} --node-ca ca.crt");
    alice.write(".docker/config.json", &stored("outdated"))?;
    alice.sees("$F tag list app", 1, "Run `flotilla login").await?;
    // Without `flotilla login`, a script works as if docker had stored nothing.
    fs::remove_dir_all(alice.path(".config"))?;
    alice.sees(&format!("$F tag list app {options}"), 1, "NAME_UNKNOWN").await?;
    alice.write(".docker/config.json", &stored("password-2"))?;
    alice.sees(&format!("$F whoami {options}"), 0, "user:alice").await?;
    alice.sees(&format!("$F login {host} --node-ca ca.crt"), 0, "as user:alice").await
}

#[test]
fn scripts_get_json_and_can_tell_no_from_no_answer() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let bob = Person::new()?;
        let url = &cluster.node(0).url;
        let (image, _) = push_small(cluster, "app", "v1").await?;
        push_small(cluster, "app", "v2").await?;
        chooses_among_registries(&bob, url).await?;

        bob.run("$F get access | $F apply -f -", 0).await?;
        bob.write("rules.yaml", "kind: retention\nrules: [{repositories: app, keep_newest: 1}]")?;
        ensure!(bob.json("retention plan -f rules.yaml").await?["tags"][0]["tag"] == "v1");
        ensure!(bob.json("retention plan").await?["total"] == 0, "the preview has applied the rules");
        bob.sees("$F apply -f rules.yaml --yes", 0, "these rules delete 1 tag").await?;
        bob.sees("$F retention plan", 0, "Deletion begins at 20").await?;

        // Without logins, there is no audit log.
        bob.sees("$F audit --since 2026-01-31 --json", 3, r#""records":[]"#).await?;

        let digest = &image.digest;
        for (command, field, wanted) in [
            ("apply -f rules.yaml --dry-run", "/valid/0", json!("retention/default")),
            ("apply -f rules.yaml --diff", "/changes/0/result", json!("unchanged")),
            ("get retention", "/documents/0/content/rules/0/keep_newest", json!(1)),
            ("history retention", "/versions/0/deleted", json!(false)),
            ("delete retention --yes", "/changes/0/result", json!("deleted")),
            ("user add eve", "/name", json!("eve")),
            ("get users", "/documents/0/content/name", json!("eve")),
            ("user delete eve", "/changes/0/document", json!("user/eve")),
            ("tag list docker://app", "/tags", json!(["v1", "v2"])),
            (&format!("gc explain docker-pullable://reg.example/app@{digest}"), "/digest", json!(digest)),
            ("node list", "/nodes/0/url", json!(url)),
            ("export backup --keep 1", "/pruned/exports", json!(0)),
            ("export list backup", "/exports/0/tags", json!(2)),
            ("export verify backup", "/damaged", json!([])),
            ("import backup --into copy", "/changed_tags", json!(2)),
            ("block app:v1 --reason test --yes", "/plan/digests/0", json!(digest)),
            ("unblock app:v1", "/changes/0/result", json!("deleted")),
            ("check-config --name n7", "/settings/name", json!("n7")),
        ] {
            let found = bob.json(command).await?;
            ensure!(found.pointer(field) == Some(&wanted), "{command}: {found}");
        }

        // From now on, nothing listens on its port.
        cluster.node(0).stop().await?;
        for command in ["access can eve pull", "scrub status", "import backup"] {
            bob.sees(&format!("$F {command}"), 4, "No answer").await?;
        }
        let checked = bob.json(&format!("fsck --data-dir {}", cluster.node(0).data_dir.display())).await?;
        ensure!(checked["damaged"] == json!([]), "{checked}");
        Ok(())
    })
}

/// Leaves the registry at `url` chosen.
async fn chooses_among_registries(person: &Person, url: &str) -> Result<()> {
    let renamed = url.replace("127.0.0.1", "localhost");
    for url in [url, &renamed] {
        person.sees(&format!("$F login {url}"), 0, "needs no login").await?;
    }
    ensure!(person.json("whoami").await?["url"] == renamed);
    person.run(&format!("$F registry use {}", url.trim_start_matches("http://")), 0).await?;
    let listed = person.json("registry list").await?;
    ensure!(listed["registries"][0]["current"] == true && listed["registries"][1]["url"] == renamed, "{listed}");
    Ok(())
}

#[test]
#[ignore = "needs test tools"]
fn an_edit_with_a_mistake_goes_on_with_the_same_text() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let bob = Person::new()?;
        // The first run makes a typo, and the second one corrects it.
        let editor = "if grep -q histroy $1; then sed -i s/histroy/history/ $1; else echo histroy: 3d >>$1; fi";
        bob.write("editor", editor)?;
        let flotilla = format!("TMPDIR=$HOME EDITOR='sh editor' $F --url {}", cluster.node(0).url);
        let shown = bob.types(&format!("{flotilla} edit settings"), &[("Edit it again?", "y")]).await?;
        ensure!(shown.contains("unknown field `histroy`") && shown.contains("settings/default created"), "{shown}");
        bob.sees(&format!("{flotilla} get settings"), 0, "history: 3d").await?;
        bob.run("test ! -e flotilla-edit-*", 0).await.map(drop)
    })
}

#[test]
fn an_import_from_a_mistyped_port_fails_at_once() -> Result<()> {
    on_cluster(async |cluster| {
        // It holds the port, but accepts no connection.
        let closed = tokio::net::TcpSocket::new_v4()?;
        closed.bind(([127, 0, 0, 1], 0).into())?;
        let line = format!("$F import http://{} --url {}", closed.local_addr()?, cluster.node(0).url);
        let (_, said) = Person::new()?.run(&line, 4).await?;
        ensure!(said.contains("connection refused") && !said.contains("trying again"), "{said}");
        Ok(())
    })
}
