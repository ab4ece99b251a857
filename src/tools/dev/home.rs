//! The directory of a `flotilla dev` cluster: its lock and its files.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use flotilla_storage::durable_file;
use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};

use crate::peers::secret;
use crate::process::platform;
use crate::terminal::output::{complain, path_argument};

const DEFAULT_NODES: u16 = 3;
const DEFAULT_PORT: u16 = 5000;

const MARKER: &str = "flotilla-dev.toml";
const LOCK: &str = "dev.lock";
const SOCKET: &str = "dev.sock";
const DESCRIPTION: &str = "dev.json";
const SECRET: &str = "cluster.secret";

/// The directory, locked until this is dropped.
#[derive(Debug)]
pub(super) struct Home {
    /// The absolute path.
    pub(super) dir: PathBuf,
    /// The number of nodes and the first port. They cannot change between starts, because the nodes know each other by
    /// their ports.
    pub(super) shape: Shape,
    /// Whether no cluster has been started in it before.
    pub(super) is_new: bool,
    handle: File,
    // The kernel releases it when this process ends for any reason.
    _lock: File,
}

/// The content of the marker file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Shape {
    pub(super) nodes: u16,
    pub(super) port: u16,
}

impl Home {
    /// Opens and locks a directory that is new, empty, or was created by an earlier `flotilla dev`.
    pub(super) fn open(dir: &Path, nodes: Option<u16>, port: Option<u16>) -> anyhow::Result<Self> {
        fs::create_dir_all(dir).with_context(|| format!("cannot create the directory {}", dir.display()))?;
        let dir = dir.canonicalize().with_context(|| format!("cannot find {}", dir.display()))?;
        // Read twice: first, so that no lock file is left in a directory with other data, and again in case it changed
        // before it was locked.
        recorded(&dir)?;
        let lock = lock(&dir)?;
        let former = recorded(&dir)?;
        let shape = match former {
            Some(shape) => shape.accept(&dir, nodes, port)?,
            None => Shape { nodes: nodes.unwrap_or(DEFAULT_NODES), port: port.unwrap_or(DEFAULT_PORT) },
        };
        let handle = File::open(&dir).with_context(|| format!("cannot open {}", dir.display()))?;
        let home = Self { dir, shape, is_new: former.is_none(), handle, _lock: lock };
        // Files of a supervisor that was killed describe processes that no longer exist.
        home.clean_up();
        Ok(home)
    }

    /// Writes the marker file, which also records the shape. This happens late, so that a start that failed, for
    /// example because a port was in use, can be repeated with another port.
    pub(super) fn mark(&self) -> anyhow::Result<()> {
        let text = format!("# This directory belongs to `flotilla dev`.\n{}", toml::to_string(&self.shape)?);
        durable_file::write_atomically(&self.dir.join(MARKER), text.as_bytes())?;
        let secret = self.secret_file();
        if !secret.exists() {
            durable_file::write_secret_atomically(&secret, secret::generate(&[])?.as_bytes())?;
        }
        Ok(())
    }

    /// The file with the cluster secret.
    pub(super) fn secret_file(&self) -> PathBuf {
        self.dir.join(SECRET)
    }

    /// Removes the files that are only valid while the nodes are running.
    pub(super) fn clean_up(&self) {
        for name in [DESCRIPTION, SOCKET] {
            let path = self.dir.join(name);
            if let Err(error) = fs::remove_file(&path)
                && error.kind() != io::ErrorKind::NotFound
            {
                complain(format_args!("cannot remove {}: {error}", path.display()));
            }
        }
    }

    /// Replaces dev.json atomically.
    pub(super) fn write_description(&self, description: &Description) -> anyhow::Result<()> {
        let text = serde_json::to_string_pretty(description)? + "\n";
        Ok(durable_file::write_atomically(&self.dir.join(DESCRIPTION), text.as_bytes())?)
    }

    /// Opens the socket for `flotilla dev node`.
    pub(super) fn bind_socket(&self) -> anyhow::Result<UnixListener> {
        UnixListener::bind(platform::short_path(&self.dir, &self.handle).join(SOCKET))
            .with_context(|| format!("cannot listen on {}", self.dir.join(SOCKET).display()))
    }
}

impl Shape {
    fn accept(self, dir: &Path, nodes: Option<u16>, port: Option<u16>) -> anyhow::Result<Self> {
        let wanted = Self { nodes: nodes.unwrap_or(self.nodes), port: port.unwrap_or(self.port) };
        ensure!(
            wanted == self,
            "{} contains a cluster of {} nodes at port {}, not of {} at port {}: omit --nodes and --port to start it, \
             or choose another --data-dir",
            dir.display(),
            self.nodes,
            self.port,
            wanted.nodes,
            wanted.port
        );
        Ok(self)
    }
}

/// The content of dev.json.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Description {
    pub(super) nodes: Vec<DescribedNode>,
}

