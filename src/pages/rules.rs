//! The page about policies, access and retention: the documents, and what they mean for an image or a client.

use std::sync::Arc;
use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_raft::{DocumentKind, DocumentName, DocumentVersion, Member, Registry, RepositoryName};
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::{Live, NOW, Page, ago, capitalized, host};
use crate::access::ADMINS;
use crate::admission::Admission;
use crate::admission::explain::{Explanation, explained};
use crate::admission::metrics::Denial;
use crate::api::access::{ExplainedAccess, explain};
use crate::api::last_hour;
use crate::api::repositories::QuotaUse;
use crate::documents::access::Permission;
use crate::documents::account::{Robot, is_account};
use crate::documents::issuer::redirect_note_for;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::guard::Guard;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::view::View;
use crate::values::timestamp::duration;

/// How many denials are shown.
const DENIALS: usize = 20;

/// How many versions of a document are shown, and how much text in bytes.
const VERSIONS: usize = 20;
const VERSIONS_BYTES: usize = 64 << 10;

/// `GET /ui/rules`; with `document`, the versions of that document.
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let freshness = node.catch_up().await?;
    let registry = View::of(&request)?.everything()?;
    if let Some(name) = query(&request, "document") {
        let content = history(&node, registry, &name).await?;
        return Ok(Page { title: &name, client: &client, freshness, live: Live::No }.show(&content));
    }
    let asked = |name| query(&request, name).filter(|text| !text.is_empty()).map(|text| text.into_owned());
    let image = asked("image");
    let who = asked("who");
    let repository = asked("repository");
    let namespace = asked("namespace").unwrap_or_else(|| "default".to_owned());
    let may = asked("may").unwrap_or_else(|| "pull".to_owned());
    let image_explained = match &image {
        Some(image) => {
            let explanation = explained(&node.admission, namespace.clone(), image.trim().to_owned(), None).await?;
            Some((explanation, host(&request).await?))
        }
        None => None,
    };
    let access_explained = if who.is_some() { Some(explain(&node.guard, &request).await) } else { None };
    let is_partial = repository.is_none() && matches!(&*may, "pull" | "push" | "manage");
    let mut denials: Vec<_> = last_hour::all(&node).await?.into_values().flat_map(|report| report.denials).collect();
    denials.sort_by(|one, other| other.time.cmp(&one.time));
    let now_ms = node.consensus.now_ms();
    let read = registry.clone();
    let rules = node.consensus.rules();
    let quotas = blocking_http(move || QuotaUse::of(&read, rules.all_quotas())).await?;
    let documents = blocking_http(move || {
        let names = registry.document_names()?.into_iter();
        let in_force = names.map(|name| Ok(registry.document_at(&name, NOW)?.map(|found| (name, found))));
        in_force.filter_map(Result::transpose).collect::<Result<Vec<_>, StorageError>>()
    })
    .await?;
    let hooks = node.hooks.clone();
    let hooks = blocking_http(move || hooks.statuses()).await?;
    let (accounts, documents): (Vec<_>, Vec<_>) = documents.into_iter().partition(|(name, _)| is_account(name));
    let members = node.consensus.members();
    let content = html! {
        h1 { "Rules" }
        h2 { "May an image run?" }
        form.inline method="get" {
            label for="image" { "Image" }
            input #image name="image" value=(image.unwrap_or_default()) placeholder="registry.example.com/team/app:v1" required size="34";
            label for="namespace" { "in the namespace" }
            input #namespace name="namespace" value=(namespace) size="12";
            button { "Check" }
        }
        @if let Some((explanation, host)) = &image_explained { (reasons(explanation, host)) }
        h2 { "What may a client do?" }
        form.inline method="get" {
            label for="who" { "Client" }
            input #who name="who" value=(who.unwrap_or_default()) placeholder="user:alice" required size="18";
            label for="may" { "may" }
            select #may name="may" {
                @for name in ["pull", "push", "manage", "follow", "follow-accounts", "report", "audit", "admin"] { option selected[name == may] { (name) } }
            }
            input name="repository" value=(repository.unwrap_or_default()) placeholder="team/app" aria-label="Repository" size="18";
            button { "Check" }
        }
        @match &access_explained {
            Some(Ok(ExplainedAccess { reason, allowed_for, .. })) if !allowed_for.is_empty() => p.verdict.warning {
                "Only as a member of " (allowed_for.join(" or ")) ": " (reason) "."
            },
            Some(Ok(ExplainedAccess { allowed, reason, .. })) => p.verdict.(if *allowed { "good" } else { "bad" }) {
                @if !*allowed { "No: " } @else if is_partial { "Yes, in some repositories: " } @else { "Yes: " } (reason) "."
            },
            Some(Err(error)) => p.verdict.bad { (capitalized(&error.message())) "." },
            None => {}
        }
        @if !quotas.is_empty() {
            h2 { "Quotas" }
            ul { @for quota in &quotas { li { code { (quota.repositories) } ": " (quota) } } }
        }
        @if !hooks.is_empty() {
            h2 { "Hooks" }
            div.scroll { table {
                thead { tr { th { "Hook" } th { "Lag" } th { "Error" } } }
                tbody { @for hook in &hooks { tr { td { (hook.name) } td { (hook.lag()) } td { (hook.trouble()) } } } }
            } }
        }
        h2 { "Documents" }
        @if documents.is_empty() {
            p { "There are none, so the defaults apply. " code { "flotilla apply --file FILE" } " creates them." }
        }
        @for (name, (revision, version)) in &documents { (document(name, *revision, version, &members, now_ms)) }
        @if !accounts.is_empty() {
            h2 { "Accounts" }
            ul { @for (name, (_, version)) in &accounts { li { (account(name, version, now_ms)) } } }
        }
        @if !denials.is_empty() { (refused(&denials)) }
    };
    Ok(Page { title: "Rules", client: &client, freshness, live: Live::No }.show(&content))
}

