//! `flotilla node-setup`: tells the containerd of a machine where it can pull the images of this registry, and its
//! kubelet how to log in.

mod containerd;
mod evidence;
mod files;
mod installer;
mod kubelet;
mod machine;
mod mounts;
mod process;
mod provider;
mod settings;
mod version;

use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail};
use reqwest::Url;
use tokio::net::{TcpStream, lookup_host};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::output::say;
use crate::values::{pem, registry_host, text, url};
use containerd::Containerd;
use evidence::Evidence;
use files::Setup;
use installer::Installer;
use machine::below;
use version::KubeletVersion;

/// How often `--watch` looks for changes.
const LOOK_EACH: Duration = Duration::from_secs(10);

/// How long the addresses of a deleted Service may still work.
const GONE_WITHIN: Duration = Duration::from_secs(10);

/// How long to wait for a connection.
const CONNECT_WITHIN: Duration = Duration::from_secs(1);

/// How long to wait for DNS.
const RESOLVE_WITHIN: Duration = Duration::from_secs(5);

/// Configure containerd and the kubelet on this machine to pull images from the registry.
///
/// containerd then tries each node until one answers. Its files are never changed unless this command wrote them. Works
/// with k3s and RKE2, too. The Helm chart runs this command on every machine of a cluster.
///
/// Example: `flotilla node-setup --registry registry.example.com:5000 --ca ca.crt --mirror https://n1.example:5000
/// --mirror https://n2.example:5000`
#[derive(Debug, clap::Args)]
pub(super) struct NodeSetup {
    /// Name of the registry in images, with the port if there is one. May be repeated
    #[arg(long = "registry", value_name = "HOST[:PORT]", required = true, value_parser = registry)]
    registries: Vec<String>,

    /// URL of a node. May be repeated
    #[arg(long = "mirror", value_name = "URL", required_unless_present = "remove", value_parser = url::server)]
    mirrors: Vec<Url>,

    /// The CA certificate of the nodes, as `flotilla ca` prints it; default: the system's authorities
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,

    /// Never ask a mirrored registry itself. Blocked images then stay out, but nothing can be pulled while no node answers
    #[arg(long)]
    no_fallback: bool,

    /// Install the kubelet's credential provider, so that pods log in to this registry with their ServiceAccounts. May be
    /// repeated. Never name a registry that is only mirrored: it would get the pods' tokens. The provider is only
    /// installed if the kubelet is known to start with it, which needs Kubernetes 1.34
    #[arg(long, value_name = "HOST[:PORT]", value_parser = own_registry)]
    credentials_for: Vec<String>,

    /// Version of the kubelet, such as 1.34, in case the command cannot find it out, as when you build a machine's image
    #[arg(long, value_name = "VERSION", requires = "credentials_for")]
    kubelet_version: Option<KubeletVersion>,

    /// In a pod: name of this machine's Node, from which the version of the kubelet is read
    #[arg(long, value_name = "NAME", env = "FLOTILLA_MACHINE")]
    machine: Option<String>,

    /// Where the root directory of the machine is mounted
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,

    /// Keep running, and update the files when something changes. If the nodes no longer exist when the command is
    /// stopped, it deletes the files
    #[arg(long)]
    watch: bool,

    /// Delete the files. Use the same registries as before, in the same order
    #[arg(long, conflicts_with_all = ["mirrors", "ca", "no_fallback", "credentials_for", "watch"])]
    remove: bool,
}

