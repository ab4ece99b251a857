//! Decides about the images of one review. This only reads [`Facts`] and uses no clock, so every node makes the same
//! decision for the same state, policies and review.

mod matching;
mod reason;
mod requirements;
pub(super) mod scans;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use crate::admission::decide::scans::{ImageScans, ScanCheck};
use crate::documents::block::Block;
use crate::documents::demand::Demand;
use crate::documents::image_reference::{ImageReference, InvalidReference};
use crate::documents::images::ImageRules;
use crate::documents::policy::{CompiledRule, CompiledVerb, Mode, Otherwise, Pin, Policy, Templates};
use crate::trust::scanning::stored::PodSystem;
use crate::trust::signatures::Proof;
pub(super) use matching::{applies, covers, exceptions_for};
use matching::{approved_name, approves, denied_tags, is_approved};
pub(crate) use reason::{Reason, Requirement};

/// The data that a decision may use, at one revision.
pub(crate) trait Facts {
    fn revision(&self) -> u64;
    /// The settings for images.
    fn rules(&self) -> &ImageRules;
    /// The manifest that a tag points at.
    fn tag(&self, repository: &RepositoryName, tag: &Tag) -> Result<Option<Digest>, StorageError>;
    /// When a manifest was pushed to the repository, in milliseconds since the Unix epoch; `None` if it is not there.
    fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<u64>, StorageError>;
    /// Whether a tag points at a manifest, or did so before.
    fn tag_was(&self, repository: &RepositoryName, tag: &Tag, digest: &Digest) -> Result<bool, StorageError>;
    /// The block that concerns an image.
    fn block(&self, _: &Known) -> Result<Option<(Arc<Block>, Blocked)>, StorageError> {
        Ok(None)
    }
    /// Why a block may concern an image although [`Facts::block`] has found none.
    fn why_blocks_are_unchecked(&self, _: &Known) -> Option<String> {
        None
    }
    /// The objection to an image whose upstream may not have had it for `min_age`.
    fn cooldown(&self, _: &Known) -> Option<Reason> {
        None
    }
    /// Whether a tag may exist although [`Facts::tag`] has found none, because its upstream has not answered.
    fn may_have_tag(&self, _: &RepositoryName) -> bool {
        false
    }
    /// Whether an image has a signed statement.
    fn proof(&self, _: &Known, _: &Demand, _now_ms: u64) -> Result<Proof, StorageError> {
        Ok(Proof::Missing(None))
    }

    /// What the scanner has found in an image.
    fn scans(&self, _: &Known) -> Result<ImageScans, StorageError> {
        Ok(ImageScans::Unreachable("there is no scanner".to_owned()))
    }
}

/// The images to check, with their context.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Subject {
    pub(crate) namespace: String,
    /// Whether the object is a workload with a pod template, and not a pod.
    pub(crate) is_template: bool,
    /// Whether its tags must stay as they are written.
    pub(crate) is_fixed: bool,
    pub(crate) system: PodSystem,
    /// The current time for calculating ages, in milliseconds since the Unix epoch.
    pub(crate) now_ms: u64,
    /// The ServiceAccount that writes the object, as `NAMESPACE/NAME`; `None` for anybody else.
    pub(crate) account: Option<String>,
    pub(crate) images: Vec<Image>,
}

impl Subject {
    /// A new pod with one image.
    pub(crate) fn pod(namespace: &str, text: &str, now_ms: u64) -> Self {
        let image = Image {
            field: "spec.containers[0].image".into(),
            pointer: "/spec/containers/0/image".into(),
            container: String::new(),
            text: text.to_owned(),
        };
        Self {
            namespace: namespace.to_owned(),
            is_template: false,
            is_fixed: false,
            system: PodSystem::Linux,
            now_ms,
            account: None,
            images: vec![image],
        }
    }
}

