//! Reads the [`Synopsis`] of many images within a budget of time, and remembers them, so that each request gets further.
//!
//! A synopsis is used until its repository or one with signatures has changed, or a scan, a signer or a block. Clients only share
//! it if they may see the same attachments.

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{DocumentKind, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use tokio::time::Instant;

use super::memo::Memo;
use super::synopsis::{SharedFindings, Synopsis};
use super::{Examiner, READ_TIMEOUT, ReadTimeouts};
use crate::documents::access::Permission;
use crate::registry::view::Repository;

/// The most memory for the remembered synopses, in bytes.
const SYNOPSES_MAX: u64 = 48 << 20;

/// Up to this many images, a request tries to read them all.
const FEW_MAX: usize = 1000;

/// How long a request begins to read further images: if there are many, if there are few, and if the client has asked to wait.
const MANY_TIMEOUT: Duration = Duration::from_millis(80);
const FEW_TIMEOUT: Duration = Duration::from_secs(4);
const PATIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request that is not patient may read files. This leaves time to finish the last image.
const FILES_TIMEOUT: Duration = Duration::from_secs(6);

/// How often an image is read again if some of it could not be read.
const RETRY_EVERY: Duration = Duration::from_secs(10);

/// How long a client wants to wait for images that have not been read yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadingEffort {
    Usual,
    Patient,
}

impl From<ReadingEffort> for ReadTimeouts {
    fn from(effort: ReadingEffort) -> Self {
        let all = if effort == ReadingEffort::Patient { READ_TIMEOUT } else { FILES_TIMEOUT };
        Self { all, older: all }
    }
}

/// An image of which a synopsis is wanted.
pub(crate) enum SynopsisOf {
    /// The newest release of a repository that has this size.
    Release { repository: Repository, bytes: u64 },
    /// A manifest. Without a repository, it is in another registry.
    Manifest { repository: Option<RepositoryName>, digest: Digest },
}

/// What all requests remember about synopses.
pub(super) struct Synopses {
    known: Memo<SynopsisKey, KnownSynopsis>,
    pub(super) findings: SharedFindings,
}

