//! The keys of the rows in the state.
//!
//! A name in a key ends with a zero byte, which no name contains. So the prefix of one repository never matches the
//! rows of another repository.

use flotilla_storage::{Digest, Keyspace, StorageError};

use crate::document_kind::DocumentKind;
use crate::names::{DocumentName, RepositoryName, Tag};
use crate::records::Candidate;
use crate::rules::{Quota, Rules};
use crate::secrets::Fingerprint;

const KIND_REVISIONS: &[u8] = b"documents/";
const DORMANT: &[u8] = b"dormant/";

/// The zero byte that ends a name in a key.
const NAME_END: &[u8] = &[0];

/// The length of a revision in a key.
const REVISION_BYTES: usize = 8;

/// The largest value, or part of a value, in bytes. sled moves larger values into files that it never syncs.
pub(crate) const ROW_PART: usize = 4000;

fn key(space: Keyspace, parts: &[&[u8]]) -> Vec<u8> {
    let parts_bytes: usize = parts.iter().map(|part| part.len()).sum();
    let mut key = Vec::with_capacity(1 + parts_bytes);
    key.push(space.prefix());
    for part in parts {
        key.extend_from_slice(part);
    }
    key
}

/// The prefix of a repository's rows in a keyspace.
pub(crate) fn repository_prefix(space: Keyspace, repository: &RepositoryName) -> Vec<u8> {
    key(space, &[repository.as_str().as_bytes(), NAME_END])
}

/// The key for a digest of a repository in a keyspace.
fn digest_key(space: Keyspace, repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    key(space, &[repository.as_str().as_bytes(), NAME_END, &digest.to_key()])
}

/// Splits a part of a key into the name at its start and the bytes after [`NAME_END`].
fn split_name(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = bytes.iter().position(|byte| *byte == 0)?;
    Some((&bytes[..end], &bytes[end + 1..]))
}

fn parse_repository(name: &[u8]) -> Option<RepositoryName> {
    std::str::from_utf8(name).ok()?.parse().ok()
}

/// The row with the last applied log id, the membership and the clock.
pub(crate) fn applied() -> Vec<u8> {
    key(Keyspace::Meta, &[b"applied"])
}

/// The row with the cluster's id.
pub(crate) fn cluster_id() -> Vec<u8> {
    key(Keyspace::Meta, &[b"cluster"])
}

/// The row with the level of the state.
pub(crate) fn level() -> Vec<u8> {
    key(Keyspace::Meta, &[b"level"])
}

/// The row with the lowest base index for which requests are remembered.
pub(crate) fn request_floor() -> Vec<u8> {
    key(Keyspace::Meta, &[b"floor"])
}

/// The row with the rules by which commands are applied.
pub(crate) fn rules() -> Vec<u8> {
    key(Keyspace::Meta, &[b"rules"])
}

/// The row with the layout, by which blobs are placed.
pub(crate) fn layout() -> Vec<u8> {
    key(Keyspace::Meta, &[b"layout"])
}

/// The row with the surplus members.
pub(crate) fn surplus() -> Vec<u8> {
    key(Keyspace::Meta, &[b"surplus"])
}

/// The row with the digest of the declared documents that were applied last.
pub(crate) fn declared() -> Vec<u8> {
    key(Keyspace::Meta, &[b"declared"])
}

/// The row with the last restore.
pub(crate) fn restore() -> Vec<u8> {
    key(Keyspace::Meta, &[b"restore"])
}

/// The row of a repository that the last restore has not completed. Without a name, the prefix of all such rows.
pub(crate) fn pending(repository: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"pending/", repository.as_bytes()])
}

/// One of the rows that say when caches first saw manifests.
pub(crate) fn sightings(bucket: u16) -> Vec<u8> {
    key(Keyspace::Meta, &[b"sightings/", &bucket.to_be_bytes()])
}

/// The prefix of the rows of [`kind_revision`].
pub(crate) fn kind_revisions() -> Vec<u8> {
    key(Keyspace::Meta, &[KIND_REVISIONS])
}

/// The row with the revision at which a document of this kind was last put or deleted.
pub(crate) fn kind_revision(kind: DocumentKind) -> Vec<u8> {
    key(Keyspace::Meta, &[KIND_REVISIONS, kind.as_str().as_bytes()])
}

