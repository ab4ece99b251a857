//! What somebody looks for, and the only rules for what matches it.

use std::fmt;

use flotilla_raft::RepositoryName;

use super::rows::{PackageRow, VulnerabilityRow};
use crate::registry::image::{ImageName, ShortDigest};
use crate::trust::scans::Severity;
use crate::values::name;
use crate::values::text::bare;

/// The most bytes of the name of a package, or of a commit.
const TEXT_MAX: usize = 300;

/// The fewest digits of a commit, as Git abbreviates it.
const COMMIT_DIGITS_MIN: usize = 7;

/// This many digits without `sha256:` are a digest, and fewer are a commit.
const LAYER_DIGITS: usize = 64;

/// How the ids of common advisories begin. Other ids are found, too, but they may be the names of packages.
const ADVISORIES: [&str; 16] = [
    "CVE-",
    "GHSA-",
    "GO-20",
    "PYSEC-",
    "RUSTSEC-",
    "OSV-20",
    "RHSA-",
    "ALAS-",
    "ALAS2",
    "ALSA-20",
    "ELSA-20",
    "DSA-",
    "DLA-",
    "USN-",
    "SUSE-SU-",
    "OPENSUSE-SU-",
];

/// What somebody looks for in images. Case does not matter, except in a tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Question {
    /// A vulnerability by any of its ids, in upper case.
    Vulnerability(String),
    Package(PackageQuestion),
    /// A text that may be the id of a vulnerability or the name of a package.
    Either(PackageQuestion),
    /// The findings of this severity or worse.
    Severity(Severity),
    Commit(CommitQuestion),
    Layer(ShortDigest),
    /// The images that are built on one that has or had this name. Without a tag or a digest, any image of the repository counts.
    Base(ImageName),
}

/// The packages that have `name` in their name or in that of their source, and whose version begins with `version`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PackageQuestion {
    name: String,
    version: String,
}

/// The digits of a commit, in lower case.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommitQuestion(String);

/// Reads the text of a question, or says what was expected.
type QuestionReader = fn(&str) -> Result<Question, String>;

impl Question {
    /// The names of the parameters that take a question.
    pub(crate) const PARAMETERS: [(&str, QuestionReader); 7] = [
        ("text", Self::guess),
        ("cve", Self::vulnerability),
        ("package", Self::package),
        ("severity", Self::severity),
        ("commit", Self::commit),
        ("layer", Self::layer),
        ("base", Self::base),
    ];

    /// The parameter that asks it, with its value.
    pub(crate) fn parameter(&self) -> (&'static str, String) {
        match self {
            Self::Vulnerability(id) => ("cve", id.clone()),
            Self::Package(package) => ("package", package.to_string()),
            Self::Either(text) => ("text", text.to_string()),
            Self::Severity(severity) => ("severity", severity.to_string()),
            Self::Commit(commit) => ("commit", commit.0.clone()),
            Self::Layer(digest) => ("layer", digest.to_string()),
            Self::Base(name) => ("base", name.to_string()),
        }
    }

    /// Reads any kind of question, and tells the kind by the form of the text.
    pub(crate) fn guess(text: &str) -> Result<Self, String> {
        let text = bare(text);
        let question = Self::of_reports(text)?;
        if !matches!(question, Self::Package(_)) {
            return Ok(question);
        }
        let has_digit = text.contains(|letter: char| letter.is_ascii_digit());
        if text.starts_with("sha256:") || text.starts_with("sha512:") || (is_commit(text) && text.len() >= LAYER_DIGITS)
        {
            return Self::layer(text);
        }
        if has_digit && let Some(commit) = CommitQuestion::parse(text) {
            return Ok(Self::Commit(commit));
        }
        // The packages of Maven have a colon, too.
        let Ok(Self::Base(name)) = Self::base(text) else { return Ok(question) };
        let has_host_or_path = name.path.contains('/');
        match name.tag.as_ref().map(|tag| tag.as_str()) {
            None if name.digest.is_none() || !text.contains("@sha") => Ok(question),
            Some(tag) if !has_host_or_path && tag != "latest" && !is_version(tag) && name.digest.is_none() => {
                let ambiguous = "this may be a package or a base image: say which, with --package or --base";
                if name.path.contains('.') { Ok(question) } else { Err(ambiguous.to_owned()) }
            }
            _ => Ok(Self::Base(name)),
        }
    }

