//! A node's identity: its id, which is random and created once, and the cluster that it belongs to. Both are stored
//! with its data.

use std::path::Path;

use flotilla_raft::NodeId;
use flotilla_storage::{StorageError, durable_file};
use uuid::Uuid;

const FILE: &str = "node.id";
const CLUSTER_FILE: &str = "cluster.id";
const FORMER_CLUSTER_FILE: &str = "former-cluster.id";

/// The id of the node whose data is in `dir`. Creates an id if the node has no data yet. Does blocking I/O.
pub(crate) fn load_or_make(dir: &Path) -> anyhow::Result<NodeId> {
    let path = dir.join(FILE);
    match durable_file::read(&path)? {
        Some(text) => parse(&text).ok_or_else(|| damaged(&path, "does not contain a node id")),
        // Under another id, it would wait for the node that it was.
        None if dir.join("raft").exists() => Err(damaged(&path, "is missing")),
        None => renew(dir),
    }
}

/// Gives the node another id. Does blocking I/O.
pub(crate) fn renew(dir: &Path) -> anyhow::Result<NodeId> {
    let id = rand::random_range(1..1u64 << 48);
    durable_file::write_atomically(&dir.join(FILE), format!("{id:012x}\n").as_bytes())?;
    Ok(id)
}

/// The cluster that the data in `dir` belongs to, if that is known. The state contains it too, but reaches the disk
/// later. Does blocking I/O.
pub(crate) fn cluster_of(dir: &Path) -> anyhow::Result<Option<Uuid>> {
    read_cluster(&dir.join(CLUSTER_FILE))
}

fn read_cluster(path: &Path) -> anyhow::Result<Option<Uuid>> {
    let Some(text) = durable_file::read(path)? else { return Ok(None) };
    let parsed = std::str::from_utf8(&text).ok().and_then(|text| text.trim_end().parse().ok());
    parsed.map(Some).ok_or_else(|| damaged(path, "does not contain a cluster id"))
}

fn damaged(path: &Path, how: &str) -> anyhow::Error {
    StorageError::corrupt(format!("{} {how}", path.display())).into()
}

/// Stores which cluster the data in `dir` belongs to. Does blocking I/O.
pub(crate) fn keep_cluster(dir: &Path, cluster_id: Uuid) -> anyhow::Result<()> {
    if cluster_of(dir)? != Some(cluster_id) {
        durable_file::write_atomically(&dir.join(CLUSTER_FILE), format!("{cluster_id}\n").as_bytes())?;
    }
    Ok(())
}

/// Forgets which cluster the data in `dir` belongs to. Does blocking I/O.
pub(crate) fn forget_cluster(dir: &Path) -> anyhow::Result<()> {
    Ok(durable_file::remove(&dir.join(CLUSTER_FILE))?)
}

/// Forgets which cluster the data in `dir` belongs to, but remembers it as the former one. Does blocking I/O.
pub(crate) fn leave_cluster(dir: &Path) -> anyhow::Result<()> {
    if let Some(cluster_id) = cluster_of(dir)? {
        durable_file::write_atomically(&dir.join(FORMER_CLUSTER_FILE), format!("{cluster_id}\n").as_bytes())?;
    }
    forget_cluster(dir)
}

/// The cluster from which the data in `dir` was recovered. Does blocking I/O.
pub(crate) fn former_cluster_of(dir: &Path) -> anyhow::Result<Option<Uuid>> {
    read_cluster(&dir.join(FORMER_CLUSTER_FILE))
}

fn parse(text: &[u8]) -> Option<NodeId> {
    let digits = std::str::from_utf8(text).ok()?.trim_end();
    u64::from_str_radix(digits, 16).ok().filter(|id| digits.len() == 12 && *id != 0)
}

/// A node id as it is displayed, and used in JSON.
pub(crate) fn node_id_text(id: NodeId) -> String {
    format!("{id:012x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_made_once_and_kept() {
        let dir = tempfile::tempdir().expect("a folder");
        let made = load_or_make(dir.path()).expect("made");
        assert_eq!(load_or_make(dir.path()).expect("read"), made);
    }

    #[test]
    fn the_cluster_is_written_down() {
        let dir = tempfile::tempdir().expect("a folder");
        assert_eq!(cluster_of(dir.path()).expect("read"), None);
        keep_cluster(dir.path(), Uuid::from_u128(7)).expect("written");
        assert_eq!(cluster_of(dir.path()).expect("read"), Some(Uuid::from_u128(7)));
        std::fs::write(dir.path().join(CLUSTER_FILE), "seven\n").expect("written");
        assert!(cluster_of(dir.path()).is_err());
    }

    #[test]
    fn a_damaged_id_is_refused() {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::write(dir.path().join(FILE), "zero\n").expect("written");
        assert!(load_or_make(dir.path()).is_err());
        std::fs::remove_file(dir.path().join(FILE)).expect("removed");
        std::fs::create_dir(dir.path().join("raft")).expect("created");
        assert!(load_or_make(dir.path()).is_err(), "a node with a log has an id");
    }
}
