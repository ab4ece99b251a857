//! The documents in force. Every part of a node reads them here, and each version is parsed once.
//!
//! A document that this release cannot read never allows more than it would have, and the others stay in force:
//!
//! | Kind | While it is unreadable |
//! |---|---|
//! | access, user, robot, issuer, signer, scanner | It grants nothing |
//! | revocations | All personal tokens and sessions are refused, and so are ID tokens of issuers with `login` as passwords |
//! | hook | It sends nothing, and keeps its position |
//! | cluster | It is still expected, at the default interval |
//! | follow | It copies nothing, and its repositories stay as they are |
//! | policy | It objects to every image in its namespaces |
//! | retention, settings, block | What depends on it fails with [`DocumentError::Unreadable`] |
//!
//! Immutable tags, quotas and blocked digests stay in force in any case, because the state machine has its own copy of them.

mod retention;

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, OnceLock};

use flotilla_raft::{DocumentKind, DocumentName, DocumentVersion, Registry, RepositoryName};
use flotilla_storage::StorageError;
use parking_lot::Mutex;

use super::access::AccessRules;
use super::account::{Robot, User};
use super::block::{Block, Blocks};
use super::cluster::ExpectedCluster;
use super::follow::Follow;
use super::footprint::{Footprint, Footprints};
use super::hook::Hook;
use super::images::ImageRules;
use super::issuer::Issuer;
use super::named_files::NamedFile;
use super::policy::Policy;
use super::references::{Defined, References, WARNINGS_MAX};
use super::registry_names::RegistryNames;
use super::retention::RetentionRules;
use super::revocations::Revocations;
use super::scanner::ScannerKeys;
use super::settings::Settings;
use super::signer::Signer;
use super::upstreams::{self, Named, Upstream};
use super::{Document, InvalidDocument};

/// Stands for the newest applied revision.
const NOW: u64 = u64::MAX;

/// The parsed documents of a node. Cheap to clone. Its methods block after a document has changed.
#[derive(Clone, Default)]
pub(crate) struct InForce(Arc<Kinds>);

#[derive(Default)]
struct Kinds {
    settings: OfKind<Settings>,
    retention: OfKind<RetentionRules>,
    access: OfKind<AccessRules>,
    policies: OfKind<Policy>,
    users: OfKind<User>,
    robots: OfKind<Robot>,
    issuers: OfKind<Issuer>,
    revocations: OfKind<Revocations>,
    blocks: OfKind<Block>,
    signers: OfKind<Signer>,
    scanner: OfKind<ScannerKeys>,
    hooks: OfKind<Hook>,
    follows: OfKind<Follow>,
    clusters: OfKind<ExpectedCluster>,
    default_settings: Arc<Settings>,
    /// The names of this registry that the settings need not list.
    configured_names: RegistryNames,
    /// The blocks that were read last, with their index.
    indexed_blocks: Mutex<(Versions<Block>, Arc<Blocks>)>,
    /// The documents with access rules that were read last, and their rules in force.
    merged_access: Mutex<(Versions<AccessRules>, Arc<AccessRules>)>,
}

/// What a document says, and since when.
#[derive(Default)]
pub(crate) struct Versioned<T> {
    pub(crate) content: Arc<T>,
    /// 0 if there is no document.
    pub(crate) revision: u64,
    /// In milliseconds since the Unix epoch.
    pub(crate) since_ms: u64,
}

/// A stored document that this release cannot read.
#[derive(Debug, Clone, thiserror::Error)]
#[error("this release does not understand the document {name}: {reason}")]
pub(crate) struct UnreadableDocument {
    name: DocumentName,
    reason: InvalidDocument,
    text: Arc<str>,
}

/// Why it is not known what a document says.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DocumentError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Unreadable(#[from] UnreadableDocument),
}

impl InForce {
    pub(crate) fn new(configured_names: RegistryNames) -> Self {
        Self(Arc::new(Kinds { configured_names, ..Kinds::default() }))
    }

    /// The names of this registry. Unreadable settings add none.
    pub(crate) fn registry_names(&self, registry: &Registry) -> Result<RegistryNames, StorageError> {
        let settings = self.upstreams().settings(registry)?.unwrap_or_default();
        Ok(self.0.configured_names.after(&settings.registry_names))
    }

    /// What these settings say about images, with all names of this registry.
    pub(crate) fn image_rules(&self, settings: &Settings) -> ImageRules {
        ImageRules::of(settings, &self.0.configured_names)
    }

