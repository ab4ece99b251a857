//! Turns Trivy's report into findings and an outcome. Unlike the readers of attached reports, this fails on any surprise.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use flate2::Compression;
use flate2::bufread::MultiGzDecoder;
use flate2::write::GzEncoder;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::database::TrivyDatabase;
use crate::cli::scanner::socket::TrivyFindings;
use crate::documents::scan_limit::DeniedSeverity;
use crate::trust::scanning::summary::{DatedFinding, ScanOutcome};
use crate::trust::signatures::formats::SIZE_MAX;

/// The files by which distributions name themselves or list their packages.
const MARKS: [&str; 4] = ["etc/os-release", "usr/lib/os-release", "var/lib/pacman/local", "nix/store"];

/// How much of a layer is searched for them, in bytes.
const SEARCHED_MAX: u64 = 32 << 30;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TrivyReport {
    schema_version: u32,
    metadata: TrivyMetadata,
    #[serde(default)]
    results: Vec<TrivyResult>,
}

#[derive(Deserialize)]
struct TrivyMetadata {
    #[serde(rename = "OS")]
    os: Option<TrivyDistribution>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TrivyDistribution {
    family: String,
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct TrivyResult {
    class: String,
    packages: Vec<IgnoredAny>,
    vulnerabilities: Vec<TrivyVulnerability>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TrivyVulnerability {
    #[serde(rename = "VulnerabilityID")]
    id: String,
    #[serde(default, rename = "VendorIDs")]
    aliases: Vec<String>,
    pkg_name: String,
    #[serde(default)]
    installed_version: String,
    #[serde(default)]
    fixed_version: String,
    #[serde(default)]
    severity: String,
}

/// The findings in a report, and the compressed report. Does blocking I/O.
pub(super) fn read(
    file: &Path,
    layers: &[PathBuf],
    database: &TrivyDatabase,
) -> anyhow::Result<(TrivyFindings, Vec<u8>)> {
    let report_bytes = fs::metadata(file).context("Trivy wrote no report")?.len();
    ensure!(report_bytes <= SIZE_MAX, "its report is larger than {} MiB", SIZE_MAX >> 20);
    let text = without_config(&fs::read(file)?).context("cannot read Trivy's report")?;
    let report: TrivyReport = serde_json::from_slice(&text).context("cannot read Trivy's report")?;
    ensure!(report.schema_version == 2, "Trivy's report has an unknown format");
    let (outcome, reason) = report.outcome(layers, database);
    let vulnerabilities = report.results.into_iter().flat_map(|result| result.vulnerabilities);
    let findings = BTreeSet::from_iter(vulnerabilities.filter_map(TrivyVulnerability::if_severe));
    let mut compressed = GzEncoder::new(Vec::new(), Compression::default());
    compressed.write_all(&text)?;
    Ok((
        TrivyFindings { outcome, reason, findings: findings.into_iter().collect(), report_bytes: text.len() as u64 },
        compressed.finish()?,
    ))
}

/// The configuration of an image may have secrets, and its scan outlasts its deletion. So only the platform stays.
fn without_config(text: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut report: BTreeMap<String, &RawValue> = serde_json::from_slice(text)?;
    let mut metadata: Value = serde_json::from_str(report.get("Metadata").context("it has no metadata")?.get())?;
    if let Some(Value::Object(config)) = metadata.get_mut("ImageConfig") {
        config.retain(|field, _| matches!(field.as_str(), "os" | "architecture" | "variant"));
    }
    let metadata = to_raw_value(&metadata)?;
    report.insert("Metadata".to_owned(), &metadata);
    Ok(serde_json::to_vec(&report)?)
}

impl TrivyReport {
    fn outcome(&self, layers: &[PathBuf], database: &TrivyDatabase) -> (ScanOutcome, String) {
        let has_packages = |class: &str| self.results.iter().any(|it| it.class == class && !it.packages.is_empty());
        let unrecognized = (ScanOutcome::UnknownDistribution, "Trivy does not recognize it".to_owned());
        match &self.metadata.os {
            Some(os) if os.family == "none" => unrecognized,
            Some(TrivyDistribution { family, name }) if !database.knows(family, name) => {
                (ScanOutcome::UnknownDistribution, format!("the database has nothing for {family} {name}"))
            }
            Some(os) if !has_packages("os-pkgs") => {
                (ScanOutcome::NoPackages, format!("it is based on {}, but lacks the list of its packages", os.family))
            }
            None if let Some(found) =
                layers.iter().map(|layer| has_distribution(layer)).find(|it| !matches!(it, Ok(false))) =>
            {
                match found {
                    Ok(_) => unrecognized,
                    Err(_) => (
                        ScanOutcome::UnknownDistribution,
                        "Trivy names none, and only layers in tar or gzip format can be searched for one".to_owned(),
                    ),
                }
            }
            None if !has_packages("lang-pkgs") => {
                (ScanOutcome::NoPackages, "Trivy recognizes nothing in it".to_owned())
            }
            None if !database.knows_languages() => {
                (ScanOutcome::NoPackages, "it only has libraries, for which the database has nothing".to_owned())
            }
            _ => (ScanOutcome::Complete, String::new()),
        }
    }
}

impl TrivyVulnerability {
    fn if_severe(self) -> Option<DatedFinding> {
        let severity = match self.severity.as_str() {
            "CRITICAL" => DeniedSeverity::Critical,
            "HIGH" => DeniedSeverity::High,
            _ => return None,
        };
        Some(DatedFinding {
            severity,
            id: self.id,
            aliases: self.aliases,
            package: self.pkg_name,
            version: self.installed_version,
            fixed: self.fixed_version,
            ..DatedFinding::default()
        })
    }
}

/// Trivy's report looks the same for a program on an empty base as for one on a distribution that it does not know.
fn has_distribution(layer: &Path) -> std::io::Result<bool> {
    let mut file = BufReader::new(File::open(layer)?);
    let content: Box<dyn Read> =
        if file.fill_buf()?.starts_with(&[0x1f, 0x8b]) { Box::new(MultiGzDecoder::new(file)) } else { Box::new(file) };
    for entry in tar::Archive::new(content.take(SEARCHED_MAX)).entries()?.raw(true) {
        let name = String::from_utf8_lossy(&entry?.path_bytes()).into_owned();
        if MARKS.iter().any(|mark| Path::new(name.trim_start_matches(['.', '/'])).starts_with(mark)) {
            return Ok(true);
        }
    }
    Ok(false)
}
