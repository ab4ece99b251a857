//! Finds what is attached to one manifest, and who vouches for it.
//!
//! Anybody who may push can attach anything, under any label and in any order. So only a verified statement postpones
//! other statements of its kind, and only those that arrived before it was signed: an old scan that is pushed again
//! delays nothing. [`older`] looks through the postponed attachments.

mod older;

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;

use super::attached_file::{AttachedFile, Label};
use super::{Examiner, Unread};
use crate::documents::demand::{APPROVAL, short_type};
use crate::registry::image::{Companion, Descriptor, ImageGraph, Manifest};
use crate::trust::signatures::Unusable;
use crate::trust::signatures::formats::{Layer, SIZE_MAX, hint, is_signed_type};
use crate::trust::signatures::search::SignatureSearch;
pub(super) use older::OlderFiles;
use older::{Newest, Postponed};

/// How many verified statements of one kind are read first, for each platform.
const VERIFIED_EACH: usize = 4;

/// How many unverified attachments of one kind are read first, for one manifest.
const UNVERIFIED_EACH: usize = 8;

/// How many unverified attachments of all kinds are read first, for one manifest.
const UNVERIFIED_MAX: usize = 64;

/// The most layers of a referrer that are read. The same limit applies to the entries under the tag for referrers.
const LAYERS_MAX: usize = 16;

/// The most earlier versions of cosign's tag for attestations that are read.
const VERSIONS_MAX: usize = 16;

/// Which attachments are of interest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    Signatures,
    /// The newest attachments of each kind.
    Newest,
    /// Every referrer, but nothing under a tag.
    AllReferrers,
}

/// The combined result of one or more searches.
#[derive(Debug, Default)]
pub(super) struct SearchResult {
    pub(super) files: Vec<AttachedFile>,
    /// How many attachments were left out because there are newer ones.
    pub(super) older: u64,
    /// Why attachments may be missing.
    pub(super) unread: Option<String>,
    /// How often something could not be read.
    failures: usize,
    /// The manifests that have been read.
    seen: HashSet<SeenManifest>,
}

/// A manifest that has been read as an attachment of `subject`.
#[derive(Debug, PartialEq, Eq, Hash)]
struct SeenManifest {
    repository: RepositoryName,
    subject: Digest,
    manifest: Digest,
}

impl SearchResult {
    /// Returns the value of a successful read, and records a failed read.
    pub(super) fn note<T>(&mut self, read: Result<T, Unread>) -> Option<T> {
        match read {
            Ok(value) => Some(value),
            Err(Unread(reason)) => {
                self.note_unread(reason);
                None
            }
        }
    }

    /// Records that something could not be read. Only the first reason is kept.
    pub(super) fn note_unread(&mut self, reason: String) {
        self.failures += 1;
        self.unread.get_or_insert(reason);
    }
}

/// What has been found under one label.
#[derive(Default)]
struct LabelCounts {
    /// When each verified attachment was made.
    verified_ms: Vec<u64>,
    unverified: usize,
}

/// A referrer that the repository holds.
struct StoredReferrer {
    digest: Digest,
    label: Label,
    /// The revision at which the referrer was added.
    revision: u64,
    arrived_ms: u64,
}

/// A search for the attachments of one manifest in one repository.
pub(super) struct Search<'a> {
    examiner: &'a Examiner,
    repository: &'a RepositoryName,
    subject: Digest,
    wanted: Wanted,
    /// How many verified attachments of each kind are enough.
    enough_verified: usize,
    /// How many unverified attachments of each kind are enough.
    enough_unverified: usize,
    label_counts: HashMap<Label, LabelCounts>,
    found: Vec<AttachedFile>,
    unverified: usize,
    postponed: Vec<Postponed>,
    /// The newest file of each series, by the hash of the series.
    newest: HashMap<u64, Newest>,
    /// How many of the postponed reports count although they are not verified.
    older_unverified: usize,
    result: &'a mut SearchResult,
}

