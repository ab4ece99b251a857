//! Lists the findings and the packages in the current reports of one image.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::attached_file::ReportList;
use super::attachments::{Attachments, PlacedFile};
use super::{Examiner, Unread};
use crate::trust::scans::{Severity, Tables};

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

/// The first rows of a list.
pub(super) struct ListedRows<V> {
    pub(super) rows: Vec<V>,
    /// Whether further rows were left out.
    pub(super) has_more: bool,
}

impl Examiner {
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

/// Whether any of the cells contains `search`, ignoring the case of the cells. `search` must be in lower case.
fn any_contains(cells: &[&str], search: &str) -> bool {
    search.is_empty() || cells.iter().any(|cell| cell.to_lowercase().contains(search))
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
