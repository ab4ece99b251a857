//! The arguments that name a tag.

use std::fmt;
use std::str::FromStr;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;

use crate::cli::image_names;
use crate::client::api::Node;
use crate::registry::image::{ImageName, Pointer};

/// A tag as it was typed: perhaps after a host, and before a digest.
#[derive(Debug, Clone)]
pub(super) struct TagArgument {
    pub(super) image: ImageName,
    tag: Tag,
}

/// A tag of a repository.
pub(super) struct TagName {
    pub(super) repository: RepositoryName,
    pub(super) tag: Tag,
    /// The digest after the tag. A command only changes the tag if it points at this.
    pub(super) expected: Option<Digest>,
}

impl FromStr for TagArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::of(image_names::local(text)?).ok_or_else(|| "must have the form repository:tag".to_owned())
    }
}

impl TagArgument {
    /// `None` if the name has no tag.
    pub(super) fn of(image: ImageName) -> Option<Self> {
        let tag = image.tag.clone()?;
        Some(Self { image, tag })
    }

    /// The tag, for a command that only reads it.
    pub(super) async fn resolve(&self, node: &Node) -> anyhow::Result<TagName> {
        self.in_repository(node, image_names::repository(node, &self.image).await?).await
    }

    /// The tag, for a command that changes or deletes it.
    pub(super) async fn resolve_to_change(&self, node: &Node) -> anyhow::Result<TagName> {
        self.in_repository(node, image_names::repository_to_change(node, &self.image).await?).await
    }

    async fn in_repository(&self, node: &Node, repository: RepositoryName) -> anyhow::Result<TagName> {
        let expected = match self.image.digest {
            Some(Pointer::Digest(digest)) => Some(digest),
            Some(_) => Some(image_names::resolve(node, &self.image).await?.digest),
            None => None,
        };
        Ok(TagName { repository, tag: self.tag.clone(), expected })
    }
}

impl TagName {
    /// The beginning of the paths for this tag in the API.
    pub(super) fn path(&self) -> String {
        format!("/api/v1/repositories/{}/tags/{}", self.repository, self.tag)
    }
}

impl fmt::Display for TagName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.repository, self.tag)
    }
}
