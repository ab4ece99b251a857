//! The order of tags as versions, and which of them is the newest release.

use serde::{Deserialize, Serialize};

/// A run of digits or of letters. A number is before a word, and a longer number after a shorter one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Piece {
    Number(usize, String),
    Word(String),
}

/// The words that mark a pre-release or the build of a branch.
const PRE_RELEASES: &str = "a alpha b beta canary ci cr dev develop dirty ea edge experimental feat feature m main master \
    milestone next nightly pr pre preview rc snapshot staging test testing trunk unstable wip";

/// The words that name a variant of a release: its system, architecture, runtime, edition or revision. A branch can have
/// any name, so only a list of the variants can tell them from branches.
const VARIANTS: &str = "al alma almalinux alpine amazonlinux azurelinux bionic bookworm bullseye busybox buster centos \
    chiseled debian distroless el fedora focal forky jammy linux ltsc mariner nanoserver noble ol oracle oraclelinux \
    resolute rhel rocky rockylinux scratch servercore stretch trixie ubi ubuntu windows windowsservercore wolfi \
    aarch amd arm armhf armv ppc64le riscv s390x v x \
    apache cli corretto cpu cuda cudnn fpm glibc gpu java jdk jre musl nginx node openj openjdk otel perl php py python \
    rocm temurin uclibc zts \
    base ce community core debug ee enterprise fips full headless lite management micro minimal nonroot oss rootless \
    runtime slim static unprivileged \
    eksbuild final ga gke k3s ls lts r release rke2r stable";

/// The words that may also be in the metadata of a release, which follows a `_` because a tag cannot have a `+`.
const METADATA: &str = "b build up";

/// A first number with at least this many digits is a year, a date or the number of a build.
const YEAR_DIGITS: usize = 4;

/// What the suffix of a version makes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum VersionStage {
    PreRelease,
    /// A branch, a commit, or a variant that is not among [`VARIANTS`].
    Unknown,
    Variant,
    Plain,
}

/// What the numbers of a version stand for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Numbering {
    /// Such as `v20260102` or `4711.1`.
    Build,
    /// Such as `2026.01.02`: a nightly build, or a calendar version.
    Date,
    /// Such as `2027.1` or `2027.1.0`.
    Calendar,
    Ordinary,
}

/// How likely a tag names a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReleaseClass {
    DatedPreRelease,
    Dated,
    PreRelease,
    UnknownSuffix,
    Release,
}

/// Sorts `v1.9.0` before `1.10.0-rc.2`, that before `1.10.0-alpine`, and that before `1.10.0`. Tags that are no versions
/// come first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    numbers: Vec<Piece>,
    stage: VersionStage,
    rest: Vec<Piece>,
    /// `None` if the tag may be no version: without a `v` or a dot, a number may be that of a build or a day.
    numbering: Option<Numbering>,
}

/// A tag that sorts by its [`Version`], and then as text. It is serialized as its text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub(crate) struct TagByVersion(Version, String);

impl TagByVersion {
    pub(crate) fn of(tag: &str) -> Self {
        Self::from(tag.to_owned())
    }
}

impl From<String> for TagByVersion {
    fn from(tag: String) -> Self {
        Self(Version::of(&tag), tag)
    }
}

impl From<TagByVersion> for String {
    fn from(tag: TagByVersion) -> Self {
        tag.1
    }
}

/// Ranks the tags of one repository as releases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ReleaseOrder {
    /// Beside a calendar version such as `2026.12.9`, `2026.12.10` is a release and not a nightly build.
    has_calendar_versions: bool,
}

