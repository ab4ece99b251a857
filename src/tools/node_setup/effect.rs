//! Finds out whether the files have an effect: whether the kubelet pulls with a containerd that reads them.

use std::path::{Path, PathBuf};

use anyhow::bail;

use super::containerd::{Containerd, ContainerdVersion};
use super::kubelet::rancher;
use super::machine::output_of;
use super::process::{self, KubeletProcess};

/// Judges the machine after each pass.
pub(super) struct Effect {
    /// Whether doubt is an error. A single run may prepare a machine on which nothing runs yet, or serve `ctr` and kind.
    needs_proof: bool,
    /// A containerd that was seen with a configuration that does not read the files. It only reads a new one when it starts.
    misconfigured: Option<PathBuf>,
}

impl Effect {
    /// For `--watch`, which is only ready where the files are known to be read.
    pub(super) fn of_watch() -> Self {
        Self { needs_proof: true, misconfigured: None }
    }

    /// For a single run, which only fails where a running kubelet is known not to use the files.
    pub(super) fn of_single_run() -> Self {
        Self { needs_proof: false, misconfigured: None }
    }

    /// Returns what an operator should know. `reported` is the runtime as the machine's Node names it, such as
    /// `containerd://2.1.4`.
    ///
    /// # Errors
    /// Why the files have no effect.
    pub(super) fn judge(
        &mut self,
        root: &Path,
        containerd: &Containerd,
        reported: Option<&str>,
    ) -> anyhow::Result<Option<String>> {
        let reported = reported.and_then(|reported| reported.split_once("://"));
        let has_kubelet = reported.is_some() || rancher(root).is_some() || KubeletProcess::find(root).is_some();
        let has_crio = || containerd.process.is_none() && process::named(root, &["crio"]).next().is_some();
        let other = reported.map_or_else(|| has_crio().then_some("cri-o"), |(name, _)| Some(name));
        if let Some(name) = other.filter(|name| *name != "containerd") {
            bail!(
                "the container runtime of this worker node is {name}, and only containerd reads hosts.toml. Configure {name} \
                 yourself, and leave this worker node out with the chart's nodeSetup.nodeSelector"
            );
        }
        let is_running = reported.is_some() || containerd.process.is_some();
        if !is_running && self.needs_proof {
            bail!(
                "no containerd for Kubernetes is running on this worker node, or its process cannot be seen from here"
            );
        }
        let Some(advice) = &containerd.advice else {
            if containerd.process.is_some() && containerd.process == self.misconfigured {
                bail!("containerd still runs with its former configuration: restart it");
            }
            return Ok(None);
        };
        let of_program = || {
            let printed = output_of(&containerd.process.as_ref()?.join("exe"), "--version", "").ok()?;
            printed.split_whitespace().find_map(ContainerdVersion::parse)
        };
        let version = reported.and_then(|(_, version)| ContainerdVersion::parse(version)).or_else(of_program);
        let is_read = advice.needless_from.map_or(Some(false), |first| version.map(|version| version >= first));
        match is_read {
            Some(true) => Ok(None),
            Some(false) if self.needs_proof || (is_running && has_kubelet) => {
                self.misconfigured.clone_from(&containerd.process);
                bail!("containerd does not read the files: {}", advice.text)
            }
            None if self.needs_proof => bail!("cannot find out the version of containerd: {}", advice.text),
            _ => Ok(Some(advice.text.clone())),
        }
    }
}
