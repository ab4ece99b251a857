//! Describes what retention rules will delete, and why they wait.

use super::output::{counted, table, time};
use crate::api::gc::DeletionPause;
use crate::api::retention::{RetentionCoverage, RetentionPlan};

/// The whole plan.
pub(crate) fn plan(plan: &RetentionPlan) -> String {
    [tags_and_scans(plan), rest(plan)].concat()
}

/// What follows the tags of a plan.
pub(crate) fn rest(plan: &RetentionPlan) -> String {
    let mut pause = plan.pause.as_ref().map(|pause| format!("\n{}", paused(pause))).unwrap_or_default();
    if !plan.silent_clusters.is_empty() {
        let silent = plan.silent_clusters.join(", ");
        pause.push_str(&format!("\nRetention is paused until these clusters report: {silent}."));
    }
    for team in &plan.paused_teams {
        pause.push_str(&format!("\nRetention is paused for the team {team}, until an administrator runs `flotilla retention confirm {team}`."));
    }
    if plan.untagged_total == 0 {
        return pause;
    }
    let mut table = table(["repository", "image without a tag", "since", "deleted after"]).optional(&["since"]);
    for one in &plan.untagged {
        table.add_row([&one.repository, &one.digest, &one.untagged_since, &one.due_at]);
    }
    let more = if plan.untagged_total > plan.untagged.len() as u64 { "\n… and more" } else { "" };
    let images = counted(plan.untagged_total, "image");
    format!("\n\n{}{more}\n{images} without a tag would be deleted.{}{pause}", table.trim_fmt(), frees(plan))
}

/// The first part of a plan.
pub(crate) fn tags_and_scans(plan: &RetentionPlan) -> String {
    let least = if plan.has_unread_scans { "At least " } else { "" };
    let scans = format!("{least}{} would be deleted; --json lists them.", counted(plan.scans_total, "old scan"));
    match (plan.total, plan.scans_total) {
        (_, 0) if !plan.has_unread_scans => tags(plan),
        (0, _) => format!("No retention rule deletes a tag now. {scans}"),
        _ => format!("{} {scans}", tags(plan)),
    }
}

/// Why the rules delete no tag.
pub(crate) fn why_tags_stay(coverage: RetentionCoverage) -> String {
    let repositories = match coverage.repositories {
        0 if coverage.rules == 0 => {
            return "There is no retention rule for tags, so all stay. `flotilla retention plan -f FILE` tries rules \
                    without applying them."
                .to_owned();
        }
        0 => {
            return "The rules match no repository yet. Check the patterns: `ci` is one repository, and `ci/**` is all below \
                    it. Rules skip repositories that follow another site or await `flotilla retention confirm`."
                .to_owned();
        }
        1 => "1 repository".to_owned(),
        count => format!("{count} repositories"),
    };
    let mut text = format!(
        "The rules match {repositories}, but each tag there is kept by a rule, or is immutable, blocked or in use."
    );
    if coverage.keeps_pulled {
        text.push_str(" When `keep_pulled` is added, all tags count as just pulled.");
    }
    text
}

/// Says that automatic deletions are paused, and why.
pub(crate) fn paused(pause: &DeletionPause) -> String {
    let reason = match &pause.until {
        Some(until) => format!(
            "Automatic deletions are paused until {}, because the registry was off or its clocks have jumped.",
            time(until)
        ),
        None => "Automatic deletions are paused, because the registry has dates in the future: see `flotilla status`."
            .to_owned(),
    };
    format!("{reason} `gc run` and `retention run` do not wait: they delete at once.")
}

fn tags(plan: &RetentionPlan) -> String {
    if plan.total == 0 {
        return no_tags(plan);
    }
    let mut table = table(["repository", "tag", "digest", "last moved", "reason"]).optional(&["digest", "last moved"]);
    for one in &plan.tags {
        table.add_row([&one.repository, &one.tag, &one.digest, &one.moved_at, &one.reason]);
    }
    let more = if plan.total > plan.tags.len() as u64 { "\n… and more" } else { "" };
    let tags = counted(plan.total, "tag");
    // Otherwise, it follows the images without a tag.
    let frees = if plan.untagged_total == 0 { frees(plan) } else { String::new() };
    let start =
        plan.deletes_from.as_ref().map_or_else(String::new, |from| format!(" Deletion begins at {}.", time(from)));
    format!("{}{more}\n{tags} would be deleted.{frees}{start}", table.trim_fmt())
}

/// What the whole plan frees.
fn frees(plan: &RetentionPlan) -> String {
    let Some(frees) = &plan.frees else { return String::new() };
    if plan.total > 0 && plan.untagged_total > 0 {
        format!("\nThe following figures include the tags above. {frees}")
    } else {
        format!(" {frees}")
    }
}

fn no_tags(plan: &RetentionPlan) -> String {
    if !plan.paused_teams.is_empty() {
        return "No tag would be deleted now.".to_owned();
    }
    let Some(coverage) = plan.coverage else {
        return "No retention rule deletes a tag now. If you expected some, check `keep_for`, and the patterns: `ci` is one \
                repository, and `ci/**` all below it."
            .to_owned();
    };
    let mut text = format!("No tag would be deleted now. {}", why_tags_stay(coverage));
    if coverage.rules > 0
        && let Some(from) = &plan.deletes_from
    {
        text.push_str(&format!("\nThe rules are new, and delete nothing by themselves before {}.", time(from)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_plan_mentions_a_pause_and_guesses_no_reason_for_an_earlier_release() {
        let earlier = plan(&RetentionPlan::default());
        assert!(earlier.starts_with("No retention rule deletes a tag now") && !earlier.contains("paused"), "{earlier}");
        for (until, wanted) in [(Some("T".to_owned()), "paused until T"), (None, "dates in the future")] {
            let said = plan(&RetentionPlan { pause: Some(DeletionPause { until }), ..RetentionPlan::default() });
            assert!(said.contains(wanted), "{said}");
        }
    }
}
