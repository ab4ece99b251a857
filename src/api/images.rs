//! Lists all images at one revision, for exports.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::str::FromStr;

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, ResponseError as _, get, web};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::rules::GlobMatcher;
use flotilla_raft::{DocumentName, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use crate::http::checked;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::request::query;
use crate::http::revision::answer;
use crate::node::Node;
use crate::registry::oci::extract::encoded;
use crate::registry::oci::{content, past};
use crate::registry::view::{Grant, Handout, Item, Purpose, Repository, View};
use crate::values::patterns;
use crate::values::timestamp::rfc3339;

/// The maximum number of tags and manifests on a page.
const ROWS_MAX: usize = 1000;

/// A page ends when the manifests on it have this size in bytes.
const PAGE_BYTES: u64 = 1 << 20;

/// How many manifests are read at a time.
const MANIFESTS_MAX: usize = 50;

/// A page of the images of all repositories at one revision.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Images {
    /// The revision that the list refers to. It is the same on all pages.
    pub(crate) revision: u64,
    pub(crate) tags: Vec<TagOfImage>,
    pub(crate) manifests: Vec<ImageManifest>,
    /// The documents that block manifests on this page now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) blocks: Vec<String>,
    /// The blocked manifests that are left out with their tags, as `REPOSITORY@DIGEST`, because the client lacks the permission
    /// `audit`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) withheld: Vec<String>,
}

/// A tag and the manifest that it points at.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TagOfImage {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) repository: RepositoryName,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) tag: Tag,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    /// The revision at which it last moved.
    #[serde(default)]
    pub(crate) revision: u64,
    /// When it was last pushed or moved, in RFC 3339 format.
    pub(crate) pushed: Option<String>,
    /// Orders the tags of a repository that have the same time. Only present if it differs from `revision`, as after an
    /// import or an undo.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rank: Option<u64>,
}

impl TagOfImage {
    /// Its place among the tags that have the same time.
    pub(crate) fn rank(&self) -> u64 {
        self.rank.unwrap_or(self.revision)
    }
}

/// A manifest of a repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ImageManifest {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) repository: RepositoryName,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    pub(crate) media_type: String,
    /// Its size in bytes.
    pub(crate) bytes: u64,
    /// The manifest, encoded in base64; null if no node that answers has it.
    pub(crate) content: Option<String>,
    /// The blobs that it names, as far as the repository held them at the revision.
    pub(crate) blobs: Vec<SizedBlob>,
    /// Whether it came from an upstream, so that it may be evicted.
    pub(crate) fetched: Option<bool>,
    /// When the repository got it, in RFC 3339 format.
    pub(crate) pushed: Option<String>,
}

/// A blob and its size.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SizedBlob {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
}

/// The end of a page.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Position {
    repository: RepositoryName,
    within: Within,
}

/// A position in a repository. Its tags come before its manifests.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Within {
    /// After this tag: `repository:tag`
    Tags(Option<Tag>),
    /// After this manifest: `repository@digest`
    Manifests(Option<Digest>),
    /// After everything: `repository`
    End,
}

impl FromStr for Position {
    type Err = HttpError;

    fn from_str(text: &str) -> Result<Self, HttpError> {
        let (repository, within) = if let Some((repository, digest)) = text.split_once('@') {
            (
                repository,
                Within::Manifests(Some(digest).filter(|digest| !digest.is_empty()).map(str::parse).transpose()?),
            )
        } else if let Some((repository, tag)) = text.split_once(':') {
            (repository, Within::Tags(Some(tag).filter(|tag| !tag.is_empty()).map(str::parse).transpose()?))
        } else {
            (text, Within::End)
        };
        Ok(Self { repository: repository.parse()?, within })
    }
}

impl Display for Position {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.repository)?;
        match &self.within {
            Within::Tags(None) => write!(out, ":"),
            Within::Tags(Some(tag)) => write!(out, ":{tag}"),
            Within::Manifests(None) => write!(out, "@"),
            Within::Manifests(Some(digest)) => write!(out, "@{digest}"),
            Within::End => Ok(()),
        }
    }
}

/// A manifest whose content has not been read yet, and the blobs that it names with their sizes in bytes.
struct FoundManifest {
    repository: RepositoryName,
    grant: Grant,
    blobs: Vec<(Digest, u64)>,
    fetched: bool,
    time_ms: u64,
}

/// What a client wants to have listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListedContent {
    /// Only the tags.
    Tags,
    /// The tags and the manifests.
    Images,
    /// The tags, the manifests, and the deleted manifests that blocks keep as evidence.
    ImagesAndEvidence,
}

