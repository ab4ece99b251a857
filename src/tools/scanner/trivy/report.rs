//! Reads Trivy's report as a stream, and keeps what Flotilla uses. Unlike the readers of attached reports, this fails on any
//! surprise.
//!
//! Descriptions and links make up most of a report. The configuration of an image is dropped, too: it may have secrets, and a
//! scan outlasts the deletion of its image.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufReader, Read as _, Write as _};
use std::path::Path;

use anyhow::{Context as _, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde::{Deserialize, Serialize};

use crate::documents::scan_limit::DeniedSeverity;
use crate::tools::scanner::socket::FRAME_MAX;
use crate::trust::scanning::findings::DatedFinding;
use crate::trust::signatures::formats::SIZE_MAX;

/// The largest report that is read, in bytes. That is about 500,000 findings.
const REPORT_MAX: u64 = 2 << 30;

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TrivyReport {
    schema_version: u32,
    #[serde(default)]
    created_at: String,
    pub(super) metadata: TrivyMetadata,
    #[serde(default)]
    pub(super) results: Vec<TrivyResult>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TrivyMetadata {
    #[serde(rename = "OS", skip_serializing_if = "Option::is_none")]
    pub(super) os: Option<TrivyDistribution>,
    #[serde(default, rename = "ImageID")]
    image_id: String,
    #[serde(default)]
    pub(super) image_config: TrivyPlatform,
    /// What Trivy has read for each of the ids in the image's configuration.
    #[serde(default, skip_serializing)]
    pub(super) layers: Vec<TrivyLayer>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct TrivyDistribution {
    pub(super) family: String,
    pub(super) name: String,
    #[serde(default, rename = "EOSL")]
    pub(super) has_ended: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct TrivyPlatform {
    pub(super) os: String,
    architecture: String,
    variant: String,
}

#[derive(Deserialize)]
pub(super) struct TrivyLayer {
    #[serde(default, rename = "Digest")]
    pub(super) digest: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct TrivyResult {
    target: String,
    pub(super) class: String,
    #[serde(rename = "Type")]
    pub(super) kind: String,
    pub(super) packages: Vec<TrivyPackage>,
    vulnerabilities: Vec<TrivyVulnerability>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct TrivyPackage {
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    epoch: Option<i64>,
    version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    release: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    src_name: String,
    identifier: TrivyIdentifier,
}

#[derive(Default, Serialize, Deserialize)]
struct TrivyIdentifier {
    #[serde(default, rename = "PURL")]
    url: String,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TrivyVulnerability {
    #[serde(rename = "VulnerabilityID")]
    id: String,
    #[serde(default, rename = "VendorIDs", skip_serializing_if = "Vec::is_empty")]
    aliases: Vec<String>,
    pkg_name: String,
    #[serde(default)]
    installed_version: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    fixed_version: String,
    #[serde(default)]
    severity: String,
}

impl TrivyReport {
    /// Does blocking I/O.
    pub(super) fn read(file: &Path) -> anyhow::Result<Self> {
        let file = File::open(file).context("Trivy wrote no report")?;
        let report: Self =
            serde_json::from_reader(BufReader::new(file.take(REPORT_MAX))).context("cannot read Trivy's report")?;
        ensure!(report.schema_version == 2, "Trivy's report has an unknown format");
        Ok(report)
    }

    /// The report in gzip format, and its size without that. It is empty if no node could read it.
    pub(super) fn compressed(&self) -> anyhow::Result<(Vec<u8>, u64)> {
        let text = serde_json::to_vec(self)?;
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(&text)?;
        let compressed = encoder.finish()?;
        let fits = text.len() as u64 <= SIZE_MAX && compressed.len() <= FRAME_MAX;
        Ok(if fits { (compressed, text.len() as u64) } else { (Vec::new(), 0) })
    }

    /// The high and critical findings.
    pub(super) fn into_findings(self) -> BTreeSet<DatedFinding> {
        let vulnerabilities = self.results.into_iter().flat_map(|result| result.vulnerabilities);
        vulnerabilities.filter_map(TrivyVulnerability::if_severe).collect()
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
