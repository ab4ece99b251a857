//! What matters most about an image: its names, a block, the command that pulls it, and a row of figures.

use bytesize::ByteSize;
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::tabs::ImageTab;
use super::{HEADING_TAGS_MAX, ImagePage};
use crate::pages::actions::PageAction;
use crate::pages::addresses;
use crate::pages::ui::{self, Heading, Icon, Tone, ago_at, capitalized};
use crate::registry::image::Artifact;
use crate::trust::inspection::{Assurance, AttachmentRole, Inspection};
use crate::values::timestamp::last_days;

/// How many platforms are named below the size.
const PLATFORMS_MAX: usize = 3;

/// The top of the page.
pub(super) fn of(page: &ImagePage<'_>, tab: ImageTab) -> Result<Markup, StorageError> {
    let oci = &page.named.node.oci;
    let refusal = oci.block_refusal(&page.image.digest)?.or(oci.block_refusal(&page.shown().digest)?);
    let is_plain = addresses::is_plain(page.named.request);
    let artifact = Artifact::of(&page.image.manifest);
    let pull = artifact.pull(&page.full_repository, page.named.tag.as_ref(), &page.image.digest, is_plain);
    // On a phone, only the overview has room for all of this.
    let is_minor = tab != ImageTab::Overview;
    Ok(html! {
        (heading(page))
        @if let Some(refusal) = &refusal {
            (ui::note(Tone::Bad, html! { bdi { (capitalized(refusal)) } }))
        } @else if page.inspection.blocked.is_some() {
            (ui::note(Tone::Bad, "One of its platforms is blocked, so pods with this image are denied."))
        } @else {
            div.minor[is_minor] { (ui::command(pull)) }
        }
        @if page.image.document.is_null() && refusal.is_none() {
            (ui::note(Tone::Warning, "The manifest is too large to be shown here."))
        }
        @if let Some(reason) = &page.shown().config_failure {
            (ui::note(Tone::Warning, format!("Some details are missing, because the configuration cannot be read: {reason}.")))
        }
        div.minor[is_minor] { (figures(page)) }
    })
}

fn heading(page: &ImagePage<'_>) -> Heading {
    let named = page.named;
    let inspection = &page.inspection;
    let badges = html! {
        @for tag in inspection.tags.iter().take(HEADING_TAGS_MAX).filter(|tag| tag.as_str() != named.reference) {
            (ui::tag(tag, &addresses::of_image(named.repository, tag)))
        }
        @if inspection.tags.len() > HEADING_TAGS_MAX { small { a href=(ImageTab::Tags.address(page)) { "All tags" } } }
        @if page.is_chart() { (ui::badge(Tone::Neutral, Some(Icon::Chart), "Helm chart")) }
        @if inspection.blocked.is_some() { (ui::badge(Tone::Bad, Some(Icon::Blocked), "Blocked")) }
    };
    let lead = html! {
        @if !inspection.description.is_empty() { (ui::abridged(&inspection.description)) " · " }
        (ui::short(&page.image.digest.to_string()))
    };
    Heading {
        crumbs: addresses::crumbs_through(named.repository.name()),
        title: named.title(),
        badges: Some(badges),
        lead: Some(lead),
        buttons: Some(buttons(page)),
    }
}

fn buttons(page: &ImagePage<'_>) -> Markup {
    let named = page.named;
    let repository = named.repository.name();
    let reference = named.tag.as_ref().map_or_else(|| page.image.digest.to_string(), ToString::to_string);
    let mut actions = Vec::new();
    if page.inspection.blocked.is_none() {
        actions.push(PageAction::Promote { repository: repository.clone(), reference });
    }
    if let Some(tag) = &named.tag {
        actions.push(PageAction::DeleteTags { repository: repository.clone(), tags: vec![tag.clone()] });
    } else if !page.is_part && page.inspection.blocked.is_none() {
        actions.push(PageAction::DeleteImage {
            repository: repository.clone(),
            image: page.image.digest,
            tags: Vec::new(),
        });
    }
    html! {
        a.button href={ (addresses::of_image(repository, named.reference)) "&with=" } { "Compare with previous" }
        @for action in &actions { (named.offers.button(action)) }
    }
}