fn account(name: &DocumentName, version: &DocumentVersion, now_ms: u64) -> Markup {
    let robot = match &version.text {
        Some(text) if name.kind() == DocumentKind::Robot => Robot::parse(text).ok(),
        _ => None,
    };
    html! {
        (name) ", changed " (ago(now_ms, version.time_ms))
        @if let Some(token) = robot.as_ref().and_then(|robot| robot.tokens.last()) {
            "; its newest token " (token.expiry(Duration::from_millis(now_ms)))
        }
    }
}

fn refused(denials: &[Denial]) -> Markup {
    html! {
        h2 { "Recently refused by the admission webhooks" }
        div.scroll.lines { table {
            thead { tr { th { "Time" } th { "Namespace" } th { "Object" } th { "Reason" } } }
            tbody { @for denial in denials.iter().take(DENIALS) { tr {
                td { (denial.time) } td { (denial.namespace) } td { (denial.name) } td.command { (denial.reason) }
            } } }
        } }
    }
}

fn changed(version: &DocumentVersion, now_ms: u64) -> Markup {
    html! { (ago(now_ms, version.time_ms)) @if !version.actor.is_empty() { " by " (version.actor) } }
}

fn document(name: &DocumentName, revision: u64, version: &DocumentVersion, members: &[Member], now_ms: u64) -> Markup {
    let text = version.text.as_deref().unwrap_or_default();
    html! {
        details {
            summary { (name) " " small { "changed " (changed(version, now_ms)) } }
            pre { code { (text) } }
            @if let Some(note) = redirect_note_for(name.kind(), text, members) { p { (capitalized(&note)) } }
            p { "This is revision " (revision) ". " a href={ "/ui/rules?document=" (name) } { "Earlier versions" } }
        }
    }
}

