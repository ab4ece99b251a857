//! `flotilla export`: writes all images at one revision.

mod blobs;
mod images;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use anyhow::{Context as _, bail, ensure};
use bytesize::ByteSize;
use flotilla_raft::rules::glob;
use flotilla_raft::{DocumentKind, RepositoryName};
use flotilla_storage::Digest;
use reqwest::{Method, StatusCode};

use super::catalog::{Catalog, file_name};
use super::console::Console;
use super::layout::{
    ANCESTORS, BLOB, BLOCK_TIMES, BLOCKED_TAGS, BLOCKS, BRANCH, CLUSTER, CREATED, DOCUMENTS, Descriptor, ELSEWHERE,
    ENDED, EVERYTHING, INDEX, Index, LOST, LOST_MANIFESTS, MARK, OCI_INDEX, PART, REVISION, ROLES, STALE,
};
use super::lineage::{self, Branch};
use super::prune::{Pruned, prune};
use super::store::Archive;
use super::summary::{self, Contents, Outline};
use crate::api::blocks::BlockedTags;
use crate::api::documents::DocumentVersions;
use crate::api::restore::NEEDS_NOTES;
use crate::api::status::ClusterStatus;
use crate::client::api::{self, Node};
use crate::client::documents;
use crate::documents::block::Block;
use crate::documents::revocations::NO_REVOCATIONS;
use crate::second_site::saved::SiteRoles;
use crate::values::text::counted;
use crate::values::timestamp::{now, rfc3339};
use images::{ALL, Listing, ManifestTarget, is_stored};

/// How often an export starts again because images were deleted in the meantime.
const ATTEMPTS: usize = 5;

/// What to export, and where. The help of `flotilla export` explains each field.
pub(crate) struct Export {
    pub(crate) archive: String,
    pub(crate) since: Option<u64>,
    pub(crate) repository: String,
    pub(crate) everything: bool,
    pub(crate) keep: Option<u32>,
    pub(crate) node: Node,
    pub(crate) console: &'static dyn Console,
}

/// The result of an export.
#[derive(serde::Serialize)]
pub(crate) struct Exported {
    pub(crate) revision: u64,
    pub(crate) blobs: usize,
    pub(crate) written_bytes: u64,
    /// How many blobs and manifests could not be read.
    pub(crate) lost: usize,
    pub(crate) pruned: Option<Pruned>,
    /// Whether it comes from a node without a quorum.
    #[serde(rename = "stale")]
    pub(crate) is_stale: bool,
    /// Whether blocked images were left out.
    #[serde(skip)]
    pub(crate) has_withheld: bool,
}

/// The newest export that an archive has.
#[derive(Default)]
struct Previous {
    revision: u64,
    repositories: BTreeSet<RepositoryName>,
}

/// An export whose contents are in the archive, but not yet its index.
struct UnindexedExport {
    listing: Listing,
    /// The blobs that no node has.
    lost_blobs: HashSet<Digest>,
    /// The size of the blobs that were copied.
    size_bytes: u64,
    /// A point in the history of the cluster that is no earlier than the listing.
    mark: String,
    /// Whether the listing comes from a node without a quorum.
    is_stale: bool,
}

