//! Where the kubelet of a machine looks for credential providers.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::mounts;
use super::process::{self, KubeletProcess};
use super::settings::KubeletSettings;

/// The flags of the kubelet. k3s and RKE2 have options of the same names.
pub(super) const CONFIG_FLAG: &str = "image-credential-provider-config";
pub(super) const PROGRAMS_FLAG: &str = "image-credential-provider-bin-dir";

/// Where k3s and RKE2 look by default.
const RANCHER_DIRECTORY: &str = "/var/lib/rancher/credentialprovider";

/// Other kubelets have no default, so this is our choice.
const DEFAULT_DIRECTORY: &str = "/etc/kubernetes/credential-provider";

/// The programs that contain the kubelet of k3s.
const K3S_PROGRAMS: [&str; 2] = ["k3s-server", "k3s-agent"];

/// The kubelet of a machine.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Kubelet {
    /// The configuration of its providers: a file, or a directory of files.
    pub(super) config: PathBuf,
    /// The directory with their programs.
    pub(super) programs: PathBuf,
    /// Whether it starts without `config`. k3s and RKE2 only pass the flags if the file exists.
    pub(super) is_config_optional: bool,
    /// Whether it cannot run anything in `programs`.
    pub(super) is_noexec: bool,
    /// What the operator has to do before it uses a new provider.
    pub(super) advice: String,
    /// When it started, if it is running and has read `config` then.
    pub(super) started: Option<SystemTime>,
}

impl Kubelet {
    /// Follows the flags of its process, which those of EKS, GKE and AKS have, or else those of its next start.
    pub(super) fn find(root: &Path, process: Option<&KubeletProcess>, settings: &KubeletSettings) -> Self {
        let path = |flag| {
            let in_use = process.and_then(|process| process.path(flag));
            in_use.filter(|path| path.is_absolute()).or_else(|| settings.path(flag))
        };
        Self::with_paths(root, process, settings, path(CONFIG_FLAG), path(PROGRAMS_FLAG))
    }

    /// The kubelet of this distribution, if nobody has configured providers for it.
    pub(super) fn usual(root: &Path, process: Option<&KubeletProcess>, settings: &KubeletSettings) -> Self {
        Self::with_paths(root, process, settings, None, None)
    }

    fn with_paths(
        root: &Path,
        process: Option<&KubeletProcess>,
        settings: &KubeletSettings,
        config: Option<PathBuf>,
        programs: Option<PathBuf>,
    ) -> Self {
        let rancher = rancher(root);
        let has_flags = config.is_some() && programs.is_some();
        let directory = Path::new(if rancher.is_some() { RANCHER_DIRECTORY } else { DEFAULT_DIRECTORY });
        let config = config.unwrap_or_else(|| directory.join("config.yaml"));
        let programs = programs.unwrap_or_else(|| directory.join("bin"));
        let advice = if has_flags || rancher.is_some() {
            format!("restart {}", rancher.unwrap_or("the kubelet"))
        } else {
            format!(
                "start the kubelet with --{CONFIG_FLAG}={} --{PROGRAMS_FLAG}={}",
                config.display(),
                programs.display()
            )
        };
        let always_gets_flag = settings.mentions("kubelet-arg", &format!("{CONFIG_FLAG}="));
        let is_config_optional = config == Path::new(RANCHER_DIRECTORY).join("config.yaml") && !always_gets_flag;
        let is_noexec = mounts::is_noexec(root, process.and_then(|process| process.directory.as_deref()), &programs);
        let reader = match process {
            Some(process) if process.path(CONFIG_FLAG).as_ref() == Some(&config) => process.directory.clone(),
            Some(_) => None,
            None => process::named(root, &K3S_PROGRAMS).next(),
        };
        let started = reader.as_deref().and_then(process::started);
        Self { config, programs, is_config_optional, is_noexec, advice, started }
    }
}

/// `k3s` or `rke2`, if the machine has one of them.
pub(super) fn rancher(root: &Path) -> Option<&'static str> {
    ["k3s", "rke2"].into_iter().find(|name| root.join(format!("var/lib/rancher/{name}/agent")).is_dir())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// What is found on a machine with or without k3s, with this kubelet and these flags in a file.
    fn found(has_k3s: bool, line: Option<&str>, flags: &str) -> Kubelet {
        let root = tempfile::tempdir().expect("a directory");
        if has_k3s {
            fs::create_dir_all(root.path().join("var/lib/rancher/k3s/agent")).expect("created");
        }
        let process = line
            .map(|line| KubeletProcess { directory: None, arguments: line.split(' ').map(str::to_owned).collect() });
        let mut settings = KubeletSettings::default();
        settings.add_flags("a file", flags);
        Kubelet::find(root.path(), process.as_ref(), &settings)
    }

    #[test]
    fn the_flags_of_the_process_win_and_then_those_of_the_next_start() {
        let flags = format!("kubelet --{PROGRAMS_FLAG} /opt/bin --{CONFIG_FLAG}=/opt/a.json");
        for kubelet in [found(false, Some(&flags), &flags.replace("opt", "next")), found(false, None, &flags)] {
            assert_eq!((kubelet.config, kubelet.programs), ("/opt/a.json".into(), "/opt/bin".into()));
            assert!(kubelet.advice.starts_with("restart the kubelet"), "{}", kubelet.advice);
        }
    }

    #[test]
    fn a_kubelet_without_the_flags_needs_them() {
        let kubelet = found(false, Some("kubelet"), "");
        assert_eq!(kubelet.config, Path::new("/etc/kubernetes/credential-provider/config.yaml"));
        assert!(kubelet.advice.contains("-bin-dir=/etc/kubernetes/credential-provider/bin"), "{}", kubelet.advice);
        assert!(!kubelet.is_config_optional);
    }

    #[test]
    fn k3s_needs_no_flags_and_no_file() {
        let kubelet = found(true, None, "");
        assert_eq!(kubelet.config, Path::new("/var/lib/rancher/credentialprovider/config.yaml"));
        assert_eq!(kubelet.programs, Path::new("/var/lib/rancher/credentialprovider/bin"));
        assert!(kubelet.is_config_optional && kubelet.advice.starts_with("restart k3s"), "{kubelet:?}");
    }

    #[test]
    fn the_options_of_k3s_are_followed() {
        assert_eq!(found(true, None, &format!("{PROGRAMS_FLAG}: /opt/bin")).programs, Path::new("/opt/bin"));
        let always = format!("kubelet-arg:\n- {CONFIG_FLAG}={RANCHER_DIRECTORY}/config.yaml");
        assert!(!found(true, None, &always).is_config_optional);
    }
}
