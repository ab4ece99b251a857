//! Keeps a part of this node's room free for pushes, by evicting cached images.
//!
//! Eviction is the one deletion without history, and here nobody has asked for it with a quota. So an image is only evicted
//! after its upstream has confirmed that it could be fetched again.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use flotilla_raft::command::INLINE_BODY_MAX;
use flotilla_raft::{LONG_ROUND, RepositoryName, Task, WholeState as _};
use flotilla_storage::{Digest, StorageError};

use super::eviction::{EvictionScope, FOUND_MAX, Unneeded};
use super::{Cached, Fetcher};
use crate::blobs::{RoomFor, RoomRequest};
use crate::cache::client::RemoteError;
use crate::process::blocking::blocking;
use crate::registry::image::ImageGraph;
use crate::registry::oci::extract::Reference;

/// How often the room is checked.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Eviction begins when less than this percentage of the room is free, and ends at the second one.
const EVICTED_BELOW: u64 = 15;
const EVICTED_UNTIL: u64 = 20;

/// The cache stores no blob that would leave less than this percentage free.
const RESERVED: u64 = 10;

/// For how long, and for how many images, it is remembered that their upstream lacks them.
const SPARED_FOR: Duration = Duration::from_secs(60 * 60);
const SPARED_MAX: usize = 100_000;

/// How many indexes with an image, and how many tags of each, are checked at its upstream.
const NAMES_MAX: usize = 16;

/// The room for blobs on this node, in bytes.
#[derive(Clone, Copy)]
struct DiskRoom {
    used: u64,
    free: u64,
    /// How much the disk lacks of `min_free`.
    missing: u64,
}

impl DiskRoom {
    /// The room once `bytes` of blobs have been deleted.
    fn without(self, bytes: u64) -> Self {
        let free = self.free.saturating_add(bytes.saturating_sub(self.missing));
        Self { used: self.used.saturating_sub(bytes), free, missing: self.missing.saturating_sub(bytes) }
    }

    /// Whether a percentage of the room would be free with `bytes` more.
    fn leaves(self, bytes: u64, percent: u64) -> bool {
        self.missing == 0 && self.free >= bytes.saturating_add(self.used.saturating_add(self.free) / 100 * percent)
    }
}

/// What the task remembers between its rounds.
#[derive(Default)]
struct ReserveMemory {
    is_measured: bool,
    /// The images that their upstream lacks, and since when that is known.
    spared: HashMap<(RepositoryName, Digest), Instant>,
    /// When a round last ran out of images to evict.
    exhausted_at: Option<Instant>,
}

impl Fetcher {
    /// Whether a fetched blob leaves enough room for pushes. Evicts other images if that helps.
    pub(super) async fn leaves_reserve(&self, blob: Digest, size: u64) -> Result<bool, StorageError> {
        if size <= INLINE_BODY_MAX || self.disk_room().await?.leaves(size, RESERVED) {
            return Ok(true);
        }
        self.0.blobs.wait_for_room(size, RoomFor::Fetched(blob)).await;
        Ok(self.disk_room().await?.leaves(size, RESERVED))
    }

    /// Evicts images when the room runs short, and when a request waits for it.
    pub(super) async fn keep_reserve(self, task: Task) {
        let mut requests = self.0.blobs.room_requests();
        let mut memory = ReserveMemory::default();
        loop {
            let mut waiting = Vec::new();
            let _ = tokio::time::timeout(LOOK_EVERY, requests.recv_many(&mut waiting, usize::MAX)).await;
            task.begin(LONG_ROUND);
            task.report(self.free_room(&mut memory, waiting).await);
        }
    }

