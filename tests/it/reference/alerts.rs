//! The reference of the alerts, from the rules that the chart installs.

use std::process::Command;

use anyhow::{Result, ensure};
use chaos_tests::generated::{self, link, table};
use chaos_tests::tools;
use serde_json::Value;

use super::schema::{elements, text};

/// The labels that select one installation. They would only obscure the thresholds.
const SELECTORS: [&str; 2] = [r#"namespace="flotilla", job="flotilla""#, r#"namespace="flotilla""#];

#[test]
#[ignore = "needs test tools"]
fn the_manual_describes_every_alert() -> Result<()> {
    let [helm] = tools::find(["helm"])?;
    let arguments = "template flotilla . -n flotilla -f ci/everything.yaml --show-only templates/alerts.yaml";
    let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart");
    let output = Command::new(helm).current_dir(chart).args(arguments.split(' ')).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let rules: Value = serde_saphyr::from_str(&String::from_utf8(output.stdout)?)?;

    let mut index = Vec::new();
    let mut sections = String::new();
    for rule in elements(&rules["spec"]["groups"]).flat_map(|group| elements(&group["rules"])) {
        let [name, severity, delay] = [&rule["alert"], &rule["labels"]["severity"], &rule["for"]].map(text);
        let [summary, advice] = ["summary", "description"].map(|key| filled(text(&rule["annotations"][key])));
        index.push([link(name, name), severity.to_owned(), format!("`{delay}`"), summary.clone()]);
        sections += &format!("## {name}\n\n{summary}\n\nFires with the severity `{severity}` after `{delay}` of ");
        sections += &condition(text(&rule["expr"]));
        sections += &format!("**What to do:** {advice}\n\n");
    }
    let index = table(["Alert", "Severity", "After", "Summary"], index);
    generated::part("docs/alerts.md", "alerts", &(index + sections.as_str()))
}

/// The problems that an expression lists, or else the expression.
fn condition(expression: &str) -> String {
    let Some((_, listed)) = expression.split_once("flotilla_problems").and_then(|(_, it)| it.split_once("name=~\""))
    else {
        let expression = SELECTORS.iter().fold(expression.to_owned(), |it, labels| it.replace(labels, ""));
        let expression = expression.replace("{, ", "{").replace(", }", "}").replace("{}", "");
        return format!("this condition:\n\n```text\n{expression}\n```\n\n");
    };
    let problems = Vec::from_iter(listed.split('"').next().unwrap_or_default().split('|'));
    let which = if problems.len() == 1 { "this [problem]" } else { "any of these [problems]" };
    format!("{which}(reference/problems.md#problems): `{}`.\n\n", problems.join("`, `"))
}

/// An annotation with placeholders instead of Prometheus's templates.
fn filled(annotation: &str) -> String {
    let annotation = annotation.replace(": {{ $labels.name }}", "").replace("{{ $labels.pod }}", "POD");
    let annotation = annotation.replace("{{ $labels.member }}", "NODE").replace("{{ $labels.cause }}", "CAUSE");
    let annotation = annotation.replace("{{ $value | humanize1024 }}B", "N bytes");
    annotation.replace("{{ $value | humanizeDuration }}", "N days").replace("{{ $value }}", "N")
}