/// An image in an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Image {
    /// The field that contains it, such as `spec.containers[0].image`.
    pub(crate) field: String,
    /// The field as a JSON pointer.
    pub(crate) pointer: String,
    /// The name of the container or volume.
    pub(crate) container: String,
    pub(crate) text: String,
}

/// The result of checking all images.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Decision {
    /// The revision of the data.
    pub(crate) revision: u64,
    /// The objections of the policies. Their order does not depend on the order of the policies.
    pub(crate) findings: BTreeSet<Finding>,
    /// Every image that was checked, with its digest if this registry knows it.
    pub(crate) images: Vec<Judged>,
    /// The policies for the namespace, as `NAME@REVISION`. Their order does not depend on the order of the policies.
    pub(crate) policies: BTreeSet<String>,
}

impl Decision {
    /// Whether no policy covers the namespace.
    pub(crate) fn is_unregulated(&self) -> bool {
        self.policies.is_empty()
    }

    pub(crate) fn is_allowed(&self) -> bool {
        !self.findings.iter().any(|finding| finding.effect == Effect::Deny)
    }

    /// The objections in the order in which people should read them: denials first, and each cause before what it entails.
    pub(crate) fn by_importance(&self) -> Vec<&Finding> {
        let mut findings = Vec::from_iter(&self.findings);
        findings.sort_by_key(|finding| (finding.effect, &finding.reason));
        findings
    }

    /// The first reason for a denial.
    pub(crate) fn cause(&self) -> Option<&Finding> {
        self.by_importance().into_iter().find(|finding| finding.effect == Effect::Deny)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Judged {
    pub(crate) image: Image,
    pub(crate) digest: Option<Digest>,
    /// Whether its name leads to a repository of this registry.
    pub(crate) is_here: bool,
    /// Whether its tag has named a blocked image, so that a pod needs the digest whatever the policies say.
    pub(crate) needs_digest: bool,
    /// The exceptions that apply to it.
    pub(crate) exceptions: BTreeSet<String>,
}

/// How a block concerns an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Blocked {
    Itself,
    /// It is an index that contains this blocked manifest.
    Part(Digest),
    /// Its tag has named a blocked image, and names none now.
    DeletedTag,
    /// Its tag has named a blocked image, and names another one now.
    MovedTag,
}

/// An objection of a policy or a block to an image.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Finding {
    pub(crate) effect: Effect,
    pub(crate) image: Image,
    /// The name of the policy or the block; empty if the finding concerns all blocks, or a cooldown.
    pub(crate) policy: String,
    /// The rule that objects; `None` if no rule approves the image.
    pub(crate) rule: Option<String>,
    pub(crate) reason: Reason,
}

impl Finding {
    /// Whether a policy objects, as opposed to a block or a cooldown.
    pub(super) fn is_of_policy(&self) -> bool {
        !self.policy.is_empty() && !matches!(self.reason, Reason::Blocked(..))
    }

    /// The document that objects, such as `policy production`.
    pub(crate) fn source(&self) -> String {
        match self.reason {
            Reason::Blocked(..) => format!("block {}", self.policy),
            Reason::BlocksUnchecked(_) => "blocks".to_owned(),
            Reason::Cooldown(_) | Reason::AgeUnknown(_) | Reason::CooldownUnchecked(_) => "cooldown".to_owned(),
            _ => format!("policy {}", self.policy),
        }
    }
}

/// The effect of an objection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum Effect {
    Deny,
    Warn,
    Audit,
}

