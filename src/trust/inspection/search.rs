//! Finds what is attached to one manifest, and who vouches for it.
//!
//! Anybody who may push can attach anything, under any label and in any order. So only verified statements postpone others of
//! their kind, and only those that arrived before they were signed: an old scan that is pushed again delays nothing. What is
//! postponed is left to [`older`].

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

/// How many unverified attachments of one manifest are read first: of one kind, and in all.
const UNVERIFIED_EACH: usize = 8;
const UNVERIFIED_MAX: usize = 64;

/// The most layers of a referrer that are read, and the most earlier versions of cosign's tag for attestations.
const LAYERS_MAX: usize = 16;
const VERSIONS_MAX: usize = 16;

/// Which attachments are of interest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    Signatures,
    /// The newest of each kind.
    Newest,
    /// Every referrer, but nothing under a tag.
    AllReferrers,
}

/// The result of some searches.
#[derive(Debug, Default)]
pub(super) struct SearchResult {
    pub(super) files: Vec<AttachedFile>,
    /// How many were left out because there are newer ones.
    pub(super) older: u64,
    /// Why something may be missing.
    pub(super) unread: Option<String>,
    /// How often something could not be read.
    failures: usize,
    /// The manifests that have been read, each after its subject.
    seen: HashSet<(RepositoryName, Digest, Digest)>,
}

impl SearchResult {
    pub(super) fn note<T>(&mut self, read: Result<T, Unread>) -> Option<T> {
        self.failures += usize::from(read.is_err());
        read.map_err(|Unread(reason)| _ = self.unread.get_or_insert(reason)).ok()
    }
}

/// What has been found under one label.
#[derive(Default)]
struct LabelCounts {
    /// When the verified ones were made.
    verified_ms: Vec<u64>,
    unverified: usize,
}

/// A search for the attachments of one manifest in one repository.
pub(super) struct Search<'a> {
    examiner: &'a Examiner,
    repository: &'a RepositoryName,
    subject: Digest,
    wanted: Wanted,
    /// How many verified and unverified ones of each kind are enough.
    enough: [usize; 2],
    tallies: HashMap<Label, LabelCounts>,
    found: Vec<AttachedFile>,
    unverified: usize,
    postponed: Vec<Postponed>,
    /// By the hash of their series.
    newest: HashMap<u64, Newest>,
    /// How many of the postponed reports count although they are not verified.
    older_unverified: usize,
    result: &'a mut SearchResult,
}

impl<'a> Search<'a> {
    /// `platforms` is the number of images in the subject.
    pub(super) fn new(
        examiner: &'a Examiner,
        (repository, subject): (&'a RepositoryName, Digest),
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
            enough: [verified, verified.max(UNVERIFIED_EACH)],
            tallies: HashMap::new(),
            found: Vec::new(),
            unverified: 0,
            postponed: Vec::new(),
            newest: HashMap::new(),
            older_unverified: 0,
            result,
        }
    }

    /// Adds the referrers, and what is under cosign's tags.
    pub(super) fn run(mut self) {
        // The tags first: however many referrers there are, they cannot use up the time.
        let searched = self.add_companions().and_then(|()| self.add_referrers());
        self.result.note(searched);
        self.finish();
    }

    /// Adds BuildKit's attestation. Those who have signed its index vouch for it.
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

    fn add_referrers(&mut self) -> Result<(), Unread> {
        let images = self.images();
        let mut listed = images.referrers(&self.subject, |digest, referrer| {
            let hint = hint(referrer.annotations.iter().map(|(name, value)| (name, value)));
            (digest, Label::new(referrer.artifact_type.as_deref().unwrap_or_default(), hint))
        })?;
        if listed.len() >= ImageGraph::REFERRERS_MAX {
            self.result.note::<()>(Err(Unread(format!("it has more than {} attachments", listed.len() - 1))));
        }
        let index =
            images.companion(&self.subject, Companion::Referrers)?.filter(|_| self.wanted != Wanted::AllReferrers);
        if let Some(index) = index.map(|index| images.record(&index)).transpose()?.flatten() {
            let known: HashSet<Digest> = listed.iter().map(|(digest, _)| *digest).collect();
            let mut others = images.entries(&index)?.into_iter().filter(|entry| !known.contains(entry));
            // The tag of an image can look like this one. Admission reads such entries, too, but only their signatures.
            let is_signed = |entry: &Digest| {
                let manifest = self.examiner.manifest(self.repository, entry).ok().flatten().unwrap_or_default();
                manifest.layers.iter().any(|layer| Layer::of(layer).is_some())
            };
            listed.extend(others.by_ref().take(LAYERS_MAX).filter(is_signed).map(|entry| (entry, Label::default())));
            if others.next().is_some() {
                self.result.note::<()>(Err(Unread("its tag for referrers lists too many".to_owned())));
            }
        }
        let mut newest = Vec::new();
        for (digest, label) in listed.into_iter().filter(|(_, label)| self.is_wanted(label)) {
            newest.extend(images.record(&digest)?.map(|record| (record.revision, record.time_ms, digest, label)));
        }
        newest.sort_by_key(|(revision, ..)| Reverse(*revision));
        for (_, arrived_ms, digest, label) in newest {
            let may_be_signed = is_signed_type(Some(&label.media_type)) != Some(false);
            if !self.can_wait(&label, arrived_ms, true) {
                let signers = self.approvers(&digest)?;
                if !self.can_wait(&label, arrived_ms, may_be_signed || !signers.is_empty()) {
                    self.add_manifest(digest, &label, &signers)?;
                    continue;
                }
            }
            self.postponed.push(Postponed::Referrer { digest, label, arrived_ms });
        }
        Ok(())
    }

