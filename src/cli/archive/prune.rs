//! `flotilla export prune`: deletes old exports.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use anyhow::{anyhow, ensure};
use bytesize::ByteSize;
use flotilla_storage::Digest;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::ObjectMeta;

use super::layout::{BLOB, BLOCKS, DOCUMENTS, EXPORTS, INDEX, Index, PART};
use super::store::Archive;
use crate::cli::output::{counted, say};
use crate::oci::manifest_document::ManifestDocument;
use crate::timestamp::now;

/// How many manifests are read at a time.
const READS: usize = 32;

/// How old a blob must be to be deleted. A running export may rely on a newer one.
const BLOB_AGE_MS: i64 = 7 * 24 * 60 * 60 * 1000;

/// Delete old exports, and the blobs that only they need.
///
/// Blobs are kept for at least seven days. Do not run this during an export.
#[derive(Debug, clap::Args)]
pub(super) struct Prune {
    /// A directory, or s3://BUCKET/PREFIX
    pub(super) archive: String,

    /// How many of the newest exports to keep. Exports made with different --repository options are counted separately
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) keep: u32,
}

impl Prune {
    pub(super) async fn run(&self) -> anyhow::Result<()> {
        let archive = Archive::open(&self.archive)?;
        let mut exports = archive.list(EXPORTS).await?;
        ensure!(!exports.is_empty(), "{archive} has no exports, so nothing was deleted");
        exports.sort_by(|one, other| other.location.cmp(&one.location));
        let present = archive.blobs().await?;
        let (mut manifests, mut kept, mut old) = (HashMap::new(), HashMap::<_, u32>::new(), Vec::new());
        let newest: Index = archive.get(INDEX).await?;
        manifests.extend(newest.manifests.into_iter().map(|manifest| (manifest.digest, manifest.media_type)));
        for export in exports {
            let mut index: Index = archive.get(export.location.as_ref()).await?;
            // An export of some repositories does not take the place of one of all.
            let kept = kept.entry(index.annotations.remove(PART)).or_default();
            if *kept == self.keep {
                old.push(export);
                continue;
            }
            *kept += 1;
            manifests.extend(index.manifests.into_iter().map(|manifest| (manifest.digest, manifest.media_type)));
        }
        let of_manifest = |manifest: ManifestDocument| [manifest.blobs, manifest.either, manifest.mentions].concat();
        let used = needed(&archive, manifests, &present, of_manifest).await?;
        for export in &old {
            archive.delete(&export.location).await?;
        }
        let (mut blobs, mut bytes) = (0, 0);
        for (digest, object) in present {
            let age_ms = now().as_millis() as i64 - object.last_modified.timestamp_millis();
            if !used.contains(&digest) && age_ms > BLOB_AGE_MS {
                archive.delete(&object.location).await?;
                (blobs, bytes) = (blobs + 1, bytes + object.size);
            }
        }
        archive.remove_unfinished(Duration::from_millis(BLOB_AGE_MS as u64))?;
        let (exports, blobs) = (counted(old.len(), "export"), counted(blobs, "blob"));
        say(format_args!("Deleted {exports} and {blobs}; freed {}.", ByteSize(bytes)));
        Ok(())
    }
}

/// These manifests, with their media types, and what `of_manifest` chooses from each. `present` is what the archive has.
pub(super) async fn needed(
    archive: &Archive,
    manifests: HashMap<Digest, String>,
    present: &HashMap<Digest, ObjectMeta>,
    of_manifest: impl Fn(ManifestDocument) -> Vec<Digest>,
) -> anyhow::Result<HashSet<Digest>> {
    let mut needed: HashSet<Digest> = manifests.keys().copied().collect();
    // After an export with --since, some manifests are elsewhere.
    let here = manifests
        .into_iter()
        .filter(|(digest, kind)| present.contains_key(digest) && ![DOCUMENTS, BLOCKS, BLOB].contains(&kind.as_str()));
    let read = |(digest, media_type): (Digest, String)| async move {
        let manifest = ManifestDocument::parse(Some(&media_type), &archive.manifest(&digest).await?);
        manifest.map_err(|reason| anyhow!("{archive}: the manifest {digest} is not valid: {reason}"))
    };
    let mut documents = stream::iter(here).map(read).buffer_unordered(READS);
    while let Some(manifest) = documents.try_next().await? {
        needed.extend(of_manifest(manifest));
    }
    Ok(needed)
}
