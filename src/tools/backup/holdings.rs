//! Compares what an archive holds with what its exports need.

use std::collections::{BTreeSet, HashMap, HashSet};

use anyhow::Context as _;
use flotilla_storage::Digest;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::inventory::{ImageKey, Inventory, Parts};
use super::layout::{EXPORTS, Index};
use super::store::{Archive, DamagedIndex};

/// How many manifests are read at a time.
pub(super) const READS: usize = 32;

/// The blobs and manifests of an archive.
pub(super) struct Holdings<'a> {
    archive: &'a Archive,
    present: HashSet<Digest>,
    elsewhere: HashSet<Digest>,
    /// The manifests that have been read. Exports share most of them.
    manifests: HashMap<Digest, Parts>,
}

/// What an archive lacks for one export.
#[derive(Default)]
pub(super) struct Shortfall {
    pub(super) missing: BTreeSet<Digest>,
    /// Images that lack blobs which the registry probably never had.
    pub(super) doubtful: BTreeSet<ImageKey>,
}

impl<'a> Holdings<'a> {
    /// `present` is what can be read from the archive.
    pub(super) fn of(archive: &'a Archive, present: HashSet<Digest>) -> Self {
        Self { archive, present, elsewhere: HashSet::new(), manifests: HashMap::new() }
    }

    /// Does not count as missing what exports with `--after` have left out.
    pub(super) async fn with_elsewhere(self) -> anyhow::Result<Self> {
        Ok(Self { elsewhere: elsewhere(self.archive).await?, ..self })
    }

    /// Everything that an export names, as far as the archive has it.
    pub(super) async fn held_for(&mut self, index: &Index) -> anyhow::Result<HashSet<Digest>> {
        self.read(index).await?;
        let mut named: HashSet<Digest> = index.manifests.iter().map(|entry| entry.digest).collect();
        for parts in index.manifests.iter().filter_map(|entry| self.manifests.get(&entry.digest)) {
            named.extend(parts.required().chain(parts.document.mentions.iter().copied()));
        }
        named.retain(|digest| self.present.contains(digest));
        Ok(named)
    }

    /// What an export needs that the archive lacks.
    pub(super) async fn shortfall(&mut self, index: &Index) -> anyhow::Result<Shortfall> {
        self.read(index).await?;
        let inventory = Inventory::of(self.archive, index).await;
        let has = |digest: &Digest| self.present.contains(digest) || self.elsewhere.contains(digest);
        let mut found = Shortfall::default();
        let lost = index.lost_manifests().map(|(_, digest)| digest);
        found
            .missing
            .extend(index.manifests.iter().map(|entry| entry.digest).chain(lost).filter(|digest| !has(digest)));
        for entry in &index.manifests {
            let Some(parts) = self.manifests.get(&entry.digest) else { continue };
            let Some(repository) = entry.repository() else {
                // Other tools may leave out platforms.
                found.missing.extend(parts.document.blobs.iter().filter(|digest| !has(digest)));
                continue;
            };
            let key = (repository, entry.digest);
            let absent = inventory.absent(&key, parts, has);
            found.missing.extend(parts.required().filter(|digest| !has(digest) && !absent.contains(digest)));
            if inventory.is_doubtful(parts, &absent) {
                found.doubtful.insert(key);
            }
        }
        Ok(found)
    }

    /// Reads the manifests of an export, as far as they are here.
    async fn read(&mut self, index: &Index) -> anyhow::Result<()> {
        let archive = self.archive;
        let unread = index.manifests.iter().filter(|entry| {
            entry.is_manifest() && self.present.contains(&entry.digest) && !self.manifests.contains_key(&entry.digest)
        });
        let unread: HashMap<Digest, &str> = unread.map(|entry| (entry.digest, entry.media_type.as_str())).collect();
        let reads = stream::iter(unread).map(|(digest, media_type)| async move {
            let parts = Parts::parse(&digest, Some(media_type), &archive.manifest(&digest).await?);
            anyhow::Ok((digest, parts.with_context(|| archive.to_string())?))
        });
        let mut reads = reads.buffer_unordered(READS);
        while let Some((digest, parts)) = reads.try_next().await? {
            self.manifests.insert(digest, parts);
        }
        Ok(())
    }
}

/// What exports with `--after` have left out, because the site has it.
pub(super) async fn elsewhere(archive: &Archive) -> anyhow::Result<HashSet<Digest>> {
    let mut elsewhere = HashSet::new();
    for export in archive.list(EXPORTS).await? {
        let head = match archive.index_head(export.location.as_ref()).await {
            Err(error) if error.is::<DamagedIndex>() => continue,
            head => head?,
        };
        if head.is_elsewhere() {
            let index = archive.index(export.location.as_ref()).await?;
            elsewhere.extend(index.manifests.into_iter().map(|entry| entry.digest));
        }
    }
    Ok(elsewhere)
}
