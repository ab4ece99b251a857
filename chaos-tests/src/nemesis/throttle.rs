//! A node with a limit on its processor time, as in a container.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::cluster::Node;

/// The period in which the kernel hands out processor time, in microseconds. Kubernetes uses the same.
const PERIOD_US: u32 = 100_000;

/// The limit of a node, until this is dropped. Needs root.
#[derive(Debug)]
pub struct Throttled {
    group: PathBuf,
    pid: u32,
}

impl Throttled {
    /// Gives the node at most this share of a core.
    pub fn to_percent(node: &Node, percent: u32) -> Result<Self> {
        let pid = node.pid().with_context(|| format!("{} does not run", node.name))?;
        let quota_us = PERIOD_US / 100 * percent;
        let version_1 = Path::new("/sys/fs/cgroup/cpu");
        let (root, file, limit) = if version_1.is_dir() {
            (version_1, "cpu.cfs_quota_us", quota_us.to_string())
        } else {
            (Path::new("/sys/fs/cgroup"), "cpu.max", format!("{quota_us} {PERIOD_US}"))
        };
        let throttled = Self { group: root.join(format!("flotilla-throttled-{pid}")), pid };
        fs::create_dir(&throttled.group).with_context(|| throttled.group.display().to_string())?;
        fs::write(throttled.group.join(file), limit)?;
        fs::write(throttled.group.join("cgroup.procs"), pid.to_string())?;
        Ok(throttled)
    }
}

impl Drop for Throttled {
    fn drop(&mut self) {
        // The process may have ended.
        let _ = fs::write(self.group.with_file_name("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.group);
    }
}