/// The row of [`kind_revision`] for the kind of a document, even if this release does not know that kind.
pub(crate) fn kind_revision_of(document: &DocumentName) -> Vec<u8> {
    key(Keyspace::Meta, &[KIND_REVISIONS, document.kind_text().as_bytes()])
}

/// The prefix of the versions of all documents. As for a version of a tag, the rest of such a key is the name, a zero
/// byte and the inverted revision.
pub(crate) fn documents() -> Vec<u8> {
    key(Keyspace::Document, &[])
}

/// The prefix of the versions of all documents of a kind.
pub(crate) fn documents_of(kind: DocumentKind) -> Vec<u8> {
    key(Keyspace::Document, &[kind.as_str().as_bytes(), b"/"])
}

/// The prefix of a document's versions.
pub(crate) fn document(name: &DocumentName) -> Vec<u8> {
    key(Keyspace::Document, &[name.as_str().as_bytes(), NAME_END])
}

/// The row with the version of a document that began at this revision. Newer versions sort first.
pub(crate) fn document_version(name: &DocumentName, revision: u64) -> Vec<u8> {
    [document(name), (!revision).to_be_bytes().to_vec()].concat()
}

/// The prefix of the rows of the tags that have pointed at a manifest and left it.
pub(crate) fn pairs(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Pair, repository, digest)
}

/// The row with the first revision at which a tag pointed at a manifest, written when the tag leaves it.
pub(crate) fn pair(repository: &RepositoryName, digest: &Digest, tag: &Tag) -> Vec<u8> {
    [pairs(repository, digest), tag.as_str().as_bytes().to_vec()].concat()
}

/// The prefix of the tags that point at a manifest.
pub(crate) fn tags_of(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Tagged, repository, digest)
}

/// The row that exists if a tag points at a manifest.
pub(crate) fn tag_of(repository: &RepositoryName, digest: &Digest, tag: &Tag) -> Vec<u8> {
    [tags_of(repository, digest), tag.as_str().as_bytes().to_vec()].concat()
}

/// The row with the time at which a manifest last lost a tag.
pub(crate) fn untagged(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Untagged, repository, digest)
}

/// The row with the time at which a manifest was last pulled.
pub(crate) fn pulled(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Pulled, repository, digest)
}

/// The row with the time at which the recording of pulls began.
pub(crate) fn pulls_recorded() -> Vec<u8> {
    key(Keyspace::Meta, &[b"pulls"])
}

/// The row with the counts of a manifest's pulls.
pub(crate) fn pull_counts(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::PullCount, repository, digest)
}

/// The row with the counts of a repository's pulls. It exists if any of its manifests has [`pull_counts`].
pub(crate) fn repository_pull_counts(repository: &RepositoryName) -> Vec<u8> {
    repository_prefix(Keyspace::PullCount, repository)
}

/// The row with the time at which the counting of pulls began.
pub(crate) fn pulls_counted() -> Vec<u8> {
    key(Keyspace::Meta, &[b"pulls-counted"])
}

/// The row with the gaps and the resets of the clock.
pub(crate) fn clock() -> Vec<u8> {
    key(Keyspace::Meta, &[b"clock"])
}

/// The row that exists while times are being corrected after a reset of the clock.
pub(crate) fn redating() -> Vec<u8> {
    key(Keyspace::Meta, &[b"redating"])
}

/// The prefix of all cursors.
pub(crate) fn cursors() -> Vec<u8> {
    key(Keyspace::Meta, &[b"cursor/"])
}

/// The row with the cursor of a document.
pub(crate) fn cursor(document: &DocumentName) -> Vec<u8> {
    [cursors(), document.as_str().as_bytes().to_vec()].concat()
}

/// The row with the revision of the last change that has been forgotten.
pub(crate) fn changes_floor() -> Vec<u8> {
    key(Keyspace::Meta, &[b"changes-floor"])
}

/// The row with the revision of the last version of a block that has been forgotten.
pub(crate) fn blocks_floor() -> Vec<u8> {
    key(Keyspace::Meta, &[b"blocks-floor"])
}

/// The prefix of the flags of repositories that are being deleted.
pub(crate) fn deletions() -> Vec<u8> {
    key(Keyspace::Meta, &[b"deleting/"])
}

/// The flag of a repository that is being deleted.
pub(crate) fn deleting(repository: &RepositoryName) -> Vec<u8> {
    [deletions(), repository.as_str().as_bytes().to_vec()].concat()
}