/// A reference, with what the registry knows about the image.
pub(crate) struct Known {
    pub(super) reference: ImageReference,
    /// Registry and repository as written in the reference, and under each name that certainly leads to the same registry.
    same_names: Vec<String>,
    /// All other names of the same repository. Denials and requirements apply under every name.
    other_names: Vec<String>,
    /// The repository that contains it, if it is in this registry.
    pub(super) repository: Option<RepositoryName>,
    /// The digest in the reference, or else the one that its tag points at.
    pub(super) digest: Option<Digest>,
    /// The tag that approvals consider: with a digest, only if it has ever pointed at this digest.
    proven_tag: Option<Tag>,
    /// Whether the reference contains the digest, or will contain it after pinning.
    is_pinned: bool,
    /// When it was pushed to this registry, in milliseconds since the Unix epoch.
    time_ms: Option<u64>,
    /// Whether it has the statements that the policies demand of it.
    proofs: BTreeMap<Demand, Proof>,
    /// `None` unless a policy requires a scan of it.
    scans: Option<ImageScans>,
    pub(super) system: PodSystem,
    /// Where it is to run, and the current time in milliseconds since the Unix epoch. Exceptions depend on them.
    namespace: String,
    now_ms: u64,
}

impl Known {
    /// The statements that policies demand of it.
    pub(super) fn demands<'a>(&self, policies: impl IntoIterator<Item = &'a Policy>) -> BTreeSet<&'a Demand> {
        let rules = policies.into_iter().flat_map(|policy| policy.rules.iter());
        rules.filter(|rule| !rule.demands().is_empty() && applies(rule, self)).flat_map(CompiledRule::demands).collect()
    }

    /// What a rule demands of its scans; `None` if nothing.
    pub(super) fn scan_check<'a>(&'a self, rule: &'a CompiledRule, rules: &'a ImageRules) -> Option<ScanCheck<'a>> {
        let limit = rule.scanned?;
        if !applies(rule, self) {
            return None;
        }
        Some(ScanCheck {
            limit,
            exceptions: exceptions_for(rule, self).collect(),
            settings: &rules.scanning,
            now_ms: self.now_ms,
        })
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.same_names.iter().chain(&self.other_names).map(String::as_str)
    }
}

/// Checks the images as they are written. Those of a template are checked as they will be in its pods.
pub(crate) fn decide(facts: &dyn Facts, policies: &[Policy], subject: &Subject) -> Result<Decision, StorageError> {
    judge(facts, policies, subject, subject.is_template && is_pinned(policies, subject, Pin::Pods))
}

/// Checks the image of [`Subject::pod`], as both webhooks do it one after the other. Also returns its text after the first.
pub(crate) fn decide_pod(
    facts: &dyn Facts,
    policies: &[Policy],
    mut subject: Subject,
) -> Result<(Decision, String), StorageError> {
    let (mut pins, _) = pin(facts, policies, &subject)?;
    let written = || subject.images.first().map(|image| image.text.clone()).unwrap_or_default();
    let text = pins.pop().map_or_else(written, |(_, pinned)| pinned);
    subject.images.iter_mut().for_each(|image| image.text.clone_from(&text));
    Ok((decide(facts, policies, &subject)?, text))
}

/// Whether a policy pins the images in pods or in templates, as given by `wanted`.
fn is_pinned<'a>(policies: impl IntoIterator<Item = &'a Policy>, subject: &Subject, wanted: Pin) -> bool {
    // The pods of a workload are created by its controller, not by whoever writes the workload.
    let is_written_by_account = subject.is_template == (wanted == Pin::Templates);
    let account = if is_written_by_account { subject.account.as_deref() } else { None };
    let pins = |policy: &Policy| {
        policy.mode == Mode::Enforce && policy.pin >= wanted && !account.is_some_and(|it| policy.leaves_unpinned(it))
    };
    policies.into_iter().any(|policy| pins(policy) && policy.selects(&subject.namespace))
}

