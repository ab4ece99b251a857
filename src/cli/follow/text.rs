//! What `flotilla follow` prints for people.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_raft::names::SCANS;

use crate::api::follows::FollowList;
use crate::registry::other_clusters::replicas::ReplicaStatus;
use crate::second_site::{FollowState, FollowStatus, OnlyHere};
use crate::terminal::output::{counted, table, time};
use crate::values::timestamp::duration;

pub(super) const NO_DOCUMENT: &str = "This site does not follow another one: apply a document with `kind: follow`. For a switchover, both sites need one";

/// The most repositories in the pattern of one suggested export. The pattern becomes part of a URL.
const EXPORTED_MAX: usize = 10;

/// What `follow hand-over` prints once the other site leads.
pub(super) fn handed_over(status: &FollowStatus) -> String {
    let name = &status.name;
    if status.complete_revision.is_none() {
        return format!(
            "{name} takes pushes now. Point clients and reporters at it. Accounts or access rules were changed here during \
             the hand-over, so the sites are being compared: check the result with `flotilla follow status`."
        );
    }
    format!("{name} takes pushes now, and this site follows it. Nothing was lost. Point clients and reporters at it.")
}

/// The sites that this one follows, and those that follow it.
pub(super) fn sites(list: &FollowList) -> String {
    match (&list.follows[..], &list.replicas[..]) {
        (follows, []) => overview(follows),
        ([], others) => replicas(others),
        (follows, others) => format!("{}\n\n{}", overview(follows), replicas(others)),
    }
}

/// A table of all `follow` documents.
pub(in crate::cli) fn overview(follows: &[FollowStatus]) -> String {
    if follows.is_empty() {
        return format!("{NO_DOCUMENT}.");
    }
    let mut table = table(["follow", "state", "revision", "lag", ""]);
    table.add_rows(follows.iter().map(FollowStatus::cells));
    let mut lines = vec![table.trim_fmt()];
    for status in follows {
        let name = &status.name;
        if let Some(switch) = &status.switch {
            lines.push(format!("{name}: {switch}."));
        }
        if status.takes_pushes && status.state != FollowState::Leading {
            lines.push(format!("{name}: this site takes pushes until the comparison is accepted."));
        }
        if status.state == FollowState::Stopped {
            lines.push(format!("{} docs/second-site.md says how to continue.", completeness(status)));
        }
    }
    lines.join("\n")
}

fn replicas(replicas: &[ReplicaStatus]) -> String {
    let mut table = table(["replica", "repositories", "revision", "lag", ""]);
    for replica in replicas {
        let lag = duration(Duration::from_secs(replica.lag_seconds));
        let note = match replica {
            ReplicaStatus { silent: true, last_contact, .. } => format!("silent since {}", time(last_contact)),
            ReplicaStatus { revision: None, .. } => "comparing, or stopped: see its own status".to_owned(),
            _ => String::new(),
        };
        table.add_row([
            replica.name(),
            replica.repositories.join(", "),
            replica.revision.map_or("-".to_owned(), |revision| revision.to_string()),
            if replica.lag_seconds > 0 { lag } else { "none".to_owned() },
            note,
        ]);
    }
    table.trim_fmt()
}

/// Up to which revision of the other site everything has arrived.
pub(super) fn completeness(status: &FollowStatus) -> String {
    match status.complete_revision {
        Some(revision) => format!("Everything from {} up to its revision {revision} is here.", status.name),
        None => format!("No revision of {} is known to be complete here.", status.name),
    }
}

/// What somebody who takes over has to push again.
pub(super) fn what_is_here(status: &FollowStatus) -> String {
    let mut sentences = vec![completeness(status)];
    if let Some(time) = &status.last_contact {
        sentences.push(format!("It last answered at about {time}."));
    }
    let mut lines = vec![sentences.join(" ")];
    if let Some(time) = &status.complete_until {
        lines.push(format!("Whatever was pushed there after {time} may be missing."));
    }
    if status.missing_total > 0 {
        let more = if status.missing_total > status.missing_tags.len() as u64 { ", …" } else { "" };
        let count = counted(status.missing_total as usize, "tag");
        lines.push(format!("Known to be missing: {count} ({}{more}).", status.missing_tags.join(", ")));
    }
    lines.join("\n")
}

/// The result of a take-over.
pub(super) fn taken_over(status: &FollowStatus) -> String {
    format!("This site takes pushes now. {}", what_is_here(status))
}

/// What a site that has taken over does about the Kubernetes clusters whose documents the take-over has created.
pub(super) fn new_clusters(names: &[String]) -> String {
    let documents = Vec::from_iter(names.iter().map(|name| format!("cluster/{name}")));
    format!(
        "Created {}, as at the other site. Retention is paused until their reporters report here.",
        documents.join(", ")
    )
}