impl NodeSetup {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        if let Some(other) = self.credentials_for.iter().find(|name| !self.registries.contains(name)) {
            bail!("--credentials-for {other}: it would get the tokens of pods, but is not named with --registry");
        }
        let evidence = Evidence::new(&self.root, self.machine.clone(), self.kubelet_version, self.watch);
        let mut installer = Installer::new(&self.root, self.owner(), evidence);
        if self.remove {
            self.remove(|registry| self.registries.contains(registry))?;
            remove_provider(&mut installer)?;
        } else if self.watch {
            super::api::run(self.follow(&mut installer))?;
        } else {
            let done = super::api::run(self.set_up())?;
            say(done);
            if !self.credentials_for.is_empty() {
                say(super::api::run(installer.install(&self.credentials_for))?);
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Writes the files. Returns what an operator should know.
    async fn set_up(&self) -> anyhow::Result<String> {
        let mut mirrors = Vec::new();
        for mirror in &self.mirrors {
            mirrors.push(reachable(mirror).await?);
        }
        let ca = self.ca.as_deref().map(pem::certificates).transpose()?.map(|found| pem::write(&found));
        // Otherwise, all machines would pull from the first node.
        let machine = fs::read(self.root.join("etc/machine-id")).unwrap_or_default();
        let first = machine.into_iter().map(usize::from).sum::<usize>() % mirrors.len();
        mirrors.rotate_left(first);

        let containerd = Containerd::find(&self.root)?;
        let mut said = String::new();
        for registry in &self.registries {
            let setup = Setup {
                owner: self.owner(),
                registry,
                mirrors: &mirrors,
                ca: ca.as_deref(),
                falls_back: !self.no_fallback,
            };
            for directory in &containerd.directories {
                setup.write(&below(&self.root, directory).join(registry))?;
            }
            writeln!(said, "{registry}: containerd pulls from {}", mirrors.join(", "))?;
        }
        said.extend(containerd.advice);
        Ok(said.trim_end().to_owned())
    }

    fn owner(&self) -> &str {
        self.registries.first().map_or("", String::as_str)
    }

    /// Deletes the files of some of the registries that this command set up.
    fn remove(&self, which: impl Fn(&String) -> bool) -> anyhow::Result<()> {
        for directory in Containerd::find(&self.root)?.directories {
            for registry in files::registries(&below(&self.root, &directory), self.owner()) {
                if !which(&registry) {
                    continue;
                }
                let directory = directory.join(registry);
                if files::remove(&below(&self.root, &directory))? {
                    say(format_args!("deleted {}", directory.display()));
                }
            }
        }
        Ok(())
    }

    /// Repeats the setup until SIGTERM.
    async fn follow(&self, installer: &mut Installer<'_>) -> anyhow::Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut told = String::new();
        loop {
            let now = match self.set_up().await {
                Ok(done) => self.remove(|registry| !self.registries.contains(registry)).map(|()| done),
                error => error,
            };
            let provider = if self.credentials_for.is_empty() {
                installer.remove()
            } else {
                installer.install(&self.credentials_for).await
            };
            let now = [now, provider].map(|done| done.unwrap_or_else(|error| format!("{error:#}; retrying")));
            let now = now.join("\n").trim_end().to_owned();
            if now != told {
                say(&now);
                told = now;
            }
            tokio::select! {
                _ = terminate.recv() => break,
                () = sleep(LOOK_EACH) => {}
            }
        }
        // An update stops this process, too, and the machine must be able to pull in the meantime.
        sleep(GONE_WITHIN).await;
        for mirror in &self.mirrors {
            if timeout(CONNECT_WITHIN, TcpStream::connect(address(mirror)))
                .await
                .is_ok_and(|connected| connected.is_ok())
            {
                return Ok(());
            }
        }
        self.remove(|_| true)?;
        // No node answers while a machine shuts down, either, and its kubelet must find the provider at its next start.
        match self.mirrors.first() {
            Some(mirror) if is_deleted(mirror).await => remove_provider(installer),
            _ => Ok(()),
        }
    }
}

fn remove_provider(installer: &mut Installer<'_>) -> anyhow::Result<()> {
    installer.remove()?.lines().for_each(say);
    Ok(())
}

/// Whether DNS answers that the name of a node does not exist, as after its Service was deleted.
async fn is_deleted(mirror: &Url) -> bool {
    // The standard library only passes on the message, which is that of glibc or musl.
    let is_unknown = |message: String| ["not known", "does not resolve"].iter().any(|end| message.ends_with(end));
    let found = timeout(RESOLVE_WITHIN, lookup_host(address(mirror))).await;
    matches!(found, Ok(Err(error)) if is_unknown(error.to_string()))
}

/// The URL by which containerd reaches a node. Machines cannot resolve the names of Services, but can use their
/// addresses, which never change.
async fn reachable(mirror: &Url) -> anyhow::Result<String> {
    if !mirror.host_str().is_some_and(|host| host.ends_with(".svc")) {
        return Ok(mirror.origin().ascii_serialization());
    }
    let address = address(mirror);
    let found = lookup_host(&address).await.with_context(|| format!("cannot resolve {address}"))?;
    let found = found.min().with_context(|| format!("{address} has no address"))?;
    Ok(format!("{}://{found}", mirror.scheme()))
}

/// The host and port of a URL.
fn address(url: &Url) -> String {
    format!("{}:{}", url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or_default())
}

/// Parses the name of a registry, which becomes the name of a directory.
fn registry(text: &str) -> Result<String, String> {
    let text = text::bare(text);
    let name = registry_host::registry_of(text).map_err(|_| "must be a name such as registry.example.com:5000")?;
    // containerd looks for the name as images write it, so a port stays.
    Ok(if name == registry_host::DOCKER_HUB { name } else { text.to_lowercase() })
}

/// Parses the name of a registry that may get the tokens of pods.
fn own_registry(text: &str) -> Result<String, String> {
    let name = registry(text)?;
    match name == registry_host::DOCKER_HUB {
        true => Err("Docker Hub would get the tokens of pods; only use names of this registry".to_owned()),
        false => Ok(name),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_registry_gets_the_name_that_containerd_looks_for() {
        for (text, name) in
            [("Docker.io", "docker.io"), ("index.docker.io", "docker.io"), ("a.example:443", "a.example:443")]
        {
            assert_eq!(super::registry(text).as_deref(), Ok(name));
        }
    }

    #[test]
    fn tokens_are_never_sent_to_docker_hub_or_to_a_pattern() {
        for text in ["docker.io", "Index.Docker.io", "docker.io:443", "*.example.com"] {
            super::own_registry(text).expect_err(text);
        }
    }
}