    pub(crate) fn settings(&self, registry: &Registry) -> Result<Arc<Settings>, DocumentError> {
        self.settings_at(registry, NOW)
    }

    /// The settings at an applied revision.
    pub(crate) fn settings_at(&self, registry: &Registry, revision: u64) -> Result<Arc<Settings>, DocumentError> {
        match self.0.settings.at(registry, revision)?.first() {
            Some(stored) => Ok(stored.parsed.clone()?),
            None => Ok(self.0.default_settings.clone()),
        }
    }

    /// The policies at an applied revision.
    pub(crate) fn policies_at(&self, registry: &Registry, revision: u64) -> Result<Vec<Policy>, StorageError> {
        let stored = self.0.policies.at(registry, revision)?;
        let policies = stored.iter().map(|stored| match &stored.parsed {
            Ok(policy) => Policy::clone(policy),
            Err(unreadable) => Policy::stand_in(stored.name.name(), &unreadable.text, stored.revision),
        });
        Ok(policies.collect())
    }

    pub(crate) fn blocks(&self, registry: &Registry) -> Result<Arc<Blocks>, DocumentError> {
        self.blocks_at(registry, NOW)
    }

    /// The blocks at an applied revision.
    pub(crate) fn blocks_at(&self, registry: &Registry, revision: u64) -> Result<Arc<Blocks>, DocumentError> {
        let stored = self.0.blocks.at(registry, revision)?;
        let (indexed, blocks) = self.0.indexed_blocks.lock().clone();
        if Arc::ptr_eq(&indexed, &stored) {
            return Ok(blocks);
        }
        let all = stored.iter().map(|stored| stored.parsed.clone()).collect::<Result<_, _>>()?;
        let blocks = Arc::new(Blocks::new(all));
        *self.0.indexed_blocks.lock() = (stored, blocks.clone());
        Ok(blocks)
    }

    pub(crate) fn signers(&self, registry: &Registry) -> Result<Vec<Arc<Signer>>, StorageError> {
        self.signers_at(registry, NOW)
    }

    /// The repositories in which signers keep the signatures of images that are elsewhere.
    pub(crate) fn signature_repositories(&self, registry: &Registry) -> Result<HashSet<RepositoryName>, StorageError> {
        Ok(self.signers(registry)?.iter().filter_map(|signer| signer.repository.clone()).collect())
    }

    /// The keys of the scanner.
    pub(crate) fn scanner(&self, registry: &Registry) -> Result<Versioned<ScannerKeys>, StorageError> {
        Ok(self.0.scanner.readable(registry)?.pop().unwrap_or_default())
    }

    /// The signers at an applied revision.
    pub(crate) fn signers_at(&self, registry: &Registry, revision: u64) -> Result<Vec<Arc<Signer>>, StorageError> {
        Ok(self.0.signers.at(registry, revision)?.iter().filter_map(|stored| stored.parsed.clone().ok()).collect())
    }

    /// The access rules of each readable document, whether they have an effect or not.
    pub(super) fn access_documents(&self, registry: &Registry) -> Result<Vec<Arc<AccessRules>>, StorageError> {
        Ok(self.0.access.readable(registry)?.into_iter().map(|rules| rules.content).collect())
    }

    /// The access rules of all documents together.
    pub(crate) fn access(&self, registry: &Registry) -> Result<Arc<AccessRules>, StorageError> {
        let stored = self.0.access.at(registry, NOW)?;
        let mut merged = self.0.merged_access.lock();
        if !Arc::ptr_eq(&merged.0, &stored) {
            let rules = AccessRules::merged(&Vec::from_iter(stored.iter().filter_map(|it| it.parsed.as_deref().ok())));
            *merged = (stored, rules.into());
        }
        Ok(merged.1.clone())
    }

    pub(crate) fn users(&self, registry: &Registry) -> Result<Vec<Versioned<User>>, StorageError> {
        self.0.users.readable(registry)
    }

    pub(crate) fn robots(&self, registry: &Registry) -> Result<Vec<Versioned<Robot>>, StorageError> {
        self.0.robots.readable(registry)
    }

    pub(crate) fn issuers(&self, registry: &Registry) -> Result<Vec<Versioned<Issuer>>, StorageError> {
        self.0.issuers.readable(registry)
    }

    pub(crate) fn hooks(&self, registry: &Registry) -> Result<Vec<(DocumentName, Versioned<Hook>)>, StorageError> {
        let stored = self.0.hooks.at(registry, NOW)?;
        Ok(stored.iter().filter_map(|stored| Some((stored.name.clone(), stored.versioned().ok()?))).collect())
    }

