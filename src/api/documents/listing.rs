//! Lists the documents, with their texts if the client asks for them.

use actix_web::http::header::LINK;
use actix_web::{HttpRequest, HttpResponse, get, web};
use flotilla_raft::{DocumentKind, DocumentName, Registry, WholeState as _};
use flotilla_storage::StorageError;

use super::{DocumentVersions, ListedVersion, listed, wanted_revision};
use crate::access::audit::{AuditOperation, AuditVerb};
use crate::documents::access::Permission;
use crate::documents::account::is_account;
use crate::documents::in_force::InForce;
use crate::documents::ownership::Ownership;
use crate::documents::revocations::shown_text;
use crate::documents::teams::Teams;
use crate::http::checked;
use crate::http::error::{HttpError, blocking_http};
use crate::http::operations::OperationNotes;
use crate::http::request::{client, query, query_all};
use crate::http::revision::at_revision;
use crate::node::Node;

/// The most documents on a page with texts. Its audit record names each of them.
const PAGE_MAX: usize = 1000;

/// A page ends when its texts have this size in bytes.
const PAGE_BYTES: usize = 1 << 20;

/// Lists the active documents, by name. Owners without the permission `audit` get those of their teams.
///
/// With `texts`, a page ends after 1,000 documents or 1 MiB of text, and a `Link` header leads to the next one.
#[cfg_attr(test, utoipa::path(
    params(
        ("revision" = Option<u64>, Query, description = "List the documents that were active at this revision"),
        ("only" = Option<String>, Query, description = "Only this `KIND` or `KIND/NAME`. May be repeated"),
        ("texts" = Option<bool>, Query, description = "`true` to include the texts that the client may read"),
        ("after" = Option<String>, Query, description = "Only documents after this one, from a `Link`"),
    ),
    responses((status = 200, body = DocumentVersions)),
))]
#[get("/api/v1/documents")]
pub(super) async fn list_documents(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let revision = wanted_revision(&node, &request).await?;
    let client = client(&request)?;
    let listing = DocumentListing {
        registry: node.consensus.registry().clone(),
        in_force: node.documents.clone(),
        revision,
        only: query_all(&request, "only").into_iter().map(String::from).collect(),
        after: query(&request, "after").map(|name| name.parse()).transpose()?,
        has_texts: query(&request, "texts").is_some_and(|value| value == "true"),
        teams: client.confined_to(Permission::Audit),
        teams_for_accounts: client.confined_to(Permission::Admin),
    };
    let (versions, next) = blocking_http(move || listing.read_page()).await?;

    let read = Vec::from_iter(versions.iter().filter(|version| version.text.is_some()));
    if !read.is_empty() {
        let operations = read.iter().map(|version| AuditOperation::new(AuditVerb::ReadDocument, &version.document));
        OperationNotes::of(&request).set(operations);
    }
    let mut response = at_revision(revision, freshness, &DocumentVersions { revision, versions });
    if let Some(next) = next {
        response.headers_mut().insert(LINK, checked(format_args!("</api/v1/documents?{next}>; rel=\"next\"")));
    }
    Ok(response)
}

/// What a client asks for, and what it may read.
struct DocumentListing {
    registry: Registry,
    in_force: InForce,
    revision: u64,
    /// Kinds and names; empty for all.
    only: Vec<String>,
    after: Option<DocumentName>,
    has_texts: bool,
    /// The teams to which the list is confined; `None` with the permission `audit`.
    teams: Option<Teams>,
    /// The teams to which the texts of accounts are confined; `None` for an administrator.
    teams_for_accounts: Option<Teams>,
}

impl DocumentListing {
    /// The documents of a page, and the query for the next one. Does blocking I/O.
    fn read_page(&self) -> Result<(Vec<ListedVersion>, Option<String>), StorageError> {
        let mut versions = Vec::<ListedVersion>::new();
        let mut bytes = 0;
        for name in self.registry.document_names()?.into_iter().filter(|name| self.wants(name)) {
            let Some(version) = self.read_version(name)? else { continue };
            let is_full = self.has_texts && (versions.len() == PAGE_MAX || bytes >= PAGE_BYTES);
            if is_full && let Some(last) = versions.last() {
                let next = self.query_after(&last.document);
                return Ok((versions, Some(next)));
            }
            bytes += version.text.as_ref().map_or(0, String::len);
            versions.push(version);
        }
        Ok((versions, None))
    }

    fn wants(&self, name: &DocumentName) -> bool {
        let is_named = self.only.iter().any(|only| only == name.kind_text() || only == name.as_str());
        (is_named || self.only.is_empty()) && self.after.as_ref().is_none_or(|after| name.as_str() > after.as_str())
    }

    /// `None` if the document was not active, or is not listed to this client.
    fn read_version(&self, name: DocumentName) -> Result<Option<ListedVersion>, StorageError> {
        let Some((began, mut found)) = self.registry.document_at(&name, self.revision)? else { return Ok(None) };
        let text = found.text.as_deref().unwrap_or_default();
        if !self.is_within(self.teams.as_ref(), &name, text)? {
            return Ok(None);
        }
        if !self.has_texts {
            return Ok(Some(listed(name, (began, found))));
        }
        if is_account(&name) && !self.is_within(self.teams_for_accounts.as_ref(), &name, text)? {
            return Ok(Some(ListedVersion { withheld: true, ..listed(name, (began, found)) }));
        }
        if name.kind() == DocumentKind::Revocations {
            found.text = shown_text(&self.registry, found.text)?;
        }
        Ok(Some(ListedVersion { text: found.text.clone(), ..listed(name, (began, found)) }))
    }

    fn is_within(&self, teams: Option<&Teams>, name: &DocumentName, text: &str) -> Result<bool, StorageError> {
        let Some(teams) = teams else { return Ok(true) };
        let ownership = Ownership { registry: &self.registry, in_force: &self.in_force, teams };
        Ok(!teams.is_empty() && ownership.has(name)? && ownership.has_version(name, text))
    }

    fn query_after(&self, last: &DocumentName) -> String {
        form_urlencoded::Serializer::new(String::new())
            .append_pair("texts", "true")
            .append_pair("revision", &self.revision.to_string())
            .append_pair("after", last.as_str())
            .extend_pairs(self.only.iter().map(|only| ("only", only)))
            .finish()
    }
}
