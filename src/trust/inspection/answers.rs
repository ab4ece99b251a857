//! Searches the current reports of an image.

use std::collections::BTreeMap;

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::attached_file::ReportList;
use super::attachments::{Attachments, PlacedFile};
use super::search::Wanted;
use super::summary::platform_name;
use super::{Examiner, Unread};
use crate::registry::image::Platform;
use crate::trust::scans::{Question, Severity, Tables};
use crate::values::timestamp::rfc3339;

/// Which rows of the reports to list.
#[derive(Debug, Clone, Default)]
pub(crate) struct WantedRows {
    /// Those that contain this text; `None` for no list.
    pub(crate) findings: Option<String>,
    pub(crate) packages: Option<String>,
    /// The most rows of each list.
    pub(crate) limit: usize,
}

/// A vulnerability in a package of an image.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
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
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ListedPackage {
    pub(crate) name: String,
    pub(crate) version: String,
    /// Such as `apk` or `npm`; empty if the report does not say.
    pub(crate) kind: String,
    /// Whether a signer of this registry vouches for a report with it.
    pub(crate) is_verified: bool,
}

/// What a report says about a vulnerability or a package.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct ReportMatch {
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

/// What the reports of an image say to a question.
#[derive(Debug, Default)]
pub(crate) struct ImageAnswer {
    pub(crate) matches: Vec<ReportMatch>,
    /// Why there may be more matches.
    pub(crate) unknown: Option<String>,
    /// Whether some platform only has unverified reports.
    pub(crate) is_unverified: bool,
    /// When the platform that has waited longest got its last report, in milliseconds since the Unix epoch.
    pub(crate) reported_ms: Option<u64>,
    /// Whether the report of some platform does not say when it was made.
    pub(crate) is_undated: bool,
}

impl Examiner {
    /// Asks the reports of an image, as far as they concern machines of these platforms.
    pub(crate) fn answer(
        &self,
        repository: Option<&RepositoryName>,
        image: Digest,
        question: &Question,
        machines: &[Platform],
    ) -> ImageAnswer {
        let found = self.attachments(repository, image, Wanted::Newest);
        let is_here = repository.is_some_and(|it| self.registry().manifest(it, &image).is_ok_and(|it| it.is_some()));
        let is_used = |own: &Option<Platform>| own.as_ref().is_none_or(|own| machines.iter().any(|it| it.covers(own)));
        let mut used = Vec::from_iter(found.platforms.iter().filter(|(_, own)| is_used(own)).cloned());
        if used.is_empty() {
            used.clone_from(&found.platforms);
        }
        let is_package = matches!(question, Question::Package(..));
        let list = if is_package { ReportList::Packages } else { ReportList::Findings };
        let gap = found.gap(list, &Vec::from_iter(used.iter().map(|(part, _)| *part)));
        let mut answer = ImageAnswer { unknown: gap, ..ImageAnswer::default() };
        // A package with a finding is in the image, even if no report lists all packages.
        let is_current = |one: &&PlacedFile| one.has_current_findings || (is_package && one.has_current_packages);
        let reports = found.all.iter().filter(is_current);
        for one in reports.filter(|one| used.iter().any(|(part, _)| one.platforms.contains(part))) {
            let Some(layer) = &one.file.layer else { continue };
            match self.rows_for(&one.file.repository, layer, question) {
                Ok(rows) => answer.add(one, &rows),
                Err(Unread(reason)) => _ = answer.unknown.get_or_insert(reason),
            }
        }
        // An image of another registry may be an index with all platforms.
        if !is_here && machines.is_empty() {
            answer.unknown.get_or_insert_with(|| "the platforms of the machines are not known".to_owned());
        } else if !is_here {
            used = machines.iter().map(|machine| (image, Some(machine.clone()))).collect();
        }
        for (part, platform) in &used {
            let fits = |one: &&PlacedFile| {
                let stated = one.file.report.as_ref().and_then(|report| report.platform.as_ref());
                let is_for = stated.zip(platform.as_ref()).map_or(machines.len() == 1, |(it, own)| it.resembles(own));
                one.is_current(list) && one.covers(part) && (is_here || is_for)
            };
            // Among equals, the first is the newest.
            let best = found.all.iter().filter(fits).min_by_key(|one| (!one.file.is_verified(), one.file.is_undated()));
            let Some(best) = best else {
                let what = if is_package { "no list of packages" } else { "no scan" };
                let name = platform_name(platform.as_ref())
                    .filter(|_| found.platforms.len() > 1 || !found.all.is_empty() && !is_here);
                answer.unknown.get_or_insert(name.map_or(what.to_owned(), |name| format!("{what} for {name}")));
                continue;
            };
            answer.is_unverified |= !best.file.is_verified();
            if best.file.is_undated() {
                answer.is_undated = true;
            } else {
                answer.reported_ms = answer.reported_ms.into_iter().chain([best.file.time_ms()]).min();
            }
        }
        answer
    }

