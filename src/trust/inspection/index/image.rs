//! What the index knows about one image.

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use roaring::RoaringBitmap;
use serde::{Deserialize, Serialize};

use crate::registry::image::{Artifact, Platform};
use crate::trust::inspection::attached_file::ReportList;
use crate::trust::inspection::outline::NamedBase;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// For how long the reports of an image without a tag are kept after a search has seen it run.
const RUN_KEPT_MS: u64 = 7 * DAY_MS;

/// About how much memory an image, a platform and a report need beside their lists and their types' sizes, in bytes.
const SMALL_TEXTS_BYTES: usize = 100;

/// A manifest in a repository. Without one, the image is in another registry.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct ImageKey {
    pub(super) repository: Option<RepositoryName>,
    pub(super) digest: Digest,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct IndexedImage {
    pub(super) inputs: ImageInputs,
    /// The entry reflects all changes up to this revision; 0 if it may be outdated.
    pub(super) checked_revision: u64,
    /// When a search last saw it run, in milliseconds since the Unix epoch.
    pub(super) ran_ms: u64,
    /// When it was added to its repository, in milliseconds since the Unix epoch; `None` if it is not stored here.
    pub(super) stored_ms: Option<u64>,
    pub(super) artifact: Artifact,
    pub(super) description: String,
    pub(super) platforms: Vec<IndexedPlatform>,
    /// The bases that its annotations name.
    pub(super) named_bases: Vec<NamedBase>,
    pub(super) commits: Vec<IndexedCommit>,
    /// `None` if it has no tag and does not run. Then it can still be the base of other images.
    pub(super) reports: Option<Vec<IndexedReport>>,
    /// Why platforms or layers may be missing.
    pub(super) unread_manifests: Option<String>,
    /// Why reports may be missing.
    pub(super) unread_reports: Option<String>,
    /// Whether a cache has not fetched its configuration yet.
    pub(super) awaits_config: bool,
    /// The memory of the rows that no other image had before, in bytes.
    pub(super) new_row_bytes: usize,
}

/// What an entry was made from.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ImageInputs {
    /// The manifests of the image and of its attachments, by `digest_key`.
    pub(super) manifests: Vec<u64>,
    /// Changes whenever reading the image again could give another result.
    pub(super) stamp: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct IndexedPlatform {
    pub(super) digest: Digest,
    pub(super) platform: Option<Platform>,
    pub(super) is_stored: bool,
    /// By `digest_key`, as they are stored and uncompressed. Some clients compress the layers of a base anew.
    pub(super) layers: Vec<u64>,
    pub(super) uncompressed_layers: Vec<u64>,
    /// The number of steps in its history.
    pub(super) steps: usize,
    /// Why the scanner's result is incomplete.
    pub(super) scan_gap: Option<String>,
}

/// Where something is written. That decides who may see it.
#[derive(Serialize, Deserialize)]
pub(super) enum Origin {
    /// The labels or annotations of the image.
    Label,
    Attachment {
        repository: RepositoryName,
        manifest: Digest,
    },
    Scanner,
}

#[derive(Serialize, Deserialize)]
pub(super) struct IndexedCommit {
    /// In lower case.
    pub(super) id: String,
    pub(super) origin: Origin,
    pub(super) is_verified: bool,
}

/// A report that counts, or that cannot be read.
#[derive(Serialize, Deserialize)]
pub(super) struct IndexedReport {
    pub(super) origin: Origin,
    /// The platforms that it may describe, by their positions.
    pub(super) platforms: Vec<usize>,
    /// Whether it is certain to describe all of its only platform.
    pub(super) is_whole: bool,
    /// The platform that it names.
    pub(super) stated_platform: Option<Platform>,
    pub(super) signers: Vec<String>,
    pub(super) time_ms: u64,
    pub(super) database_ms: Option<u64>,
    pub(super) is_undated: bool,
    pub(super) findings: IndexedList,
    /// The rows include the packages of the findings, which are in the image even if no report lists all packages.
    pub(super) packages: IndexedList,
}

/// The findings or the packages of a report.
#[derive(Serialize, Deserialize)]
pub(super) struct IndexedList {
    /// Whether the report has this list, and no newer report has replaced it.
    pub(super) is_current: bool,
    /// Why it may lack something.
    pub(super) gap: Option<String>,
    pub(super) rows: RoaringBitmap,
}

impl IndexedReport {
    pub(super) fn list(&self, list: ReportList) -> &IndexedList {
        match list {
            ReportList::Findings => &self.findings,
            ReportList::Packages => &self.packages,
        }
    }

    pub(super) fn is_verified(&self) -> bool {
        !self.signers.is_empty()
    }

    /// The latest time at which the database of a scan can have been built, in milliseconds since the Unix epoch.
    pub(super) fn knowledge_ms(&self) -> u64 {
        self.database_ms.unwrap_or(self.time_ms)
    }

    fn bytes(&self) -> usize {
        // In memory, a bitmap has more overhead for each range of numbers than in a file.
        let list_bytes = |list: &IndexedList| {
            let ranges = list.rows.statistics().n_containers as usize;
            list.rows.serialized_size() + 40 * ranges + list.gap.as_ref().map_or(0, String::len)
        };
        size_of::<Self>() + SMALL_TEXTS_BYTES + list_bytes(&self.findings) + list_bytes(&self.packages)
    }
}

impl IndexedImage {
    /// About how much memory it uses, without the rows.
    pub(super) fn bytes(&self) -> usize {
        let mut bytes = size_of::<(ImageKey, Self)>() + SMALL_TEXTS_BYTES + self.description.len();
        bytes += size_of_val(self.inputs.manifests.as_slice());
        for platform in &self.platforms {
            let layers = platform.layers.len() + platform.uncompressed_layers.len();
            bytes += size_of_val(platform) + SMALL_TEXTS_BYTES + layers * size_of::<u64>();
        }
        bytes += self.named_bases.iter().map(|base| size_of_val(base) + base.name.len()).sum::<usize>();
        bytes += self.commits.iter().map(|commit| size_of_val(commit) + commit.id.len()).sum::<usize>();
        bytes + self.reports.iter().flatten().map(IndexedReport::bytes).sum::<usize>()
    }

    /// Whether something could not be read. Another attempt may find more.
    pub(super) fn is_partly_read(&self) -> bool {
        self.unread_manifests.is_some() || self.unread_reports.is_some()
    }

    pub(super) fn has_run_lately(&self, now_ms: u64) -> bool {
        now_ms < self.ran_ms + RUN_KEPT_MS
    }

    /// Whether the worker should hear again that it runs.
    pub(super) fn should_renew_run(&self, now_ms: u64) -> bool {
        now_ms >= self.ran_ms + DAY_MS
    }
}

/// The same numbers in as little memory as possible.
pub(super) fn compacted(numbers: &RoaringBitmap) -> RoaringBitmap {
    let mut optimized = numbers.clone();
    optimized.optimize();
    // A copy has no spare capacity.
    optimized.clone()
}
