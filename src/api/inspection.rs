//! The HTTP API for what is known about images: one in full, or all tags of a repository in short.

use std::time::Duration;

use actix_web::http::header::LINK;
use actix_web::{HttpMessage as _, HttpRequest, HttpResponse, get, web};
use flotilla_raft::{Tag, TagRecord};
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::image_names::NamedImage;
use super::untagged::UntaggedPage;
use crate::admission::workloads::Patience;
use crate::http::checked;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::record::HandlerNotes;
use crate::http::request::query;
use crate::http::revision::{answer, at_revision};
use crate::node::Node;
use crate::registry::view::{Repository, View};
use crate::trust::inspection::{AttachmentRole, Inspection, READ_TIMEOUT, Wanted, WantedRows};
use crate::values::timestamp::rfc3339;

/// The most findings and packages in a response.
const ROWS_MAX: usize = 10_000;

/// The most tags on a page, and how long their signatures may be read.
const TAGS_MAX: usize = 200;
const TAGS_WITHIN: Duration = Duration::from_secs(8);

/// The most tags on a page that only has their times.
const BRIEF_TAGS_MAX: usize = 5000;

/// Says who signed an image, how it was built, and what its scans and SBOMs contain.
///
/// This does not count as a pull, and asks no upstream.
#[cfg_attr(test, utoipa::path(
    params(
        ("image" = String, Query, description = "`REPOSITORY:TAG` or `REPOSITORY@DIGEST`. The first 12 digits of a digest are enough"),
        ("findings" = Option<String>, Query, description = "List up to 10,000 findings that have each of these words as their severity, or in their id, package or version. Empty for all"),
        ("packages" = Option<String>, Query, description = "List up to 10,000 packages with these words in their name or version. Empty for all"),
    ),
    responses((status = 200, body = Inspection), (status = 404, body = Object, description = "There is no such image")),
))]
#[get("/api/v1/inspection")]
pub(super) async fn inspect_image(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let image = NamedImage::in_query(&node, &request).await?;
    request.extensions_mut().insert(HandlerNotes { also: vec![image.name.to_string()], ..HandlerNotes::default() });
    let digest = image.digest().await.map_err(|error| freshness.missing(error))?;
    let [findings, packages] = ["findings", "packages"].map(|name| query(&request, name).map(String::from));
    let view = View::of(&request)?;
    let listing = WantedRows { findings, packages, limit: ROWS_MAX };
    let users = node.workloads.users(&view, image.repository.name(), Patience::Command).await;
    let lineage = node.lineage(&view, freshness, &image.repository, digest).await?;
    let body = node.inspector.examine(&view, READ_TIMEOUT, move |examiner| {
        let mut found = examiner.inspect(&image.repository, image.tag().as_ref(), digest, Wanted::Newest, &listing)?;
        users.add_to(&mut found, &image.repository.images().versions_in_pods(digest)?);
        found.lineage = lineage;
        serde_json::to_vec(&found).map_err(|_| HttpError::internal())
    });
    let body = node.oci.lists.share().hold(body.await?)?;
    Ok(answer(node.consensus.applied_index(), freshness).content_type("application/json").body(body))
}

/// A page of the tags of a repository.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DescribedTags {
    pub(crate) repository: String,
    pub(crate) tags: Vec<DescribedTag>,
}

/// A tag with its image.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DescribedTag {
    pub(crate) tag: String,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    /// The size of its blobs for all platforms, in bytes; null if its manifest is very large.
    pub(crate) bytes: Option<u64>,
    /// When it was last pushed or moved, in RFC 3339 format.
    pub(crate) pushed: String,
    /// Empty for clients that have not logged in.
    pub(crate) pushed_by: String,
    /// The signers of this registry who have signed the image.
    pub(crate) signers: Vec<String>,
    /// Whether it is signed, in words.
    pub(crate) signature: String,
    pub(crate) is_blocked: bool,
    /// About how often its image was pulled in the last 30 days, by any name.
    pub(crate) pulls: u64,
    /// When its image was last pulled, in RFC 3339 format; null if no pull is recorded.
    pub(crate) last_pulled: Option<String>,
}

/// A page of the tags of a repository, with only two fields of [`DescribedTag`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BriefTags {
    pub(crate) repository: String,
    pub(crate) tags: Vec<BriefTag>,
}

/// A tag, and when it was last pushed or moved.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BriefTag {
    pub(crate) tag: String,
    pub(crate) pushed: String,
}

