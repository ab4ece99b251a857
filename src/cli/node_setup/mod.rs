//! `flotilla node-setup`: tells the containerd of a machine where it can pull the images of this registry, and its
//! kubelet how to log in.

mod caches;
mod containerd;
mod effect;
mod evidence;
mod files;
mod installer;
mod kubelet;
mod machine;
mod mounts;
mod nodes;
mod order;
mod process;
mod provider;
mod settings;
mod status;
mod version;
mod watch;

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{bail, ensure};
use reqwest::Url;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};

use super::output::{complain_of, counted, say, say_lines};
use crate::kubernetes::mirrors::MirrorObjects;
use crate::values::{registry_host, text, url};
use containerd::Containerd;
use effect::Effect;
use evidence::Evidence;
use files::Setup;
use installer::Installer;
use machine::locate;
use order::{Preference, ZonedUrl};
use version::KubeletVersion;

/// Configure containerd and the kubelet on this worker node to pull images from the registry.
///
/// containerd then tries each node until one answers. Its files are never changed unless this command wrote them. Works
/// with k3s and RKE2, too. The Helm chart runs this command on every worker node of a cluster.
///
/// Example: `flotilla node-setup --registry registry.example.com:5000 --node-ca ca.crt --mirror https://n1.example:5000
/// --mirror https://n2.example:5000`
#[derive(Debug, clap::Args)]
pub(super) struct NodeSetup {
    /// Name of the registry in images, with the port if there is one. May be repeated
    #[arg(long = "registry", value_name = "HOST[:PORT]", required_unless_present = "check", value_parser = registry)]
    registries: Vec<String>,

    /// URL of a node. May be repeated
    #[arg(long = "mirror", value_name = "URL", required_unless_present_any = ["remove", "check"], value_parser = url::server)]
    mirrors: Vec<Url>,

    /// URL of a peer-to-peer cache, such as Spegel, that containerd asks before the nodes: for content, but never for tags.
    /// The cache does not check permissions or blocks, and gets the login of a pull if it asks for one. May be repeated
    #[arg(long, value_name = "URL,…", env = "FLOTILLA_BEFORE", value_delimiter = ',', value_parser = caches::parse)]
    before: Vec<Url>,

    /// In a pod: spread the worker nodes over all registry nodes, instead of trying the nodes in the worker node's own zone first
    #[arg(long, env = "FLOTILLA_ANY_ZONE")]
    any_zone: bool,

    /// The CA certificate of the nodes, as `flotilla ca` prints it; default: the system's CAs
    #[arg(long = "node-ca", value_name = "FILE")]
    ca: Option<PathBuf>,

    /// Never ask a mirrored registry itself. Blocks then also stop pulls by digest, but nothing can be pulled while no node answers
    #[arg(long)]
    no_fallback: bool,

    /// Install the kubelet's credential provider, so that pods log in to this registry with their ServiceAccounts. May be
    /// repeated. Never name a registry that is only mirrored: it would get the pods' tokens. The provider is only
    /// installed if the kubelet is known to start with it, which needs Kubernetes 1.34
    #[arg(long, value_name = "HOST[:PORT]", value_parser = own_registry)]
    credentials_for: Vec<String>,

    /// Version of the kubelet, such as 1.34, in case the command cannot find it out, as when you build a worker node's image
    #[arg(long, value_name = "VERSION", requires = "credentials_for")]
    kubelet_version: Option<KubeletVersion>,

    /// In a pod: name of this worker node, from which its zone and the versions of the kubelet and containerd are read
    #[arg(long, value_name = "NAME", env = "FLOTILLA_MACHINE")]
    machine: Option<String>,

    /// In a pod with --watch: name of the chart's StatefulSet. The Services and zones of the nodes and the CA certificate are
    /// then read from the API server. If these Services are deleted when the command is stopped, it deletes its files
    #[arg(long, value_name = "NAME", env = "FLOTILLA_KUBERNETES_RELEASE")]
    kubernetes_release: Option<String>,

    /// The directory of the worker node in which containerd looks for registries; default: `config_path` in its configuration
    #[arg(long, value_name = "DIR", value_parser = absolute)]
    hosts_dir: Option<PathBuf>,

    /// Where the root directory of the worker node is mounted
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,

    /// Keep running, and update the files when something changes
    #[arg(long)]
    watch: bool,

    /// With --watch: record in this file whether containerd pulls from the nodes, for --check
    #[arg(long, value_name = "FILE", env = "FLOTILLA_STATUS_FILE")]
    status_file: Option<PathBuf>,

    /// Readiness probe: wait up to 9 seconds until the status file says that containerd pulls from the nodes. Otherwise,
    /// print the reason and exit with 1
    #[arg(long, requires = "status_file", conflicts_with_all = ["registries", "mirrors", "watch", "remove"])]
    check: bool,

    /// Delete the files. Use the same registries as before, in the same order
    #[arg(long, conflicts_with_all = ["mirrors", "ca", "no_fallback", "credentials_for", "watch"])]
    remove: bool,
}

