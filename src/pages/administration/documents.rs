//! The list of the documents, and the page of one with its versions. Accounts are left out: they contain hashes of passwords.

use actix_web::HttpRequest;
use flotilla_raft::{DocumentKind, DocumentName, DocumentVersion, Registry};
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::{parameter, sentence, with_code};
use crate::documents::account::is_account;
use crate::documents::content::DocumentContent;
use crate::documents::issuer::login_note;
use crate::documents::policy::Policy;
use crate::documents::revocations::shown_text;
use crate::documents::source::{source_in, without_source};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::node::Node;
use crate::pages::addresses::{in_query, public_url};
use crate::pages::paging::{ListPage, Paging};
use crate::pages::search::terms::SearchTerms;
use crate::pages::ui::{self, Heading, Icon, Tone};

/// How many versions of a document are shown, and how much text in bytes.
const VERSIONS_MAX: usize = 20;
const VERSIONS_BYTES: usize = 64 << 10;

/// A document in force, without its text.
struct DocumentRow {
    name: DocumentName,
    source: Option<String>,
    time_ms: u64,
    actor: String,
    /// For a policy: its mode and its namespaces.
    reach: Option<String>,
}

/// The name of a document within its kind, as a link to its page.
pub(super) fn link(kind: DocumentKind, name: &str) -> Markup {
    html! { a href={ "/ui/rules?document=" (kind) "/" (name) } { (name) } }
}

/// The section with one page of the documents, filtered by `kind` and `search`.
pub(super) async fn list(node: &Node, registry: Registry, request: &HttpRequest) -> Result<Markup, HttpError> {
    let kind = parameter(request, "kind").unwrap_or_default();
    let search = parameter(request, "search").unwrap_or_default();
    let paging = Paging::of(request).of_list("Documents");
    let wanted_kind = kind.clone();
    let wanted = search.clone();
    let in_force = node.documents.clone();
    let revision = node.consensus.applied_index();
    let (rows, page) = blocking_http(move || {
        let policies = in_force.policies_at(&registry, revision)?;
        read_rows(&registry, &policies, &wanted_kind, &wanted, &paging)
    })
    .await?;

    let address = format!("/ui/rules?kind={}&search={}", in_query(&kind), in_query(&search));
    let apply = ui::flotilla_command(&public_url(request), "apply --file FILE");
    let is_everything = kind.is_empty() && search.is_empty();
    Ok(html! {
        h2 #documents { "Documents" }
        @if rows.is_empty() && is_everything {
            (ui::empty(Icon::File, "There are no documents, so the defaults apply", &apply))
        } @else if rows.is_empty() {
            (filter(&kind, &search))
            (ui::empty(Icon::Search, "No document matches this filter", &html! {}))
        } @else {
            (filter(&kind, &search))
            (table(&rows, node.consensus.now_ms()))
            (page.footer(&address, "document", "documents"))
        }
    })
}

/// The rows of a page. Does blocking I/O.
fn read_rows(
    registry: &Registry,
    policies: &[Policy],
    kind: &str,
    search: &str,
    paging: &Paging,
) -> Result<(Vec<DocumentRow>, ListPage), StorageError> {
    let mut names = registry.document_names()?;
    names.retain(|name| !is_account(name) && (kind.is_empty() || name.kind_text() == kind));
    let policy_of = |name: &DocumentName| {
        policies.iter().find(|policy| name.kind() == DocumentKind::Policy && policy.name == name.name())
    };
    let wanted = SearchTerms::of(search);
    let mut found = Vec::new();
    for name in names {
        let is_wanted = wanted.is_in([name.as_str()]) || policy_of(&name).is_some_and(|it| has_setting(it, search));
        if is_wanted && registry.document_version(&name, None)?.is_some_and(|(_, version)| version.text.is_some()) {
            found.push(name);
        }
    }
    found.sort();
    let page = paging.find(&found, DocumentName::clone);
    let mut rows = Vec::new();
    for name in page.rows(&found) {
        let Some((_, version)) = registry.document_version(name, None)? else { continue };
        let Some(text) = &version.text else { continue };
        rows.push(DocumentRow {
            name: name.clone(),
            source: source_in(name, text),
            time_ms: version.time_ms,
            actor: version.actor,
            reach: policy_of(name).map(reach),
        });
    }
    Ok((rows, page))
}

/// Whether a text is the mode of a policy, or one of its namespaces. A policy for all namespaces would match any text, so it has
/// none.
fn has_setting(policy: &Policy, text: &str) -> bool {
    let text = text.to_lowercase();
    let mut patterns = policy.namespaces().iter().filter(|pattern| !is_everything(pattern.as_str()));
    policy.mode.to_string() == text || patterns.any(|pattern| pattern.as_str() == text || pattern.is_match(&text))
}

fn reach(policy: &Policy) -> String {
    let patterns = Vec::from_iter(policy.namespaces().iter().map(|pattern| pattern.as_str()));
    if patterns.iter().copied().any(is_everything) {
        return format!("Mode {}, in all namespaces", policy.mode);
    }
    format!("Mode {}, in {}", policy.mode, patterns.join(", "))
}

fn is_everything(pattern: &str) -> bool {
    matches!(pattern, "*" | "**")
}