impl ReleaseOrder {
    /// The order for a repository with these tags.
    pub(crate) fn for_tags<'a>(tags: impl IntoIterator<Item = &'a str>) -> Self {
        let mut order = Self::default();
        for tag in tags {
            order.add_tag(tag);
        }
        order
    }

    /// Takes another tag of the repository into account.
    pub(crate) fn add_tag(&mut self, tag: &str) {
        let version = Version::of(tag);
        self.has_calendar_versions |=
            version.numbering == Some(Numbering::Calendar) && version.stage >= VersionStage::Variant;
    }

    /// The tag with the greatest rank is the newest release: the highest version of the best class. `None` for a tag
    /// that may be no version at all.
    pub(crate) fn rank(self, tag: &str) -> Option<(ReleaseClass, Version)> {
        let version = Version::of(tag);
        let is_dated = match version.numbering? {
            Numbering::Build => true,
            Numbering::Date => !self.has_calendar_versions,
            Numbering::Calendar | Numbering::Ordinary => false,
        };
        let class = match version.stage {
            VersionStage::PreRelease | VersionStage::Unknown if is_dated => ReleaseClass::DatedPreRelease,
            VersionStage::Variant | VersionStage::Plain if is_dated => ReleaseClass::Dated,
            VersionStage::PreRelease => ReleaseClass::PreRelease,
            VersionStage::Unknown => ReleaseClass::UnknownSuffix,
            VersionStage::Variant | VersionStage::Plain => ReleaseClass::Release,
        };
        Some((class, version))
    }

    /// The release among `others` that comes before a tag, of the same variant if there is one.
    pub(crate) fn previous<'a>(self, tag: &str, others: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
        let (own_class, own) = self.rank(tag)?;
        let earlier = others.into_iter().filter_map(|other| {
            let (class, version) = self.rank(other)?;
            let is_alike = class == own_class && class != ReleaseClass::PreRelease && version.words().eq(own.words());
            let is_earlier = if is_alike { version < own } else { version.numbers < own.numbers };
            is_earlier.then_some((is_alike, class, version, other))
        });
        earlier.max().map(|(.., other)| other)
    }
}

impl Version {
    pub(crate) fn of(tag: &str) -> Self {
        let text = tag.strip_prefix(['v', 'V']).unwrap_or(tag);
        let (numbers, rest) =
            text.split_at(text.find(|it: char| !it.is_ascii_digit() && it != '.').unwrap_or(text.len()));
        // The beginning of a commit's id is no version, whether or not it has a letter.
        let is_commit = tag.len() >= 7 && tag.bytes().all(|it| it.is_ascii_hexdigit());
        if is_commit || !numbers.starts_with(|first: char| first.is_ascii_digit()) {
            return Self { numbers: Vec::new(), stage: VersionStage::PreRelease, rest: pieces(tag), numbering: None };
        }
        let has_prefix = text.len() < tag.len() && (rest.is_empty() || rest.starts_with('-'));
        let is_marked = has_prefix || numbers.trim_end_matches('.').contains('.');
        let numbering = is_marked.then(|| numbering_of(numbers));
        Self { numbers: pieces(numbers), stage: stage_of(rest), rest: pieces(rest), numbering }
    }

    /// The suffix without its numbers.
    fn words(&self) -> impl Iterator<Item = &Piece> {
        self.rest.iter().filter(|piece| matches!(piece, Piece::Word(_)))
    }
}

fn numbering_of(numbers: &str) -> Numbering {
    let is_within =
        |number: &str, last: u8| number.len() == 2 && number.parse().is_ok_and(|it| (1..=last).contains(&it));
    match Vec::from_iter(numbers.split('.'))[..] {
        [first, ..] if first.len() < YEAR_DIGITS => Numbering::Ordinary,
        [first, ..] if first.len() > YEAR_DIGITS || !first.starts_with("20") => Numbering::Build,
        [_, month, day, ..] if is_within(month, 12) && is_within(day, 31) => Numbering::Date,
        _ => Numbering::Calendar,
    }
}

fn stage_of(suffix: &str) -> VersionStage {
    if suffix.is_empty() {
        return VersionStage::Plain;
    }
    let suffix = suffix.to_lowercase();
    let (label, metadata) = suffix.split_once('_').unwrap_or((&suffix, ""));
    let is_in = |list: &str, word: &str| list.split(' ').any(|listed| listed == word);
    if words_of(label).any(|word| is_in(PRE_RELEASES, word)) {
        return VersionStage::PreRelease;
    }
    // A number may follow the name of a variant, as in `-debian-12`. If it comes first, it counts builds or commits.
    let is_counted = label.trim_start_matches('-').starts_with(|first: char| first.is_ascii_digit());
    let is_variant = words_of(label).all(|word| is_in(VARIANTS, word))
        && words_of(metadata).all(|word| is_in(VARIANTS, word) || is_in(METADATA, word));
    if is_variant && !is_counted { VersionStage::Variant } else { VersionStage::Unknown }
}

