//! What a registry holds. Reading it is no pull, and fetches nothing.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use serde::Deserialize;

use super::names::{Blob, Manifest, Reference, Repository, Tag};
use crate::client::Client;

/// A manifest in a repository.
pub(super) type Place = (Repository, Manifest);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Inventory {
    pub(super) tags: BTreeMap<(Repository, Tag), Tagged>,
    /// The revision at which each tag last moved. Unlike its place among the pushes, an undo does not bring that back.
    pub(super) revisions: BTreeMap<(Repository, Tag), u64>,
    pub(super) manifests: BTreeSet<Place>,
    /// Deleted manifests that are kept for history.
    pub(super) former: BTreeSet<Place>,
    pub(super) blobs: BTreeSet<(Repository, Blob)>,
    /// The blocked manifests, by the image that was named in the command.
    pub(super) blocks: BTreeMap<String, BTreeSet<Manifest>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tagged {
    pub(super) pushed: Option<String>,
    pub(super) rank: u64,
    pub(super) manifest: Manifest,
}

/// `GET /api/v1/images`
#[derive(Deserialize)]
pub(super) struct Listing {
    tags: Vec<ListedTag>,
    pub(super) manifests: Vec<ListedManifest>,
}

#[derive(Deserialize)]
struct ListedTag {
    repository: String,
    tag: String,
    digest: String,
    pushed: Option<String>,
    revision: u64,
    rank: Option<u64>,
}

#[derive(Deserialize)]
pub(super) struct ListedManifest {
    repository: String,
    digest: String,
    pub(super) blobs: Vec<ListedBlob>,
}

#[derive(Deserialize)]
pub(super) struct ListedBlob {
    pub(super) digest: String,
}

#[derive(Deserialize)]
struct BlockDocument {
    image: String,
    digests: Vec<String>,
}

impl Listing {
    pub(super) async fn read(client: &Client) -> Result<Self> {
        let reply = client.get("/api/v1/images").await?.expect(&[200])?;
        ensure!(reply.header("link").is_none(), "the list of images has more than one page");
        Ok(serde_json::from_slice(&reply.body)?)
    }
}

impl Inventory {
    /// Reads it. No request lists deleted manifests and unused blobs, so those of `earlier` are looked up.
    pub(super) async fn read(client: &Client, earlier: &Self) -> Result<Self> {
        let listing = Listing::read(client).await?;
        let mut found = Self::default();
        for ListedTag { repository, tag, digest, pushed, revision, rank } in listing.tags {
            let tagged = Tagged { pushed, rank: rank.unwrap_or(revision), manifest: Manifest::with_digest(&digest)? };
            let name = (repository.parse()?, Tag::with_text(&tag)?);
            found.tags.insert(name, tagged);
            found.revisions.insert(name, revision);
        }
        for ListedManifest { repository, digest, blobs } in listing.manifests {
            let repository = repository.parse()?;
            found.manifests.insert((repository, Manifest::with_digest(&digest)?));
            for blob in blobs {
                found.blobs.insert((repository, Blob::with_digest(&blob.digest)?));
            }
        }
        for text in block_documents(client).await? {
            let BlockDocument { image, digests } = serde_saphyr::from_str(&text)?;
            let manifests = digests.iter().map(|digest| Manifest::with_digest(digest)).collect::<Result<Vec<_>>>()?;
            found.blocks.entry(image).or_default().extend(manifests);
        }
        for place in earlier.manifests.union(&earlier.former).filter(|place| !found.manifests.contains(place)) {
            if is_former(client, *place).await? {
                found.former.insert(*place);
            }
        }
        // Asking for a blob of a cached repository would fetch it.
        found.blobs.extend(earlier.blobs.iter().filter(|(repository, _)| !repository.is_cached()));
        Ok(found)
    }

    /// Downloads all blobs, and forgets those that are not served.
    pub(super) async fn verify_blobs(&mut self, client: &Client) -> Result<()> {
        for (repository, blob) in self.blobs.clone() {
            let reply = client.get(&format!("/v2/{repository}/blobs/{}", blob.piece().digest)).await?;
            if reply.status != 200 || reply.body != blob.piece().bytes {
                self.blobs.remove(&(repository, blob));
            }
        }
        Ok(())
    }

    pub(super) fn tag(&self, repository: Repository, tag: Tag) -> Option<Manifest> {
        self.tags.get(&(repository, tag)).map(|tagged| tagged.manifest)
    }

    /// The manifest that a name stands for, whether or not it is here.
    pub(super) fn resolve(&self, name: Reference) -> Option<Manifest> {
        name.manifest.or_else(|| self.tag(name.repository, name.tag?))
    }

    pub(super) fn is_tagged(&self, (repository, manifest): Place) -> bool {
        self.tags.iter().any(|((of, _), tagged)| *of == repository && tagged.manifest == manifest)
    }

    /// Whether a manifest is here with all its blobs.
    pub(super) fn has_whole(&self, (repository, manifest): Place) -> bool {
        self.manifests.contains(&(repository, manifest))
            && manifest.blobs().into_iter().all(|blob| self.blobs.contains(&(repository, blob)))
    }

    /// Whether a manifest is here, or can be restored.
    pub(super) fn keeps(&self, place: Place) -> bool {
        self.manifests.contains(&place) || self.former.contains(&place)
    }

    /// Whether an index that is here, or can be restored, lists a manifest.
    pub(super) fn is_listed(&self, (repository, manifest): Place) -> bool {
        self.manifests.union(&self.former).any(|(of, index)| *of == repository && index.children().contains(&manifest))
    }

    /// Whether an index that is not deleted names a manifest.
    pub(super) fn is_part(&self, (repository, manifest): Place) -> bool {
        self.manifests.iter().any(|(of, index)| *of == repository && index.children().contains(&manifest))
    }

    /// A manifest and those that the indexes here show to be inside it.
    pub(super) fn tree(&self, (repository, manifest): Place) -> BTreeSet<Manifest> {
        manifest.tree_through(&|index| self.manifests.contains(&(repository, index)))
    }

    pub(super) fn blocked(&self) -> BTreeSet<Manifest> {
        self.blocks.values().flatten().copied().collect()
    }

    /// The tags of a repository that people chose, the newest first.
    pub(super) fn releases(&self, repository: Repository) -> Vec<Tag> {
        let mut tags: Vec<_> =
            self.tags.iter().filter(|((of, tag), _)| *of == repository && matches!(tag, Tag::Release(_))).collect();
        tags.sort_by_key(|((_, tag), tagged)| (&tagged.pushed, tagged.rank, tag));
        tags.into_iter().rev().map(|((_, tag), _)| *tag).collect()
    }
}

async fn block_documents(client: &Client) -> Result<Vec<String>> {
    let list = client.get("/api/v1/documents").await?.expect(&[200])?.json();
    let names = list["versions"].as_array().into_iter().flatten().filter_map(|version| version["document"].as_str());
    let mut texts = Vec::new();
    for name in names.filter(|name| name.starts_with("block/")) {
        texts.push(client.get(&format!("/api/v1/documents/{name}")).await?.expect(&[200])?.text());
    }
    Ok(texts)
}

async fn is_former(client: &Client, (repository, manifest): Place) -> Result<bool> {
    let uses = client.get(&format!("/api/v1/gc/blobs/{}", manifest.digest())).await?.expect(&[200, 404])?.json();
    let mut uses = uses["repositories"].as_array().into_iter().flatten();
    Ok(uses.any(|one| one["repository"] == repository.to_string() && !one["former_manifest"].is_null()))
}
