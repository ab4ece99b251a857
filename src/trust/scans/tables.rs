//! The findings and packages of a report. Each table is one string, so that those of many images fit into memory.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::budget;

/// The most characters of a cell.
const CELL_MAX: usize = 300;

/// The largest table in bytes, and its most rows.
const TABLE_MAX: usize = 8 << 20;
pub(super) const ROWS_MAX: usize = 200_000;

/// How bad a vulnerability is. The worst comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    Critical,
    High,
    Medium,
    Low,
    Unrated,
}

impl Severity {
    pub(crate) const ALL: [Self; 5] = [Self::Critical, Self::High, Self::Medium, Self::Low, Self::Unrated];

    /// Reads the word of any scanner.
    pub(crate) fn of(word: &str) -> Self {
        match word.trim().to_ascii_lowercase().as_str() {
            "critical" => Self::Critical,
            "high" | "important" => Self::High,
            "medium" | "moderate" => Self::Medium,
            "low" | "negligible" | "info" | "none" => Self::Low,
            _ => Self::Unrated,
        }
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(["critical", "high", "medium", "low", "unrated"][*self as usize])
    }
}

/// A vulnerability in a package.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Vulnerability<'a> {
    pub(crate) severity: Severity,
    pub(crate) id: &'a str,
    /// Its other ids, separated by commas.
    pub(crate) aliases: &'a str,
    pub(crate) package: &'a str,
    pub(crate) version: &'a str,
    /// Empty if the report knows no fix.
    pub(crate) fixed: &'a str,
}

/// A package in an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Package<'a> {
    pub(crate) name: &'a str,
    pub(crate) version: &'a str,
    /// Such as `apk` or `npm`.
    pub(crate) kind: &'a str,
    /// The source package that it was built from, such as `openssl` for `libssl3`.
    pub(crate) source: &'a str,
}

impl<'a> Package<'a> {
    /// A package with what its [package URL](https://github.com/package-url/purl-spec) says.
    pub(super) fn new(name: &'a str, version: &'a str, url: &'a str) -> Self {
        let kind = url.strip_prefix("pkg:").and_then(|rest| rest.split('/').next()).unwrap_or_default();
        let source = qualifier(url, "upstream").split(['@', '%']).next().unwrap_or_default();
        Self { name, version, kind, source }
    }

    /// Returns this package with a source that a report names beside the URL. An empty source, or the package's own
    /// name, changes nothing.
    pub(super) fn built_from(self, source: &'a str) -> Self {
        if source.is_empty() || source == self.name { self } else { Self { source, ..self } }
    }
}

/// The value of a qualifier in a package URL; empty if it has none.
pub(super) fn qualifier<'a>(url: &'a str, name: &str) -> &'a str {
    let mut qualifiers = url.split_once('?').map_or("", |(_, all)| all).split(['&', '#']);
    qualifiers.find_map(|one| one.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

/// The findings and packages of a report, each sorted and without duplicates.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    findings: Table<6>,
    packages: Table<4>,
}

impl Tables {
    /// Its findings, the worst first.
    pub(crate) fn findings(&self) -> impl Iterator<Item = Vulnerability<'_>> {
        self.findings.rows().map(|[rank, id, aliases, package, version, fixed]| {
            let severity = rank.parse().ok().and_then(|rank: usize| Severity::ALL.get(rank).copied());
            Vulnerability { severity: severity.unwrap_or(Severity::Unrated), id, aliases, package, version, fixed }
        })
    }

    /// Its packages, by name.
    pub(crate) fn packages(&self) -> impl Iterator<Item = Package<'_>> {
        self.packages.rows().map(|[name, version, kind, source]| Package { name, version, kind, source })
    }

    /// The memory that they use, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.findings.text.capacity() + self.packages.text.capacity()
    }

    /// Returns false if there is no room.
    pub(super) fn add_finding(&mut self, one: Vulnerability<'_>) -> bool {
        let rank = (one.severity as usize).to_string();
        self.findings.add([&rank, one.id, one.aliases, one.package, one.version, one.fixed])
    }

    /// Returns false if there is no room.
    pub(super) fn add_package(&mut self, one: Package<'_>) -> bool {
        self.packages.add([one.name, one.version, one.kind, one.source])
    }

    pub(super) fn sort(&mut self) {
        self.findings.sort();
        self.packages.sort();
    }
}

/// Lines with tabs between their cells.
#[derive(Debug, Default)]
struct Table<const N: usize> {
    text: String,
    added: usize,
}

impl<const N: usize> Table<N> {
    fn add(&mut self, cells: [&str; N]) -> bool {
        if self.text.len() > TABLE_MAX || self.added == ROWS_MAX || budget::is_used_up() {
            return false;
        }
        for cell in cells {
            self.text.extend(cleaned(cell));
            self.text.push('\t');
        }
        self.text.push('\n');
        self.added += 1;
        true
    }

    fn sort(&mut self) {
        let mut lines = Vec::from_iter(self.text.split_inclusive('\n'));
        lines.sort_unstable();
        lines.dedup();
        self.text = lines.concat();
    }

    fn rows(&self) -> impl Iterator<Item = [&str; N]> {
        self.text.lines().map(|line| {
            let mut cells = line.split('\t');
            std::array::from_fn(|_| cells.next().unwrap_or_default())
        })
    }
}

/// The beginning of a foreign text, on one line. It is empty once the [`budget`] is used up.
pub(super) fn cleaned(text: &str) -> impl Iterator<Item = char> {
    let beginning = beginning(text);
    let kept = if budget::may_keep(beginning) { trimmed(beginning) } else { "" };
    kept.chars().map(|letter| if letter.is_control() { ' ' } else { letter })
}

/// Whether a text would be an empty cell.
pub(super) fn is_blank(text: &str) -> bool {
    let beginning = beginning(text);
    !budget::may_read(beginning) || trimmed(beginning).is_empty()
}

/// As much of a text as fits into a cell. One text can be in many rows, so the rest is never looked at.
fn beginning(text: &str) -> &str {
    if text.len() <= CELL_MAX {
        return text;
    }
    text.char_indices().nth(CELL_MAX).map_or(text, |(end, _)| &text[..end])
}

fn trimmed(text: &str) -> &str {
    text.trim_matches(|letter: char| letter.is_whitespace() || letter.is_control())
}
