//! Runs lines in a shell, and compares what it shows with the snapshot that has the name of the test.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};
use bytes::Bytes;
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::Image;
use tokio::process::Command;
use tokio::time::timeout;

use super::masks;
use crate::fixture::{SOON, add, block_on};

/// The situation in which a transcript begins. Its user has an empty home directory, which is also the current one.
#[derive(Default)]
pub(super) struct Transcript {
    node: Option<Options>,
    has_source: bool,
    pushes: Vec<Push>,
    files: Vec<File>,
}

struct Push {
    name: &'static str,
    content: &'static str,
}

struct File {
    path: &'static str,
    text: &'static str,
}

impl Transcript {
    /// Without a registry. `$FLOTILLA_URL` names a port on which nothing listens.
    pub(super) fn offline() -> Self {
        Self::default()
    }

    /// With a cluster of one node that needs no login. `$FLOTILLA_URL` names it.
    pub(super) fn with_node() -> Self {
        Self { node: Some(Options { nodes: 1, ..Options::default() }), ..Self::default() }
    }

    /// With a cluster of one node that needs a login. Its administrator has the name and password in `$ADMIN`.
    pub(super) fn with_logins() -> Self {
        Self { node: Some(Options { nodes: 1, auth: true, ..Options::default() }), ..Self::default() }
    }

    /// With two clusters of one node each. `$SOURCE_URL` names the second one, which gets the pushes.
    pub(super) fn with_source() -> Self {
        Self { has_source: true, ..Self::with_node() }
    }

    /// Pushes an image as `REPOSITORY:TAG`. The same content gives the same digest. The first push sets `$DIGEST_1`, and so on.
    pub(super) fn push(mut self, name: &'static str, content: &'static str) -> Self {
        self.pushes.push(Push { name, content });
        self
    }

    /// Writes a file into the home directory.
    pub(super) fn file(mut self, path: &'static str, text: &'static str) -> Self {
        self.files.push(File { path, text });
        self
    }

    /// Runs each line in a shell of its own, and compares the transcript with its snapshot.
    pub(super) fn record(self, lines: &[&str]) -> Result<()> {
        let text = block_on(async {
            let Some(options) = &self.node else { return self.run(None, lines).await };
            let cluster = Cluster::start(options.clone()).await?;
            let result = self.run(Some(&cluster), lines).await;
            cluster.judged(result)
        })?;

        let thread = std::thread::current();
        let test = thread.name().and_then(|name| name.strip_prefix("transcripts::")).context("the name of the test")?;
        insta::with_settings!({ prepend_module_to_snapshot => false, omit_expression => true }, {
            insta::assert_snapshot!(test.replace("::", "__"), text);
        });
        Ok(())
    }

    async fn run(&self, cluster: Option<&Cluster>, lines: &[&str]) -> Result<String> {
        let folder = tempfile::tempdir()?;
        let mut shell = Shell::new(folder.path())?;
        // It holds a port, but accepts no connection.
        let closed = tokio::net::TcpSocket::new_v4()?;
        closed.bind(([127, 0, 0, 1], 0).into())?;
        let url = match cluster {
            Some(cluster) => cluster.node(0).url.clone(),
            None => format!("http://{}", closed.local_addr()?),
        };
        shell.set("FLOTILLA_URL", url);

        let mut source = None;
        if self.has_source {
            let started = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
            shell.set("SOURCE_URL", started.node(0).url.clone());
            source = Some(started);
        }
        if let Some(cluster) = source.as_ref().or(cluster) {
            self.fill(cluster, &mut shell).await?;
        }

        for File { path, text } in &self.files {
            let target = shell.home.join(path);
            fs::create_dir_all(target.parent().context("a directory")?)?;
            fs::write(target, text)?;
            writeln!(shell.shown, "$ cat {path}\n{}\n", text.trim_end())?;
        }
        for line in lines {
            shell.run(line).await?;
        }
        masks::apply(&shell.shown.replace(&shell.home.display().to_string(), "~"))
    }

    /// Adds the administrator and the images.
    async fn fill(&self, cluster: &Cluster, shell: &mut Shell) -> Result<()> {
        let mut client = cluster.client();
        if self.node.as_ref().is_some_and(|options| options.auth) {
            let password = add(cluster, &["user", "add", "root", "--admin"]).await?;
            client = client.logged_in("root", &password);
            shell.set("ADMIN", format!("root:{password}"));
        }

        for (number, Push { name, content }) in (1..).zip(&self.pushes) {
            let (repository, tag) = name.split_once(':').context("REPOSITORY:TAG")?;
            let config = Bytes::from_static(br#"{"architecture":"amd64","os":"linux"}"#);
            let image = Image::of(config, vec![Bytes::from(content.repeat(100))]);
            client.push(repository, tag, &image, Way::Put).await?;
            writeln!(shell.shown, "# Push {number}: {name} is {}\n", image.digest)?;
            shell.set(&format!("DIGEST_{number}"), image.digest);
        }
        Ok(())
    }
}

/// A shell that inherits only the programs and certificate authorities from the environment of the tests.
struct Shell {
    home: PathBuf,
    variables: Vec<(String, String)>,
    shown: String,
}

impl Shell {
    fn new(folder: &Path) -> Result<Self> {
        let folder = folder.canonicalize()?;
        let programs = folder.join("bin");
        let home = folder.join("home");
        fs::create_dir(&programs)?;
        fs::create_dir(&home)?;
        symlink(binary()?.canonicalize()?, programs.join("flotilla"))?;

        let mut shell = Self { home, variables: Vec::new(), shown: String::new() };
        shell.set("HOME", shell.home.display().to_string());
        shell.set("PATH", format!("{}:{}", programs.display(), std::env::var("PATH")?));
        if let Ok(authorities) = std::env::var("SSL_CERT_FILE") {
            shell.set("SSL_CERT_FILE", authorities);
        }
        Ok(shell)
    }

    fn set(&mut self, variable: &str, value: String) {
        self.variables.push((variable.to_owned(), value));
    }

    /// Shows the line, its standard output, its standard error behind `2>`, and its exit status unless that is 0.
    async fn run(&mut self, line: &str) -> Result<()> {
        let mut command = Command::new("sh");
        command.args(["-c", line]).env_clear().envs(self.variables.iter().cloned());
        command.current_dir(&self.home).stdin(Stdio::null()).kill_on_drop(true);
        let output = timeout(3 * SOON, command.output()).await.with_context(|| format!("{line} does not end"))??;

        writeln!(self.shown, "$ {line}")?;
        for text in String::from_utf8(output.stdout)?.lines() {
            writeln!(self.shown, "{text}")?;
        }
        for text in String::from_utf8(output.stderr)?.lines() {
            writeln!(self.shown, "2> {text}")?;
        }
        if !output.status.success() {
            writeln!(self.shown, "[{}]", output.status)?;
        }
        writeln!(self.shown)?;
        Ok(())
    }
}
