//! What a report says, in the same terms for all formats.

use std::fmt;

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::budget::Cost;
use super::tables::{Package, Severity, Tables, Vulnerability, cleaned, is_blank, qualifier};
use crate::documents::demand::short_type;
use crate::registry::image::Platform;

/// A scan, an SBOM, the record of a build, or something else.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) summary: ReportSummary,
    pub(crate) tables: Tables,
    /// What it took to read it.
    #[cfg_attr(not(any(test, fuzzing)), allow(dead_code, reason = "for tests and the fuzzer"))]
    pub(crate) cost: Cost,
}

/// A report without its tables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ReportSummary {
    /// Such as `SPDX`; empty if it is not recognised.
    pub(crate) format: &'static str,
    /// The program that wrote it, in lower case and without its version; empty if it does not say.
    pub(crate) tool: String,
    /// The type of the in-toto statement around it; empty if there is none.
    pub(crate) statement_type: String,
    /// When it was written, in milliseconds since the Unix epoch.
    pub(crate) made_ms: Option<u64>,
    /// The platform that was examined.
    pub(crate) platform: Option<Platform>,
    /// The digests of the manifests and the config of the image that was examined, if it came from a registry.
    pub(crate) image: Vec<Digest>,
    /// `None` unless it is the result of a search for vulnerabilities.
    pub(crate) findings: Option<SeverityCounts>,
    /// How many of the findings an ignore file or VEX has suppressed.
    pub(crate) suppressed: u64,
    /// How many packages it lists; `None` unless it has such a list.
    pub(crate) packages: Option<u64>,
    pub(crate) build: Option<Build>,
    /// Whether some entries were malformed, or there were too many.
    pub(crate) is_partial: bool,
    /// Whether reading it has used up its budget. Then nothing else is known about it.
    pub(crate) is_too_costly: bool,
}

/// How many findings there are of each severity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SeverityCounts {
    pub(crate) critical: u64,
    pub(crate) high: u64,
    pub(crate) medium: u64,
    pub(crate) low: u64,
    pub(crate) unrated: u64,
}

impl SeverityCounts {
    /// The severities that occur, the worst first.
    pub(crate) fn each(self) -> impl Iterator<Item = (Severity, u64)> {
        let Self { critical, high, medium, low, unrated } = self;
        Severity::ALL.into_iter().zip([critical, high, medium, low, unrated]).filter(|(_, count)| *count > 0)
    }
}

/// As in `1 critical, 12 low`.
impl fmt::Display for SeverityCounts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = Vec::from_iter(self.each().map(|(severity, count)| format!("{count} {severity}")));
        if parts.is_empty() { out.write_str("no findings") } else { out.write_str(&parts.join(", ")) }
    }
}

/// Where an image was built from. Fields that are not known are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Build {
    /// The URL of its source code.
    pub(crate) source: String,
    pub(crate) commit: String,
    /// The workflow, or else the builder.
    pub(crate) workflow: String,
}

impl Build {
    /// `None` if all are empty.
    pub(crate) fn new(source: &str, commit: &str, workflow: &str) -> Option<Self> {
        let [source, commit, workflow] =
            [&without_login(source), commit, workflow].map(|text| String::from_iter(cleaned(text)));
        Some(Self { source, commit, workflow }).filter(|build| *build != Self::default())
    }
}

/// Some pipelines clone with a token in the URL.
fn without_login(source: &str) -> String {
    let Some((scheme, rest)) = source.split_once("://") else { return source.to_owned() };
    let host = rest[..rest.find('/').unwrap_or(rest.len())].rfind('@').map_or(0, |at| at + 1);
    format!("{scheme}://{}", &rest[host..])
}

fn is_version(word: &str) -> bool {
    word == "dev" || word.contains(|letter: char| letter.is_ascii_digit())
}

impl Report {
    pub(super) fn set_statement_type(&mut self, uri: &str) {
        self.summary.statement_type = cleaned(uri).collect();
    }

    /// Whether the statement around it calls it a scan.
    pub(super) fn is_attested_scan(&self) -> bool {
        short_type(&self.summary.statement_type) == "vuln"
    }

    /// Notes the program, unless one is known. `name` may end with a version, as in `syft-1.44.0`.
    pub(super) fn set_tool(&mut self, name: &str) {
        if self.summary.tool.is_empty() {
            let name = String::from_iter(cleaned(name)).to_lowercase();
            let mut words = name.split(['-', ' ', '@']);
            let mut tool = Vec::from_iter(words.next());
            // `dependency-check` and `dependency-track` are two programs.
            tool.extend(words.take_while(|word| word.starts_with(char::is_alphabetic) && !is_version(word)));
            self.summary.tool = tool.join("-");
        }
    }

    pub(super) fn set_time(&mut self, text: &str) {
        let time = text.trim().parse::<jiff::Timestamp>().ok();
        self.summary.made_ms = time.and_then(|time| time.as_millisecond().try_into().ok());
    }

    pub(super) fn set_platform(&mut self, os: &str, architecture: &str, variant: &str) {
        let os = if os.is_empty() { "linux" } else { os };
        let name = String::from_iter(cleaned(&format!("{os}/{architecture}/{variant}")));
        self.summary.platform = if architecture.is_empty() { None } else { name.trim_end_matches('/').parse().ok() };
    }

    /// Notes the image by its names, each `NAME@DIGEST` and with commas between them, and by its id. One that was never in a registry may have got another config
    /// on its way here.
    pub(super) fn set_image(&mut self, names: &str, id: &str) {
        let digest = |name: &str| name.rsplit('@').next()?.parse::<Digest>().ok();
        self.summary.image = names.split(", ").filter_map(digest).collect();
        if !self.summary.image.is_empty() {
            self.summary.image.extend(digest(id));
            self.summary.image.sort();
            self.summary.image.dedup();
        }
    }

    /// If this is the package URL of an image, notes its platform and returns true.
    pub(super) fn note_image(&mut self, url: &str) -> bool {
        let is_image = url.starts_with("pkg:oci/");
        if is_image && self.summary.platform.is_none() {
            self.set_platform("", qualifier(url, "arch"), "");
        }
        is_image
    }

    /// Makes it a scan, even if it has no findings.
    pub(super) fn mark_as_scan(&mut self) {
        self.summary.findings.get_or_insert_default();
    }

    pub(super) fn add_finding(&mut self, finding: Vulnerability<'_>) {
        self.mark_as_scan();
        self.summary.is_partial |= is_blank(finding.id) || !self.tables.add_finding(finding);
    }

    pub(super) fn add_package(&mut self, package: Package<'_>) {
        // Trivy writes such an entry for an operating system that it has not recognised.
        if package.name.is_empty() && package.version.is_empty() {
            return;
        }
        self.summary.packages.get_or_insert(0);
        self.summary.is_partial |= is_blank(package.name) || !self.tables.add_package(package);
    }

    /// Sorts and counts the rows.
    pub(super) fn finished(mut self) -> Self {
        self.tables.sort();
        let count = |severity| self.tables.findings().filter(|one| one.severity == severity).count() as u64;
        let [critical, high, medium, low, unrated] = Severity::ALL.map(count);
        self.summary.findings =
            self.summary.findings.and(Some(SeverityCounts { critical, high, medium, low, unrated }));
        self.summary.packages = self.summary.packages.and(Some(self.tables.packages().count() as u64));
        self
    }
}