    /// Reads a text that names a vulnerability or a package.
    pub(crate) fn of_reports(text: &str) -> Result<Self, String> {
        let upper = bare(text).to_uppercase();
        let has_digit = upper.contains(|letter: char| letter.is_ascii_digit());
        // As a package, a mistyped id would match nothing, and so make every image look clean.
        if upper.starts_with("CVE") && has_digit && !upper.contains('@') {
            return Self::vulnerability(text);
        }
        let Ok(id) = name::vulnerability(text) else { return Self::package(text) };
        if id.starts_with("GHSA-") || (has_digit && ADVISORIES.iter().any(|prefix| id.starts_with(prefix))) {
            return Ok(Self::Vulnerability(id));
        }
        let before_colon = id.split(':').next().unwrap_or_default();
        let has_number =
            before_colon.split('-').skip(1).any(|part| part.starts_with(|first: char| first.is_ascii_digit()));
        let package = PackageQuestion::parse(&id)?;
        let is_id = has_number && !id.ends_with(".JAR");
        Ok(if is_id {
            // In an id, a colon does not begin a version.
            Self::Either(PackageQuestion { name: id.to_lowercase(), version: String::new() })
        } else {
            Self::Package(package)
        })
    }

    /// # Errors
    /// The text cannot be the id of a vulnerability. It would match nothing, and so make every image look clean.
    pub(crate) fn vulnerability(text: &str) -> Result<Self, String> {
        name::vulnerability(text).map(Self::Vulnerability)
    }

    /// Reads `NAME`, or `NAME@VERSION`, also with a space or a colon.
    pub(crate) fn package(text: &str) -> Result<Self, String> {
        PackageQuestion::parse(text).map(Self::Package)
    }

    /// Reads the name of a severity.
    pub(crate) fn severity(text: &str) -> Result<Self, String> {
        match Severity::of(text) {
            Severity::Unrated => Err("expected critical, high, medium or low".to_owned()),
            severity => Ok(Self::Severity(severity)),
        }
    }

    pub(crate) fn commit(text: &str) -> Result<Self, String> {
        let commit = CommitQuestion::parse(text).map(Self::Commit);
        commit.ok_or_else(|| format!("expected at least {COMMIT_DIGITS_MIN} hexadecimal digits of a commit"))
    }

    pub(crate) fn layer(text: &str) -> Result<Self, String> {
        let digest = ShortDigest::parse_loosely(&bare(text).to_lowercase()).map(Self::Layer);
        digest.ok_or_else(|| "expected a digest with at least 12 digits, such as sha256:4f53cda18c2b".to_owned())
    }

    pub(crate) fn base(text: &str) -> Result<Self, String> {
        let name: ImageName = bare(text).parse()?;
        match name.path_without_host().parse::<RepositoryName>() {
            Ok(_) => Ok(Self::Base(name)),
            Err(invalid) => Err(format!("expected the name of an image, such as debian:12: {invalid}")),
        }
    }

    /// Whether it is answered by scans.
    pub(super) fn needs_findings(&self) -> bool {
        matches!(self, Self::Vulnerability(_) | Self::Either(_) | Self::Severity(_))
    }

    /// The packages that it asks for, if any.
    pub(super) fn packages(&self) -> Option<&PackageQuestion> {
        match self {
            Self::Package(package) | Self::Either(package) => Some(package),
            _ => None,
        }
    }

    pub(super) fn is_vulnerability(&self, row: &VulnerabilityRow) -> bool {
        let wanted = match self {
            Self::Vulnerability(id) => id,
            Self::Either(text) => &text.name,
            Self::Severity(mildest) => return row.severity <= *mildest,
            _ => return false,
        };
        row.id.eq_ignore_ascii_case(wanted) || row.aliases.split(", ").any(|id| id.eq_ignore_ascii_case(wanted))
    }
}