    pub(crate) fn clusters(&self, registry: &Registry) -> Result<Vec<Versioned<ExpectedCluster>>, StorageError> {
        self.0.clusters.readable(registry)
    }

    pub(crate) fn follows(&self, registry: &Registry) -> Result<Vec<(DocumentName, Versioned<Follow>)>, StorageError> {
        let stored = self.0.follows.at(registry, NOW)?;
        Ok(stored.iter().filter_map(|stored| Some((stored.name.clone(), stored.versioned().ok()?))).collect())
    }

    /// The revocations in the document and in the rows of the state; `None` if the document is unreadable.
    pub(crate) fn revocations(&self, registry: &Registry) -> Result<Option<Arc<Revocations>>, StorageError> {
        let stored = self.0.revocations.at(registry, NOW)?;
        let mut revocations = match stored.first().map(|stored| &stored.parsed) {
            Some(Ok(parsed)) => Revocations::clone(parsed),
            Some(Err(_)) => return Ok(None),
            None => Revocations::default(),
        };
        revocations.add_times(&registry.revocation_records()?);
        Ok(Some(Arc::new(revocations)))
    }

    /// What is wrong with each document that this release cannot read, or would refuse as new text.
    pub(crate) fn flaws(&self, registry: &Registry) -> Result<Vec<(DocumentName, String)>, StorageError> {
        let reviews = self.reviews(registry)?;
        let defined = Defined::by(reviews.values().map(|review| &review.references));
        let flaw = |DocumentReview { flaw, references, .. }: DocumentReview| {
            flaw.or_else(|| defined.flaw(&references)).or_else(|| defined.without_public(&references))
        };
        Ok(reviews.into_iter().filter_map(|(name, review)| Some((name, flaw(review)?))).collect())
    }

    /// The retention documents with rules that no delegation covers.
    pub(crate) fn undelegated_retention(&self, registry: &Registry) -> Result<Vec<DocumentName>, StorageError> {
        let mut reviews = self.reviews(registry)?;
        let defined = Defined::by(reviews.values().map(|review| &review.references));
        reviews.retain(|name, review| {
            name.kind() == DocumentKind::Retention && !defined.outside_paths(&review.references).is_empty()
        });
        Ok(reviews.into_keys().collect())
    }

    /// The names of all documents, without the deleted ones.
    pub(crate) fn names(&self, registry: &Registry) -> Result<Vec<DocumentName>, StorageError> {
        Ok(self.reviews(registry)?.into_keys().collect())
    }

    /// The memory that each document takes.
    pub(crate) fn footprints(&self, registry: &Registry) -> Result<Footprints, StorageError> {
        Ok(self.reviews(registry)?.into_iter().map(|(name, review)| (name, review.footprint)).collect())
    }

    /// The files that the documents of all kinds name.
    pub(crate) fn named_files(&self, registry: &Registry) -> Result<Vec<(DocumentName, NamedFile)>, StorageError> {
        let mut files = Vec::new();
        for (name, review) in self.reviews(registry)? {
            files.extend(review.references.files.into_iter().map(|file| (name.clone(), file)));
        }
        Ok(files)
    }

    /// What all documents define once these have been applied, and others deleted.
    pub(crate) fn defined_with(
        &self,
        registry: &Registry,
        new: &[Document],
        deleted: &[DocumentName],
    ) -> Result<Defined, StorageError> {
        let mut kept = self.reviews(registry)?;
        kept.retain(|name, _| !deleted.contains(name));
        new.iter().for_each(|document| drop(kept.remove(&document.name)));
        let mut defined =
            Defined::by(kept.values().map(|review| &review.references).chain(new.iter().map(|new| &new.references)));
        defined.note_deleted(deleted);
        Ok(defined)
    }

    /// Warnings about the access rules that name users of a document that is being deleted, if that is an issuer. The
    /// `changed` documents are left out, because the same change replaces or deletes them.
    pub(crate) fn deletion_warnings(
        &self,
        registry: &Registry,
        deleted: &DocumentName,
        changed: &[DocumentName],
    ) -> Result<Vec<String>, StorageError> {
        let mut warnings = Vec::new();
        if deleted.kind() != DocumentKind::Issuer {
            return Ok(warnings);
        }
        for (name, review) in self.0.access.reviews(registry)? {
            if changed.contains(&name) {
                continue;
            }
            for warning in review.references.losing_issuer(deleted.name()) {
                warnings.push(format!("{name}: {warning}"));
            }
        }
        warnings.truncate(WARNINGS_MAX);
        Ok(warnings)
    }

