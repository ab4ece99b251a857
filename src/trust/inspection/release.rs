//! Finds the newest release of a repository: its highest version, or else its newest tag.

use flotilla_raft::{Tag, TagRecord};
use flotilla_storage::StorageError;

use super::Examiner;
use crate::registry::view::Repository;
use crate::values::version::Version;

/// How many tags are read at a time.
const TAGS_READ: usize = 1000;

/// The most pages of tags that are read of one repository.
const READS_MAX: usize = 100;

/// A first number with at least this many digits is a year or a date.
const YEAR_DIGITS: usize = 4;

/// The release of a repository, as it was found.
pub(super) struct KnownRelease {
    /// The result of [`Examiner::unchanged_since`] before the tags were read.
    revision: u64,
    /// `None` if the repository has no tags, or only those of attachments.
    tag: Option<Tag>,
}

/// Orders the tags that are versions. The greatest is the release.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ReleaseRank {
    /// Versions such as `2026.1.2` only count if there are no others, because nightly builds have such tags, too.
    is_undated: bool,
    /// Whether it is not a pre-release.
    is_final: bool,
    version: Version,
}

impl ReleaseRank {
    /// `None` unless the tag is a version. Without a `v` or a dot, a number may be that of a build, a day or a commit.
    pub(super) fn of(tag: &str) -> Option<Self> {
        let text = tag.strip_prefix(['v', 'V']).unwrap_or(tag);
        let end = text.find(|letter: char| !letter.is_ascii_digit() && letter != '.').unwrap_or(text.len());
        let (numbers, suffix) = text.split_at(end);
        let first = numbers.split('.').next().unwrap_or_default();
        let has_dot = numbers.trim_end_matches('.').contains('.');
        let is_marked = text.len() < tag.len() && (suffix.is_empty() || suffix.starts_with('-'));
        if first.is_empty() || !(has_dot || is_marked) {
            return None;
        }
        Some(Self {
            is_undated: first.len() < YEAR_DIGITS,
            // Helm writes the `+` before the metadata of a build as `_`.
            is_final: suffix.is_empty() || suffix.starts_with('_'),
            version: Version::of(tag),
        })
    }
}

impl Examiner {
    /// The highest version of a repository, or else its newest tag; `None` if it has no tags, or only those of
    /// attachments. Until the repository changes, a further call reads one row.
    pub(crate) fn release(&self, repository: &Repository) -> Result<Option<(Tag, TagRecord)>, StorageError> {
        let name = repository.name();
        let revision = self.unchanged_since(name)?;
        if let Some(known) = self.shared.releases.known(name)
            && known.revision == revision
        {
            let Some(tag) = &known.tag else { return Ok(None) };
            if let Some(record) = repository.tag(tag)? {
                return Ok(Some((tag.clone(), record)));
            }
        }
        let release = find_release(repository)?;
        let tag = release.as_ref().map(|(tag, _)| tag.clone());
        self.shared.releases.put(name.clone(), KnownRelease { revision, tag }, name.as_str().len());
        Ok(release)
    }
}

/// Visits the tags of a repository in alphabetical order, up to a limit. Returns whether those were all.
pub(super) fn visit_tags(
    repository: &Repository,
    mut visit: impl FnMut(Tag, TagRecord) -> Result<(), StorageError>,
) -> Result<bool, StorageError> {
    let mut after = None::<Tag>;
    for _ in 0..READS_MAX {
        let tags = repository.tag_records(after.as_ref(), TAGS_READ)?;
        let is_last_page = tags.len() < TAGS_READ;
        after = tags.last().map(|(tag, _)| tag.clone());
        for (tag, record) in tags {
            visit(tag, record)?;
        }
        if is_last_page {
            return Ok(true);
        }
    }
    Ok(repository.tag_records(after.as_ref(), 1)?.is_empty())
}

fn find_release(repository: &Repository) -> Result<Option<(Tag, TagRecord)>, StorageError> {
    let mut release = None;
    let mut highest = None;
    visit_tags(repository, |tag, record| {
        let position = Some((ReleaseRank::of(tag.as_str()), record.time_ms, record.pushed_revision()));
        if position > highest && !repository.images().is_attachment_tag(&tag, &record.digest)? {
            highest = position;
            release = Some((tag, record));
        }
        Ok(())
    })?;
    Ok(release)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_days_and_names_are_no_versions() {
        for tag in ["sha-2cab84f", "1234567", "7e41a2b", "20260102", "2026-01-02", "42", "latest", "v", "v8engine"] {
            assert_eq!(ReleaseRank::of(tag), None, "{tag}");
        }
    }

    #[test]
    fn a_release_beats_dates_and_later_pre_releases() {
        let sorted = ["2026.01.02", "v20260102", "v2.0.0-rc.2", "v2.0.0-rc.10", "v1", "1.9.0_b7", "1.12", "v1.12.0"];
        let ranks = sorted.map(|tag| ReleaseRank::of(tag).unwrap());
        assert!(ranks.is_sorted_by(|one, other| one < other), "{ranks:?}");
    }
}
