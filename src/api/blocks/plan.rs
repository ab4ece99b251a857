//! What operators are told before they block an image.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::places::BlockedPlace;
use super::versions::PlannedVersion;
use crate::documents::block::Block;
use crate::documents::former_tag::FormerTag;

/// What blocking an image means.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct BlockPlan {
    /// The name of the image for the document.
    pub(crate) image: String,
    /// The manifests to block: the chosen versions of a tag, everything below them, and what is blocked already.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    pub(crate) digests: BTreeSet<Digest>,
    /// The platforms of those among them that an index lists.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = BTreeMap<String, String>))]
    pub(crate) platforms: BTreeMap<Digest, String>,
    /// For the document: the former tags of restored blocks with some of the same manifests, which the history lacks.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    pub(crate) former_tags: BTreeSet<FormerTag>,
    /// Whether the document has to stop the tag whatever it names, because its upstream has not said what that is.
    #[serde(default)]
    pub(crate) unresolved: bool,
    /// Whether only some versions or platforms were asked for.
    #[serde(default)]
    pub(crate) narrowed: bool,
    /// The images that the tag has named, the newest first.
    #[serde(default)]
    pub(crate) versions: Vec<PlannedVersion>,
    /// Why the block would not stop the image, and what to do; null if it would.
    pub(crate) incomplete: Option<String>,
    /// Where they are stored, and the indexes that list them.
    pub(crate) places: Vec<BlockedPlace>,
    /// The workloads that use them, and the number of pods in each namespace.
    pub(crate) used_by: Vec<String>,
    /// Some of these pods, as `NAMESPACE/NAME`.
    #[serde(default)]
    pub(crate) pods: Vec<String>,
    /// Why new pods may start on worker nodes that have the image; null if the webhooks deny them.
    pub(crate) pods_not_stopped: Option<String>,
    /// What a block cannot stop.
    pub(crate) gaps: Vec<String>,
    /// What else the block leads to.
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
    /// In the CLI: the revision in the header of the response.
    #[serde(skip)]
    pub(crate) revision: u64,
}

impl BlockPlan {
    /// The document for this plan.
    pub(crate) fn block(&self, reason: &str) -> Block {
        let mut block = Block::new(&self.image, reason, &self.digests, self.unresolved);
        block.add_former_tags(self.former_tags.iter().cloned());
        block
    }

    /// Adds a reason to [`BlockPlan::incomplete`].
    pub(super) fn add_incomplete(&mut self, reason: String) {
        self.incomplete =
            Some(self.incomplete.take().map_or(reason.clone(), |first| format!("{first}. Also, {reason}")));
    }
}
