//! From samples to medians, ratios, a table and JSON.

use std::{collections::BTreeSet, fmt};

use comfy_table::{CellAlignment, Table, presets::ASCII_MARKDOWN};
use serde::Serialize;

use crate::{measure::Tally, workload::Unit};

const MIB: f64 = (1 << 20) as f64;

/// One round on one registry, in the units that are printed.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Sample {
    /// Operations that succeeded.
    pub(crate) operations: u64,
    /// Operations that failed.
    pub(crate) errors: u64,
    /// The first few failures.
    pub(crate) error_texts: Vec<String>,
    /// Content bytes moved.
    pub(crate) bytes: u64,
    /// Wall time, seconds.
    pub(crate) seconds: f64,
    /// Operations or MiB per second.
    pub(crate) rate: f64,
    /// Median latency of an operation, milliseconds.
    pub(crate) p50_ms: f64,
    /// 99th percentile of it, milliseconds.
    pub(crate) p99_ms: f64,
    /// CPU of the server processes per operation or per MiB, milliseconds.
    pub(crate) server_cpu_ms: Option<f64>,
    /// Sum of the peak resident sets of the server processes, MiB.
    pub(crate) server_rss_mib: Option<f64>,
    /// Bytes that the server processes wrote to disk, MiB.
    pub(crate) server_written_mib: Option<f64>,
    /// CPU of this program per operation or per MiB, milliseconds.
    pub(crate) client_cpu_ms: f64,
    /// Things worth knowing that are no errors.
    pub(crate) notes: Vec<String>,
}

impl Sample {
    /// The figures of a round.
    pub(crate) fn of(tally: &Tally, unit: Unit) -> Self {
        let seconds = tally.elapsed.as_secs_f64();
        let work = match unit {
            Unit::Operation => tally.operations as f64,
            Unit::Byte => tally.bytes as f64 / MIB,
        };
        let quantile_ms = |quantile| tally.latencies.value_at_quantile(quantile) as f64 / 1000.0;
        Self {
            operations: tally.operations,
            errors: tally.errors,
            error_texts: tally.error_texts.clone(),
            bytes: tally.bytes,
            seconds,
            rate: work / seconds,
            p50_ms: quantile_ms(0.5),
            p99_ms: quantile_ms(0.99),
            server_cpu_ms: tally.server.map(|cost| cost.cpu_seconds * 1000.0 / work),
            server_rss_mib: tally.server.map(|cost| cost.peak_rss_bytes as f64 / MIB),
            server_written_mib: tally.server.map(|cost| cost.written_bytes as f64 / MIB),
            client_cpu_ms: tally.client_cpu_seconds * 1000.0 / work,
            notes: tally.notes.clone(),
        }
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:.1}/s p50 {:.2} ms p99 {:.2} ms", self.rate, self.p50_ms, self.p99_ms)?;
        match self.errors {
            0 => Ok(()),
            errors => write!(formatter, ", {errors} ERRORS, first: {}", self.error_texts.join(" | ")),
        }
    }
}

/// All samples of one case; the outer list follows the registries.
#[derive(Debug, Serialize)]
pub(crate) struct CaseReport {
    /// Name of the case.
    pub(crate) case: String,
    /// What its rate counts.
    pub(crate) unit: Unit,
    /// Per registry, per round.
    pub(crate) samples: Vec<Vec<Sample>>,
}

type Figure = fn(&Sample) -> Option<f64>;

/// What is shown of a case: name, whether more is better, and how to get it.
const FIGURES: [(&str, &str, Figure); 7] = [
    ("rate", "more", |sample| Some(sample.rate)),
    ("p50 ms", "less", |sample| Some(sample.p50_ms)),
    ("p99 ms", "less", |sample| Some(sample.p99_ms)),
    ("server CPU ms/unit", "less", |sample| sample.server_cpu_ms),
    ("server peak RSS MiB", "less", |sample| sample.server_rss_mib),
    ("server wrote MiB", "less", |sample| sample.server_written_mib),
    ("client CPU ms/unit", "", |sample| Some(sample.client_cpu_ms)),
];

/// One line of the table.
#[derive(Debug, Serialize)]
pub(crate) struct Line {
    /// Case and figure.
    pub(crate) case: String,
    /// Name of the figure.
    pub(crate) figure: String,
    /// `more`, `less` or nothing: which is better.
    pub(crate) better: &'static str,
    /// Median of each registry.
    pub(crate) medians: Vec<f64>,
    /// Median, least and greatest of the ratios A/B, each from the two halves of one round.
    pub(crate) ratio: Option<[f64; 3]>,
}

