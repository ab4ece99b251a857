//! `flotilla tag`: lists tags, shows their history and changes them.

use std::fmt;
use std::process::ExitCode;
use std::str::FromStr;

use anyhow::Context as _;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use reqwest::{Method, RequestBuilder};

use super::api::{self, Node, Query};
use super::output::{Format, table};
use super::tag_list::List;
use super::{image_names, input};
use crate::api::tags::{Rollback as RollbackTo, RolledBack, TagHistory};
use crate::api::transaction::{Change as TagChange, TagsChanged, Transaction};
use crate::registry::image::{ImageName, Pointer};

/// List tags, show their history, and change them
#[derive(Debug, clap::Subcommand)]
pub(super) enum TagCommand {
    List(List),
    History(History),
    Rollback(Rollback),
    Move(Move),
    Delete(DeleteTags),
}

/// Print the history of a tag, newest first
#[derive(Debug, clap::Args)]
pub(super) struct History {
    /// The tag, as `repository:tag`
    #[arg(value_name = "REPOSITORY:TAG")]
    tag: TagName,

    #[command(flatten)]
    query: Query,
}

/// Point a tag back at an earlier image
#[derive(Debug, clap::Args)]
pub(super) struct Rollback {
    /// The tag, as `repository:tag`
    #[arg(value_name = "REPOSITORY:TAG")]
    tag: TagName,

    /// The revision to return to, as shown by `flotilla tag history`
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    to: u64,

    /// Only change the tag if it points at this digest now
    #[arg(long, value_name = "DIGEST")]
    if_match: Option<Digest>,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// Change several tags at once: all of them or none
#[derive(Debug, clap::Args)]
pub(super) struct Move {
    /// A tag and its new image in the same repository: another tag, or a digest of at least 12 digits. `-` deletes the tag
    #[arg(value_name = "REPOSITORY:TAG=IMAGE", required = true)]
    changes: Vec<Change>,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// Delete tags: all of them or none. `flotilla tag rollback` restores a tag
#[derive(Debug, clap::Args)]
pub(super) struct DeleteTags {
    /// The tags
    #[arg(value_name = "REPOSITORY:TAG", required = true)]
    tags: Vec<TagName>,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// `repository:tag`
#[derive(Debug, Clone)]
struct TagName {
    repository: RepositoryName,
    tag: Tag,
}

impl fmt::Display for TagName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.repository, self.tag)
    }
}

impl FromStr for TagName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (repository, tag) = text.rsplit_once(':').ok_or("must have the form repository:tag")?;
        let repository = input::repository(repository).map_err(|error| format!("repository: {error}"))?;
        Ok(Self { repository, tag: tag.parse().map_err(|error| format!("tag: {error}"))? })
    }
}

/// `repository:tag=image`
#[derive(Debug, Clone)]
struct Change {
    name: TagName,
    image: Option<Pointer>,
}

impl FromStr for Change {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, image) = text.split_once('=').ok_or("must have the form repository:tag=image")?;
        let name: TagName = name.parse()?;
        let image = match (image, input::digest(image)) {
            ("-", _) => None,
            (_, Ok(digest)) => Some(Pointer::Digest(digest)),
            (other, Err(_))
                if other.starts_with("sha256:") || other.starts_with("sha512:") || !other.contains([':', '@', '/']) =>
            {
                Some(other.parse()?)
            }
            (other, Err(_)) => match image_names::image(other)? {
                named if named.path == name.repository.as_str() && named.pointer().is_some() => named.pointer(),
                named => {
                    return Err(format!(
                        "{named} is not an image of {}: use `flotilla promote {named} {name}`",
                        name.repository
                    ));
                }
            },
        };
        Ok(Self { name, image })
    }
}

impl TagCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::List(list) => list.run().await,
                Self::History(history) => history.run().await,
                Self::Rollback(rollback) => rollback.run().await,
                Self::Move(change) => change.run().await,
                Self::Delete(DeleteTags { tags, format, node }) => {
                    let changes = tags.into_iter().map(|name| Change { name, image: None }).collect();
                    Move { changes, format, node }.run().await
                }
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl History {
    async fn run(self) -> anyhow::Result<()> {
        let mut all = TagHistory { history: Vec::new() };
        let mut next = Some(format!("{}/history", self.tag.path()));
        while let Some(path) = next {
            let (page, after): (TagHistory, _) = self.query.node.get(&path).await?;
            all.history.extend(page.history);
            next = after;
        }
        self.query.show(&all, |all| {
            let mut table = table(["revision", "digest", "time", "actor"]);
            for version in &all.history {
                let digest = version.digest.as_deref().unwrap_or("(deleted)");
                table.add_row([&version.revision.to_string(), digest, &version.time, &version.actor]);
            }
            table.trim_fmt()
        })
    }
}