impl<'a> Search<'a> {
    /// Prepares a search that adds to `result`. `platforms` is the number of images in the subject.
    pub(super) fn new(
        examiner: &'a Examiner,
        repository: &'a RepositoryName,
        subject: Digest,
        wanted: Wanted,
        platforms: usize,
        result: &'a mut SearchResult,
    ) -> Self {
        let verified = if wanted == Wanted::AllReferrers { usize::MAX } else { VERIFIED_EACH * platforms.max(1) };
        Self {
            examiner,
            repository,
            subject,
            wanted,
            enough_verified: verified,
            enough_unverified: verified.max(UNVERIFIED_EACH),
            label_counts: HashMap::new(),
            found: Vec::new(),
            unverified: 0,
            postponed: Vec::new(),
            newest: HashMap::new(),
            older_unverified: 0,
            result,
        }
    }

    /// Adds the referrers of the subject, and the attachments under cosign's tags.
    pub(super) fn run(mut self) {
        // The tags come first, so that any number of referrers cannot use up their time.
        let searched = self.add_companions().and_then(|()| self.add_referrers());
        self.result.note(searched);
        self.finish();
    }

    /// Adds an attestation by BuildKit. `signers` have signed its index, and therefore vouch for it.
    pub(super) fn run_on(mut self, attestation: Digest, mut signers: Vec<String>) {
        let searched = self.approvers(&attestation).and_then(|own| {
            signers.extend(own);
            signers.sort();
            signers.dedup();
            self.add_manifest(attestation, &Label::default(), &signers)
        });
        self.result.note(searched);
        self.finish();
    }

