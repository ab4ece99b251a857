//! Measures what a node takes from its machine.

use std::fs;

use anyhow::{Context as _, Result};

use crate::cluster::Node;

/// What a node uses at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Footprint {
    pub(super) threads: u64,
    /// Including sockets.
    pub(super) open_files: u64,
    /// Without the program, whose pages the kernel drops and reads again as it likes.
    pub(super) memory_bytes: u64,
    /// Without the reserve file, which would make any growth look smaller.
    pub(super) disk_bytes: u64,
}

impl Footprint {
    pub(super) fn measure(node: &Node) -> Result<Self> {
        let pid = node.pid().with_context(|| format!("the node has ended: {}", node.log_tail()))?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let memory_kib = field(&status, "RssAnon:")? + field(&status, "VmSwap:")?;
        let reserve_bytes = fs::metadata(node.data_dir.join(".reserve")).map_or(0, |file| file.len());
        Ok(Self {
            threads: field(&status, "Threads:")?,
            open_files: fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64,
            memory_bytes: memory_kib * 1024,
            disk_bytes: node.disk_bytes("")?.saturating_sub(reserve_bytes),
        })
    }
}

/// The number in a line of `/proc/PID/status`.
fn field(status: &str, name: &str) -> Result<u64> {
    let rest = status.lines().find_map(|line| line.strip_prefix(name));
    let number = rest.and_then(|rest| rest.split_whitespace().next());
    Ok(number.with_context(|| format!("the status of the process has no {name}"))?.parse()?)
}
