//! Searches the current reports of an image.

use std::collections::BTreeMap;

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::attached_file::{AttachedFile, ReportList};
use super::attachments::{Attachments, PlacedFile};
use super::outline::PlatformManifest;
use super::search::Wanted;
use super::summary::platform_name;
use super::{Examiner, Unread};
use crate::registry::image::Platform;
use crate::trust::scans::{Question, Severity, Tables, Vulnerability};
use crate::values::timestamp::rfc3339;

/// Which rows of the reports to list.
#[derive(Debug, Clone, Default)]
pub(crate) struct WantedRows {
    /// Lists the findings that contain this text; `None` lists no findings.
    pub(crate) findings: Option<String>,
    /// Lists the packages that contain this text; `None` lists no packages.
    pub(crate) packages: Option<String>,
    /// The most rows of each list.
    pub(crate) limit: usize,
}

/// A vulnerability in a package of an image.
#[derive(Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ListedFinding {
    pub(crate) severity: Severity,
    pub(crate) id: String,
    /// Its other ids, separated by commas.
    pub(crate) aliases: String,
    pub(crate) package: String,
    pub(crate) version: String,
    /// The version with a fix; empty if the report knows none.
    pub(crate) fixed: String,
    /// Whether a signer of this registry vouches for a report with it.
    pub(crate) is_verified: bool,
}

/// A package in an image.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ListedPackage {
    pub(crate) name: String,
    pub(crate) version: String,
    /// Such as `apk` or `npm`; empty if the report does not say.
    pub(crate) kind: String,
    /// Whether a signer of this registry vouches for a report with it.
    pub(crate) is_verified: bool,
}

/// What a report says about a vulnerability or a package.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ReportMatch {
    /// The id of the vulnerability; empty in a search for a package.
    #[serde(default)]
    pub(crate) id: String,
    pub(crate) package: String,
    pub(crate) version: String,
    /// Null in a search for a package.
    pub(crate) severity: Option<Severity>,
    /// The version with a fix; empty if the report knows none.
    pub(crate) fixed: String,
    /// When the report was made, in RFC 3339 format.
    pub(crate) time: String,
    /// Whether the report does not say when it was made. Then `time` is when it was attached.
    #[serde(default)]
    pub(crate) is_undated: bool,
    /// The signers who vouch for the report. If there are none, it is only a claim.
    pub(crate) signers: Vec<String>,
}

/// The answer that the reports of an image give to a question.
#[derive(Debug, Default)]
pub(crate) struct ImageAnswer {
    pub(crate) matches: Vec<ReportMatch>,
    /// Whether the question is about more than one vulnerability.
    has_several_ids: bool,
    /// Why there may be more matches.
    pub(crate) unknown: Option<String>,
    /// Whether some platform only has unverified reports.
    pub(crate) is_unverified: bool,
    /// The time of the oldest dated report among those that count for the platforms, in milliseconds since the Unix epoch.
    pub(crate) reported_ms: Option<u64>,
    /// Whether the scan of some platform does not say how old its database is.
    pub(crate) has_unknown_database: bool,
    /// Whether the report of some platform does not say when it was made.
    pub(crate) is_undated: bool,
}

/// The first rows of a list.
pub(super) struct ListedRows<V> {
    pub(super) rows: Vec<V>,
    /// Whether further rows were left out.
    pub(super) has_more: bool,
}