/// The newest versions of a document.
async fn history(node: &Node, registry: Registry, name: &str) -> Result<Markup, HttpError> {
    let unknown = || HttpError::not_found(Code::NameUnknown, format!("there is no document {name}"));
    let name: DocumentName = name.parse().map_err(|_| unknown())?;
    if is_account(&name) {
        return Err(HttpError::new(
            StatusCode::FORBIDDEN,
            Code::Denied,
            "accounts are not shown here, because they contain hashes of passwords",
        ));
    }
    let read = name.clone();
    let versions = blocking_http(move || {
        let mut versions = Vec::new();
        let mut before = None;
        let mut bytes = 0;
        while versions.len() < VERSIONS
            && bytes < VERSIONS_BYTES
            && let Some((revision, version)) = registry.document_version(&read, before)?
        {
            bytes += version.text.as_ref().map_or(0, String::len);
            before = Some(revision);
            versions.push((revision, version));
        }
        Ok::<_, StorageError>(versions)
    });
    let versions = versions.await?;
    let now_ms = node.consensus.now_ms();
    if versions.is_empty() {
        return Err(unknown());
    }
    Ok(html! {
        p.path { a href="/ui/rules" { "Rules" } }
        h1 { (name) }
        @for (number, (revision, version)) in versions.iter().enumerate() {
            details open[number == 0] {
                summary { "Revision " (revision) " " small { (changed(version, now_ms)) } }
                @match &version.text {
                    Some(text) => pre { code { (text) } },
                    None => p { "The document was deleted." },
                }
                @if number > 0 && version.text.is_some() {
                    p { "To restore it: " code.run { "flotilla rollback " (name) " --to " (revision) } }
                }
            }
        }
        p.count { "All versions: " code { "flotilla history " (name) } }
    })
}

/// Whether an image may run, in a few words.
pub(super) async fn verdict(admission: &Arc<Admission>, namespace: &str, image: &str) -> Result<Markup, HttpError> {
    let explanation = explained(admission, namespace.to_owned(), image.to_owned(), None).await?;
    let asked = [("image", image), ("namespace", namespace)];
    let address = form_urlencoded::Serializer::new(String::new()).extend_pairs(asked).finish();
    Ok(html! {
        @if explanation.blocked.is_some() { "Blocked: it may be neither pulled nor run" }
        @else if explanation.policies.is_empty() && explanation.refusal.is_none() { "No policy covers the namespace " (namespace) }
        @else if explanation.allowed { "May run in the namespace " (namespace) }
        @else { "May not run in the namespace " (namespace) }
        " (" a href={ "/ui/rules?" (address) } { "explain" } ")"
    })
}

/// `host` is the name of this registry.
fn reasons(explanation: &Explanation, host: &str) -> Markup {
    let findings = explanation.policies.iter();
    let findings = findings.flat_map(|policy| policy.findings.iter().map(move |finding| (&policy.name, finding)));
    let is_local = explanation.reference.as_ref().is_some_and(|name| name.split('/').next() == Some(host));
    let is_absent = is_local && explanation.digest.is_none();
    let matching = explanation.policies.iter().flat_map(|policy| {
        let matching = policy.rules.iter().filter(|rule| rule.matches);
        matching.map(move |rule| format!("{} ({} by policy {})", rule.name, rule.verb, policy.name))
    });
    let matching: Vec<_> = matching.collect();
    let is_unenforced = explanation.allowed && explanation.policies.iter().any(|policy| !policy.findings.is_empty());
    let runs_as = if explanation.allowed { explanation.runs_as.as_ref() } else { None };
    html! {
        @if let Some(reason) = &explanation.invalid { p.verdict.bad { "This is not the name of an image: " (reason) "." } }
        @else { div.verdict.(if is_unenforced { "warning" } else if explanation.allowed { "good" } else { "bad" }) {
            @if explanation.allowed { "Yes, " } @else { "No, " }
            code { (explanation.reference.as_deref().unwrap_or("it")) }
            @if is_unenforced { " may run, but only because a policy does not enforce its rules." }
            @else if explanation.allowed { " may run." } @else { " may not run." }
            @if is_absent { " But this registry has no such image, or registry_names in the settings lacks its host." }
            @if explanation.policies.is_empty() { " No policy covers this namespace." }
            @if let Some(reason) = &explanation.refusal { " " (reason) "." }
            @if explanation.stale { " There is no quorum, so this may be out of date." }
            ul {
                @if let Some(blocked) = &explanation.blocked { li { (capitalized(blocked)) } }
                @for (policy, finding) in findings { li { (capitalized(&finding.reason)) " (policy " (policy) ")" } }
                @if !matching.is_empty() { li { "Matching rules: " (matching.join(", ")) } }
                @for exception in &explanation.exceptions { li { "Exception: " (exception) } }
                @for exception in &explanation.ended_exceptions { li { "An exception has ended: " (exception) } }
                @for demand in &explanation.demands { @for signature in &demand.signatures { li {
                    (capitalized(&signature.summary)) ": "
                    @match &signature.objection { Some(reason) => { "no " (demand.demand) ", because " (reason) }, None => "it counts" }
                } } }
                @if let Some(image) = runs_as {
                    li { "It runs as " code { (image) } }
                }
            }
        } }
    }
}

