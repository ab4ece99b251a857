//! The HTTP API for the question which images have something.

use actix_web::{HttpRequest, HttpResponse, get, web};

use super::documents::refused;
use crate::admission::workloads::Patience;
use crate::http::error::HttpError;
use crate::http::request::query;
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::view::{View, parse_path};
#[cfg(test)]
use crate::trust::inspection::index::Exposure;
use crate::trust::inspection::index::{AnswerPage, Question};

/// The most images in a response.
const PAGE_MAX: usize = 10_000;

/// Searches the images that have a tag or run, as far as the client may pull them. Takes one of the first seven parameters.
///
/// A response lists up to 10,000 images, and fewer if they have many matches. `omitted` counts the others.
#[cfg_attr(test, utoipa::path(
    params(
        ("text" = Option<String>, Query, description = "A vulnerability, a package, a commit, a layer or a base, by the form of the text"),
        ("cve" = Option<String>, Query, description = "The id of a vulnerability, such as `CVE-2026-1234`"),
        ("package" = Option<String>, Query, description = "A part of a package's name, or `NAME@VERSION`"),
        ("severity" = Option<String>, Query, description = "The mildest severity that is listed, such as `high`"),
        ("commit" = Option<String>, Query, description = "At least 7 digits of a commit"),
        ("layer" = Option<String>, Query, description = "The digest of a layer, with at least 12 digits"),
        ("base" = Option<String>, Query, description = "The name of a base image, such as `debian:12`"),
        ("path" = Option<String>, Query, description = "Only the repositories in this path"),
        ("unknown" = Option<bool>, Query, description = "`true` lists the images that could not be judged, instead of the affected ones"),
        ("skip" = Option<u64>, Query, description = "How many images of the list to leave out"),
    ),
    responses((status = 200, body = Exposure)),
))]
#[get("/api/v1/search")]
pub(super) async fn search_images(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let question = question(&request)?;
    let path = parse_path(&query(&request, "path").unwrap_or_default());
    let skipped = query(&request, "skip").map(|number| number.parse()).transpose();
    let skipped = skipped.map_err(|_| refused("skip: expected a number"))?.unwrap_or(0);
    let page = if query(&request, "unknown").is_some_and(|value| value == "true") {
        AnswerPage::Unknown { skipped, limit: PAGE_MAX }
    } else {
        AnswerPage::Affected { skipped, limit: PAGE_MAX }
    };
    let freshness = node.catch_up().await?;
    let revision = node.consensus.applied_index();
    let view = View::of(&request)?;
    let found = node
        .search(&view, freshness, &path, Patience::Command, move |searcher| Ok(searcher.ask(&question, page)?))
        .await?;
    Ok(at_revision(revision, freshness, &found))
}

/// The one question in the query of a request.
pub(super) fn question(request: &HttpRequest) -> Result<Question, HttpError> {
    let mut questions = Vec::new();
    for (name, read) in Question::PARAMETERS {
        if let Some(text) = query(request, name) {
            questions.push(read(&text).map_err(|reason| refused(format_args!("{name}: {reason}")))?);
        }
    }
    let [question] = <[Question; 1]>::try_from(questions)
        .map_err(|_| refused("ask for one of `cve`, `package`, `severity`, `commit`, `layer`, `base` and `text`"))?;
    Ok(question)
}
