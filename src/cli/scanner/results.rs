//! `flotilla scanner status` and `wait`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use reqwest::{Method, RequestBuilder};
use tokio::time::Instant;

use crate::admission::scan_verdict::ScanVerdict;
use crate::api::scanner::ScannerStatus;
use crate::cli::options::Query;
use crate::client::api;
use crate::terminal::output::{counted, progress, table};
use crate::values::{duration, escape, timestamp};

/// Wait for the scan of an image, and print the verdict of the policies that require one.
///
/// Without such a policy, a critical finding fails the image. The exit status is 0 if it passes, 1 if it does not, and 4 if
/// there is no verdict. This only needs the permission pull.
///
/// Example: `flotilla scanner wait team/app:v1`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct WaitForScan {
    /// The image, as REPOSITORY:TAG or REPOSITORY@DIGEST
    image: String,

    /// Only use the policies and exceptions for this namespace; default: the policies of all
    #[arg(short, long)]
    namespace: Option<String>,

    /// How long to wait
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration::parse)]
    wait: Duration,

    #[command(flatten)]
    query: Query,
}

impl WaitForScan {
    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        let began = Instant::now();
        let mut verdict = self.ask(&self.image).await?;
        if verdict.pending {
            progress(format_args!("Waiting for the scan of {}.", verdict.image));
            verdict.warnings.iter().for_each(|text| progress(format_args!("Note that {}.", escape::line(text))));
        }
        while verdict.pending && began.elapsed() < self.wait {
            tokio::time::sleep(api::PAUSE).await;
            // By its digest, because another pipeline may move the tag.
            verdict = self.ask(&verdict.image).await?;
        }
        self.query.show(&verdict, verdict_text)?;
        ensure!(!verdict.pending, "there was no verdict within {}", timestamp::duration(self.wait));
        Ok(if verdict.passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    async fn ask(&self, image: &str) -> anyhow::Result<ScanVerdict> {
        let fill = |request: RequestBuilder| {
            request.query(&[("image", Some(image)), ("namespace", self.namespace.as_deref())])
        };
        let response =
            api::with_retries(async || self.query.node.attempt(Method::GET, "/api/v1/scanner/verdict", fill).await);
        Ok(response.await?.json().await?)
    }
}

fn verdict_text(verdict: &ScanVerdict) -> String {
    let rule = match Vec::from_iter(verdict.policies.iter().map(|name| format!("policy/{name}"))).join(" and ") {
        names if names.is_empty() => "the default of `deny: critical` (no policy applies)".to_owned(),
        names => names,
    };
    let result = if verdict.passed {
        "passes"
    } else if verdict.pending {
        "cannot be judged yet"
    } else {
        "fails"
    };
    let mut lines = vec![format!("{} {result} under {rule}.", verdict.image)];
    lines.extend(verdict.objections.iter().map(|text| format!("  {}", escape::line(text))));
    lines.extend(verdict.warnings.iter().map(|text| format!("  warning: {}", escape::line(text))));
    lines.join("\n")
}

pub(super) async fn status(query: &Query) -> anyhow::Result<ExitCode> {
    let status = query.print(Method::GET, "/api/v1/scanner", status_text).await?;
    Ok(if status.problem.is_none() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn status_text(status: &ScannerStatus) -> String {
    let mut lines =
        vec![status.problem.as_ref().map_or("The scanner works.".to_owned(), |problem| format!("Problem: {problem}."))];
    if let Some(report) = &status.report {
        for (name, built_ms) in [("database", report.database_ms), ("Java index", report.java_index_ms)] {
            lines.extend(
                built_ms.map(|built_ms| format!("Its {name} is from {}.", timestamp::to_second(built_ms / 1000))),
            );
        }
        if report.waiting > 0 {
            lines.push(format!("Waiting: {}.", counted(report.waiting, "image")));
        }
        lines.extend(report.unreachable.iter().map(|image| format!("Cannot scan {image}")));
    }
    lines.extend(status.running.warnings.iter().map(|warning| format!("Note that {warning}.")));
    let mut lines = Vec::from_iter(lines.iter().map(|line| escape::line(line).into_owned()));
    let images = &status.running.images;
    if images.is_empty() {
        lines.push("No image is known to be in use.".to_owned());
        return lines.join("\n");
    }
    let scanned = images.iter().filter(|image| image.gap.is_none()).count();
    let critical = images.iter().filter(|image| image.is_critical).count();
    lines.push(format!(
        "In use: {}, {scanned} with a complete scan, {critical} with critical findings.",
        counted(images.len(), "image")
    ));
    if scanned < images.len() {
        let mut gaps = table(["no complete scan", "why"]);
        gaps.add_rows(images.iter().filter_map(|image| Some([&image.image, image.gap.as_ref()?])));
        lines.push(format!("\n{}", gaps.trim_fmt()));
    }
    lines.join("\n")
}
