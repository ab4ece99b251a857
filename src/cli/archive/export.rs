//! `flotilla export`: writes all images at one revision.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::process::ExitCode;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use bytesize::ByteSize;
use flotilla_raft::RepositoryName;
use flotilla_storage::{Algorithm, Digest};
use futures::{StreamExt as _, TryStreamExt as _, future, stream};
use reqwest::{Method, StatusCode};

use super::layout::{
    BLOB, BLOCKS, CLUSTER, CREATED, DOCUMENTS, Descriptor, ELSEWHERE, EXPORTS, INDEX, Index, OCI_INDEX, PART, PUSHED,
    REFERENCE, REVISION,
};
use super::listing::{AWAY_MAX, list_images};
use super::prune::Prune;
use super::store::Archive;
use super::verify::Verify;
use crate::api::images::{ImageManifest, TagOfImage};
use crate::api::status::ClusterStatus;
use crate::cli::api::{self, Failure, Node};
use crate::cli::documents;
use crate::cli::input;
use crate::cli::output::{complain, counted, say};
use crate::timestamp::{now, rfc3339};

/// The exit status if the registry has lost a part of its images. The Helm chart does not repeat such an export.
const EXIT_INCOMPLETE: u8 = 3;

/// The glob for all repositories.
const ALL: &str = "**";

/// How many blobs are copied at a time.
const COPIES: usize = 8;

/// How many manifests are written at a time. They are small, so most of the time is spent waiting for the disk.
const MANIFESTS: usize = 32;

/// How often an export starts again because images were deleted in the meantime.
const ATTEMPTS: usize = 5;

/// After this time without data, the connection is considered lost.
const SILENCE: Duration = Duration::from_secs(60);

/// How often the progress is shown.
const PROGRESS: Duration = Duration::from_secs(5);

/// Write all images at one revision to a directory or an S3 bucket
///
/// Only images that you may pull are exported. Pushes continue in the meantime. A later export to
/// the same archive only writes what is new, and an interrupted one continues. The archive is an
/// OCI image layout, so other tools can read it:
///
///   skopeo copy oci:ARCHIVE:team/app:v1 docker://…
///
/// For S3, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and, unless it is Amazon's,
/// AWS_ENDPOINT_URL.
///
/// Exit status: 0 if the export is complete, 3 if the registry has lost some images, 1 if it failed.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment, args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(in crate::cli) struct Export {
    #[command(subcommand)]
    command: Option<ExportCommand>,

    /// A directory, or s3://BUCKET/PREFIX
    #[arg(value_name = "ARCHIVE", required = true)]
    archive: Option<String>,

    /// Leave out blobs and manifests that already existed at this revision, for a site that has them
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    since: Option<u64>,

    /// Only include repositories that match this glob, such as team/**
    #[arg(long, value_name = "GLOB", default_value = ALL, value_parser = input::repositories)]
    repository: String,

    /// Include users with the hashes of their passwords, access rules, policies and settings
    #[arg(long)]
    everything: bool,

    /// After the export, delete all but the newest COUNT exports, and the blobs that only the others need
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,

    #[command(flatten)]
    node: Node,
}

#[derive(Debug, clap::Subcommand)]
enum ExportCommand {
    Prune(Prune),
    Verify(Verify),
}

/// All images at a revision.
#[derive(Default)]
struct Listing {
    revision: u64,
    manifests: Vec<Descriptor>,
    /// Where to read each blob, and its size in bytes.
    blobs: HashMap<Digest, (RepositoryName, u64)>,
    /// Whether the manifest of a tag is missing, because it was deleted and pushed again in the meantime.
    is_torn: bool,
    /// Manifests that neither a node nor the archive has.
    lost: HashSet<Digest>,
    /// The documents that block some of the manifests.
    blocks: BTreeSet<String>,
}

