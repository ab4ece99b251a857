//! `flotilla tag list`: the tags of a repository, with or without their images.

use std::cmp::Reverse;

use bytesize::ByteSize;
use flotilla_raft::RepositoryName;
use serde::Deserialize;
use serde_json::json;

use super::api::Node;
use super::output::{Format, say, table};
use super::{image_names, input};
use crate::api::inspection::{DescribedTag, DescribedTags};
use crate::registry::image::ShortDigest;
use crate::values::name;
use crate::values::timestamp::ago;
use crate::values::version::Version;

/// Print the tags of a repository, one per line
#[derive(Debug, clap::Args)]
pub(super) struct List {
    /// The repository
    #[arg(value_parser = input::repository)]
    repository: RepositoryName,

    /// Also print the digest, size, age, pusher and signature of each image, newest first. Leaves out the tags of signatures
    #[arg(short, long)]
    long: bool,

    /// The order. Default: `name`, or `pushed` with --long
    #[arg(long, value_enum)]
    sort: Option<TagOrder>,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum TagOrder {
    /// As text
    Name,
    /// The newest first
    Pushed,
    /// The highest version first, and other tags last
    Version,
}

#[derive(Deserialize)]
struct TagPage {
    tags: Vec<String>,
}

impl List {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let order = self.sort.unwrap_or(if self.long { TagOrder::Pushed } else { TagOrder::Name });
        let listed =
            if self.long || order == TagOrder::Pushed { self.describe(order).await } else { self.name(order).await };
        listed.map_err(|error| with_advice(error, &self.repository))
    }

    async fn name(&self, order: TagOrder) -> anyhow::Result<()> {
        let mut next = Some(format!("/v2/{}/tags/list?stored=true", self.repository));
        let mut tags = Vec::new();
        while let Some(path) = next {
            let (page, after): (TagPage, _) = self.node.get(&path).await?;
            if self.format.is_json() || order == TagOrder::Version {
                tags.extend(page.tags);
            } else {
                page.tags.into_iter().for_each(say);
            }
            next = after;
        }
        if order == TagOrder::Version {
            tags.sort_by_cached_key(|tag| Reverse(Version::of(tag)));
        }
        self.print_names(&tags)
    }

    fn print_names(&self, tags: &[String]) -> anyhow::Result<()> {
        if !self.format.is_json() {
            tags.iter().for_each(say);
        }
        self.format.report(&json!({ "repository": self.repository, "tags": tags }))
    }

    async fn describe(&self, order: TagOrder) -> anyhow::Result<()> {
        let mut next = Some(format!("/api/v1/tags/{}", self.repository));
        let mut tags = Vec::new();
        while let Some(path) = next {
            let (page, after): (DescribedTags, _) =
                self.node.get(&path).await.map_err(image_names::if_earlier_release)?;
            tags.extend(page.tags);
            next = after;
        }
        match order {
            TagOrder::Name => {}
            TagOrder::Pushed => tags.sort_by(|one, other| other.pushed.cmp(&one.pushed)),
            TagOrder::Version => tags.sort_by_cached_key(|one| Reverse(Version::of(&one.tag))),
        }
        if !self.long {
            return self.print_names(&Vec::from_iter(tags.into_iter().map(|one| one.tag)));
        }
        self.format.show(&DescribedTags { repository: self.repository.to_string(), tags }, |all| {
            let mut table = table(["tag", "digest", "size", "pushed", "by", "signature", ""]);
            for DescribedTag { tag, digest, bytes, pushed, pushed_by, signature, is_blocked, .. } in &all.tags {
                let size = bytes.map_or("-".to_owned(), |bytes| ByteSize(bytes).to_string());
                let by = if pushed_by.is_empty() { "-" } else { pushed_by };
                let note = if *is_blocked { "blocked" } else { "" };
                table.add_row([&**tag, &ShortDigest::text_of(digest), &size, &ago(pushed), by, signature, note]);
            }
            table.trim_fmt()
        })
    }
}

/// A name that begins with a registry is valid, so the mistake only shows when the repository does not exist.
fn with_advice(error: anyhow::Error, repository: &RepositoryName) -> anyhow::Error {
    match name::without_registry(repository.as_str()) {
        Some(advice) if error.to_string().contains("NAME_UNKNOWN") => anyhow::anyhow!("{error}; {advice}"),
        _ => error,
    }
}
