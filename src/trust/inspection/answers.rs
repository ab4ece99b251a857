//! Lists the findings and the packages in the current reports of one image.

use std::collections::BTreeMap;
use std::iter::zip;

use serde::{Deserialize, Serialize};

use super::attached_file::ReportList;
use super::attachments::{Attachments, PlacedFile};
use super::{Examiner, Unread, platform_name};
use crate::registry::image::ShortDigest;
use crate::trust::scans::{Severity, Tables};
use crate::values::name::with_plain_dashes;

/// The most words of a filter that count.
const WORDS_MAX: usize = 8;

/// Which rows of the reports to list.
#[derive(Debug, Clone, Default)]
pub(crate) struct WantedRows {
    /// Lists the findings that contain the words of this text; `None` lists no findings.
    pub(crate) findings: Option<String>,
    /// Lists the packages that contain the words of this text; `None` lists no packages.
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
    /// The platforms whose scans list it; empty if all do, or if that is not known.
    #[serde(default)]
    pub(crate) platforms: Vec<String>,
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
    /// Calls `each` with the tables of every report whose `list` is current, and with that report. The verified reports come first.
    fn each_table(&self, found: &mut Attachments, list: ReportList, mut each: impl FnMut(&Tables, &PlacedFile)) {
        for placed in found.all.iter().filter(|placed| placed.is_current(list)) {
            let Some(layer) = &placed.file.layer else { continue };
            match self.tables(&placed.file.repository, layer) {
                Ok(tables) => each(&tables, placed),
                Err(Unread(reason)) => {
                    found.unread.get_or_insert(reason);
                }
            }
        }
    }

    /// Lists the first findings. Unverified findings come last, so that they cannot push verified findings off a page.
    pub(super) fn findings(&self, found: &mut Attachments, listing: &WantedRows) -> ListedRows<ListedFinding> {
        let Some(words) = listing.findings.as_deref().map(words) else { return ListedRows::empty() };
        let platforms = Vec::from_iter(found.platforms.iter().map(|part| {
            (part.digest, platform_name(part.platform.as_ref()).unwrap_or_else(|| ShortDigest::text_of(&part.digest)))
        }));
        // Each row comes with whether each platform has it.
        let mut first = FirstRows::<_, (ListedFinding, Vec<bool>)>::new(listing.limit);
        self.each_table(found, ReportList::Findings, |tables, placed| {
            let is_verified = placed.file.is_verified();
            let described = Vec::from_iter(platforms.iter().map(|(digest, _)| placed.platforms.contains(digest)));
            for finding in tables.findings() {
                let severity = finding.severity;
                let cells = [finding.id, finding.aliases, finding.package, finding.version];
                if !words.iter().all(|word| any_contains(&cells, word) || *word == severity.to_string()) {
                    continue;
                }
                let row = ListedFinding {
                    severity,
                    id: finding.id.to_owned(),
                    aliases: finding.aliases.to_owned(),
                    package: finding.package.to_owned(),
                    version: finding.version.to_owned(),
                    fixed: finding.fixed.to_owned(),
                    platforms: Vec::new(),
                    is_verified,
                };
                let sort_key = |is_verified: bool| {
                    (!is_verified, severity, row.id.clone(), row.package.clone(), row.version.clone())
                };
                let key = sort_key(is_verified || first.rows.contains_key(&sort_key(true)));
                match first.rows.get_mut(&key) {
                    Some((_, listed)) => zip(listed, &described).for_each(|(is_listed, is_new)| *is_listed |= is_new),
                    None => first.add(key, (row, described.clone())),
                }
            }
        });
        let ListedRows { rows, has_more } = first.finish();
        let with_platforms = |(mut row, listed): (ListedFinding, Vec<bool>)| {
            if listed.contains(&false) {
                let own = zip(&platforms, listed).filter(|(_, is_listed)| *is_listed);
                row.platforms = own.map(|((_, name), _)| name.clone()).collect();
            }
            row
        };
        ListedRows { rows: rows.into_iter().map(with_platforms).collect(), has_more }
    }

    /// Lists the first packages by name. Unverified packages come last.
    pub(super) fn packages(&self, found: &mut Attachments, listing: &WantedRows) -> ListedRows<ListedPackage> {
        let Some(words) = listing.packages.as_deref().map(words) else { return ListedRows::empty() };
        let mut first = FirstRows::new(listing.limit);
        self.each_table(found, ReportList::Packages, |tables, placed| {
            let is_verified = placed.file.is_verified();
            for package in tables.packages() {
                if !words.iter().all(|word| any_contains(&[package.name, package.source, package.version], word)) {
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

/// The words of a filter in lower case, such as the name and the version in `log4j-core@2.14`.
fn words(text: &str) -> Vec<String> {
    let text = with_plain_dashes(&text.to_lowercase());
    text.split([' ', '@']).filter(|word| !word.is_empty()).take(WORDS_MAX).map(str::to_owned).collect()
}

/// Whether any of the cells contains `search`, ignoring the case of the cells. `search` must be in lower case.
fn any_contains(cells: &[&str], search: &str) -> bool {
    cells.iter().any(|cell| cell.to_lowercase().contains(search))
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