impl Examiner {
    /// Searches the reports of an image, as far as they concern the platforms in `machines`.
    pub(crate) fn answer(
        &self,
        repository: Option<&RepositoryName>,
        image: Digest,
        question: &Question,
        machines: &[Platform],
    ) -> ImageAnswer {
        let found = self.attachments(repository, image, Wanted::Newest);
        let is_here =
            repository.is_some_and(|repository| matches!(self.registry().manifest(repository, &image), Ok(Some(_))));
        let mut used = used_platforms(&found.platforms, machines);
        let used_digests = Vec::from_iter(used.iter().map(|part| part.digest));
        let is_package = matches!(question, Question::Package(..));
        let list = if is_package { ReportList::Packages } else { ReportList::Findings };
        let mut answer = ImageAnswer {
            unknown: found.gap(list, &used_digests),
            has_several_ids: matches!(question, Question::Severity(_)),
            ..ImageAnswer::default()
        };

        // Collect the matches.
        for placed in &found.all {
            // A package with a finding is in the image, even if no report lists all packages.
            let is_current = placed.has_current_findings || (is_package && placed.has_current_packages);
            if !is_current || !used_digests.iter().any(|digest| placed.platforms.contains(digest)) {
                continue;
            }
            let Some(layer) = &placed.file.layer else { continue };
            match self.rows_for(&placed.file.repository, layer, question) {
                Ok(rows) => answer.add_matches(&placed.file, &rows),
                Err(Unread(reason)) => {
                    answer.unknown.get_or_insert(reason);
                }
            }
        }

        // An image in another registry may be an index with all platforms.
        if !is_here && machines.is_empty() {
            answer.unknown.get_or_insert_with(|| "the platforms of the worker nodes are not known".to_owned());
        } else if !is_here {
            let for_machine = |machine: &Platform| PlatformManifest { digest: image, platform: Some(machine.clone()) };
            used = machines.iter().map(for_machine).collect();
        }

        // Check that each platform has a complete report.
        let names_platforms = found.platforms.len() > 1 || (!is_here && !found.all.is_empty());
        for part in &used {
            let fits = |placed: &&PlacedFile| {
                let stated = placed.file.report.as_ref().and_then(|report| report.platform.as_ref());
                let is_for_platform = match (stated, &part.platform) {
                    (Some(stated), Some(own)) => stated.resembles(own),
                    _ => machines.len() == 1,
                };
                placed.is_current(list) && placed.covers(&part.digest) && (is_here || is_for_platform)
            };
            // Verified reports are preferred, and then dated reports. Among equals, the first is the newest.
            let reports = found.all.iter().filter(fits).map(|placed| &placed.file);
            match reports.min_by_key(|file| (!file.is_verified(), file.database_ms.is_none(), file.is_undated())) {
                Some(best) => answer.add_best_report(best),
                None => {
                    let missing = if is_package { "no list of packages" } else { "no scan" };
                    let reason = match platform_name(part.platform.as_ref()) {
                        Some(name) if names_platforms => format!("{missing} for {name}"),
                        _ => missing.to_owned(),
                    };
                    answer.unknown.get_or_insert(reason);
                }
            }
        }
        answer
    }

    /// Calls `each` with the tables of every report whose `list` is current, and with whether that report is verified.
    /// The verified reports come first.
    fn each_table(&self, found: &mut Attachments, list: ReportList, mut each: impl FnMut(&Tables, bool)) {
        for PlacedFile { file, .. } in found.all.iter().filter(|placed| placed.is_current(list)) {
            let Some(layer) = &file.layer else { continue };
            match self.tables(&file.repository, layer) {
                Ok(tables) => each(&tables, file.is_verified()),
                Err(Unread(reason)) => {
                    found.unread.get_or_insert(reason);
                }
            }
        }
    }

    /// Lists the first findings. Unverified findings come last, so that they cannot push verified findings off a page.
    pub(super) fn findings(&self, found: &mut Attachments, listing: &WantedRows) -> ListedRows<ListedFinding> {
        let Some(search) = listing.findings.as_deref().map(str::to_lowercase) else { return ListedRows::empty() };
        let mut first = FirstRows::new(listing.limit);
        self.each_table(found, ReportList::Findings, |tables, is_verified| {
            for finding in tables.findings() {
                let severity = finding.severity;
                let is_match = any_contains(&[finding.id, finding.aliases, finding.package], &search)
                    || search == severity.to_string();
                if !is_match {
                    continue;
                }
                let row = ListedFinding {
                    severity,
                    id: finding.id.to_owned(),
                    aliases: finding.aliases.to_owned(),
                    package: finding.package.to_owned(),
                    version: finding.version.to_owned(),
                    fixed: finding.fixed.to_owned(),
                    is_verified,
                };
                let sort_key = |is_verified: bool| {
                    (!is_verified, severity, row.id.clone(), row.package.clone(), row.version.clone())
                };
                let is_listed_as_verified = first.rows.contains_key(&sort_key(true));
                if !is_listed_as_verified {
                    first.add(sort_key(is_verified), row);
                }
            }
        });
        first.finish()
    }

