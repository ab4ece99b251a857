//! How many nodes keep a blob, according to the rules in the settings.

use std::collections::HashMap;

use flotilla_storage::{Digest, StorageError};

use super::{Registry, digest_after};
use crate::linked_file::LinkedFile;
use crate::names::RepositoryName;
use crate::records::BlobRecord;
use crate::rules::Rules;
use crate::state_machine::keys;

/// The digests whose number of copies differs from the nodes' configuration.
///
/// [`Registry::replicas`] builds the table, and [`Replicas::linked`] keeps it up to date. A number is never too low. It
/// stays too high if the repository that needs the most copies gives the digest up, until the table is built again.
#[derive(Debug, Clone, Default)]
pub struct Replicas {
    /// The number of copies, by [`Digest::hashed`].
    by_digest: HashMap<u64, usize>,
    /// The revision of the rules from which the table was built.
    rules_revision: u64,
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

    /// Brings the table up to date with a new link. Links must be passed in the order of the log, and none may be left
    /// out.
    pub fn linked(&mut self, file: &LinkedFile, default: usize) {
        // The walk has seen this link, and has applied newer rules to it.
        if file.rules_revision < self.rules_revision {
            return;
        }
        let mut replicas = file.replicas.unwrap_or(default);
        if !file.is_only_holder {
            replicas = replicas.max(self.of(&file.digest, default));
        }
        if replicas == default {
            self.by_digest.remove(&file.digest.hashed());
        } else {
            self.by_digest.insert(file.digest.hashed(), replicas);
        }
    }
}

impl Registry {
    /// The number of copies of each digest that a rule covers. Walks the repositories that the rules name, and all
    /// others if a digest has fewer copies than the default. Links that are made meanwhile may be missed.
    pub fn replicas(&self, rules: &Rules, default: usize) -> Result<Replicas, StorageError> {
        let rules_revision = rules.revision();
        if !rules.sets_replicas() {
            return Ok(Replicas { by_digest: HashMap::new(), rules_revision });
        }

        let mut covered: HashMap<Digest, RuleCoverage> = HashMap::new();
        for repository in self.walk_repositories_with_deleted() {
            let repository = repository?;
            let Some(replicas) = rules.replicas(&repository) else { continue };
            self.each_held_digest(&repository, |digest| {
                let coverage = covered.entry(digest).or_default();
                coverage.max_replicas = coverage.max_replicas.max(replicas);
                coverage.holdings += 1;
            })?;
        }

        let mut by_digest: HashMap<u64, usize> = HashMap::new();
        for (digest, RuleCoverage { max_replicas, holdings }) in covered {
            let Some(blob) = self.row::<BlobRecord>(&keys::blob(&digest))? else { continue };
            if !blob.file {
                continue;
            }
            // Repositories without a rule need the default number of copies.
            let is_held_without_rule = blob.holdings() > holdings;
            let replicas = if is_held_without_rule { max_replicas.max(default) } else { max_replicas };
            by_digest.insert(digest.hashed(), replicas);
        }

        // The state changes during the walk. A link that was counted and then removed hides a holder without a rule
        // from the comparison above, and no later link would correct that.
        if by_digest.values().any(|replicas| *replicas < default) {
            for repository in self.walk_repositories_with_deleted() {
                let repository = repository?;
                if rules.replicas(&repository).is_some() {
                    continue;
                }
                self.each_held_digest(&repository, |digest| {
                    if let Some(replicas) = by_digest.get_mut(&digest.hashed()) {
                        *replicas = default.max(*replicas);
                    }
                })?;
            }
        }
        Ok(Replicas { by_digest, rules_revision })
    }

    /// Visits the digests that a repository holds, or keeps for history.
    fn each_held_digest(&self, repository: &RepositoryName, mut visit: impl FnMut(Digest)) -> Result<(), StorageError> {
        // In this order, a digest that moves into the history during the walk is not missed.
        let prefixes =
            [keys::links(repository), keys::manifests(repository), keys::formers(repository), keys::shelf(repository)];
        for prefix in prefixes {
            self.each_row(&prefix, |key, _| {
                visit(digest_after(key, prefix.len(), "key of a digest")?);
                Ok(())
            })?;
        }
        Ok(())
    }
}
