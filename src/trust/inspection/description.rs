//! The description of an image that clients receive.

use flotilla_raft::Tag;
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use super::Examiner;
use super::answers::{ListedFinding, ListedPackage, WantedRows};
use super::attached_file::{AttachedFile, ReportList};
use super::attachments::{Attachments, PlacedFile};
use super::index::Lineage;
use super::search::Wanted;
use super::summary::{ImageSummary, platform_name};
use crate::documents::demand::{APPROVAL, short_type};
use crate::registry::image::TITLE;
use crate::registry::view::Repository;
use crate::trust::scans::{Build, SeverityCounts};
use crate::trust::signatures::formats::Layer;
use crate::values::timestamp::rfc3339;

/// The most tags of an image that are named.
const TAGS_MAX: usize = 20;

/// The most characters of the name of a file.
const TITLE_MAX: usize = 200;

/// What is known about an image.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Inspection {
    pub(crate) repository: String,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    /// Up to 20 of its tags.
    pub(crate) tags: Vec<String>,
    /// `image`, `Helm chart`, `model` or `other`.
    pub(crate) kind: String,
    /// From its annotations or labels; empty if it has none.
    pub(crate) description: String,
    pub(crate) platforms: Vec<String>,
    /// The size of its blobs for all platforms, in bytes; null if its manifest is very large.
    pub(crate) bytes: Option<u64>,
    /// When its tag was last pushed, or else the image itself, in RFC 3339 format.
    pub(crate) pushed: String,
    /// Who pushed its tag. Empty for a digest, and for clients that have not logged in.
    pub(crate) pushed_by: String,
    /// The block that stops it or one of its platforms, with the reason; null if there is none.
    pub(crate) blocked: Option<String>,
    /// When it was last pulled, to the minute, in RFC 3339 format; null if no pull is recorded.
    pub(crate) last_pulled: Option<String>,
    /// About how often it was pulled in the last `counted_days`.
    pub(crate) pulls: u64,
    /// For how many days pulls have been counted, up to 30.
    pub(crate) counted_days: u64,
    /// The workloads and pods that use it. Null without the permission `audit`, or if that is not known.
    pub(crate) used_by: Option<Vec<String>>,
    /// Why it is not known what uses it.
    pub(crate) use_unknown: Option<String>,
    /// What its annotations or labels claim about its source.
    pub(crate) labelled_build: Option<Build>,
    /// Its base, and the images that are built on it. Null for anything but an image.
    #[serde(default)]
    pub(crate) lineage: Option<Lineage>,
    /// The verified ones first, and then the newest.
    pub(crate) attachments: Vec<Attachment>,
    /// How many are left out because there are newer ones.
    pub(crate) older_attachments: u64,
    /// Why some attachments may be missing; null if all were read.
    pub(crate) unread: Option<String>,
    /// The platforms for which there is no complete scan, or a scan that could not be read. An image without a platform is called `this image`.
    pub(crate) unscanned: Vec<String>,
    /// Why there may be findings that no current scan lists; null if all scans were read.
    pub(crate) findings_gap: Option<String>,
    /// Why there may be packages that no current report lists; null if all lists of packages were read.
    pub(crate) packages_gap: Option<String>,
    /// Only if asked for: the findings of the current scans. The verified ones come first, and then the worst.
    pub(crate) findings: Vec<ListedFinding>,
    /// Only if asked for: the packages in the current reports.
    pub(crate) packages: Vec<ListedPackage>,
    /// Whether there are more findings than in the list.
    pub(crate) has_more_findings: bool,
    pub(crate) has_more_packages: bool,
}

/// What an attachment is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum AttachmentRole {
    Signature,
    Provenance,
    Scan,
    Sbom,
    Other,
}