/// The prefix of all [`deleted`] repositories.
pub(crate) fn all_deleted() -> Vec<u8> {
    key(Keyspace::Meta, &[b"deleted/"])
}

/// The row with the last deletion of a repository.
pub(crate) fn deleted(repository: &RepositoryName) -> Vec<u8> {
    [all_deleted(), repository.as_str().as_bytes().to_vec()].concat()
}

/// The prefix of the [`earlier_deletions`] of all repositories.
pub(crate) fn all_earlier_deletions() -> Vec<u8> {
    key(Keyspace::Meta, &[b"deleted-earlier/"])
}

/// The prefix of the deletions of a repository before its last one, oldest first.
pub(crate) fn earlier_deletions(repository: &RepositoryName) -> Vec<u8> {
    [&all_earlier_deletions()[..], repository.as_str().as_bytes(), NAME_END].concat()
}

/// The row with an earlier deletion of a repository, which began at this revision.
pub(crate) fn earlier_deletion(repository: &RepositoryName, began: u64) -> Vec<u8> {
    [earlier_deletions(repository), began.to_be_bytes().to_vec()].concat()
}

/// The row with the size of the shelved blobs and deleted manifests of `repositories`, which is a repository or a path
/// that ends with `/**`.
pub(crate) fn deleted_size(repositories: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"deleted-size/", repositories.as_bytes()])
}

/// The row with the size of the [`dormant`] blobs of `repositories`, as for [`deleted_size`].
pub(crate) fn dormant_size(repositories: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"dormant-size/", repositories.as_bytes()])
}

/// The flag of a linked blob whose images have all been deleted.
pub(crate) fn dormant(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    key(Keyspace::Meta, &[DORMANT, repository.as_str().as_bytes(), NAME_END, &digest.to_key()])
}

/// The prefixes of the [`dormant`] flags in the repositories of a quota.
pub(crate) fn dormant_in(quota: &Quota) -> Vec<Vec<u8>> {
    names_in(quota).iter().map(|name| key(Keyspace::Meta, &[DORMANT, name])).collect()
}

/// The prefixes of the rows that the repositories of a quota have in a keyspace, in key order.
pub(crate) fn covered_by(space: Keyspace, quota: &Quota) -> Vec<Vec<u8>> {
    names_in(quota).iter().map(|name| key(space, &[name])).collect()
}

/// How the names of a quota's repositories begin in a key.
fn names_in(quota: &Quota) -> Vec<Vec<u8>> {
    let mut names = Vec::new();
    if quota.covers_own_name() {
        names.push([quota.path().as_bytes(), NAME_END].concat());
    }
    if let Some(path) = quota.folder() {
        names.push([path.as_bytes(), b"/"].concat());
    }
    names
}

/// The flag of a manifest that has lost its last tag, and that a rule deletes.
pub(crate) fn condemned(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Condemned, repository, digest)
}

/// The row with the number of [`condemned`] manifests that name a blob.
pub(crate) fn condemned_uses(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::CondemnedUse, repository, digest)
}

/// The key of the holding that a row is or describes; `None` if the row has no bearing on quotas. A holding is a
/// [`link`], a [`manifest`], a [`former`] manifest or a [`shelved`] blob.
pub(crate) fn holding_of(row: &[u8]) -> Option<Vec<u8>> {
    let (prefix, rest) = row.split_first()?;
    match Keyspace::ALL.into_iter().find(|space| space.prefix() == *prefix)? {
        Keyspace::Link | Keyspace::Manifest | Keyspace::Former | Keyspace::Shelf => Some(row.to_vec()),
        Keyspace::Condemned => Some(key(Keyspace::Manifest, &[rest])),
        Keyspace::CondemnedUse => Some(key(Keyspace::Link, &[rest])),
        Keyspace::Meta => Some(key(Keyspace::Link, &[rest.strip_prefix(DORMANT)?])),
        _ => None,
    }
}

/// The row with what the repositories of a quota hold together. Without `repositories`, the prefix of all such rows.
pub(crate) fn quota_count(repositories: &str) -> Vec<u8> {
    key(Keyspace::Quota, &[b"c", repositories.as_bytes()])
}

/// The row with the number that the newest [`quota_count`] has got.
pub(crate) fn last_count_number() -> Vec<u8> {
    key(Keyspace::Quota, &[b"n"])
}

