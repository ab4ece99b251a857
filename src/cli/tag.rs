//! `flotilla tag`: lists tags, shows their history and changes them.

use std::fmt;
use std::process::ExitCode;
use std::str::FromStr;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use reqwest::{Method, RequestBuilder};
use serde::Deserialize;
use serde_json::json;

use super::api::{self, Node, Query};
use super::input;
use super::output::{Format, say, table};
use crate::api::tags::{Rollback as RollbackTo, RolledBack, TagHistory};
use crate::api::transaction::{Change as TagChange, TagsChanged, Transaction};
use crate::values::name;

/// List tags, show their history, and change them
#[derive(Debug, clap::Subcommand)]
pub(super) enum TagCommand {
    List(List),
    History(History),
    Rollback(Rollback),
    Move(Move),
    Delete(DeleteTags),
}

/// Print the tags of a repository, one per line
#[derive(Debug, clap::Args)]
pub(super) struct List {
    /// The repository
    #[arg(value_parser = input::repository)]
    repository: RepositoryName,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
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
    /// A tag and its new digest, or `-` to delete the tag
    #[arg(value_name = "REPOSITORY:TAG=DIGEST", required = true)]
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

/// `repository:tag=digest`
#[derive(Debug, Clone)]
struct Change {
    name: TagName,
    digest: Option<Digest>,
}

impl FromStr for Change {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, digest) = text.split_once('=').ok_or("must have the form repository:tag=digest")?;
        let digest = match digest {
            "-" => None,
            digest => Some(input::digest(digest).map_err(|error| format!("digest: {error}"))?),
        };
        Ok(Self { name: name.parse()?, digest })
    }
}

#[derive(Deserialize)]
struct TagPage {
    tags: Vec<String>,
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
                    let changes = tags.into_iter().map(|name| Change { name, digest: None }).collect();
                    Move { changes, format, node }.run().await
                }
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl List {
    async fn run(self) -> anyhow::Result<()> {
        let mut next = Some(format!("/v2/{}/tags/list?stored=true", self.repository));
        let mut tags = Vec::new();
        while let Some(path) = next {
            let (page, after): (TagPage, _) =
                self.node.get(&path).await.map_err(|error| with_advice(error, &self.repository))?;
            if self.format.is_json() {
                tags.extend(page.tags);
            } else {
                page.tags.into_iter().for_each(say);
            }
            next = after;
        }
        self.format.report(&json!({ "repository": self.repository, "tags": tags }))
    }
}

/// A name that begins with a registry is valid, so the mistake only shows when the repository does not exist.
fn with_advice(error: anyhow::Error, repository: &RepositoryName) -> anyhow::Error {
    match name::without_registry(repository.as_str()).filter(|_| error.to_string().contains("NAME_UNKNOWN")) {
        Some(advice) => anyhow::anyhow!("{error}; {advice}"),
        None => error,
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
        let change = |Change { name, digest }: &Change| TagChange {
            repository: name.repository.to_string(),
            tag: name.tag.to_string(),
            digest: digest.map(|digest| digest.to_string()),
            ..TagChange::default()
        };
        let body = Transaction { changes: self.changes.iter().map(change).collect() };
        let answer = self.node.send(Method::POST, "/api/v1/transactions", |request| request.json(&body)).await;
        let answer = answer.map_err(|error| self.explained(&error.to_string()).map_or(error, anyhow::Error::msg))?;
        self.format.show(&answer.json().await?, |TagsChanged { revision }| {
            let line = |Change { name, digest }: &Change| match digest {
                Some(digest) => format!("{name} now points at {digest} (revision {revision})"),
                None => format!("{name} was deleted (revision {revision})"),
            };
            Vec::from_iter(self.changes.iter().map(line)).join("\n")
        })
    }

    /// Names the tag in a refusal that only has its position.
    fn explained(&self, refusal: &str) -> Option<String> {
        let (number, reason) = refusal.strip_prefix("changes[")?.split_once("]: ")?;
        let Change { name, digest } = self.changes.get(number.parse::<usize>().ok()?)?;
        let advice = match digest.is_some() && reason.ends_with("(MANIFEST_UNKNOWN)") {
            true => format!("; push the image to {} first", name.repository),
            false => String::new(),
        };
        Some(format!("{name}: {reason}{advice}. No tag was changed"))
    }
}

impl TagName {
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
        assert_eq!(change.digest, Some(digest.parse().unwrap()));
        assert_eq!("a:b=-".parse::<Change>().unwrap().digest, None);
        for odd in ["a:b", "a=b", "A:b=-", "a:b=sha256:1"] {
            assert!(odd.parse::<Change>().is_err(), "{odd}");
        }
    }
}
