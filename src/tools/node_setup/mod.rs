//! `flotilla node-setup`: tells the containerd of a machine where it can pull the images of this registry, and its
//! kubelet how to log in.

pub(crate) mod caches;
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

use anyhow::{bail, ensure};
use reqwest::Url;
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};

use crate::kubernetes::mirrors::MirrorObjects;
use crate::terminal::output::{complain_of, counted, say, say_lines};
use containerd::Containerd;
use effect::Effect;
use evidence::Evidence;
use files::Setup;
use installer::Installer;
use machine::locate;
use order::{Preference, ZonedUrl};
pub(crate) use version::KubeletVersion;

/// What to set up. The help of `flotilla node-setup` explains each field.
pub(crate) struct NodeSetup {
    pub(crate) registries: Vec<String>,
    pub(crate) mirrors: Vec<Url>,
    pub(crate) before: Vec<Url>,
    pub(crate) any_zone: bool,
    pub(crate) ca: Option<PathBuf>,
    pub(crate) no_fallback: bool,
    pub(crate) credentials_for: Vec<String>,
    pub(crate) kubelet_version: Option<KubeletVersion>,
    pub(crate) machine: Option<String>,
    pub(crate) kubernetes_release: Option<String>,
    pub(crate) hosts_dir: Option<PathBuf>,
    pub(crate) root: PathBuf,
    pub(crate) watch: bool,
    pub(crate) status_file: Option<PathBuf>,
    pub(crate) check: bool,
    pub(crate) remove: bool,
}

impl NodeSetup {
    /// Sets the machine up, undoes that, or checks it.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        if self.check
            && let Some(file) = &self.status_file
        {
            return status::check(file);
        }
        if let Some(other) = self.credentials_for.iter().find(|name| !self.registries.contains(name)) {
            bail!("--credentials-for {other}: it would get the tokens of pods, but is not named with --registry");
        }
        // Files and programs are handled on this thread. The worker only serves the network and signals.
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let done = self.run_with(runtime.handle());
        // A lookup in DNS may still be running.
        runtime.shutdown_background();
        done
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
