//! Decides whether a scan is complete. Trivy ends without an error for much that it cannot judge, so that needs evidence: it has
//! read every layer, it supports the system, and its database has the release that it has looked up.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::Path;

use anyhow::{bail, ensure};

use super::database::TrivyDatabase;
use super::layers::LayerFile;
use super::report::{TrivyDistribution, TrivyReport};
use crate::trust::scanning::summary::ScanOutcome;

/// How much of Trivy's log is read, in bytes.
const LOG_MAX: u64 = 1 << 30;

/// The releases of Red Hat for which Trivy finds vulnerabilities. They share one bucket, so the database does not tell.
const RED_HAT_RELEASES: [&str; 4] = ["6", "7", "8", "9"];

/// Up to this release, Trivy has separate advisories for Ubuntu's extended maintenance.
const LAST_EXTENDED_UBUNTU: &str = "20.04";

/// The errors that the machine causes, and no image. For some files, such as a JAR file within another one, Trivy only logs them
/// and continues without the file.
const MACHINE_ERRORS: [&str; 6] = [
    "no space left on device",
    "disk quota exceeded",
    "input/output error",
    "read-only file system",
    "too many open files",
    "cannot allocate memory",
];

/// The error of the machine that a part of Trivy's log names.
pub(super) fn machine_error(log: &str) -> Option<&'static str> {
    MACHINE_ERRORS.into_iter().find(|error| log.contains(error))
}

/// What Trivy has left behind after a scan.
pub(super) struct ScanEvidence<'a> {
    pub(super) report: &'a TrivyReport,
    pub(super) log: &'a Path,
    pub(super) layers: &'a [LayerFile],
    pub(super) database: &'a TrivyDatabase,
}

impl ScanEvidence<'_> {
    /// The outcome, and why it is not complete. Does blocking I/O.
    ///
    /// # Errors
    /// A database is damaged, or the machine has kept Trivy from reading a file.
    pub(super) fn outcome(&self) -> anyhow::Result<(ScanOutcome, String)> {
        let metadata = &self.report.metadata;
        let log = TrivyLog::read(self.log, metadata.os.as_ref().map_or("", |os| &os.family))?;
        if let Some(error) = log.machine_error {
            bail!("Trivy has skipped a file: {error}");
        }
        ensure!(!log.has_damaged_index, "Trivy's Java index is damaged: replace it");
        ensure!(!log.has_damaged_database, "Trivy's database is damaged: replace it");
        if let Some(reason) = self.unread_layer() {
            return Ok((ScanOutcome::UnreadLayer, reason));
        }
        if !matches!(metadata.image_config.os.as_str(), "linux" | "") {
            let reason = format!("Trivy has no advisories for {}", metadata.image_config.os);
            return Ok((ScanOutcome::UnknownDistribution, reason));
        }
        match &metadata.os {
            Some(distribution) => Ok(self.with_distribution(distribution, &log)),
            None => Ok(self.without_distribution()),
        }
    }

    /// Trivy finds the layers by the ids that the configuration states, and so skips one whose id is missing or repeated.
    fn unread_layer(&self) -> Option<String> {
        let read = &self.report.metadata.layers;
        if read.len() != self.layers.len() {
            return Some(format!("it has {} layers, but its configuration lists {}", self.layers.len(), read.len()));
        }
        for (layer, read) in self.layers.iter().zip(read) {
            let read = self.layers.iter().find(|other| other.digest.to_string() == read.digest);
            // Real images repeat the empty layer in different compressions.
            if !read.is_some_and(|read| read.has_content_of(layer)) {
                return Some(format!("its configuration has the id of another layer for {}", layer.digest));
            }
        }
        None
    }

    fn with_distribution(&self, distribution: &TrivyDistribution, log: &TrivyLog) -> (ScanOutcome, String) {
        let TrivyDistribution { family, name, has_ended, .. } = distribution;
        if family == "none" {
            return unrecognized();
        }
        let buckets =
            Option::<Vec<String>>::from_iter(log.releases.iter().map(|release| log.bucket(distribution, release)));
        let Some(buckets) = buckets.filter(|buckets| !buckets.is_empty()) else {
            return (ScanOutcome::UnknownDistribution, format!("Trivy cannot judge {family} {name}"));
        };
        if let Some(bucket) = buckets.iter().find(|bucket| !self.database.has(bucket)) {
            (ScanOutcome::UnknownDistribution, format!("the database has nothing for {bucket}"))
        } else if !self.has_packages("os-pkgs") {
            (ScanOutcome::NoPackages, format!("it is based on {family}, but lacks the list of its packages"))
        } else if *has_ended {
            (ScanOutcome::EndOfLife, format!("{family} {name} gets no more security fixes"))
        } else {
            (ScanOutcome::Complete, String::new())
        }
    }

    /// The report looks the same for a program on an empty base as for one on a distribution that Trivy does not know.
    fn without_distribution(&self) -> (ScanOutcome, String) {
        for layer in self.layers {
            match layer.has_distribution() {
                Ok(false) => {}
                Ok(true) => return unrecognized(),
                Err(error) => {
                    return (ScanOutcome::UnreadLayer, format!("cannot read the layer {}: {error}", layer.digest));
                }
            }
        }
        if !self.has_packages("lang-pkgs") {
            (ScanOutcome::NoPackages, "Trivy can judge nothing in it".to_owned())
        } else if !self.database.knows_languages() {
            (ScanOutcome::NoPackages, "it only has libraries, for which the database has nothing".to_owned())
        } else {
            (ScanOutcome::Complete, String::new())
        }
    }

    /// Conda's packages do not count, because Trivy only lists them.
    fn has_packages(&self, class: &str) -> bool {
        let mut results = self.report.results.iter();
        results.any(|result| result.class == class && !result.packages.is_empty() && !result.kind.starts_with("conda"))
    }
}

