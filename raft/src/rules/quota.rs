//! Limits for the size of repositories.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::RepositoryName;

/// The state has the size of every path with up to this many segments, and of longer ones while they have a quota.
pub const QUOTA_DEPTH: usize = 3;

/// What follows a path to mean all repositories below it.
pub const BELOW: &str = "/**";

/// What follows a path to mean the repository with that name, and all below it.
const AND_BELOW: &str = "{,/**}";

/// A limit for the size of repositories.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// A repository, `PATH/**` for all below a path, or from [`crate::level::TEAM_QUOTAS`] on `PATH{,/**}` for both.
    pub repositories: String,
    /// The largest total size of the covered repositories, in bytes.
    pub bytes: u64,
}

impl Quota {
    /// A quota for the repository with this name and all below it together.
    pub fn for_path(path: &str, bytes: u64) -> Self {
        Self { repositories: format!("{path}{AND_BELOW}"), bytes }
    }

    /// How messages name the [`Self::repositories`] of a quota.
    pub fn in_words(repositories: &str) -> String {
        repositories.replace(AND_BELOW, " and below")
    }

    /// The repository or the path that it names.
    pub fn path(&self) -> &str {
        self.folder().unwrap_or(&self.repositories)
    }

    /// The path, if the quota covers all repositories below it.
    pub fn folder(&self) -> Option<&str> {
        self.repositories.strip_suffix(BELOW).or_else(|| self.repositories.strip_suffix(AND_BELOW))
    }

    /// Whether it covers the repository whose name is its path.
    pub fn covers_own_name(&self) -> bool {
        !self.repositories.ends_with(BELOW)
    }

    /// Whether a pattern may match one of its repositories, judged by the name with which the pattern begins.
    pub(crate) fn may_overlap(&self, pattern: &str) -> bool {
        let is_in_names = |letter: char| letter.is_ascii_alphanumeric() || "._-/".contains(letter);
        let beginning = pattern.split(|letter| !is_in_names(letter)).next().unwrap_or_default();
        beginning.starts_with(self.path()) || self.path().starts_with(beginning)
    }

    /// Whether the quota limits this repository.
    pub fn covers(&self, repository: &RepositoryName) -> bool {
        match repository.as_str().strip_prefix(self.path()) {
            Some("") => self.covers_own_name(),
            Some(rest) => rest.starts_with('/') && self.folder().is_some(),
            None => false,
        }
    }
}

/// All quotas, indexed so that their number does not slow a push.
#[derive(Debug, Clone, Default)]
pub(super) struct QuotaIndex {
    pub(super) all: Vec<Quota>,
    /// The positions of the quotas of each path.
    by_path: BTreeMap<String, Vec<usize>>,
}

impl QuotaIndex {
    pub(super) fn of(quotas: &[Quota]) -> Self {
        let mut by_path = BTreeMap::<String, Vec<usize>>::new();
        for (position, quota) in quotas.iter().enumerate() {
            by_path.entry(quota.path().to_owned()).or_default().push(position);
        }
        Self { all: quotas.to_vec(), by_path }
    }

    /// The quotas that cover a repository. They keep their order, because a refusal names the first that is exceeded.
    pub(super) fn covering(&self, repository: &RepositoryName) -> impl Iterator<Item = &Quota> {
        let name = repository.as_str();
        let paths = name.match_indices('/').map(|(end, _)| &name[..end]).chain([name]);
        let mut positions = Vec::from_iter(paths.filter_map(|path| self.by_path.get(path)).flatten().copied());
        positions.sort_unstable();
        positions.into_iter().map(|position| &self.all[position]).filter(|quota| quota.covers(repository))
    }
}
