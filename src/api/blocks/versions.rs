//! The images that a tag has named, and which of them to block.

use flotilla_raft::{Registry, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use crate::registry::image::ImageGraph;
use crate::values::timestamp::rfc3339;

/// The most versions of a tag that are read.
const HISTORY_MAX: usize = 10_000;

/// An image that a tag names, or has named.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PlannedVersion {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    /// When the tag first named it here, in RFC 3339 format; null if only the upstream or a pod knows it.
    pub(crate) since: Option<String>,
    /// Whether the tag names it now.
    pub(crate) current: bool,
    /// Whether it is part of the block.
    pub(crate) blocked: bool,
}

/// Which versions to block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum VersionChoice {
    All,
    Current,
    /// The versions that the tag first named at this time or later, in RFC 3339 format.
    Since(String),
}

/// The versions of a tag, the newest first.
#[derive(Debug, Default)]
pub(super) struct Versions(pub(super) Vec<PlannedVersion>);

impl Versions {
    /// The versions in the history of a tag, and the manifests that its pods `run`. Does blocking I/O.
    pub(super) fn stored(
        registry: &Registry,
        repository: &RepositoryName,
        tag: &Tag,
        run: &[Digest],
    ) -> Result<Self, StorageError> {
        let mut versions = Self::default();
        for (number, (_, version)) in registry.tag_history(repository, tag, None, HISTORY_MAX)?.into_iter().enumerate()
        {
            let Some(digest) = version.digest else { continue };
            // A release that the tag has returned to is as old as its first time.
            let found = versions.entry(digest);
            found.since = Some(rfc3339(version.time_ms));
            found.current |= number == 0;
        }
        for digest in run {
            let stored = ImageGraph::new(registry, repository).with_deleted().record(digest)?;
            let found = versions.entry(*digest);
            found.since = found.since.take().or(stored.map(|record| rfc3339(record.time_ms)));
        }
        Ok(versions)
    }

    /// The version with this digest, which is added if necessary.
    pub(super) fn entry(&mut self, digest: Digest) -> &mut PlannedVersion {
        let position = self.0.iter().position(|version| version.digest == digest).unwrap_or_else(|| {
            self.0.push(PlannedVersion { digest, since: None, current: false, blocked: false });
            self.0.len() - 1
        });
        &mut self.0[position]
    }

    /// Sets the version that the tag names now; `None` if that is not known.
    pub(super) fn set_current(&mut self, digest: Option<Digest>) {
        self.0.iter_mut().for_each(|version| version.current = false);
        if let Some(digest) = digest {
            self.entry(digest).current = true;
            self.0.sort_by_key(|version| !version.current);
        }
    }

    /// Marks the versions to block. A version without a date is not known to be older than any time.
    pub(super) fn choose(&mut self, choice: &VersionChoice) {
        for version in &mut self.0 {
            version.blocked = match choice {
                VersionChoice::All => true,
                VersionChoice::Current => version.current,
                VersionChoice::Since(time) => version.since.as_ref().is_none_or(|since| since >= time),
            };
        }
    }

    /// The digests of the versions that are to be blocked, or of the others.
    pub(super) fn digests(&self, blocked: bool) -> impl Iterator<Item = Digest> {
        self.0.iter().filter(move |version| version.blocked == blocked).map(|version| version.digest)
    }
}
