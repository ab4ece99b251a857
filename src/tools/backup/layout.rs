//! The format of an archive: its indexes, and their annotations.

use std::collections::BTreeMap;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Algorithm, Digest, Hasher};
use serde::{Deserialize, Deserializer, Serialize};

use crate::values::timestamp;

/// The folder with one index for each export, named by the time.
pub(super) const EXPORTS: &str = "exports";

/// The newest index.
pub(super) const INDEX: &str = "index.json";

/// The annotation with a name (OCI image specification, annotations).
pub(super) const REFERENCE: &str = "org.opencontainers.image.ref.name";

/// The annotation with the time of an export.
pub(super) const CREATED: &str = "org.opencontainers.image.created";

/// The annotation with the time at which a tag was last pushed or moved. Tags with the same time are listed in the order
/// in which they moved. Exports of releases before 0.12 do not have it. Since 0.17, manifests have it, too.
pub(super) const PUSHED: &str = "flotilla.pushed";

/// The annotation with the revision of an export.
pub(super) const REVISION: &str = "flotilla.revision";

/// The annotation with the glob for the repositories of an export.
pub(super) const PART: &str = "flotilla.repositories";

/// In place of this glob, for images that the archive only lists: the site has them.
pub(super) const ELSEWHERE: &str = "";

/// The annotation with the id of the exported cluster. Empty if the user could not see it, and perhaps not all images.
pub(super) const CLUSTER: &str = "flotilla.cluster";

/// The annotation with the branch of an export: a series of exports of one cluster, each of which knows all that the one
/// before knew. Exports of releases before 0.17 have neither this one nor the next four.
pub(super) const BRANCH: &str = "flotilla.branch";

/// The annotation with the exports that the cluster and its predecessors were restored from, in JSON.
pub(super) const ANCESTORS: &str = "flotilla.ancestors";

/// The annotation by which the cluster recognizes that an export is part of its history.
pub(super) const MARK: &str = "flotilla.mark";

/// The annotation with the digest of the index without this annotation.
pub(super) const CHECKSUM: &str = "flotilla.checksum";

/// The annotation of an export with `--everything`, which may still have no documents.
pub(super) const EVERYTHING: &str = "flotilla.everything";

/// The annotation of an entry with documents or blocks: when each block was made, in JSON.
pub(super) const BLOCK_TIMES: &str = "flotilla.block-times";

/// The annotation with the number of blobs and manifests that the registry had lost. Exports of releases before 0.13 have
/// neither this one nor the next four.
pub(super) const LOST: &str = "flotilla.lost";

/// The annotation of an export from a node without a quorum, which may lack the newest changes.
pub(super) const STALE: &str = "flotilla.stale";

/// The annotation with the lost manifests, as `repository@digest`, separated by commas. The index does not list them.
pub(super) const LOST_MANIFESTS: &str = "flotilla.lost-manifests";

/// The annotation with the digests that a manifest names but its repository did not hold, separated by commas. A cache
/// only holds what was pulled.
pub(super) const ABSENT: &str = "flotilla.absent";

/// The annotation of an entry with documents or blocks: the tags that have named the images of each block, in JSON. They are not
/// in the documents, which earlier releases could not read otherwise.
pub(super) const BLOCKED_TAGS: &str = "flotilla.blocked-tags";

/// The annotation of an entry with documents: the revocations and the revoked passwords and tokens of all accounts, in JSON. The
/// document `revocations` has no room for all of them.
pub(super) const ENDED: &str = "flotilla.ended";

/// The annotation of an entry with documents: the roles of the `follow` documents, in JSON.
pub(super) const ROLES: &str = "flotilla.follow-roles";

/// The annotation of the entry whose blob has the notes of the cache, in JSON.
pub(super) const CACHE_NOTES: &str = "flotilla.cache-notes";

/// The annotation of a manifest that came from an upstream: `true`, or [`UNKNOWN`].
pub(super) const FETCHED: &str = "flotilla.fetched";

/// The value of [`FETCHED`] if the node was too old to say.
pub(super) const UNKNOWN: &str = "unknown";

/// The media type of the documents in an archive: users, access rules and settings.
pub(super) const DOCUMENTS: &str = "application/yaml";

