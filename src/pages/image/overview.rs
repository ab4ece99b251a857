//! The first tab of an image: its worst findings, where it comes from, and its details.

use std::time::UNIX_EPOCH;

use futures::future::join_all;
use maud::{Markup, html};
use serde_json::Value;

use super::reports;
use super::{ImagePage, chart, folded_commands};
use crate::admission::explain::{AskedPod, Explanation};
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::request::query;
use crate::pages::addresses::{host, in_query, of_image, of_repository};
use crate::pages::ui::{self, Tone, ago, ago_at, capitalized, limited};
use crate::pages::{affected, verdict};
use crate::registry::view::View;
use crate::trust::inspection::index::Lineage;
use crate::trust::inspection::{Assurance, Fact, Topic};

/// The topics of the facts about where an image comes from.
const ORIGIN_TOPICS: [Topic; 4] = [Topic::Signed, Topic::Built, Topic::Scanned, Topic::Sbom];

/// For how many namespaces the page says whether the image may run.
const NAMESPACES_MAX: usize = 3;

/// The overview.
pub(super) async fn tab(page: &ImagePage<'_>) -> Result<Markup, HttpError> {
    let facts = page.inspection.facts();
    let named = page.named;
    let lineage =
        named.node.lineage(&View::of(named.request)?, named.freshness, named.repository, page.image.digest).await?;
    let origin = origin(&facts, lineage.as_ref(), named.now_ms);
    let details = details(page, &facts, admission(page).await?);
    if page.is_chart() {
        let readme = chart::readme(page).await?;
        return Ok(html! {
            div.with-aside {
                div.stack { (reports::worst_findings(page)) (readme) }
                div.stack.before-long { (details) (origin) }
            }
            (commands(page))
        });
    }
    Ok(html! {
        div.with-aside {
            div.stack { (reports::worst_findings(page)) (origin) (derived(page, lineage.as_ref())) }
            (details)
        }
        (commands(page))
    })
}

/// The first images that are built on this one.
fn derived(page: &ImagePage<'_>, lineage: Option<&Lineage>) -> Markup {
    let Some(found) = lineage.and_then(|lineage| lineage.derived.as_ref()) else { return html! {} };
    let name = format!("{}@{}", page.named.repository, page.image.digest);
    let at_least = if found.is_complete() { "" } else { "At least " };
    let link = html! { a href={ "/ui/search?only=base&q=" (in_query(&name)) } {
        (at_least) (ui::counted(found.affected_count(), "image", "images"))
    } };
    ui::card("Built on this image", &link, &affected::table(&found.affected, page.named.now_ms))
}

fn origin(facts: &[Fact], lineage: Option<&Lineage>, now_ms: u64) -> Markup {
    let groups = facts.chunk_by(|one, other| one.topic == other.topic);
    let groups = Vec::from_iter(groups.filter(|group| ORIGIN_TOPICS.contains(&group[0].topic)));
    let content = html! { dl {
        @for group in groups {
            dt { (group[0].topic.name()) }
            dd { @for one in group { (fact(one, now_ms)) } }
        }
        @if let Some(lineage) = lineage {
            dt { (Topic::Base.name()) }
            dd { @match &lineage.base {
                Some(base) => (affected::base(base)),
                None => p.muted { "Unknown: " (lineage.why_no_base()) },
            } }
        }
    } };
    ui::card("Supply chain", &html! {}, &content)
}

fn fact(fact: &Fact, now_ms: u64) -> Markup {
    let text = match fact.text.strip_prefix("unknown: ") {
        Some(reason) => format!("Unknown: {reason}"),
        None => capitalized(&fact.text),
    };
    html! { p.muted[fact.assurance == Assurance::Missing] {
        bdi { (text) }
        @if let Some(time) = &fact.time {
            ", "
            @if fact.is_undated { "attached " }
            (ago_at(now_ms, time))
        }
        @if fact.assurance == Assurance::Unverified { " " (ui::unverified()) }
    } }
}

