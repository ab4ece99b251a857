//! `flotilla search`, and the searches of `flotilla running`: which images are affected.

use std::process::ExitCode;

use reqwest::{Method, RequestBuilder};

use super::options::Query;
use crate::client::api::{self, accepted};
use crate::terminal::input::success_if_complete;
use crate::terminal::output::{self, table};
use crate::trust::inspection::index::{ExposedImage, Exposure, Question};
use crate::values::text::first_of;

/// How many of the images that could not be judged `flotilla running` names. The JSON output has all.
const UNKNOWN_MAX: usize = 20;

/// How many tags of an image a table names, beside the one in its name.
const TAGS_MAX: usize = 3;

const CHANGED: &str = "the answer has changed while it was read: search again, or narrow the search with --path";

/// Find the images with a vulnerability, a package, a commit, a layer or a base.
///
/// Searches all images that have a tag or run, as far as you may pull them. Those that run come first; that needs the
/// permission `audit`, or owning their team.
///
/// The exit status is 3 if an image could not be judged, if a cluster is missing from the result, or if there are no images.
///
/// Example: `flotilla search CVE-2021-44228`
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("question").required(true))]
pub(super) struct Search {
    /// A vulnerability, a package, a commit, a layer or a base, if its form says which
    #[arg(group = "question", value_parser = Question::guess)]
    text: Option<Question>,

    /// The images whose scans have this vulnerability, such as CVE-2026-1234
    #[arg(long, group = "question", value_name = "ID", value_parser = Question::vulnerability)]
    cve: Option<Question>,

    /// The images with a package whose name contains this text. NAME@VERSION also compares the beginning of the version
    #[arg(long, group = "question", value_name = "NAME", value_parser = Question::package)]
    package: Option<Question>,

    /// The images with findings of this severity or worse: critical, high, medium or low
    #[arg(long, group = "question", value_name = "SEVERITY", value_parser = Question::severity)]
    severity: Option<Question>,

    /// The images whose provenance, labels or tags name this commit, with at least 7 digits
    #[arg(long, group = "question", value_name = "DIGITS", value_parser = Question::commit)]
    commit: Option<Question>,

    /// The images with this layer. The first 12 digits of its digest are enough
    #[arg(long, group = "question", value_name = "DIGEST", value_parser = Question::layer)]
    layer: Option<Question>,

    /// The images that are built on one that has or had this name, such as debian:12
    #[arg(long, group = "question", value_name = "IMAGE", value_parser = Question::base)]
    base: Option<Question>,

    /// Only the repositories in this path, such as a team's
    #[arg(long, value_name = "PATH")]
    path: Option<String>,

    /// Also list the images that could not be judged, with the reasons
    #[arg(long)]
    unknown: bool,

    #[command(flatten)]
    query: Query,
}

impl Search {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let questions = [&self.text, &self.cve, &self.package, &self.severity, &self.commit, &self.layer, &self.base];
        let Some(question) = questions.into_iter().flatten().next() else { anyhow::bail!("name what to search for") };
        let found = api::run(self.ask(question))?;
        self.query.show(&found, |found| {
            let mut text = in_words(found, question, usize::MAX);
            if found.omitted.unknown > 0 {
                text.push_str("\nAdd --unknown to list the images that could not be judged.");
            }
            text
        })?;
        Ok(success_if_complete(found.is_complete() && found.total > 0))
    }

    /// Reads all pages of the answer.
    async fn ask(&self, question: &Question) -> anyhow::Result<Exposure> {
        let mut found = self.page(question, false, 0).await?;
        while found.omitted.affected > 0 {
            let next = self.page(question, false, found.affected.len()).await?;
            anyhow::ensure!(next.affected_count() == found.affected_count() && !next.affected.is_empty(), CHANGED);
            found.omitted.affected = found.omitted.affected.saturating_sub(next.affected.len() as u64);
            found.affected.extend(next.affected);
        }
        // While a node builds its index, this list shrinks from one request to the next.
        while self.unknown && found.omitted.unknown > 0 {
            let next = self.page(question, true, found.unknown.len()).await?;
            if next.unknown.is_empty() {
                break;
            }
            found.omitted.unknown = found.omitted.unknown.saturating_sub(next.unknown.len() as u64);
            found.unknown.extend(next.unknown);
        }
        Ok(found)
    }

    async fn page(&self, question: &Question, unknown: bool, skip: usize) -> anyhow::Result<Exposure> {
        let fill = |request: RequestBuilder| {
            let request = request.query(&[question.parameter()]).query(&[("path", &self.path)]);
            request.query(&[("unknown", unknown)]).query(&[("skip", skip)])
        };
        let response = self.query.node.open(Method::GET, "/api/v1/search", fill).await?;
        Ok(accepted(response).await?.json().await?)
    }
}