/// The prefix of the digests that the [`quota_count`] with this number includes.
pub(crate) fn counted_digests(number: u64) -> Vec<u8> {
    key(Keyspace::Quota, &[b"d", &number.to_be_bytes()])
}

/// The row that says how often the repositories of a quota hold a digest.
pub(crate) fn counted_digest(number: u64, digest: &Digest) -> Vec<u8> {
    [counted_digests(number), digest.to_key()].concat()
}

/// The prefix of all [`dropped_count`] rows.
pub(crate) fn dropped_counts() -> Vec<u8> {
    key(Keyspace::Quota, &[b"x"])
}

/// The row with the number of a removed quota, while its [`counted_digests`] are being deleted.
pub(crate) fn dropped_count(number: u64) -> Vec<u8> {
    [dropped_counts(), number.to_be_bytes().to_vec()].concat()
}

/// The row with the repository that another one was copied from. Without a name, the prefix of all such rows.
pub(crate) fn original(copy: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"original/", copy.as_bytes()])
}

/// The row that marks an attachment whose image was deleted, and can no longer be restored.
pub(crate) fn orphaned(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    key(Keyspace::Meta, &[b"orphaned/", repository.as_str().as_bytes(), NAME_END, &digest.to_key()])
}

/// The row that says whether the upstream of a repository serves it without credentials.
pub(crate) fn visibility(repository: &RepositoryName) -> Vec<u8> {
    [visibilities().as_slice(), repository.as_str().as_bytes()].concat()
}

/// The prefix of the rows of [`visibility`].
pub(crate) fn visibilities() -> Vec<u8> {
    key(Keyspace::Meta, &[b"visibility/"])
}

/// The row with the sessions that an account has ended.
pub(crate) fn logouts(account: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"logouts/", account.as_bytes()])
}

/// The prefix of all [`last_tag`] rows.
pub(crate) fn last_tags() -> Vec<u8> {
    key(Keyspace::Meta, &[b"last-tag/"])
}

/// The row with the tag that a manifest lost last.
pub(crate) fn last_tag(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    [&last_tags()[..], repository.as_str().as_bytes(), NAME_END, &digest.to_key()].concat()
}

/// The prefix of a repository's [`shelved`] blobs.
pub(crate) fn shelf(repository: &RepositoryName) -> Vec<u8> {
    repository_prefix(Keyspace::Shelf, repository)
}

/// The row of a blob that is only kept for deleted manifests.
pub(crate) fn shelved(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Shelf, repository, digest)
}

/// The prefix of all [`report_head`] rows.
pub(crate) fn report_heads() -> Vec<u8> {
    key(Keyspace::Meta, &[b"report/"])
}

/// The row with what is known about the report of a cluster.
pub(crate) fn report_head(cluster: &DocumentName) -> Vec<u8> {
    [report_heads(), cluster.as_str().as_bytes().to_vec()].concat()
}

/// The row with one bucket of the images that a cluster has reported.
pub(crate) fn reported(cluster: &DocumentName, bucket: u8) -> Vec<u8> {
    key(Keyspace::Reported, &[cluster.name().as_bytes(), NAME_END, &[bucket]])
}

/// The row with the revision at which all clusters were last asked for a report.
pub(crate) fn reports_requested() -> Vec<u8> {
    key(Keyspace::Meta, &[b"reports-requested"])
}

/// The row with the state of all `follow` documents.
pub(crate) fn follows() -> Vec<u8> {
    key(Keyspace::Meta, &[b"follows"])
}

/// The row with the lag of the `follow` document with this name.
pub(crate) fn follow_lag(name: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"follow-lag/", name.as_bytes()])
}

/// The row with the images that the `follow` document with this name has yet to copy.
pub(crate) fn follow_coming(name: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"follow-coming/", name.as_bytes()])
}

/// The row with the documents that the source of the `follow` document with this name has.
pub(crate) fn follow_copied(name: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"follow-copied/", name.as_bytes()])
}

/// The row with the tags that the `follow` document with this name has yet to copy.
pub(crate) fn follow_missing(name: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"follow-missing/", name.as_bytes()])
}

/// The row with the revision of the first take-over that this site announces to its former primary.
pub(crate) fn first_announced() -> Vec<u8> {
    key(Keyspace::Meta, &[b"first-announced"])
}

/// The row with the eras, oldest first.
pub(crate) fn eras() -> Vec<u8> {
    key(Keyspace::Meta, &[b"eras"])
}

