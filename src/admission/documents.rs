//! The documents for a decision, as they were in force at one revision.

use std::sync::Arc;

use flotilla_raft::{DocumentKind, DocumentName, Registry};
use flotilla_storage::StorageError;
use parking_lot::Mutex;

use super::former_tags::FormerTags;
use crate::documents::block::{Block, Blocks};
use crate::documents::images::ImageRules;
use crate::documents::in_force::{DocumentError, InForce};
use crate::documents::policy::{Mode, Policy};
use crate::documents::scanner::ScannerKeys;
use crate::documents::settings::Settings;
use crate::documents::signer::Signer;
use crate::documents::{Document, InvalidDocument};
use crate::trust::scanning::stored::VerifiedSummaries;
use crate::trust::signatures::VerifiedStatements;

/// The settings, policies, blocks and signers, which are compiled again when they change. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Documents {
    in_force: InForce,
    compiled: Arc<Mutex<Option<Compiled>>>,
    /// Whether this node was started with initial policies. If so, no decision is possible until there is a policy.
    are_expected: bool,
    verified: Arc<VerifiedStatements>,
    summaries: Arc<VerifiedSummaries>,
}

/// The settings, policies, blocks and signers at one revision.
#[derive(Clone, Default)]
pub(crate) struct Compiled {
    /// The revision of the last change to any of the compiled documents.
    changed: u64,
    pub(crate) policies: Arc<Vec<Policy>>,
    pub(crate) rules: Arc<ImageRules>,
    pub(crate) blocks: Arc<Blocks>,
    pub(super) former_tags: Arc<FormerTags>,
    pub(crate) signers: Arc<Vec<Arc<Signer>>>,
    pub(super) verified: Arc<VerifiedStatements>,
    pub(super) scanner: Arc<ScannerKeys>,
    pub(super) summaries: Arc<VerifiedSummaries>,
}

/// Why no decision is possible.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoDocuments {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Unreadable(#[from] DocumentError),
    #[error("the initial policies (admission.policies) have not been applied yet")]
    NotYet,
}

impl Documents {
    pub(crate) fn new(in_force: InForce, are_expected: bool) -> Self {
        Self { in_force, compiled: Arc::default(), are_expected, verified: Arc::default(), summaries: Arc::default() }
    }

    /// The revision of the last change to any document that decisions depend on.
    pub(super) fn changed(registry: &Registry) -> Result<u64, StorageError> {
        let kinds = [
            DocumentKind::Policy,
            DocumentKind::Settings,
            DocumentKind::Block,
            DocumentKind::Signer,
            DocumentKind::Scanner,
        ];
        kinds.iter().try_fold(0, |changed, kind| Ok(registry.kind_revision(*kind)?.max(changed)))
    }

    /// The documents that were in force at an applied revision.
    ///
    /// # Errors
    /// The data is damaged, an enforced policy depends on unreadable settings, or the initial policies
    /// are not in force yet.
    pub(crate) fn at(&self, registry: &Registry, revision: u64) -> Result<Compiled, NoDocuments> {
        if self.are_expected && registry.kind_revision(DocumentKind::Policy)? == 0 {
            return Err(NoDocuments::NotYet);
        }
        let changed = Self::changed(registry)?;
        // Held while they are compiled, so that the reviews of a rollout do not all do that.
        let mut known = self.compiled.lock();
        if let Some(compiled) = known.clone().filter(|compiled| compiled.changed == changed && changed <= revision) {
            return Ok(compiled);
        }
        let policies = self.in_force.policies_at(registry, revision)?;
        let settings = match self.in_force.settings_at(registry, revision) {
            Err(DocumentError::Unreadable(_)) if policies.iter().all(|policy| policy.mode != Mode::Enforce) => {
                Arc::default()
            }
            settings => settings?,
        };
        let compiled = Compiled {
            changed,
            policies: Arc::new(policies),
            rules: self.rules_of(&settings),
            blocks: self.in_force.blocks_at(registry, revision)?,
            former_tags: Arc::default(),
            signers: Arc::new(self.in_force.signers_at(registry, revision)?),
            verified: self.verified.clone(),
            scanner: self.in_force.scanner(registry)?.content,
            summaries: self.summaries.clone(),
        };
        if changed <= revision {
            *known = Some(compiled.clone());
        }
        Ok(compiled)
    }

    /// Compiles what has changed, so that no review has to wait for it. Also compiles the access rules, which are the
    /// other document with many patterns. Does blocking I/O.
    pub(super) fn prepare(&self, registry: &Registry, revision: u64) -> Result<(), StorageError> {
        self.in_force.access(registry)?;
        match self.at(registry, revision) {
            Err(NoDocuments::Storage(error)) => Err(error),
            // Reviews and `flotilla status` report these.
            Ok(_) | Err(NoDocuments::Unreadable(_) | NoDocuments::NotYet) => Ok(()),
        }
    }

    /// What would be in force if these documents were applied and deleted.
    pub(crate) fn with(
        &self,
        mut compiled: Compiled,
        documents: &[Document],
        deleted: &[DocumentName],
    ) -> Result<Compiled, InvalidDocument> {
        let mut policies = Vec::clone(&compiled.policies);
        let mut blocks = compiled.blocks.all.clone();
        let mut signers = Vec::clone(&compiled.signers);
        for Document { name, text, .. } in documents {
            match name.kind() {
                DocumentKind::Policy => replace(&mut policies, Policy::parse(text, 0)?, |policy| &policy.name),
                DocumentKind::Block => replace(&mut blocks, Block::parse(text)?.into(), |block| &block.name),
                DocumentKind::Scanner => compiled.scanner = ScannerKeys::parse(text)?.into(),
                DocumentKind::Signer => replace(&mut signers, Signer::parse(text)?.into(), |signer| &signer.name),
                DocumentKind::Settings => compiled.rules = self.rules_of(&Settings::parse(text)?),
                _ => {}
            }
        }
        for name in deleted {
            match name.kind() {
                DocumentKind::Policy => policies.retain(|policy| policy.name != name.name()),
                DocumentKind::Block => blocks.retain(|block| block.name != name.name()),
                DocumentKind::Scanner => compiled.scanner = Arc::default(),
                DocumentKind::Signer => signers.retain(|signer| signer.name != name.name()),
                DocumentKind::Settings => compiled.rules = self.rules_of(&Settings::default()),
                _ => {}
            }
        }
        let blocks = Arc::new(Blocks::new(blocks));
        let signers = Arc::new(signers);
        Ok(Compiled { policies: Arc::new(policies), blocks, former_tags: Arc::default(), signers, ..compiled })
    }

    fn rules_of(&self, settings: &Settings) -> Arc<ImageRules> {
        Arc::new(self.in_force.image_rules(settings))
    }
}

fn replace<T>(all: &mut Vec<T>, new: T, name: fn(&T) -> &String) {
    all.retain(|old| name(old) != name(&new));
    all.push(new);
}
