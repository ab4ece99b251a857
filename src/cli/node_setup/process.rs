//! The process of a machine's kubelet. k3s has none: its kubelet is a part of it.

use std::fs;
use std::path::{Path, PathBuf};

/// A kubelet that was seen running.
#[derive(Debug)]
pub(super) struct KubeletProcess {
    /// Its directory in `/proc`; `None` once it has ended.
    pub(super) directory: Option<PathBuf>,
    /// Its command line, beginning with the program.
    pub(super) arguments: Vec<String>,
}

impl KubeletProcess {
    /// Looks below the root directory of the machine.
    pub(super) fn find(root: &Path) -> Option<Self> {
        fs::read_dir(root.join("proc")).ok()?.flatten().find_map(|process| {
            let line = fs::read_to_string(process.path().join("cmdline")).ok()?;
            let arguments: Vec<String> = line.split('\0').map(str::to_owned).collect();
            let only_prints = |argument: &String| argument.starts_with("--version") || argument == "--help";
            let is_kubelet = Path::new(arguments.first()?).ends_with("kubelet") && !arguments.iter().any(only_prints);
            (is_kubelet && is_of_machine(&process.path())).then(|| Self { directory: Some(process.path()), arguments })
        })
    }

    /// The last value of a flag, written as `--flag=value` or `--flag value`.
    pub(super) fn path(&self, flag: &str) -> Option<PathBuf> {
        let value = self.arguments.iter().enumerate().rev().find_map(|(place, argument)| {
            match argument.strip_prefix("--")?.strip_prefix(flag)? {
                "" => self.arguments.get(place + 1).map(String::as_str),
                rest => rest.strip_prefix('='),
            }
        });
        value.filter(|value| !value.is_empty()).map(PathBuf::from)
    }
}

/// Whether a process runs as root, outside of containers. Any other could call itself a kubelet, and choose where this
/// command writes and what it runs.
fn is_of_machine(process: &Path) -> bool {
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().split_whitespace();
    field("Uid:").next() == Some("0") && field("NSpid:").count() == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is found on a machine with this process.
    fn found(line: &str, user: u32, ids: &str) -> Option<KubeletProcess> {
        let root = tempfile::tempdir().expect("a directory");
        let process = root.path().join("proc/7");
        fs::create_dir_all(&process).expect("created");
        fs::write(process.join("cmdline"), line.replace(' ', "\0")).expect("written");
        fs::write(process.join("status"), format!("Uid:\t{user}\t0\t0\t0\nNSpid:\t{ids}\n")).expect("written");
        KubeletProcess::find(root.path())
    }

    #[test]
    fn flags_are_read_in_both_forms() {
        let kubelet = found("/usr/bin/kubelet --config=/a --config /b --config-dir=/c", 0, "7").expect("a kubelet");
        assert_eq!((kubelet.path("config"), kubelet.path("config-dir")), (Some("/b".into()), Some("/c".into())));
    }

    #[test]
    fn containers_other_users_and_other_programs_are_ignored() {
        for (line, user, ids) in
            [("kubelet", 0, "7\t1"), ("kubelet", 1000, "7"), ("grep kubelet", 0, "7"), ("kubelet --version", 0, "7")]
        {
            assert!(found(line, user, ids).is_none(), "{line} {user} {ids}");
        }
    }
}