/// The flag that the next proposal begins an era.
pub(crate) fn era_ended() -> Vec<u8> {
    key(Keyspace::Meta, &[b"era-ended"])
}

/// The row with the last report of a replica of this site.
pub(crate) fn replica(replica: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"follower/", replica.as_bytes()])
}

/// The row with one bucket of the images that a replica has reported. The key cannot collide with a [`reported`] row,
/// because the name of a cluster has no slash.
pub(crate) fn replica_images(replica: &str, bucket: u8) -> Vec<u8> {
    key(Keyspace::Reported, &[b"follower/", replica.as_bytes(), NAME_END, &[bucket]])
}

/// The flag of a replica whose report may lack images that run there.
pub(crate) fn replica_unsure(replica: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"follower-unsure/", replica.as_bytes()])
}

/// The row with the revision at which all replicas were last asked for a report.
pub(crate) fn replicas_asked() -> Vec<u8> {
    key(Keyspace::Meta, &[b"followers-asked"])
}

/// The row with the revision at which a replica learned that its source has deleted a manifest.
pub(crate) fn postponed(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Postponed, repository, digest)
}

/// The prefix of a repository's [`fetched`] manifests.
pub(crate) fn all_fetched(repository: &RepositoryName) -> Vec<u8> {
    repository_prefix(Keyspace::Fetched, repository)
}

/// The prefix of the rows of all blocks.
pub(crate) fn all_blocks() -> Vec<u8> {
    key(Keyspace::Meta, &[b"blocks/"])
}

/// The row with the digests that a block stops.
pub(crate) fn block(name: &DocumentName) -> Vec<u8> {
    [all_blocks(), name.name().as_bytes().to_vec()].concat()
}

/// The prefix of all [`blocked`] digests.
pub(crate) fn all_blocked() -> Vec<u8> {
    key(Keyspace::Meta, &[b"blocked/"])
}

/// The row with the blocks that stop a manifest.
pub(crate) fn blocked(digest: &Digest) -> Vec<u8> {
    key(Keyspace::Meta, &[b"blocked/", &digest.to_key()])
}

/// The flag that the rows about the secrets of accounts are complete.
pub(crate) fn accounts_adopted() -> Vec<u8> {
    key(Keyspace::Meta, &[b"accounts-adopted"])
}

/// The prefix of all [`held_secrets`] rows.
pub(crate) fn all_held_secrets() -> Vec<u8> {
    key(Keyspace::Meta, &[b"secrets/"])
}

/// The row with the secrets that an account has.
pub(crate) fn held_secrets(account: &DocumentName) -> Vec<u8> {
    [all_held_secrets(), account.as_str().as_bytes().to_vec()].concat()
}

/// The row with the secrets that do not work although accounts still have them.
pub(crate) fn disabled_secrets() -> Vec<u8> {
    key(Keyspace::Meta, &[b"secrets-disabled"])
}

/// The prefix of the accounts that have a secret.
pub(crate) fn secret_holders(fingerprint: Fingerprint) -> Vec<u8> {
    key(Keyspace::Meta, &[b"secret-held/", &fingerprint.0])
}

/// The row that exists if an account has a secret.
pub(crate) fn secret_holder(fingerprint: Fingerprint, account: &DocumentName) -> Vec<u8> {
    [secret_holders(fingerprint), account.as_str().as_bytes().to_vec()].concat()
}

/// The row with the revoked secrets and the last revocation of an account.
pub(crate) fn revocation_record(account: &str) -> Vec<u8> {
    key(Keyspace::Meta, &[b"ended/", account.as_bytes()])
}

/// The prefix of the accounts that have lost a secret.
pub(crate) fn revoked_secret(fingerprint: Fingerprint) -> Vec<u8> {
    key(Keyspace::Meta, &[b"secret-ended/", &fingerprint.0])
}

/// The row that exists if the [`revocation_record`] of an account has a fingerprint.
pub(crate) fn revoked_for(fingerprint: Fingerprint, account: &str) -> Vec<u8> {
    [revoked_secret(fingerprint), account.as_bytes().to_vec()].concat()
}

/// The row with the size of everything that repositories hold.
pub(crate) fn total_size() -> Vec<u8> {
    key(Keyspace::Meta, &[b"size"])
}

