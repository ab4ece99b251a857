//! What a text in the search field may mean. It can mean several things: `2cab84f0d1e2` may be a tag, a commit or a digest.

use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use crate::registry::image::{ImageName, ShortDigest, without_host};
use crate::registry::view::View;
use crate::trust::inspection::index::CommitQuestion;

/// The most words that are looked for.
const WORDS_MAX: usize = 8;

/// What people paste in front of the name of an image.
const PREFIXES: [&str; 6] = ["docker pull ", "podman pull ", "docker://", "oci://", "https://", "http://"];

/// The meanings of a text.
#[derive(Debug, Clone, Default)]
pub(in crate::pages) struct SearchTerms {
    /// Parts of a name, a description or a tag, in lower case. Empty if the text is only a digest.
    pub(super) words: Vec<String>,
    /// The path in the name of an image, if the word lacks its first segment because that looks like a host.
    whole_path: Option<String>,
    /// The tag in the name of an image, in lower case.
    tag: Option<String>,
    pub(super) digest: Option<ShortDigest>,
    commit: Option<CommitQuestion>,
    /// The text without what people paste in front of the name of an image.
    text: String,
}

/// What a tag of one repository must contain, in lower case.
pub(super) struct TagWords<'a>(Vec<&'a str>);

impl TagWords<'_> {
    /// `None` if the tag lacks a word, and otherwise whether it is one of the words.
    pub(super) fn find(&self, tag: &str) -> Option<bool> {
        let tag = tag.to_ascii_lowercase();
        self.0.iter().all(|word| tag.contains(word)).then(|| self.0.contains(&tag.as_str()))
    }
}

impl SearchTerms {
    pub(in crate::pages) fn of(text: &str) -> Self {
        let text = PREFIXES.iter().fold(text.trim(), |rest, prefix| rest.strip_prefix(*prefix).unwrap_or(rest));
        let name = &text.to_lowercase();
        let mut terms = Self { text: text.to_owned(), digest: ShortDigest::parse_loosely(name), ..Self::default() };
        if terms.digest.is_some() && name.contains([':', '@']) {
            return terms;
        }
        terms.commit = CommitQuestion::parse(name);
        match name.parse::<ImageName>() {
            Ok(image) if !name.contains(char::is_whitespace) => {
                let path = without_host(&image.path);
                terms.words = vec![path.to_owned()];
                if path != image.path {
                    terms.whole_path = Some(image.path);
                }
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

    /// Takes `my.team/app` for a path and not for a host, if the name of a repository begins with it. Does blocking I/O.
    pub(in crate::pages) fn keep_known_path(&mut self, view: &View) -> Result<(), StorageError> {
        let Some(path) = self.whole_path.take() else { return Ok(()) };
        let is_name = match path.parse().ok().and_then(|name| view.repository(name)) {
            Some(repository) => repository.exists()?,
            None => false,
        };
        if is_name || view.catalog(Some(&path), 1)?.iter().any(|next| next.as_str().starts_with(&path)) {
            self.words = vec![path];
        }
        Ok(())
    }

    /// The text, if it is meant as the name of an image.
    pub(super) fn image_name(&self) -> &str {
        &self.text
    }

    /// Whether each word is in one of these texts. An empty search finds everything.
    pub(in crate::pages) fn is_in<'a>(&self, texts: impl IntoIterator<Item = &'a str>) -> bool {
        if self.words.is_empty() {
            return self.text.is_empty();
        }
        let all = Vec::from_iter(texts).join("\n").to_lowercase();
        self.words.iter().chain(&self.tag).all(|word| all.contains(word))
    }

    /// Whether a repository is found by its name, also as a part of the name of an image.
    pub(in crate::pages) fn is_repository(&self, name: &str) -> bool {
        if self.words.is_empty() { self.text.is_empty() } else { self.missing_in(name).is_empty() }
    }

    /// Whether a tag of a repository is found, by itself or by the digest of its image.
    pub(in crate::pages) fn is_tag(&self, repository: &str, tag: &str, image: &Digest) -> bool {
        self.is_in([tag])
            || self.tag_words(repository).is_some_and(|words| words.find(tag).is_some())
            || self.commit.as_ref().is_some_and(|commit| commit.is_in_tag(tag))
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

    /// The words that a tag of a repository must have because its name lacks them; `None` if no tag can match.
    pub(super) fn tag_words(&self, name: &str) -> Option<TagWords<'_>> {
        let mut wanted = self.missing_in(name);
        match &self.tag {
            Some(_) if !wanted.is_empty() => return None,
            Some(tag) => wanted.push(tag),
            None if self.words.len() == 1 => wanted = vec![self.words[0].as_str()],
            None => {}
        }
        (!wanted.is_empty()).then_some(TagWords(wanted))
    }
}

/// Where the words were found. The best comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::pages) enum RepositoryRank {
    WholeName,
    PartOfName,
    Description,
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
        let tags = |text: &str| {
            let terms = SearchTerms::of(text);
            let find = |tag| Some((tag, terms.tag_words("payments/api")?.find(tag)?));
            Vec::from_iter(["v1", "v1-RC", "v2"].into_iter().filter_map(find))
        };
        for text in ["v1", "api v1", "r.example/payments/api:v1"] {
            assert_eq!(tags(text), [("v1", true), ("v1-RC", false)], "{text}");
        }
        for text in ["api payments", "search v1", "search:v1"] {
            assert!(tags(text).is_empty(), "{text}");
        }
    }

    #[test]
    fn digests_are_recognised() {
        for text in ["sha256:0123456789ab", "r.example/app:v1@sha256:0123456789ab", "0123456789ab"] {
            assert_eq!(SearchTerms::of(text).digest, ShortDigest::parse("sha256:0123456789ab"), "{text}");
        }
    }
}
