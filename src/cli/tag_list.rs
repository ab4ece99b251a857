//! `flotilla tag list`: the tags of a repository, with or without their images.

use std::cmp::Reverse;

use bytesize::ByteSize;
use flotilla_raft::RepositoryName;
use serde::Deserialize;
use serde_json::json;

use super::image_names;
use super::options::Format;
use crate::api::inspection::{BriefTags, DescribedTag, DescribedTags};
use crate::api::untagged::{UntaggedImage, UntaggedPage};
use crate::client::api::Node;
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::image::ImageName;
use crate::terminal::output::{say, say_empty, table};
use crate::values::version::Version;

/// Print the tags of a repository, one per line
///
/// Example: `flotilla tag list staging/api --long`
#[derive(Debug, clap::Args)]
pub(super) struct List {
    /// The repository, or one of its images
    #[arg(value_parser = image_names::local)]
    repository: ImageName,

    /// Also print the signature, digest, size, time, pusher and pulls of the last 30 days of each image, newest first. Leaves out the tags of signatures
    #[arg(short, long)]
    long: bool,

    /// The order. Default: `name`, or `pushed` with --long
    #[arg(long, value_enum)]
    sort: Option<TagOrder>,

    /// Print the images without a tag instead, newest first
    #[arg(long, conflicts_with_all = ["long", "sort"])]
    untagged: bool,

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
        let repository = image_names::repository(&self.node, &self.repository).await?;
        let listed = if self.untagged {
            self.describe_untagged(&repository).await
        } else if self.long {
            self.describe(&repository, order).await
        } else if order == TagOrder::Pushed {
            self.name_newest_first(&repository).await
        } else {
            self.name(&repository, order).await
        };
        listed.map_err(|error| image_names::if_unknown_host(error, &repository))
    }

    async fn name(&self, repository: &RepositoryName, order: TagOrder) -> anyhow::Result<()> {
        let mut next = Some(format!("/v2/{repository}/tags/list?stored=true"));
        let mut tags = Vec::new();
        let mut is_empty = true;
        while let Some(path) = next {
            let (page, after): (TagPage, _) = self.node.get(&path).await?;
            is_empty &= page.tags.is_empty();
            if self.format.is_json() || order == TagOrder::Version {
                tags.extend(page.tags);
            } else {
                page.tags.into_iter().for_each(say);
            }
            next = after;
        }
        if is_empty {
            return self.explain_none(repository);
        }
        if order == TagOrder::Version {
            tags.sort_by_cached_key(|tag| Reverse(Version::of(tag)));
        }
        self.print_names(repository, &tags)
    }

    async fn name_newest_first(&self, repository: &RepositoryName) -> anyhow::Result<()> {
        let mut next = Some(format!("/api/v1/tags/{repository}?brief=true"));
        let mut tags = Vec::new();
        while let Some(path) = next {
            let (page, after): (BriefTags, _) = self.node.get(&path).await?;
            tags.extend(page.tags);
            next = after;
        }
        if tags.is_empty() {
            return self.explain_none(repository);
        }
        tags.sort_by(|one, other| other.pushed.cmp(&one.pushed));
        self.print_names(repository, &Vec::from_iter(tags.into_iter().map(|one| one.tag)))
    }

    fn explain_none(&self, repository: &RepositoryName) -> anyhow::Result<()> {
        let reason = format!(
            "{repository} has no tagged image: its images were pushed or cached by digest, or their tags were deleted. \
             --untagged lists them, and `flotilla tag rollback {repository}:TAG` restores a tag"
        );
        say_empty(&json!({ "repository": repository, "tags": [] }), self.format.is_json(), reason)
    }

    fn print_names(&self, repository: &RepositoryName, tags: &[String]) -> anyhow::Result<()> {
        if !self.format.is_json() {
            tags.iter().for_each(say);
        }
        self.format.report(&json!({ "repository": repository, "tags": tags }))
    }

    async fn describe_untagged(&self, repository: &RepositoryName) -> anyhow::Result<()> {
        let mut next = Some(format!("/api/v1/tags/{repository}?untagged=true"));
        let mut all = UntaggedPage { repository: repository.to_string(), images: Vec::new() };
        let progress = ProgressBar::start("read", Amount::Unknown("image"));
        while let Some(path) = next {
            let (page, after): (UntaggedPage, _) = self.node.get(&path).await?;
            progress.add(page.images.len() as u64);
            all.images.extend(page.images);
            next = after;
        }
        if all.images.is_empty() {
            return say_empty(&all, self.format.is_json(), format!("{repository} has no image without a tag"));
        }
        all.images.sort_by(|one, other| other.pushed.cmp(&one.pushed));
        self.format.show(&all, |all| {
            let mut table = table(["digest", "size", "pushed", "pulls", "last tag"]).optional(&["pulls"]);
            for UntaggedImage { digest, bytes, pushed, last_tag, pulls } in &all.images {
                let size = bytes.map_or("-".to_owned(), |bytes| ByteSize(bytes).to_string());
                let last_tag = last_tag.clone().unwrap_or_default();
                table.add_row([digest.to_string(), size, pushed.clone(), pulls.to_string(), last_tag]);
            }
            table.trim_fmt()
        })
    }

    async fn describe(&self, repository: &RepositoryName, order: TagOrder) -> anyhow::Result<()> {
        let mut next = Some(format!("/api/v1/tags/{repository}"));
        let mut tags = Vec::new();
        let progress = ProgressBar::start("read", Amount::Unknown("tag"));
        while let Some(path) = next {
            let (page, after): (DescribedTags, _) = self.node.get(&path).await?;
            progress.add(page.tags.len() as u64);
            tags.extend(page.tags);
            next = after;
        }
        if tags.is_empty() {
            return self.explain_none(repository);
        }
        match order {
            TagOrder::Name => {}
            TagOrder::Pushed => tags.sort_by(|one, other| other.pushed.cmp(&one.pushed)),
            TagOrder::Version => tags.sort_by_cached_key(|one| Reverse(Version::of(&one.tag))),
        }
        self.format.show(&DescribedTags { repository: repository.to_string(), tags }, |all| {
            let mut table = table(["tag", "digest", "size", "pushed", "by", "pulls", "signature", ""])
                .verdict(&["signature", ""])
                .optional(&["pulls", "by", "size"]);
            for DescribedTag { tag, digest, bytes, pushed, pushed_by, signature, is_blocked, pulls, .. } in &all.tags {
                let size = bytes.map_or("-".to_owned(), |bytes| ByteSize(bytes).to_string());
                let by = if pushed_by.is_empty() { "-" } else { pushed_by };
                let pulls = pulls.to_string();
                let note = if *is_blocked { "blocked" } else { "" };
                table.add_row([&**tag, &digest.to_string(), &size, pushed, by, &pulls, signature, note]);
            }
            table.trim_fmt()
        })
    }
}
