//! What apply announces about a file, so that nodes can fetch it and know how many copies it needs.

use flotilla_storage::Digest;

use crate::names::RepositoryName;
use crate::rules::Rules;

/// A file that a command has added to a repository, or has named again.
#[derive(Debug, Clone)]
pub struct LinkedFile {
    /// The digest.
    pub digest: Digest,
    /// The file's size in bytes.
    pub size: u64,
    /// The number of copies that the repository needs, if a rule sets it.
    pub(crate) replicas: Option<usize>,
    /// The revision of the rules that `replicas` comes from.
    pub(crate) rules_revision: u64,
    /// Whether it is certain that nothing else holds the digest.
    pub(crate) is_only_holder: bool,
}

impl LinkedFile {
    /// A file of a repository, which other repositories may hold as well.
    pub(crate) fn new(rules: &Rules, repository: &RepositoryName, digest: Digest, size: u64) -> Self {
        let replicas = rules.replicas(repository);
        Self { digest, size, replicas, rules_revision: rules.revision(), is_only_holder: false }
    }
}