/// Returns the images to pin, each with its new text. The decision has no objections, because [`decide`] reports those.
pub(crate) fn pin(
    facts: &dyn Facts,
    policies: &[Policy],
    subject: &Subject,
) -> Result<(Vec<(Image, String)>, Decision), StorageError> {
    let mut decision = judge(facts, policies, subject, true)?;
    let pins = is_pinned(policies, subject, if subject.is_template { Pin::Templates } else { Pin::Pods });
    // A template is only pinned if its pods would be allowed. Otherwise, it would keep the denied image after its tag is fixed.
    let as_pods = match subject.is_template && pins {
        true => {
            judge(facts, policies, &Subject { is_template: false, account: None, ..subject.clone() }, true)?.findings
        }
        false => decision.findings.clone(),
    };
    let mut pinned = Vec::new();
    for judged in decision.images.iter().filter(|judged| pins || (judged.needs_digest && !subject.is_template)) {
        let Ok(reference) = ImageReference::parse(&judged.image.text) else { continue };
        // Images that will be denied are not changed, so that the message shows the original text. But a scan or a signature
        // may arrive before the pod is validated.
        let denied = |finding: &Finding| {
            let may_pass = !subject.is_template && finding.reason.is_pending();
            finding.effect == Effect::Deny && finding.image == judged.image && !may_pass
        };
        if reference.digest.is_some() || as_pods.iter().any(denied) {
            continue;
        }
        if let (Some(digest), Some(tag)) = (&judged.digest, &reference.tag) {
            let text = &judged.image.text;
            // A default tag is written out, so that it remains visible next to the digest.
            let named = if names_tag(text) { text.clone() } else { format!("{text}:{tag}") };
            pinned.push((judged.image.clone(), format!("{named}@{digest}")));
        }
    }
    decision.findings.clear();
    Ok((pinned, decision))
}

/// Whether pinning makes `pinned` of `text`, with any digest.
pub(super) fn is_pin_of(pinned: &str, text: &str) -> bool {
    let Some((name, _)) = pinned.split_once('@') else { return false };
    if names_tag(text) { name == text } else { name.strip_suffix(":latest") == Some(text) }
}

/// Whether a reference without a digest contains a tag.
fn names_tag(text: &str) -> bool {
    text.rsplit_once('/').map_or(text, |(_, last)| last).contains(':')
}

fn judge(
    facts: &dyn Facts,
    policies: &[Policy],
    subject: &Subject,
    to_be_pinned: bool,
) -> Result<Decision, StorageError> {
    let selected: Vec<&Policy> = policies.iter().filter(|policy| policy.selects(&subject.namespace)).collect();
    let mut decision = Decision {
        revision: facts.revision(),
        findings: BTreeSet::new(),
        images: Vec::new(),
        policies: selected.iter().map(|policy| format!("{}@{}", policy.name, policy.revision)).collect(),
    };
    // The containers of a pod often have the same image.
    let mut checked = BTreeMap::new();
    for image in &subject.images {
        let (judged, found) = match checked.entry(&image.text) {
            Entry::Occupied(same) => same.into_mut(),
            Entry::Vacant(new) => new.insert(judge_image(facts, &selected, subject, image, to_be_pinned)?),
        };
        decision.images.push(Judged { image: image.clone(), ..judged.clone() });
        decision.findings.extend(found.iter().map(|finding| Finding { image: image.clone(), ..finding.clone() }));
    }
    Ok(decision)
}