impl ListedContent {
    fn of(request: &HttpRequest) -> Self {
        if query(request, "manifests").is_some_and(|wanted| wanted == "false") {
            Self::Tags
        } else if query(request, "evidence").is_some_and(|wanted| wanted == "true") {
            Self::ImagesAndEvidence
        } else {
            Self::Images
        }
    }

    /// The end of a query that asks for this.
    pub(crate) fn parameter(self) -> &'static str {
        match self {
            Self::Tags => "&manifests=false",
            Self::Images => "",
            Self::ImagesAndEvidence => "&evidence=true",
        }
    }
}

/// What a page contains, before the manifests have been read.
#[derive(Default)]
struct Rows {
    tags: Vec<TagOfImage>,
    manifests: Vec<FoundManifest>,
    /// The texts of their blocks.
    blocks: BTreeMap<DocumentName, String>,
    withheld: Vec<String>,
    /// Where the next page begins; `None` on the last one.
    next: Option<Position>,
}

/// Lists all tags and manifests at one revision.
///
/// A `Link` header leads to the next page. Manifests that were deleted since are included as long as they are kept for
/// history. Reading them does not count as pulling the images.
#[cfg_attr(test, utoipa::path(
    params(
        ("revision" = Option<u64>, Query, description = "Default: the current revision"),
        ("repository" = Option<String>, Query, description = "A glob, such as `team/**`"),
        ("manifests" = Option<bool>, Query, description = "`false` to list only tags"),
        ("evidence" = Option<bool>, Query, description = "`true` to include deleted manifests that a block keeps"),
        ("after" = Option<String>, Query, description = "Only entries after this one, from a `Link`"),
    ),
    responses(
        (status = 200, body = Images),
        (status = 410, body = Object, description = "The revision is no longer kept"),
    )
))]
#[get("/api/v1/images")]
pub(super) async fn list_images(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let pattern = query(&request, "repository").unwrap_or("**".into());
    let pattern = crate::values::text::bare(&pattern).to_owned();
    let wanted = patterns::filter(&pattern)
        .map_err(|error| HttpError::bad_request(Code::Unsupported, format!("repository: {error}")))?;
    let after = query(&request, "after").map(|text| text.parse()).transpose()?;
    let listed = ListedContent::of(&request);
    let freshness = node.catch_up().await?;
    let revision = past::revision(&node.oci, &request).await?.unwrap_or(node.consensus.applied_index());
    let view = View::of(&request)?;
    let rows = blocking_http(move || read(&view, revision, after, &wanted, listed)).await?;
    past::still_kept(&node.oci, revision)?;

    let mut images = Images {
        revision,
        tags: rows.tags,
        manifests: Vec::with_capacity(rows.manifests.len()),
        blocks: rows.blocks.into_values().collect(),
        withheld: rows.withheld,
    };
    for FoundManifest { repository, grant, blobs, fetched, time_ms } in rows.manifests {
        let content = match content::read(&node.oci, &grant).await {
            Ok(bytes) => Some(STANDARD.encode(bytes)),
            // The other images can still be exported.
            Err(error) if error.error_response().status() == StatusCode::SERVICE_UNAVAILABLE => None,
            Err(error) => return Err(error),
        };
        let blobs = blobs.into_iter().map(|(digest, bytes)| SizedBlob { digest, bytes }).collect();
        images.manifests.push(ImageManifest {
            repository,
            digest: grant.digest(),
            media_type: grant.media_type().to_owned(),
            bytes: grant.size(),
            content,
            blobs,
            fetched: Some(fetched),
            pushed: Some(rfc3339(time_ms)),
        });
    }
    let mut response = answer(revision, freshness);
    if let Some(next) = rows.next {
        let pattern = encoded(&pattern).to_string();
        let next = next.to_string();
        let what = listed.parameter();
        let path = format!("/api/v1/images?revision={revision}&repository={pattern}{what}&after={}", encoded(&next));
        response.insert_header(("link", checked(format_args!("<{path}>; rel=\"next\""))));
    }
    let body = serde_json::to_vec(&images).map_err(|_| HttpError::internal())?;
    Ok(response.content_type("application/json").body(node.oci.lists.share().hold(body)?))
}