impl fmt::Display for Question {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Severity(Severity::Critical) => out.write_str("critical findings"),
            Self::Severity(severity) => write!(out, "{severity} or worse findings"),
            Self::Package(package) => write!(out, "the package {package}"),
            Self::Commit(commit) => write!(out, "the commit {}", commit.0),
            Self::Layer(digest) => write!(out, "the layer {digest}"),
            Self::Base(name) => write!(out, "the base {name}"),
            _ => out.write_str(&self.parameter().1),
        }
    }
}

impl PackageQuestion {
    fn parse(text: &str) -> Result<Self, String> {
        let text = name::with_plain_dashes(&bare(text).to_lowercase());
        let text = text.trim_end_matches(['@', ' ']).trim_end_matches(".jar");
        // The names of npm's packages can begin with `@`.
        let at_sign = text.rsplit_once('@').filter(|(name, _)| !name.is_empty());
        let at_separator = text.rsplit_once([' ', ':']).filter(|(_, last)| is_version(last));
        let (name, version) = at_sign.or(at_separator).unwrap_or((text, ""));
        let name = name.trim();
        if name.is_empty()
            || text.len() > TEXT_MAX
            || name.starts_with("pkg:")
            || text.contains(['*', '=', ',', '<', '>'])
            || version.starts_with(['^', '~'])
            || version.ends_with(".x")
        {
            return Err(
                "expected a part of a package's name, such as openssl, or NAME@VERSION with the beginning of a version"
                    .to_owned(),
            );
        }
        Ok(Self { name: name.to_owned(), version: version.trim().to_owned() })
    }

    pub(super) fn matches(&self, row: &PackageRow) -> bool {
        if !contains(&row.name, &self.name) && !contains(&row.source, &self.name) {
            // The name of a file has the version after a dash.
            let is_file_name = self.version.is_empty() && self.name.contains('.') && self.name.contains('-');
            return is_file_name && contains(&format!("{}-{}", row.name, row.version), &self.name);
        }
        let version = row.version.to_lowercase();
        // Distributions write an epoch before the version, and Go a letter.
        let plain = version.split_once(':').map_or(&*version, |(_, rest)| rest).trim_start_matches(['v', 'g', 'o']);
        let wanted = self.version.trim_start_matches('v');
        version.starts_with(wanted) || plain.starts_with(wanted)
    }
}

impl fmt::Display for PackageQuestion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.version.is_empty() { out.write_str(&self.name) } else { write!(out, "{}@{}", self.name, self.version) }
    }
}

fn is_version(word: &str) -> bool {
    word.trim_start_matches('v').starts_with(|first: char| first.is_ascii_digit())
}

fn contains(text: &str, lower_case: &str) -> bool {
    if text.contains(char::is_uppercase) { text.to_lowercase().contains(lower_case) } else { text.contains(lower_case) }
}

impl CommitQuestion {
    /// Reads the digits, also after `sha-`, as CI writes them in tags.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = bare(text).to_lowercase();
        let digits = text.strip_prefix("sha-").unwrap_or(&text);
        (is_commit(digits) && digits.len() <= TEXT_MAX).then(|| Self(digits.to_owned()))
    }

    /// Whether this is the commit. Either may be abbreviated. `commit` must be in lower case.
    pub(super) fn matches(&self, commit: &str) -> bool {
        commit.starts_with(&self.0) || (is_commit(commit) && self.0.starts_with(commit))
    }

    /// Whether a tag names the commit, as `sha-2cab84f` or `v1.2-3-g2cab84f` do.
    pub(crate) fn is_in_tag(&self, tag: &str) -> bool {
        tag.split(['-', '_', '.']).any(|part| self.matches(part.trim_start_matches('g')))
    }
}

