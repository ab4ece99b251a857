//! Counts what the rules cover and what they leave, so that an empty plan can say why it is empty.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_raft::{RepositoryName, WholeState as _};
use flotilla_storage::StorageError;

use super::freeing::{Freeing, MEASURED_MAX};
use super::{CollectError, Maintenance};
use crate::documents::retention::RetentionRules;
use crate::process::blocking::blocking;

/// How long images without a tag are searched. The state has no list of them, so all manifests have to be read.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The images without a tag that a search has found.
#[derive(Default)]
pub(crate) struct UntaggedSearch {
    /// The repositories that have any.
    pub(crate) repositories: Vec<UntaggedCount>,
    /// Whether the search was cut short.
    pub(crate) is_incomplete: bool,
}

/// The images without a tag in one repository.
pub(crate) struct UntaggedCount {
    pub(crate) repository: RepositoryName,
    pub(crate) images: u64,
    /// The approximate size of what only these images need.
    pub(crate) bytes: u64,
    /// When a rule may delete the first of them, in milliseconds since the Unix epoch; `None` if no rule does.
    pub(crate) due_ms: Option<u64>,
    /// Whether the repository follows another site, whose rules apply instead.
    pub(crate) is_followed: bool,
    /// Whether the repository is the cache of an upstream.
    pub(crate) is_cached: bool,
}

impl Maintenance {
    /// Counts the images without a tag, whether or not a rule deletes them. Does blocking I/O.
    pub(crate) fn search_untagged(&self) -> Result<UntaggedSearch, CollectError> {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let registry = self.consensus.registry();
        let rules = self.consensus.rules();
        // Settings that this release cannot read must not hide the rest of the plan.
        let settings = self.documents().settings(registry).ok();
        let upstreams = settings.as_ref().map_or(&[][..], |settings| &settings.upstreams[..]);
        let mut search = UntaggedSearch::default();
        for repository in registry.walk_repositories() {
            if Instant::now() >= deadline {
                search.is_incomplete = true;
                break;
            }
            let repository = repository?;
            if repository.holds_scans() {
                continue;
            }
            // Each manifest with the number of tags that it loses, as `add_unneeded` wants them.
            let mut manifests = HashMap::new();
            let mut due_times_ms = Vec::new();
            for row in registry.walk_manifests(&repository) {
                if manifests.len() == MEASURED_MAX || Instant::now() >= deadline {
                    search.is_incomplete = true;
                    break;
                }
                let (digest, Some(record)) = row? else { continue };
                if let Some(since_ms) = registry.without_tag_since_ms(&repository, &digest, &record)? {
                    manifests.insert(digest, 0);
                    let last_tag = registry.last_tag(&repository, &digest)?;
                    if let Some(due_ms) = rules.untagged_due_ms(&repository, since_ms, last_tag.as_ref()) {
                        due_times_ms.push(self.postponed_by_pulls(&repository, &digest, due_ms, &rules)?);
                    }
                }
            }
            if manifests.is_empty() {
                continue;
            }

            let is_followed = registry.follow_of(&repository)?.is_some();
            let images = manifests.len() as u64;
            let mut freeing = Freeing::default();
            self.add_unneeded(&rules, &repository, manifests, 0, &mut freeing)?;
            search.repositories.push(UntaggedCount {
                images,
                bytes: freeing.bytes(),
                due_ms: if is_followed { None } else { due_times_ms.into_iter().min() },
                is_followed,
                is_cached: upstreams.iter().any(|upstream| upstream.remote(&repository).is_some()),
                repository,
            });
        }
        Ok(search)
    }

    /// The number of repositories whose tags these rules may delete.
    pub(crate) async fn covered_repositories(&self, rules: Arc<RetentionRules>) -> Result<u64, CollectError> {
        if rules.space.retained.is_empty() {
            return Ok(0);
        }
        let maintenance = self.clone();
        let counted = blocking(move || {
            let mut count = 0;
            maintenance.each_repository(&rules, |_, kept| {
                if kept.is_some() {
                    count += 1;
                }
                Ok(())
            })?;
            Ok::<u64, StorageError>(count)
        });
        Ok(counted.await??)
    }
}
