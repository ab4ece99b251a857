//! Where the kubelet of a machine looks for credential providers.

use std::fs;
use std::path::{Path, PathBuf};

const CONFIG_FLAG: &str = "--image-credential-provider-config";
const PROGRAMS_FLAG: &str = "--image-credential-provider-bin-dir";

/// Where k3s and RKE2 look by default.
const RANCHER_DIRECTORY: &str = "/var/lib/rancher/credentialprovider";

/// Other kubelets have no default, so this is our choice.
const DEFAULT_DIRECTORY: &str = "/etc/kubernetes/credential-provider";

/// The kubelet of a machine.
#[derive(Debug, PartialEq)]
pub(super) struct Kubelet {
    /// The configuration of its providers: a file, or a directory of files.
    pub(super) config: PathBuf,
    /// The directory with their programs.
    pub(super) programs: PathBuf,
    /// What the operator has to do before it uses a new provider.
    pub(super) advice: String,
}

impl Kubelet {
    /// Looks below the root directory of the machine.
    pub(super) fn find(root: &Path) -> Self {
        Self::running(root).unwrap_or_else(|| Self::usual(root))
    }

    /// The kubelet of this distribution, if nobody has configured providers for it.
    pub(super) fn usual(root: &Path) -> Self {
        let rancher = rancher(root);
        let directory = Path::new(if rancher.is_some() { RANCHER_DIRECTORY } else { DEFAULT_DIRECTORY });
        let (config, programs) = (directory.join("config.yaml"), directory.join("bin"));
        let advice = match rancher {
            Some(name) => restart(name),
            None => format!(
                "start the kubelet with {CONFIG_FLAG}={} {PROGRAMS_FLAG}={}",
                config.display(),
                programs.display()
            ),
        };
        Self { config, programs, advice }
    }

    /// A kubelet that already uses providers, as those of EKS, GKE and AKS do.
    fn running(root: &Path) -> Option<Self> {
        fs::read_dir(root.join("proc")).ok()?.flatten().find_map(|process| {
            let line = fs::read_to_string(process.path().join("cmdline")).ok()?;
            let arguments: Vec<&str> = line.split('\0').collect();
            let is_kubelet = Path::new(arguments.first()?).ends_with("kubelet") && is_of_machine(&process.path());
            let path =
                |flag| value(&arguments, flag).map(PathBuf::from).filter(|path| is_kubelet && path.is_absolute());
            let (config, programs) = (path(CONFIG_FLAG)?, path(PROGRAMS_FLAG)?);
            Some(Self { config, programs, advice: restart(rancher(root).unwrap_or("the kubelet")) })
        })
    }
}

fn rancher(root: &Path) -> Option<&'static str> {
    ["k3s", "rke2"].into_iter().find(|name| root.join(format!("var/lib/rancher/{name}/agent")).is_dir())
}

fn restart(service: &str) -> String {
    format!("restart {service}, unless you have done so since this provider was installed")
}

/// Whether a process runs as root, outside of containers. Any other could call itself a kubelet, and choose where this
/// command writes.
fn is_of_machine(process: &Path) -> bool {
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().split_whitespace();
    field("Uid:").next() == Some("0") && field("NSpid:").count() == 1
}

/// The last value of a flag, written as `--flag=value` or `--flag value`.
fn value<'a>(arguments: &[&'a str], flag: &str) -> Option<&'a str> {
    arguments.iter().enumerate().rev().find_map(|(place, argument)| match argument.strip_prefix(flag)? {
        "" => arguments.get(place + 1).copied(),
        rest => rest.strip_prefix('='),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLAGS: &str =
        "--image-credential-provider-bin-dir\0/opt/bin\0--image-credential-provider-config=/opt/a.json\0";

    /// What is found on a machine with this process.
    fn found(program: &str, user: u32, ids: &str) -> Kubelet {
        let root = tempfile::tempdir().expect("a directory");
        let process = root.path().join("proc/7");
        fs::create_dir_all(&process).expect("created");
        fs::write(process.join("cmdline"), format!("{program}\0--v=2\0{FLAGS}")).expect("written");
        fs::write(process.join("status"), format!("Uid:\t{user}\t0\t0\t0\nNSpid:\t{ids}\n")).expect("written");
        Kubelet::find(root.path())
    }

    #[test]
    fn the_flags_of_a_running_kubelet_win() {
        let kubelet = found("/usr/bin/kubelet", 0, "7");
        assert_eq!((kubelet.config, kubelet.programs), ("/opt/a.json".into(), "/opt/bin".into()));
        assert!(kubelet.advice.starts_with("restart the kubelet"), "{}", kubelet.advice);
    }

    #[test]
    fn containers_other_users_and_other_programs_are_ignored() {
        for kubelet in [found("kubelet", 0, "7\t1"), found("kubelet", 1000, "7"), found("/usr/bin/grep", 0, "7")] {
            assert_eq!(kubelet.config, Path::new("/etc/kubernetes/credential-provider/config.yaml"));
            assert!(kubelet.advice.contains("-bin-dir=/etc/kubernetes/credential-provider/bin"), "{}", kubelet.advice);
        }
    }

    #[test]
    fn k3s_needs_no_flags() {
        let root = tempfile::tempdir().expect("a directory");
        fs::create_dir_all(root.path().join("var/lib/rancher/k3s/agent")).expect("created");
        let kubelet = Kubelet::find(root.path());
        assert_eq!(kubelet.config, Path::new("/var/lib/rancher/credentialprovider/config.yaml"));
        assert_eq!(kubelet.programs, Path::new("/var/lib/rancher/credentialprovider/bin"));
        assert!(kubelet.advice.starts_with("restart k3s"), "{}", kubelet.advice);
    }
}
