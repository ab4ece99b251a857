//! What a text in the search field may mean. It can mean several things: `2cab84f0d1e2` may be a tag, a commit or a digest.

use flotilla_storage::Digest;

use crate::registry::image::{ImageName, ShortDigest};
use crate::trust::inspection::ListedFinding;
use crate::trust::scans::Question;

/// The most words that are looked for.
const WORDS_MAX: usize = 8;

/// The fewest digits of a commit, as Git abbreviates it.
const COMMIT_DIGITS_MIN: usize = 7;

/// What people paste in front of the name of an image.
const PREFIXES: [&str; 6] = ["docker pull ", "podman pull ", "docker://", "oci://", "https://", "http://"];

/// How the ids of common advisories begin. Other ids are found, too, but a search for them may be one for a name.
const ADVISORIES: [&str; 14] = [
    "CVE-", "GHSA-", "GO-20", "PYSEC-", "RUSTSEC-", "OSV-20", "RHSA-", "ALAS-", "ALAS2", "ALSA-20", "ELSA-20", "DSA-",
    "DLA-", "USN-",
];

/// The meanings of a text.
#[derive(Debug, Clone, Default)]
pub(in crate::pages) struct SearchTerms {
    /// Parts of a name, a description or a tag, in lower case. Empty if the text is only a digest.
    pub(super) words: Vec<String>,
    /// The tag in the name of an image, in lower case.
    tag: Option<String>,
    pub(super) digest: Option<ShortDigest>,
    /// The digits of a commit, in lower case.
    pub(super) commit: Option<String>,
    /// The text as the id of a vulnerability.
    pub(super) id: String,
    /// Whether the text is surely meant as such an id.
    pub(super) is_advisory: bool,
}

impl SearchTerms {
    pub(in crate::pages) fn of(text: &str) -> Self {
        let lower = text.trim().to_lowercase();
        let name = PREFIXES.iter().fold(lower.as_str(), |rest, prefix| rest.strip_prefix(*prefix).unwrap_or(rest));
        let mut terms = Self { id: text.trim().to_owned(), ..Self::default() };
        if let Ok(Question::Vulnerability(id)) = Question::vulnerability(text) {
            let has_number = id.contains(|letter: char| letter.is_ascii_digit()) || id.starts_with("GHSA-");
            terms.is_advisory = has_number && ADVISORIES.iter().any(|prefix| id.starts_with(*prefix));
            // Only dashes that were pasted from a web page need to be replaced.
            if !terms.id.eq_ignore_ascii_case(&id) || id.starts_with("CVE-") {
                terms.id = id;
            }
        }

        let digits = name.rsplit('@').next().unwrap_or_default();
        terms.digest = ShortDigest::parse(digits).or_else(|| ShortDigest::parse(&format!("sha256:{digits}")));
        if terms.digest.is_some() && name.contains([':', '@']) {
            return terms;
        }
        let digits = name.strip_prefix("sha-").unwrap_or(name);
        if is_commit(digits) {
            terms.commit = Some(digits.to_owned());
        }
        match name.parse::<ImageName>() {
            Ok(image) if !name.contains(char::is_whitespace) => {
                terms.words = vec![without_host(&image.path).to_owned()];
                terms.tag = image.tag.map(String::from);
            }
            _ => {
                terms.words = {
                    let words = name.split_whitespace().flat_map(|word| without_host(word).split(':'));
                    words.filter(|word| !word.is_empty()).take(WORDS_MAX).map(str::to_owned).collect()
                }
            }
        }
        terms
    }

    /// Whether each word is in one of these texts. An empty search finds everything.
    pub(in crate::pages) fn is_in<'a>(&self, texts: impl IntoIterator<Item = &'a str>) -> bool {
        if self.words.is_empty() {
            return self.id.is_empty();
        }
        let all = Vec::from_iter(texts).join("\n").to_lowercase();
        self.words.iter().chain(&self.tag).all(|word| all.contains(word))
    }

    /// Whether a repository is found by its name, also as a part of the name of an image.
    pub(in crate::pages) fn is_repository(&self, name: &str) -> bool {
        if self.words.is_empty() { self.id.is_empty() } else { self.missing_in(name).is_empty() }
    }

    /// Whether a tag of a repository is found, by itself or by the digest of its image.
    pub(in crate::pages) fn is_tag(&self, repository: &str, tag: &str, image: &Digest) -> bool {
        self.is_in([tag])
            || !self.tags(repository, tag).is_empty()
            || self.is_commit_tag(tag)
            || self.digest.as_ref().is_some_and(|short| image.to_string().starts_with(&short.to_string()))
    }

    /// How well a repository matches, where less is better; `None` if it does not.
    pub(in crate::pages) fn rank(&self, name: &str, description: &str) -> Option<RepositoryRank> {
        if let [word] = &self.words[..]
            && (name == word.as_str() || name.rsplit('/').next() == Some(word.as_str()))
        {
            return Some(RepositoryRank::WholeName);
        }
        let missing = self.missing_in(name);
        if missing.is_empty() {
            return Some(RepositoryRank::PartOfName);
        }
        let description = description.to_lowercase();
        missing.iter().all(|word| description.contains(*word)).then_some(RepositoryRank::Description)
    }

    /// The words that the name of a repository lacks.
    fn missing_in(&self, name: &str) -> Vec<&str> {
        self.words.iter().map(String::as_str).filter(|word| !name.contains(*word)).collect()
    }

    /// Those of a repository's `tags`, one on each line, that have the words which its name lacks. Each comes with whether
    /// it is one of these words.
    pub(super) fn tags<'a>(&self, name: &str, tags: &'a str) -> Vec<(&'a str, bool)> {
        let mut wanted = self.missing_in(name);
        match &self.tag {
            Some(_) if !wanted.is_empty() => return Vec::new(),
            Some(tag) => wanted.push(tag),
            None if self.words.len() == 1 => wanted = vec![self.words[0].as_str()],
            None => {}
        }
        let lower = tags.to_ascii_lowercase();
        let has_all = |text: &str| wanted.iter().all(|word| text.contains(*word));
        if wanted.is_empty() || !has_all(&lower) {
            return Vec::new();
        }
        let found = tags.lines().zip(lower.lines()).filter(|(_, lower)| has_all(lower));
        found.map(|(tag, lower)| (tag, wanted.contains(&lower))).collect()
    }

    /// Whether this is the commit. Either may be abbreviated. `commit` must be in lower case.
    pub(super) fn is_commit(&self, commit: &str) -> bool {
        let Some(wanted) = self.commit.as_deref() else { return false };
        commit.starts_with(wanted) || (is_commit(commit) && wanted.starts_with(commit))
    }

    /// Whether a tag names the commit, as `sha-2cab84f` or `v1.2-3-g2cab84f` do.
    pub(super) fn is_commit_tag(&self, tag: &str) -> bool {
        self.commit.is_some() && tag.split(['-', '_', '.']).any(|part| self.is_commit(part.trim_start_matches('g')))
    }

    /// Whether a finding has the text as one of its ids.
    pub(super) fn is_finding(&self, finding: &ListedFinding) -> bool {
        finding.id.eq_ignore_ascii_case(&self.id)
            || (finding.aliases.len() >= self.id.len()
                && finding.aliases.split(", ").any(|alias| alias.eq_ignore_ascii_case(&self.id)))
    }
}

