//! Tags that name or have named a blocked image, so that machines may have it under them. The state knows them from its history.
//! A backup has none, so it lists them, and an import writes them into the block.

use std::fmt;

use flotilla_raft::{RepositoryName, Tag};
use serde::{Deserialize, Serialize};

/// `REPOSITORY:TAG` in this registry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct FormerTag {
    pub(crate) repository: RepositoryName,
    pub(crate) tag: Tag,
}

impl TryFrom<String> for FormerTag {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let parsed = || {
            let (repository, tag) = text.split_once(':')?;
            Some(Self { repository: repository.parse().ok()?, tag: tag.parse().ok()? })
        };
        parsed().ok_or_else(|| format!("{text:.300} must be REPOSITORY:TAG, without a registry or a digest"))
    }
}

impl From<FormerTag> for String {
    fn from(name: FormerTag) -> Self {
        name.to_string()
    }
}

impl fmt::Display for FormerTag {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.repository, self.tag)
    }
}