impl Default for Synopses {
    fn default() -> Self {
        Self { known: Memo::new(SYNOPSES_MAX), findings: SharedFindings::default() }
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct SynopsisKey {
    repository: Option<RepositoryName>,
    /// `None` for the newest release.
    digest: Option<Digest>,
    /// A hash of what decides which attachments the client may see.
    visibility: u64,
}

struct KnownSynopsis {
    synopsis: Arc<Synopsis>,
    /// It reflects all changes up to this revision.
    revision: u64,
    /// The size of the repository. Blobs come and go without a recorded change.
    bytes: u64,
    read_at: Instant,
}

/// What decides whether a request may use a remembered synopsis.
struct SynopsisTerms {
    /// See [`SynopsisKey::visibility`].
    visibility: u64,
    /// The revision of the last change that may affect every image.
    oldest_revision: u64,
    /// The revision that the state has reached.
    revision: u64,
}

impl SynopsisOf {
    fn key(&self, visibility: u64) -> SynopsisKey {
        match self {
            Self::Release { repository, .. } => {
                SynopsisKey { repository: Some(repository.name().clone()), digest: None, visibility }
            }
            Self::Manifest { repository, digest } => {
                SynopsisKey { repository: repository.clone(), digest: Some(*digest), visibility }
            }
        }
    }

    fn bytes(&self) -> u64 {
        match self {
            Self::Release { bytes, .. } => *bytes,
            Self::Manifest { .. } => 0,
        }
    }
}

impl Examiner {
    /// The synopsis of each image, in the same order; `None` for those for which there was no time. The examiner must have
    /// the timeouts of `effort`.
    pub(crate) fn synopses(
        &self,
        images: &[SynopsisOf],
        effort: ReadingEffort,
    ) -> Result<Vec<Option<Arc<Synopsis>>>, StorageError> {
        let began = Instant::now();
        let terms = self.synopsis_terms()?;
        let mut synopses = Vec::with_capacity(images.len());
        // Each with the time of its last reading. Those that were never read sort first.
        let mut due = Vec::new();
        for (index, image) in images.iter().enumerate() {
            // If the repository cannot be read, reading the image fails too, which reports the error for it alone.
            let known = self.known_synopsis(image, &terms).unwrap_or(None);
            match &known {
                None => due.push((None, index)),
                Some(known) if known.synopsis.is_partly_read || known.synopsis.awaits_config => {
                    if effort == ReadingEffort::Patient || known.read_at.elapsed() >= RETRY_EVERY {
                        due.push((Some(known.read_at), index));
                    }
                }
                Some(_) => {}
            }
            synopses.push(known.map(|known| known.synopsis.clone()));
        }
        due.sort_unstable();

        for (read_at, index) in due {
            let timeout = match effort {
                ReadingEffort::Patient => PATIENT_TIMEOUT,
                ReadingEffort::Usual if read_at.is_none() && images.len() <= FEW_MAX => FEW_TIMEOUT,
                ReadingEffort::Usual => MANY_TIMEOUT,
            };
            synopses[index] = Some(self.read_synopsis(&images[index], &terms));
            // The time is checked afterwards, so that every request makes progress.
            if began.elapsed() >= timeout || !self.has_time() {
                break;
            }
        }
        Ok(synopses)
    }

    fn synopsis_terms(&self) -> Result<SynopsisTerms, StorageError> {
        let registry = self.registry();
        let is_auditor = self.view.as_ref().is_none_or(|view| view.client().may(Permission::Audit, None));
        let of_signers = self.signers.iter().filter_map(|signer| signer.repository.as_ref());
        let of_signers = Vec::from_iter(of_signers.filter(|repository| self.sees(repository)));
        let visibility = self.shared.hasher.hash_one((is_auditor, &of_signers, self.signers_hash));

        let revision = self.shared.consensus.applied_index();
        let mut oldest_revision = registry.kind_revision(DocumentKind::Signer)?;
        // Blocks withhold nothing from auditors.
        if !is_auditor {
            oldest_revision = oldest_revision.max(registry.kind_revision(DocumentKind::Block)?);
        }
        for repository in of_signers {
            oldest_revision = oldest_revision.max(self.unchanged_since(repository)?);
        }
        Ok(SynopsisTerms { visibility, oldest_revision, revision })
    }

    /// The remembered synopsis of an image, unless it is outdated.
    fn known_synopsis(
        &self,
        image: &SynopsisOf,
        terms: &SynopsisTerms,
    ) -> Result<Option<Arc<KnownSynopsis>>, StorageError> {
        let key = image.key(terms.visibility);
        let Some(known) = self.shared.synopses.known.known(&key) else { return Ok(None) };
        let changed = match &key.repository {
            Some(repository) => self.unchanged_since(repository)?,
            None => 0,
        };
        let is_current = known.revision >= changed.max(terms.oldest_revision)
            && known.bytes == image.bytes()
            && self.has_same_scans(&known.synopsis)?;
        Ok(is_current.then_some(known))
    }

    fn read_synopsis(&self, image: &SynopsisOf, terms: &SynopsisTerms) -> Arc<Synopsis> {
        let read = match image {
            SynopsisOf::Release { repository, .. } => self.release_synopsis(repository),
            SynopsisOf::Manifest { repository, digest } => self.image_synopsis(repository.as_ref(), *digest),
        };
        let key = image.key(terms.visibility);
        // One damaged repository must not take the results for all others with it.
        let synopsis = Arc::new(read.unwrap_or_else(|error| {
            let repository = key.repository.as_ref().map(RepositoryName::as_str);
            tracing::warn!(repository, %error, "cannot read the records of an image");
            Synopsis::unreadable()
        }));
        let known = KnownSynopsis {
            synopsis: synopsis.clone(),
            revision: terms.revision,
            bytes: image.bytes(),
            read_at: Instant::now(),
        };
        self.shared.synopses.known.put(key, known, synopsis.bytes());
        synopsis
    }
}