/// A node in dev.json.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct DescribedNode {
    /// Its name, such as n1.
    pub(super) name: String,
    /// Its node id, if it is known.
    pub(super) id: Option<String>,
    /// Its process id while it is running.
    pub(super) pid: Option<i32>,
    /// The URL for clients.
    pub(super) url: String,
    /// The URL for other nodes.
    pub(super) peer_url: String,
    pub(super) data_dir: PathBuf,
}

/// Connects to the supervisor of a directory.
pub(super) async fn connect(dir: &Path) -> anyhow::Result<UnixStream> {
    let connected = async { UnixStream::connect(platform::short_path(dir, &File::open(dir)?).join(SOCKET)).await };
    let nobody = || {
        format!(
            "no cluster is running in {}: start it with `flotilla dev --data-dir {}`, or specify another \
             directory with --data-dir",
            dir.display(),
            path_argument(dir)
        )
    };
    connected.await.map_err(|_: std::io::Error| anyhow::anyhow!(nobody()))
}

/// Reads the marker file; `None` if the directory is empty.
fn recorded(dir: &Path) -> anyhow::Result<Option<Shape>> {
    let marker = dir.join(MARKER);
    match fs::read_to_string(&marker) {
        Ok(text) => Ok(Some(toml::from_str(&text).with_context(|| format!("cannot parse {}", marker.display()))?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
                ensure!(
                    entry?.file_name() == LOCK,
                    "{} is not empty and does not belong to `flotilla dev` (it has no {MARKER}): choose another \
                     --data-dir",
                    dir.display()
                );
            }
            Ok(None)
        }
        Err(error) => Err(error).with_context(|| format!("cannot read {}", marker.display())),
    }
}

fn lock(dir: &Path) -> anyhow::Result<File> {
    let path = dir.join(LOCK);
    let file = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => bail!(
            "another `flotilla dev` is running in {}: stop it first, or choose another --data-dir and --port",
            dir.display()
        ),
        Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("cannot lock {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(dir: &Path, nodes: Option<u16>, port: Option<u16>) -> String {
        format!("{:#}", Home::open(dir, nodes, port).expect_err("should be refused"))
    }

    fn marked(dir: &Path, nodes: Option<u16>, port: Option<u16>) -> Home {
        let home = Home::open(dir, nodes, port).expect("new");
        home.mark().expect("written");
        home
    }

    #[test]
    fn a_start_that_failed_before_the_mark_fixes_nothing() {
        let folder = tempfile::tempdir().expect("a folder");
        drop(Home::open(folder.path(), Some(5), Some(6000)).expect("new"));
        let home = Home::open(folder.path(), None, None).expect("still new");
        assert_eq!(home.shape.port, DEFAULT_PORT);
        assert!(home.is_new);
    }

    #[test]
    fn a_second_start_finds_the_same_shape() {
        let folder = tempfile::tempdir().expect("a folder");
        let dir = folder.path().join("new/.flotilla");
        assert_eq!(marked(&dir, Some(5), Some(6000)).shape, Shape { nodes: 5, port: 6000 });
        assert_eq!(Home::open(&dir, None, None).expect("ours").shape, Shape { nodes: 5, port: 6000 });
        assert!(refusal(&dir, Some(3), None).contains("a cluster of 5 nodes at port 6000, not of 3"));
        assert!(refusal(&dir, None, Some(7000)).contains("at port 7000"));
    }

    #[test]
    fn the_secret_is_written_once_and_for_its_owner_alone() {
        use std::os::unix::fs::PermissionsExt as _;
        let folder = tempfile::tempdir().expect("a folder");
        let home = marked(folder.path(), None, None);
        let written = fs::read(home.secret_file()).expect("written");
        home.mark().expect("written");
        assert_eq!(fs::read(home.secret_file()).expect("kept"), written);
        let mode = fs::metadata(home.secret_file()).expect("written").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_folder_of_somebody_else_is_refused_and_left_as_it_was() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(folder.path().join("thesis.txt"), "").expect("a file");
        assert!(refusal(folder.path(), None, None).contains("is not empty"));
        assert_eq!(fs::read_dir(folder.path()).expect("a folder").count(), 1);
    }

    #[test]
    fn two_supervisors_cannot_share_a_folder() {
        let folder = tempfile::tempdir().expect("a folder");
        let _first = Home::open(folder.path(), None, None).expect("new");
        assert!(refusal(folder.path(), None, None).contains("another `flotilla dev` is running in"));
    }

    #[test]
    fn a_description_of_a_former_run_is_removed() {
        let folder = tempfile::tempdir().expect("a folder");
        let home = marked(folder.path(), None, None);
        home.write_description(&Description::default()).expect("written");
        drop(home);
        let _again = Home::open(folder.path(), None, None).expect("ours");
        assert!(!folder.path().join(DESCRIPTION).exists());
    }
}