/// The row with the key up to which links and manifests are included in the sizes of repositories.
pub(crate) fn measured() -> Vec<u8> {
    key(Keyspace::Meta, &[b"measured"])
}

/// The row with the size of all repositories below a path.
pub(crate) fn folder(path: &str) -> Vec<u8> {
    key(Keyspace::Folder, &[path.as_bytes()])
}

/// The row with the rules about space.
pub(crate) fn space_rules() -> Vec<u8> {
    key(Keyspace::Meta, &[b"space"])
}

/// The row with the patterns that named documents have added to the rules about space.
pub(crate) fn later_patterns() -> Vec<u8> {
    key(Keyspace::Meta, &[b"later-patterns"])
}

/// The row with the checksum of all other rows, and the log index of that checksum.
pub(crate) fn checksum() -> Vec<u8> {
    key(Keyspace::Meta, &[b"checksum"])
}

/// The marker that a snapshot was built or installed.
pub(crate) fn snapshot_marker() -> Vec<u8> {
    key(Keyspace::Meta, &[b"snapshot"])
}

/// The row with the counts and the size of a repository.
pub(crate) fn repository(repository: &RepositoryName) -> Vec<u8> {
    repository_named(repository.as_str())
}

/// The key of a [`repository`], or the prefix of those whose names begin like this.
pub(crate) fn repository_named(name: &str) -> Vec<u8> {
    key(Keyspace::Repository, &[name.as_bytes()])
}

/// The prefix of a repository's tags.
pub(crate) fn tags(repository: &RepositoryName) -> Vec<u8> {
    repository_prefix(Keyspace::Tag, repository)
}

/// The row with the current value of a tag.
pub(crate) fn tag(repository: &RepositoryName, tag: &Tag) -> Vec<u8> {
    key(Keyspace::Tag, &[repository.as_str().as_bytes(), NAME_END, tag.as_str().as_bytes()])
}

/// The row of a manifest in a repository.
pub(crate) fn manifest(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Manifest, repository, digest)
}

/// The prefix of a repository's manifests.
pub(crate) fn manifests(repository: &RepositoryName) -> Vec<u8> {
    repository_prefix(Keyspace::Manifest, repository)
}

/// The prefix of a repository's blobs.
pub(crate) fn links(repository: &RepositoryName) -> Vec<u8> {
    repository_prefix(Keyspace::Link, repository)
}

/// The prefix of a repository's deleted manifests that are kept for history.
pub(crate) fn formers(repository: &RepositoryName) -> Vec<u8> {
    repository_prefix(Keyspace::Former, repository)
}

/// The row of a blob in a repository.
pub(crate) fn link(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Link, repository, digest)
}

/// The row with the number of indexes that list a manifest.
pub(crate) fn child(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Child, repository, digest)
}

/// The prefix of the indexes that list a manifest.
pub(crate) fn listings(repository: &RepositoryName, child: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Listing, repository, child)
}

/// The row that exists if an index lists a manifest.
pub(crate) fn listing(repository: &RepositoryName, child: &Digest, index: &Digest) -> Vec<u8> {
    [listings(repository, child), index.to_key()].concat()
}

/// The row that exists while deleted manifests are being compared with new rules. It holds the last key that was
/// compared.
pub(crate) fn requeued() -> Vec<u8> {
    key(Keyspace::Meta, &[b"requeued"])
}

/// The row with the key up to which manifests have their [`listing`] rows.
pub(crate) fn listed() -> Vec<u8> {
    key(Keyspace::Meta, &[b"listed"])
}

/// The row with the number of [`uses`] rows.
pub(crate) fn use_count() -> Vec<u8> {
    key(Keyspace::Meta, &[b"uses"])
}

/// The row with the number of manifests that name a digest that their repository has no link to.
pub(crate) fn uses(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Use, repository, digest)
}

/// The row of a deleted manifest that is kept for history.
pub(crate) fn former(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Former, repository, digest)
}

/// The queues of candidates for garbage collection. Each kind of candidate has its own age limit, and therefore its own
/// queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Queue {
    /// Deleted manifests that are kept for history.
    Former = b'f',
    /// Blobs of a repository that no manifest names.
    Link = b'l',
    /// Bytes that no repository holds.
    Bytes = b'b',
}