/// Lists the tags of a repository by name, with their images and signatures. The tags of attachments are left out.
#[cfg_attr(test, utoipa::path(
    params(
        ("repository" = String, Path, description = "The repository; may contain slashes"),
        ("after" = Option<String>, Query, description = "Only tags after this one, from a `Link`"),
        ("brief" = Option<bool>, Query, description = "`true` for only `tag` and `pushed`, which is much faster"),
        ("untagged" = Option<bool>, Query, description = "`true` for the `images` without a tag instead, with `digest`, `bytes`, `pushed`, `last_tag` and `pulls`"),
    ),
    responses(
        (status = 200, body = DescribedTags, description = "`Link` refers to the next page"),
        (status = 404, description = "The repository does not exist"),
    )
))]
#[get("/api/v1/tags/{repository:.+}")]
pub(super) async fn describe_tags(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let repository = Repository::of(&request)?;
    let view = View::of(&request)?;
    let freshness = node.catch_up().await?;
    if query(&request, "untagged").is_some_and(|value| value == "true") {
        let after = query(&request, "after").map(|digest| digest.parse::<Digest>()).transpose()?;
        let read = node.inspector.examine(&view, TAGS_WITHIN, move |examiner| {
            require_repository(&repository, freshness)?;
            UntaggedPage::read(examiner, &repository, after)
        });
        let (page, last) = read.await?;
        let next = last.map(|last| format!("{}?untagged=true&after={last}", page.repository));
        return Ok(with_link(at_revision(node.consensus.applied_index(), freshness, &page), next));
    }
    let after = query(&request, "after").map(|tag| tag.parse::<Tag>()).transpose()?;
    if query(&request, "brief").is_some_and(|value| value == "true") {
        let (page, last) = blocking_http(move || brief_tags(&repository, after.as_ref(), freshness)).await?;
        let next = last.map(|last| format!("{}?brief=true&after={last}", page.repository));
        return Ok(with_link(at_revision(node.consensus.applied_index(), freshness, &page), next));
    }
    let read = node.inspector.examine(&view, TAGS_WITHIN, move |examiner| {
        let TagPage { records, mut last } = TagPage::read(&repository, after.as_ref(), TAGS_MAX, freshness)?;
        let mut tags = Vec::new();
        for (tag, TagRecord { digest, .. }) in records {
            if !repository.images().is_attachment_tag(&tag, &digest)? {
                let found =
                    examiner.inspect(&repository, Some(&tag), digest, Wanted::Signatures, &WantedRows::default())?;
                tags.push(DescribedTag::of(&tag, found));
            }
            if !examiner.has_time() {
                last = Some(tag);
                break;
            }
        }
        Ok::<_, HttpError>((DescribedTags { repository: repository.to_string(), tags }, last))
    });
    let (page, last) = read.await?;
    let next = last.map(|last| format!("{}?after={last}", page.repository));
    Ok(with_link(at_revision(node.consensus.applied_index(), freshness, &page), next))
}

/// Some tags of a repository, as they are stored.
struct TagPage {
    records: Vec<(Tag, TagRecord)>,
    /// The tag after which the next page begins; `None` on the last page.
    last: Option<Tag>,
}

impl TagPage {
    fn read(
        repository: &Repository,
        after: Option<&Tag>,
        limit: usize,
        freshness: Freshness,
    ) -> Result<Self, HttpError> {
        require_repository(repository, freshness)?;
        let records = repository.tag_records(after, limit)?;
        let last = if records.len() == limit { records.last().map(|(tag, _)| tag.clone()) } else { None };
        Ok(Self { records, last })
    }
}

fn require_repository(repository: &Repository, freshness: Freshness) -> Result<(), HttpError> {
    if !repository.exists()? {
        return Err(freshness.missing(HttpError::not_found(Code::NameUnknown, "no such repository")));
    }
    Ok(())
}

/// Reads a page, and the tag after which the next one begins. Does blocking I/O.
fn brief_tags(
    repository: &Repository,
    after: Option<&Tag>,
    freshness: Freshness,
) -> Result<(BriefTags, Option<Tag>), HttpError> {
    let TagPage { records, last } = TagPage::read(repository, after, BRIEF_TAGS_MAX, freshness)?;
    let mut tags = Vec::new();
    for (tag, record) in records {
        if !repository.images().is_attachment_tag(&tag, &record.digest)? {
            tags.push(BriefTag { tag: tag.to_string(), pushed: rfc3339(record.time_ms) });
        }
    }
    Ok((BriefTags { repository: repository.to_string(), tags }, last))
}

/// Adds the link to the next page of tags. `next` is its repository with the query.
fn with_link(mut response: HttpResponse, next: Option<String>) -> HttpResponse {
    if let Some(next) = next {
        response.headers_mut().insert(LINK, checked(format_args!("</api/v1/tags/{next}>; rel=\"next\"")));
    }
    response
}

impl DescribedTag {
    fn of(tag: &Tag, found: Inspection) -> Self {
        let signatures =
            found.attachments.iter().filter(|one| one.role == AttachmentRole::Signature && one.about.is_empty());
        let mut signers = Vec::from_iter(signatures.flat_map(|one| one.signers.clone()));
        signers.sort();
        signers.dedup();
        let words = found.signed().into_iter().next().map(|fact| match fact.assurance.word() {
            "unverified" => format!("{} (unverified)", fact.brief),
            _ => fact.brief,
        });
        let Inspection { digest, bytes, pushed, pushed_by, blocked, pulls, last_pulled, .. } = found;
        let tag = tag.to_string();
        let signature = words.unwrap_or_default();
        let is_blocked = blocked.is_some();
        Self { tag, digest, bytes, pushed, pushed_by, signers, signature, is_blocked, pulls, last_pulled }
    }
}
