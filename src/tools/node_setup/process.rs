//! The processes of a machine, above all its kubelet. k3s has none: its kubelet is a part of it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// The unit of times in `/proc`, on all architectures that Kubernetes runs on.
const TICK_MS: u64 = 10;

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
            let arguments = arguments(&process.path());
            let only_prints = |argument: &String| argument.starts_with("--version") || argument == "--help";
            let is_kubelet = Path::new(arguments.first()?).ends_with("kubelet") && !arguments.iter().any(only_prints);
            (is_kubelet && is_of_machine(&process.path())).then(|| Self { directory: Some(process.path()), arguments })
        })
    }

    /// The last value of a flag, whose name is given without dashes.
    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        flag(&self.arguments, &format!("--{name}"))
    }
}

/// The directories in `/proc` of the machine's own processes whose program has one of these names.
pub(super) fn named<'a>(root: &Path, names: &'a [&str]) -> impl Iterator<Item = PathBuf> + use<'a> {
    let all = fs::read_dir(root.join("proc")).into_iter().flatten().flatten().map(|process| process.path());
    all.filter(|process| {
        fs::read_to_string(process.join("comm")).is_ok_and(|name| names.contains(&name.trim_end()))
            && is_of_machine(process)
    })
}

/// The command line of a process; empty if it has ended.
pub(super) fn arguments(process: &Path) -> Vec<String> {
    fs::read_to_string(process.join("cmdline")).unwrap_or_default().split_terminator('\0').map(str::to_owned).collect()
}

/// The last value of a flag, written as `--flag=value` or `--flag value`.
pub(super) fn flag(arguments: &[String], flag: &str) -> Option<PathBuf> {
    let value = arguments.iter().enumerate().rev().find_map(|(place, argument)| match argument.strip_prefix(flag)? {
        "" => arguments.get(place + 1).map(String::as_str),
        rest => rest.strip_prefix('='),
    });
    value.filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// When a process started.
pub(super) fn started(process: &Path) -> Option<SystemTime> {
    // The 22nd field. The second is the name of the program, which may contain spaces.
    let stat = fs::read_to_string(process.join("stat")).ok()?;
    let ticks: u64 = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()?;
    let uptime = fs::read_to_string(process.with_file_name("uptime")).ok()?;
    let uptime = Duration::try_from_secs_f64(uptime.split_whitespace().next()?.parse().ok()?).ok()?;
    SystemTime::now().checked_sub(uptime.checked_sub(Duration::from_millis(ticks.checked_mul(TICK_MS)?))?)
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