/// Where the words were found. The best comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::pages) enum RepositoryRank {
    WholeName,
    PartOfName,
    Description,
}

fn is_commit(text: &str) -> bool {
    text.len() >= COMMIT_DIGITS_MIN && text.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// A path without its first segment, if container runtimes would take that for a registry.
fn without_host(path: &str) -> &str {
    match path.split_once('/') {
        Some((host, rest)) if !rest.is_empty() && (host.contains(['.', ':']) || host == "localhost") => rest,
        _ => path,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_understand_what_the_search_understands() {
        let image = Digest::of(flotilla_storage::Algorithm::Sha256, b"");
        for text in [
            "",
            "snapshot",
            ":2.1-SNAPSHOT",
            "2.1 Snap",
            "docker pull r.example/team/app:2.1-SNAPSHOT",
            "sha256:e3b0c44298fc",
        ] {
            assert!(SearchTerms::of(text).is_tag("team/app", "2.1-SNAPSHOT", &image), "{text}");
        }
        for text in ["3", "app", "other:2.1-SNAPSHOT", "sha256:000000000000"] {
            assert!(!SearchTerms::of(text).is_tag("team/app", "2.1-SNAPSHOT", &image), "{text}");
        }
        for text in ["", "APP", "app team", "docker://r.example:5000/team/app:v1"] {
            assert!(SearchTerms::of(text).is_repository("team/app"), "{text}");
        }
        for text in ["apps", "r.example/other/team/app", "r.example:5000", "xteam/app"] {
            assert!(!SearchTerms::of(text).is_repository("team/app"), "{text}");
        }
    }

    #[test]
    fn a_repository_is_found_by_words_in_any_order_and_by_the_name_of_an_image() {
        let rank = |text: &str| SearchTerms::of(text).rank("payments/api", "Charges Cards");
        for text in
            ["API", "payments/api:v1", "docker pull r.example:5000/payments/api", "oci://localhost/payments/api"]
        {
            assert_eq!(rank(text), Some(RepositoryRank::WholeName), "{text}");
        }
        assert_eq!(rank("api payments"), Some(RepositoryRank::PartOfName));
        assert_eq!(rank("cards api"), Some(RepositoryRank::Description));
        assert_eq!([rank("api search"), rank("other/payments/api")], [None, None]);
    }

    #[test]
    fn a_tag_must_have_the_words_that_the_name_lacks() {
        let tags = |text: &str| SearchTerms::of(text).tags("payments/api", "v1\nv1-RC\nv2\n");
        for text in ["v1", "api v1", "r.example/payments/api:v1"] {
            assert_eq!(tags(text), [("v1", true), ("v1-RC", false)], "{text}");
        }
        for text in ["api payments", "search v1", "search:v1"] {
            assert!(tags(text).is_empty(), "{text}");
        }
    }

    #[test]
    fn either_side_may_abbreviate_a_commit() {
        let whole = "2cab84f0d1e2a3b4c5d6e7f8091a2b3c4d5e6f70";
        for text in [whole, "2CAB84F", "sha-2cab84f"] {
            let terms = SearchTerms::of(text);
            assert!(terms.is_commit(whole) && terms.is_commit_tag("sha-2cab84f"), "{text}");
            assert!(terms.is_commit_tag("v1.2-3-g2cab84f") && !terms.is_commit_tag("2.1-12cab84f"), "{text}");
        }
    }

    #[test]
    fn digests_and_advisories_are_recognised() {
        for text in ["sha256:0123456789ab", "r.example/app:v1@sha256:0123456789ab", "0123456789ab"] {
            assert_eq!(SearchTerms::of(text).digest, ShortDigest::parse("sha256:0123456789ab"), "{text}");
        }
        assert_eq!(SearchTerms::of("cve\u{2011}2026\u{2011}1234").id, "CVE-2026-1234");
        let are_advisories =
            ["GHSA-jfh8-c2jp-5v3q", "cve-tools", "go-api"].map(|text| SearchTerms::of(text).is_advisory);
        assert_eq!(are_advisories, [true, false, false]);
    }
}
