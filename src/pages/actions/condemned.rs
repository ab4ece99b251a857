//! The part of a retention plan that lists what the rules would delete: first by repository, then one by one.

use std::collections::BTreeMap;

use flotilla_raft::RepositoryName;
use flotilla_raft::rules::GlobMatcher;
use maud::{Markup, html};
use serde::{Deserialize, Serialize};

use super::step::ActionStep;
use crate::pages::paging::Paging;
use crate::pages::ui;
use crate::registry::maintenance::Expired;

/// How many tags of a repository its row names.
const NAMED_MAX: usize = 3;

/// What the rules would delete in one repository.
#[derive(Default)]
struct RepositoryTotal<'a> {
    tags: Vec<&'a str>,
    untagged: u64,
}

/// Something that would be deleted, in the order of the list.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Condemned {
    Tag(String),
    /// An image without a tag, by its digest.
    Image(String),
}

/// What the rules would delete in the repositories that match some patterns, or only in the one that is `listed`.
pub(super) fn list(
    step: &ActionStep<'_>,
    expired: &Expired,
    patterns: &[GlobMatcher],
    listed: Option<&RepositoryName>,
) -> Markup {
    let mut totals = BTreeMap::<&RepositoryName, RepositoryTotal<'_>>::new();
    for one in &expired.tags {
        totals.entry(&one.repository).or_default().tags.push(one.tag.as_str());
    }
    for (repository, _) in &expired.untagged {
        totals.entry(repository).or_default().untagged += 1;
    }
    let all = totals.len();
    totals.retain(|name, _| patterns.iter().any(|pattern| pattern.is_match(name.as_str())));
    totals.retain(|name, _| listed.is_none_or(|listed| listed == *name));

    let tags = totals.values().map(|total| total.tags.len() as u64).sum();
    let untagged = totals.values().map(|total| total.untagged).sum();
    let is_cut = expired.total > expired.tags.len() as u64 || expired.untagged_total > expired.untagged.len() as u64;
    html! {
        p {
            strong {
                "In " @if let Some(name) = listed { (name.as_str()) } @else { "the repositories of this rule" }
                ", the rules would delete " @if is_cut { "at least " } (amount(tags, untagged)) "."
            }
            @if listed.is_some() {
                " " a href=(step.plan_form().address()) { "Show all repositories" }
            } @else if totals.len() < all {
                " In the whole team, with what its other rules delete anyway, that is " (amount(expired.total, expired.untagged_total)) "."
            }
            @if expired.freed.bytes > 0 && listed.is_none() { " " (ui::with_readable_times(&expired.freed.to_string())) }
            @if is_cut { " That is too much to list. To see the rest, review a rule for fewer repositories." }
        }
        @match Vec::from_iter(totals.keys()).as_slice() {
            [] => {}
            [only] => { (one_by_one(step, expired, only)) }
            _ => { (by_repository(step, &totals)) }
        }
    }
}

fn amount(tags: u64, untagged: u64) -> Markup {
    html! {
        @if tags > 0 || untagged == 0 { (ui::counted(tags, "tag", "tags")) }
        @if tags > 0 && untagged > 0 { " and " }
        @if untagged > 0 { (ui::counted(untagged, "image", "images")) " without a tag" }
    }
}

fn by_repository(step: &ActionStep<'_>, totals: &BTreeMap<&RepositoryName, RepositoryTotal<'_>>) -> Markup {
    let totals = Vec::from_iter(totals);
    let page = Paging::of(step.request).find(&totals, |(name, _)| name.to_string());
    let head = html! { th { "Repository" } th { "Would be deleted" } th { "Such as" } };
    let rows = html! { @for (name, total) in page.rows(&totals) { tr {
        td.name { code { (name.as_str()) } }
        td.wrap {
            a href=(step.plan_form().with("listed", name).address()) { (amount(total.tags.len() as u64, total.untagged)) }
        }
        td.wrap { div.row { @for tag in total.tags.iter().take(NAMED_MAX) { span.tag { (tag) } } } }
    } } };
    html! {
        (ui::flowing_table("What would be deleted in each repository", &head, &rows))
        (page.pager(&step.plan_form().address(), "repositories"))
    }
}

fn one_by_one(step: &ActionStep<'_>, expired: &Expired, repository: &RepositoryName) -> Markup {
    let mut all = Vec::new();
    for one in expired.tags.iter().filter(|one| one.repository == *repository) {
        all.push((Condemned::Tag(one.tag.to_string()), &*one.reason));
    }
    for (_, one) in expired.untagged.iter().filter(|(name, _)| name == repository) {
        all.push((Condemned::Image(one.digest.to_string()), "it has no tag"));
    }
    all.sort();
    let page = Paging::of(step.request).find(&all, |(what, _)| what.clone());
    let head = html! { th { "Image" } th { "Reason" } };
    let rows = html! { @for (what, reason) in page.rows(&all) { tr {
        td.name { @match what {
            Condemned::Tag(tag) => { code { (repository.as_str()) ":" (tag) } }
            Condemned::Image(digest) => { code { (repository.as_str()) } " " (ui::short(digest)) }
        } }
        td.wrap { bdi { (ui::capitalized(reason)) } }
    } } };
    html! {
        (ui::flowing_table("What would be deleted", &head, &rows))
        (page.pager(&step.plan_form().with("listed", repository).address(), "deletions"))
    }
}
