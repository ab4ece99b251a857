//! How full quotas are, and what fits into them, as far as this node knows. Apply makes the final decision.

use std::collections::BTreeMap;

use flotilla_storage::{Digest, StorageError};

use super::Registry;
use crate::answer::Refusal;
use crate::level;
use crate::names::RepositoryName;
use crate::records::LinkRecord;
use crate::rules::{Quota, Rules};
use crate::state_machine::keys;
use crate::state_machine::quota_counts::{QuotaCount, Usage, usage};
use crate::state_machine::quotas::{self, Growth, QuotaContent};

impl Registry {
    /// What the repositories of a quota hold.
    pub fn quota_content(&self, quota: &Quota) -> Result<QuotaContent, StorageError> {
        quotas::content(self, quota, quotas::complete_count(self, quota)?.as_ref())
    }

    /// How many bytes count towards a quota.
    pub fn used_bytes(&self, quota: &Quota) -> Result<u64, StorageError> {
        Ok(self.quota_content(quota)?.used_bytes(quota.bytes))
    }

    /// Whether [`crate::Command::CountQuotas`] would change the use of one of these quotas.
    pub fn is_counting<'a>(&self, quotas: impl IntoIterator<Item = &'a Quota>) -> Result<bool, StorageError> {
        for quota in quotas {
            let count: Option<QuotaCount> = self.row(&keys::quota_count(&quota.repositories))?;
            if !count.is_some_and(|count| count.is_finished()) {
                return Ok(self.level()? >= level::DISTINCT_QUOTAS);
            }
        }
        Ok(false)
    }

    /// Whether [`crate::Command::CountQuotas`] has anything to do.
    pub fn is_count_due(&self, rules: &Rules) -> Result<bool, StorageError> {
        Ok(self.is_counting(rules.all_quotas())? || !self.stored_rows(&keys::dropped_counts(), None, 1)?.is_empty())
    }

    /// Whether a quota has room for a blob or a manifest of `size` bytes that its repository does not hold yet.
    pub fn fits(&self, quota: &Quota, digest: &Digest, size: u64) -> Result<bool, StorageError> {
        Ok(quotas::exceeded(self, [quota], &Growth::of(*digest, size))?.is_none())
    }

    /// The refusal if a quota forbids a repository to hold a blob of `size` bytes.
    pub fn over_quota(
        &self,
        rules: &Rules,
        repository: &RepositoryName,
        digest: &Digest,
        size: u64,
    ) -> Result<Option<Refusal>, StorageError> {
        let refusal = quotas::exceeded(self, rules.quotas(repository), &Growth::of(*digest, size))?;
        // A blob that the repository already holds needs no more room, and a restore meets no quota.
        if refusal.is_some() && (self.link(repository, digest)?.is_some() || self.is_pending(repository)?) {
            return Ok(None);
        }
        Ok(refusal)
    }

    /// Whether a repository may hold a part of a signature with this size in bytes.
    pub fn has_room_for_signature(
        &self,
        rules: &Rules,
        repository: &RepositoryName,
        digest: &Digest,
        size: u64,
    ) -> Result<bool, StorageError> {
        let growth = Growth { may_be_signature: true, ..Growth::of(*digest, size) };
        Ok(quotas::exceeded(self, rules.quotas(repository), &growth)?.is_none())
    }

    /// Whether an upload of at least `size` bytes may turn out to be a blob that needs no room, because the repository
    /// or another one in its quota holds it. May walk the blobs of the repository.
    pub fn may_hold_already(
        &self,
        quota: &Quota,
        repository: &RepositoryName,
        size: u64,
    ) -> Result<bool, StorageError> {
        if let Some(count) = quotas::complete_count(self, quota)? {
            return Ok(count.largest_bytes >= size);
        }
        for row in self.walk_rows(&keys::links(repository)) {
            let (key, stored) = row?;
            if self.scanned::<LinkRecord>(&key, &stored)?.is_some_and(|link| link.size >= size) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The refusal if the quotas have no room for all of some blobs and manifests in their repositories. Each comes
    /// with its size in bytes, and may be there already. Does blocking I/O.
    pub fn over_quotas(
        &self,
        rules: &Rules,
        planned: &BTreeMap<RepositoryName, BTreeMap<Digest, u64>>,
    ) -> Result<Option<Refusal>, StorageError> {
        let mut growths = BTreeMap::<(&str, u64), (&Quota, Growth)>::new();
        for (repository, digests) in planned {
            if rules.quotas(repository).next().is_none() {
                continue;
            }
            let added = self.growth(repository, digests)?;
            for quota in rules.quotas(repository) {
                let (_, growth) =
                    growths.entry((&quota.repositories, quota.bytes)).or_insert((quota, Growth::default()));
                growth.digests.extend(&added.digests);
                growth.new_bytes = growth.new_bytes.saturating_add(added.new_bytes);
                growth.returning_bytes = growth.returning_bytes.saturating_add(added.returning_bytes);
            }
        }
        for (quota, growth) in growths.into_values().filter(|(_, growth)| !growth.digests.is_empty()) {
            if let Some(refusal) = quotas::exceeded(self, [quota], &growth)? {
                return Ok(Some(refusal));
            }
        }
        Ok(None)
    }

    /// The sizes of some deleted manifests and of the blobs that they name, for [`Self::over_quotas`].
    pub fn deleted_content(
        &self,
        repository: &RepositoryName,
        manifests: &[Digest],
    ) -> Result<BTreeMap<Digest, u64>, StorageError> {
        let mut content = BTreeMap::new();
        for digest in manifests {
            let Some(former) = self.former_manifest(repository, digest)? else { continue };
            content.insert(*digest, former.record.size);
            for blob in former.record.named() {
                if self.link(repository, &blob)?.is_some() || self.stored(&keys::shelved(repository, &blob))?.is_some()
                {
                    content.insert(blob, self.content_size(&blob)?);
                }
            }
        }
        Ok(content)
    }

    /// The usage of a blob or manifest by the key of its holding; `None` if that does not exist.
    pub(super) fn usage(
        &self,
        key_of: fn(&RepositoryName, &Digest) -> Vec<u8>,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<Usage>, StorageError> {
        usage(&key_of(repository, digest), repository, digest, |key| self.stored(key))
    }

    /// The size of a blob or manifest in bytes; 0 if the state does not know it.
    pub(super) fn content_size(&self, digest: &Digest) -> Result<u64, StorageError> {
        Ok(self.row::<crate::records::BlobRecord>(&keys::blob(digest))?.map_or(0, |blob| blob.size))
    }

    /// Those of some digests that a repository does not use yet.
    fn growth(&self, repository: &RepositoryName, digests: &BTreeMap<Digest, u64>) -> Result<Growth, StorageError> {
        let mut growth = Growth::default();
        for (digest, size) in digests {
            let mut usages = Vec::new();
            for key_of in [keys::link, keys::manifest, keys::shelved, keys::former] {
                usages.extend(self.usage(key_of, repository, digest)?);
            }
            if usages.contains(&Usage::InUse) {
                continue;
            }
            growth.digests.insert(*digest, *size);
            let sum = if usages.is_empty() { &mut growth.new_bytes } else { &mut growth.returning_bytes };
            *sum = sum.saturating_add(*size);
        }
        Ok(growth)
    }
}
