//! Leaves versions in their cooldown out of a list of tags, so that a client that chooses from it, as Helm does for `1.x`, gets
//! the newest one that it may pull.
//!
//! Finding the age of a version may count as a pull at the upstream. So only the versions that ranges lead to are checked: the
//! newest ones of the two highest major versions, and of each series from which a version is cached.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::WholeState as _;
use futures::future::join_all;
use semver::Version;
use tokio::time::{Instant, timeout_at};

use super::lists::UpstreamList;
use super::{Cached, Fetcher};
use crate::process::blocking::blocking;

/// The most series of a repository that are checked, and the most versions of each.
const SERIES_MAX: usize = 8;
const CHECKED_MAX: usize = 20;

/// How many of the highest major versions are checked even if none of their versions is cached.
const NEWEST_MAJORS: usize = 2;

/// How long all checks may take. The list itself may have taken 20 of the 30 seconds that clients wait.
const CHECKED_WITHIN: Duration = Duration::from_secs(8);

/// A tag that is a release by semantic versioning.
struct Release {
    version: Version,
    tag: String,
    is_cached: bool,
}

/// The tags that a list leaves out.
type WithheldTags = Arc<HashSet<String>>;

/// What is known about the newest versions of a series.
struct CheckedSeries<'a> {
    /// Those above the newest one that is known to be pullable.
    withheld: &'a [Release],
    pullable: Option<&'a Release>,
    /// Whether the upstream has answered all questions in time.
    is_settled: bool,
}

/// Reads a tag such as `v1.2.3`. Helm writes the `+` before the metadata of a build as `_`.
fn release_of(tag: &str) -> Option<Version> {
    Version::parse(&tag.trim_start_matches('v').replace('_', "+")).ok().filter(|version| version.pre.is_empty())
}

/// The series that are checked, such as `1.x` and `1.2.x`. Like each of them, `releases` begins with the highest version.
fn series(releases: &[Release]) -> Vec<&[Release]> {
    let has_cached = |series: &[Release]| series.iter().any(|release| release.is_cached);
    let mut found = Vec::new();
    for (number, major) in releases.chunk_by(|one, other| one.version.major == other.version.major).enumerate() {
        if number < NEWEST_MAJORS || has_cached(major) {
            found.push(major);
        }
        let minors = major.chunk_by(|one, other| one.version.minor == other.version.minor);
        found.extend(minors.filter(|minor| has_cached(minor) && minor.len() < major.len()));
    }
    found.retain(|series| !series[0].is_cached);
    found.truncate(SERIES_MAX);
    found
}

impl Fetcher {
    /// The tags to leave out of a list. That is remembered with the list, unless the upstream has failed or was slow.
    pub(super) async fn withheld_versions(&self, cached: &Cached, list: &Arc<UpstreamList>) -> WithheldTags {
        if cached.upstream.min_age.is_zero() {
            return Arc::default();
        }
        list.withheld.get_or_try_init(|| self.check_versions(cached, list)).await.cloned().unwrap_or_else(|guess| guess)
    }

    /// The error has the tags to leave out for now.
    async fn check_versions(&self, cached: &Cached, list: &Arc<UpstreamList>) -> Result<WithheldTags, WithheldTags> {
        let registry = self.0.consensus.registry().clone();
        let repository = cached.repository.clone();
        let list = list.clone();
        let releases = blocking(move || {
            let release = |tag: &String| {
                let version = release_of(tag)?;
                let is_cached = registry.tag(&repository, &tag.parse().ok()?).ok()?.is_some();
                Some(Release { version, tag: tag.clone(), is_cached })
            };
            let mut releases = Vec::from_iter(list.names.iter().filter_map(release));
            releases.sort_by(|one, other| other.version.cmp(&one.version));
            releases
        });
        let releases = releases.await.unwrap_or_default();
        let deadline = Instant::now() + CHECKED_WITHIN;
        let checks = series(&releases).into_iter().map(|series| self.check_series(cached, series, deadline));
        let checked = join_all(checks).await;
        let pullable = checked.iter().filter_map(|series| series.pullable);
        let lowest =
            pullable.chain(releases.iter().filter(|release| release.is_cached)).map(|release| &release.version).min();
        // Without a lower version to choose instead, it stays in the list, so that a client learns the reason.
        let withheld = checked.iter().flat_map(|series| series.withheld);
        let withheld = withheld.filter(|release| lowest.is_some_and(|lowest| *lowest < release.version));
        let tags = Arc::new(withheld.map(|release| release.tag.clone()).collect());
        if checked.iter().all(|series| series.is_settled) { Ok(tags) } else { Err(tags) }
    }

    async fn check_series<'a>(&self, cached: &Cached, series: &'a [Release], deadline: Instant) -> CheckedSeries<'a> {
        let first_cached = series.iter().position(|release| release.is_cached);
        let uncached = &series[..first_cached.unwrap_or(series.len())];
        let mut checked = CheckedSeries { withheld: &[], pullable: None, is_settled: true };
        for (number, release) in uncached.iter().enumerate().take(CHECKED_MAX) {
            match timeout_at(deadline, self.manifest(cached, &release.tag)).await {
                Ok(Ok(found)) if found.blocked.is_none() => {
                    return CheckedSeries { pullable: Some(release), ..checked };
                }
                Ok(Err(error)) if error.is_temporary() => checked.is_settled = false,
                Err(_) => checked.is_settled = false,
                Ok(_) => checked.withheld = &series[..=number],
            }
            if !checked.is_settled {
                break;
            }
        }
        if first_cached.is_some() {
            checked.withheld = uncached;
        }
        checked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_majors_are_checked_and_each_series_with_a_cached_version() {
        let tags = ["v4.0.0", "3.1.0", "3.0.0_b7", "2.5.0", "1.3.0", "1.2.1", "1.2.0"];
        let releases =
            tags.map(|tag| Release { version: release_of(tag).unwrap(), tag: tag.into(), is_cached: tag == "1.2.0" });
        let firsts = Vec::from_iter(series(&releases).into_iter().map(|series| series[0].tag.as_str()));
        assert_eq!(firsts, ["v4.0.0", "3.1.0", "1.3.0", "1.2.1"]);
        assert!(["latest", "1.2", "1.2.3-rc.1"].iter().all(|tag| release_of(tag).is_none()));
    }
}