/// Reads the state for one page.
fn read(
    view: &View,
    revision: u64,
    after: Option<Position>,
    wanted: &GlobMatcher,
    listed: ListedContent,
) -> Result<Rows, StorageError> {
    let only_tags = listed == ListedContent::Tags;
    let is_wanted = |name: &RepositoryName| wanted.is_match(name.as_str());
    let first_after = |name: Option<&RepositoryName>| {
        Ok::<_, StorageError>(view.next_repository(name, is_wanted)?.map(|next| (next, Within::Tags(None))))
    };
    let mut position = match &after {
        Some(Position { repository, within }) => match view.repository(repository.clone()) {
            Some(visible) if is_wanted(repository) => Some((visible, within.clone())),
            _ => first_after(Some(repository))?,
        },
        None => first_after(None)?,
    };
    let mut rows = Rows::default();
    // Entries that did not exist at the revision count as well, so that no page takes long.
    let mut room = ROWS_MAX;
    let mut bytes = 0;
    while room > 0
        && bytes < PAGE_BYTES
        && let Some((repository, within)) = position.take()
    {
        position = match within {
            Within::Tags(after) => {
                let tags = repository.tags_at(revision, after.as_ref(), room)?;
                let may_have_more = tags.len() == room;
                let last = if may_have_more { tags.last().map(|(tag, _)| tag.clone()) } else { None };
                room -= tags.len();
                for (tag, digest) in tags {
                    let Some(digest) = digest else { continue };
                    if !only_tags && view.withholds(&digest)? {
                        continue;
                    }
                    let LastPush { moved, rank, pushed_ms } = last_push(&repository, &tag, revision)?;
                    rows.tags.push(TagOfImage {
                        repository: repository.name().clone(),
                        tag,
                        digest,
                        revision: moved,
                        pushed: Some(rfc3339(pushed_ms)),
                        rank: (rank != moved).then_some(rank),
                    });
                }
                let within = match last {
                    Some(last) => Within::Tags(Some(last)),
                    None if only_tags => Within::End,
                    None => Within::Manifests(None),
                };
                Some((repository, within))
            }
            Within::Manifests(after) => {
                let limit = room.min(MANIFESTS_MAX);
                let manifests = repository.manifests_at(revision, after.as_ref(), limit)?;
                room -= manifests.len();
                let mut within = match manifests.last() {
                    Some((last, _)) if manifests.len() == limit => Within::Manifests(Some(*last)),
                    _ => Within::End,
                };
                for (digest, mut record) in manifests {
                    if record.is_none() && listed == ListedContent::ImagesAndEvidence {
                        record = repository.deleted_evidence(&digest, revision)?;
                    }
                    let Some(record) = record else { continue };
                    let Some(handout) = repository.content(Item::KeptManifest(digest), Purpose::Download)? else {
                        continue;
                    };
                    let Handout::Granted(grant) = handout else {
                        rows.withheld.push(format!("{repository}@{digest}"));
                        continue;
                    };
                    let blobs = repository.blobs_at(&record, revision)?;
                    let fetched = repository.is_fetched(&digest)?;
                    bytes += record.size + view.add_blocks(&digest, &mut rows.blocks)?;
                    rows.manifests.push(FoundManifest {
                        repository: repository.name().clone(),
                        grant,
                        blobs,
                        fetched,
                        time_ms: record.time_ms,
                    });
                    if bytes >= PAGE_BYTES {
                        within = Within::Manifests(Some(digest));
                        break;
                    }
                }
                Some((repository, within))
            }
            Within::End => first_after(Some(repository.name()))?,
        };
    }
    rows.next = position.map(|(repository, within)| Position { repository: repository.name().clone(), within });
    Ok(rows)
}

/// The revision at which a tag last moved, and its place in the order of pushes.
#[derive(Default)]
struct LastPush {
    moved: u64,
    rank: u64,
    pushed_ms: u64,
}

/// The last push of a tag, as of a revision.
fn last_push(repository: &Repository, tag: &Tag, revision: u64) -> Result<LastPush, StorageError> {
    // Pushing the same image again is not part of the history.
    if let Some(current) = repository.tag(tag)?.filter(|current| current.revision <= revision) {
        return Ok(LastPush { moved: current.revision, rank: current.pushed_revision(), pushed_ms: current.time_ms });
    }
    let Some((moved, version)) = repository.tag_at(tag, revision)? else { return Ok(LastPush::default()) };
    let push = version.push(moved);
    Ok(LastPush { moved, rank: push.revision, pushed_ms: push.time_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_survives_its_text_form() {
        let digest = format!("sha256:{}", "a".repeat(64));
        for text in ["team/app", "team/app:", "team/app:v1", "team/app@", &format!("team/app@{digest}")] {
            assert_eq!(text.parse::<Position>().unwrap().to_string(), text);
        }
        for odd in ["", "A", "app:-", "app@sha256:1"] {
            assert!(odd.parse::<Position>().is_err(), "{odd}");
        }
    }
}
