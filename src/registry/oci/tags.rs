//! Lists repositories, and the tags of a repository, in pages.

use actix_web::http::header::{HeaderValue, LINK};
use actix_web::{HttpRequest, HttpResponse};
use flotilla_raft::RepositoryName;
use flotilla_storage::StorageError;
use serde_json::json;

use super::Oci;
use super::extract::encoded;
use crate::http::checked;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::request::query;
use crate::http::revision::answer;
use crate::registry::view::{Repository, View};
use crate::values::text::digits;

/// The most entries on one page.
const PAGE_MAX: usize = 10_000;

/// `GET /v2/_catalog`: the repositories that the client may pull.
pub(crate) async fn list_repositories(oci: &Oci, request: &HttpRequest) -> Result<HttpResponse, HttpError> {
    let view = View::of(request)?;
    let read_page = move |after: Option<&str>, limit: usize| {
        Ok(Some(view.catalog(after, limit)?.into_iter().map(String::from).collect()))
    };
    let body = |repositories: &[&str]| json!({ "repositories": repositories });
    Page::of(request)?.respond(oci, "/v2/_catalog", read_page, HttpError::internal, body).await
}

/// `GET /v2/<name>/tags/list`
pub(crate) async fn list_tags(
    oci: &Oci,
    request: &HttpRequest,
    repository: Repository,
) -> Result<HttpResponse, HttpError> {
    let name = repository.name().clone();
    let read_page = move |after: Option<&str>, limit: usize| {
        let tags = repository.tags(after, limit)?;
        let is_known = !tags.is_empty() || repository.exists()?;
        Ok(is_known.then(|| tags.into_iter().map(String::from).collect()))
    };
    list_tags_by(oci, request, &name, read_page).await
}

/// Whether a client asks for the tags that are stored here, and not for those of an upstream.
pub(crate) fn wants_stored(request: &HttpRequest) -> bool {
    query(request, "stored").is_some_and(|value| value == "true")
}

/// Responds with a page of tags. `read_page` returns the tags after a name, up to a limit. If it returns `None`, the
/// response is 404.
pub(crate) async fn list_tags_by(
    oci: &Oci,
    request: &HttpRequest,
    repository: &RepositoryName,
    read_page: impl Fn(Option<&str>, usize) -> Result<Option<Vec<String>>, StorageError> + Send + 'static,
) -> Result<HttpResponse, HttpError> {
    let unknown = || HttpError::not_found(Code::NameUnknown, format!("repository {repository} does not exist"));
    let parameters = if wants_stored(request) { "?stored=true" } else { "" };
    let path = format!("/v2/{repository}/tags/list{parameters}");
    let body = |tags: &[&str]| json!({ "name": repository, "tags": tags });
    Page::of(request)?.respond(oci, &path, read_page, unknown, body).await
}

/// The part of a list that a request asks for.
struct Page {
    limit: usize,
    after: Option<String>,
}

impl Page {
    /// Reads the query parameters `n` and `last`.
    ///
    /// # Errors
    /// 400 if `n` is not a number.
    fn of(request: &HttpRequest) -> Result<Self, HttpError> {
        let limit = match query(request, "n") {
            None => PAGE_MAX,
            Some(n) => {
                parse_limit(&n).ok_or_else(|| HttpError::bad_request(Code::Unsupported, "n must be a number"))?
            }
        };
        Ok(Self { limit, after: query(request, "last").map(|last| last.into_owned()) })
    }

    /// Reads the page and builds the response. The page is up to date if there is a quorum.
    async fn respond(
        self,
        oci: &Oci,
        path: &str,
        read_page: impl Fn(Option<&str>, usize) -> Result<Option<Vec<String>>, StorageError> + Send + 'static,
        unknown: impl FnOnce() -> HttpError,
        body: impl FnOnce(&[&str]) -> serde_json::Value,
    ) -> Result<HttpResponse, HttpError> {
        let freshness = oci.catch_up().await?;
        let revision = oci.consensus.applied_index();
        let Self { limit, after } = self;
        // One entry more than requested shows whether there is a next page.
        let found = blocking_http(move || read_page(after.as_deref(), limit + 1)).await?;
        let found = found.ok_or_else(|| freshness.missing(unknown().revision(revision)))?;
        let mut entries: Vec<&str> = found.iter().map(String::as_str).collect();
        let has_more = entries.len() > limit;
        entries.truncate(limit);

        let mut response = answer(revision, freshness);
        if has_more && let Some(last) = entries.last() {
            response.insert_header((LINK, next_link(path, limit, last)));
        }
        let list = serde_json::to_vec(&body(&entries)).map_err(|_| HttpError::internal())?;
        response.content_type("application/json");
        // The list counts towards a budget, so that a client cannot pile up responses that it does not read.
        Ok(response.body(oci.lists.share().hold(list)?))
    }
}

/// Parses a number of entries, and limits it to one page. Only digits are accepted, not `+5` or ` 5`.
fn parse_limit(text: &str) -> Option<usize> {
    Some(digits(text)?.min(PAGE_MAX as u64) as usize)
}

/// The `Link` to the page after `last` (RFC 5988). It is only a path, so that the client stays on the host that it
/// used.
fn next_link(path: &str, limit: usize, last: &str) -> HeaderValue {
    let separator = if path.contains('?') { '&' } else { '?' };
    checked(format_args!("<{path}{separator}n={limit}&last={}>; rel=\"next\"", encoded(last)))
}

#[cfg(test)]
mod tests {
    use actix_web::test::TestRequest;

    use super::*;

    fn page(query: &str) -> Option<(usize, Option<String>)> {
        let request = TestRequest::with_uri(&format!("/v2/a/tags/list{query}")).to_http_request();
        Page::of(&request).ok().map(|page| (page.limit, page.after))
    }

    #[test]
    fn odd_values_of_n() {
        assert_eq!(page(""), Some((PAGE_MAX, None)));
        assert_eq!(page("?n=0"), Some((0, None)));
        assert_eq!(page("?n=2&n=1"), Some((2, None)));
        assert_eq!(page("?n=99999999999999999999999"), Some((PAGE_MAX, None)));
        for bad in ["?n=-1", "?n=abc", "?n=", "?n=1.5", "?n=+5", "?n=%205"] {
            assert_eq!(page(bad), None, "{bad}");
        }
    }

    #[test]
    fn last_need_not_be_a_name() {
        assert_eq!(page("?last=a%2Fb&n=3&ns=docker.io"), Some((3, Some("a/b".into()))));
        assert_eq!(page("?last="), Some((PAGE_MAX, Some(String::new()))));
    }

    #[test]
    fn links_are_paths_and_encoded() {
        assert_eq!(next_link("/v2/_catalog", 2, "a/b~c_d"), "</v2/_catalog?n=2&last=a%2Fb~c_d>; rel=\"next\"");
    }
}