    fn reviews(&self, registry: &Registry) -> Result<BTreeMap<DocumentName, DocumentReview>, StorageError> {
        let Kinds {
            settings,
            retention,
            access,
            policies,
            users,
            robots,
            issuers,
            revocations,
            blocks,
            signers,
            scanner,
            hooks,
            follows,
            clusters,
            default_settings: _,
            configured_names: _,
            indexed_blocks: _,
            merged_access: _,
        } = &*self.0;
        let all = [
            settings.reviews(registry)?,
            retention.reviews(registry)?,
            access.reviews(registry)?,
            policies.reviews(registry)?,
            users.reviews(registry)?,
            robots.reviews(registry)?,
            issuers.reviews(registry)?,
            revocations.reviews(registry)?,
            blocks.reviews(registry)?,
            signers.reviews(registry)?,
            scanner.reviews(registry)?,
            hooks.reviews(registry)?,
            follows.reviews(registry)?,
            clusters.reviews(registry)?,
        ];
        Ok(all.into_iter().flatten().collect())
    }

    pub(crate) fn upstreams(&self) -> Upstreams {
        Upstreams(self.clone())
    }
}

/// The upstreams in force. Unreadable settings only affect the repositories of upstreams. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Upstreams(InForce);

impl Upstreams {
    fn settings(&self, registry: &Registry) -> Result<Result<Arc<Settings>, UnreadableDocument>, StorageError> {
        match self.0.settings(registry) {
            Ok(settings) => Ok(Ok(settings)),
            Err(DocumentError::Unreadable(unreadable)) => Ok(Err(unreadable)),
            Err(DocumentError::Storage(error)) => Err(error),
        }
    }

    /// All upstreams. The pointer stays the same until the settings change.
    pub(crate) fn all(&self, registry: &Registry) -> Result<Arc<[Upstream]>, StorageError> {
        Ok(self.settings(registry)?.map(|settings| settings.upstreams.clone()).unwrap_or_default())
    }

    /// The upstream of a repository, and its name there.
    pub(crate) fn of(
        &self,
        registry: &Registry,
        repository: &RepositoryName,
    ) -> Result<Option<(Upstream, RepositoryName)>, StorageError> {
        let remote = |upstream: &Upstream| upstream.remote(repository).map(|remote| (upstream.clone(), remote));
        match self.settings(registry)? {
            Ok(settings) => Ok(settings.upstreams.iter().find_map(remote)),
            // As a local repository, it would accept pushes under the name of the other registry.
            Err(unreadable) if upstreams::mentions(&unreadable.text, repository) => {
                Err(StorageError::Incompatible { what: unreadable.to_string() })
            }
            Err(_) => Ok(None),
        }
    }

    /// Where an image is. Container runtimes name its registry in `ns`.
    pub(crate) fn named(
        &self,
        registry: &Registry,
        namespace: &str,
        repository: &RepositoryName,
    ) -> Result<Named, StorageError> {
        Ok(match self.settings(registry)? {
            Ok(settings) => settings.named(namespace, repository, &self.0.0.configured_names),
            Err(_) => Named::Unknown { registry: namespace.to_lowercase(), has_names: true },
        })
    }
}

/// The content of the documents of one kind.
trait FromDocument: Sized {
    const KIND: DocumentKind;
    const PARSE: fn(&str, u64) -> Result<Self, InvalidDocument>;
}

macro_rules! kinds {
    ($($kind:ident: $content:ty = $parse:expr;)+) => {$(
        impl FromDocument for $content {
            const KIND: DocumentKind = DocumentKind::$kind;
            const PARSE: fn(&str, u64) -> Result<Self, InvalidDocument> = $parse;
        }
    )+};
}

kinds! {
    Settings: Settings = |text, _| Settings::parse(text);
    Retention: RetentionRules = |text, _| RetentionRules::parse(text);
    Access: AccessRules = |text, _| AccessRules::parse(text);
    Policy: Policy = Policy::parse;
    User: User = |text, _| User::parse(text);
    Robot: Robot = |text, _| Robot::parse(text);
    Issuer: Issuer = |text, _| Issuer::parse(text);
    Revocations: Revocations = |text, _| Revocations::parse(text);
    Block: Block = |text, _| Block::parse(text);
    Signer: Signer = |text, _| Signer::parse(text);
    Scanner: ScannerKeys = |text, _| ScannerKeys::parse(text);
    Cluster: ExpectedCluster = |text, _| ExpectedCluster::parse(text);
    Follow: Follow = |text, _| Follow::parse(text);
    Hook: Hook = |text, _| Hook::parse(text);
}

