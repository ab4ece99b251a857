//! What a search across many images needs to know about one of them: its findings, its commits and how well it is scanned.

use std::collections::HashSet;
use std::sync::Arc;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use parking_lot::Mutex;

use super::Examiner;
use super::answers::{ListedFinding, WantedRows};
use super::attached_file::ReportList;
use super::attachments::{Attachments, PlacedFile};
use super::description::{certified_build, unscanned_platforms};
use super::search::Wanted;
use crate::registry::image::{Artifact, Companion};
use crate::registry::view::Repository;

/// The most findings of one image.
const FINDINGS_MAX: usize = 10_000;

/// The most memory for the tags of one repository, in bytes.
const TAG_BYTES_MAX: usize = 2 << 20;

/// How many tags are read at a time, and how often at most.
const TAGS_READ: usize = 1000;
const TAG_READS_MAX: usize = 200;

/// The most memory for findings that images share, in bytes.
const SHARED_MAX: usize = 16 << 20;

/// An image in brief. That of a repository's newest release also has the tags of the repository.
#[derive(Debug, Default)]
pub(crate) struct Synopsis {
    pub(crate) artifact: Artifact,
    pub(crate) description: String,
    /// The tag of the release.
    pub(crate) release: Option<Tag>,
    /// `None` if the image is not known.
    pub(crate) digest: Option<Digest>,
    /// The other current images of the release's repository.
    pub(crate) others: Vec<Arc<Synopsis>>,
    /// Its platforms, and their [`Examiner::scans_stamp`] before they were read.
    platforms: Vec<Digest>,
    scans_stamp: u64,
    /// One tag on each line, without those of attachments.
    pub(crate) tags: String,
    /// Whether the repository has more tags than fit into `tags`.
    pub(crate) has_more_tags: bool,
    /// The verified ones first.
    pub(crate) commits: Vec<SourceCommit>,
    /// The findings of the current scans. The verified ones come first, and then the worst.
    pub(crate) findings: Vec<Arc<ListedFinding>>,
    pub(crate) coverage: ScanCoverage,
    /// Whether some platform only has scans that no signer vouches for.
    pub(crate) is_unverified: bool,
    /// Whether something could not be read. Another attempt may find more.
    pub(crate) is_partly_read: bool,
    /// Whether a cache has not fetched its configuration yet, whose labels may say more.
    pub(super) awaits_config: bool,
    /// The memory of the findings that are not among the [`SharedFindings`], in bytes.
    unshared_bytes: usize,
}

/// A commit that an image is said to be built from.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SourceCommit {
    /// In lower case.
    pub(crate) id: String,
    /// Whether a label names it, and not an attachment.
    pub(crate) is_label: bool,
    /// Whether a signer of this registry vouches for it.
    pub(crate) is_verified: bool,
}

/// How much of an image its scans cover.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) enum ScanCoverage {
    /// No scan is expected, as for a chart or a repository without tags.
    #[default]
    NoImage,
    Unscanned,
    /// There may be more findings, for this reason.
    Incomplete(String),
    Complete,
}

impl Synopsis {
    /// The synopsis of an image about which nothing can be found out.
    pub(crate) fn unknown(reason: &str) -> Self {
        Self { coverage: ScanCoverage::Incomplete(reason.to_owned()), ..Self::default() }
    }

    /// The synopsis of an image whose records cannot be read now.
    pub(super) fn unreadable() -> Self {
        Self { is_partly_read: true, ..Self::unknown("its records could not be read") }
    }

    /// The memory that it uses, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let commits: usize = self.commits.iter().map(|commit| size_of::<SourceCommit>() + commit.id.len()).sum();
        let findings = size_of_val(self.findings.as_slice()) + self.unshared_bytes;
        size_of::<Self>()
            + self.description.len()
            + self.tags.capacity()
            + commits
            + findings
            + size_of_val(self.platforms.as_slice())
            + self.others.iter().map(|other| other.bytes()).sum::<usize>()
    }
}

/// Keeps each finding once. Images with the same base have mostly the same findings, and copies would not fit into memory.
#[derive(Default)]
pub(super) struct SharedFindings(Mutex<FindingSet>);

#[derive(Default)]
struct FindingSet {
    all: HashSet<Arc<ListedFinding>>,
    bytes: usize,
}

impl SharedFindings {
    /// Gives findings to a synopsis. Those for which there is no room here count towards the size of the synopsis.
    fn share(&self, findings: Vec<ListedFinding>, synopsis: &mut Synopsis) {
        let mut set = self.0.lock();
        if set.bytes >= SHARED_MAX && !findings.is_empty() {
            set.all.retain(|finding| Arc::strong_count(finding) > 1);
            set.bytes = set.all.iter().map(|finding| bytes_of(finding)).sum();
        }
        synopsis.findings.reserve_exact(findings.len());
        for finding in findings {
            if let Some(known) = set.all.get(&finding) {
                synopsis.findings.push(known.clone());
                continue;
            }
            let finding = Arc::new(finding);
            if set.bytes < SHARED_MAX {
                set.bytes += bytes_of(&finding);
                set.all.insert(finding.clone());
            } else {
                synopsis.unshared_bytes += bytes_of(&finding);
            }
            synopsis.findings.push(finding);
        }
    }
}

fn bytes_of(finding: &ListedFinding) -> usize {
    let ListedFinding { id, aliases, package, version, fixed, .. } = finding;
    size_of::<ListedFinding>() + id.len() + aliases.len() + package.len() + version.len() + fixed.len()
}

