//! `flotilla inspect`: what is known about an image.

use bytesize::ByteSize;
use reqwest::{Method, RequestBuilder};

use super::options::Query;
use super::{image_names, search};
use crate::client::api;
use crate::client::api::accepted;
use crate::registry::image::{ImageName, ShortDigest};
use crate::terminal::output::{complain, counted, facts, table};
use crate::trust::inspection::{Fact, Inspection};
use crate::values::timestamp::ago;

/// Print who signed an image, how it was built and on which base, what its scans found, and where it runs.
///
/// `verified` means that a signer of this registry vouches for a statement. Anybody who may push could have made an
/// `unverified` one. Only the owners of its team, and accounts with `audit`, see where the image runs.
///
/// Example: `flotilla inspect shop/api:v1.9 --findings critical`
#[derive(Debug, clap::Args)]
pub(super) struct Inspect {
    /// REPOSITORY:TAG, or REPOSITORY@DIGEST with at least 12 digits
    #[arg(value_parser = image_names::image)]
    image: ImageName,

    /// List the findings of its scans: all, those of a severity, or those with this text in their id or package
    #[arg(long, value_name = "TEXT", num_args = 0..=1, default_missing_value = "")]
    findings: Option<String>,

    /// List its packages: all, or those with this text in their name
    #[arg(long, value_name = "TEXT", num_args = 0..=1, default_missing_value = "")]
    packages: Option<String>,

    #[command(flatten)]
    query: Query,
}

impl Inspect {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let lists = [("findings", &self.findings), ("packages", &self.packages)];
        let mut query = Vec::from_iter(lists.into_iter().filter_map(|(name, text)| Some((name, text.clone()?))));
        query.push(("image", self.image.to_string()));
        let found: Inspection = api::run(async {
            let fill = |request: RequestBuilder| request.query(&query);
            Ok(accepted(self.query.node.open(Method::GET, "/api/v1/inspection", fill).await?).await?.json().await?)
        })?;
        self.query.show(&found, |found| {
            let findings = self.findings.as_ref().map(|_| findings(found));
            let packages = self.packages.as_ref().map(|_| packages(found));
            let details = if findings.is_none() && packages.is_none() { attachments(found) } else { None };
            Vec::from_iter([Some(overview(found)), derived(found), details, findings, packages].into_iter().flatten())
                .join("\n\n")
        })?;
        if found.has_more_findings || found.has_more_packages {
            complain("warning: there are more rows; name a text to look for");
        }
        Ok(())
    }
}

fn overview(found: &Inspection) -> String {
    let size = found.bytes.map(|bytes| ByteSize(bytes).to_string());
    let kind = [found.kind.clone()].into_iter().chain(found.platforms.iter().cloned()).chain(size);
    let by = if found.pushed_by.is_empty() { String::new() } else { format!(" by {}", found.pushed_by) };
    let mut rows = vec![
        ("Image", format!("{}@{}", found.repository, found.digest)),
        ("Tags", found.tags.join(", ")),
        ("Kind", Vec::from_iter(kind).join(", ")),
        ("Description", found.description.clone()),
        ("Pushed", format!("{}{by}", ago(&found.pushed))),
    ];
    rows.retain(|(_, text)| !text.is_empty());
    let mut previous = None;
    for Fact { topic, text, time, is_undated, assurance, .. } in found.facts() {
        let mark = Some(assurance.word()).filter(|word| !word.is_empty()).map(|word| format!("[{word}] "));
        let time = time.map(|time| age(&time, is_undated));
        let text = Vec::from_iter(Some(text).filter(|text| !text.is_empty()).into_iter().chain(time));
        rows.push((
            if previous == Some(topic) { "" } else { topic.name() },
            format!("{}{}", mark.unwrap_or_default(), text.join(", ")),
        ));
        previous = Some(topic);
    }
    facts(&rows)
}

/// The first images that are built on it.
fn derived(found: &Inspection) -> Option<String> {
    let derived = found.lineage.as_ref()?.derived.as_ref()?;
    let count = counted(derived.affected_count(), "image");
    let mut text = format!("It is the base of {count}:\n{}", search::images(&derived.affected)?);
    if derived.omitted.affected > 0 || !derived.is_complete() {
        let name = format!("{}@{}", found.repository, ShortDigest::text_of(&found.digest));
        text.push_str(&format!("\n For the whole answer, run `flotilla search --base {name}`."));
    }
    Some(text)
}

fn attachments(found: &Inspection) -> Option<String> {
    let mut table = table(["attachment", "for", "made", "size", "manifest", "author"])
        .verdict(&["author"])
        .optional(&["size", "manifest"]);
    for one in &found.attachments {
        let place = if one.repository == found.repository { String::new() } else { format!("{}@", one.repository) };
        let author = one.objection.as_ref().map_or_else(|| one.author(), |reason| format!("does not count: {reason}"));
        let manifest = format!("{place}{}", one.manifest);
        let made = search::made(&one.time, one.is_undated);
        table.add_row([&one.title, &one.about, &made, &ByteSize(one.bytes).to_string(), &manifest, &author]);
    }
    let older =
        (found.older_attachments > 0).then(|| format!("\n … and {}", counted(found.older_attachments, "older one")));
    (!table.is_empty()).then(|| format!("{}{}", table.trim_fmt(), older.unwrap_or_default()))
}

/// How old a report is, or when it was attached if it does not say.
fn age(time: &str, is_undated: bool) -> String {
    if is_undated { format!("attached {}", ago(time)) } else { ago(time) }
}

fn report(is_verified: bool) -> &'static str {
    if is_verified { "verified" } else { "unverified" }
}

fn findings(found: &Inspection) -> String {
    let mut table = table(["severity", "id", "package", "version", "fixed in", "report", "also known as"])
        .optional(&["also known as"]);
    for one in &found.findings {
        let severity = one.severity.to_string();
        table.add_row([
            &*severity,
            &one.id,
            &one.package,
            &one.version,
            &one.fixed,
            report(one.is_verified),
            &one.aliases,
        ]);
    }
    match table.is_empty() {
        false => table.trim_fmt(),
        true if found.unscanned.is_empty() && found.unread.is_none() => "No findings to show.".to_owned(),
        true => "The findings are unknown, because there is no complete scan.".to_owned(),
    }
}

fn packages(found: &Inspection) -> String {
    let mut table = table(["package", "version", "type", "report"]);
    for one in &found.packages {
        table.add_row([&*one.name, &one.version, &one.kind, report(one.is_verified)]);
    }
    match table.is_empty() {
        false => table.trim_fmt(),
        true if found.packages_gap.is_some() => {
            "The packages are unknown, because not all reports were read.".to_owned()
        }
        true if found.attachments.iter().any(|one| one.packages.is_some()) => {
            "No report lists such a package.".to_owned()
        }
        true => "The packages are unknown, because there is no SBOM.".to_owned(),
    }
}
