//! Picks the severity of a finding in CycloneDX. Trivy lists the ratings of all vendors there, also those of other distributions,
//! and does not say which of them it uses in its other formats.

use super::tables::Severity;

/// The names of GitHub's database, which rates the packages of languages, and of the US National Vulnerability Database.
pub(super) const GITHUB: &str = "ghsa";
const NVD: &str = "nvd";

/// The most vendors of one vulnerability that are told apart.
const VENDORS_MAX: usize = 32;

/// One entry in the ratings of a vulnerability.
#[derive(Default)]
pub(super) struct Rating {
    pub(super) vendor: String,
    /// Such as `CVSSv31`.
    pub(super) method: String,
    pub(super) severity: String,
}

/// The ratings of one vulnerability.
#[derive(Default)]
pub(super) struct Ratings {
    vendors: Vec<VendorRating>,
    worst: Option<Severity>,
}

struct VendorRating {
    vendor: String,
    severity: Severity,
    /// Whether it is by CVSS 2, which only counts if the vendor has no other rating.
    is_outdated: bool,
}

impl Ratings {
    pub(super) fn add(&mut self, rating: Rating) {
        let severity = Severity::of(&rating.severity);
        let is_outdated = rating.method == "CVSSv2";
        self.worst = Some(self.worst.map_or(severity, |worst| worst.min(severity)));
        if let Some(known) = self.vendors.iter_mut().find(|known| known.vendor == rating.vendor) {
            if (is_outdated, severity) < (known.is_outdated, known.severity) {
                known.severity = severity;
                known.is_outdated = is_outdated;
            }
        } else if !rating.vendor.is_empty() && self.vendors.len() < VENDORS_MAX {
            self.vendors.push(VendorRating { vendor: rating.vendor, severity, is_outdated });
        }
    }

    /// The rating of the vendor who is responsible for a package. Without one, it is GitHub's for its own ids, or NVD's, or else
    /// the worst.
    pub(super) fn severity(&self, id: &str, responsible: &str) -> Severity {
        let by = |vendor: &str| self.vendors.iter().find(|known| known.vendor.eq_ignore_ascii_case(vendor));
        let by_github = if id.starts_with("GHSA-") { by(GITHUB) } else { None };
        let chosen = by(responsible).or(by_github).or(by(NVD));
        chosen.map(|rating| rating.severity).or(self.worst).unwrap_or(Severity::Unrated)
    }
}
