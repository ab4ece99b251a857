//! Somebody with a shell, who types the commands of the manual.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{self, Stdio};
use std::time::Duration;
use std::{fs, iter};

use anyhow::{Context as _, ensure};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::commands::{Fenced, ShellCommand};
use crate::checkers::none_of;
use crate::cluster::binary;
use crate::process::Process;
use crate::scenarios::kubernetes::SOON;
use crate::scenarios::kubernetes::installation::Installation;
use crate::tools;
use crate::wait::with_retries;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const ARCHIVE: &str = concat!("flotilla-", env!("CARGO_PKG_VERSION"), ".tar");
const COMMAND_LIMIT: Duration = Duration::from_secs(400);

/// Makes skopeo find the images of Docker Hub in the other registry.
const REGISTRIES: &str = "
[[registry]]
location = 'other.example.com'
insecure = true
[[registry]]
prefix = 'docker.io'
location = 'other.example.com'
insecure = true
";

pub(super) struct Reader<'a> {
    on: &'a Installation,
    /// The working directory, which looks like a clone after `make image`.
    pub(super) folder: PathBuf,
    /// The commands that have not run yet.
    left: Vec<ShellCommand>,
    /// Words in capitals or example names, and what they stand for.
    pub(super) placeholders: Vec<(&'static str, String)>,
    /// `kubectl port-forward`.
    pub(super) background: Option<Process>,
}

impl<'a> Reader<'a> {
    /// Reads the pages about Kubernetes, without the commands that begin with one of these prefixes.
    pub(super) fn new(on: &'a Installation, except: &[(&str, &str)]) -> anyhow::Result<Self> {
        let Fenced { commands: mut left, files } = Fenced::in_manual(&Path::new(ROOT).join("docs"))?;
        for (prefix, reason) in except {
            let before = left.len();
            left.retain(|command| !command.text.starts_with(prefix));
            ensure!(left.len() < before, "no command begins with `{prefix}` any more");
            println!("not run: {prefix}… ({reason})");
        }
        let folder = on.cluster.path("reader");
        let registries = (".config/containers/registries.conf".to_owned(), REGISTRIES.to_owned());
        for (name, content) in iter::once(registries).chain(files) {
            fs::create_dir_all(folder.join(&name).parent().context("a folder")?)?;
            fs::write(folder.join(name), content)?;
        }
        fs::create_dir_all(folder.join("target/image"))?;
        fs::create_dir(folder.join("bin"))?;
        symlink(on.archive(), folder.join("target/image").join(ARCHIVE))?;
        symlink(Path::new(ROOT).join("deploy"), folder.join("deploy"))?;
        symlink(binary()?.canonicalize()?, folder.join("bin/flotilla"))?;
        Ok(Self { on, folder, left, placeholders: Vec::new(), background: None })
    }

    /// Runs what is left of a section. Returns the output.
    pub(super) async fn section(&mut self, section: &str) -> anyhow::Result<String> {
        self.follow(section, |_| true).await
    }

    /// Runs those commands of a section that begin with one of the prefixes.
    pub(super) async fn only(&mut self, section: &str, prefixes: &[&str]) -> anyhow::Result<String> {
        self.follow(section, |text| prefixes.iter().any(|prefix| text.starts_with(prefix))).await
    }

    async fn follow(&mut self, section: &str, is_wanted: impl Fn(&str) -> bool) -> anyhow::Result<String> {
        let wanted = self.left.extract_if(.., |command| command.section == section && is_wanted(&command.text));
        let wanted: Vec<ShellCommand> = wanted.collect();
        ensure!(!wanted.is_empty(), "{section} has no such commands");
        let mut output = String::new();
        for ShellCommand { text, .. } in wanted {
            println!("{section}: {}", text.lines().next().unwrap_or_default());
            let text = self.placeholders.iter().fold(text, |text, (word, value)| text.replace(word, value));
            output += &self.shell(&text).await?;
        }
        Ok(output)
    }

    /// Runs a command, which must succeed. It need not be in the manual.
    pub(super) async fn shell(&mut self, text: &str) -> anyhow::Result<String> {
        if text.starts_with("ctr ") {
            let machine = &self.on.cluster.all[0];
            fs::copy(self.on.archive(), machine.file(&format!("/var/lib/{ARCHIVE}"))?)?;
            return machine.run(&format!("cd /var/lib && {text}")).await;
        }
        if let Some(text) = text.strip_suffix('&') {
            let mut command = self.bash(&format!("exec {text}"))?;
            command.stdout(Stdio::null());
            self.background = Some(Process::start(command)?);
            with_retries(SOON, "the port is forwarded", async || Ok(TcpStream::connect("127.0.0.1:5000").await?))
                .await?;
            return Ok(String::new());
        }
        let output = tokio::process::Command::from(self.bash(text)?).kill_on_drop(true).output();
        let output = timeout(COMMAND_LIMIT, output).await.with_context(|| format!("`{text}` does not end"))??;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(output.status.success(), "`{text}`: {said}");
        Ok(said)
    }

    fn bash(&self, text: &str) -> anyhow::Result<process::Command> {
        let tools = tools::folder()?;
        let mut command = process::Command::new("bash");
        command.args(["-euo", "pipefail", "-c", text]).current_dir(&self.folder).stdin(Stdio::null()).env_clear();
        command.env("PATH", format!("{}/bin:{}:/usr/bin:/bin", self.folder.display(), tools.display()));
        command.env("HOME", &self.folder).env("KUBECONFIG", self.on.cluster.kubernetes.kubeconfig());
        Ok(command)
    }

    /// Appends lines to a file in the working directory.
    pub(super) fn append(&self, name: &str, lines: &str) -> anyhow::Result<()> {
        let path = self.folder.join(name);
        Ok(fs::write(&path, format!("{}{lines}\n", fs::read_to_string(&path)?))?)
    }

    /// Fails if a command has not run.
    pub(super) fn finish(self) -> anyhow::Result<()> {
        let left: Vec<_> = self.left.iter().map(|command| format!("{}: {}", command.section, command.text)).collect();
        none_of("command that the scenario neither runs nor lists in CANNOT_RUN", &left)
    }
}
