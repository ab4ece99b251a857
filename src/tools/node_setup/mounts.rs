//! Whether the kubelet may run the programs in a directory.

use std::fs;
use std::path::Path;

use super::machine::{below, resolve};
use crate::process::platform;

/// Whether a directory of the machine, which need not exist yet, is on a `noexec` mount. `process` is the kubelet's
/// directory in `/proc`.
///
/// Each mount namespace has its own options, and a later remount does not reach a container. So the view of the kubelet
/// counts, then that of the init system, and only then that of this process.
pub(super) fn is_noexec(root: &Path, process: Option<&Path>, directory: &Path) -> bool {
    let directory = resolve(root, directory);
    let init = root.join("proc/1");
    let in_view_of = |process: &Path| has_noexec(&fs::read_to_string(process.join("mountinfo")).ok()?, &directory);
    process
        .and_then(in_view_of)
        .or_else(|| in_view_of(&init))
        .unwrap_or_else(|| below(root, &directory).ancestors().find_map(platform::is_mounted_noexec).unwrap_or(false))
}

/// A line of `mountinfo`.
struct Mount<'a> {
    id: &'a str,
    parent: &'a str,
    point: String,
    options: &'a str,
}

/// `None` if no mount contains the directory.
fn has_noexec(mountinfo: &str, directory: &Path) -> Option<bool> {
    let parsed = mountinfo.lines().filter_map(|line| match line.split(' ').collect::<Vec<_>>()[..] {
        [id, parent, _, _, point, options, ..] => {
            Some(Mount { id, parent, point: point.replace("\\040", " "), options })
        }
        _ => None,
    });
    let mut mounts: Vec<_> = parsed.filter(|mount| directory.starts_with(&mount.point)).collect();
    // A mount hides what was mounted below its directory before, so the walk takes the first mount on the way.
    mounts.sort_by_key(|mount| mount.point.len());
    let mut current = mounts.first()?;
    for _ in &mounts {
        let Some(child) = mounts.iter().find(|mount| mount.parent == current.id && mount.id != current.id) else {
            break;
        };
        current = child;
    }
    Some(current.options.split(',').any(|option| option == "noexec"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
30 20 8:2 / /var rw,noexec - ext4 /dev/sda2 rw
20 1 8:1 / / rw - ext4 /dev/sda1 rw
31 30 8:3 / /var/lib/rancher/k3s rw - ext4 /dev/sda3 rw
32 20 8:4 / /opt/hidden rw - ext4 /dev/sda4 rw
33 20 8:5 / /opt rw,noexec - ext4 /dev/sda5 rw
34 20 8:6 / /my\\040disk rw - ext4 /dev/sda6 rw
35 34 8:6 / /my\\040disk rw,noexec - ext4 /dev/sda6 rw
";

    #[test]
    fn the_mount_that_is_visible_at_a_directory_counts() {
        for (directory, is_noexec) in [
            ("/etc/kubernetes", false),
            ("/variable", false),
            ("/var/lib/rancher/credentialprovider/bin", true),
            ("/var/lib/rancher/k3s/bin", false),
            ("/opt/hidden/bin", true),
            ("/my disk/bin", true),
        ] {
            assert_eq!(has_noexec(MOUNTS, Path::new(directory)), Some(is_noexec), "{directory}");
        }
        assert_eq!(has_noexec("", Path::new("/etc")), None);
    }
}
