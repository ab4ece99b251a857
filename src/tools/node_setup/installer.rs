//! Installs the credential provider where the kubelet is known to accept it, and removes it where it is known not to.

use std::cell::Cell;
use std::env;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};

use super::evidence::{Acceptance, Evidence};
use super::kubelet::{CONFIG_FLAG, Kubelet, PROGRAMS_FLAG};
use super::machine::output_of;
use super::provider::{Provider, Removal};
use crate::tools::credential_provider::{SUBCOMMAND, TRIAL_TOKEN, trial_request};

/// How long to wait before a program that did not run is copied again.
const COPY_AGAIN_AFTER: Duration = Duration::from_secs(600);

/// Manages the provider of one installation of Flotilla on one machine.
pub(super) struct Installer<'a> {
    root: &'a Path,
    owner: &'a str,
    pub(super) evidence: Evidence,
    /// When the copy of the program did not run, and why.
    failed_trial: Option<(Instant, String)>,
}

impl<'a> Installer<'a> {
    /// The `owner` is the first registry of the command.
    pub(super) fn new(root: &'a Path, owner: &'a str, evidence: Evidence) -> Self {
        Self { root, owner, evidence, failed_trial: None }
    }

    /// Lets pods log in to these registries. Returns what an operator should know.
    ///
    /// # Errors
    /// The provider is not installed, or could not be updated.
    pub(super) fn install(&mut self, registries: &[String]) -> anyhow::Result<String> {
        const NOT_INSTALLED: &str =
            "the credential provider is not installed, so pods on this worker node need a pull secret";
        let (kubelet, acceptance) = self.evidence.examine();
        let provider = Provider::of(self.root, &kubelet, self.owner);
        let doubt = match acceptance {
            Acceptance::Accepts => String::new(),
            Acceptance::Refuses(reason) => {
                let reason = format!("the kubelet would not start with it: {reason}");
                let removal =
                    provider.remove().with_context(|| format!("cannot remove the provider, although {reason}"))?;
                let removal = describe(&kubelet, &removal).map(|removal| format!("; {removal}")).unwrap_or_default();
                bail!("{NOT_INSTALLED}: {reason}{removal}");
            }
            // An update makes the entry no more dangerous than it is.
            Acceptance::Unknown(reason) if provider.is_installed() => {
                format!("\nit stays, although it is unknown whether the kubelet starts with it: {reason}")
            }
            Acceptance::Unknown(reason) => {
                bail!("{NOT_INSTALLED}: it is unknown whether the kubelet would start with it: {reason}")
            }
        };
        self.copy(&provider, registries).context("cannot install the credential provider")?;
        let advice = &kubelet.advice;
        let state = match kubelet.started.zip(provider.written()) {
            Some((started, written)) if written < started => "The kubelet has started with it".to_owned(),
            Some(_) => format!(
                "The kubelet is older than this file, and only reads it when it starts. For pods to pull without a secret, \
                 {advice}"
            ),
            None => format!("For pods to pull without a secret, {advice}"),
        };
        let registries = registries.join(", ");
        let config = kubelet.config.display();
        Ok(format!("{registries}: the credential provider is configured in {config}. {state}{doubt}"))
    }

    /// Returns what an operator should know.
    pub(super) fn remove(&mut self) -> anyhow::Result<String> {
        let mut lines = Vec::new();
        for kubelet in self.evidence.places() {
            let removal = Provider::of(self.root, &kubelet, self.owner).remove()?;
            lines.extend(describe(&kubelet, &removal));
        }
        Ok(lines.join("\n"))
    }

    fn copy(&mut self, provider: &Provider, registries: &[String]) -> anyhow::Result<()> {
        let failed = Cell::new(None);
        let recent = self.failed_trial.as_ref().filter(|(at, _)| at.elapsed() < COPY_AGAIN_AFTER);
        if let Some((_, reason)) = recent {
            bail!("{reason}");
        }
        let trial = |program: &Path| try_out(program).inspect_err(|_| failed.set(Some(Instant::now())));
        let installed = provider.install(&env::current_exe()?, registries, trial);
        self.failed_trial = failed.get().zip(installed.as_ref().err().map(|error| format!("{error:#}")));
        installed
    }
}

/// Runs the copy as the kubelet will.
fn try_out(program: &Path) -> anyhow::Result<()> {
    let response = output_of(program, SUBCOMMAND, &trial_request()).context("it does not run there")?;
    ensure!(response.contains(TRIAL_TOKEN), "it gives a wrong response there");
    Ok(())
}

fn describe(kubelet: &Kubelet, removal: &Removal) -> Option<String> {
    let config = kubelet.config.display();
    let flags = format!("--{CONFIG_FLAG} and --{PROGRAMS_FLAG}");
    match removal {
        Removal::NothingToRemove => None,
        Removal::Removed => Some(format!("removed the credential provider from {config}")),
        Removal::Placeholder => Some(format!(
            "removed the credential provider from {config} and left a placeholder, because a kubelet with {flags} does not \
             start without one. Remove these flags before you delete the file"
        )),
        Removal::UnusablePlaceholder => Some(format!(
            "removed the credential provider from {config}, but no placeholder can run in {}. Remove {flags} from the \
             flags of the kubelet, or it will not start",
            kubelet.programs.display()
        )),
    }
}