fn judge_image(
    facts: &dyn Facts,
    selected: &[&Policy],
    subject: &Subject,
    image: &Image,
    to_be_pinned: bool,
) -> Result<(Judged, BTreeSet<Finding>), StorageError> {
    let mut known = known(facts, subject, &image.text, to_be_pinned)?;
    let mut needs_digest = false;
    let mut block = None;
    if let Ok(known) = &mut known {
        block = facts.block(known)?;
        needs_digest = matches!(block, Some((_, Blocked::MovedTag)));
        if needs_digest && (to_be_pinned || subject.is_template) {
            block = None;
        }
        if selected
            .iter()
            .flat_map(|policy| policy.rules.iter())
            .any(|rule| known.scan_check(rule, facts.rules()).is_some())
        {
            known.scans = Some(facts.scans(known)?);
        }
        for demand in known.demands(selected.iter().copied()) {
            let proof = facts.proof(known, demand, subject.now_ms)?;
            known.proofs.insert(demand.clone(), proof);
        }
    }

    let digest = known.as_ref().ok().and_then(|known| known.digest);
    let mut found = findings(facts, selected, subject, image, &known);
    let mut object = |effect, policy: &str, reason| {
        found.insert(Finding { effect, image: image.clone(), policy: policy.to_owned(), rule: None, reason });
    };
    match (block, &known) {
        (Some((block, how)), _) => object(Effect::Deny, &block.name, Reason::Blocked(how, block.reason.clone())),
        (None, Ok(known)) => match (facts.cooldown(known), facts.why_blocks_are_unchecked(known)) {
            // The pods of a workload can start by themselves once the time has passed.
            (Some(reason), _) if reason.is_cooldown() && !subject.is_template => object(Effect::Deny, "", reason),
            (Some(reason), _) => object(Effect::Warn, "", reason),
            // Not a denial, or one block would stop all new images of an upstream that is away.
            (None, Some(reason)) => object(Effect::Warn, "", Reason::BlocksUnchecked(reason)),
            (None, None) => {}
        },
        (None, Err(_)) => {}
    }
    // An image that is denied is not pinned, so the missing digest is only a consequence.
    let is_denied = found.iter().any(|finding| finding.effect == Effect::Deny && !finding.reason.is_lack_of_digest());
    if is_denied && digest.is_some() && is_pinned(selected.iter().copied(), subject, Pin::Pods) {
        found.retain(|finding| !finding.reason.is_lack_of_digest());
    }

    let is_here = known.as_ref().is_ok_and(|known| known.repository.is_some());
    let exceptions = known.map(|known| exceptions(selected, subject, &known)).unwrap_or_default();
    Ok((Judged { image: image.clone(), digest, is_here, needs_digest, exceptions }, found))
}

/// The names of the exceptions that apply to an image.
fn exceptions(selected: &[&Policy], subject: &Subject, known: &Known) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let level = if subject.is_template { Pin::Templates } else { Pin::Pods };
    let is_left = known.digest.is_some()
        && known.reference.digest.is_none()
        && !is_pinned(selected.iter().copied(), subject, level);
    for policy in selected {
        for rule in policy.rules.iter() {
            let lasting = exceptions_for(rule, known).filter(|exception| !exception.has_ended(known.now_ms));
            names.extend(lasting.map(|exception| policy.name_of(rule, exception)));
        }
        let account = subject.account.as_ref().filter(|account| is_left && policy.leaves_unpinned(account));
        names.extend(account.map(|account| format!("policy {}, unpinned for {account}", policy.name)));
    }
    names
}

/// Looks up an image.
pub(super) fn known(
    facts: &dyn Facts,
    subject: &Subject,
    text: &str,
    to_be_pinned: bool,
) -> Result<Result<Known, InvalidReference>, StorageError> {
    let reference = match ImageReference::parse(text) {
        Ok(reference) => reference,
        Err(invalid) => return Ok(Err(invalid)),
    };
    let repository = facts.rules().repository_of(&reference.registry, &reference.repository);
    let mut digest = reference.digest;
    let mut proven_tag = reference.tag.clone();
    if let (Some(digest), Some(asked)) = (&reference.digest, &reference.tag) {
        let is_proven = match &repository {
            Some(repository) => facts.tag_was(repository, asked, digest)?,
            None => false,
        };
        if !is_proven {
            proven_tag = None;
        }
    }

    let mut is_pinned = digest.is_some();
    let mut time_ms = None;
    if let Some(repository) = &repository {
        if let (None, Some(tag)) = (&digest, &reference.tag) {
            digest = facts.tag(repository, tag)?;
            is_pinned = to_be_pinned && digest.is_some();
        }
        if let Some(digest) = &digest {
            time_ms = facts.manifest(repository, digest)?;
        }
    }

    let exact = facts.rules().names.exact();
    let same_names = match exact.contains(&reference.registry) {
        true => exact.iter().map(|registry| format!("{registry}/{}", reference.repository)).collect(),
        false => vec![reference.name()],
    };
    let other_names = match &repository {
        Some(repository) => facts.rules().names_of(repository).filter(|other| !same_names.contains(other)).collect(),
        None => Vec::new(),
    };
    Ok(Ok(Known {
        reference,
        same_names,
        other_names,
        repository,
        digest,
        proven_tag,
        is_pinned,
        time_ms,
        proofs: BTreeMap::new(),
        scans: None,
        system: subject.system,
        namespace: subject.namespace.clone(),
        now_ms: subject.now_ms,
    }))
}

