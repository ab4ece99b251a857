//! Links to advisories. They are built from the id alone, because anybody who may push can write a report.

use maud::{Markup, html};

use super::text::abridged;

/// The longest id that is linked, in bytes.
const ID_MAX: usize = 40;

/// How the ids begin that osv.dev knows, apart from CVE and GHSA. A number follows.
const OSV_PREFIXES: [&str; 17] = [
    "ALBA-",
    "ALSA-",
    "DEBIAN-CVE-",
    "DLA-",
    "DSA-",
    "GO-",
    "HSEC-",
    "MAL-",
    "openSUSE-SU-",
    "OSV-",
    "PYSEC-",
    "RHSA-",
    "RLSA-",
    "RUSTSEC-",
    "SUSE-SU-",
    "UBUNTU-CVE-",
    "USN-",
];

/// The id of a vulnerability, as a link to its advisory if it has a known form.
pub(in crate::pages) fn advisory(id: &str) -> Markup {
    html! { @match address(id) {
        Some(address) => a.nowrap href=(address) rel="noreferrer" { (id) },
        None => (abridged(id)),
    } }
}

fn address(id: &str) -> Option<String> {
    if id.len() > ID_MAX {
        return None;
    }
    if let Some(rest) = id.strip_prefix("CVE-") {
        let (year, number) = rest.split_once('-')?;
        let is_valid = year.len() == 4 && number.len() >= 4 && is_number(year) && is_number(number);
        return is_valid.then(|| format!("https://nvd.nist.gov/vuln/detail/{id}"));
    }
    if let Some(rest) = id.strip_prefix("GHSA-") {
        let is_group = |group: &str| group.len() == 4 && group.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let is_valid = rest.split('-').count() == 3 && rest.split('-').all(is_group);
        return is_valid.then(|| format!("https://github.com/advisories/{id}"));
    }
    let rest = OSV_PREFIXES.into_iter().find_map(|prefix| id.strip_prefix(prefix))?;
    rest.split(['-', ':']).all(is_number).then(|| format!("https://osv.dev/vulnerability/{id}"))
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_ids_lead_to_their_database() {
        for (id, start) in [
            ("CVE-2024-3094", "https://nvd.nist.gov/vuln/detail/"),
            ("GHSA-jfh8-c2jp-5v3q", "https://github.com/advisories/"),
            ("RUSTSEC-2023-0071", "https://osv.dev/vulnerability/"),
            ("RHSA-2024:1234", "https://osv.dev/vulnerability/"),
        ] {
            assert_eq!(address(id), Some(format!("{start}{id}")));
        }
    }

    #[test]
    fn anything_else_stays_text() {
        let long = format!("CVE-2024-{}", "1".repeat(ID_MAX));
        for id in [
            "",
            "GO-",
            "CVE-2024-3094/../../x",
            "CVE-2024-3094?next=//example.com",
            "CVE-2024-３０９４",
            "GHSA-jfh8-c2jp-../.",
            "GO-2024-1#x",
            "https://example.com/CVE-2024-3094",
            "javascript:alert(1)",
            long.as_str(),
        ] {
            assert_eq!(address(id), None, "{id}");
        }
        assert_eq!(advisory("<a>").into_string(), "<bdi>&lt;a&gt;</bdi>");
    }
}