impl Rollback {
    async fn run(self) -> anyhow::Result<()> {
        let path = format!("{}/rollback", self.tag.path());
        let fill = |request: RequestBuilder| {
            let request = request.json(&RollbackTo { revision: self.to });
            match &self.if_match {
                Some(digest) => request.header("if-match", format!("\"{digest}\"")),
                None => request,
            }
        };
        self.format.show(&self.node.send(Method::POST, &path, fill).await?.json().await?, |done: &RolledBack| {
            format!("{} now points at {} (revision {})", self.tag, done.digest, done.revision)
        })
    }
}

impl Move {
    async fn run(self) -> anyhow::Result<()> {
        let mut body = Transaction { changes: Vec::new() };
        for Change { name, image } in &self.changes {
            let digest = match image {
                Some(image) => Some(name.resolve(&self.node, image).await?.to_string()),
                None => None,
            };
            let repository = name.repository.to_string();
            let tag = name.tag.to_string();
            body.changes.push(TagChange { repository, tag, digest, ..TagChange::default() });
        }
        let answer = self.node.send(Method::POST, "/api/v1/transactions", |request| request.json(&body)).await;
        let answer = answer.map_err(|error| self.explained(&error.to_string()).map_or(error, anyhow::Error::msg))?;
        self.format.show(&answer.json().await?, |TagsChanged { revision }| {
            let line = |(Change { name, .. }, change): (&Change, &TagChange)| match &change.digest {
                Some(digest) => format!("{name} now points at {digest} (revision {revision})"),
                None => format!("{name} was deleted (revision {revision})"),
            };
            Vec::from_iter(self.changes.iter().zip(&body.changes).map(line)).join("\n")
        })
    }

    /// Names the tag in a refusal that only has its position.
    fn explained(&self, refusal: &str) -> Option<String> {
        let (number, reason) = refusal.strip_prefix("changes[")?.split_once("]: ")?;
        let Change { name, image } = self.changes.get(number.parse::<usize>().ok()?)?;
        let advice = match image.is_some() && reason.ends_with("(MANIFEST_UNKNOWN)") {
            true => format!("; push the image to {} first", name.repository),
            false => String::new(),
        };
        Some(format!("{name}: {reason}{advice}. No tag was changed"))
    }
}

impl TagName {
    /// The digest of an image in the same repository.
    async fn resolve(&self, node: &Node, image: &Pointer) -> anyhow::Result<Digest> {
        let (tag, digest) = match image {
            Pointer::Digest(digest) => return Ok(*digest),
            Pointer::Tag(tag) => (Some(tag.clone()), None),
            Pointer::Short(_) => (None, Some(image.clone())),
        };
        let found = image_names::resolve(node, &ImageName { path: self.repository.to_string(), tag, digest }).await;
        Ok(found.context("No tag was changed")?.digest)
    }

    fn path(&self) -> String {
        format!("/api/v1/repositories/{}/tags/{}", self.repository, self.tag)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_names_tag_and_digest() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let change: Change = format!("team/app:v1={digest}").parse().unwrap();
        assert_eq!((change.name.repository.as_str(), change.name.tag.as_str()), ("team/app", "v1"));
        assert_eq!(change.image, Some(digest.parse().unwrap()));
        assert_eq!("a:b=-".parse::<Change>().unwrap().image, None);
        for (text, image) in [("v2", "v2"), ("a:v2", "v2"), (&digest[..19], &digest[..19])] {
            assert_eq!(format!("a:b={text}").parse::<Change>().unwrap().image.unwrap().to_string(), image);
        }
        for odd in ["a:b", "a=b", "A:b=-", "a:b=sha256:1", "a:b=", "a:b=other:v2", "a:b=team/app"] {
            assert!(odd.parse::<Change>().is_err(), "{odd}");
        }
    }
}