/// A signature, a report or another file that is attached to an image.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Attachment {
    pub(crate) role: AttachmentRole,
    /// Such as `SBOM (SPDX)`.
    pub(crate) title: String,
    /// Such as `linux/arm64` or `its index`; empty if it is about the whole image.
    pub(crate) about: String,
    /// The repository that holds it.
    pub(crate) repository: String,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) manifest: Digest,
    /// Its content; null if its manifest has no layers.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) blob: Option<Digest>,
    /// The size of that blob in bytes.
    pub(crate) bytes: u64,
    /// The type of its in-toto statement; empty if it has none.
    pub(crate) statement_type: String,
    /// When it was made, or else pushed, in RFC 3339 format.
    pub(crate) time: String,
    /// Whether it is a scan or an SBOM that does not say when it was made. Then `time` is when it was attached.
    #[serde(default)]
    pub(crate) is_undated: bool,
    /// The signers of this registry who have signed it, or a manifest that contains it. If there are none, it is only a claim.
    pub(crate) signers: Vec<String>,
    /// Whether it has a signature of its own, by anybody.
    pub(crate) is_signed: bool,
    /// The identity in its certificate, if it is keyless.
    pub(crate) identity: Option<String>,
    /// Whether a trusted root has verified that certificate.
    pub(crate) is_certified: bool,
    /// Why it does not count.
    pub(crate) objection: Option<String>,
    /// The program that wrote it; empty if it does not say.
    pub(crate) tool: String,
    /// Null unless it is a scan.
    pub(crate) findings: Option<SeverityCounts>,
    /// How many of the findings an ignore file or VEX has suppressed.
    #[serde(default)]
    pub(crate) suppressed: u64,
    /// When the database of a scan was built, in RFC 3339 format. Null unless Flotilla's scanner has made it.
    pub(crate) database: Option<String>,
    /// The manifest that Flotilla's scanner has scanned; null for other attachments.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) scan_of: Option<Digest>,
    /// How many packages it lists; null if it has no such list.
    pub(crate) packages: Option<u64>,
    /// What it, or its certificate, says about the build.
    pub(crate) build: Option<Build>,
    /// Whether some of its entries could not be read.
    pub(crate) is_partial: bool,
    /// Whether it is a scan or an SBOM that no newer one has replaced.
    pub(crate) is_current: bool,
}

impl Examiner {
    /// Describes an image, except for its lineage and the workloads that use it. `tag` is the tag by which the client named the image.
    pub(crate) fn inspect(
        &self,
        repository: &Repository,
        tag: Option<&Tag>,
        digest: Digest,
        wanted: Wanted,
        listing: &WantedRows,
    ) -> Result<Inspection, StorageError> {
        let name = repository.name();
        let mut found = self.attachments(Some(name), digest, wanted);
        let findings = self.findings(&mut found, listing);
        let packages = self.packages(&mut found, listing);

        let mut blocked: Option<String> = None;
        let manifests = repository.images().digests(digest)?;
        for &part in &manifests {
            if let Some(refusal) = self.shared.oci.block_refusal(&part)?
                && blocked.is_none()
            {
                blocked = Some(if part == digest { refusal } else { format!("{refusal} (one of its platforms)") });
            }
        }
        let now_ms = self.shared.consensus.now_ms();
        let pulls = self.shared.maintenance.pulls().tally().of_image(self.registry(), name, &manifests, now_ms)?;

        let tag_record = match tag {
            Some(tag) => repository.tag(tag)?,
            None => None,
        };
        let stored_ms = repository.manifest(&digest)?.map(|record| record.time_ms);
        let pushed_ms = tag_record.as_ref().map(|record| record.time_ms).or(stored_ms).unwrap_or_default();
        // Anonymous clients do not see who pushed, because the names of accounts may be e-mail addresses.
        let is_anonymous = self.view.as_ref().is_some_and(|view| view.client().is_anonymous());
        let pushed_by = match tag_record {
            Some(record) if !is_anonymous => record.actor,
            _ => String::new(),
        };

        let about = self.about(name, &digest);
        let summary = ImageSummary::of(repository, &digest)?;
        let parts = Vec::from_iter(found.platforms.iter().map(|part| part.digest));
        let mut builds =
            Vec::from_iter(self.outlines(name, &digest).iter().filter_map(|outline| outline.build.clone()));
        // A build that names its commit is preferred.
        builds.sort_by_key(|build| build.commit.is_empty());
        Ok(Inspection {
            repository: name.to_string(),
            digest,
            tags: repository.tags_of(&digest, None, TAGS_MAX)?.into_iter().map(String::from).collect(),
            kind: about.artifact.kind().to_owned(),
            description: about.description,
            platforms: summary.platforms,
            bytes: summary.bytes,
            pushed: rfc3339(pushed_ms),
            pushed_by,
            blocked,
            last_pulled: pulls.last_ms.map(rfc3339),
            pulls: pulls.count,
            counted_days: self.registry().counted_days(now_ms)?,
            used_by: None,
            use_unknown: None,
            lineage: None,
            labelled_build: builds.into_iter().next(),
            attachments: found.all.iter().map(|placed| Attachment::of(placed, &found, digest)).collect(),
            older_attachments: found.older,
            unscanned: unscanned_platforms(&found),
            findings_gap: found.gap(ReportList::Findings, &parts),
            packages_gap: found.gap(ReportList::Packages, &parts),
            unread: found.unread,
            findings: findings.rows,
            packages: packages.rows,
            has_more_findings: findings.has_more,
            has_more_packages: packages.has_more,
        })
    }
}