fn unrecognized() -> (ScanOutcome, String) {
    (ScanOutcome::UnknownDistribution, "Trivy does not recognize it".to_owned())
}

/// What only Trivy's log says.
#[derive(Default)]
struct TrivyLog {
    /// The releases that it has looked up. An image might add lines to the log, so all of them must be known.
    releases: Vec<String>,
    /// Whether its list of the ends of life lacks the release.
    is_unlisted: bool,
    /// Trivy then leaves out a JAR file, or the severity of a finding.
    has_damaged_index: bool,
    has_damaged_database: bool,
    machine_error: Option<&'static str>,
}

impl TrivyLog {
    fn read(file: &Path, family: &str) -> io::Result<Self> {
        let mut log = Self::default();
        let start = format!("[{family}] Detecting ");
        for line in BufReader::new(File::open(file)?.take(LOG_MAX)).split(b'\n') {
            log.note(&String::from_utf8_lossy(&line?), &start);
        }
        Ok(log)
    }

    /// A line has the time, the level, the message and its values, with tabs between them.
    fn note(&mut self, line: &str, start: &str) {
        let mut fields = line.split('\t').skip(2);
        let message = fields.next().unwrap_or_default();
        let values = fields.next().unwrap_or_default();
        let value =
            |name: &str| values.split_once(&format!("{name}=\""))?.1.split('"').next().filter(|it| !it.is_empty());
        self.machine_error = self.machine_error.or(machine_error(line));
        self.has_damaged_index |= line.contains("failed to search by ");
        self.has_damaged_database |= message.contains("vulnerability details") && values.contains("unmarshal");
        self.is_unlisted |= message.ends_with("is not on the EOL list");
        if message.starts_with(start) && message.ends_with("vulnerabilities...") {
            // For Alpine, the newest release in /etc/apk/repositories takes precedence.
            self.releases.push(value("repository").or(value("os_version")).unwrap_or_default().to_owned());
        }
    }

    /// The bucket of the database in which Trivy looks for a release; `None` if it cannot judge that.
    fn bucket(&self, distribution: &TrivyDistribution, release: &str) -> Option<String> {
        let family = distribution.family.as_str();
        Some(match family {
            "alma" | "alpine" | "debian" | "rocky" => format!("{family} {release}"),
            "bottlerocket" | "chainguard" | "echo" | "minimos" | "wolfi" => family.to_owned(),
            // Trivy takes each release that it does not know for the first.
            "amazon" if release == "1" && !distribution.name.starts_with("AMI") => return None,
            "amazon" => format!("amazon linux {release}"),
            "azurelinux" => format!("Azure Linux {release}"),
            "cbl-mariner" => format!("CBL-Mariner {release}"),
            "centos" | "redhat" if RED_HAT_RELEASES.contains(&release) => "Red Hat".to_owned(),
            "opensuse-leap" => format!("openSUSE Leap {release}"),
            "opensuse-tumbleweed" => "openSUSE Tumbleweed".to_owned(),
            "oracle" => format!("Oracle Linux {release}"),
            "photon" => format!("Photon OS {release}"),
            "slem" => format!("SUSE Linux Enterprise Micro {release}"),
            "sles" => format!("SUSE Linux Enterprise {release}"),
            "ubuntu" => match release.strip_suffix("-ESM") {
                Some(base) if base > LAST_EXTENDED_UBUNTU && !self.is_unlisted => format!("ubuntu {base}"),
                _ => format!("ubuntu {release}"),
            },
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_skipped_on_a_full_disk_is_noticed() {
        let mut log = TrivyLog::default();
        let cause = "file copy error: write /tmp/jar-inner-1: no space left on device";
        log.note(&format!("time\tDEBUG\t[jar] Failed to parse\tfile=\"lib/log.jar\" err=\"{cause}\""), "[alpine] ");
        log.note("time\tINFO\tDetected OS", "[alpine] ");
        assert_eq!(log.machine_error, Some("no space left on device"));
    }
}
