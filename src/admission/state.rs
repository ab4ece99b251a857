//! The data for a decision: the applied state of this node at one revision, and the documents in force at that
//! revision.

use std::sync::Arc;

use flotilla_raft::{Registry, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use parking_lot::Mutex;

use super::decide::Facts;
use crate::documents::images::ImageRules;
use crate::documents::in_force::{DocumentError, InForce};
use crate::documents::policy::{Mode, Policy};

/// The settings and policies, which are compiled again when they change. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Documents {
    in_force: InForce,
    compiled: Arc<Mutex<Option<Compiled>>>,
    /// Whether this node was started with initial policies. If so, no decision is possible until there is a policy.
    are_expected: bool,
    own_names: Arc<[String]>,
}

/// The policies and settings at one revision.
#[derive(Clone, Default)]
pub(crate) struct Compiled {
    /// The revision of the last change to any of them.
    changed: u64,
    pub(crate) policies: Arc<Vec<Policy>>,
    pub(crate) rules: Arc<ImageRules>,
}

/// Why no decision is possible.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoDocuments {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Settings(#[from] DocumentError),
    #[error("the initial policies (admission.policies) are not in force yet")]
    NotYet,
}

impl Documents {
    /// `own_names` are names of this registry, besides those in the settings.
    pub(crate) fn new(in_force: InForce, are_expected: bool, own_names: Vec<String>) -> Self {
        Self { in_force, compiled: Arc::default(), are_expected, own_names: own_names.into() }
    }

    /// The documents that were in force at an applied revision.
    ///
    /// # Errors
    /// The data is damaged, an enforced policy depends on unreadable settings, or the initial policies
    /// are not in force yet.
    pub(crate) fn at(&self, registry: &Registry, revision: u64) -> Result<Compiled, NoDocuments> {
        let policies_changed = registry.kind_revision("policy")?;
        if policies_changed == 0 && self.are_expected {
            return Err(NoDocuments::NotYet);
        }
        let changed = policies_changed.max(registry.kind_revision("settings")?);
        let known = self.compiled.lock().clone();
        if let Some(compiled) = known.filter(|compiled| compiled.changed == changed && changed <= revision) {
            return Ok(compiled);
        }
        let policies = self.in_force.policies_at(registry, revision)?;
        let mut rules = match self.in_force.settings_at(registry, revision) {
            Err(DocumentError::Unreadable(_)) if policies.iter().all(|policy| policy.mode != Mode::Enforce) => {
                ImageRules::default()
            }
            settings => ImageRules::of(&*settings?),
        };
        rules.add_names(&self.own_names);
        let compiled = Compiled { changed, policies: Arc::new(policies), rules: Arc::new(rules) };
        if changed <= revision {
            *self.compiled.lock() = Some(compiled.clone());
        }
        Ok(compiled)
    }
}

/// The state of this node at an applied revision.
pub(crate) struct AsOf {
    pub(crate) registry: Registry,
    pub(crate) rules: Arc<ImageRules>,
    pub(crate) revision: u64,
}

impl Facts for AsOf {
    fn revision(&self) -> u64 {
        self.revision
    }

    fn rules(&self) -> &ImageRules {
        &self.rules
    }

    fn tag(&self, repository: &RepositoryName, tag: &Tag) -> Result<Option<Digest>, StorageError> {
        Ok(self.registry.tag_at(repository, tag, self.revision)?.and_then(|(_, version)| version.digest))
    }

    fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<u64>, StorageError> {
        let record = self.registry.manifest(repository, digest)?;
        if let Some(record) = record.filter(|record| record.revision <= self.revision) {
            return Ok(Some(record.time_ms));
        }
        // A manifest that was deleted after this revision still existed at it.
        let former = self.registry.former_manifest(repository, digest)?;
        let former =
            former.filter(|former| former.record.revision <= self.revision && self.revision < former.deleted_at);
        Ok(former.map(|former| former.record.time_ms))
    }

    fn tag_was(&self, repository: &RepositoryName, tag: &Tag, digest: &Digest) -> Result<bool, StorageError> {
        self.registry.tag_was(repository, tag, digest, self.revision)
    }
}
