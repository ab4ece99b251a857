//! SARIF as Trivy and Grype write it. The format has no fields for packages, so both put lines such as `Package: openssl` into
//! its texts.

use super::content::Report;
use super::json::Json;
use super::tables::{Severity, Vulnerability};

pub(super) fn read(runs: Json<'_>, report: &mut Report) {
    runs.each(|run| {
        let [tool, results, properties] = run.fields(["tool", "results", "properties"]);
        let [name, rules] = tool.get("driver").fields(["name", "rules"]);
        let name = name.text().to_lowercase();
        // Grype has a rule for each package and vulnerability. Trivy only has one for each vulnerability.
        let (entries, field) = match name.as_str() {
            "trivy" => (results, "message"),
            "grype" => (rules, "help"),
            _ => return,
        };
        report.summary.format = "SARIF";
        report.set_tool(&name);
        let [names, id] = properties.fields(["repoDigests", "imageID"]);
        report.set_image(&names.joined(Json::text), &id.text());
        let mut has_others = false;
        entries.each(|entry| has_others |= !add(&entry.get(field).get("text").text(), report));
        // Otherwise, it may only be a search for secrets or for mistakes in configurations.
        if !has_others && results.is_list() {
            report.mark_as_scan();
        }
    });
}

/// Returns whether the text is about a vulnerability.
fn add(text: &str, report: &mut Report) -> bool {
    let after = |labels: &[&str]| {
        text.lines().find_map(|line| labels.iter().find_map(|label| line.strip_prefix(label))).unwrap_or_default()
    };
    let id = after(&["Vulnerability "]);
    if !id.is_empty() {
        report.add_finding(Vulnerability {
            severity: Severity::of(after(&["Severity:"])),
            id,
            aliases: "",
            package: after(&["Package:"]),
            version: after(&["Installed Version:", "Version:"]),
            fixed: after(&["Fixed Version:", "Fix Version:"]),
        });
    }
    !id.is_empty()
}
