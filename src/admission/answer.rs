//! The response to a review (`admission.k8s.io/v1`): the messages in kubectl, and the annotations in the API server's
//! audit log.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use json_patch::jsonptr::PointerBuf;
use json_patch::{Patch, PatchOperation, ReplaceOperation};
use kube::core::admission::AdmissionResponse;
use serde_json::Value;

use super::decide::{Decision, Effect, Finding, Image, Reason};
use crate::documents::policy::rule_in_words;
use crate::values::escape;
use crate::values::text::first_of;

/// Kubernetes recommends that warnings have at most this many characters, and only shows a few of them.
const WARNING_CHARS: usize = 120;
const WARNINGS_MAX: usize = 10;

/// The maximum size of the message of a denial and of an annotation, in bytes.
const MESSAGE_MAX: usize = 64 << 10;
const ANNOTATION_MAX: usize = 8 << 10;

/// The maximum number of characters of an image or a container's name in messages, and the minimum for an image in a
/// warning.
const IMAGE_CHARS: usize = 300;
const IMAGE_CHARS_MIN: usize = 24;

/// The most containers that a denial names for one image.
const PLACES_MAX: usize = 5;

/// Allows or denies the object, according to a decision.
pub(crate) fn decided(uid: &str, namespace: &str, decision: &Decision) -> AdmissionResponse {
    let answer = match decision.is_allowed() {
        true => allowed(uid),
        false => denied(uid, &denial(namespace, decision)),
    };
    with_notes(answer, decision)
}

/// Allows the object, with a patch that replaces images. Without images to replace, there is no patch.
///
/// # Errors
/// A pointer to a field is invalid, which never happens with ours.
pub(crate) fn patched(
    uid: &str,
    pins: &[(Image, String)],
    decision: &Decision,
) -> Result<AdmissionResponse, serde_json::Error> {
    if pins.is_empty() {
        return Ok(allowed(uid));
    }
    let mut answer = with_notes(allowed(uid), decision);
    let pinned = pins.iter().map(|(image, text)| format!("{}={text}", image.field));
    answer.audit_annotations.insert("pinned".into(), list(pinned, ANNOTATION_MAX));
    let operations = pins.iter().map(|(image, text)| {
        let path = PointerBuf::parse(image.pointer.as_str()).map_err(serde::de::Error::custom)?;
        Ok(PatchOperation::Replace(ReplaceOperation { path, value: Value::String(text.clone()) }))
    });
    answer.with_patch(Patch(operations.collect::<Result<_, serde_json::Error>>()?)).map_err(serde::ser::Error::custom)
}

pub(crate) fn allowed(uid: &str) -> AdmissionResponse {
    let mut answer = empty(uid);
    answer.allowed = true;
    answer
}

/// Denies the object for a reason other than a policy.
pub(crate) fn denied(uid: &str, reason: &str) -> AdmissionResponse {
    let mut answer = empty(uid);
    answer.allowed = false;
    answer.result = AdmissionResponse::invalid(escape::line(reason)).result;
    answer.result.reason = "Forbidden".into();
    answer.result.code = 403;
    answer
}

/// Allows the object without pinning its tags, with a warning that says why.
pub(crate) fn unpinned(uid: &str, reason: &str) -> AdmissionResponse {
    let mut answer = allowed(uid);
    answer.warnings = Some(vec![cut(&format!("tags were not pinned: {reason}"), WARNING_CHARS)]);
    answer.audit_annotations.insert("not-pinned".into(), cut(reason, IMAGE_CHARS));
    answer
}

/// An empty response with the uid. The responses of the crate leave the uid empty, and `failurePolicy: Ignore` would
/// take them as an approval.
fn empty(uid: &str) -> AdmissionResponse {
    let mut answer = AdmissionResponse::invalid("");
    answer.uid = uid.to_owned();
    answer.result = Default::default();
    answer
}

/// Warns that an object of a kind in the setting `workloads` has no pod template at the configured place.
pub(crate) fn warn_of_missing(answer: &mut AdmissionResponse, place: &str) {
    let said = format!("no pod template at {place}, where the registry's setting workloads expects it");
    answer.warnings.get_or_insert_default().push(cut(&said, WARNING_CHARS));
}

/// Warns that the decision may be based on stale data.
pub(crate) fn mark_stale(answer: &mut AdmissionResponse) {
    let warnings = answer.warnings.get_or_insert_default();
    warnings.truncate(WARNINGS_MAX - 1);
    warnings.insert(0, "the registry has no quorum, so this decision may be based on stale data".into());
    answer.audit_annotations.insert("stale".into(), "true".into());
}

/// Lists every image that may not run: its cause, its name, and then each objection with what to do.
fn denial(namespace: &str, decision: &Decision) -> String {
    let mut denials = decision.by_importance();
    denials.retain(|finding| finding.effect == Effect::Deny);
    let mut by_image = BTreeMap::<&str, Vec<&Finding>>::new();
    let mut images = Vec::new();
    for &finding in &denials {
        let findings = by_image.entry(&finding.image.text).or_default();
        if findings.is_empty() {
            images.push(finding);
        }
        findings.push(finding);
    }
    let said = images.iter().map(|cause| denial_of_image(namespace, cause, &by_image[cause.image.text.as_str()]));
    let mut message = list(said, MESSAGE_MAX);

    // The command works for whoever may pull the image, and says which signatures were found, or which digest is too new.
    let is_here = |image: &Image| decision.images.iter().any(|judged| judged.image == *image && judged.is_here);
    if denials
        .iter()
        .any(|finding| matches!(finding.reason, Reason::Unsigned(..) | Reason::Cooldown(_)) && is_here(&finding.image))
    {
        message.push_str(&format!("; for details, run `flotilla policy explain IMAGE -n {namespace}`"));
    }
    message
}

