//! The order of tags as versions.

/// A run of digits or of letters. A number is before a word, and a longer number after a shorter one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Piece {
    Number(usize, String),
    Word(String),
}

/// The words that mark a pre-release. Any other suffix, such as `-alpine`, names a variant of a release.
const PRE_RELEASES: [&str; 14] =
    ["a", "alpha", "b", "beta", "canary", "dev", "ea", "next", "nightly", "pr", "pre", "preview", "rc", "snapshot"];

/// A first number with at least this many digits is a year or a date.
const YEAR_DIGITS: usize = 4;

/// What the suffix of a version makes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum VersionStage {
    PreRelease,
    Variant,
    Plain,
}

/// How likely a tag names a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReleaseClass {
    /// Nightly builds have tags such as `2026.1.2`, too.
    DatedPreRelease,
    Dated,
    PreRelease,
    Release,
}

/// Sorts `v1.9.0` before `1.10.0-rc.2`, that before `1.10.0-alpine`, and that before `1.10.0`. Tags that are no versions
/// come first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    numbers: Vec<Piece>,
    stage: VersionStage,
    rest: Vec<Piece>,
    /// Without a `v` or a dot, a number may be that of a build or a day.
    is_marked: bool,
}

impl Version {
    pub(crate) fn of(tag: &str) -> Self {
        let text = tag.strip_prefix(['v', 'V']).unwrap_or(tag);
        let (numbers, rest) =
            text.split_at(text.find(|it: char| !it.is_ascii_digit() && it != '.').unwrap_or(text.len()));
        // The beginning of a commit's id is no version, whether or not it has a letter.
        let is_commit = tag.len() >= 7 && tag.bytes().all(|it| it.is_ascii_hexdigit());
        if is_commit || !numbers.starts_with(|first: char| first.is_ascii_digit()) {
            return Self { numbers: Vec::new(), stage: VersionStage::PreRelease, rest: pieces(tag), is_marked: false };
        }
        let has_prefix = text.len() < tag.len() && (rest.is_empty() || rest.starts_with('-'));
        let is_marked = has_prefix || numbers.trim_end_matches('.').contains('.');
        Self { numbers: pieces(numbers), stage: stage_of(rest), rest: pieces(rest), is_marked }
    }

    /// The greatest of these is the release of a repository: the highest version of the best class. `None` for a tag
    /// that may be no version at all.
    pub(crate) fn as_release(tag: &str) -> Option<(ReleaseClass, Self)> {
        let version = Self::of(tag);
        let is_dated = matches!(version.numbers.first()?, Piece::Number(YEAR_DIGITS.., _));
        let class = match version.stage {
            VersionStage::PreRelease if is_dated => ReleaseClass::DatedPreRelease,
            VersionStage::PreRelease => ReleaseClass::PreRelease,
            _ if is_dated => ReleaseClass::Dated,
            _ => ReleaseClass::Release,
        };
        version.is_marked.then_some((class, version))
    }
}

fn stage_of(suffix: &str) -> VersionStage {
    if suffix.is_empty() {
        return VersionStage::Plain;
    }
    // Helm writes the `+` before the metadata of a build as `_`.
    let before_build = suffix.split('_').next().unwrap_or_default().to_lowercase();
    let mut words = before_build.split(['-', '.']).map(|word| word.trim_end_matches(|it: char| it.is_ascii_digit()));
    if words.any(|word| PRE_RELEASES.contains(&word)) { VersionStage::PreRelease } else { VersionStage::Variant }
}

fn pieces(text: &str) -> Vec<Piece> {
    let runs = text.as_bytes().chunk_by(|one, other| one.is_ascii_digit() == other.is_ascii_digit());
    let piece = |run: &[u8]| {
        let run = String::from_utf8_lossy(run);
        let digits = run.trim_start_matches('0');
        match run.trim_matches(['.', '-', '_']) {
            "" => None,
            _ if run.starts_with(|first: char| first.is_ascii_digit()) => {
                Some(Piece::Number(digits.len(), digits.into()))
            }
            word => Some(Piece::Word(word.to_owned())),
        }
    };
    runs.filter_map(piece).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_sorted_by_their_numbers() {
        let sorted = [
            "9f1c0a7",
            "latest",
            "main-9",
            "main-10",
            "1.2",
            "v1.8.0",
            "v1.9.0",
            "1.10.0-alpha",
            "1.10.0-rc.2",
            "1.10.0-rc.10",
            "1.10.0-alpine",
            "1.10.0_b7",
            "1.10.0",
            "v2",
            "2026.01.02",
            "99999999999999999999999.1",
        ];
        assert!(sorted.is_sorted_by(|one, other| Version::of(one) < Version::of(other)));
    }

    #[test]
    fn commits_days_and_names_are_no_versions() {
        for tag in ["sha-2cab84f", "1234567", "7e41a2b", "20260102", "2026-01-02", "42", "latest", "v", "v8engine"] {
            assert_eq!(Version::as_release(tag), None, "{tag}");
        }
    }

    #[test]
    fn a_release_beats_dates_and_later_pre_releases() {
        let sorted = [
            "2026.01.02",
            "v20260102",
            "v2.0.0-rc.2",
            "v2.0.0-rc.10",
            "v1",
            "1.9.0_b7",
            "1.12",
            "v1.12.0",
            "3.2.0-alpine",
        ];
        let ranks = sorted.map(|tag| Version::as_release(tag).unwrap());
        assert!(ranks.is_sorted_by(|one, other| one < other), "{ranks:?}");
    }
}