impl Listing {
    /// All manifests and blobs, with their sizes in bytes.
    fn contents(&self) -> impl Iterator<Item = (Digest, u64)> {
        let manifests = self.manifests.iter().map(|manifest| (manifest.digest, manifest.size));
        manifests.chain(self.blobs.iter().map(|(digest, (_, size))| (*digest, *size)))
    }
}

/// Manifests and blobs with their sizes in bytes.
type Contents = HashSet<(Digest, u64)>;

/// The result of copying a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Copied {
    Done,
    /// The blob no longer belongs to the repository.
    Deleted,
    /// No node that answers has it.
    Lost,
}

impl Export {
    pub(in crate::cli) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match &self.command {
                Some(ExportCommand::Prune(prune)) => prune.run().await.map(|()| ExitCode::SUCCESS),
                Some(ExportCommand::Verify(verify)) => verify.run().await,
                None => self.export().await,
            }
        })
    }

    async fn export(&self) -> anyhow::Result<ExitCode> {
        if self.everything {
            // The hashes of passwords are for nobody else.
            rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
        }
        let archive = Archive::create(self.archive.as_deref().context("name an archive")?)?;
        let (cluster, mut has_images, mut newest) = (self.cluster().await?, false, 0);
        if archive.has(INDEX).await? {
            let index: Index = archive.get(INDEX).await?;
            has_images = !index.manifests.is_empty();
            let revision = index.annotations.get(REVISION).and_then(|revision| revision.parse().ok());
            newest = revision.with_context(|| {
                format!("{archive} has images that are not from an export: choose another directory")
            })?;
            // An import uses the newest export, which must not lack what earlier ones have.
            match index.annotations.get(CLUSTER) {
                Some(other) if *other == cluster => {}
                Some(other) if other.is_empty() || cluster.is_empty() => bail!(
                    "{archive} has exports by a user who may see more or less than this one: log in as that user, or choose \
                     another directory"
                ),
                Some(other) => bail!("{archive} has exports of another cluster ({other}): choose another directory"),
                // Releases before 0.8 did not record it.
                None => {}
            }
            ensure!(
                self.since.is_none() || has_images_elsewhere(&archive).await?,
                "{archive} has exports already: run this without --since, which only writes what is new, too"
            );
            let part =
                index.annotations.get(PART).filter(|part| ![ELSEWHERE, &self.repository].contains(&part.as_str()));
            if let Some(part) = part {
                bail!("{archive} has exports with --repository '{part}': use the same, or choose another directory");
            }
            ensure!(
                self.everything || index.manifests.iter().all(|entry| entry.media_type != DOCUMENTS),
                "{archive} has exports with --everything: use it again, or choose another directory"
            );
        }
        archive.put("oci-layout", &serde_json::json!({ "imageLayoutVersion": "1.0.0" })).await?;
        let earlier = match self.since {
            Some(since) => Some(self.list(None, Some(since), &Contents::new(), &HashSet::new()).await?),
            None => None,
        };
        let elsewhere: Contents = earlier.iter().flat_map(Listing::contents).collect();
        let names = earlier.iter().flat_map(|earlier| &earlier.manifests).filter_map(Descriptor::reference);
        let names: HashSet<String> = names.map(str::to_owned).collect();
        for _ in 0..ATTEMPTS {
            // A file with another size is damaged, and written again.
            let mut known = archive.contents().await?;
            let mut listing = self.list(Some(&archive), None, &known, &names).await?;
            known.extend(&elsewhere);
            ensure!(
                listing.revision >= newest,
                "{archive} has an export of revision {newest}, but this cluster only knows revision {}. If it has no quorum, \
                 it lacks the newest changes: choose another directory",
                listing.revision
            );
            ensure!(!listing.manifests.is_empty() || self.repository == ALL, "no image matches {}", self.repository);
            ensure!(
                !listing.manifests.is_empty() || !has_images,
                "there are no images, but {archive} has some: check --url, or choose another directory"
            );
            let is_missing =
                |(digest, (_, size)): &(&Digest, &(RepositoryName, u64))| !known.contains(&(**digest, *size));
            let missing: Vec<_> = listing.blobs.iter().filter(is_missing).collect();
            let bytes = missing.iter().map(|(_, (_, size))| size).sum();
            let copied = match listing.is_torn {
                true => None,
                false => self.copy(&archive, missing, bytes).await?,
            };
            let Some(mut lost) = copied else {
                complain("some images were deleted during the export; continuing with a later revision");
                continue;
            };
            if self.everything {
                let texts = documents::texts(&self.node, None, Some(listing.revision)).await?;
                listing.manifests.extend(put_documents(&archive, DOCUMENTS, texts).await?);
            }
            let blocks = listing.blocks.iter().cloned().collect();
            listing.manifests.extend(put_documents(&archive, BLOCKS, blocks).await?);
            // Another command may have deleted blobs that this one relied on.
            let present = archive.contents().await?;
            let is_gone =
                |one: (Digest, u64)| !present.contains(&one) && !elsewhere.contains(&one) && !lost.contains(&one.0);
            ensure!(
                !listing.contents().any(is_gone),
                "blobs were deleted from {archive} during the export: run it again"
            );
            let blobs = counted(listing.blobs.len() - lost.len(), "blob");
            let written = ByteSize(bytes - lost.iter().map(|blob| listing.blobs[blob].1).sum::<u64>());
            let summary = format!("Exported revision {} with {blobs}; wrote {written}.", listing.revision);
            lost.extend(std::mem::take(&mut listing.lost));
            // An import changes a tag only if it points at an image of an earlier export.
            if let Some(earlier) = earlier {
                self.finish(&archive, earlier, ELSEWHERE, &cluster).await?;
            }
            self.finish(&archive, listing, &self.repository, &cluster).await?;
            say(summary);
            if let Some(keep) = self.keep {
                Prune { archive: archive.to_string(), keep }.run().await?;
            }
            if lost.is_empty() {
                return Ok(ExitCode::SUCCESS);
            }
            complain(format_args!("{} could not be read, so some images are incomplete", counted(lost.len(), "blob")));
            return Ok(ExitCode::from(EXIT_INCOMPLETE));
        }
        bail!("images kept being deleted during the export: run it again when fewer images are being deleted")
    }

    /// The id of the cluster; empty if this user may not see it.
    async fn cluster(&self) -> anyhow::Result<String> {
        let answer = self.node.open(Method::GET, "/api/v1/cluster", |request| request).await?;
        if answer.status() == StatusCode::FORBIDDEN {
            return Ok(String::new());
        }
        let answer = api::succeeded(answer).await.map_err(Failure::into_error)?;
        Ok(answer.json::<ClusterStatus>().await?.cluster_id)
    }

    /// Lists the images. If `archive` is given, writes their manifests to it, except those that it already has (`known`) and
    /// those with these names, such as `repository@digest`.
    async fn list(
        &self,
        archive: Option<&Archive>,
        revision: Option<u64>,
        known: &Contents,
        elsewhere: &HashSet<String>,
    ) -> anyhow::Result<Listing> {
        let (mut listing, mut tags, mut found) = (Listing::default(), Vec::new(), HashMap::new());
        list_images(&self.node, revision, &self.repository, false, async |page| {
            listing.revision = page.revision;
            tags.extend(page.tags);
            listing.blocks.extend(page.blocks);
            let mut contents = Vec::new();
            for ImageManifest { repository, digest, media_type, bytes, content, blobs } in page.manifests {
                let name = format!("{repository}@{digest}");
                match content {
                    _ if known.contains(&(digest, bytes)) || elsewhere.contains(&name) => {}
                    Some(content) => {
                        let content = STANDARD.decode(content).context("cannot parse the response")?;
                        contents.push((digest, Bytes::from(content)));
                    }
                    None => {
                        if archive.is_some() {
                            complain(format_args!("no node that answers has the manifest {name}"));
                        }
                        listing.lost.insert(digest);
                        continue;
                    }
                }
                let descriptor = Descriptor { media_type, digest, size: bytes, annotations: BTreeMap::new() };
                listing.manifests.push(named(&descriptor, name));
                for blob in blobs {
                    listing.blobs.entry(blob.digest).or_insert_with(|| (repository.clone(), blob.bytes));
                }
                found.insert((repository, digest), descriptor);
            }
            let Some(archive) = archive else { return Ok(()) };
            let put = |(digest, content): (Digest, Bytes)| async move {
                let (size, content) = (content.len() as u64, stream::once(future::ready(Ok(content))));
                archive.put_blob(&digest, size, content).await.map_err(Failure::into_error)
            };
            stream::iter(contents).map(put).buffer_unordered(MANIFESTS).try_collect().await
        })
        .await?;
        // An import changes tags in this order.
        tags.sort_by(|one, other| (&one.pushed, one.revision).cmp(&(&other.pushed, other.revision)));
        for TagOfImage { repository, tag, digest, pushed, .. } in tags {
            let name = format!("{repository}:{tag}");
            match found.get(&(repository, digest)) {
                Some(manifest) => {
                    let mut tagged = named(manifest, name);
                    tagged.annotations.extend(pushed.map(|pushed| (PUSHED.into(), pushed)));
                    listing.manifests.push(tagged);
                }
                None if listing.lost.contains(&digest) => {}
                None => listing.is_torn = true,
            }
        }
        Ok(listing)
    }

    /// Copies blobs to the archive. Returns those that no node has, or `None` if one was deleted.
    async fn copy(
        &self,
        archive: &Archive,
        blobs: Vec<(&Digest, &(RepositoryName, u64))>,
        bytes: u64,
    ) -> anyhow::Result<Option<HashSet<Digest>>> {
        let (copied, missing_since) = (AtomicU64::new(0), OnceLock::new());
        let copy = |(digest, blob): (&Digest, &(RepositoryName, u64))| {
            let (digest, blob, copied, missing_since) = (*digest, blob.clone(), &copied, &missing_since);
            async move { Ok((digest, self.copy_blob(archive, &blob, &digest, copied, missing_since).await?)) }
        };
        let all = stream::iter(blobs).map(copy).buffer_unordered(COPIES).try_fold(
            Some(HashSet::new()),
            |mut lost, (digest, result)| {
                match result {
                    Copied::Done => {}
                    Copied::Deleted => lost = None,
                    Copied::Lost => lost.iter_mut().for_each(|lost| {
                        lost.insert(digest);
                    }),
                }
                future::ready(anyhow::Ok(lost))
            },
        );
        let mut all = std::pin::pin!(all);
        loop {
            tokio::select! {
                all = &mut all => return all,
                () = tokio::time::sleep(PROGRESS) => {
                    // A blob that is tried again counts twice.
                    let copied = ByteSize(copied.load(Ordering::Relaxed).min(bytes));
                    complain(format_args!("copied {copied} of {}", ByteSize(bytes)));
                }
            }
        }
    }

    /// Copies a blob to the archive. Waits once for nodes that may only be restarting.
    async fn copy_blob(
        &self,
        archive: &Archive,
        (repository, size): &(RepositoryName, u64),
        digest: &Digest,
        copied: &AtomicU64,
        missing_since: &OnceLock<Instant>,
    ) -> anyhow::Result<Copied> {
        let path = format!("/v2/{repository}/blobs/{digest}");
        api::patiently(async || {
            let open =
                async |method| self.node.open(method, &path, |request| request).await.map_err(Failure::Temporary);
            let answer = open(Method::GET).await?;
            if answer.status() == StatusCode::NOT_FOUND {
                return Ok(Copied::Deleted);
            }
            if answer.status() == StatusCode::SERVICE_UNAVAILABLE
                && open(Method::HEAD).await?.status() == StatusCode::NOT_FOUND
            {
                let missing = format!("no node that answers has the blob {digest} of {repository}");
                if missing_since.get_or_init(Instant::now).elapsed() < AWAY_MAX {
                    return Err(Failure::Temporary(anyhow!(missing)));
                }
                complain(missing);
                return Ok(Copied::Lost);
            }
            let pieces = api::succeeded(answer).await?.bytes_stream();
            let pieces = tokio_stream::StreamExt::timeout(pieces, SILENCE).map(|piece| {
                let piece = piece.context("the node stopped sending")?.map_err(reqwest::Error::without_url)?;
                copied.fetch_add(piece.len() as u64, Ordering::Relaxed);
                anyhow::Ok(piece)
            });
            archive.put_blob(digest, *size, pieces).await?;
            Ok(Copied::Done)
        })
        .await
    }

    /// Writes the index, after everything that it names.
    async fn finish(&self, archive: &Archive, listing: Listing, part: &str, cluster: &str) -> anyhow::Result<()> {
        let time = rfc3339(now().as_millis() as u64);
        // Both may be written within a millisecond.
        let suffix = if part == ELSEWHERE { "-elsewhere" } else { "" };
        let file = format!("{EXPORTS}/{}{suffix}.json", time.replace(['-', ':'], ""));
        let annotations = [
            (CREATED.into(), time),
            (REVISION.into(), listing.revision.to_string()),
            (PART.into(), part.to_owned()),
            (CLUSTER.into(), cluster.to_owned()),
        ];
        let (media_type, mut manifests, annotations) = (OCI_INDEX.into(), listing.manifests, annotations.into());
        if part == ELSEWHERE {
            // The manifests that name them are elsewhere, too.
            manifests.extend(listing.blobs.into_iter().map(|(digest, (_, size))| Descriptor {
                media_type: BLOB.into(),
                digest,
                size,
                annotations: BTreeMap::new(),
            }));
        }
        let index = Index { schema_version: 2, media_type, manifests, annotations };
        if part == ELSEWHERE {
            return archive.put(&file, &index).await;
        }
        // Another export may have finished in the meantime.
        if archive.has(INDEX).await? {
            let newest: Index = archive.get(INDEX).await?;
            let newest = newest.annotations.get(REVISION).and_then(|newest| newest.parse().ok()).unwrap_or(0);
            ensure!(
                newest <= listing.revision,
                "another export has written revision {newest} to {archive} in the meantime, so this one (revision {}) is not \
                 needed",
                listing.revision
            );
        }
        archive.put(&file, &index).await?;
        archive.put(INDEX, &index).await
    }
}

fn named(manifest: &Descriptor, name: String) -> Descriptor {
    Descriptor { annotations: [(REFERENCE.into(), name)].into(), ..manifest.clone() }
}

/// Whether the archive was begun with --since, so that it only lists some images.
async fn has_images_elsewhere(archive: &Archive) -> anyhow::Result<bool> {
    for export in archive.list(EXPORTS).await? {
        let index: Index = archive.get(export.location.as_ref()).await?;
        if index.annotations.get(PART).is_some_and(|part| part == ELSEWHERE) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Writes documents as one blob; `None` if there are none.
async fn put_documents(archive: &Archive, media_type: &str, texts: Vec<String>) -> anyhow::Result<Option<Descriptor>> {
    if texts.is_empty() {
        return Ok(None);
    }
    let text = Bytes::from(crate::documents::join(texts));
    let (digest, size) = (Digest::of(Algorithm::Sha256, &text), text.len() as u64);
    archive.put_blob(&digest, size, stream::once(future::ready(Ok(text)))).await.map_err(Failure::into_error)?;
    Ok(Some(Descriptor { media_type: media_type.into(), digest, size, annotations: BTreeMap::new() }))
}
