//! What an import knows about the place that its images come from.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use flotilla_raft::restore::BackupId;
use flotilla_raft::{CacheNotes, RepositoryName};
use flotilla_storage::Digest;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::blob_schedule::BlobSchedule;
use super::progress::ImportProgress;
use super::provider::Provider;
use super::window::Window;
use crate::registry::oci::restore::Restore;
use crate::tools::backup::holdings::elsewhere;
use crate::tools::backup::inventory::{ImageKey, Inventory, Parts};
use crate::tools::backup::layout::{Destination, INDEX, Index};
use crate::tools::backup::missing::Missing;
use crate::tools::backup::store::Archive;
use crate::values::timestamp::now;

/// For each tag and its image in some exports, the revisions of the first and the last one that has it.
pub(super) type EarlierTags = HashMap<(String, Digest), RangeInclusive<u64>>;

/// What an import needs to know about its source.
pub(super) struct ImportSource {
    pub(super) provider: Provider,
    /// `None` unless the images come from an export and keep their names.
    pub(super) export: Option<RestoredExport>,
    pub(super) media_types: Mutex<HashMap<Digest, String>>,
    pub(super) missing: Missing,
    /// What the cache of the exported registry knew about the wanted repositories.
    pub(super) cache_notes: CacheNotes,
    /// When the export was made, or else when the import began, in milliseconds since the Unix epoch. Nothing in the
    /// source is newer.
    pub(super) made_ms: u64,
    /// Whether this import restores the cluster.
    pub(super) is_restore: bool,
    /// Whether it only brings back lost bytes.
    pub(super) is_repair: bool,
    /// The images of the exports up to this one, by name, once they are needed.
    pub(super) earlier: OnceCell<EarlierTags>,
    /// Whether a warning has said that the order of its tags is guessed.
    pub(super) has_guessed_order: AtomicBool,
    pub(super) window: Window,
    pub(super) blobs: BlobSchedule,
    pub(super) progress: Arc<ImportProgress>,
}

/// An export that is restored.
pub(super) struct RestoredExport {
    pub(super) inventory: Inventory,
    /// What it left out because of `--after`, if that is needed to infer its gaps.
    elsewhere: HashSet<Digest>,
    /// The manifests that the registry had lost.
    pub(super) lost: Vec<ImageKey>,
    pub(super) id: BackupId,
    /// The annotations of its index.
    pub(super) annotations: BTreeMap<String, String>,
    /// When each manifest was pushed, in milliseconds since the Unix epoch.
    pushed_ms: HashMap<ImageKey, u64>,
}

impl RestoredExport {
    pub(super) async fn of(archive: &Archive, index: &Index, id: BackupId) -> Self {
        let mut inventory = Inventory::of(archive, index).await;
        inventory.infer_fetched(archive, index).await;
        // A damaged index of another export must not prevent a restore.
        let elsewhere =
            if inventory.is_exact() { HashSet::new() } else { elsewhere(archive).await.unwrap_or_default() };
        let mut pushed_ms = HashMap::new();
        // Before 0.17, only tags had times. A manifest is at least as old as its first tag.
        for entry in &index.manifests {
            let Some(Destination { repository, tag }) = entry.reference().and_then(Destination::parse) else {
                continue;
            };
            let Some(time_ms) = entry.pushed_ms() else { continue };
            let known_ms = pushed_ms.entry((repository, entry.digest)).or_insert(time_ms);
            if tag.is_none() {
                *known_ms = time_ms;
            }
        }
        let annotations = index.annotations.clone();
        Self { inventory, elsewhere, lost: index.lost_manifests().collect(), id, annotations, pushed_ms }
    }
}

impl ImportSource {
    /// A source that is no export.
    pub(super) fn new(provider: Provider, missing: &Missing) -> Self {
        let window = match provider {
            Provider::Archive(..) => Window::wide(),
            Provider::Registry(_) => Window::widening(),
        };
        Self {
            provider,
            export: None,
            media_types: Mutex::default(),
            missing: missing.clone(),
            cache_notes: CacheNotes::default(),
            made_ms: now().as_millis() as u64,
            is_restore: false,
            is_repair: false,
            earlier: OnceCell::new(),
            has_guessed_order: AtomicBool::new(false),
            progress: Arc::new(ImportProgress::new(window.first_width)),
            window,
            blobs: BlobSchedule::new(),
        }
    }

    /// An annotation of the export.
    pub(super) fn annotation(&self, name: &str) -> Option<&str> {
        self.export.as_ref()?.annotations.get(name).map(String::as_str)
    }

    /// When a manifest was pushed to the exported registry, in milliseconds since the Unix epoch.
    pub(super) fn pushed_ms(&self, key: &ImageKey) -> Option<u64> {
        self.export.as_ref()?.pushed_ms.get(key).copied()
    }

    /// The parameters of a request for content of this time, if that is known.
    pub(super) fn terms(&self, time_ms: Option<u64>) -> Restore {
        let time_ms = if self.is_restore { time_ms.or(Some(self.made_ms)) } else { None };
        Restore { time_ms, ..Restore::default() }
    }

    pub(super) fn media_type(&self, digest: &Digest) -> Option<String> {
        self.media_types.lock().get(digest).cloned()
    }

    /// What a manifest names that the exported repository did not hold.
    pub(super) fn absent(&self, key: &ImageKey, parts: &Parts) -> HashSet<Digest> {
        let Some(RestoredExport { inventory, elsewhere, .. }) = &self.export else { return HashSet::new() };
        let absent =
            inventory.absent(key, parts, |digest| self.provider.may_have(digest) || elsewhere.contains(digest));
        if inventory.is_doubtful(parts, &absent) {
            self.missing.note_doubtful(name_of(key, &[]));
        }
        absent
    }

    /// The path of a request that writes something of this source.
    pub(super) fn path(&self, path: String, restore: Restore) -> String {
        if self.export.is_some() || self.is_repair { restore.added_to(&path) } else { path }
    }

    /// Whether an error with the context [`GaveUp`](crate::client::api::GaveUp) concerns all images, and not only one whose blob is damaged.
    pub(super) async fn has_ended(&self, repository: &RepositoryName, error: &anyhow::Error) -> bool {
        let has_ended = error.is::<Unavailable>()
            || match &self.provider {
                Provider::Archive(archive, _) => archive.has(INDEX).await.is_err(),
                Provider::Registry(other) => other.has_ended(Some(repository), error).await,
            };
        if has_ended {
            self.missing.end(error);
        }
        has_ended
    }
}

/// The context of an error if the registry here does not answer, or accepts nothing.
#[derive(Debug, thiserror::Error)]
#[error("the registry here is not available")]
pub(super) struct Unavailable;

/// How messages name an image.
pub(super) fn name_of((repository, digest): &(RepositoryName, Digest), tags: &[&str]) -> String {
    match tags {
        [] => format!("{repository}@{digest}"),
        tags => format!("{repository}:{} ({digest})", tags.join(", ")),
    }
}