fn filter(current: &str, search: &str) -> Markup {
    let kinds =
        DocumentKind::KNOWN.into_iter().filter(|kind| !matches!(kind, DocumentKind::User | DocumentKind::Robot));
    html! { form.filters method="get" action="/ui/rules#documents" role="search" aria-label="Documents" {
        input type="search" name="search" value=(search) placeholder="Filter by name or namespace"
            aria-label="Filter by name or namespace" autocapitalize="none";
        select name="kind" aria-label="Kind of document" {
            option value="" { "All kinds" }
            @for kind in kinds.map(DocumentKind::as_str) {
                option value=(kind) selected[kind == current] { (ui::capitalized(kind)) }
            }
        }
        button { "Filter" }
    } }
}

fn table(documents: &[DocumentRow], now_ms: u64) -> Markup {
    let head = html! { th { "Document" } th { "Source" } th { "Changed" } };
    let rows = html! {
        @for document in documents {
            tr {
                td.name {
                    a href={ "/ui/rules?document=" (document.name) } { (document.name) }
                    @if let Some(reach) = &document.reach { small { (reach) } }
                }
                td.wrap { (source(document.source.as_deref())) }
                td.wrap { (changed(document.time_ms, &document.actor, now_ms)) }
            }
        }
    };
    ui::flowing_table("List of documents", &head, &rows)
}

fn source(name: Option<&str>) -> Markup {
    html! { @if let Some(name) = name { bdi { (name) } } @else { span.muted { "Applied directly" } } }
}

fn changed(time_ms: u64, actor: &str, now_ms: u64) -> Markup {
    html! { (ui::ago(now_ms, time_ms)) @if !actor.is_empty() { " by " (ui::account(actor)) } }
}

/// The content of the page about one document.
///
/// # Errors
/// 404 if there is no such document, and 403 for an account.
pub(super) async fn one(node: &Node, registry: Registry, name: &str, url: &str) -> Result<Markup, HttpError> {
    let unknown = || HttpError::not_found(Code::NameUnknown, format!("there is no document {name}"));
    let name: DocumentName = name.parse().map_err(|_| unknown())?;
    if is_account(&name) {
        let message = "accounts are not shown here, because they contain hashes of passwords";
        return Err(HttpError::forbidden(message));
    }
    let wanted = name.clone();
    let versions = blocking_http(move || read_versions(&registry, &wanted)).await?;
    let Some(((revision, newest), earlier)) = versions.split_first() else { return Err(unknown()) };

    let now_ms = node.consensus.now_ms();
    let text = newest.text.as_deref();
    let note = match DocumentContent::granting(&name, text) {
        DocumentContent::Issuer(issuer) => Some(login_note(&issuer, &node.consensus.members())),
        _ => None,
    };
    let crumbs = vec![
        ("Administration".to_owned(), "/ui/cluster".to_owned()),
        ("Documents".to_owned(), "/ui/rules#documents".to_owned()),
    ];
    let heading = Heading { crumbs, ..Heading::new(name.as_str()) };
    Ok(html! {
        (heading)
        @if let Some(note) = &note { (ui::note(Tone::Info, with_code(&sentence(note)))) }
        div.with-aside {
            @if let Some(text) = text {
                (ui::card("Current version", &html! {}, &html! { pre { code { (without_source(text)) } } }))
            } @else {
                (ui::note(Tone::Warning, "This document has been deleted."))
            }
            (ui::card("Details", &html! {}, &details(&name, *revision, newest, now_ms)))
        }
        @if !earlier.is_empty() {
            h2 { "Earlier versions" }
            @for (revision, version) in earlier { (earlier_version(url, &name, *revision, version, now_ms)) }
        }
        small { code { "flotilla history " (name) } " lists all versions." }
    })
}

/// The newest versions of a document, each with its revision. Does blocking I/O.
fn read_versions(registry: &Registry, name: &DocumentName) -> Result<Vec<(u64, DocumentVersion)>, StorageError> {
    let mut versions = Vec::new();
    let mut before = None;
    let mut bytes = 0;
    while versions.len() < VERSIONS_MAX
        && bytes < VERSIONS_BYTES
        && let Some((revision, mut version)) = registry.document_version(name, before)?
    {
        if before.is_none() && name.kind() == DocumentKind::Revocations && version.text.is_some() {
            version.text = shown_text(registry, version.text.take())?;
        }
        bytes += version.text.as_ref().map_or(0, String::len);
        before = Some(revision);
        versions.push((revision, version));
    }
    Ok(versions)
}

fn details(name: &DocumentName, revision: u64, version: &DocumentVersion, now_ms: u64) -> Markup {
    let declared = version.text.as_deref().and_then(|text| source_in(name, text));
    html! {
        dl {
            dt { "Version" }
            dd { "Revision " (revision) }
            dt { "Changed" }
            dd { (changed(version.time_ms, &version.actor, now_ms)) }
            @if version.text.is_some() {
                dt { "Source" }
                dd { (source(declared.as_deref())) }
            }
        }
        @if declared.is_some() { small { "Change it at its source, which would overwrite other changes." } }
    }
}

fn earlier_version(url: &str, name: &DocumentName, revision: u64, version: &DocumentVersion, now_ms: u64) -> Markup {
    html! { details {
        summary { "Revision " (revision) " " small { (changed(version.time_ms, &version.actor, now_ms)) } }
        div.stack {
            @if let Some(text) = &version.text {
                pre { code { (text) } }
                p { "To restore this version:" }
                (ui::flotilla_command(url, &format!("rollback {name} --to {revision}")))
            } @else {
                p { "The document was deleted." }
            }
        }
    } }
}
