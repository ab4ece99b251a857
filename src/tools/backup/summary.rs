//! Remembers what an export and a prune need to know about each index, so that a nightly backup reads none of them.
//!
//! Each index has two files in `summaries/`: its annotations, and its [`Contents`]. They are only a cache. A summary that is
//! missing or damaged, or whose index has changed, is made again from the index.

use std::collections::{BTreeSet, HashSet};

use flotilla_raft::RepositoryName;
use flotilla_storage::{Algorithm, Digest, Hasher};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::holdings::Holdings;
use super::layout::{DOCUMENTS, Descriptor, EXPORTS, INDEX, Index};
use super::store::{Archive, FileVersion};

const SUMMARIES: &str = "summaries";

/// The endings of the two files for an index.
const HEAD: &str = ".head";
const CONTENTS: &str = ".contents";

/// What the entries of an index amount to.
#[derive(Serialize, Deserialize)]
pub(super) struct Contents {
    pub(super) outline: Outline,
    /// The manifests and blobs that a restore needs.
    pub(super) digests: Vec<Digest>,
    /// The manifests among them.
    pub(super) manifests: BTreeSet<Digest>,
}

/// What the next export compares itself with.
#[derive(Serialize, Deserialize)]
pub(super) struct Outline {
    pub(super) repositories: BTreeSet<RepositoryName>,
    /// Whether the index has users, access rules and settings.
    pub(super) has_documents: bool,
}

impl Outline {
    fn of(index: &Index) -> Self {
        Self {
            repositories: index.manifests.iter().filter_map(Descriptor::repository).collect(),
            has_documents: index.manifests.iter().any(|entry| entry.media_type == DOCUMENTS),
        }
    }
}

/// Reads the contents of indexes.
pub(super) struct Summaries<'a> {
    archive: &'a Archive,
    /// Only needed for an index without a summary.
    holdings: Option<Holdings<'a>>,
}

impl<'a> Summaries<'a> {
    pub(super) fn new(archive: &'a Archive) -> Self {
        Self { archive, holdings: None }
    }

    /// The contents of an index.
    ///
    /// # Errors
    /// It has no summary, and it or one of its manifests cannot be read.
    pub(super) async fn contents(&mut self, path: &str) -> anyhow::Result<Contents> {
        if let Some(contents) = read(self.archive, path, CONTENTS).await {
            return Ok(contents);
        }
        let index = self.archive.index(path).await?;
        Ok(self.summarize(&index).await?.0)
    }

    async fn add(&mut self, path: &str) -> anyhow::Result<()> {
        let Some(version) = self.archive.version(path).await? else { return Ok(()) };
        let index = self.archive.index(path).await?;
        self.archive.remember_head(path, index.head());
        // The layout of another tool is left as it is.
        if index.revision().is_none() {
            return Ok(());
        }
        let (contents, is_whole) = self.summarize(&index).await?;
        // If a missing manifest returns, the index needs further blobs.
        if is_whole {
            save(self.archive, path, &version, &index.head(), &contents).await;
        }
        Ok(())
    }

    /// Reads the manifests of an index. Also returns whether the archive has all its contents.
    async fn summarize(&mut self, index: &Index) -> anyhow::Result<(Contents, bool)> {
        let holdings = match &mut self.holdings {
            Some(holdings) => holdings,
            none => none.insert(Holdings::of(self.archive, self.archive.blobs().await?.into_keys().collect())),
        };
        let mut digests = holdings.held_for(index).await?;
        let missing = holdings.shortfall(index).await?.missing;
        let is_whole = missing.is_empty();
        digests.extend(missing);
        let manifests = index.manifests.iter().filter(|entry| entry.is_manifest()).map(|entry| entry.digest).collect();
        Ok((Contents { outline: Outline::of(index), digests: digests.into_iter().collect(), manifests }, is_whole))
    }
}

