//! How much room a deletion makes in the quotas, and when deleted images stop taking any. All of this does blocking I/O.

use std::collections::{BTreeMap, HashMap, HashSet};

use flotilla_storage::{Digest, Keyspace, StorageError};

use super::{Registry, digest_after};
use crate::answer::ExpectedRoom;
use crate::names::RepositoryName;
use crate::records::{BlobRecord, FormerManifest, LinkRecord, ManifestRecord};
use crate::rules::{PUSH_MS, Quota, Rules};
use crate::state_machine::keys;
use crate::state_machine::quota_counts::{CountedDigest, Usage};
use crate::state_machine::quotas::{self, QuotaContent};

/// The most deleted manifests and blobs of a quota whose times are compared.
const EXPIRIES_MAX: usize = 20_000;

/// The most blobs and manifests that a [`FreedContent`] remembers. It leaves out the others.
const FREED_MAX: usize = 200_000;

/// The blobs and manifests that repositories will no longer use after a deletion.
#[derive(Debug, Default)]
pub struct FreedContent {
    /// Their sizes in bytes.
    sizes: HashMap<Digest, u64>,
    /// How many repositories stop using each of them.
    releases: HashMap<Digest, u64>,
    /// For the `repositories` of each quota: how many of them stop using each digest.
    holdings: BTreeMap<String, HashMap<Digest, u64>>,
}

impl FreedContent {
    /// Their total size in bytes. Other repositories may still hold some of them.
    pub fn bytes(&self) -> u64 {
        self.sizes.values().fold(0, |sum, size| sum.saturating_add(*size))
    }

    /// Whether it may have left some out.
    pub fn is_full(&self) -> bool {
        self.sizes.len() >= FREED_MAX
    }
}

/// What a deletion does for a quota.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoomGain {
    /// The quota.
    pub quota: Quota,
    /// The room that it makes at once, in bytes.
    pub at_once_bytes: u64,
    /// The room that only comes when deleted images expire, because they exceed their allowance, in bytes.
    pub later_bytes: u64,
    /// When all of `later_bytes` will be free, in milliseconds since the Unix epoch.
    pub later_ms: u64,
}

impl Registry {
    /// Adds what a repository will no longer use without some of its manifests.
    pub fn add_freed(
        &self,
        rules: &Rules,
        repository: &RepositoryName,
        manifests: &HashSet<Digest>,
        freed: &mut FreedContent,
    ) -> Result<(), StorageError> {
        let mut ended_uses = HashMap::<Digest, u64>::new();
        let mut unused = Vec::new();
        for digest in manifests {
            let Some(record) = self.manifest(repository, digest)? else { continue };
            let usage = self.usage(keys::manifest, repository, digest)?;
            unused.push((*digest, record.size, usage));
            for blob in record.named() {
                // The uses by condemned manifests are added below.
                *ended_uses.entry(blob).or_default() += u64::from(usage == Some(Usage::InUse));
            }
        }
        for (blob, ended) in ended_uses {
            let Some(link) = self.link(repository, &blob)? else { continue };
            let condemned: u64 = self.row(&keys::condemned_uses(repository, &blob))?.unwrap_or(0);
            if link.uses <= link.former_uses + condemned + ended {
                unused.push((blob, link.size, self.usage(keys::link, repository, &blob)?));
            }
        }

        let scopes = HashSet::<&String>::from_iter(rules.quotas(repository).map(|quota| &quota.repositories));
        unused.truncate(FREED_MAX.saturating_sub(freed.sizes.len()));
        freed.sizes.extend(unused.iter().map(|(digest, size, _)| (*digest, *size)));
        for (digest, _, _) in &unused {
            *freed.releases.entry(*digest).or_default() += 1;
        }
        for scope in scopes {
            let holdings = freed.holdings.entry(scope.clone()).or_default();
            for (digest, _, _) in unused.iter().filter(|(_, _, usage)| *usage == Some(Usage::InUse)) {
                *holdings.entry(*digest).or_default() += 1;
            }
        }
        Ok(())
    }