impl Examiner {
    /// Whether the scanner's results are still those that a synopsis was made from.
    pub(super) fn has_same_scans(&self, synopsis: &Synopsis) -> Result<bool, StorageError> {
        for image in std::iter::once(synopsis).chain(synopsis.others.iter().map(Arc::as_ref)) {
            if !image.platforms.is_empty() && self.scans_stamp(&image.platforms)? != image.scans_stamp {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads the newest release of a repository, and its tags.
    pub(super) fn release_synopsis(&self, repository: &Repository) -> Result<Synopsis, StorageError> {
        let current = self.current_tags(repository)?;
        let Some((tag, record)) = current.release else { return Ok(Synopsis::default()) };
        let mut synopsis = self.image_synopsis(Some(repository.name()), record.digest)?;
        synopsis.release = Some(tag);
        for (tag, record) in current.others {
            let other = self.image_synopsis(Some(repository.name()), record.digest)?;
            synopsis.is_partly_read |= other.is_partly_read;
            synopsis.others.push(Arc::new(Synopsis { release: Some(tag), ..other }));
        }
        let mut after = None::<Tag>;
        for _ in 0..TAG_READS_MAX {
            let mut tags = repository.tags(after.as_ref().map(Tag::as_str), TAGS_READ)?;
            for tag in tags.iter().filter(|tag| Companion::of(tag).is_none()) {
                synopsis.tags.push_str(tag.as_str());
                synopsis.tags.push('\n');
            }
            synopsis.has_more_tags = tags.len() == TAGS_READ;
            if !synopsis.has_more_tags || synopsis.tags.len() >= TAG_BYTES_MAX {
                break;
            }
            after = tags.pop();
        }
        synopsis.tags.shrink_to_fit();
        Ok(synopsis)
    }

    /// Reads an image. Without a `repository`, the image is in another registry.
    pub(super) fn image_synopsis(
        &self,
        repository: Option<&RepositoryName>,
        image: Digest,
    ) -> Result<Synopsis, StorageError> {
        let mut platforms = vec![image];
        if let Some(manifests) = repository.and_then(|repository| self.image_manifests(repository, &image).ok()) {
            platforms = manifests.platforms.iter().map(|part| part.digest).collect();
        }
        let scans_stamp = self.scans_stamp(&platforms)?;
        let mut found = self.attachments(repository, image, Wanted::Newest);
        let wanted = WantedRows { findings: Some(String::new()), packages: None, limit: FINDINGS_MAX };
        let findings = self.findings(&mut found, &wanted);
        let mut synopsis = Synopsis {
            digest: Some(image),
            platforms,
            scans_stamp,
            commits: attested_commits(&found),
            ..Synopsis::default()
        };

        let mut is_here = false;
        if let Some(repository) = repository.filter(|repository| self.sees(repository)) {
            is_here = self.registry().manifest(repository, &image)?.is_some();
            let about = self.about(repository, &image);
            synopsis.artifact = about.artifact;
            synopsis.description = about.description;
            let outlines = self.outlines(repository, &image);
            synopsis.is_partly_read = about.is_partly_read || outlines.is_partly_read;
            synopsis.awaits_config = outlines.awaits_config;
            for outline in outlines.all {
                if let Some(build) = &outline.build {
                    let id = build.commit.to_lowercase();
                    add_commit(&mut synopsis.commits, SourceCommit { id, is_label: true, is_verified: false });
                }
            }
        }

        let scans = Vec::from_iter(found.all.iter().filter(|placed| placed.has_current_findings));
        let platforms = Vec::from_iter(found.platforms.iter().map(|part| part.digest));
        let unscanned = unscanned_platforms(&found);
        synopsis.coverage = if let Some(gap) = found.gap(ReportList::Findings, &platforms) {
            ScanCoverage::Incomplete(gap)
        } else if scans.is_empty() && is_here && !matches!(synopsis.artifact, Artifact::Image) {
            ScanCoverage::NoImage
        } else if scans.is_empty() {
            ScanCoverage::Unscanned
        } else if findings.has_more {
            ScanCoverage::Incomplete(format!("it has more than {FINDINGS_MAX} findings"))
        } else if !unscanned.is_empty() {
            ScanCoverage::Incomplete(format!("there is no complete scan for {}", unscanned.join(", ")))
        } else if !is_here {
            ScanCoverage::Incomplete("it is not stored here, so its scans may not cover all its platforms".to_owned())
        } else {
            ScanCoverage::Complete
        };
        synopsis.is_unverified = platforms.iter().any(|platform| has_only_unverified(&scans, platform));
        synopsis.is_partly_read |= found.unread.is_some() || !self.has_time();
        self.shared.synopses.findings.share(findings.rows, &mut synopsis);
        Ok(synopsis)
    }
}

/// Whether a platform has scans, but no complete one that a signer vouches for.
fn has_only_unverified(scans: &[&PlacedFile], platform: &Digest) -> bool {
    let has_unverified = scans.iter().any(|scan| !scan.file.is_verified() && scan.platforms.contains(platform));
    has_unverified && !scans.iter().any(|scan| scan.file.is_verified() && scan.covers(platform))
}

/// The commits in records of builds and in the certificates of signatures, the verified ones first.
fn attested_commits(found: &Attachments) -> Vec<SourceCommit> {
    let mut commits = Vec::new();
    for PlacedFile { file, .. } in found.all.iter().filter(|placed| placed.file.objection.is_none()) {
        let reported = file.report.as_ref().and_then(|report| report.build.clone());
        if let Some(build) = reported.or_else(|| certified_build(file)) {
            let id = build.commit.to_lowercase();
            add_commit(&mut commits, SourceCommit { id, is_label: false, is_verified: file.is_verified() });
        }
    }
    commits
}

fn add_commit(commits: &mut Vec<SourceCommit>, commit: SourceCommit) {
    if !commit.id.is_empty() && commits.iter().all(|known| known.id != commit.id) {
        commits.push(commit);
    }
}
