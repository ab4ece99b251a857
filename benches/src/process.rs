//! What the server processes cost, from /proc.

use std::fs;

use anyhow::{Context, Result};
use serde::Serialize;

/// The kernel counts processor time in these units for programs, whatever its own clock is (`USER_HZ`).
const TICKS_PER_SECOND: f64 = 100.0;

/// Cost of a set of processes between two moments.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(crate) struct Cost {
    /// CPU time in user and kernel mode, seconds.
    pub(crate) cpu_seconds: f64,
    /// Bytes handed to the block layer.
    pub(crate) written_bytes: u64,
    /// Sum of the peak resident sets, bytes.
    pub(crate) peak_rss_bytes: u64,
}

/// Counts the cost of processes from `start` to `stop`.
#[derive(Debug)]
pub(crate) struct Meter {
    pids: Vec<i32>,
    cpu_ticks: u64,
    written_bytes: u64,
}

impl Meter {
    /// Begins to count, and resets the peak of the resident sets where the kernel allows it.
    pub(crate) fn start(pids: &[i32]) -> Result<Self> {
        for pid in pids {
            // 5 resets VmHWM (proc(5), clear_refs). Without the right to do so the peak is the one since the process began.
            let _ = std::fs::write(format!("/proc/{pid}/clear_refs"), "5");
        }
        let (cpu_ticks, written_bytes, _) = read(pids)?;
        Ok(Self { pids: pids.to_vec(), cpu_ticks, written_bytes })
    }

    /// The cost since the start; nothing when no process was named.
    pub(crate) fn stop(&self) -> Result<Option<Cost>> {
        if self.pids.is_empty() {
            return Ok(None);
        }
        let (cpu_ticks, written_bytes, peak_rss_bytes) = read(&self.pids)?;
        Ok(Some(Cost {
            cpu_seconds: (cpu_ticks - self.cpu_ticks) as f64 / TICKS_PER_SECOND,
            written_bytes: written_bytes.saturating_sub(self.written_bytes),
            peak_rss_bytes,
        }))
    }
}

/// The sums of processor ticks, written bytes and peak resident bytes.
fn read(pids: &[i32]) -> Result<(u64, u64, u64)> {
    let mut sum = (0, 0, 0);
    for &pid in pids {
        let file = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}"));
        let stat = file("stat").with_context(|| format!("no process {pid}"))?;
        // The name of the program, which is in brackets, may contain anything. utime and stime are fields 14 and 15.
        let fields = stat.rsplit_once(')').context("/proc/PID/stat has another form")?.1;
        let ticks = fields.split_whitespace().skip(11).take(2);
        sum.0 += ticks.map(|ticks| ticks.parse::<u64>()).sum::<Result<u64, _>>()?;
        // Only the owner of a process may read this.
        sum.1 += file("io").ok().and_then(|io| field(&io, "write_bytes:")).unwrap_or(0);
        sum.2 += field(&file("status")?, "VmHWM:").unwrap_or(0) * 1024;
    }
    Ok(sum)
}

/// The number behind a name in a list of names and values.
fn field(text: &str, name: &str) -> Option<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cost_of_this_process_is_counted() {
        let meter = Meter::start(&[std::process::id() as i32]).expect("this process");
        let began = std::time::Instant::now();
        // Two ticks, so that at least one is counted.
        while meter.stop().expect("this process").expect("a cost").cpu_seconds == 0.0 {
            assert!(began.elapsed().as_secs() < 60, "no processor time is counted");
        }
        assert!(meter.stop().expect("this process").expect("a cost").peak_rss_bytes > 0);
    }
}
