//! Keeps each vulnerability, package and finding once, under a number. Images with the same base have mostly the same ones,
//! and get consecutive numbers for them, which a bitmap stores in a few bytes.

use std::hash::Hash;

use indexmap::IndexSet;
use roaring::RoaringBitmap;
use serde::{Deserialize, Serialize};

use crate::trust::scans::{Severity, Vulnerability};

/// The memory for an entry of a set, including its spare capacity, and for each allocation of a text, in bytes.
const ENTRY_BYTES: usize = 24;
const TEXT_BYTES: usize = 8;

/// A vulnerability, as one report rates it for one package.
#[derive(Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct VulnerabilityRow {
    pub(crate) severity: Severity,
    pub(crate) id: Box<str>,
    /// Its other ids, separated by commas.
    pub(crate) aliases: Box<str>,
    /// Empty if the report knows no fix.
    pub(crate) fixed: Box<str>,
}

/// A version of a package.
#[derive(Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct PackageRow {
    pub(crate) name: Box<str>,
    pub(crate) version: Box<str>,
    /// The source package that it was built from; empty if that is not known.
    pub(crate) source: Box<str>,
}

/// A vulnerability in a package, both by their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct FindingRow {
    pub(super) vulnerability: u32,
    pub(super) package: u32,
}

/// The rows of all reports. The number of a row is its position.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Rows {
    vulnerabilities: IndexSet<VulnerabilityRow>,
    packages: IndexSet<PackageRow>,
    findings: IndexSet<FindingRow>,
    /// About how much memory they use.
    pub(super) bytes: usize,
}

/// The new number of each row, by its old number.
pub(super) struct Renumbering {
    pub(super) findings: Vec<u32>,
    pub(super) packages: Vec<u32>,
}

trait Row: Hash + Eq {
    fn text_bytes(&self) -> usize;

    fn bytes(&self) -> usize {
        ENTRY_BYTES + size_of_val(self) * 3 / 2 + self.text_bytes()
    }
}

impl Row for VulnerabilityRow {
    fn text_bytes(&self) -> usize {
        self.id.len() + self.aliases.len() + self.fixed.len() + 3 * TEXT_BYTES
    }
}

impl Row for PackageRow {
    fn text_bytes(&self) -> usize {
        self.name.len() + self.version.len() + self.source.len() + 3 * TEXT_BYTES
    }
}

impl Row for FindingRow {
    fn text_bytes(&self) -> usize {
        0
    }
}

impl Rows {
    pub(super) fn add_package(&mut self, name: &str, version: &str, source: &str) -> u32 {
        let row = PackageRow { name: name.into(), version: version.into(), source: source.into() };
        add(&mut self.packages, row, &mut self.bytes)
    }

    /// `package` is the number of the finding's package.
    pub(super) fn add_finding(&mut self, finding: &Vulnerability<'_>, package: u32) -> u32 {
        let row = VulnerabilityRow {
            severity: finding.severity,
            id: finding.id.into(),
            aliases: finding.aliases.into(),
            fixed: finding.fixed.into(),
        };
        let vulnerability = add(&mut self.vulnerabilities, row, &mut self.bytes);
        add(&mut self.findings, FindingRow { vulnerability, package }, &mut self.bytes)
    }

    /// How many findings and packages there are.
    pub(super) fn count(&self) -> u64 {
        (self.findings.len() + self.packages.len()) as u64
    }

    pub(super) fn package(&self, number: u32) -> &PackageRow {
        &self.packages[number as usize]
    }

    pub(super) fn finding(&self, number: u32) -> (&VulnerabilityRow, &PackageRow) {
        let FindingRow { vulnerability, package } = self.findings[number as usize];
        (&self.vulnerabilities[vulnerability as usize], self.package(package))
    }

    pub(super) fn vulnerability_number(&self, finding: u32) -> usize {
        self.findings[finding as usize].vulnerability as usize
    }

    pub(super) fn packages_where(&self, is_wanted: impl Fn(&PackageRow) -> bool) -> RoaringBitmap {
        numbers_where(&self.packages, is_wanted)
    }

    /// The findings with a wanted vulnerability, and those in one of the `packages`.
    pub(super) fn findings_where(
        &self,
        is_wanted: impl Fn(&VulnerabilityRow) -> bool,
        packages: &RoaringBitmap,
    ) -> RoaringBitmap {
        let wanted = numbers_where(&self.vulnerabilities, is_wanted);
        numbers_where(&self.findings, |row| wanted.contains(row.vulnerability) || packages.contains(row.package))
    }

    /// Removes all other rows. `packages` must include those of the `findings`.
    pub(super) fn keep(&mut self, findings: &RoaringBitmap, packages: &RoaringBitmap) -> Renumbering {
        let old = std::mem::take(self);
        let used = findings.iter().map(|number| old.findings[number as usize].vulnerability).collect();
        let vulnerabilities = move_rows(old.vulnerabilities, &used, &mut self.vulnerabilities, &mut self.bytes);
        let packages = move_rows(old.packages, packages, &mut self.packages, &mut self.bytes);
        let renumbered = old.findings.into_iter().map(|row| FindingRow {
            vulnerability: vulnerabilities[row.vulnerability as usize],
            package: packages[row.package as usize],
        });
        let findings = move_rows(renumbered, findings, &mut self.findings, &mut self.bytes);
        Renumbering { findings, packages }
    }
}

fn add<R: Row>(rows: &mut IndexSet<R>, row: R, bytes: &mut usize) -> u32 {
    let row_bytes = row.bytes();
    let (number, is_new) = rows.insert_full(row);
    if is_new {
        *bytes += row_bytes;
    }
    number as u32
}

fn numbers_where<R>(rows: &IndexSet<R>, is_wanted: impl Fn(&R) -> bool) -> RoaringBitmap {
    (0..).zip(rows).filter(|(_, row)| is_wanted(row)).map(|(number, _)| number).collect()
}

/// Adds the `kept` rows to `new`. Returns the new number of each old row, which means nothing for the others.
fn move_rows<R: Row>(
    old: impl IntoIterator<Item = R>,
    kept: &RoaringBitmap,
    new: &mut IndexSet<R>,
    bytes: &mut usize,
) -> Vec<u32> {
    (0..).zip(old).map(|(number, row)| if kept.contains(number) { add(new, row, bytes) } else { 0 }).collect()
}
