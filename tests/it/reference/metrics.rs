//! The reference of the metrics, from what a node serves.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::generated::{self, table};

use crate::surface::read;

const PAGE: &str = "docs/metrics.md";

/// Headings, with the first words of the metrics that belong under them.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Health", &["node", "problems", "panics", "peer", "tls"]),
    ("Requests", &["http", "upload", "watchers", "hook", "follow", "access"]),
    ("Raft", &["raft"]),
    ("Disks and copies", &["blob", "blobs", "cross", "disk", "index", "passing", "quotas", "repositories", "staging"]),
    ("Scrub", &["scrub"]),
    ("Upstreams", &["upstream"]),
    ("Admission and Kubernetes", &["admission", "blocks", "running"]),
];

/// Compares the manual with the metrics of a node that uses all features.
pub(crate) fn compare(served: &str) -> Result<()> {
    let comments = |kind| served.lines().filter_map(move |line| line.strip_prefix(kind)?.split_once(' '));
    let manual = read(PAGE)?;
    let mut groups = GROUPS.map(|_| Vec::new());
    for ((name, help), (_, kind)) in comments("# HELP ").zip(comments("# TYPE ")) {
        let word = name.split('_').nth(1).unwrap_or_default();
        let group = GROUPS.iter().position(|(_, words)| words.contains(&word)).context(name.to_owned())?;
        let name = if kind == "counter" { format!("{name}_total") } else { name.to_owned() };
        let labels = labels(served, &if kind == "histogram" { format!("{name}_count") } else { name.clone() });
        for label in &labels {
            ensure!(manual.contains(&format!("\n| {label} |")), "{PAGE} does not explain the label {label}");
        }
        let labels = Vec::from_iter(labels).join(", ");
        let help = help.trim_end_matches('.').to_owned();
        groups[group].push([format!("`{name}`"), kind.to_owned(), labels, help]);
    }
    let sections = GROUPS.iter().zip(groups).map(|((heading, _), mut rows)| {
        rows.sort();
        format!("## {heading}\n\n{}", table(["Metric", "Type", "Labels", "Meaning"], rows))
    });
    generated::part(PAGE, "metrics", &String::from_iter(sections))
}

/// The names of the labels of a series, as code.
fn labels(served: &str, series: &str) -> BTreeSet<String> {
    let samples = served.lines().filter_map(|line| line.strip_prefix(series)?.strip_prefix('{'));
    let labels = samples.flat_map(|sample| sample.split("\",")).filter_map(|label| label.split_once('='));
    labels.map(|(name, _)| format!("`{name}`")).collect()
}