/// The lines of one case.
pub(crate) fn lines(report: &CaseReport) -> Vec<Line> {
    let mut lines = Vec::new();
    for (figure, better, get) in FIGURES {
        let values: Vec<Vec<f64>> =
            report.samples.iter().map(|samples| samples.iter().filter_map(get).collect()).collect();
        if values.iter().any(Vec::is_empty) {
            continue;
        }
        let ratio = match values.as_slice() {
            [a, b] => {
                let mut ratios: Vec<f64> = a.iter().zip(b).filter(|(_, b)| **b > 0.0).map(|(a, b)| a / b).collect();
                ratios.sort_by(f64::total_cmp);
                (!ratios.is_empty()).then(|| [median(&ratios), ratios[0], ratios[ratios.len() - 1]])
            }
            _ => None,
        };
        let figure = match (figure, report.unit) {
            ("rate", Unit::Operation) => "rate 1/s".to_owned(),
            ("rate", Unit::Byte) => "rate MiB/s".to_owned(),
            (figure, Unit::Operation) => figure.replace("unit", "op"),
            (figure, Unit::Byte) => figure.replace("unit", "MiB"),
        };
        let medians = values.iter().map(|values| median(values)).collect();
        lines.push(Line { case: report.case.clone(), figure, better, medians, ratio });
    }
    lines
}

/// The table of all cases, as Markdown.
pub(crate) fn table(reports: &[CaseReport], labels: &[String]) -> String {
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN);
    let mut header = vec!["case".to_owned(), "figure".to_owned(), "better".to_owned()];
    header.extend(labels.iter().cloned());
    if labels.len() == 2 {
        header.push(format!("{}/{} [min–max]", labels[0], labels[1]));
    }
    let columns = header.len();
    table.set_header(header);
    for line in reports.iter().flat_map(lines) {
        let mut row = vec![line.case, line.figure, line.better.to_owned()];
        row.extend(line.medians.iter().map(|value| number(*value)));
        if columns > row.len() {
            row.push(line.ratio.map_or("–".to_owned(), |[mid, low, high]| {
                format!("{} [{}–{}]", number(mid), number(low), number(high))
            }));
        }
        table.add_row(row);
    }
    (3..columns)
        .filter_map(|index| table.column_mut(index).map(|column| column.set_cell_alignment(CellAlignment::Right)))
        .for_each(drop);
    let mut text = table.to_string();
    for (report, label) in reports.iter().flat_map(|report| labels.iter().map(move |label| (report, label))) {
        let index = labels.iter().position(|other| other == label).unwrap_or(0);
        let samples = &report.samples[index];
        let notes: BTreeSet<&String> = samples.iter().flat_map(|sample| &sample.notes).collect();
        for note in notes {
            text.push_str(&format!("\nnote: {} {label}: {note}", report.case));
        }
        let errors: u64 = samples.iter().map(|sample| sample.errors).sum();
        if errors > 0 {
            text.push_str(&format!("\nERRORS: {} {label}: {errors}", report.case));
        }
    }
    text
}

/// Summary and all samples as JSON.
pub(crate) fn json(run: &str, labels: &[String], reports: &[CaseReport]) -> serde_json::Result<String> {
    let summary: Vec<_> = reports.iter().flat_map(lines).collect();
    serde_json::to_string_pretty(
        &serde_json::json!({ "run": run, "registries": labels, "summary": summary, "cases": reports }),
    )
}

/// Requests that failed, over all cases.
pub(crate) fn errors(reports: &[CaseReport]) -> u64 {
    reports.iter().flat_map(|report| &report.samples).flatten().map(|sample| sample.errors).sum()
}

/// The middle value, or the mean of the two middle ones.
pub(crate) fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.len() % 2 == 1 { sorted[middle] } else { (sorted[middle - 1] + sorted[middle]) / 2.0 }
}

fn number(value: f64) -> String {
    match value.abs() {
        magnitude if magnitude >= 100.0 => format!("{value:.0}"),
        magnitude if magnitude >= 10.0 => format!("{value:.1}"),
        magnitude if magnitude >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_even_and_odd_counts() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
    }
}