fn is_commit(text: &str) -> bool {
    text.len() >= COMMIT_DIGITS_MIN && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn a_package_is_found_by_a_part_of_its_name_or_of_its_source() {
        let rows = [("libssl3", "1:3.5.1-r0", "openssl"), ("@Babel/core", "7.0.0", "")];
        let rows = rows.map(|(name, version, source)| PackageRow {
            name: name.into(),
            version: version.into(),
            source: source.into(),
        });
        let found = |text| rows.iter().filter(|row| PackageQuestion::parse(text).unwrap().matches(row)).count();
        for text in [
            "OpenSSL",
            "ssl@3.5",
            "ssl v3.5",
            "ssl@1:3",
            "libssl3:3.5",
            "core-7.0.0.jar",
            "@babel/core",
            "@babel/core@7",
            " 'libssl3' ",
        ] {
            assert_eq!(found(text), 1, "{text}");
        }
        for text in ["ssl@3.4", "ssl 5", "zlib"] {
            assert_eq!(found(text), 0, "{text}");
        }
    }

    #[test]
    fn a_vulnerability_is_found_by_any_whole_id() {
        let row = VulnerabilityRow {
            severity: Severity::High,
            id: "GHSA-x84v-xcm2-53pg".into(),
            aliases: "CVE-2018-18074, SUSE-SU-2024:1234-1, TEMP-0841856-B18BAF".into(),
            fixed: "".into(),
        };
        let finds = |text| Question::guess(text).unwrap().is_vulnerability(&row);
        for text in
            ["cve\u{2011}2018\u{2011}18074", "GHSA-X84V-xcm2-53pg", "SUSE-SU-2024:1234-1", "temp-0841856-b18baf"]
        {
            assert!(finds(text), "{text}");
        }
        assert!(!finds("CVE-2018-1807"));
    }

    #[test]
    fn a_text_is_read_by_its_form() {
        for (parameter, texts) in [
            ("cve", &["CVE-2026-1234", "SUSE-SU-2024:1234-1"][..]),
            (
                "package",
                &[
                    "cve-tools",
                    "log4j-core",
                    "go-api",
                    "log4j 2.14",
                    "org.example:library",
                    "golang.org/x/net",
                    "deadbeef",
                ],
            ),
            ("text", &["gcc-12-base"]),
            ("commit", &["4f2a9c1", "d313ac84db17"]),
            ("layer", &["sha256:d313ac84db17"]),
            ("base", &["debian:12", "alpine:latest", "library/debian:bookworm", "debian@sha256:d313ac84db17"]),
        ] {
            for text in texts {
                assert_eq!(Question::guess(text).unwrap().parameter().0, parameter, "{text}");
            }
        }
        assert!(Question::guess("debian:bookworm").is_err());
    }

    #[test]
    fn a_question_that_can_match_nothing_is_refused() {
        for id in ["", "CVE-2026", "CVE-26-1234", "CVE 2026-1234", "CVE-2026-1234,CVE-2026-1235"] {
            assert!(Question::vulnerability(id).is_err() && Question::guess(id).is_err(), "{id}");
        }
        assert!(["2026-1234", "log4j"].iter().all(|id| Question::vulnerability(id).is_err()));
        assert!(
            ["", "log4j*", "pkg:npm/a", "a==1", "a@2.x", "a@^2"].iter().all(|name| Question::package(name).is_err())
        );
        assert!(["", "Debian 12", "debian:"].iter().all(|name| Question::base(name).is_err()));
    }

    #[test]
    fn either_side_may_abbreviate_a_commit() {
        let whole = "2cab84f0d1e2a3b4c5d6e7f8091a2b3c4d5e6f70";
        for text in [whole, "2CAB84F", "sha-2cab84f"] {
            let commit = CommitQuestion::parse(text).unwrap();
            assert!(commit.matches(whole) && commit.is_in_tag("sha-2cab84f"), "{text}");
            assert!(commit.is_in_tag("v1.2-3-g2cab84f") && !commit.is_in_tag("2.1-12cab84f"), "{text}");
        }
    }

    #[test]
    fn a_node_reads_a_question_as_the_client_has_meant_it() {
        let pieces =
            ["cve", "CVE-2026-", "1234", "@", " ", "v", "-", ":", "/", "ssl", "\u{2011}", "2cab84f", "sha256", "."];
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..5000 {
            let mut piece = || pieces[random.random_range(0..pieces.len())];
            let text = [piece(), piece(), piece()].concat();
            for question in Question::PARAMETERS.iter().filter_map(|(_, read)| read(&text).ok()) {
                let (parameter, value) = question.parameter();
                let (_, read) = Question::PARAMETERS.iter().find(|(name, _)| *name == parameter).unwrap();
                assert_eq!(read(&value).as_ref(), Ok(&question), "{text}");
            }
        }
    }
}
