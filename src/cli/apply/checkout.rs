//! Finds out where the files of a run are, in terms that stay the same from one build to the next. It runs no `git`, which the
//! image of a job may lack.

use std::path::{Path, PathBuf};

use crate::values::text;

/// Where the files of a run are.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct FilesPlace {
    /// Their Git repository, such as `acme/platform`.
    pub(super) repository: Option<String>,
    /// Their path in that repository, or else their absolute path.
    pub(super) path: Option<String>,
}

impl FilesPlace {
    /// The place of a file or a directory. A pipe has none. Does blocking I/O.
    pub(super) fn of(file: &Path) -> Self {
        let Some(file) = resolved(file) else { return Self::default() };
        // All pipelines have the same /dev/stdin, even if it leads to a regular file.
        if file.starts_with("/dev") || file.starts_with("/proc") || !(file.is_file() || file.is_dir()) {
            return Self::default();
        }
        if let Some(root) = file.ancestors().find(|folder| folder.join(".git").exists())
            && let Some(repository) = repository_at(root)
            && let Ok(inner) = file.strip_prefix(root)
        {
            let path = if inner.as_os_str().is_empty() { ".".to_owned() } else { inner.display().to_string() };
            return Self { repository: Some(repository), path: Some(path) };
        }
        Self { repository: None, path: Some(file.display().to_string()) }
    }
}

/// An absolute path without `..`. The last name is not followed: the links of a ConfigMap lead elsewhere after each change.
fn resolved(file: &Path) -> Option<PathBuf> {
    let file = std::path::absolute(file).ok()?;
    match (file.parent(), file.file_name()) {
        (Some(parent), Some(name)) => Some(parent.canonicalize().ok()?.join(name)),
        _ => file.canonicalize().ok(),
    }
}

/// The repository that a checkout was cloned from.
fn repository_at(root: &Path) -> Option<String> {
    let mut git = root.join(".git");
    // In a submodule or a further work tree, it names the real directory.
    if git.is_file() {
        git = root.join(text::read(&git).ok()?.strip_prefix("gitdir:")?.trim());
    }
    if let Ok(common) = text::read(&git.join("commondir")) {
        git = git.join(common.trim());
    }
    let config = text::read(&git.join("config")).ok()?;
    let after_header = config.lines().map(str::trim).skip_while(|line| *line != "[remote \"origin\"]").skip(1);
    let section = after_header.take_while(|line| !line.starts_with('['));
    let (_, url) = section.filter_map(|line| line.split_once('=')).find(|(key, _)| key.trim() == "url")?;
    repository_in(url.trim().trim_matches('"'))
}

/// The path in the URL of a remote. The rest may have a token, and differs between SSH and HTTPS.
fn repository_in(url: &str) -> Option<String> {
    let address = url.split_once("://").map_or(url, |(_, address)| address);
    let without_login = address.rsplit('@').next()?;
    let path = if address.starts_with(['/', '.']) {
        // A local mirror may move with the build.
        address.trim_end_matches("/.git").trim_end_matches('/').rsplit('/').next()?
    } else if url.contains("://") {
        without_login.split_once('/')?.1
    } else {
        without_login.split_once(':')?.1
    };
    let path = path.split(['?', '#']).next()?.trim_matches('/').trim_end_matches(".git");
    (!path.is_empty()).then(|| path.to_lowercase())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn all_urls_of_a_repository_give_one_name_without_a_token() {
        for url in [
            "https://git.example/acme/platform",
            "https://job:hunter2@git.example:8443/Acme/platform.git/",
            "https://git.example/acme/platform.git?token=hunter2",
            "ssh://git@git.example:2222/acme/platform.git",
            "git@git.example:acme/platform.git",
        ] {
            assert_eq!(repository_in(url).as_deref(), Some("acme/platform"), "{url}");
        }
        assert_eq!(repository_in("/mirrors/platform.git").as_deref(), Some("platform"));
        assert_eq!(repository_in("https://job:hunter2@git.example"), None);
    }

    #[test]
    fn a_pipe_has_no_place() {
        for name in ["/dev/stdin", "/dev/fd/63", "/proc/self/status", "/no-such-file"] {
            assert_eq!(FilesPlace::of(Path::new(name)), FilesPlace::default(), "{name}");
        }
    }

    #[test]
    fn a_clone_and_its_work_tree_are_one_place() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        for name in ["clone/.git/worktrees/tree", "clone/registry", "tree/registry"] {
            fs::create_dir_all(path(name)).unwrap();
        }
        let config =
            "[remote \"fork\"]\n\turl = git@a.example:me/a\n[remote \"origin\"]\n\turl = git@a.example:acme/a\n";
        fs::write(path("clone/.git/config"), config).unwrap();
        fs::write(path("clone/.git/worktrees/tree/commondir"), "../..\n").unwrap();
        fs::write(path("tree/.git"), "gitdir: ../clone/.git/worktrees/tree\n").unwrap();
        for (name, inner) in [("clone/registry/", "registry"), ("tree/registry", "registry"), ("tree/registry/..", ".")]
        {
            let wanted = FilesPlace { repository: Some("acme/a".to_owned()), path: Some(inner.to_owned()) };
            assert_eq!(FilesPlace::of(&path(name)), wanted, "{name}");
        }
    }
}
