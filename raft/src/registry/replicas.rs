//! How many nodes keep a blob, according to the rules in the settings.

use std::collections::HashMap;

use flotilla_storage::{Digest, StorageError};

use super::{Registry, digest_after};
use crate::records::BlobRecord;
use crate::rules::Rules;
use crate::state_machine::keys;

/// The digests whose number of copies differs from the nodes' configuration.
#[derive(Debug, Clone, Default)]
pub struct Replicas {
    /// The number of copies, by [`Digest::hashed`].
    by_digest: HashMap<u64, usize>,
}

/// What the repositories that a rule covers require for one digest.
#[derive(Default)]
struct RuleCoverage {
    /// The largest number of copies that a rule sets.
    max_replicas: usize,
    /// How many times these repositories hold the digest.
    holdings: u64,
}

impl Replicas {
    /// The number of copies of a digest; `default` if no rule covers it.
    pub fn of(&self, digest: &Digest, default: usize) -> usize {
        self.by_digest.get(&digest.hashed()).copied().unwrap_or(default)
    }

    /// Records that a repository now holds the digest. `replicas` is `None` if no rule covers the repository.
    pub fn linked(&mut self, digest: &Digest, replicas: Option<usize>, default: usize) {
        let key = digest.hashed();
        let wanted = replicas.unwrap_or(default);
        if let Some(known) = self.by_digest.get_mut(&key) {
            *known = (*known).max(wanted);
        } else if wanted > default {
            // A rule with fewer copies than the default has no effect yet, as other repositories may hold the blob. The
            // next walk finds out.
            self.by_digest.insert(key, wanted);
        }
    }
}

impl Registry {
    /// The number of copies of each digest that a rule covers. Walks the repositories that the rules name.
    pub fn replicas(&self, rules: &Rules, default: usize) -> Result<Replicas, StorageError> {
        if !rules.sets_replicas() {
            return Ok(Replicas::default());
        }

        let mut covered: HashMap<Digest, RuleCoverage> = HashMap::new();
        for repository in self.walk_repositories_with_deleted() {
            let repository = repository?;
            let Some(replicas) = rules.replicas(&repository) else { continue };
            let prefixes = [
                keys::links(&repository),
                keys::manifests(&repository),
                keys::formers(&repository),
                keys::shelf(&repository),
            ];
            for prefix in prefixes {
                self.each_row(&prefix, |key, _| {
                    let digest = digest_after(key, prefix.len(), "key of a digest")?;
                    let coverage = covered.entry(digest).or_default();
                    coverage.max_replicas = coverage.max_replicas.max(replicas);
                    coverage.holdings += 1;
                    Ok(())
                })?;
            }
        }

        let mut by_digest = HashMap::new();
        for (digest, RuleCoverage { max_replicas, holdings }) in covered {
            let Some(blob) = self.row::<BlobRecord>(&keys::blob(&digest))? else { continue };
            if !blob.file {
                continue;
            }
            // Repositories without a rule need the default number of copies.
            let is_held_without_rule = blob.links + blob.manifests + blob.holders.shelved > holdings;
            let replicas = if is_held_without_rule { max_replicas.max(default) } else { max_replicas };
            by_digest.insert(digest.hashed(), replicas);
        }
        Ok(Replicas { by_digest })
    }
}