/// Asks a node about the images that run, and prints its answer.
pub(super) async fn running(query: &Query, question: &Question, cluster: Option<&str>) -> anyhow::Result<ExitCode> {
    let fill = |request: RequestBuilder| request.query(&[question.parameter()]).query(&[("cluster", cluster)]);
    let found: Exposure =
        accepted(query.node.open(Method::GET, "/api/v1/running/search", fill).await?).await?.json().await?;
    query.show(&found, |found| in_words(found, question, UNKNOWN_MAX))?;
    // Most clusters run some images without a scan. But one that is not indexed may have a scan with this very finding.
    Ok(success_if_complete(found.warnings.is_empty() && found.gaps.not_indexed == 0))
}

fn in_words(found: &Exposure, question: &Question, unknown_max: usize) -> String {
    let affected = match question {
        Question::Commit(_) | Question::Layer(_) | Question::Base(_) => images(&found.affected),
        _ => matches(&found.affected, question),
    };
    let tables = [affected, unknown(&found.unknown, unknown_max)].into_iter().flatten();
    Vec::from_iter(tables.chain([[found.summary(question), found.caveats(question)].concat().join("\n")])).join("\n\n")
}

/// Its name, its digest, and its other tags.
fn name(one: &ExposedImage) -> String {
    let mut name = match one.digest {
        Some(digest) if !one.image.contains('@') => format!("{}@{digest}", one.image),
        _ => one.image.clone(),
    };
    let others = Vec::from_iter(one.tags.iter().filter(|tag| !one.image.ends_with(&format!(":{tag}"))));
    if one.other_tags > 0 {
        name.push_str(&format!(" ({} other tags)", others.len() as u64 + one.other_tags));
    } else if !others.is_empty() {
        name.push_str(&format!(" ({})", first_of(&others, TAGS_MAX)));
    }
    name
}

/// For a table: when a report was made, or when it was attached if it does not say.
pub(super) fn made(time: &str, is_undated: bool) -> String {
    if is_undated { format!("attached {}", output::time(time)) } else { output::time(time) }
}

fn users(one: &ExposedImage) -> String {
    if one.used_by.is_empty() { "-".to_owned() } else { one.used_by.join(", ") }
}

fn matches(images: &[ExposedImage], question: &Question) -> Option<String> {
    let mut table = table(["image", "package", "severity", "fixed in", "report", "used by"]).verdict(&["severity"]);
    for (one, found) in images.iter().flat_map(|one| one.matches.iter().map(move |found| (one, found))) {
        let by = if found.signers.is_empty() {
            "unverified".to_owned()
        } else {
            format!("by {}", found.signers.join(" and "))
        };
        let id = if matches!(question, Question::Severity(_)) { format!(" ({})", found.id) } else { String::new() };
        table.add_row([
            name(one),
            found.in_words(),
            found.severity.map_or("-".to_owned(), |severity| format!("{severity}{id}")),
            if found.fixed.is_empty() { "-".to_owned() } else { found.fixed.clone() },
            format!("{}, {by}", made(&found.time, found.is_undated)),
            users(one),
        ]);
    }
    (!table.is_empty()).then(|| table.trim_fmt())
}

/// A table of the images with a commit, a layer or a base.
pub(super) fn images(images: &[ExposedImage]) -> Option<String> {
    let mut table = table(["image", "has", "used by"]);
    for one in images {
        let evidence = match (&one.commit, &one.base) {
            (Some(commit), _) if commit.is_verified => format!("{:.12} in its verified {}", commit.text, commit.source),
            (Some(commit), _) if commit.source == "tag" => format!("the tag {}", commit.text),
            (Some(commit), _) => format!("{:.12} in its {}, unverified", commit.text, commit.source),
            (None, Some(base)) => format!("the base {}", base.in_words()),
            (None, None) => "the layer".to_owned(),
        };
        table.add_row([name(one), evidence, users(one)]);
    }
    (!table.is_empty()).then(|| table.trim_fmt())
}

fn unknown(images: &[ExposedImage], max: usize) -> Option<String> {
    let mut table = table(["unknown", "why", "used by"]);
    for one in images.iter().take(max) {
        table.add_row([name(one), one.gap.clone().unwrap_or_default(), users(one)]);
    }
    let more = if images.len() > max { "\n … and more; --json lists all" } else { "" };
    (!table.is_empty()).then(|| table.trim_fmt() + more)
}
