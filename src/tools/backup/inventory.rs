//! What the registry held of each image when it was exported.
//!
//! A cache only holds the platforms and layers that were pulled, so content that an archive lacks need not be lost. An
//! export records such gaps. For those of releases before 0.13, they are inferred from the settings in the export.

use std::collections::{HashMap, HashSet};

use anyhow::anyhow;
use flotilla_raft::command::INLINE_BODY_MAX;
use flotilla_raft::rules::{MissingContent, Rules};
use flotilla_raft::{DocumentKind, RepositoryName};
use flotilla_storage::Digest;

use super::layout::{ABSENT, DOCUMENTS, FETCHED, Index, LOST, UNKNOWN};
use super::store::Archive;
use crate::documents::parse_stored;
use crate::documents::settings::Settings;
use crate::registry::image::{Manifest, is_index};
use crate::registry::oci::manifest_document::{ManifestDocument, ManifestSource};
use crate::trust::signatures::formats::config_of_signature;

/// A manifest of a repository.
pub(crate) type ImageKey = (RepositoryName, Digest);

/// A manifest, and what else is needed to tell gaps from losses.
pub(super) struct Parts {
    pub(super) document: ManifestDocument,
    /// Its config, if it is a signature. Releases before 0.13 cached signatures without it.
    pub(super) signature_config: Option<Digest>,
    /// Children that are small enough to be part of the replicated state, so that a registry cannot lose them.
    small_children: HashSet<Digest>,
}

impl Parts {
    pub(super) fn parse(digest: &Digest, media_type: Option<&str>, manifest: &[u8]) -> anyhow::Result<Self> {
        let document = ManifestDocument::parse_from(ManifestSource::Served, media_type, manifest)
            .map_err(|reason| anyhow!("the manifest {digest} is not valid: {reason}"))?;
        let manifest = Manifest::read(manifest);
        let small = manifest.manifests.iter().filter(|child| child.size <= INLINE_BODY_MAX);
        let small_children = small.map(|child| child.digest).collect();
        Ok(Self { document, signature_config: config_of_signature(&manifest), small_children })
    }

    /// Everything without which the image is not whole.
    pub(super) fn required(&self) -> impl Iterator<Item = Digest> {
        let ManifestDocument { blobs, manifests, either, .. } = &self.document;
        blobs.iter().chain(manifests).chain(either).copied()
    }
}

/// The manifests of one export.
pub(super) struct Inventory {
    /// Each with the gaps that the export recorded.
    listed: HashMap<ImageKey, HashSet<Digest>>,
    fetched: HashSet<ImageKey>,
    /// Whether the export recorded its gaps.
    is_exact: bool,
    /// Its settings, if they have to say where gaps were allowed or which repositories were cached.
    settings: Option<Box<(Settings, Rules)>>,
}

impl Inventory {
    /// Reads the index of an export, and its settings if they are needed.
    pub(super) async fn of(archive: &Archive, index: &Index) -> Self {
        let mut listed = HashMap::<_, HashSet<_>>::new();
        let mut fetched = HashSet::new();
        let is_exact = index.annotations.contains_key(LOST);
        let mut needs_settings = !is_exact;
        for entry in &index.manifests {
            let Some(repository) = entry.repository() else { continue };
            let key = (repository, entry.digest);
            match entry.annotations.get(FETCHED).map(String::as_str) {
                Some(UNKNOWN) => needs_settings = true,
                origin => fetched.extend(origin.map(|_| key.clone())),
            }
            let absent = entry.annotations.get(ABSENT).into_iter().flat_map(|digests| digests.split(','));
            listed.entry(key).or_default().extend(absent.filter_map(|digest| digest.parse::<Digest>().ok()));
        }
        let settings = if needs_settings { settings(archive, index).await.map(Box::new) } else { None };
        Self { listed, fetched, is_exact, settings }
    }

