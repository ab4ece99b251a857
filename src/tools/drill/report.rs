//! The report of a drill, as JSON and as text. All times are in milliseconds. Points in time are measured from the
//! start of the drill.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::terminal::output::{is_fitted, table};
use crate::values::timestamp::duration;

/// The maximum number of examples for each kind of problem.
pub(crate) const MAX_EXAMPLES: usize = 10;

/// The report of a drill.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Report {
    /// Whether every objective was met, the command succeeded and the cluster recovered.
    pub(crate) passed: bool,
    /// The command that caused the failure.
    pub(crate) command: Vec<String>,
    /// The random id of the drill. Its repositories were `drill/<run>/…`.
    pub(crate) run: String,
    /// In RFC 3339 format.
    pub(crate) started_at: String,
    pub(crate) objectives: Vec<ObjectiveResult>,
    /// Problems with the command and the recovery.
    pub(crate) problems: Vec<String>,
    pub(crate) operations: Vec<Operations>,
    /// The first operations that did not succeed.
    pub(crate) troubles: Vec<TroubleSeen>,
    pub(crate) without_push: LongestGap,
    pub(crate) without_pull: LongestGap,
    pub(crate) read_back: ReadBack,
    pub(crate) tag_reads: TagReads,
    /// Only with `--through-url`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) requests: Option<Requests>,
}

/// The single requests of all operations.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Requests {
    pub(crate) sent: u64,
    /// Requests with an error, a wrong response, or no response in time.
    pub(crate) failed: u64,
    /// The longest period, from the start of its first failed request to the start of its last one.
    pub(crate) failing_for_ms: f64,
    /// The longest duration of a successful request.
    pub(crate) slowest_ok_ms: f64,
    /// The first periods in which requests failed.
    pub(crate) periods: Vec<FailingPeriod>,
}

/// Failed requests that began shortly after each other.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct FailingPeriod {
    pub(crate) first_at_ms: f64,
    pub(crate) last_at_ms: f64,
    pub(crate) failed: u64,
}

/// The unit of a limit and its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Unit {
    Ms,
    Count,
}

/// An objective and its result.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct ObjectiveResult {
    pub(crate) name: String,
    pub(crate) unit: Unit,
    /// The maximum that meets the objective.
    pub(crate) limit: f64,
    /// `None` if it could not be measured. This does not meet any objective.
    pub(crate) value: Option<f64>,
    pub(crate) met: bool,
}

/// The operations of one kind, from the beginning of «before» to the end of «after».
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Operations {
    pub(crate) kind: String,
    pub(crate) ok: u64,
    /// They had no effect.
    pub(crate) failed: u64,
    /// They may have taken effect, or may do so later.
    pub(crate) unknown: u64,
    pub(crate) before: Option<Latency>,
    /// For operations that were in progress during the failure at any time.
    pub(crate) during: Option<Latency>,
    pub(crate) after: Option<Latency>,
}

/// Durations of successful operations.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Latency {
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
}

/// An operation that did not succeed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct TroubleSeen {
    pub(crate) at_ms: f64,
    pub(crate) kind: String,
    pub(crate) reason: String,
}

/// The longest time without a success.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(crate) struct LongestGap {
    pub(crate) longest_ms: f64,
    pub(crate) began_at_ms: f64,
}

/// The result of reading all acknowledged pushes from every node, by tag and by digest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct ReadBack {
    pub(crate) pushes: u64,
    pub(crate) nodes: u64,
    /// Pushes that at least one node did not return completely.
    pub(crate) lost: u64,
    pub(crate) examples: Vec<String>,
}