/// The media type of the blocks of an archive's images. Releases that would serve these images refuse to import it.
pub(super) const BLOCKS: &str = "application/vnd.flotilla.blocks+yaml";

/// The media type of the cache's notes if a repository is private. Releases that would publish its images refuse to import it.
pub(super) const PRIVATE_NOTES: &str = "application/vnd.flotilla.private-cache-notes+json";

/// The media type of the cache's notes otherwise, and of the blobs of images that the archive only lists.
pub(super) const BLOB: &str = "application/octet-stream";

/// The media type of an image index.
pub(super) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";

/// An image index (OCI image specification).
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Index {
    pub(super) schema_version: u32,
    #[serde(default)]
    pub(super) media_type: String,
    pub(super) manifests: Vec<Descriptor>,
    #[serde(default, deserialize_with = "annotations")]
    pub(super) annotations: BTreeMap<String, String>,
}

impl Index {
    /// A copy without the entries.
    pub(super) fn head(&self) -> Self {
        Self {
            schema_version: self.schema_version,
            media_type: self.media_type.clone(),
            manifests: Vec::new(),
            annotations: self.annotations.clone(),
        }
    }

    /// The revision of the export; `None` if another tool wrote the index.
    pub(super) fn revision(&self) -> Option<u64> {
        self.annotations.get(REVISION)?.parse().ok()
    }

    /// The branch of the export; `None` for releases before 0.8, which did not record their cluster.
    pub(super) fn branch(&self) -> Option<&str> {
        self.annotations.get(BRANCH).or(self.annotations.get(CLUSTER)).map(String::as_str)
    }

    /// When the export was made, in milliseconds since the Unix epoch.
    pub(super) fn created_ms(&self) -> Option<u64> {
        time_ms(self.annotations.get(CREATED)?)
    }

    /// Replaces the checksum with the right one. Returns whether the former one, if any, was right as well.
    pub(super) fn renew_checksum(&mut self) -> serde_json::Result<bool> {
        let former = self.annotations.remove(CHECKSUM);
        let checksum = Digest::of(Algorithm::Sha256, &serde_json::to_vec(self)?).to_string();
        let was_right = former.is_none_or(|former| former == checksum);
        self.annotations.insert(CHECKSUM.to_owned(), checksum);
        Ok(was_right)
    }

    /// Whether the registry had lost something.
    pub(super) fn had_losses(&self) -> bool {
        self.annotations.get(LOST).is_some_and(|count| count != "0")
    }

    /// Whether it only lists the images that a site has already.
    pub(super) fn is_elsewhere(&self) -> bool {
        self.annotations.get(PART).is_some_and(|part| part == ELSEWHERE)
    }

    /// The manifests that the registry had lost.
    pub(super) fn lost_manifests(&self) -> impl Iterator<Item = (RepositoryName, Digest)> {
        let names = self.annotations.get(LOST_MANIFESTS).into_iter().flat_map(|names| names.split(','));
        names.filter_map(|name| {
            let (repository, digest) = name.split_once('@')?;
            Some((repository.parse().ok()?, digest.parse().ok()?))
        })
    }
}

/// Serializes an [`Index`] entry by entry, because all entries of a large registry would take a lot of memory.
pub(super) struct IndexWriter {
    /// The text that has not been taken yet.
    text: Vec<u8>,
    /// Has the text that has been taken.
    hasher: Hasher,
    is_empty: bool,
}

