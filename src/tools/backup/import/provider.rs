//! Reads manifests and blobs from an archive or from another registry.

use std::collections::HashSet;
use std::{fmt, io};

use bytes::Bytes;
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::client::api::Failure;
use crate::tools::backup::other_registry::OtherRegistry;
use crate::tools::backup::store::Archive;

/// Where the images come from.
pub(super) enum Provider {
    /// An archive, with the digests of its blobs.
    Archive(Archive, HashSet<Digest>),
    Registry(Box<OtherRegistry>),
}

impl Provider {
    /// Whether it has a blob for this repository.
    pub(super) async fn has_blob(&self, repository: &RepositoryName, digest: &Digest) -> anyhow::Result<bool> {
        match self {
            Self::Archive(_, blobs) => Ok(blobs.contains(digest)),
            Self::Registry(registry) => registry.has_blob(repository, digest).await,
        }
    }

    /// Whether it should have a blob.
    pub(super) fn may_have(&self, digest: &Digest) -> bool {
        match self {
            Self::Archive(_, blobs) => blobs.contains(digest),
            Self::Registry(_) => true,
        }
    }

    pub(super) async fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> anyhow::Result<Bytes> {
        match self {
            Self::Archive(archive, _) => archive.manifest(digest).await,
            Self::Registry(registry) => registry.manifest(repository, digest).await,
        }
    }

    pub(super) async fn blob(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<BoxStream<'static, io::Result<Bytes>>>, Failure> {
        match self {
            Self::Archive(_, blobs) if !blobs.contains(digest) => Ok(None),
            Self::Archive(archive, _) => {
                let bytes = archive.blob(digest).await.map_err(Failure::Temporary)?;
                Ok(Some(bytes.map_err(io::Error::other).boxed()))
            }
            Self::Registry(registry) => registry.blob(repository, digest).await.map_err(Failure::Final),
        }
    }
}

impl fmt::Display for Provider {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Archive(archive, _) => archive.fmt(out),
            Self::Registry(registry) => registry.fmt(out),
        }
    }
}