/// The results of reading a tag that moves constantly.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct TagReads {
    /// Reads without a warning that they may be stale.
    pub(crate) judged: u64,
    /// Reads with such a warning.
    pub(crate) warned: u64,
    /// Judged reads that returned an old version.
    pub(crate) stale: u64,
    pub(crate) examples: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{}: {}", if self.passed { "PASSED" } else { "FAILED" }, self.command.join(" "))?;
        self.problems.iter().try_for_each(|problem| writeln!(out, "  {problem}"))?;
        for ObjectiveResult { name, unit, limit, value, met } in &self.objectives {
            let amount = |value: f64| match unit {
                Unit::Ms => time(value),
                Unit::Count => value.to_string(),
            };
            let value = value.map_or("not measured".to_owned(), amount);
            let verdict = if *met { "met" } else { "NOT MET" };
            writeln!(out, "  {name}: {value} (limit {}), {verdict}", amount(*limit))?;
        }
        let mut table = table(["operation", "ok", "failed", "unknown", "p50/p99 before", "during", "after"]);
        for Operations { kind, ok, failed, unknown, before, during, after } in &self.operations {
            let [before, during, after] = [before, during, after].map(|latency| {
                latency
                    .as_ref()
                    .map_or("-".to_owned(), |Latency { p50_ms, p99_ms }| format!("{}/{}", time(*p50_ms), time(*p99_ms)))
            });
            table.add_row([kind, &ok.to_string(), &failed.to_string(), &unknown.to_string(), &before, &during, &after]);
        }
        if is_fitted() {
            // Together they are too wide, and a drill is not run again just to see the rest.
            let counts = table.internal(&["p50/p99 before", "during", "after"]);
            writeln!(out, "\n{}", counts.trim_fmt())?;
            table = counts.internal(&["ok", "failed", "unknown"]);
        }
        writeln!(out, "\n{}\n", table.trim_fmt())?;
        self.requests.iter().try_for_each(|requests| write!(out, "{requests}"))?;
        for (what, gap) in [("push", &self.without_push), ("pull", &self.without_pull)] {
            writeln!(
                out,
                "Longest time without a successful {what}: {}, {:.1} s after the start.",
                time(gap.longest_ms),
                gap.began_at_ms / 1_000.0
            )?;
        }
        let ReadBack { pushes, nodes, lost, examples } = &self.read_back;
        let source = if self.requests.is_some() { "through the URL".to_owned() } else { format!("from {nodes} nodes") };
        writeln!(out, "{pushes} acknowledged pushes read {source}: {lost} lost.")?;
        examples.iter().try_for_each(|example| writeln!(out, "  {example}"))?;
        let TagReads { judged, warned, stale, examples } = &self.tag_reads;
        let warned = match warned {
            0 => String::new(),
            _ => format!(" {warned} more came with a warning that they may be stale."),
        };
        writeln!(out, "{judged} reads of a moving tag: {stale} stale.{warned}")?;
        examples.iter().try_for_each(|example| writeln!(out, "  {example}"))?;
        if !self.troubles.is_empty() {
            writeln!(
                out,
                "First operations that did not succeed, and when they ended (`unknown` ones may still have taken effect):"
            )?;
        }
        self.troubles.iter().try_for_each(|TroubleSeen { at_ms, kind, reason }| {
            writeln!(out, "  {:.2} s  {kind}: {reason}", at_ms / 1_000.0)
        })
    }
}

impl fmt::Display for Requests {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sent, failed, failing_for_ms, slowest_ok_ms, periods } = self;
        let lasting =
            if *failed > 1 { format!(", for up to {} at a time", time(*failing_for_ms)) } else { String::new() };
        let slowest = time(*slowest_ok_ms);
        writeln!(out, "{failed} of {sent} requests failed{lasting}. The slowest successful one took {slowest}.")?;
        periods.iter().try_for_each(|FailingPeriod { first_at_ms, last_at_ms, failed }| {
            let first = first_at_ms / 1_000.0;
            let last = last_at_ms / 1_000.0;
            writeln!(out, "  {failed} began between {first:.1} s and {last:.1} s after the start")
        })
    }
}

/// Formats a time with about three digits.
fn time(ms: f64) -> String {
    match ms {
        ms if ms < 100.0 => format!("{ms:.1} ms"),
        ms if ms < 1_000.0 => format!("{ms:.0} ms"),
        ms if ms < 60_000.0 => format!("{:.2} s", ms / 1_000.0),
        ms => duration(Duration::from_secs((ms / 1_000.0) as u64)),
    }
}

/// A duration in milliseconds.
pub(crate) fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_a_unit_that_fits() {
        assert_eq!(
            [0.4, 99.94, 500.4, 1_812.25, 90_000.0].map(time),
            ["0.4 ms", "99.9 ms", "500 ms", "1.81 s", "1m 30s"]
        );
    }
}