fn details(page: &ImagePage<'_>, facts: &[Fact], admission: Option<Markup>) -> Markup {
    let inspection = &page.inspection;
    let now_ms = page.named.now_ms;
    let build = inspection.labelled_build.clone().unwrap_or_default();
    let runs = if page.is_container() { facts.iter().find(|fact| fact.topic == Topic::Runs) } else { None };
    let content = html! { dl {
        dt { "Digest" }
        dd { code { (page.image.digest) } }
        dt { "Pushed" }
        dd { (ago_at(now_ms, &inspection.pushed)) (ui::by(page.named.client, &inspection.pushed_by)) }
        @if let Some(built_ms) = built_ms(&page.shown().config) {
            dt { "Created" }
            dd { (ago(now_ms, built_ms)) }
        }
        @if !build.source.is_empty() {
            dt { "Source" }
            dd { (ui::source_link(&build.source)) }
        }
        @if !build.commit.is_empty() {
            dt { "Commit" }
            dd { code title=(limited(&build.commit)) { bdi { (format!("{:.12}", build.commit)) } } " " small { "from its label" } }
        }
        @if let Some(kind) = &page.image.manifest.artifact_type {
            dt { "Type" }
            dd { (ui::abridged(kind)) }
        }
        @if let Some(runs) = runs {
            dt { "Runs" }
            dd { (fact(runs, now_ms)) }
        }
        @if let Some(admission) = admission {
            dt { "Admission" }
            dd { (admission) }
        }
    } };
    ui::card("Details", &html! {}, &content)
}

/// When an image was built, in milliseconds since the Unix epoch. `None` for reproducible builds, which claim to be from
/// 1970.
fn built_ms(config: &Value) -> Option<u64> {
    let time = humantime::parse_rfc3339(config["created"].as_str()?).ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some(time.as_millis() as u64).filter(|built_ms| *built_ms > 0)
}

/// Whether the image may run in the namespaces that use it, and a form for any other; `None` if the client may not know.
async fn admission(page: &ImagePage<'_>) -> Result<Option<Markup>, HttpError> {
    let named = page.named;
    if !page.is_container() || named.client.is_stranger() {
        return Ok(None);
    }
    let (namespaces, others) = page.namespaces.split_at(page.namespaces.len().min(NAMESPACES_MAX));
    let explanations = join_all(namespaces.iter().map(|namespace| explain(page, namespace))).await;
    let wanted = query(named.request, "namespace").map(|text| text.trim().to_owned()).filter(|text| !text.is_empty());
    let answer = match &wanted {
        Some(namespace) => Some(match explain(page, namespace).await {
            Ok(explanation) => verdict::in_full(&explanation, namespace),
            Err(error) => ui::note(Tone::Bad, format!("{}.", capitalized(&error.message()))),
        }),
        None => None,
    };
    let address = of_image(named.repository, named.reference);
    Ok(Some(html! {
        @for (namespace, explanation) in namespaces.iter().zip(&explanations) {
            @if let Ok(explanation) = explanation {
                p {
                    "It " (explanation.verdict(namespace)) " "
                    a href={ (address) "&namespace=" (in_query(namespace)) } { "Explain" }
                }
            }
        }
        @if !others.is_empty() {
            @let links = html! { div.row { @for other in others { a href={ (address) "&namespace=" (in_query(other)) } { (other) } } } };
            (ui::more(&html! { "It runs in " (ui::counted(others.len() as u64, "other namespace", "other namespaces")) "." }, &links))
        }
        form.filters method="get" action=(of_repository(named.repository)) {
            input type="hidden" name="image" value=(named.reference);
            label { "Namespace" input name="namespace" value=[&wanted] autocapitalize="none" required; }
            button { "May it run?" }
        }
        @if let Some(answer) = answer { (answer) }
    }))
}

async fn explain(page: &ImagePage<'_>, namespace: &str) -> Result<Explanation, HttpError> {
    let named = page.named;
    let ending = match &named.tag {
        Some(tag) => format!(":{tag}"),
        None => format!("@{}", page.image.digest),
    };
    let view = View::of(named.request)?;
    let host = host(named.request).await?;
    let image = (named.repository.name(), ending.as_str());
    named.node.admission.explain_stored(&view, image, &host, AskedPod::in_namespace(namespace)).await
}

/// The commands for the image that this client may use.
fn commands(page: &ImagePage<'_>) -> Markup {
    let named = page.named;
    let repository = named.repository.name();
    let name = named.title();
    let target = named.tag.as_ref().map_or("TAG", |tag| tag.as_str());
    let may_promote = named.client.may(Permission::Push, None) && page.inspection.blocked.is_none();
    let rules = named.node.consensus.rules();
    let is_mutable_tag = named.tag.as_ref().is_some_and(|tag| rules.immutable(repository, tag).is_none());
    let may_delete = is_mutable_tag && named.client.may(Permission::Manage, Some(repository));
    folded_commands(&html! {
        (named.command("Inspect", &format!("inspect {name}")))
        @if may_promote { (named.command("Promote", &format!("promote {name} REPOSITORY:{target}"))) }
        @if may_delete { (named.command("Delete the tag", &format!("tag delete {name}"))) }
    })
}