    /// Lists the first packages by name. Unverified packages come last.
    pub(super) fn packages(&self, found: &mut Attachments, listing: &WantedRows) -> ListedRows<ListedPackage> {
        let Some(search) = listing.packages.as_deref().map(str::to_lowercase) else { return ListedRows::empty() };
        let mut first = FirstRows::new(listing.limit);
        self.each_table(found, ReportList::Packages, |tables, is_verified| {
            for package in tables.packages() {
                if !any_contains(&[package.name, package.source], &search) {
                    continue;
                }
                let row = ListedPackage {
                    name: package.name.to_owned(),
                    version: package.version.to_owned(),
                    kind: package.kind.to_owned(),
                    is_verified,
                };
                let sort_key = |is_verified: bool| (!is_verified, row.name.clone(), row.version.clone());
                let is_listed_as_verified = first.rows.contains_key(&sort_key(true));
                if !is_listed_as_verified {
                    first.add(sort_key(is_verified), row);
                }
            }
        });
        first.finish()
    }
}

/// The platforms of an image that some of the `machines` may run, or all of its platforms if the machines run none.
fn used_platforms(all: &[PlatformManifest], machines: &[Platform]) -> Vec<PlatformManifest> {
    let is_listed = |machine: &Platform| all.iter().flat_map(|part| &part.platform).any(|own| machine.covers(own));
    // Without an entry of its own, a machine may fall back to another architecture, as arm64 does to arm.
    let may_run =
        |machine: &Platform, own: &Platform| machine.covers(own) || (machine.os == own.os && !is_listed(machine));
    let is_used = |part: &&PlatformManifest| {
        part.platform.as_ref().is_none_or(|own| machines.iter().any(|machine| may_run(machine, own)))
    };
    let used = Vec::from_iter(all.iter().filter(is_used).cloned());
    if used.is_empty() { all.to_vec() } else { used }
}

/// Whether any of the cells contains `search`, ignoring the case of the cells. `search` must be in lower case.
fn any_contains(cells: &[&str], search: &str) -> bool {
    search.is_empty() || cells.iter().any(|cell| cell.to_lowercase().contains(search))
}

impl ImageAnswer {
    /// Adds the findings and the packages in `rows`, which come from the report in `file`.
    fn add_matches(&mut self, file: &AttachedFile, rows: &Tables) {
        for finding in rows.findings() {
            self.add_match(file, finding.package, finding.version, Some(finding));
        }
        for package in rows.packages() {
            self.add_match(file, package.name, package.version, None);
        }
    }

    fn add_match(&mut self, file: &AttachedFile, package: &str, version: &str, finding: Option<Vulnerability<'_>>) {
        let severity = finding.map(|finding| finding.severity);
        let id = finding.map_or("", |finding| finding.id);
        let fixed = finding.map_or("", |finding| finding.fixed);
        // A package is listed again if another tool rates it worse. Worse severities sort first.
        let is_known = |known: &ReportMatch| {
            (known.id == id || !self.has_several_ids)
                && known.package == package
                && known.version == version
                && known.severity <= severity
        };
        if self.matches.iter().any(is_known) {
            return;
        }
        self.matches.push(ReportMatch {
            id: id.to_owned(),
            package: package.to_owned(),
            version: version.to_owned(),
            severity,
            fixed: fixed.to_owned(),
            time: rfc3339(file.time_ms()),
            is_undated: file.is_undated(),
            signers: file.signers.clone(),
        });
    }

    /// Records how trustworthy and how old the best report of one platform is.
    fn add_best_report(&mut self, file: &AttachedFile) {
        self.is_unverified |= !file.is_verified();
        if file.is_undated() {
            self.is_undated = true;
        } else {
            self.has_unknown_database |= file.database_ms.is_none();
            let time_ms = file.database_ms.unwrap_or(file.time_ms());
            self.reported_ms = Some(self.reported_ms.map_or(time_ms, |oldest_ms| oldest_ms.min(time_ms)));
        }
    }
}

impl<V> ListedRows<V> {
    fn empty() -> Self {
        Self { rows: Vec::new(), has_more: false }
    }
}

/// Collects the `limit` rows with the lowest keys. Of several rows with the same key, the first is kept.
struct FirstRows<K, V> {
    rows: BTreeMap<K, V>,
    limit: usize,
    has_more: bool,
}

impl<K: Ord, V> FirstRows<K, V> {
    fn new(limit: usize) -> Self {
        Self { rows: BTreeMap::new(), limit, has_more: false }
    }

    fn add(&mut self, key: K, row: V) {
        self.rows.entry(key).or_insert(row);
        if self.rows.len() > self.limit {
            self.rows.pop_last();
            self.has_more = true;
        }
    }

    fn finish(self) -> ListedRows<V> {
        ListedRows { rows: self.rows.into_values().collect(), has_more: self.has_more }
    }
}