impl Export {
    pub(crate) async fn run(&self) -> anyhow::Result<Exported> {
        if self.everything {
            // The hashes of passwords are for nobody else.
            rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
        }
        let archive = Archive::create(&self.archive)?;
        let cluster = self.cluster().await?;
        summary::load_heads(&archive, true).await?;
        let catalog = Catalog::of(&archive).await?;
        check_catalog(&archive, &catalog)?;
        let branch = Branch::of(&self.node, &cluster, &archive, &catalog, self.console).await?;
        let previous = self.previous(&archive, &catalog, &branch).await?;
        archive.put_bytes("oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#.into()).await?;
        let earlier = match self.since {
            Some(since) => Some(Listing::read(&self.node, &self.repository, Some(since), None).await?),
            None => None,
        };
        for _ in 0..ATTEMPTS {
            match self.write(&archive, &previous, earlier.as_ref()).await? {
                Some(written) => return self.finish(&archive, written, earlier, &cluster, &branch).await,
                None => {
                    self.console.warn("some images were deleted during the export; continuing with a later revision")
                }
            }
        }
        bail!("images kept being deleted during the export: run it again when fewer images are being deleted")
    }

    /// The id of the cluster; empty if this user may not see it.
    async fn cluster(&self) -> anyhow::Result<String> {
        let answer =
            self.node.open(Method::GET, "/api/v1/cluster", |request| request.timeout(api::RETRY_TIMEOUT)).await?;
        if answer.status() == StatusCode::FORBIDDEN {
            return Ok(String::new());
        }
        Ok(api::accepted(answer).await?.json::<ClusterStatus>().await?.cluster_id)
    }

    /// Reads the export before this one, and checks that this one may follow it.
    async fn previous(&self, archive: &Archive, catalog: &Catalog, branch: &Branch) -> anyhow::Result<Previous> {
        let Some(export) = &branch.previous else { return Ok(Previous::default()) };
        let index = archive.index_head(&export.path).await?;
        let is_same_branch = index.branch().is_none_or(|name| name == branch.name);
        let revision = if is_same_branch { export.id.revision } else { 0 };
        // An import uses the newest export, which must not lack what earlier ones have.
        ensure!(
            self.since.is_none() || catalog.has_images_elsewhere,
            "{archive} has exports already: run this without --after; it still writes only what is new"
        );
        let part = index.annotations.get(PART).filter(|part| ![ELSEWHERE, &self.repository].contains(&part.as_str()));
        if let Some(part) = part {
            bail!("{archive} has exports with --repository '{part}': use the same, or choose another directory");
        }
        let Outline { repositories, has_documents } = summary::outline(archive, &export.path).await?;
        ensure!(
            self.everything || !has_documents,
            "{archive} has exports with --everything: use it again, or choose another directory"
        );
        Ok(Previous { revision, repositories })
    }

    /// Writes what the archive lacks of the current revision, except the images in `earlier`. `None` if images were deleted
    /// in the meantime.
    async fn write(
        &self,
        archive: &Archive,
        previous: &Previous,
        earlier: Option<&Listing>,
    ) -> anyhow::Result<Option<UnindexedExport>> {
        let elsewhere: HashSet<(Digest, u64)> = earlier.into_iter().flat_map(Listing::contents).collect();
        let known = archive.blobs().await?;
        let target = ManifestTarget { archive, known: &known, elsewhere: earlier, console: self.console };
        // Before the images, so that a restored site never claims a later lead than that of its content.
        let roles = match self.everything {
            true => super::roles::fetch(&self.node).await.context("cannot read the roles of the follow documents")?,
            false => SiteRoles::default(),
        };
        let stale_before = self.node.stale_responses();
        let mut listing = Listing::read(&self.node, &self.repository, None, Some(&target)).await?;
        let is_stale = self.node.stale_responses() > stale_before;
        self.check_listing(archive, &listing, previous)?;
        if listing.is_torn {
            return Ok(None);
        }
        // Only administrators can export everything.
        if !self.everything {
            warn_of_unseen(previous, &listing, self.console);
        }
        let mark = lineage::ask_for_backup(&self.node).await?.mark.trim_end_matches(NEEDS_NOTES).to_owned();
        let is_needed = |blob: (Digest, u64)| !is_stored(&known, blob) && !elsewhere.contains(&blob);
        let needed: Vec<_> = listing.blobs.iter().filter(|(digest, (_, size))| is_needed((**digest, *size))).collect();
        drop(known);
        let needed_bytes = needed.iter().map(|(_, (_, size))| size).sum();
        let Some(lost_blobs) = blobs::copy(&self.node, archive, needed, needed_bytes, self.console).await? else {
            return Ok(None);
        };
        let notes = super::cache_notes::export(&self.node, archive, &listing.repositories(), self.everything).await?;
        listing.others.extend(notes);
        if self.everything {
            let entry = self.put_all_documents(archive, listing.revision, &roles).await?;
            listing.others.extend(entry);
        }
        let blocks = listing.blocks.iter().cloned().collect();
        listing.others.extend(self.put_with_tags(archive, BLOCKS, blocks).await?);
        // Another command may have deleted blobs that this one relied on.
        let present = archive.blobs().await?;
        let is_gone =
            |one: (Digest, u64)| !is_stored(&present, one) && !elsewhere.contains(&one) && !lost_blobs.contains(&one.0);
        ensure!(!listing.contents().any(is_gone), "blobs were deleted from {archive} during the export: run it again");
        let size_bytes = needed_bytes - lost_blobs.iter().map(|blob| listing.blobs[blob].1).sum::<u64>();
        Ok(Some(UnindexedExport { listing, lost_blobs, size_bytes, mark, is_stale }))
    }

    /// Writes the documents of a revision, and notes the passwords and tokens that have been revoked, and the roles of the site.
    async fn put_all_documents(
        &self,
        archive: &Archive,
        revision: u64,
        roles: &SiteRoles,
    ) -> anyhow::Result<Option<Descriptor>> {
        let mut texts = documents::texts(&self.node, None, Some(revision)).await?;
        let ended = super::revoked::fetch(&self.node).await.context("cannot read the revocations")?;
        let mut annotations = BTreeMap::new();
        if !ended.is_empty() {
            annotations.insert(ENDED.to_owned(), serde_json::to_string(&ended)?);
        }
        if !roles.roles.is_empty() {
            annotations.insert(ROLES.to_owned(), serde_json::to_string(roles)?);
        }
        if texts.is_empty() && !annotations.is_empty() {
            texts.push(NO_REVOCATIONS.to_owned());
        }
        let mut entry = self.put_with_tags(archive, DOCUMENTS, texts).await?;
        if let Some(entry) = &mut entry {
            entry.annotations.append(&mut annotations);
        }
        Ok(entry)
    }

    /// Writes documents, and notes the exported tags that have named the images of the blocks among them.
    async fn put_with_tags(
        &self,
        archive: &Archive,
        media_type: &str,
        texts: Vec<String>,
    ) -> anyhow::Result<Option<Descriptor>> {
        if texts.is_empty() {
            return Ok(None);
        }
        let names: HashSet<String> = texts.iter().filter_map(|text| Some(Block::parse(text).ok()?.name)).collect();
        let mut entry = archive.put_entry(media_type, crate::documents::join(texts).into()).await?;
        if names.is_empty() {
            return Ok(Some(entry));
        }
        let annotations = &mut entry.annotations;
        // A backup without them is better than none.
        let tags = self.node.get("/api/v1/blocks/tags").await;
        let BlockedTags { mut blocks } = tags.map(|(tags, _)| tags).unwrap_or_else(|error| {
            self.console.warn(&format!("warning: the tags that have named blocked images are left out: {error:#}"));
            BlockedTags::default()
        });
        let wanted = glob(&self.repository).context("invalid --repository")?;
        blocks.retain(|name, _| names.contains(name));
        blocks.values_mut().for_each(|tags| tags.retain(|tag| wanted.is_match(tag.repository.as_str())));
        annotations.insert(BLOCKED_TAGS.into(), serde_json::to_string(&blocks)?);
        // Without the times, the blocks count as made by this export.
        if let Ok((DocumentVersions { mut versions, .. }, _)) = self.node.get("/api/v1/documents").await {
            versions.retain(|version| {
                version.document.kind() == DocumentKind::Block && names.contains(version.document.name())
            });
            let times = BTreeMap::from_iter(versions.iter().map(|version| (version.document.name(), &version.time)));
            annotations.insert(BLOCK_TIMES.into(), serde_json::to_string(&times)?);
        }
        Ok(Some(entry))
    }

    /// Checks that the images may take the place of the previous export.
    fn check_listing(&self, archive: &Archive, listing: &Listing, previous: &Previous) -> anyhow::Result<()> {
        ensure!(
            listing.revision >= previous.revision,
            "{archive} has an export of revision {}, but this cluster only knows revision {}. If it has no quorum, it lacks \
             the newest changes: choose another directory",
            previous.revision,
            listing.revision
        );
        ensure!(!listing.is_empty() || self.repository == ALL, "no image matches {}", self.repository);
        ensure!(
            !listing.is_empty() || previous.repositories.is_empty(),
            "there are no images, but {archive} has some: check --url, or choose another directory"
        );
        Ok(())
    }

    /// Writes the indexes, after everything that they name, and deletes old exports.
    async fn finish(
        &self,
        archive: &Archive,
        UnindexedExport { listing, lost_blobs, size_bytes, mark, is_stale }: UnindexedExport,
        earlier: Option<Listing>,
        cluster: &str,
        branch: &Branch,
    ) -> anyhow::Result<Exported> {
        let mut origin = BTreeMap::from([
            (CLUSTER.to_owned(), cluster.to_owned()),
            (BRANCH.to_owned(), branch.name.clone()),
            (ANCESTORS.to_owned(), serde_json::to_string(&branch.ancestors)?),
            (MARK.to_owned(), mark),
        ]);
        if self.everything {
            origin.insert(EVERYTHING.to_owned(), "true".to_owned());
        }
        if is_stale {
            origin.insert(STALE.to_owned(), "true".to_owned());
        }
        let revision = listing.revision;
        let has_withheld = listing.has_withheld;
        let blobs = listing.blobs.len() - lost_blobs.len();
        let lost = listing.lost.iter().map(|(_, digest)| *digest).chain(lost_blobs).collect::<HashSet<_>>().len();
        // An import changes a tag only if it points at an image of an earlier export.
        if let Some(earlier) = earlier {
            put_index(archive, earlier, ELSEWHERE, origin.clone(), 0).await?;
        }
        let written = put_index(archive, listing, &self.repository, origin, lost).await?;
        self.console.say(&format!(
            "Exported revision {revision} with {}; wrote {}.",
            counted(blobs, "blob"),
            ByteSize(size_bytes)
        ));
        let pruned = match self.keep {
            Some(keep) if !is_stale => {
                Some(prune(archive, Some(&branch.name), keep, false, Some(&written), self.console).await?)
            }
            _ => None,
        };
        Ok(Exported { revision, blobs, written_bytes: size_bytes, lost, pruned, is_stale, has_withheld })
    }
}

/// Writes the index of an export, and its summary. `lost` is the number of blobs and manifests that could not be read.
/// Returns the path of the export.
async fn put_index(
    archive: &Archive,
    mut listing: Listing,
    part: &str,
    mut annotations: BTreeMap<String, String>,
    lost: usize,
) -> anyhow::Result<String> {
    let time = rfc3339(now().as_millis() as u64);
    // Both may be written within a millisecond.
    let suffix = if part == ELSEWHERE { "-elsewhere" } else { "" };
    let mut files = vec![file_name(&time, suffix)];
    annotations.extend([
        (CREATED.into(), time),
        (REVISION.into(), listing.revision.to_string()),
        (PART.into(), part.to_owned()),
        (LOST.into(), lost.to_string()),
    ]);
    if !listing.lost.is_empty() {
        let names: Vec<_> = listing.lost.iter().map(|(repository, digest)| format!("{repository}@{digest}")).collect();
        annotations.insert(LOST_MANIFESTS.into(), names.join(","));
    }
    let head = Index { schema_version: 2, media_type: OCI_INDEX.into(), manifests: Vec::new(), annotations };
    let contents = Contents {
        outline: Outline {
            repositories: listing.repositories(),
            has_documents: listing.others.iter().any(|entry| entry.media_type == DOCUMENTS),
        },
        digests: listing.contents().map(|(digest, _)| digest).collect(),
        manifests: listing.manifest_digests().collect(),
    };
    let blobs = std::mem::take(&mut listing.blobs);
    if part == ELSEWHERE {
        // The manifests that name them are elsewhere, too.
        listing.others.extend(blobs.into_iter().map(|(digest, (_, size))| Descriptor {
            media_type: BLOB.into(),
            digest,
            size,
            annotations: BTreeMap::new(),
        }));
    } else {
        check_not_overtaken(archive, &head, listing.revision).await?;
        files.push(INDEX.to_owned());
    }
    let mut versions = Vec::new();
    for file in &files {
        versions.push(archive.put_index(file, &head, listing.entries()).await?);
    }
    drop(listing);
    for (file, version) in files.iter().zip(versions) {
        if let Some(version) = version {
            summary::save(archive, file, &version, &head, &contents).await;
        }
    }
    Ok(files.swap_remove(0))
}

/// Fails if an export of a later revision has finished in the meantime.
async fn check_not_overtaken(archive: &Archive, head: &Index, revision: u64) -> anyhow::Result<()> {
    if let Ok(newest) = summary::current_head(archive, INDEX).await
        && newest.branch() == head.branch()
    {
        let newest = newest.revision().unwrap_or(0);
        ensure!(
            newest <= revision,
            "another export has written revision {newest} to {archive} in the meantime, so this one (revision {revision}) is \
             not needed"
        );
    }
    Ok(())
}

/// Refuses an archive whose owner is not known.
fn check_catalog(archive: &Archive, catalog: &Catalog) -> anyhow::Result<()> {
    ensure!(!catalog.is_foreign, "{archive} has images that are not from an export: choose another directory");
    if let Some(path) = catalog.damaged.keys().next() {
        ensure!(
            !catalog.exports.is_empty(),
            "{archive}/{path} is damaged, and no other index is left: choose another directory"
        );
    }
    Ok(())
}

/// Names the repositories that a user with limited rights no longer sees, because nothing else would reveal a lost right.
fn warn_of_unseen(previous: &Previous, listing: &Listing, console: &dyn Console) {
    let unseen = &previous.repositories - &listing.repositories();
    if let Some(first) = unseen.first() {
        console.warn(&format!(
            "warning: this export lacks {} of the repositories of the one before, such as {first}. Unless they were deleted, \
             this account may no longer pull them",
            unseen.len()
        ));
    }
}