/// Who may use a repository, and what protects or deletes its tags. Only those who may see the access rules learn about others.
pub(super) async fn of_repository(
    node: &Node,
    guard: &Guard,
    view: View,
    repository: RepositoryName,
) -> Result<Markup, HttpError> {
    let client = view.client();
    let sees_all = client.may(Permission::Audit, None);
    let own = [Permission::Admin, Permission::Manage, Permission::Push, Permission::Follow, Permission::Pull];
    let own = own.into_iter().find(|permission| client.may(*permission, Some(&repository)));
    let own = own.map_or_else(String::new, |permission| permission.to_string());
    let untagged_ms = node.consensus.rules().untagged_after_ms(&repository);
    let rules = node.consensus.rules();
    let immutable = rules.immutable_in(&repository).map(|(name, tags)| html! { code { (tags) } " (rule " (name) ")" });
    let immutable = Vec::from_iter(immutable);
    let is_cached = node.fetcher.check_push(&repository).is_err();
    let (clients, reason, scans, quotas) = blocking_http(move || {
        let mut quotas = Vec::new();
        for quota in rules.quotas(&repository) {
            let used = |used_bytes| QuotaUse {
                repositories: quota.repositories.clone(),
                used_bytes,
                limit_bytes: quota.bytes,
            };
            quotas.extend(view.used_bytes(quota, &repository)?.map(used));
        }
        let access = view.access_rules()?;
        let retention = view.retention();
        let clients = access.iter().flat_map(|access| access.clients(&repository)).map(|(who, may)| {
            let who: Vec<_> =
                who.iter().map(|who| if who == "anonymous" { "everyone" } else { who.as_str() }).collect();
            let may = if may == Permission::Admin { "do everything".to_owned() } else { may.to_string() };
            format!("{} may {may}", who.join(", "))
        });
        Ok::<_, StorageError>((
            clients.collect::<Vec<_>>(),
            retention.kept(&repository).map(|kept| kept.reason()),
            retention.kept_scans(&repository),
            quotas,
        ))
    })
    .await?;
    Ok(html! {
        h2 { "Rules" }
        dl {
            dt { "Access" }
            dd {
                @if !sees_all { "You may " (own) }
                @else if !guard.access().is_required() { "Everyone may do everything (" code { "auth = off" } ")" } @else {
                    @for client in clients { (capitalized(&client)) br; }
                    "Members of the group " (ADMINS) " may do everything"
                }
                @if is_cached { br; "Nobody may push here, because it holds images of another registry" }
            }
            @for quota in &quotas { dt { "Quota" } dd { (quota) " for " code { (quota.repositories) } } }
            @for rule in immutable { dt { "Immutable tags" } dd { (rule) } }
            dt { "Retention" }
            dd {
                @match reason {
                    Some(reason) => { "Deletes tags that are " (reason) },
                    None => "No rule deletes its tags",
                }
                @if let Some(count) = scans { br; "Number of scans that each image keeps: " (count) }
                @if let Some(age_ms) = untagged_ms {
                    br; "Deletes images that have had no tag for " (duration(Duration::from_millis(age_ms)))
                }
            }
        }
        @if sees_all { p { a href="/ui/rules" { "All rules" } } }
    })
}