    /// What erasing a repository removes: all that it holds, or only its history if it follows another site. Says nothing
    /// about quotas.
    pub fn erased_content(&self, repository: &RepositoryName) -> Result<FreedContent, StorageError> {
        let keeps_images = self.follow_of(repository)?.is_some();
        let mut erased = FreedContent::default();
        for space in [Keyspace::Link, Keyspace::Shelf, Keyspace::Manifest, Keyspace::Former] {
            if keeps_images && space == Keyspace::Manifest {
                continue;
            }
            let prefix = keys::repository_prefix(space, repository);
            for row in self.walk_rows(&prefix).take(FREED_MAX.saturating_sub(erased.sizes.len())) {
                let digest = digest_after(&row?.0, prefix.len(), "key of a digest in a repository")?;
                if keeps_images && self.link(repository, &digest)?.is_some_and(|link| link.uses > link.former_uses) {
                    continue;
                }
                erased.sizes.insert(digest, self.content_size(&digest)?);
                erased.releases.insert(digest, 1);
            }
        }
        Ok(erased)
    }

    /// How much of the freed content other repositories still hold, in bytes.
    pub fn shared_bytes(&self, freed: &FreedContent) -> Result<u64, StorageError> {
        let mut bytes = 0_u64;
        for (digest, releases) in &freed.releases {
            if let Some(blob) = self.row::<BlobRecord>(&keys::blob(digest))?
                && blob.holders.count > *releases
            {
                bytes = bytes.saturating_add(blob.size);
            }
        }
        Ok(bytes)
    }

    /// What a deletion does for each quota that it concerns. `unused_ms` is when the history of the deleted content
    /// itself will end, in milliseconds since the Unix epoch.
    pub fn room_gains(
        &self,
        rules: &Rules,
        freed: &FreedContent,
        unused_ms: u64,
    ) -> Result<Vec<RoomGain>, StorageError> {
        let gone_ms = unused_ms.saturating_add(release_ms(rules));
        let mut gains = Vec::new();
        for quota in rules.all_quotas() {
            let Some(holdings) = freed.holdings.get(&quota.repositories) else { continue };
            let count = quotas::complete_count(self, quota)?;
            let mut bytes = 0_u64;
            for (digest, ended) in holdings {
                let size = freed.sizes.get(digest).copied().unwrap_or(0);
                let Some(count) = &count else {
                    bytes = bytes.saturating_add(size.saturating_mul(*ended));
                    continue;
                };
                let counted: Option<CountedDigest> = self.row(&keys::counted_digest(count.number, digest))?;
                if counted.is_some_and(|counted| counted.in_use <= *ended) {
                    bytes = bytes.saturating_add(size);
                }
            }
            let before = quotas::content(self, quota, count.as_ref())?;
            let after = QuotaContent {
                in_use_bytes: before.in_use_bytes.saturating_sub(bytes),
                set_aside_bytes: before.set_aside_bytes.saturating_add(bytes),
            };
            let at_once_bytes = before.used_bytes(quota.bytes).saturating_sub(after.used_bytes(quota.bytes));
            let later_bytes = bytes.saturating_sub(at_once_bytes);
            let mut later_ms = 0;
            if later_bytes > 0 {
                later_ms = self.expired_at_ms(rules, quota, later_bytes)?.map_or(gone_ms, |at_ms| at_ms.min(gone_ms));
            }
            gains.push(RoomGain { quota: quota.clone(), at_once_bytes, later_bytes, later_ms });
        }
        Ok(gains)
    }

    /// When a quota will have room for `needed_bytes`, if no deletion can make that room now.
    pub(crate) fn expected_room(
        &self,
        rules: &Rules,
        quota: &Quota,
        needed_bytes: u64,
        now_ms: u64,
    ) -> Result<Option<ExpectedRoom>, StorageError> {
        // A deletion only moves bytes into the allowance, so the total has to fall.
        let content = self.quota_content(quota)?;
        let total_bytes = content.in_use_bytes.saturating_add(content.set_aside_bytes).saturating_add(needed_bytes);
        let excess = total_bytes.saturating_sub(quota.bytes.saturating_mul(2));
        if excess == 0 || needed_bytes > quota.bytes {
            return Ok(None);
        }
        let if_deleted_now_ms = now_ms.saturating_add(rules.history_ms()).saturating_add(release_ms(rules));
        Ok(Some(ExpectedRoom {
            at_ms: self.expired_at_ms(rules, quota, excess)?.unwrap_or(if_deleted_now_ms).max(now_ms),
            to_delete_bytes: content.in_use_bytes.saturating_add(needed_bytes).saturating_sub(quota.bytes),
        }))
    }