impl NodeSetup {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        if self.check
            && let Some(file) = &self.status_file
        {
            return status::check(file).map(|()| ExitCode::SUCCESS);
        }
        if let Some(other) = self.credentials_for.iter().find(|name| !self.registries.contains(name)) {
            bail!("--credentials-for {other}: it would get the tokens of pods, but is not named with --registry");
        }
        // Files and programs are handled on this thread. The worker only serves the network and signals.
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let done = self.run_with(runtime.handle());
        // A lookup in DNS may still be running.
        runtime.shutdown_background();
        done.map(|()| ExitCode::SUCCESS)
    }

    fn run_with(&self, runtime: &Handle) -> anyhow::Result<()> {
        // Before anything that takes time: the first process of a container never gets a signal that it has no handler for.
        let terminate = self.watch.then(|| runtime.block_on(async { signal(SignalKind::terminate()) })).transpose()?;
        let evidence = Evidence::new(runtime, &self.root, self.machine.clone(), self.kubelet_version, self.watch);
        let mut installer = Installer::new(&self.root, self.owner(), evidence);
        if let Some(terminate) = terminate {
            return self.follow(runtime, terminate, &mut installer);
        }
        if self.remove {
            return self.undo(&mut installer, |registry| self.registries.contains(registry));
        }
        let containerd = self.set_up(runtime, &MirrorObjects::default(), &mut Effect::of_single_run(), &mut installer);
        let containerd = containerd.map(say_lines);
        if self.credentials_for.is_empty() {
            return containerd;
        }
        // The provider also works with other runtimes.
        let provider = installer.install(&self.credentials_for).map(say_lines);
        if let (Err(error), Err(_)) = (&containerd, &provider) {
            complain_of(error);
        }
        provider.and(containerd)
    }

    /// Writes the files and, with `--watch`, deletes those of registries that are no longer named. Returns what an operator should know.
    fn set_up(
        &self,
        runtime: &Handle,
        objects: &MirrorObjects,
        effect: &mut Effect,
        installer: &mut Installer<'_>,
    ) -> anyhow::Result<String> {
        let mut mirrors = Vec::new();
        for mirror in &self.mirrors {
            mirrors.push(ZonedUrl {
                url: nodes::reachable(runtime, mirror, objects)?,
                zone: nodes::zone(mirror, objects),
            });
        }
        let ca = self.ca.as_deref().map(|file| nodes::authority(file, objects)).transpose()?;
        let containerd = Containerd::find(&self.root, self.hosts_dir.as_deref())?;

        let mut said = String::new();
        let preference =
            if self.any_zone { Preference::Any } else { Preference::of(installer.evidence.zone(), objects) };
        if let Preference::Zone(zone) = &preference {
            let near = mirrors.iter().filter(|mirror| mirror.zone == *zone).count();
            writeln!(said, "this worker node is in the zone {zone}, which has {}", counted(near, "node"))?;
        }
        let mirrors = self.in_order(mirrors, &preference, &containerd);
        let before = caches::urls(&self.before, &mirrors)?;
        let mut failures = Vec::new();
        for registry in &self.registries {
            let setup = Setup {
                owner: self.owner(),
                registry,
                before: &before,
                mirrors: &mirrors,
                ca: ca.as_deref(),
                falls_back: !self.no_fallback,
            };
            for directory in &containerd.directories {
                // Pulls from the other registries would bypass the cache and its blocks if one failure ended this.
                if let Err(error) = setup.write(&locate(&self.root, directory).join(registry)) {
                    failures.push(format!("{}: {error:#}", directory.join(registry).display()));
                }
            }
            writeln!(said, "{registry}: containerd pulls from {}", mirrors.join(", "))?;
        }
        if !before.is_empty() {
            writeln!(said, "containerd first asks {} for content, but never for tags", before.join(", "))?;
        }
        let listed = [before, mirrors].concat();
        for directory in &containerd.directories {
            if let Some(note) = caches::note_on_default(&self.root, directory, &listed) {
                writeln!(said, "{note}")?;
            }
        }
        if self.watch {
            self.remove(|registry| !self.registries.contains(registry))?;
        }
        ensure!(failures.is_empty(), "{}", failures.join("; "));
        said.extend(effect.judge(&self.root, &containerd, installer.evidence.container_runtime())?);
        Ok(said.trim_end().to_owned())
    }

    /// The URLs of the nodes, in the order in which this machine tries them.
    fn in_order(&self, mirrors: Vec<ZonedUrl>, preference: &Preference, containerd: &Containerd) -> Vec<String> {
        let urls = order::urls(mirrors, preference, order::turn(&self.root, self.machine.as_deref()));
        if *preference != Preference::Unknown {
            return urls;
        }
        let written =
            |directory: &PathBuf| files::written_order(&locate(&self.root, directory).join(self.owner()), &urls);
        containerd.directories.iter().find_map(written).unwrap_or(urls)
    }

    fn owner(&self) -> &str {
        self.registries.first().map_or("", String::as_str)
    }

    /// Deletes the files of some registries, and the credential provider. One failure does not prevent the other part.
    fn undo(&self, installer: &mut Installer<'_>, which: impl Fn(&String) -> bool) -> anyhow::Result<()> {
        let files = self.remove(which);
        installer.remove()?.lines().for_each(say);
        files
    }

    /// Deletes the files of some of the registries that this command set up.
    fn remove(&self, which: impl Fn(&String) -> bool) -> anyhow::Result<()> {
        for directory in Containerd::find(&self.root, self.hosts_dir.as_deref())?.directories {
            let here = locate(&self.root, &directory);
            for registry in files::registries(&here, self.owner()) {
                if which(&registry) && files::remove(&here.join(&registry))? {
                    say(format_args!("deleted {}", directory.join(registry).display()));
                }
            }
        }
        Ok(())
    }
}

/// Parses a path of the machine.
fn absolute(text: &str) -> Result<PathBuf, &'static str> {
    text.starts_with('/').then(|| text.into()).ok_or("must be an absolute path, such as /etc/containerd/certs.d")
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