impl IndexWriter {
    pub(super) fn new(head: &Index) -> serde_json::Result<Self> {
        let media_type = serde_json::to_string(&head.media_type)?;
        let text = format!(r#"{{"schemaVersion":{},"mediaType":{media_type},"manifests":["#, head.schema_version);
        Ok(Self { text: text.into_bytes(), hasher: Hasher::new(Algorithm::Sha256), is_empty: true })
    }

    pub(super) fn add(&mut self, entry: &Descriptor) -> serde_json::Result<()> {
        if !self.is_empty {
            self.text.push(b',');
        }
        self.is_empty = false;
        serde_json::to_writer(&mut self.text, entry)
    }

    /// Takes the next part of the text, once that many bytes are there.
    pub(super) fn take(&mut self, bytes: usize) -> Option<Vec<u8>> {
        if self.text.len() < bytes {
            return None;
        }
        let rest = self.text.split_off(bytes);
        self.hasher.update(&self.text);
        Some(std::mem::replace(&mut self.text, rest))
    }

    /// The rest of the text, with the annotations and the checksum.
    pub(super) fn finish(mut self, mut annotations: BTreeMap<String, String>) -> serde_json::Result<Vec<u8>> {
        self.text.extend_from_slice(br#"],"annotations":"#);
        self.hasher.update(&self.text);
        self.hasher.update(&serde_json::to_vec(&annotations)?);
        self.hasher.update(b"}");
        annotations.insert(CHECKSUM.to_owned(), self.hasher.finish().to_string());
        serde_json::to_writer(&mut self.text, &annotations)?;
        self.text.push(b'}');
        Ok(self.text)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Descriptor {
    pub(super) media_type: String,
    pub(super) digest: Digest,
    pub(super) size: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "annotations")]
    pub(super) annotations: BTreeMap<String, String>,
}

/// Parses a time in RFC 3339 format, to milliseconds since the Unix epoch.
pub(super) fn time_ms(text: &str) -> Option<u64> {
    Some(timestamp::parse(text)?.as_millis() as u64)
}

/// Some tools write null instead of nothing.
fn annotations<'de, D: Deserializer<'de>>(value: D) -> Result<BTreeMap<String, String>, D::Error> {
    Ok(Option::deserialize(value)?.unwrap_or_default())
}

impl Descriptor {
    /// Its name in the archive, if it has one.
    pub(super) fn reference(&self) -> Option<&str> {
        self.annotations.get(REFERENCE).map(String::as_str)
    }

    /// When it was pushed, in milliseconds since the Unix epoch.
    pub(super) fn pushed_ms(&self) -> Option<u64> {
        time_ms(self.annotations.get(PUSHED)?)
    }

    /// The repository in its name.
    pub(super) fn repository(&self) -> Option<RepositoryName> {
        Some(Destination::parse(self.reference()?)?.repository)
    }

    /// Whether it is a manifest, and not documents or a blob.
    pub(super) fn is_manifest(&self) -> bool {
        ![DOCUMENTS, BLOCKS, PRIVATE_NOTES, BLOB].contains(&self.media_type.as_str())
    }
}

/// A tag or manifest to import. A tag of another registry has no descriptor until it is looked up.
pub(super) type WantedImage = (Destination, Option<Descriptor>);

/// Where an image belongs.
#[derive(Debug, Clone)]
pub(super) struct Destination {
    pub(super) repository: RepositoryName,
    /// `None` for a manifest that is only named by its digest.
    pub(super) tag: Option<Tag>,
}

impl Destination {
    /// Parses `repository:tag` or `repository@digest`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if let Some((repository, _)) = text.split_once('@') {
            return Some(Self { repository: repository.parse().ok()?, tag: None });
        }
        let (repository, tag) = text.rsplit_once(':')?;
        Some(Self { repository: repository.parse().ok()?, tag: Some(tag.parse().ok()?) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_that_is_written_in_parts_has_the_checksum_of_the_whole() {
        let annotations = BTreeMap::from([(REVISION.to_owned(), "7".to_owned())]);
        let digest = Digest::of(Algorithm::Sha256, b"");
        let entry = Descriptor { media_type: BLOB.into(), digest, size: 0, annotations: annotations.clone() };
        for count in [0, 1, 5] {
            let manifests = vec![entry.clone(); count];
            let annotations = annotations.clone();
            let mut index = Index { schema_version: 2, media_type: OCI_INDEX.into(), manifests, annotations };
            let mut writer = IndexWriter::new(&index).unwrap();
            let mut text = Vec::<u8>::new();
            for entry in &index.manifests {
                writer.add(entry).unwrap();
                text.extend(writer.take(300).unwrap_or_default());
            }
            text.extend(writer.finish(index.annotations.clone()).unwrap());
            index.renew_checksum().unwrap();
            assert_eq!(text, serde_json::to_vec(&index).unwrap());
        }
    }
}