    fn images(&self) -> ImageGraph<'a> {
        ImageGraph::new(self.examiner.registry(), self.repository)
    }

    fn signatures(&self) -> SignatureSearch<'a> {
        let Self { examiner, repository, .. } = *self;
        let registry = examiner.registry();
        let signers = &examiner.signers;
        let verified = &examiner.shared.verified;
        SignatureSearch { registry, revision: u64::MAX, signers, verified, files: examiner, repository }
    }

    /// Adds the referrers of the subject, the newest first, and postpones those that can wait.
    fn add_referrers(&mut self) -> Result<(), Unread> {
        let images = self.images();
        let listed = self.list_referrers()?;
        let mut referrers = Vec::new();
        for (digest, label) in listed {
            if self.is_wanted(&label)
                && let Some(record) = images.record(&digest)?
            {
                referrers.push(StoredReferrer { digest, label, revision: record.revision, arrived_ms: record.time_ms });
            }
        }
        referrers.sort_by_key(|referrer| Reverse(referrer.revision));

        for StoredReferrer { digest, label, arrived_ms, .. } in referrers {
            // Looking for signatures is slow, so it is skipped if the referrer could wait even if it were verified.
            if !self.can_wait(&label, arrived_ms, true) {
                let signers = self.approvers(&digest)?;
                let may_be_verified = may_be_signed(&label) || !signers.is_empty();
                if !self.can_wait(&label, arrived_ms, may_be_verified) {
                    self.add_manifest(digest, &label, &signers)?;
                    continue;
                }
            }
            self.postponed.push(Postponed::Referrer { digest, label, arrived_ms });
        }
        Ok(())
    }

    /// Lists the manifests that name the subject, and the signed manifests under the subject's tag for referrers.
    fn list_referrers(&mut self) -> Result<Vec<(Digest, Label)>, Unread> {
        let images = self.images();
        let mut listed = images.referrers(&self.subject, |digest, referrer| {
            let hint = hint(&referrer.annotations);
            (digest, Label::new(referrer.artifact_type.as_deref().unwrap_or_default(), hint))
        })?;
        if listed.len() >= ImageGraph::REFERRERS_MAX {
            self.result.note_unread(format!("it has more than {} attachments", listed.len() - 1));
        }

        if let Some(index) = images.companion(&self.subject, Companion::Referrers)?
            && self.wanted != Wanted::AllReferrers
            && let Some(index) = images.record(&index)?
        {
            let known: HashSet<Digest> = listed.iter().map(|(digest, _)| *digest).collect();
            let mut others = images.entries(&index)?;
            others.retain(|entry| !known.contains(entry));
            for entry in others.iter().take(LAYERS_MAX) {
                // The tag of an ordinary image can look like the tag for referrers. Admission reads such entries, too,
                // but only their signatures.
                if self.has_signed_layer(entry) {
                    listed.push((*entry, Label::default()));
                }
            }
            if others.len() > LAYERS_MAX {
                self.result.note_unread("its tag for referrers lists too many".to_owned());
            }
        }
        Ok(listed)
    }

    fn has_signed_layer(&mut self, manifest: &Digest) -> bool {
        let read = self.examiner.manifest(self.repository, manifest);
        let Some(manifest) = self.result.note(read).flatten() else { return false };
        manifest.layers.iter().any(|layer| Layer::of(layer).is_some())
    }

    fn is_wanted(&self, label: &Label) -> bool {
        if self.wanted != Wanted::Signatures {
            return true;
        }
        label.hint.as_ref().is_none_or(|hint| hint == APPROVAL) && may_be_signed(label)
    }

    /// Whether an attachment can be postponed, because enough newer attachments with its label have been found.
    fn can_wait(&self, label: &Label, arrived_ms: u64, may_be_verified: bool) -> bool {
        let Some(counts) = self.label_counts.get(label) else { return false };
        if self.wanted != Wanted::AllReferrers {
            let newer_verified = counts.verified_ms.iter().filter(|made_ms| **made_ms > arrived_ms);
            if newer_verified.take(self.enough_verified).count() == self.enough_verified {
                return true;
            }
        }
        let is_unverifiable = !may_be_verified || self.examiner.signers.is_empty();
        is_unverifiable && counts.unverified >= self.enough_unverified
    }

    /// The signers who have signed an attachment as they would sign an image.
    fn approvers(&self, manifest: &Digest) -> Result<Vec<String>, Unread> {
        let mut signers = Vec::new();
        // An attachment that does not name the subject could be listed for any image.
        if !self.examiner.signers.is_empty()
            && self.wanted != Wanted::Signatures
            && self.images().subject_of(manifest)? == Some(self.subject)
        {
            self.signatures().any(manifest, APPROVAL, |attached| {
                if let Ok(statement) = attached.statement
                    && statement.kind == APPROVAL
                    && statement.subjects.contains(manifest)
                {
                    signers.extend(statement.signers.clone());
                }
                !signers.is_empty()
            })?;
        }
        Ok(signers)
    }

    /// Reads a manifest, and returns it with the time of its arrival. Returns `None` if the manifest is missing, is
    /// withheld from the client, or has already been read.
    fn open(&mut self, digest: Digest) -> Result<Option<(Manifest, u64)>, Unread> {
        self.examiner.check_time()?;
        if let Some(view) = &self.examiner.view
            && view.withholds(&digest)?
        {
            return Ok(None);
        }
        let seen = SeenManifest { repository: self.repository.clone(), subject: self.subject, manifest: digest };
        if !self.result.seen.insert(seen) {
            return Ok(None);
        }

        let read = self.examiner.manifest(self.repository, &digest);
        let manifest = self.result.note(read).flatten();
        let arrived_ms = self.images().record(&digest)?.map(|record| record.time_ms);
        Ok(manifest.zip(arrived_ms))
    }

    fn add_manifest(&mut self, digest: Digest, label: &Label, signers: &[String]) -> Result<(), Unread> {
        for file in self.files_of(digest, label, signers)? {
            self.add(file);
        }
        Ok(())
    }

    /// Returns a file for each layer of a manifest, or a single file without a layer if there are none. Signed layers
    /// are verified.
    fn files_of(&mut self, digest: Digest, label: &Label, signers: &[String]) -> Result<Vec<AttachedFile>, Unread> {
        let Some((manifest, arrived_ms)) = self.open(digest)? else { return Ok(Vec::new()) };
        if !manifest.layers.iter().skip(LAYERS_MAX).all(is_compressed) {
            self.result.note_unread(format!("an attachment has more than {LAYERS_MAX} files"));
        }
        let mut layers = Vec::from_iter(manifest.layers.into_iter().take(LAYERS_MAX).map(Some));
        if layers.is_empty() {
            layers.push(None);
        }
        layers.into_iter().map(|layer| self.examine_layer(digest, layer, label.clone(), arrived_ms, signers)).collect()
    }

    /// Adds the attachments under cosign's tags.
    fn add_companions(&mut self) -> Result<(), Unread> {
        let kinds: &[Companion] = match self.wanted {
            Wanted::Signatures => &[Companion::Signatures],
            Wanted::Newest => &[Companion::Signatures, Companion::Attestations, Companion::Sbom],
            Wanted::AllReferrers => &[],
        };
        for kind in kinds {
            if let Some(digest) = self.images().companion(&self.subject, *kind)? {
                self.add_layers(digest, |_| true)?;
                if *kind == Companion::Attestations {
                    self.add_replaced_scan()?;
                }
            }
        }
        Ok(())
    }

    /// Adds the last verified scan from the history of the tag for attestations, unless a verified scan has been found.
    /// Anybody who may push can replace all attestations under that tag, which must not hide the scan.
    fn add_replaced_scan(&mut self) -> Result<(), Unread> {
        let is_scan = |file: &AttachedFile| file.is_verified() && short_type(file.kind()) == "vuln";
        let Some(tag) = Companion::Attestations.tag(&self.subject) else { return Ok(()) };
        if self.examiner.signers.is_empty() || self.found.iter().any(is_scan) {
            return Ok(());
        }
        let history = self.examiner.registry().tag_history(self.repository, &tag, None, VERSIONS_MAX)?;
        for digest in history.into_iter().map_while(|(_, version)| version.digest) {
            if !self.found.iter().any(is_scan) {
                self.add_layers(digest, is_scan)?;
            }
        }
        Ok(())
    }

    /// Adds the layers of a manifest under one of cosign's tags, if `keeps` accepts them. The layers are taken by their
    /// age, because the client that pushes them can choose their order, but not their age.
    fn add_layers(&mut self, digest: Digest, keeps: fn(&AttachedFile) -> bool) -> Result<(), Unread> {
        let Some((manifest, stored_ms)) = self.open(digest)? else { return Ok(()) };
        let mut layers = Vec::new();
        for layer in manifest.layers.into_iter().rev() {
            let link = self.examiner.registry().link(self.repository, &layer.digest)?;
            // `unused_since_ms` starts at the time of the upload, and only grows.
            let linked_ms = link.map(|link| link.unused_since_ms).filter(|linked_ms| *linked_ms > 0);
            let arrived_ms = linked_ms.unwrap_or(stored_ms).min(stored_ms);
            layers.push((arrived_ms, layer));
        }
        layers.sort_by_key(|(arrived_ms, _)| Reverse(*arrived_ms));

        for (arrived_ms, layer) in layers {
            let label = Label::new(&layer.media_type, hint(&layer.annotations));
            if self.can_wait(&label, arrived_ms, Layer::of(&layer).is_some()) {
                self.postponed.push(Postponed::Layer { manifest: digest, layer, label, arrived_ms, keeps });
                continue;
            }
            let file = self.examine_layer(digest, Some(layer), label, arrived_ms, &[])?;
            if keeps(&file) {
                self.add(file);
            }
        }
        Ok(())
    }

    /// Describes a layer as an attached file, and verifies the layer if it is signed.
    fn examine_layer(
        &mut self,
        manifest: Digest,
        layer: Option<Descriptor>,
        label: Label,
        arrived_ms: u64,
        signers: &[String],
    ) -> Result<AttachedFile, Unread> {
        self.examiner.check_time()?;
        let mut signers = signers.to_vec();
        let mut statement = None;
        let mut objection = None;
        let verification = match layer.as_ref().and_then(Layer::of) {
            Some(signed) => Some(self.signatures().statement(&signed)?),
            None => None,
        };
        match verification {
            None => {}
            Some(Ok(read)) => {
                signers.clone_from(&read.signers);
                if !read.subjects.contains(&self.subject) {
                    objection = Some("it is about another image".to_owned());
                }
                statement = Some(read);
            }
            Some(Err(Unusable::Invalid(reason))) => objection = Some(reason),
            Some(Err(Unusable::Unread(reason))) => {
                objection = Some(reason.clone());
                self.result.note_unread(reason);
            }
        }
        if objection.is_some() {
            signers.clear();
        }
        let repository = self.repository.clone();
        let subject = self.subject;
        Ok(AttachedFile {
            repository,
            manifest,
            subject,
            layer: layer.map(Descriptor::abridged),
            label,
            arrived_ms,
            statement,
            signers,
            objection,
            report: None,
            database_ms: None,
        })
    }

    /// Counts a file under its label and adds it, or postpones it if there are too many unverified files.
    fn add(&mut self, file: AttachedFile) {
        let counts = self.label_counts.entry(file.label.clone()).or_default();
        if file.is_verified() {
            let has_true_label =
                file.statement.as_ref().is_none_or(|statement| Some(&statement.kind) == file.label.hint.as_ref());
            if has_true_label && !file.is_signature() {
                counts.verified_ms.push(file.time_ms());
            }
        } else {
            counts.unverified += 1;
            self.unverified += 1;
            // The first file under each label is kept, because it may be the only report.
            if self.wanted != Wanted::AllReferrers && self.unverified > UNVERIFIED_MAX && counts.unverified > 1 {
                self.postponed.push(Postponed::File(file));
                return;
            }
        }
        self.found.push(file);
    }

    /// Reads the reports: first the reports in the newest statements of each kind, and then the postponed reports.
    fn finish(mut self) {
        let mut found = std::mem::take(&mut self.found);
        found.sort_by_key(|file| (!file.is_verified(), Reverse(file.time_ms())));

        let mut statements_of_kind = HashMap::<_, usize>::new();
        let mut unverified = 0;
        let mut older = Vec::new();
        for mut file in found {
            let mut is_older = false;
            if file.statement.is_some() {
                let count = statements_of_kind.entry((file.kind().to_owned(), file.signers.clone())).or_insert(0);
                *count += 1;
                let enough = if file.is_verified() { self.enough_verified } else { self.enough_unverified };
                is_older = *count > enough;
            }
            if !is_older && !file.is_verified() {
                unverified += 1;
            }
            let has_too_many_unverified = self.wanted != Wanted::AllReferrers && unverified > 2 * UNVERIFIED_MAX;
            if is_older || has_too_many_unverified {
                older.push(Postponed::File(file));
            } else {
                self.read_report(&mut file);
                self.keep(file);
            }
        }
        // The files in `older` go first, because they are newer than the attachments that were not even opened.
        self.postponed.splice(..0, older);
        self.add_postponed();
    }

    /// Reads the report in a file, and stores in the file either its summary or why it cannot be read.
    fn read_report(&mut self, file: &mut AttachedFile) {
        if self.wanted == Wanted::Signatures || file.objection.is_some() || file.is_signature() {
            return;
        }
        let Some(layer) = &file.layer else { return };
        if layer.size > SIZE_MAX {
            file.objection = Some(format!("it is larger than {} MiB", SIZE_MAX >> 20));
        } else if !is_compressed(layer) {
            let read = self.examiner.summary(&file.repository, layer);
            file.objection = match &read {
                Ok(report) if report.is_too_costly => Some("it takes too much work or memory for its size".to_owned()),
                Ok(_) => None,
                Err(Unread(reason)) => Some(reason.clone()),
            };
            file.report = self.result.note(read);
        }
    }
}

/// Whether the media type of an attachment leaves it possible that the attachment is signed.
fn may_be_signed(label: &Label) -> bool {
    is_signed_type(Some(&label.media_type)) != Some(false)
}

fn is_compressed(layer: &Descriptor) -> bool {
    layer.media_type.ends_with("gzip") || layer.media_type.ends_with("zstd")
}