    /// Calls `each` with the tables of the wanted reports, the verified ones first.
    fn each_table(
        &self,
        found: &mut Attachments,
        is_wanted: fn(&PlacedFile) -> bool,
        mut each: impl FnMut(&Tables, bool),
    ) {
        for PlacedFile { file, .. } in found.all.iter().filter(|one| is_wanted(one)) {
            match file.layer.as_ref().map(|layer| self.tables(&file.repository, layer)) {
                Some(Ok(tables)) => each(&tables, file.is_verified()),
                Some(Err(Unread(reason))) => _ = found.unread.get_or_insert(reason),
                None => {}
            }
        }
    }

    /// The first findings, and whether there are more. Unverified ones come last, so they cannot push others off a page.
    pub(super) fn findings(&self, found: &mut Attachments, listing: &WantedRows) -> (Vec<ListedFinding>, bool) {
        let Some(search) = listing.findings.as_deref().map(str::to_lowercase) else { return (Vec::new(), false) };
        let mut first = FirstRows::new(listing.limit);
        self.each_table(
            found,
            |one| one.has_current_findings,
            |tables, is_verified| {
                for one in tables.findings() {
                    let severity = one.severity;
                    if !has(&search, [one.id, one.aliases, one.package]) && search != severity.to_string() {
                        continue;
                    }
                    let [id, aliases, package, version, fixed] =
                        [one.id, one.aliases, one.package, one.version, one.fixed].map(str::to_owned);
                    let key =
                        |is_verified: bool| (!is_verified, severity, id.clone(), package.clone(), version.clone());
                    if !first.rows.contains_key(&key(true)) {
                        first.add(
                            key(is_verified),
                            ListedFinding { severity, id, aliases, package, version, fixed, is_verified },
                        );
                    }
                }
            },
        );
        first.finish()
    }

    /// The first packages by name, and whether there are more.
    pub(super) fn packages(&self, found: &mut Attachments, listing: &WantedRows) -> (Vec<ListedPackage>, bool) {
        let Some(search) = listing.packages.as_deref().map(str::to_lowercase) else { return (Vec::new(), false) };
        let mut first = FirstRows::new(listing.limit);
        self.each_table(
            found,
            |one| one.has_current_packages,
            |tables, is_verified| {
                for one in tables.packages().filter(|one| has(&search, [one.name, one.source])) {
                    let [name, version, kind] = [one.name, one.version, one.kind].map(str::to_owned);
                    let key = |is_verified: bool| (!is_verified, name.clone(), version.clone());
                    if !first.rows.contains_key(&key(true)) {
                        first.add(key(is_verified), ListedPackage { name, version, kind, is_verified });
                    }
                }
            },
        );
        first.finish()
    }
}

fn has<const N: usize>(search: &str, cells: [&str; N]) -> bool {
    search.is_empty() || cells.iter().any(|cell| cell.to_lowercase().contains(search))
}

impl ImageAnswer {
    fn add(&mut self, PlacedFile { file, .. }: &PlacedFile, rows: &Tables) {
        let findings = rows.findings().map(|one| (one.package, one.version, Some(one.severity), one.fixed));
        for (package, version, severity, fixed) in
            findings.chain(rows.packages().map(|it| (it.name, it.version, None, "")))
        {
            // Another tool may rate it worse.
            let is_known = |known: &ReportMatch| {
                known.package == package && known.version == version && known.severity <= severity
            };
            if !self.matches.iter().any(is_known) {
                let [package, version, fixed] = [package, version, fixed].map(str::to_owned);
                let time = rfc3339(file.time_ms());
                let signers = file.signers.clone();
                let is_undated = file.is_undated();
                self.matches.push(ReportMatch { package, version, severity, fixed, time, is_undated, signers });
            }
        }
    }
}

/// The rows with the lowest keys. The first row with a key stays.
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

    fn finish(self) -> (Vec<V>, bool) {
        (self.rows.into_values().collect(), self.has_more)
    }
}