struct StoredDocument<T> {
    name: DocumentName,
    revision: u64,
    since_ms: u64,
    text: Arc<str>,
    parsed: Result<Arc<T>, UnreadableDocument>,
    /// Made on demand, because requests need not wait for it.
    review: OnceLock<DocumentReview>,
}

/// What the checks for new text say about a stored document.
#[derive(Clone, Default)]
struct DocumentReview {
    flaw: Option<String>,
    references: References,
    footprint: Footprint,
}

impl<T: FromDocument> StoredDocument<T> {
    fn new(name: DocumentName, revision: u64, since_ms: u64, text: Arc<str>) -> Self {
        let unreadable = |reason| UnreadableDocument { name: name.clone(), reason, text: text.clone() };
        let parsed = (T::PARSE)(&text, revision).map(Arc::new).map_err(unreadable);
        Self { name, revision, since_ms, text, parsed, review: OnceLock::new() }
    }

    fn review(&self) -> &DocumentReview {
        let refused = |flaw| DocumentReview { flaw: Some(flaw), ..DocumentReview::default() };
        self.review.get_or_init(|| match (&self.parsed, Document::parse(1, &self.text)) {
            (Err(unreadable), _) => refused(format!("this release cannot read it: {}", unreadable.reason)),
            (_, Err(invalid)) => refused(invalid.to_string()),
            (_, Ok(Document { flaw, references, .. })) => {
                DocumentReview { flaw, references, footprint: Footprint::new(self.text.clone()) }
            }
        })
    }

    fn versioned(&self) -> Result<Versioned<T>, UnreadableDocument> {
        Ok(Versioned { content: self.parsed.clone()?, revision: self.revision, since_ms: self.since_ms })
    }
}

type Versions<T> = Arc<[Arc<StoredDocument<T>>]>;

/// The documents of one kind.
struct OfKind<T> {
    /// The documents, with the revision of the last change to any of them.
    known: Mutex<(u64, Versions<T>)>,
    /// Held while one caller parses changed documents for all others.
    parsing: Mutex<()>,
}

impl<T> Default for OfKind<T> {
    fn default() -> Self {
        Self { known: Mutex::default(), parsing: Mutex::default() }
    }
}

impl<T: FromDocument> OfKind<T> {
    fn at(&self, registry: &Registry, revision: u64) -> Result<Versions<T>, StorageError> {
        let mut turn = None;
        let (changed, known) = loop {
            let changed = registry.kind_revision(T::KIND)?;
            let (known_at, known) = self.known.lock().clone();
            if known_at == changed && changed <= revision {
                return Ok(known);
            }
            if turn.is_some() {
                break (changed, known);
            }
            turn = Some(self.parsing.lock());
        };
        // There is only one document with settings, and admission reads it at earlier revisions.
        let names = match T::KIND {
            DocumentKind::Settings => vec![DocumentName::default_of(DocumentKind::Settings)],
            _ => registry.document_names_of(T::KIND)?,
        };
        let mut found = Vec::new();
        let known = BTreeMap::from_iter(known.iter().map(|stored| (&stored.name, stored)));
        for name in names {
            let version = registry.document_at(&name, revision.min(changed))?;
            let Some((revision, DocumentVersion { text: Some(text), time_ms, .. })) = version else { continue };
            let same = known.get(&name).filter(|known| known.revision == revision).map(|known| Arc::clone(known));
            found.push(same.unwrap_or_else(|| Arc::new(StoredDocument::new(name, revision, time_ms, text.into()))));
        }
        let found: Arc<[_]> = found.into();
        if changed <= revision {
            *self.known.lock() = (changed, found.clone());
        }
        Ok(found)
    }

    fn reviews(&self, registry: &Registry) -> Result<Vec<(DocumentName, DocumentReview)>, StorageError> {
        Ok(self.at(registry, NOW)?.iter().map(|stored| (stored.name.clone(), stored.review().clone())).collect())
    }

    fn readable(&self, registry: &Registry) -> Result<Vec<Versioned<T>>, StorageError> {
        Ok(self.at(registry, NOW)?.iter().filter_map(|stored| stored.versioned().ok()).collect())
    }
}
