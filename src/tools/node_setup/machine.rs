//! The files and programs of the machine, whose root directory may be mounted elsewhere.

use std::fs;
use std::io::Write as _;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};

/// The most symbolic links in one path, as in Linux.
const LINKS_MAX: usize = 40;

/// How long a program may take, and how often to look whether it has ended.
const RUN_WITHIN: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Where an absolute path of the machine is, seen from here.
pub(super) fn below(root: &Path, path: &Path) -> PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// A path of the machine without symbolic links. The kernel would follow absolute ones from the root of this process.
pub(super) fn resolve(root: &Path, path: &Path) -> PathBuf {
    let mut resolved = PathBuf::from("/");
    let mut rest = path.to_owned();
    let mut links = 0;
    loop {
        let mut components = rest.components();
        let Some(first) = components.next() else { return resolved };
        let mut next = components.as_path().to_owned();
        if first == Component::ParentDir {
            resolved.pop();
        } else if let Ok(target) = fs::read_link(below(root, &resolved.join(first)))
            && matches!(first, Component::Normal(_))
            && links < LINKS_MAX
        {
            links += 1;
            next = target.join(next);
        } else if first != Component::CurDir {
            resolved.push(first);
        }
        rest = next;
    }
}

/// Where a file of the machine is, seen from here, after all symbolic links.
pub(super) fn locate(root: &Path, path: &Path) -> PathBuf {
    below(root, &resolve(root, path))
}

/// The files that match a path whose last part may contain an asterisk.
pub(super) fn matching(root: &Path, pattern: &Path) -> Vec<PathBuf> {
    let name = pattern.file_name().unwrap_or_default().to_string_lossy();
    let Some((begin, end)) = name.split_once('*') else { return vec![pattern.to_owned()] };
    let directory = pattern.parent().unwrap_or(pattern);
    let names = fs::read_dir(locate(root, directory)).into_iter().flatten().flatten();
    let names = names.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut names: Vec<_> = names.filter(|name| name.starts_with(begin) && name.ends_with(end)).collect();
    names.sort_unstable();
    names.iter().map(|name| directory.join(name)).collect()
}

/// What a program prints. Its input and output must fit into a pipe.
pub(super) fn output_of(program: &Path, argument: &str, input: &str) -> anyhow::Result<String> {
    let mut command = Command::new(program);
    let mut child = command.arg(argument).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
    // A program need not read its input.
    let _ = child.stdin.take().context("it has no input")?.write_all(input.as_bytes());
    let began = Instant::now();
    while child.try_wait()?.is_none() {
        if began.elapsed() > RUN_WITHIN {
            child.kill()?;
            child.wait()?;
            bail!("it did not end within {} seconds", RUN_WITHIN.as_secs());
        }
        sleep(LOOK_EVERY);
    }
    let output = child.wait_with_output()?;
    ensure!(output.status.success(), "it ended with {}", output.status);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn links_are_followed_as_the_machine_follows_them() {
        let root = tempfile::tempdir().expect("a directory");
        fs::create_dir(root.path().join("var")).expect("created");
        for (link, target) in [("var/lib", "/data/lib"), ("var/run", "../../run"), ("circle", "/circle")] {
            symlink(target, root.path().join(link)).expect("linked");
        }
        for (path, resolved) in [("/var/lib/a", "/data/lib/a"), ("/var/run/a", "/run/a"), ("/circle", "/circle")] {
            assert_eq!(resolve(root.path(), Path::new(path)), Path::new(resolved));
        }
    }
}