/// What following the other site would change, and how to keep the images first.
pub(super) fn plan(found: &OnlyHere) -> String {
    if found.images.is_empty() {
        return losses(found);
    }
    let names = Vec::from_iter(found.images.iter().map(|image| image.name.as_str()));
    format!(
        "{}\nTo keep these images, first copy their repositories. Tags that the other site has keep their images there:\n{}\n\
         To keep a repository only at this site, narrow `repositories` in the `follow` document instead.",
        losses(found),
        rescue_commands(&names)
    )
}

/// The commands that copy the repositories of these images to the other site.
fn rescue_commands(images: &[&str]) -> String {
    let repositories = BTreeSet::from_iter(images.iter().filter_map(|image| image.split([':', '@']).next()));
    let repositories = Vec::from_iter(repositories);
    let mut lines = Vec::new();
    for (index, part) in repositories.chunks(EXPORTED_MAX).enumerate() {
        let pattern = match part {
            [only] => (*only).to_owned(),
            _ => format!("'{{{}}}'", part.join(",")),
        };
        // An archive only takes exports with the same pattern.
        let archive = if index == 0 { "rescued".to_owned() } else { format!("rescued-{}", index + 1) };
        lines.push(format!("  here:   flotilla export --repository {pattern} {archive}"));
        lines.push(format!("  there:  flotilla import --keep-tags --skip-deleted {archive}"));
    }
    lines.join("\n")
}

/// The result of `resume` for the document `name`.
pub(super) fn resumed(found: &OnlyHere, name: &str) -> String {
    let done = format!("This site follows {name} now.");
    if found.total == 0 {
        return done;
    }
    format!(
        "{done} To get its own images back before the history expires, run `flotilla follow hand-over` at the other site, \
         and then `flotilla tag rollback NAME:TAG` here for each listed tag."
    )
}

/// What following the other site would change.
pub(super) fn losses(found: &OnlyHere) -> String {
    let (manifests, tags): (Vec<_>, Vec<_>) = found.images.iter().partition(|image| image.name.contains('@'));
    let mut lines = Vec::new();
    if !tags.is_empty() {
        let mut table = table(["tag", "here", "at the other site", ""]);
        for tag in &tags {
            let mut notes = Vec::new();
            if tag.is_outdated {
                notes.push("the other site had this image, and has moved the tag since".to_owned());
            }
            if let Some(rule) = &tag.immutable {
                notes.push(format!("immutable here (rule '{rule}'), but following changes it anyway"));
            }
            let at_source = tag.at_source.map_or("missing".to_owned(), |digest| digest.to_string());
            table.add_row([tag.name.clone(), tag.digest.to_string(), at_source, notes.join("; ")]);
        }
        lines.push(table.trim_fmt());
    }
    let least = if found.total > found.images.len() as u64 { "at least " } else { "" };
    lines.push(match found.total {
        0 if found.scans > 0 => "The other site has every image of this one.".to_owned(),
        0 => "The other site has every tag and manifest of this one.".to_owned(),
        _ => format!(
            "Only this site has {least}{} and {}; --json lists all. Following moves them into the history, which is \
             deleted once `history` has passed (seven days by default).",
            counted(tags.len(), "tag"),
            counted(manifests.len(), "manifest")
        ),
    });
    if found.scans > 0 {
        lines.push(format!(
            "The other site lacks {}, so it may deny images that have passed here. Scans stay here. To copy them:",
            counted(found.scans, "scan")
        ));
        lines.push(format!("  here:   flotilla export --repository {SCANS} rescued-scans"));
        lines.push("  there:  flotilla import --skip-deleted rescued-scans".to_owned());
    }
    for (names, text) in [
        (&found.replaced_documents, "These documents differ, and are replaced by those of the other site"),
        (&found.deleted_documents, "The other site has deleted these documents, and so will this one"),
        (
            &found.documents,
            "Only this site has these documents. They stay here, and a switch copies them to the other site unless you delete them",
        ),
    ] {
        if !names.is_empty() {
            lines.push(format!("{text}: {}.", names.join(", ")));
        }
    }
    if !found.too_new_documents.is_empty() {
        lines.push(
            "The other site is too old for teams, so following it removes their owners here, and the retention rules of \
             their paths with them. Their robots stay. To keep the owners, first upgrade that site, and apply the access \
             document of this one there."
                .to_owned(),
        );
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_suggested_export_covers_each_repository() {
        let said = rescue_commands(&["team/app:v1", "team/local:v1", "team/app@sha256:00"]);
        assert!(said.contains("export --repository '{team/app,team/local}' rescued\n"), "{said}");

        let images = Vec::from_iter((0..=EXPORTED_MAX).map(|number| format!("app{number:03}:v1")));
        let said = rescue_commands(&Vec::from_iter(images.iter().map(String::as_str)));
        assert!(said.contains(&format!("export --repository app{EXPORTED_MAX:03} rescued-2\n")), "{said}");
    }

    #[test]
    fn the_way_back_after_a_resume_keeps_what_was_copied() {
        let said = resumed(&OnlyHere { total: 1, ..OnlyHere::default() }, "site-b");
        assert!(said.contains("follow hand-over") && said.contains("tag rollback") && !said.contains("undo"), "{said}");
    }
}