/// Tells the archive the annotations of its indexes. With `may_write`, also writes the summaries that are missing.
pub(super) async fn load_heads(archive: &Archive, may_write: bool) -> anyhow::Result<()> {
    let mut summaries = Summaries::new(archive);
    for path in index_paths(archive).await? {
        if let Some(head) = read(archive, &path, HEAD).await {
            archive.remember_head(&path, head);
        } else if may_write {
            // Whoever needs this index reads it again, and reports what is wrong.
            summaries.add(&path).await.ok();
        }
    }
    Ok(())
}

/// The annotations that an index has now, even if another command has just replaced it.
pub(super) async fn current_head(archive: &Archive, path: &str) -> anyhow::Result<Index> {
    match read(archive, path, HEAD).await {
        Some(head) => Ok(head),
        None => Ok(archive.index(path).await?.head()),
    }
}

/// The outline of an index. Reads no manifest, because a damaged one must not prevent the next export.
pub(super) async fn outline(archive: &Archive, path: &str) -> anyhow::Result<Outline> {
    match read(archive, path, CONTENTS).await {
        Some(Contents { outline, .. }) => Ok(outline),
        None => Ok(Outline::of(&archive.index(path).await?)),
    }
}

/// Writes the summary of an index. A failure only costs the next export some time.
pub(super) async fn save(archive: &Archive, path: &str, version: &FileVersion, head: &Index, contents: &Contents) {
    if write(archive, path, CONTENTS, version, contents).await.is_ok() {
        write(archive, path, HEAD, version, head).await.ok();
    }
}

/// Deletes the summaries whose indexes are gone.
pub(super) async fn delete_unused(archive: &Archive) -> anyhow::Result<()> {
    let files = archive.list(SUMMARIES).await?;
    let paths = index_paths(archive).await?;
    let used: HashSet<String> = paths.iter().flat_map(|path| [file_of(path, HEAD), file_of(path, CONTENTS)]).collect();
    for file in files.iter().filter(|file| !used.contains(file.location.as_ref())) {
        archive.delete(&file.location).await?;
    }
    Ok(())
}

async fn index_paths(archive: &Archive) -> anyhow::Result<Vec<String>> {
    // This comes first, because its error explains missing credentials.
    let has_index = archive.has(INDEX).await?;
    let mut paths = Vec::from_iter(archive.list(EXPORTS).await?.iter().map(|file| file.location.to_string()));
    if has_index {
        paths.push(INDEX.to_owned());
    }
    Ok(paths)
}

fn file_of(index: &str, ending: &str) -> String {
    format!("{SUMMARIES}/{index}{ending}")
}

/// A file is a line of JSON, followed by its checksum.
async fn write(
    archive: &Archive,
    index: &str,
    ending: &str,
    version: &FileVersion,
    value: &impl Serialize,
) -> anyhow::Result<()> {
    let mut bytes = serde_json::to_vec(value)?;
    let last_line = checksum_line(version, &bytes);
    bytes.extend_from_slice(last_line.as_bytes());
    archive.put_bytes(&file_of(index, ending), bytes.into()).await.map(drop)
}

/// `None` unless the file is intact and belongs to the current version of its index.
async fn read<T: DeserializeOwned>(archive: &Archive, index: &str, ending: &str) -> Option<T> {
    let version = archive.version(index).await.ok()??;
    let bytes = archive.read(&file_of(index, ending).into()).await.ok()?;
    let (text, last_line) = bytes.split_at(bytes.iter().rposition(|byte| *byte == b'\n')?);
    if last_line != checksum_line(&version, text).as_bytes() {
        return None;
    }
    serde_json::from_slice(text).ok()
}

fn checksum_line(version: &FileVersion, text: &[u8]) -> String {
    let mut hasher = Hasher::new(Algorithm::Sha256);
    hasher.update(version.0.as_bytes());
    hasher.update(text);
    format!("\n{}", hasher.finish())
}