/// The objections of all policies to an image.
fn findings(
    facts: &dyn Facts,
    selected: &[&Policy],
    subject: &Subject,
    image: &Image,
    known: &Result<Known, InvalidReference>,
) -> BTreeSet<Finding> {
    let known = known.as_ref().map(|known| (known, is_approved(selected.iter().copied(), known)));
    let mut found = BTreeSet::new();
    for policy in selected {
        let objections = match known {
            Ok((known, is_approved)) => objections(facts, policy, is_approved, subject, known),
            Err(invalid) => vec![Objection { rule: None, reason: Reason::Unreadable(invalid.to_string()) }],
        };
        found.extend(objections.into_iter().filter_map(|Objection { rule, reason }| {
            let effect = effect(policy, subject, &reason)?;
            Some(Finding {
                effect,
                image: image.clone(),
                policy: policy.name.clone(),
                rule: rule.map(str::to_owned),
                reason,
            })
        }));
    }
    found
}

/// The effect of an objection; `None` if the policy ignores templates.
fn effect(policy: &Policy, subject: &Subject, reason: &Reason) -> Option<Effect> {
    let by_mode = match policy.mode {
        Mode::Enforce if matches!(reason, Reason::Scan(objection) if !objection.denies()) => Effect::Warn,
        Mode::Enforce => Effect::Deny,
        Mode::Warn => Effect::Warn,
        Mode::Audit => Effect::Audit,
    };
    if !subject.is_template {
        return Some(by_mode);
    }
    match (policy.templates, reason) {
        (Templates::Off, _) => None,
        // Another webhook may still replace this text in the pods.
        (_, Reason::Unreadable(_)) | (Templates::Warn, _) => Some(by_mode.max(Effect::Warn)),
        (Templates::Enforce, _) => Some(by_mode),
    }
}

struct Objection<'a> {
    rule: Option<&'a str>,
    reason: Reason,
}

/// The objections of a policy: denials, unmet requirements, and a missing approval. `is_approved` is what the enforced
/// policies say. One that is not enforced is evaluated as if it were, in addition to those.
fn objections<'a>(
    facts: &dyn Facts,
    policy: &'a Policy,
    is_approved: bool,
    subject: &Subject,
    known: &Known,
) -> Vec<Objection<'a>> {
    let needs_pin = !subject.is_template && !subject.is_fixed && is_pinned([policy], subject, Pin::Pods);
    let mut found = Vec::new();
    for rule in policy.rules.iter() {
        let reasons = match rule.verb {
            CompiledVerb::Deny if applies(rule, known) => vec![Reason::Denied(denied_tags(rule, known))],
            CompiledVerb::Require { .. } if applies(rule, known) => requirements::unmet(facts, rule, known, needs_pin),
            _ => continue,
        };
        found.extend(reasons.into_iter().map(|reason| Objection { rule: Some(rule.name.as_str()), reason }));
    }
    if policy.default == Otherwise::Deny && !is_approved && !approves(policy, known) {
        found.push(Objection { rule: None, reason: Reason::NotApproved(approved_name(policy, known)) });
    }
    found
}

#[cfg(test)]
mod tests;