/// The names of the platforms that have no complete scan, or that have a scan which cannot be read.
fn unscanned_platforms(found: &Attachments) -> Vec<String> {
    let mut names = Vec::new();
    for part in &found.platforms {
        let has_scan = found.all.iter().any(|placed| placed.has_current_findings && placed.covers(&part.digest));
        if !has_scan || found.gap(ReportList::Findings, &[part.digest]).is_some() {
            names.push(platform_name(part.platform.as_ref()).unwrap_or_else(|| "this image".to_owned()));
        }
    }
    names
}

impl Attachment {
    fn of(placed: &PlacedFile, all: &Attachments, image: Digest) -> Self {
        let file = &placed.file;
        let report = file.report.as_deref().cloned().unwrap_or_default();
        let certificate = file.statement.as_ref().and_then(|statement| statement.certificate.as_ref());
        let (role, title) = role_and_title(file);
        let has_statement = file.statement.is_some() || !report.statement_type.is_empty();
        Self {
            role,
            title,
            about: placed.about(all, image),
            repository: file.repository.to_string(),
            manifest: file.manifest,
            blob: file.layer.as_ref().map(|layer| layer.digest),
            bytes: file.layer.as_ref().map_or(0, |layer| layer.size),
            statement_type: if has_statement && role != AttachmentRole::Signature {
                file.kind().to_owned()
            } else {
                String::new()
            },
            time: rfc3339(file.time_ms()),
            is_undated: file.is_undated(),
            signers: file.signers.clone(),
            is_signed: file.layer.as_ref().and_then(Layer::of).is_some() || file.database_ms.is_some(),
            identity: certificate.map(|certificate| certificate.identity.clone()),
            is_certified: file.statement.as_ref().is_some_and(|statement| statement.is_certified()),
            objection: file.objection.clone(),
            tool: report.tool,
            findings: report.findings,
            suppressed: report.suppressed,
            database: file.database_ms.map(rfc3339),
            scan_of: file.database_ms.map(|_| file.subject),
            packages: report.packages,
            build: report.build.or_else(|| file.certified_build()),
            is_partial: report.is_partial,
            is_current: placed.has_current_findings || (role == AttachmentRole::Sbom && placed.has_current_packages),
        }
    }
}

/// Classifies a file by its content, or else by its labels, and gives it a title.
fn role_and_title(file: &AttachedFile) -> (AttachmentRole, String) {
    let report = file.report.as_deref().cloned().unwrap_or_default();
    if report.findings.is_some() {
        return (AttachmentRole::Scan, format!("Scan ({})", report.format));
    }
    if report.packages.is_some() && report.format != "Trivy" {
        return (AttachmentRole::Sbom, format!("SBOM ({})", report.format));
    }
    if report.format == "SLSA" {
        return (AttachmentRole::Provenance, "Provenance (SLSA)".to_owned());
    }

    let kind = short_type(file.kind());
    let is_signed = file.layer.as_ref().and_then(Layer::of).is_some();
    if kind == APPROVAL || (kind.is_empty() && is_signed) {
        return (AttachmentRole::Signature, "Signature".to_owned());
    }
    let looks_like_scan = report.format.is_empty() && file.is_labelled_as(ReportList::Findings);
    if kind == "vuln" || report.format == "Trivy" || looks_like_scan {
        return (AttachmentRole::Scan, "Scan without a readable result".to_owned());
    }
    if !kind.is_empty() {
        return (AttachmentRole::Other, format!("Attestation ({kind})"));
    }

    let file_name = file.layer.as_ref().map(|layer| layer.annotation(TITLE)).filter(|name| !name.is_empty());
    let layer_type = file.layer.as_ref().map_or("Attachment", |layer| layer.media_type.as_str());
    let media_type = if file.label.media_type.is_empty() { layer_type } else { file.label.media_type.as_str() };
    (AttachmentRole::Other, file_name.unwrap_or(media_type).chars().take(TITLE_MAX).collect())
}
