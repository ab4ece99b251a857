//! Where pages are, and under which name a client has reached this registry.

use std::fmt::Display;

use actix_web::http::header::LOCATION;
use actix_web::{HttpMessage as _, HttpRequest, HttpResponse, HttpResponseBuilder};
use flotilla_raft::RepositoryName;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::http::error::HttpError;
use crate::process::blocking::blocking;
use crate::registry::view::View;
use crate::values::registry_host::host_of;

/// The characters that are encoded in a query.
const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b':').remove(b'.').remove(b'-').remove(b'_');

/// How many rows a page of a list has.
pub(super) const ROWS: usize = 50;

/// The longest address of a page to return to after a login, in bytes. It has to fit into a cookie.
pub(super) const NEXT_MAX: usize = 1500;

/// The page of the account that is logged in.
pub(super) const ACCOUNT: &str = "/ui/account";

/// A text as the value of a parameter.
pub(super) fn in_query(text: &str) -> String {
    utf8_percent_encode(text, IN_QUERY).to_string()
}

/// The page of a repository.
pub(super) fn of_repository(repository: impl Display) -> String {
    format!("/ui/repositories/{repository}")
}

/// The page of an image, by a tag or a digest.
pub(super) fn of_image(repository: impl Display, reference: impl Display) -> String {
    format!("/ui/repositories/{repository}?image={reference}")
}

/// The list of all tags of an image.
pub(super) fn of_tags(repository: impl Display, image: impl Display) -> String {
    format!("{}&tab=tags", of_image(repository, image))
}

/// The list of the repositories in a path.
pub(super) fn of_path(path: impl Display) -> String {
    format!("/?path={path}")
}

/// The untagged images of a repository.
pub(super) fn of_untagged(repository: impl Display) -> String {
    format!("{}?untagged", of_repository(repository))
}

/// What takes the space of a repository or a path.
pub(super) fn of_storage(path: impl Display) -> String {
    format!("/ui/storage?path={path}")
}

/// The login page that leads to another page afterwards.
pub(super) fn of_login(next: &str) -> String {
    format!("/login?next={}", in_query(returnable(next)))
}

/// An address to which a login can return: without its query, if that is too long.
pub(super) fn returnable(address: &str) -> &str {
    match address.split_once('?') {
        Some((path, _)) if address.len() > NEXT_MAX => path,
        _ => address,
    }
}

/// The page of a team.
pub(super) fn of_team(team: impl Display) -> String {
    format!("/ui/teams/{team}")
}

/// The way from the list of all repositories to the folder of one, for a heading.
pub(super) fn crumbs_to(repository: &RepositoryName) -> Vec<(String, String)> {
    let name = repository.as_str();
    let mut crumbs = vec![("Repositories".to_owned(), "/".to_owned())];
    let mut start = 0;
    for (end, _) in name.match_indices('/') {
        crumbs.push((name[start..end].to_owned(), of_path(&name[..end])));
        start = end + 1;
    }
    crumbs
}

/// As [`crumbs_to`], with the repository itself.
pub(super) fn crumbs_through(repository: &RepositoryName) -> Vec<(String, String)> {
    let mut crumbs = crumbs_to(repository);
    let last = repository.as_str().rsplit('/').next().unwrap_or_default();
    crumbs.push((last.to_owned(), of_repository(repository)));
    crumbs
}

/// A redirect after which browsers send GET, and so never repeat a form.
pub(super) fn see(location: &str) -> HttpResponseBuilder {
    let mut response = HttpResponse::SeeOther();
    response.insert_header((LOCATION, location));
    response
}

/// The scheme, host and port that the client used.
pub(super) struct PublicUrl(pub(super) String);

/// The [`PublicUrl`] of a request.
pub(super) fn public_url(request: &HttpRequest) -> String {
    request.extensions().get::<PublicUrl>().map(|url| url.0.clone()).unwrap_or_default()
}

/// Whether the client reached the registry without HTTPS.
pub(super) fn is_plain(request: &HttpRequest) -> bool {
    public_url(request).starts_with("http://")
}

/// The name of this registry in images: the one that the client used, unless the registry only has others.
pub(super) async fn host(request: &HttpRequest) -> Result<String, HttpError> {
    let view = View::of(request)?;
    let names = blocking(move || view.registry_names()).await??;
    let used = public_url(request).split_once("://").map_or_else(String::new, |(_, host)| host.to_owned());
    // Nobody outside Kubernetes can use the name of a Service, but they can forward its port.
    match names.exact().iter().find(|name| !host_of(name).ends_with(".svc")) {
        Some(first) if !names.contains(&used) => Ok(first.clone()),
        _ => Ok(used),
    }
}