    fn is_wanted(&self, label: &Label) -> bool {
        self.wanted != Wanted::Signatures
            || (label.hint.as_ref().is_none_or(|hint| hint == APPROVAL)
                && is_signed_type(Some(&label.media_type)) != Some(false))
    }

    /// Whether enough newer ones have been found.
    fn can_wait(&self, label: &Label, arrived_ms: u64, may_be_verified: bool) -> bool {
        let Some(tally) = self.tallies.get(label) else { return false };
        let is_outdated = self.wanted != Wanted::AllReferrers
            && tally.verified_ms.iter().filter(|made_ms| **made_ms > arrived_ms).nth(self.enough[0] - 1).is_some();
        let cannot_count = !may_be_verified || self.examiner.signers.is_empty();
        is_outdated || (cannot_count && tally.unverified >= self.enough[1])
    }

    /// The signers who have signed an attachment as they would sign an image.
    fn approvers(&self, manifest: &Digest) -> Result<Vec<String>, Unread> {
        let mut signers = Vec::new();
        // Without a subject, it could be listed for any image.
        if !self.examiner.signers.is_empty()
            && self.wanted != Wanted::Signatures
            && self.images().subject_of(manifest)? == Some(self.subject)
        {
            self.signatures().any(manifest, APPROVAL, |attached| {
                let statement =
                    attached.statement.ok().filter(|it| it.kind == APPROVAL && it.subjects.contains(manifest));
                signers.extend(statement.iter().flat_map(|statement| statement.signers.clone()));
                !signers.is_empty()
            })?;
        }
        Ok(signers)
    }

    /// A manifest with the time of its arrival; `None` if it is missing, withheld from the client, or has been read.
    fn open(&mut self, digest: Digest) -> Result<Option<(Manifest, u64)>, Unread> {
        self.examiner.check_time()?;
        let is_withheld = self.examiner.view.as_ref().map_or(Ok(false), |view| view.withholds(&digest))?;
        if is_withheld || !self.result.seen.insert((self.repository.clone(), self.subject, digest)) {
            return Ok(None);
        }
        let manifest = self.result.note(self.examiner.manifest(self.repository, &digest)).flatten();
        Ok(manifest.zip(self.images().record(&digest)?.map(|record| record.time_ms)))
    }

    fn add_manifest(&mut self, digest: Digest, label: &Label, signers: &[String]) -> Result<(), Unread> {
        for file in self.files_of(digest, label, signers)? {
            self.add(file);
        }
        Ok(())
    }

    /// The layers of a manifest, verified if they are signed.
    fn files_of(&mut self, digest: Digest, label: &Label, signers: &[String]) -> Result<Vec<AttachedFile>, Unread> {
        let Some((manifest, arrived_ms)) = self.open(digest)? else { return Ok(Vec::new()) };
        if !manifest.layers.iter().skip(LAYERS_MAX).all(is_compressed) {
            self.result.note::<()>(Err(Unread(format!("an attachment has more than {LAYERS_MAX} files"))));
        }
        let mut layers = Vec::from_iter(manifest.layers.into_iter().take(LAYERS_MAX).map(Some));
        if layers.is_empty() {
            layers.push(None);
        }
        layers.into_iter().map(|layer| self.examined(digest, layer, label.clone(), arrived_ms, signers)).collect()
    }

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