impl Queue {
    /// All queues, each with the age in milliseconds at which its candidates are deleted. They are in the order of
    /// collection, because collecting from one queue may add candidates to a later queue.
    pub(crate) fn aged(rules: &Rules) -> [(Self, u64); 3] {
        let history_ms = rules.history_ms();
        let grace_ms = rules.garbage_grace_ms();
        [(Self::Former, history_ms), (Self::Link, grace_ms), (Self::Bytes, grace_ms)]
    }
}

/// The flag of a manifest that came from another registry.
pub(crate) fn fetched(repository: &RepositoryName, digest: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Fetched, repository, digest)
}

/// The prefix of the candidates in a queue.
pub(crate) fn garbage(queue: Queue) -> Vec<u8> {
    key(Keyspace::Garbage, &[&[queue as u8]])
}

/// The row of a candidate for garbage collection that has been unused since `since_ms`.
pub(crate) fn candidate(since_ms: u64, what: &Candidate) -> Vec<u8> {
    let (queue, repository, digest) = match what {
        Candidate::Former(repository, digest) => (Queue::Former, repository.as_str(), digest.to_key()),
        Candidate::Link(repository, digest) => (Queue::Link, repository.as_str(), digest.to_key()),
        Candidate::Bytes(digest) => (Queue::Bytes, "", digest.to_key()),
    };
    let parts: [&[u8]; 5] = [&[queue as u8], &since_ms.to_be_bytes(), repository.as_bytes(), NAME_END, &digest];
    key(Keyspace::Garbage, &parts)
}

/// Parses the key of a [`link`] or a [`manifest`].
pub(crate) fn parse_held(key: &[u8]) -> Result<(RepositoryName, Digest), StorageError> {
    let parse = || {
        let (_keyspace, rest) = key.split_first()?;
        let (repository, digest) = split_name(rest)?;
        Some((parse_repository(repository)?, Digest::from_key(digest)?))
    };
    parse().ok_or_else(|| StorageError::Corrupt { what: "key of a blob or manifest in a repository".into() })
}

/// Parses the name of the repository with which a key begins, such as that of a [`version`].
pub(crate) fn parse_repository_of(key: &[u8]) -> Result<RepositoryName, StorageError> {
    let parse = || {
        let (_keyspace, rest) = key.split_first()?;
        parse_repository(split_name(rest)?.0)
    };
    parse().ok_or_else(|| StorageError::Corrupt { what: "key of a repository's row".into() })
}

/// Parses the key of a [`tag`].
pub(crate) fn parse_tag(key: &[u8]) -> Result<(RepositoryName, Tag), StorageError> {
    let parse = || {
        let (_keyspace, rest) = key.split_first()?;
        let (repository, tag) = split_name(rest)?;
        Some((parse_repository(repository)?, std::str::from_utf8(tag).ok()?.parse().ok()?))
    };
    parse().ok_or_else(|| StorageError::Corrupt { what: "key of a tag".into() })
}

/// Parses the key of a [`candidate`] into the time since when it has been unused, and the candidate itself.
pub(crate) fn parse_candidate(key: &[u8]) -> Result<(u64, Candidate), StorageError> {
    let parse = || {
        let (_keyspace, rest) = key.split_first()?;
        let (queue, rest) = rest.split_first()?;
        let (since_ms, rest) = rest.split_first_chunk::<8>()?;
        let (repository, digest) = split_name(rest)?;
        let candidate = match queue {
            b'f' => Candidate::Former(parse_repository(repository)?, Digest::from_key(digest)?),
            b'l' => Candidate::Link(parse_repository(repository)?, Digest::from_key(digest)?),
            b'b' => Candidate::Bytes(Digest::from_key(digest)?),
            _ => return None,
        };
        Some((u64::from_be_bytes(*since_ms), candidate))
    };
    parse().ok_or_else(|| StorageError::Corrupt { what: "key of a candidate for collection".into() })
}

/// The row with the index at which a digest's file was last collected.
pub(crate) fn collected(digest: &Digest) -> Vec<u8> {
    key(Keyspace::Collected, &[b"d", &digest.to_key()])
}

/// The row that orders a [`collected`] row by its log index, so that old rows can be found and forgotten.
pub(crate) fn collected_at(index: u64, digest: &Digest) -> Vec<u8> {
    key(Keyspace::Collected, &[b"i", &index.to_be_bytes(), &digest.to_key()])
}

/// The prefix of all [`collected_at`] rows.
pub(crate) fn collections() -> Vec<u8> {
    key(Keyspace::Collected, &[b"i"])
}

