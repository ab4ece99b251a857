//! `flotilla running --cve`, `--package` and `--severity`: which images that run are affected.

use std::process::ExitCode;

use reqwest::{Method, RequestBuilder};

use super::inspect::made;
use super::options::Query;
use crate::admission::workloads::{ExposedImage, Exposure};
use crate::client::api::accepted;
use crate::registry::image::ShortDigest;
use crate::terminal::input::success_if_complete;
use crate::terminal::output::table;
use crate::trust::scans::Question;

/// How many of the images without a report are named. The JSON output has all.
const UNKNOWN_MAX: usize = 20;

/// Asks a node, and prints its answer.
pub(super) async fn search(query: &Query, question: &Question, cluster: Option<&str>) -> anyhow::Result<ExitCode> {
    let parameter = match question {
        Question::Vulnerability(id) => ("cve", id.clone()),
        Question::Package(..) => ("package", question.to_string()),
        Question::Severity(severity) => ("severity", severity.to_string()),
    };
    let fill = |request: RequestBuilder| request.query(&[parameter]).query(&[("cluster", cluster)]);
    let found = accepted(query.node.open(Method::GET, "/api/v1/running/search", fill).await?).await?.json().await?;
    query.show(&found, |found: &Exposure| {
        let tables = [affected(found, question), unknown(found)].into_iter().flatten();
        Vec::from_iter(tables.chain([found.summary(question).join("\n")])).join("\n\n")
    })?;
    Ok(success_if_complete(found.warnings.is_empty()))
}

fn name(one: &ExposedImage) -> String {
    match one.digest {
        Some(digest) if !one.image.contains('@') => format!("{}@{}", one.image, ShortDigest::text_of(&digest)),
        _ => one.image.clone(),
    }
}

fn affected(found: &Exposure, question: &Question) -> Option<String> {
    let mut table = table(["image", "package", "severity", "fixed in", "report", "used by"]);
    for (one, found) in found.affected.iter().flat_map(|one| one.matches.iter().map(move |found| (one, found))) {
        let by = if found.signers.is_empty() {
            "unverified".to_owned()
        } else {
            format!("by {}", found.signers.join(" and "))
        };
        let id = if matches!(question, Question::Severity(_)) { format!(" ({})", found.id) } else { String::new() };
        table.add_row([
            name(one),
            format!("{} {}", found.package, found.version),
            found.severity.map_or("-".to_owned(), |severity| format!("{severity}{id}")),
            if found.fixed.is_empty() { "-".to_owned() } else { found.fixed.clone() },
            format!("{}, {by}", made(&found.time, found.is_undated)),
            one.used_by.join(", "),
        ]);
    }
    (!table.is_empty()).then(|| table.trim_fmt())
}

fn unknown(found: &Exposure) -> Option<String> {
    let mut table = table(["unknown", "why", "used by"]);
    for one in found.unknown.iter().take(UNKNOWN_MAX) {
        table.add_row([name(one), one.gap.clone().unwrap_or_default(), one.used_by.join(", ")]);
    }
    let more = if found.unknown.len() > UNKNOWN_MAX { "\n … and more; --json lists all" } else { "" };
    (!table.is_empty()).then(|| table.trim_fmt() + more)
}