    /// Whoever may push can replace all attestations under the tag. That must not hide the last verified scan.
    fn add_replaced_scan(&mut self) -> Result<(), Unread> {
        let is_scan = |file: &AttachedFile| file.is_verified() && short_type(file.kind()) == "vuln";
        let tag = Companion::Attestations.tag(&self.subject).filter(|_| !self.examiner.signers.is_empty());
        let Some(tag) = tag.filter(|_| !self.found.iter().any(is_scan)) else { return Ok(()) };
        let history = self.examiner.registry().tag_history(self.repository, &tag, None, VERSIONS_MAX)?;
        for digest in history.into_iter().map_while(|(_, version)| version.digest) {
            if !self.found.iter().any(is_scan) {
                self.add_layers(digest, is_scan)?;
            }
        }
        Ok(())
    }

    /// Adds those layers under one of cosign's tags that `keeps` accepts. The pusher decides their order, but not their age.
    fn add_layers(&mut self, digest: Digest, keeps: fn(&AttachedFile) -> bool) -> Result<(), Unread> {
        let Some((manifest, stored_ms)) = self.open(digest)? else { return Ok(()) };
        let mut layers = Vec::new();
        for layer in manifest.layers.into_iter().rev() {
            let link = self.examiner.registry().link(self.repository, &layer.digest)?;
            // This time begins with the upload, and only grows.
            let linked_ms = link.map(|link| link.unused_since_ms).filter(|linked_ms| *linked_ms > 0);
            layers.push((linked_ms.unwrap_or(stored_ms).min(stored_ms), layer));
        }
        layers.sort_by_key(|(arrived_ms, _)| Reverse(*arrived_ms));
        for (arrived_ms, layer) in layers {
            let label = Label::new(&layer.media_type, hint(&layer.annotations));
            if self.can_wait(&label, arrived_ms, Layer::of(&layer).is_some()) {
                self.postponed.push(Postponed::Layer { manifest: digest, layer, label, arrived_ms, keeps });
                continue;
            }
            let file = self.examined(digest, Some(layer), label, arrived_ms, &[])?;
            if keeps(&file) {
                self.add(file);
            }
        }
        Ok(())
    }

    /// Verifies a layer, if it is signed.
    fn examined(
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
        match layer.as_ref().and_then(Layer::of).map(|signed| self.signatures().statement(&signed)).transpose()? {
            None => {}
            Some(Ok(read)) => {
                signers.clone_from(&read.signers);
                objection = (!read.subjects.contains(&self.subject)).then(|| "it is about another image".to_owned());
                statement = Some(read);
            }
            Some(Err(Unusable::Invalid(reason))) => objection = Some(reason),
            Some(Err(Unusable::Unread(reason))) => {
                objection = Some(reason.clone());
                self.result.note::<()>(Err(Unread(reason)));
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
            layer,
            label,
            arrived_ms,
            statement,
            signers,
            objection,
            report: None,
        })
    }

    fn add(&mut self, file: AttachedFile) {
        let tally = self.tallies.entry(file.label.clone()).or_default();
        if file.is_verified() {
            let is_labelled = file.statement.as_ref().is_none_or(|it| Some(&it.kind) == file.label.hint.as_ref());
            tally.verified_ms.extend((is_labelled && !file.is_signature()).then(|| file.time_ms()));
        } else {
            tally.unverified += 1;
            self.unverified += 1;
            // The first under each label stays, because it may be the only report.
            if self.wanted != Wanted::AllReferrers && self.unverified > UNVERIFIED_MAX && tally.unverified > 1 {
                self.postponed.push(Postponed::File(file));
                return;
            }
        }
        self.found.push(file);
    }

    /// Reads the reports: first those in the newest statements of each kind, and then the others.
    fn finish(mut self) {
        let mut found = std::mem::take(&mut self.found);
        found.sort_by_key(|file| (!file.is_verified(), Reverse(file.time_ms())));
        let mut counts = HashMap::new();
        let mut unverified = 0;
        let mut older = Vec::new();
        for mut file in found {
            let count = counts.entry((file.kind().to_owned(), file.signers.clone())).or_insert(0);
            *count += usize::from(file.statement.is_some());
            let is_older = file.statement.is_some() && *count > self.enough[usize::from(!file.is_verified())];
            unverified += usize::from(!is_older && !file.is_verified());
            if is_older || (self.wanted != Wanted::AllReferrers && unverified > 2 * UNVERIFIED_MAX) {
                older.push(Postponed::File(file));
            } else {
                self.read_report(&mut file);
                self.keep(file);
            }
        }
        // These are newer than those that were not even opened.
        self.postponed.splice(..0, older);
        self.add_postponed();
    }

    /// Adds to a file what its report says, or why that cannot be read.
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

fn is_compressed(layer: &Descriptor) -> bool {
    layer.media_type.ends_with("gzip") || layer.media_type.ends_with("zstd")
}