    /// Whether the export recorded its gaps.
    pub(super) fn is_exact(&self) -> bool {
        self.is_exact
    }

    /// What a manifest names that its repository did not hold. `has` says whether the archive has or lists a digest.
    pub(super) fn absent(&self, key: &ImageKey, parts: &Parts, has: impl Fn(&Digest) -> bool) -> HashSet<Digest> {
        let ManifestDocument { blobs, manifests, either, .. } = &parts.document;
        let (allowed, mut optional) = match &self.settings {
            _ if self.is_exact => return self.listed.get(key).cloned().unwrap_or_default(),
            Some(settings) => match settings.1.missing_content(&key.0) {
                MissingContent::All => (true, [blobs.as_slice(), either].concat()),
                MissingContent::Children => (true, either.clone()),
                MissingContent::Reject => (false, Vec::new()),
            },
            None => (false, Vec::from_iter(parts.signature_config)),
        };
        optional.retain(|digest| !has(digest));
        let unlisted = manifests.iter().filter(|child| !self.listed.contains_key(&(key.0.clone(), **child)));
        unlisted.filter(|child| allowed || parts.small_children.contains(*child)).copied().chain(optional).collect()
    }

    /// Whether some of these gaps of a manifest could also be losses.
    pub(super) fn is_doubtful(&self, parts: &Parts, absent: &HashSet<Digest>) -> bool {
        let is_doubtful = |blob: &Digest| absent.contains(blob) && parts.signature_config != Some(*blob);
        !self.is_exact() && parts.document.blobs.iter().any(is_doubtful)
    }

    /// Whether a manifest came from an upstream. In doubt it did not: an image that somebody pushed must not be evicted.
    pub(super) fn was_fetched(&self, key: &ImageKey, is_partial: bool) -> bool {
        self.fetched.contains(key) || (is_partial && self.had_upstream(&key.0))
    }

    /// For an export that does not record it, infers that everything below a partial index came from its upstream.
    pub(super) async fn infer_fetched(&mut self, archive: &Archive, index: &Index) {
        let mut children = HashMap::new();
        let mut below = Vec::new();
        for entry in index.manifests.iter().filter(|entry| entry.is_manifest() && is_index(&entry.media_type)) {
            let Some(repository) = entry.repository().filter(|name| self.had_upstream(name)) else { continue };
            let key = (repository, entry.digest);
            if children.contains_key(&key) {
                continue;
            }
            // The import reports what cannot be read.
            let Ok(manifest) = archive.manifest(&entry.digest).await else { continue };
            let Ok(parts) = Parts::parse(&entry.digest, Some(&entry.media_type), &manifest) else { continue };
            let is_partial = !self.absent(&key, &parts, |_| true).is_empty();
            if is_partial {
                below.push(key.clone());
            }
            children.insert(key, parts.document.manifests);
        }
        while let Some(key) = below.pop() {
            below.extend(children.remove(&key).into_iter().flatten().map(|child| (key.0.clone(), child)));
            self.fetched.insert(key);
        }
    }

    fn had_upstream(&self, repository: &RepositoryName) -> bool {
        let Some(settings) = &self.settings else { return false };
        settings.0.upstreams.iter().any(|upstream| upstream.remote(repository).is_some())
    }
}

/// The settings of an export; `None` if it has no documents, or if they cannot be read.
async fn settings(archive: &Archive, index: &Index) -> Option<(Settings, Rules)> {
    let entry = index.manifests.iter().find(|entry| entry.media_type == DOCUMENTS)?;
    let text = archive.manifest(&entry.digest).await.ok()?;
    let documents = parse_stored(str::from_utf8(&text).ok()?).ok()?;
    let settings = match documents.iter().find(|document| document.name.kind() == DocumentKind::Settings) {
        Some(document) => Settings::parse(&document.text).ok()?,
        None => Settings::default(),
    };
    let rules = Rules::new(&settings.rules()).ok()?;
    Some((settings, rules))
}