/// The words of a suffix, without the numbers at their ends.
fn words_of(suffix: &str) -> impl Iterator<Item = &str> {
    let words = suffix.split(['-', '.', '_']).map(|word| word.trim_end_matches(|it: char| it.is_ascii_digit()));
    words.filter(|word| !word.is_empty())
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
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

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
            assert_eq!(ReleaseOrder::default().rank(tag), None, "{tag}");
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
        let ranks = sorted.map(|tag| ReleaseOrder::for_tags(sorted).rank(tag).unwrap());
        assert!(ranks.is_sorted_by(|one, other| one < other), "{ranks:?}");
    }

    fn newest<'a>(tags: &[&'a str]) -> &'a str {
        let order = ReleaseOrder::for_tags(tags.iter().copied());
        tags.iter().max_by_key(|tag| order.rank(tag)).unwrap()
    }

    #[test]
    fn the_newest_release_is_a_release() {
        // The first tag of each line is the newest release.
        for line in [
            "1.4.0 1.5.0-feature-login 1.5.0-JIRA-123 1.5.0-fix-alpine 1.5.0_login",
            "5.3.0 6.0.0-M1 6.0.0.M2 6.0.0.CR1 6.0.0b1 6.0.0-rc.1-alpine 6.0.0_rc1",
            "2.3.0 2.4.0-test 2.4.0-unstable 2.4.0-edge",
            "1.2.0 1.3.0-main.4f2a9c1 1.3.0-4f2a9c1 1.2.0-14-g4f2a9c1 1.3.0-57 1.3.0-alpine-4f2a9c1",
            "1.4.0 1.5.0-0.20270101-abcdef123456 v1.4.1-0.20270101120000-123456789012",
            "1.2.3-alpine 1.2.2 1.3.0-login",
            "1.2.3-debian-12-r4 1.2.3-debian-12-r3 1.2.2",
            "21.0.2_13-jre-jammy 21.0.1",
            "v1.30.2-k3s1 v1.30.1 v1.31.0-rc1-k3s1",
            "6.1.0.Final 6.0.0",
            "1.2.3-acme 1.2.2-acme 2.0.0-rc.1-acme",
            "2027.1.0 0.9.0 2026.12.1 2027.2.0-rc.1 2027.2.0-login",
            "2026.12.1 0.9.0",
            "2026.12.10 2026.12.9 0.9.0 v20270101",
            "0.9.0 2027.1.0-rc.1 2026.12.15",
            "1.4.0 2026.01.02 2026.12.15 2026.12.15.2 20261215.1 4711.1",
            "2026.12.15 2026.01.02 2026.12.16-login latest",
        ] {
            let tags = Vec::from_iter(line.split(' '));
            assert_eq!(newest(&tags), tags[0], "{line}");
        }
    }

    #[test]
    fn the_previous_version_is_a_release_of_the_same_variant() {
        let tags =
            ["1.9.0", "1.9.0-alpine3.20", "1.9.1-login", "1.10.0-rc.1", "1.10.0-alpine3.21", "1.10.0", "2027.1.0"];
        for (tag, previous) in [
            ("1.10.0", Some("1.9.0")),
            ("1.10.0-alpine3.21", Some("1.9.0-alpine3.20")),
            ("1.10.0-rc.1", Some("1.9.0")),
            ("2027.1.0", Some("1.10.0")),
            ("1.9.0", None),
            ("latest", None),
        ] {
            assert_eq!(ReleaseOrder::for_tags(tags).previous(tag, tags), previous, "{tag}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_highest_release_wins_whatever_else_is_built(
            releases in prop::collection::btree_set((prop_oneof![0..30_u32, 2024..2030_u32], 0..13_u32, 0..10_u32), 1..5),
            variant in "(-alpine3\\.19|-slim-bookworm|-debian-12-r4|_b7|)",
            builds in prop::collection::vec(
                "v?(20)?[0-9]{2}\\.[0-9]\\.[0-9](-alpine)?[-._](M[1-9]|rc\\.1|[a-z]{4}q(-slim)?|0\\.20270101-[0-9]a[0-9a-f]{10})",
                0..8,
            ),
        ) {
            let releases = Vec::from_iter(releases.iter().map(|(major, minor, patch)| format!("{major}.{minor}.{patch}{variant}")));
            let tags = Vec::from_iter(releases.iter().chain(&builds).map(String::as_str));
            prop_assert_eq!(newest(&tags), releases.last().unwrap());
        }
    }
}