    /// When `bytes` of the deleted content of a quota will have expired, in milliseconds since the Unix epoch. `None`
    /// if it has less than that, or too many deleted images to compare.
    fn expired_at_ms(&self, rules: &Rules, quota: &Quota, bytes: u64) -> Result<Option<u64>, StorageError> {
        let Some(expiries) = self.expiries(rules, quota)? else { return Ok(None) };
        let count = quotas::complete_count(self, quota)?;
        let mut in_order = Vec::from_iter(expiries.into_iter().map(|(digest, time_ms)| (time_ms, digest)));
        in_order.sort_unstable();
        let mut expired_bytes = 0_u64;
        for (time_ms, digest) in in_order {
            let size = match &count {
                Some(count) => {
                    let counted: Option<CountedDigest> = self.row(&keys::counted_digest(count.number, &digest))?;
                    counted.filter(|counted| counted.in_use == 0).map_or(0, |counted| counted.size)
                }
                None => self.content_size(&digest)?,
            };
            expired_bytes = expired_bytes.saturating_add(size);
            if expired_bytes >= bytes {
                return Ok(Some(time_ms));
            }
        }
        Ok(None)
    }

    /// When the last deleted or condemned image of a quota stops holding each digest, in milliseconds since the Unix
    /// epoch. `None` if there are more than [`EXPIRIES_MAX`] of them.
    fn expiries(&self, rules: &Rules, quota: &Quota) -> Result<Option<HashMap<Digest, u64>>, StorageError> {
        let mut expiries = HashMap::<Digest, u64>::new();
        let mut rows = 0;
        let of_manifests = [Keyspace::Former, Keyspace::Condemned].map(|space| keys::covered_by(space, quota));
        for prefix in of_manifests.into_iter().flatten().chain(keys::dormant_in(quota)) {
            for row in self.walk_rows(&prefix) {
                rows += 1;
                if rows > EXPIRIES_MAX {
                    return Ok(None);
                }
                let Some(holding) = keys::holding_of(&row?.0) else { continue };
                let Some((digests, unused_ms)) = self.unused_at_ms(rules, &holding)? else { continue };
                for digest in digests {
                    let expiry_ms = expiries.entry(digest).or_default();
                    *expiry_ms = unused_ms.saturating_add(release_ms(rules)).max(*expiry_ms);
                }
            }
        }
        Ok(Some(expiries))
    }

    /// The digests that a holding keeps although it is set aside, and until when, in milliseconds since the Unix epoch.
    fn unused_at_ms(&self, rules: &Rules, holding: &[u8]) -> Result<Option<(Vec<Digest>, u64)>, StorageError> {
        let (repository, digest) = keys::parse_held(holding)?;
        let with_blobs = |record: &ManifestRecord| Vec::from_iter(record.named().into_iter().chain([digest]));
        if holding == keys::link(&repository, &digest) {
            let unused = self.row::<LinkRecord>(holding)?.filter(|link| link.uses == 0);
            return Ok(unused.map(|link| (vec![digest], link.unused_since_ms)));
        }
        if holding == keys::former(&repository, &digest) {
            let Some(former) = self.row::<FormerManifest>(holding)? else { return Ok(None) };
            return Ok(Some((with_blobs(&former.record), former.in_queue_ms().saturating_add(rules.history_ms()))));
        }
        let Some(record) = self.row::<ManifestRecord>(holding)? else { return Ok(None) };
        // A platform has no time of its own, and follows its index.
        let image = self.indexes_with(&repository, &digest, 1)?.pop().unwrap_or(digest);
        let since_ms = self.untagged_since_ms(&repository, &image, &record)?;
        let due_ms = rules.untagged_due_ms(&repository, since_ms, self.last_tag(&repository, &image)?.as_ref());
        let pulled_ms = self.pulled_ms(&repository, &image)?.unwrap_or(0);
        let due_ms = due_ms.map(|due_ms| due_ms.max(pulled_ms.saturating_add(rules.pull_keeps_ms(&repository))));
        Ok(due_ms.map(|due_ms| (with_blobs(&record), due_ms.saturating_add(rules.history_in_ms(&repository)))))
    }
}

/// How long a blob that nothing uses stays in a quota that is full, in milliseconds.
fn release_ms(rules: &Rules) -> u64 {
    PUSH_MS.min(rules.garbage_grace_ms())
}
