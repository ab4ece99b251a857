//! Finds out whether the kubelet of a machine starts with the entry of the credential provider.
//!
//! A kubelet only reads that entry when it starts, perhaps weeks later, and exits if it cannot use it.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::kubelet::{Kubelet, rancher};
use super::process::KubeletProcess;
use super::settings::{Gate, KubeletSettings};
use super::version::KubeletVersion;
use crate::kubernetes::machine::{KubeletReport, kubelet_report};

/// The first kubelet that accepts the entry. 1.33 has the feature gate, but refuses the field `cacheType`.
const FIRST_VERSION: KubeletVersion = KubeletVersion(34);

/// Without this feature gate, a kubelet refuses the field `tokenAttributes`.
const GATE: &str = "KubeletServiceAccountTokenForCredentialProviders";

/// Sets all gates in beta that are not named. [`GATE`] is one of them at least up to this version.
const ALL_BETA: &str = "AllBeta";
const BETA_UNTIL: KubeletVersion = KubeletVersion(35);

/// How often the API server and the kubelet's program are asked, and how soon after a failure.
const ASK_EVERY: Duration = Duration::from_secs(60);
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(20);

/// Whether the kubelet starts with the entry.
#[derive(Debug, PartialEq)]
pub(super) enum Acceptance {
    Accepts,
    /// It does not, for this reason.
    Refuses(String),
    /// Why nobody can tell.
    Unknown(String),
}

/// What is known about the kubelet of a machine.
pub(super) struct Evidence {
    runtime: Handle,
    root: PathBuf,
    /// The name of the machine's Node, if the API server is to be asked.
    node_name: Option<String>,
    /// The version that the operator has named.
    stated: Option<KubeletVersion>,
    /// Whether a kubelet should be running. If none is, it is restarting, or unlike those that are known here.
    expects_process: bool,
    /// Remembered, so that the files of a kubelet that no longer starts are still found.
    process: Option<KubeletProcess>,
    answers: Option<VersionAnswers>,
    /// Remembered while the API server does not answer.
    zone: Option<String>,
}

/// What the kubelet's program and the API server last said.
struct VersionAnswers {
    until: Instant,
    of_program: Option<KubeletVersion>,
    report: Option<anyhow::Result<KubeletReport>>,
}

impl Evidence {
    /// Knows nothing yet. `is_watching` says that the command runs beside the kubelet, and will look again.
    pub(super) fn new(
        runtime: &Handle,
        root: &Path,
        node_name: Option<String>,
        stated: Option<KubeletVersion>,
        is_watching: bool,
    ) -> Self {
        let expects_process = is_watching && stated.is_none();
        let runtime = runtime.clone();
        let root = root.to_owned();
        Self { runtime, root, node_name, stated, expects_process, process: None, answers: None, zone: None }
    }

    /// Looks at the machine again. Returns its kubelet, and whether that starts with the entry.
    pub(super) fn examine(&mut self) -> (Kubelet, Acceptance) {
        self.refresh();
        let settings = self.settings();
        let kubelet = Kubelet::find(&self.root, self.process.as_ref(), &settings);
        let acceptance = judge(&kubelet, self.version(), &settings, self.gap());
        (kubelet, acceptance)
    }

    /// The places where the provider may have been installed.
    pub(super) fn places(&mut self) -> Vec<Kubelet> {
        self.find_process();
        let settings = self.settings();
        // It is in the usual place, too, if it was installed while the flags of the kubelet could not be found.
        let found = Kubelet::find(&self.root, self.process.as_ref(), &settings);
        let usual = Kubelet::usual(&self.root, self.process.as_ref(), &settings);
        if found.config == usual.config { vec![found] } else { vec![found, usual] }
    }

    /// The container runtime as the machine's Node names it.
    pub(super) fn container_runtime(&mut self) -> Option<&str> {
        self.node_name.as_ref()?;
        self.refresh();
        Some(&self.report()?.as_ref().ok()?.container_runtime)
    }

    /// The zone that the machine's Node last named; empty if it has none. `None` if the Node has never been read.
    pub(super) fn zone(&mut self) -> Option<&str> {
        self.node_name.as_ref()?;
        self.refresh();
        self.zone.as_deref()
    }

    fn refresh(&mut self) {
        self.find_process();
        if self.answers.as_ref().is_none_or(|answers| answers.until <= Instant::now()) {
            let answers = self.ask();
            if let Some(Ok(report)) = &answers.report {
                self.zone = Some(report.zone.clone());
            }
            self.answers = Some(answers);
        }
    }

    fn find_process(&mut self) {
        match (KubeletProcess::find(&self.root), &mut self.process) {
            (Some(found), Some(known)) if found.directory == known.directory => *known = found,
            (Some(found), _) => {
                self.process = Some(found);
                // It may be another release.
                self.answers = None;
            }
            (None, Some(known)) => known.directory = None,
            (None, None) => {}
        }
    }

