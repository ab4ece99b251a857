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
    /// The keys are [`Digest::hashed`].
    by_digest: HashMap<u64, usize>,
}

impl Replicas {
    /// The number of copies of a digest; `default` if no rule covers it.
    pub fn of(&self, digest: &Digest, default: usize) -> usize {
        self.by_digest.get(&digest.hashed()).copied().unwrap_or(default)
    }

    /// Records that a repository now holds the digest. `replicas` is `None` if no rule covers the repository.
    pub fn linked(&mut self, digest: &Digest, replicas: Option<usize>, default: usize) {
        let key = digest.hashed();
        match (replicas, self.by_digest.get_mut(&key)) {
            (_, Some(most)) => *most = (*most).max(replicas.unwrap_or(default)),
            (Some(replicas), None) if replicas > default => drop(self.by_digest.insert(key, replicas)),
            // A rule with fewer copies than the default has no effect yet, as other repositories may hold the blob. The
            // next walk finds out.
            (_, None) => {}
        }
    }
}

impl Registry {
    /// The digests that rules cover. Walks the repositories that the rules name.
    pub fn replicas(&self, rules: &Rules, default: usize) -> Result<Replicas, StorageError> {
        if !rules.sets_replicas() {
            return Ok(Replicas::default());
        }
        // For each digest: the largest number of copies that a rule sets, and how many repositories with a rule hold
        // it.
        let mut ruled: HashMap<Digest, (usize, u64)> = HashMap::new();
        for repository in self.walk_repositories_with_deleted() {
            let repository = repository?;
            let Some(replicas) = rules.replicas(&repository) else { continue };
            for prefix in [keys::links, keys::manifests, keys::formers, keys::shelf].map(|rows| rows(&repository)) {
                self.each_row(&prefix, |key, _| {
                    let digest = Digest::from_key(&key[prefix.len()..]);
                    let digest = digest.ok_or_else(|| StorageError::Corrupt { what: "key of a digest".into() })?;
                    let (most, count) = ruled.entry(digest).or_default();
                    (*most, *count) = ((*most).max(replicas), *count + 1);
                    Ok(())
                })?;
            }
        }
        let mut by_digest = HashMap::new();
        for (digest, (most, count)) in ruled {
            let Some(blob) = self.row::<BlobRecord>(&keys::blob(&digest))?.filter(|blob| blob.file) else { continue };
            let has_others = blob.links + blob.manifests + blob.holders.shelved > count;
            by_digest.insert(digest.hashed(), if has_others { most.max(default) } else { most });
        }
        Ok(Replicas { by_digest })
    }
}
