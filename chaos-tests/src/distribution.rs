//! The registry of the distribution project, which Debian packages as `docker-registry`.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::client::Client;
use crate::ports;
use crate::process::Process;
use crate::wait::until_ok;

/// The user `ci` with the password `secret`.
pub const HTPASSWD: &str = "ci:$2b$04$FNvZpC8l2gh065UWL398bOHfMmKF.GEo8hWxk2XYKl0Upjmzk14Qi\n";

const READY_WITHIN: Duration = Duration::from_secs(60);

/// A registry that only runs between [`Distribution::start`] and [`Distribution::kill`].
#[derive(Debug)]
pub struct Distribution {
    program: PathBuf,
    settings: PathBuf,
    /// Where it listens.
    pub url: String,
    process: Option<Process>,
}

impl Distribution {
    /// A registry that stores its images in the folder.
    pub fn new(program: &Path, folder: &Path) -> anyhow::Result<Self> {
        Self::at(program, folder, (Ipv4Addr::LOCALHOST, ports::free(1)?[0]).into())
    }

    /// [`Distribution::new`] at this address.
    pub fn at(program: &Path, folder: &Path, address: SocketAddr) -> anyhow::Result<Self> {
        let settings = folder.with_extension("yml");
        let text = format!(
            "version: 0.1\nlog: {{level: error, accesslog: {{disabled: true}}}}\n\
             storage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: '{address}'}}\n",
            folder.display()
        );
        fs::write(&settings, text)?;
        let url = format!("http://{address}");
        Ok(Self { program: program.to_owned(), settings, url, process: None })
    }

    /// From its next start on, clients must log in. `htpasswd`: a file with names and bcrypt hashes.
    pub fn require_login(&self, htpasswd: &Path) -> anyhow::Result<()> {
        let settings = fs::read_to_string(&self.settings)?;
        let auth = format!("auth: {{htpasswd: {{realm: registry, path: {}}}}}\n", htpasswd.display());
        Ok(fs::write(&self.settings, format!("{settings}{auth}"))?)
    }

    /// A client without a login.
    #[must_use]
    pub fn client(&self) -> Client {
        Client::new(vec![self.url.clone()])
    }

    /// Starts it, and waits until it answers.
    pub async fn start(&mut self) -> anyhow::Result<()> {
        let mut command = Command::new(&self.program);
        command.arg("serve").arg(&self.settings).stdout(Stdio::null()).stderr(Stdio::null());
        self.process = Some(Process::start(command)?);
        let client = self.client();
        let answers = async || Ok(client.get("/v2/").await?.expect(&[200, 401])?);
        until_ok(READY_WITHIN, "the registry answers", answers).await.map(drop)
    }

    /// Kills it.
    pub fn kill(&mut self) {
        self.process = None;
    }
}