    async fn free_room(&self, memory: &mut ReserveMemory, requests: Vec<RoomRequest>) -> anyhow::Result<()> {
        let mut waiting = Vec::new();
        for request in requests {
            match &request.purpose {
                RoomFor::Quota(repository, digest) => {
                    self.make_room_for_push(repository, digest, request.bytes).await?
                }
                RoomFor::Push | RoomFor::Fetched(_) => waiting.push(request),
            }
        }
        let is_resting = memory.exhausted_at.is_some_and(|at| at.elapsed() < self.full_for());
        if is_resting || !self.has_upstreams() || !self.0.consensus.quorum_reachable() {
            return Ok(());
        }
        self.measure_once(memory).await?;
        let largest = waiting.iter().max_by_key(|request| request.bytes);
        let mut wanted = largest.map_or(0, |request| request.bytes);
        let needed = match largest {
            Some(RoomRequest { purpose: RoomFor::Fetched(blob), .. }) => Some(*blob),
            _ => None,
        };
        let room = self.disk_room().await?;
        if room.leaves(wanted, EVICTED_BELOW) {
            return Ok(());
        }

        memory.exhausted_at = Some(Instant::now());
        let Some(in_use) = self.in_use().await else { return Ok(()) };
        memory.spared.retain(|_, since| since.elapsed() < SPARED_FOR);
        let scope = EvictionScope { quota: None, needed, spared: memory.spared.keys().cloned().collect() };
        let (images, bytes) = self.unneeded(scope, in_use).await?;
        let has_more = images.len() == FOUND_MAX;
        let at_best = room.without(if has_more { bytes.max(room.used) } else { bytes });
        if !at_best.leaves(wanted, if needed.is_some() { RESERVED } else { 0 }) {
            waiting.clear();
            wanted = 0;
        }
        // Something else has filled the disk, so all nodes would lose the images in vain.
        if waiting.is_empty() && !at_best.leaves(0, RESERVED) {
            return Ok(());
        }
        let percent = if at_best.leaves(wanted, RESERVED) { EVICTED_UNTIL } else { 0 };

        let mut failing = HashSet::new();
        let mut has_evicted = false;
        for image in images {
            let room = self.disk_room().await?;
            waiting.retain(|request| !room.leaves(request.bytes, RESERVED));
            if room.leaves(wanted, percent) || !self.0.maintenance.may_collect_evicted()? {
                break;
            }
            if self.may_evict(&image, memory, &mut failing).await? && self.evict(image).await {
                has_evicted = true;
                self.0.maintenance.collect_evicted().await?;
            }
        }
        if (has_more && has_evicted) || self.disk_room().await?.leaves(0, EVICTED_BELOW) {
            memory.exhausted_at = None;
        }
        Ok(())
    }

    /// Asks the upstream of an image, unless it is among the `failing` ones.
    async fn may_evict(
        &self,
        Unneeded { repository, digest, .. }: &Unneeded,
        memory: &mut ReserveMemory,
        failing: &mut HashSet<String>,
    ) -> Result<bool, StorageError> {
        let Some(cached) = self.cached(repository)? else { return Ok(false) };
        let registry = cached.upstream.registry();
        if failing.contains(registry) {
            return Ok(false);
        }
        let answer = self.is_at_upstream(&cached, *digest).await;
        // Docker Hub still answers such questions while it refuses pulls.
        if answer.is_err() || self.outages()?.iter().any(|(name, _)| name == registry) {
            failing.insert(registry.to_owned());
            return Ok(false);
        }
        if answer == Ok(false) && memory.spared.len() < SPARED_MAX {
            memory.spared.insert((repository.clone(), *digest), Instant::now());
        }
        Ok(answer == Ok(true))
    }

    /// Whether the upstream still has a manifest, the indexes that contain it here, and their tags.
    async fn is_at_upstream(&self, cached: &Cached, digest: Digest) -> Result<bool, RemoteError> {
        let registry = self.0.consensus.registry().clone();
        let repository = cached.repository.clone();
        let references = blocking(move || {
            let mut references = Vec::new();
            for digest in
                ImageGraph::new(&registry, &repository).containers(digest, NAMES_MAX)?.into_iter().chain([digest])
            {
                references
                    .extend(registry.tags_of(&repository, &digest, None, NAMES_MAX)?.into_iter().map(Reference::Tag));
                references.push(Reference::Digest(digest));
            }
            Ok::<_, StorageError>(references)
        });
        for reference in references.await?? {
            if !self.remote(cached)?.serves(&reference).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Adds up the sizes of all files, unless the node does that for its limit.
    async fn measure_once(&self, memory: &mut ReserveMemory) -> Result<(), StorageError> {
        let size = self.0.maintenance.storage_size();
        if !memory.is_measured && size.is_known && size.limit.or(size.volume).is_none() {
            let disk = self.0.blobs.disk().clone();
            blocking(move || disk.measure()).await??;
            memory.is_measured = true;
        }
        Ok(())
    }

    async fn disk_room(&self) -> Result<DiskRoom, StorageError> {
        let disk = self.0.blobs.disk().clone();
        let min_free = self.0.config.min_free.as_u64();
        blocking(move || {
            let missing = min_free.saturating_sub(disk.free_bytes()?);
            Ok(DiskRoom { used: disk.used_bytes(), free: disk.room_bytes()?, missing })
        })
        .await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_blobs_first_make_up_for_what_the_disk_lacks() {
        let room = DiskRoom { used: 100, free: 0, missing: 50 };
        assert!(!room.without(40).leaves(0, 0));
        assert!(room.without(60).leaves(10, 0) && !room.without(60).leaves(11, 0));
    }
}
