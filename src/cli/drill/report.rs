//! The report of a drill, as JSON and as text. All times are in milliseconds. Points in time are measured from the
//! start of the drill.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use crate::cli::output::table;
use crate::values::timestamp::duration;

/// The maximum number of examples for each kind of problem.
pub(super) const MAX_EXAMPLES: usize = 10;

/// The report of a drill.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Report {
    /// Whether every objective was met, the command succeeded and the cluster recovered.
    pub(super) passed: bool,
    /// The command that caused the failure.
    pub(super) command: Vec<String>,
    /// The random id of the drill. Its repositories were `drill/<run>/…`.
    pub(super) run: String,
    /// In RFC 3339 format.
    pub(super) started_at: String,
    pub(super) objectives: Vec<ObjectiveResult>,
    /// Problems with the command and the recovery.
    pub(super) problems: Vec<String>,
    pub(super) operations: Vec<Operations>,
    /// The first operations that did not succeed.
    pub(super) troubles: Vec<TroubleSeen>,
    pub(super) without_push: LongestGap,
    pub(super) without_pull: LongestGap,
    pub(super) read_back: ReadBack,
    pub(super) tag_reads: TagReads,
    /// Only with `--through-url`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) requests: Option<Requests>,
}

/// The single requests of all operations.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Requests {
    pub(super) sent: u64,
    /// Requests with an error, a wrong response, or no response in time.
    pub(super) failed: u64,
    /// The longest period, from the start of its first failed request to the start of its last one.
    pub(super) failing_for_ms: f64,
    /// The longest duration of a successful request.
    pub(super) slowest_ok_ms: f64,
    /// The first periods in which requests failed.
    pub(super) periods: Vec<FailingPeriod>,
}

/// Failed requests that began shortly after each other.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct FailingPeriod {
    pub(super) first_at_ms: f64,
    pub(super) last_at_ms: f64,
    pub(super) failed: u64,
}

/// The unit of a limit and its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Unit {
    Ms,
    Count,
}

/// An objective and its result.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct ObjectiveResult {
    pub(super) name: String,
    pub(super) unit: Unit,
    /// The maximum that meets the objective.
    pub(super) limit: f64,
    /// `None` if it could not be measured. This does not meet any objective.
    pub(super) value: Option<f64>,
    pub(super) met: bool,
}

/// The operations of one kind, from the beginning of «before» to the end of «after».
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Operations {
    pub(super) kind: String,
    pub(super) ok: u64,
    /// They had no effect.
    pub(super) failed: u64,
    /// They may have taken effect, or may do so later.
    pub(super) unknown: u64,
    pub(super) before: Option<Latency>,
    /// For operations that were in progress during the failure at any time.
    pub(super) during: Option<Latency>,
    pub(super) after: Option<Latency>,
}

/// Durations of successful operations.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct Latency {
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
}

/// An operation that did not succeed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct TroubleSeen {
    pub(super) at_ms: f64,
    pub(super) kind: String,
    pub(super) reason: String,
}

/// The longest time without a success.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(super) struct LongestGap {
    pub(super) longest_ms: f64,
    pub(super) began_at_ms: f64,
}

/// The result of reading all acknowledged pushes from every node, by tag and by digest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct ReadBack {
    pub(super) pushes: u64,
    pub(super) nodes: u64,
    /// Pushes that at least one node did not return completely.
    pub(super) lost: u64,
    pub(super) examples: Vec<String>,
}

/// The results of reading a tag that moves constantly.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct TagReads {
    /// Reads without a warning that they may be stale.
    pub(super) judged: u64,
    /// Reads with such a warning.
    pub(super) warned: u64,
    /// Judged reads that returned an old version.
    pub(super) stale: u64,
    pub(super) examples: Vec<String>,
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
pub(super) fn millis(duration: Duration) -> f64 {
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
