//! A disk whose syncs take long, or fail. strace changes what the node gets from the system.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;

use crate::cluster::Node;
use crate::process::{self, Signal};
use crate::tools;

/// The syncs of a node, until this is dropped.
#[derive(Debug)]
pub struct Syncs(Child);

impl Syncs {
    /// Each sync takes this much longer.
    pub fn slow(node: &Node, delay: Duration) -> anyhow::Result<Self> {
        Self::with(node, &format!("delay_enter={}", delay.as_micros()))
    }

    /// No sync of the process with this id ends within an hour.
    pub fn hanging(pid: u32) -> anyhow::Result<Self> {
        Self::of_process(pid, "delay_enter=3600s")
    }

    /// Each sync fails.
    pub fn failing(node: &Node) -> anyhow::Result<Self> {
        Self::with(node, "error=EIO")
    }

    fn with(node: &Node, effect: &str) -> anyhow::Result<Self> {
        Self::of_process(node.pid().with_context(|| format!("{} does not run", node.name))?, effect)
    }

    fn of_process(pid: u32, effect: &str) -> anyhow::Result<Self> {
        tools::require(&["strace"])?;
        let inject = format!("inject=fdatasync,fsync:{effect}");
        let mut command = Command::new("strace");
        command.args(["-f", "-qq", "-p", &pid.to_string(), "-e", "trace=fdatasync,fsync", "-e", &inject]);
        command.args(["-o", "/dev/null"]).stdin(Stdio::null());
        Ok(Self(process::spawn(command).context("strace")?))
    }
}

impl Drop for Syncs {
    fn drop(&mut self) {
        // strace then lets the process continue. It has ended if the process has.
        let _ = process::send(&mut self.0, Signal::Terminate);
        let _ = self.0.wait();
    }
}