    fn ask(&self) -> VersionAnswers {
        let of_program = KubeletVersion::of_program(&self.root, rancher(&self.root), self.process.as_ref());
        let report = self.node_name.as_ref().map(|name| self.runtime.block_on(kubelet_report(name)));
        let lifetime = if matches!(report, Some(Err(_))) { ASK_AGAIN_AFTER } else { ASK_EVERY };
        VersionAnswers { until: Instant::now() + lifetime, of_program, report }
    }

    fn report(&self) -> Option<&anyhow::Result<KubeletReport>> {
        self.answers.as_ref()?.report.as_ref()
    }

    fn settings(&self) -> KubeletSettings {
        let mut settings = KubeletSettings::read(&self.root, rancher(&self.root), self.process.as_ref());
        if let Some(Ok(KubeletReport { arguments: Some(arguments), .. })) = self.report() {
            settings.add_flags("the arguments of k3s or RKE2", arguments);
        }
        settings
    }

    /// The program knows best, because a Node keeps its version while its kubelet does not start.
    fn version(&self) -> Option<KubeletVersion> {
        let reported = || self.report()?.as_ref().ok()?.version.parse().ok();
        self.answers.as_ref()?.of_program.or_else(reported).or(self.stated)
    }

    /// Why the kubelet may have settings that were not seen.
    fn gap(&self) -> Option<String> {
        if let Some(Err(error)) = self.report() {
            return Some(format!("cannot read the Node object of this worker node: {error:#}"));
        }
        let is_running = self.process.as_ref().is_some_and(|process| process.directory.is_some());
        let is_missing = self.expects_process && !is_running && rancher(&self.root).is_none();
        is_missing.then(|| "no kubelet is running on this worker node, so its feature gates are unknown".to_owned())
    }
}

/// One reason against the entry is enough, whatever else is unknown.
fn judge(
    kubelet: &Kubelet,
    version: Option<KubeletVersion>,
    settings: &KubeletSettings,
    gap: Option<String>,
) -> Acceptance {
    if kubelet.is_noexec {
        return Acceptance::Refuses(format!("{} is on a noexec mount", kubelet.programs.display()));
    }
    if let Some(version) = version.filter(|version| *version < FIRST_VERSION) {
        return Acceptance::Refuses(format!("it has version {version}, and the provider needs {FIRST_VERSION}"));
    }
    match (settings.gate(GATE), settings.gate(ALL_BETA)) {
        (Ok(Gate::Off(origin)), _) => {
            return Acceptance::Refuses(format!("the feature gate {GATE} is off in {origin}"));
        }
        (Ok(Gate::Unset), Ok(Gate::Off(origin))) => {
            let reason = format!("{ALL_BETA} is off in {origin}, and the feature gate {GATE} is not turned on");
            let is_beta = version.is_some_and(|version| version <= BETA_UNTIL);
            return if is_beta { Acceptance::Refuses(reason) } else { Acceptance::Unknown(reason) };
        }
        (Err(error), _) | (Ok(Gate::Unset), Err(error)) => return Acceptance::Unknown(error.to_string()),
        (Ok(Gate::On | Gate::Unset), _) => {}
    }
    match (gap.or_else(|| settings.gap.clone()), version) {
        (Some(gap), _) => Acceptance::Unknown(gap),
        (None, None) => Acceptance::Unknown(
            "cannot find out its version: run this command as root while the kubelet runs, or add --kubelet-version"
                .to_owned(),
        ),
        (None, Some(_)) => Acceptance::Accepts,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_kubelet_accepts_and_only_evidence_refuses() {
        let on = format!("{GATE}=true");
        let off = format!("{GATE}=false");
        let only_this = format!("AllBeta=false,{on}");
        for (minor, flags, has_gap, wanted) in [
            (Some(34), "", false, "Accepts"),
            (Some(37), &only_this, false, "Accepts"),
            (Some(33), &on, false, "Refuses"),
            (Some(33), "", true, "Refuses"),
            (None, &off, true, "Refuses"),
            (Some(34), "AllBeta=false", false, "Refuses"),
            (Some(99), "AllBeta=false", false, "Unknown"),
            (Some(34), "", true, "Unknown"),
            (None, &on, false, "Unknown"),
        ] {
            let mut settings = KubeletSettings::default();
            settings.add_flags("a file", flags);
            let gap = has_gap.then(|| "the API server does not answer".to_owned());
            let acceptance = judge(&Kubelet::default(), minor.map(KubeletVersion), &settings, gap);
            assert!(format!("{acceptance:?}").starts_with(wanted), "{minor:?} {flags} {has_gap}: {acceptance:?}");
        }
    }
}