/// `findings` are those of all containers with the image of `cause`.
fn denial_of_image(namespace: &str, cause: &Finding, findings: &[&Finding]) -> String {
    let place = |image: &Image| match image.container.as_str() {
        "" => image.field.clone(),
        container => format!("{} ({})", image.field, cut(container, IMAGE_CHARS)),
    };
    let images = BTreeSet::from_iter(findings.iter().map(|finding| &finding.image));
    let places = first_of(&Vec::from_iter(images.into_iter().map(place)), PLACES_MAX);
    let objections = findings.iter().filter(|finding| finding.image == cause.image).map(|finding| grounds(finding));
    format!(
        "{}: image {:?} in {places} is not allowed to run in namespace {namespace:?}: {}",
        cause.reason.in_short(),
        shortened(&cause.image.text, IMAGE_CHARS),
        list(objections, MESSAGE_MAX / 4)
    )
}

fn with_notes(mut answer: AdmissionResponse, decision: &Decision) -> AdmissionResponse {
    answer.warnings = Some(warnings(decision)).filter(|warnings| !warnings.is_empty());
    answer.audit_annotations = annotations(decision);
    answer
}

fn warnings(decision: &Decision) -> Vec<String> {
    let said: Vec<String> = with_effect(decision, Effect::Warn).map(warning).collect();
    let more = said.len().saturating_sub(WARNINGS_MAX);
    if more == 0 {
        return said;
    }
    let last = format!("{} more objections", more + 1);
    said.into_iter().take(WARNINGS_MAX - 1).chain([last]).collect()
}

/// Begins with the policy, the reason and the image, because the text may be cut. The field follows if there is enough
/// space.
fn warning(finding: &Finding) -> String {
    let rule = finding.rule.as_ref().map_or_else(String::new, |rule| format!("/{rule}"));
    let who = cut(&format!("{}{rule}", finding.source()), 47);
    let head = format!("{who}: {}: ", finding.reason.in_short());
    let room = WARNING_CHARS.saturating_sub(head.chars().count());
    let place = format!(" ({})", finding.image.field.trim_end_matches(".image"));
    let place = if place.chars().count() + IMAGE_CHARS_MIN <= room { place } else { String::new() };
    format!("{head}{}{place}", cut(&finding.image.text, room - place.chars().count()))
}

fn annotations(decision: &Decision) -> HashMap<String, String> {
    let mut notes = HashMap::from([("revision".to_owned(), decision.revision.to_string())]);
    let mut note = |key: &str, value: String| {
        if !value.is_empty() {
            notes.insert(key.to_owned(), value);
        }
    };
    note("policy", list(&decision.policies, ANNOTATION_MAX));
    let digests = decision.images.iter();
    let digests = digests.filter_map(|judged| Some(format!("{}={}", judged.image.field, judged.digest?)));
    note("digest", list(digests, ANNOTATION_MAX));
    let excepted = decision
        .images
        .iter()
        .flat_map(|judged| judged.exceptions.iter().map(|exception| format!("{}: {exception}", judged.image.field)));
    note("excepted", list(excepted, ANNOTATION_MAX));
    for (effect, key) in [(Effect::Deny, "denied"), (Effect::Warn, "warned"), (Effect::Audit, "audited")] {
        let found =
            with_effect(decision, effect).map(|finding| format!("{}: {}", finding.image.field, objection(finding)));
        note(key, list(found, ANNOTATION_MAX));
    }
    notes
}

fn with_effect(decision: &Decision, effect: Effect) -> impl Iterator<Item = &Finding> {
    decision.findings.iter().filter(move |finding| finding.effect == effect)
}

fn objection(finding: &Finding) -> String {
    format!("image {:?}: {}", shortened(&finding.image.text, IMAGE_CHARS), grounds(finding))
}

/// Who objects, and why.
fn grounds(finding: &Finding) -> String {
    let rule = finding.rule.as_ref().map_or_else(String::new, |rule| format!(", {}", rule_in_words(rule)));
    format!("{}{rule}: {}", finding.source(), finding.reason)
}

/// Joins items into a text of about this many bytes at most.
fn list(items: impl IntoIterator<Item = impl fmt::Display>, bytes: usize) -> String {
    let mut text = String::new();
    let mut left_out = 0;
    for item in items {
        let item = escape::line(&item.to_string()).into_owned();
        if text.len() + item.len() > bytes {
            left_out += 1;
            continue;
        }
        if !text.is_empty() {
            text.push_str("; ");
        }
        text.push_str(&item);
    }
    if left_out > 0 {
        text.push_str(&format!("; and {left_out} more"));
    }
    text
}

/// A text as one line of at most this many characters.
fn cut(text: &str, chars: usize) -> String {
    shortened(&escape::line(text), chars)
}

fn shortened(text: &str, chars: usize) -> String {
    match text.char_indices().nth(chars) {
        None => text.to_owned(),
        Some(_) => text.chars().take(chars - 1).chain(['…']).collect(),
    }
}