/// Parses the key of a [`collected_at`] row into the log index and the digest.
pub(crate) fn parse_collected_at(key: &[u8]) -> Result<(u64, Digest), StorageError> {
    let parse = || {
        let rest = key.get(collections().len()..)?;
        let (index, digest) = rest.split_first_chunk::<8>()?;
        Some((u64::from_be_bytes(*index), Digest::from_key(digest)?))
    };
    parse().ok_or_else(|| StorageError::Corrupt { what: "key of a collected digest".into() })
}

/// The row with what the state knows about a digest, across all repositories.
pub(crate) fn blob(digest: &Digest) -> Vec<u8> {
    key(Keyspace::Blob, &[&digest.to_key()])
}

/// The row that exists if a digest is stored as a file.
pub(crate) fn file(digest: &Digest) -> Vec<u8> {
    key(Keyspace::File, &[&digest.to_key()])
}

/// The prefix of all [`file()`] rows.
pub(crate) fn files() -> Vec<u8> {
    key(Keyspace::File, &[])
}

/// The prefix of the versions of all tags of a repository.
pub(crate) fn histories(repository: &RepositoryName) -> Vec<u8> {
    repository_prefix(Keyspace::History, repository)
}

/// The prefix of a tag's versions.
pub(crate) fn history(repository: &RepositoryName, tag: &Tag) -> Vec<u8> {
    key(Keyspace::History, &[repository.as_str().as_bytes(), NAME_END, tag.as_str().as_bytes(), NAME_END])
}

/// The row with the version of a tag that began at this revision. Newer versions sort first, so the first key from
/// `revision` on is the version at that revision.
pub(crate) fn version(repository: &RepositoryName, tag: &Tag, revision: u64) -> Vec<u8> {
    [history(repository, tag), (!revision).to_be_bytes().to_vec()].concat()
}

/// The revision at which a version began, from its key.
pub(crate) fn revision_of_version(key: &[u8]) -> Result<u64, StorageError> {
    let revision = key.last_chunk::<REVISION_BYTES>().map(|inverted| !u64::from_be_bytes(*inverted));
    revision.ok_or_else(|| StorageError::Corrupt { what: "key of a tag's version".into() })
}

/// The name in the key of a version. `prefix` is the length of [`documents`].
pub(crate) fn name_of_version<T: std::str::FromStr>(key: &[u8], prefix: usize) -> Result<T, StorageError> {
    let name_end = key.len().saturating_sub(NAME_END.len() + REVISION_BYTES);
    text_after(&key[..name_end], prefix)
}

/// The position after all versions of a name, and before the versions of the next name. `prefix` is [`documents`].
pub(crate) fn after_versions(prefix: &[u8], name: &str) -> Vec<u8> {
    [prefix, name.as_bytes(), NAME_END, &[0xff; REVISION_BYTES + 1]].concat()
}

/// The prefix of the rows of a journal.
pub(crate) fn journal(space: Keyspace) -> Vec<u8> {
    key(space, &[])
}

/// One row of a journal's block.
pub(crate) fn journal_row(space: Keyspace, block: u64, part: u32) -> Vec<u8> {
    key(space, &[&block.to_be_bytes(), &part.to_be_bytes()])
}

/// The row with the oldest revision that can still be read and watched.
pub(crate) fn history_floor() -> Vec<u8> {
    key(Keyspace::Meta, &[b"history"])
}

/// The prefix of the manifests that refer to `subject`.
pub(crate) fn referrers(repository: &RepositoryName, subject: &Digest) -> Vec<u8> {
    digest_key(Keyspace::Referrer, repository, subject)
}

/// The row that lists the manifest `digest` among the referrers of `subject`.
pub(crate) fn referrer(repository: &RepositoryName, subject: &Digest, digest: &Digest) -> Vec<u8> {
    [referrers(repository, subject), digest.to_key()].concat()
}

/// Parses the name that makes up the rest of a key after its first `prefix` bytes.
pub(crate) fn text_after<T: std::str::FromStr>(key: &[u8], prefix: usize) -> Result<T, StorageError> {
    let damaged = || StorageError::Corrupt { what: "a name in a key".into() };
    let text = key.get(prefix..).and_then(|rest| std::str::from_utf8(rest).ok()).ok_or_else(damaged)?;
    text.parse().map_err(|_| damaged())
}