fn figures(page: &ImagePage<'_>) -> Markup {
    let inspection = &page.inspection;
    let has_scan = inspection.attachments.iter().any(|one| one.role == AttachmentRole::Scan);
    html! { div.stats {
        @if page.is_chart() { (versions(page)) }
        @if page.is_container() || has_scan || inspection.findings_gap.is_some() {
            (findings(inspection, page.named.now_ms))
        }
        (signature(inspection))
        (size(inspection))
        (pulls(inspection, page.named.now_ms))
        @if page.is_container() { (places(page)) }
    } }
}

fn versions(page: &ImagePage<'_>) -> Markup {
    let config = &page.shown().config;
    html! { @for (label, key) in [("Chart version", "version"), ("App version", "appVersion")] {
        @if let Some(version) = config[key].as_str().filter(|version| !version.is_empty()) {
            (ui::stat(label, ui::abridged(version), ""))
        }
    } }
}

fn findings(inspection: &Inspection, now_ms: u64) -> Markup {
    let mut scans = inspection.attachments.iter().filter(|one| one.role == AttachmentRole::Scan);
    let scan = scans.find(|scan| scan.is_current && scan.objection.is_none());
    let remark = html! { @if let Some(scan) = scan {
        @if scan.is_undated { "Scan attached " } @else { "Scanned " }
        (ago_at(now_ms, &scan.time))
        @if scan.signers.is_empty() { ", unverified" }
    } };
    ui::stat("Findings", ui::findings(inspection), remark)
}

fn signature(inspection: &Inspection) -> Markup {
    let facts = inspection.signed();
    let Some(fact) = facts.first() else { return html! {} };
    let brief = ui::abridged(&capitalized(&fact.brief));
    match fact.assurance {
        Assurance::Verified => ui::stat("Signature", brief, "Proves its origin, not its safety"),
        Assurance::Unverified => ui::stat("Signature", "Unverified", "Not by a signer of this registry"),
        Assurance::Known | Assurance::Missing => ui::stat("Signature", brief, ""),
    }
}

fn size(inspection: &Inspection) -> Markup {
    let size = inspection.bytes.map_or_else(|| "Unknown".to_owned(), |bytes| ByteSize(bytes).to_string());
    let platforms = &inspection.platforms;
    let label = if platforms.len() > 1 { "Size of all platforms" } else { "Size" };
    let names = match platforms.len() {
        0..=PLATFORMS_MAX => platforms.join(", "),
        count => format!("{count} platforms"),
    };
    ui::stat(label, size, ui::abridged(&names))
}

fn pulls(inspection: &Inspection, now_ms: u64) -> Markup {
    let remark = html! { @match &inspection.last_pulled {
        // A request before a push, as by cosign, does not count as a pull, but its time is recorded.
        Some(time) if inspection.pulls == 0 => { "Last requested " (ago_at(now_ms, time)) }
        Some(time) => { "Last pulled " (ago_at(now_ms, time)) }
        None => "No pull is recorded",
    } };
    ui::stat(&format!("Pulls in {}", last_days(inspection.counted_days)), ui::number(inspection.pulls), remark)
}

/// Where the image runs; nothing unless it is known to run.
fn places(page: &ImagePage<'_>) -> Markup {
    let Some([first, others @ ..]) = page.inspection.used_by.as_deref() else { return html! {} };
    let place = match page.namespaces.as_slice() {
        [] => "Kubernetes".to_owned(),
        [only] => only.clone(),
        all => format!("{} namespaces", all.len()),
    };
    ui::stat("Runs in", place, html! { bdi { (capitalized(first)) } @if !others.is_empty() { " and more" } })
}
