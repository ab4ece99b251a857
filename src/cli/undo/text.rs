//! The plan of an undo, for people.

use flotilla_storage::Digest;

use crate::registry::undo::{PushedKind, PushedManifest, UndoReport};
use crate::terminal::output::{counted, table};

/// The most rows in a list of changes, and in one of things that a person has to look at.
const CHANGES_MAX: usize = 30;
const FINDINGS_MAX: usize = 100;

/// How a summary says what becomes of tags, manifests and repositories.
struct SummaryVerbs {
    put_back: &'static str,
    delete: &'static str,
    restore: &'static str,
    leave_alone: &'static str,
}

const PLANNED: SummaryVerbs =
    SummaryVerbs { put_back: "to put back", delete: "to delete", restore: "to restore", leave_alone: "to leave alone" };

const DONE: SummaryVerbs =
    SummaryVerbs { put_back: "put back", delete: "deleted", restore: "restored", leave_alone: "left alone" };

/// All parts of a plan, and a summary.
pub(super) fn plan(report: &UndoReport) -> String {
    let digest = |digest: Option<Digest>| digest.map_or("deleted".to_owned(), |digest| digest.to_string());
    let tags = report.tags.iter().map(|tag| {
        let to = if tag.from == tag.to { "its earlier place in the order".to_owned() } else { digest(tag.to) };
        [tag.name(), digest(tag.from), to]
    });
    let others = [(&report.repositories, "restored"), (&report.removed, "deleted"), (&report.restored, "restored")];
    let others = others.into_iter().flat_map(|(names, fate)| names.iter().map(|name| [name.clone(), fate.to_owned()]));
    let documents = report.documents.iter().map(|one| {
        let note = one.changed_since_by.as_ref().map(|other| format!("# also takes back a later change by {other}"));
        [one.document.clone(), one.command.clone(), note.unwrap_or_default()]
    });
    [
        section(["tag", "now", "after the undo"], tags.collect(), CHANGES_MAX),
        section(["repository or manifest", "after the undo"], others.collect(), CHANGES_MAX),
        section(["changed document", "to roll it back", ""], documents.collect(), usize::MAX),
        conflicts(report),
        pushed(&report.pushed),
        if report.is_empty()
            && !(report.conflicts.is_empty() && report.documents.is_empty() && report.leftovers.is_empty())
        {
            "There is nothing else to undo.".to_owned()
        } else if report.is_empty() {
            "There is nothing to undo.".to_owned()
        } else {
            format!("Plan: {}.", summary(report, &PLANNED))
        },
    ]
    .concat()
}

/// What is left alone; empty if nothing is.
pub(super) fn conflicts(report: &UndoReport) -> String {
    let mut rows = Vec::new();
    for one in &report.leftovers {
        rows.push([one.name.clone(), one.reason.clone(), one.command.clone().unwrap_or_default()]);
    }
    let limit = rows.len() + FINDINGS_MAX;
    rows.extend(report.conflicts.iter().map(|one| [one.name.clone(), one.reason.clone(), String::new()]));
    let has_commands = report.leftovers.iter().any(|one| one.command.is_some());
    section(["left alone", "why", if has_commands { "what to run" } else { "" }], rows, limit)
}

/// The line that reports a finished undo.
pub(super) fn done(report: &UndoReport) -> String {
    format!("Done: {}.", summary(report, &DONE))
}

/// How much changes, as in `3 tags put back, 1 tag deleted`.
fn summary(report: &UndoReport, verbs: &SummaryVerbs) -> String {
    let deleted = report.tags.iter().filter(|tag| tag.to.is_none()).count();
    let counts = [
        (report.tags.len() - deleted, "tag", verbs.put_back),
        (deleted, "tag", verbs.delete),
        (report.restored.len(), "manifest", verbs.restore),
        (report.removed.len(), "attachment", verbs.delete),
        (report.conflicts.len() + report.leftovers.len(), "change", verbs.leave_alone),
    ];
    let mut parts = Vec::from_iter(
        counts
            .iter()
            .filter(|(count, ..)| *count > 0)
            .map(|(count, what, fate)| format!("{} {fate}", counted(*count, what))),
    );
    match report.repositories.as_slice() {
        [] => {}
        [one] => parts.push(format!("the repository {one} {}", verbs.restore)),
        several => parts.push(format!("{} repositories {}", several.len(), verbs.restore)),
    }
    if parts.is_empty() { "no image changes".to_owned() } else { parts.join(", ") }
}

fn pushed(all: &[PushedManifest]) -> String {
    let mut images = Vec::from_iter(all.iter().filter(|one| one.kind == PushedKind::Image || !one.used_by.is_empty()));
    images.sort_by_key(|one| (one.used_by.is_empty(), one.tags.is_empty()));
    let limit = images.iter().filter(|one| !one.used_by.is_empty()).count().clamp(CHANGES_MAX, FINDINGS_MAX);
    let row = |one: &PushedManifest| {
        let name = format!("{}@{}", one.repository, one.digest);
        let note = if one.is_copy { "a copy, so it is not blocked" } else { "" };
        let tags = if one.tags.is_empty() { "none".to_owned() } else { one.tags.join(", ") };
        [name, tags, one.used_by.join(", "), note.to_owned()]
    };
    section(["pushed image", "tags after the undo", "used by", ""], images.into_iter().map(row).collect(), limit)
}

/// A table and an empty line; nothing if there are no rows.
fn section<const N: usize>(heads: [&str; N], rows: Vec<[String; N]>, limit: usize) -> String {
    let mut table = table(heads);
    table.add_rows(rows.iter().take(limit));
    match rows.len().saturating_sub(limit) {
        _ if rows.is_empty() => String::new(),
        0 => format!("{}\n\n", table.trim_fmt()),
        more => format!("{}\n … and {more} more; --json lists all\n\n", table.trim_fmt()),
    }
}
