//! The release of Kubernetes that a kubelet belongs to.

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use super::machine::{locate, output_of};
use super::process::KubeletProcess;

/// Where distributions install `kubelet`, `k3s` and `rke2`.
const DIRECTORIES: [&str; 5] = ["/usr/local/bin", "/usr/bin", "/bin", "/opt/bin", "/opt/rke2/bin"];

/// The minor version of Kubernetes 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KubeletVersion(pub(super) u32);

impl KubeletVersion {
    /// Asks the kubelet's program, or that of k3s or RKE2. `None` if it is not found or does not run here: a pod may not
    /// look into the processes of its machine, and lacks the machine's libraries.
    pub(super) fn of_program(root: &Path, rancher: Option<&str>, process: Option<&KubeletProcess>) -> Option<Self> {
        let programs: Vec<PathBuf> = match process {
            Some(process) => {
                // An upgrade may have replaced the file since the process started, and the next start matters.
                let path = process.arguments.first().map(Path::new).filter(|path| path.is_absolute());
                let running = process.directory.as_ref().map(|directory| directory.join("exe"));
                path.map(|path| locate(root, path)).into_iter().chain(running).collect()
            }
            None => {
                let paths = DIRECTORIES.map(|directory| Path::new(directory).join(rancher.unwrap_or("kubelet")));
                paths.iter().map(|path| locate(root, path)).find(|path| path.exists()).into_iter().collect()
            }
        };
        let printed = programs.iter().find_map(|program| output_of(program, "--version", "").ok())?;
        printed.split_whitespace().find(|word| word.starts_with("v1."))?.parse().ok()
    }
}

impl FromStr for KubeletVersion {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let rest = text.trim().trim_start_matches('v').strip_prefix("1.");
        let minor = rest.and_then(|rest| rest.split('.').next()?.parse().ok());
        minor.map(Self).ok_or("must be a version of Kubernetes, such as 1.34")
    }
}

impl fmt::Display for KubeletVersion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "1.{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_as_distributions_write_them() {
        for text in ["1.34", "v1.34.3", "v1.34.1+k3s1", "v1.34.1-eks-113cf36"] {
            assert_eq!(text.parse(), Ok(KubeletVersion(34)), "{text}");
        }
        // The last one is what a build without a version prints.
        for text in ["", "34", "1.x", "v0.0.0-master+$Format:%H$"] {
            text.parse::<KubeletVersion>().expect_err(text);
        }
    }
}
