//! `flotilla tag delete`: deletes tags, or images with all their tags.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use reqwest::Method;
use serde::Serialize;
use serde_json::json;

use super::change::{self, Change};
use super::dry_run::{check_changeable, check_deletion};
use super::name::TagArgument;
use crate::api::images::{Images, ListedContent, TagOfImage};
use crate::cli::image_names;
use crate::cli::options::{Consent, Format};
use crate::cli::preview::warn_of_deletions;
use crate::client::api::Node;
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::image::ImageName;
use crate::registry::maintenance::PlannedDeletion;
use crate::registry::oci::manifests::PLATFORMS_KEPT;
use crate::terminal::confirm;
use crate::terminal::output::{complain, counted, say};
use crate::trust::inspection::Inspection;

/// How many tags of an image are named. The JSON output has all.
const NAMED_MAX: usize = 20;

/// Delete tags, or images with all their tags. `flotilla tag rollback` restores a tag with its image
///
/// Tags are deleted together or not at all, and their images stay available by digest. Images are deleted one after the other,
/// with those of their platforms that nothing else names or runs. The command asks if an image has tags, or if something is in use.
///
/// Example: `flotilla tag delete ci/web:build-17`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct DeleteTags {
    /// Tags as REPOSITORY:TAG, or images as REPOSITORY@DIGEST with at least 12 digits
    #[arg(value_name = "IMAGE", required = true, value_parser = tag_or_image)]
    names: Vec<ImageName>,

    /// Only show what would be deleted
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    consent: Consent,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// An image, and the tags that are deleted with it.
#[derive(Serialize)]
struct ImageDeletion {
    repository: RepositoryName,
    digest: Digest,
    tags: Vec<String>,
    /// Those of an index are deleted with it, unless something else needs them.
    platforms: Vec<String>,
}

fn tag_or_image(text: &str) -> Result<ImageName, String> {
    let name = image_names::local(text)?;
    if name.pointer().is_none() {
        return Err(format!("add :TAG or @DIGEST; `flotilla tag list --long {name}` lists both"));
    }
    Ok(name)
}

impl DeleteTags {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let tags = self.names.iter().cloned().filter_map(TagArgument::of);
        let changes = Vec::from_iter(tags.map(|tag| Change { tag, image: None }));
        if changes.is_empty() {
            return self.delete_images().await;
        }
        ensure!(changes.len() == self.names.len(), "Nothing was deleted: name either tags or digests, but not both");
        change::change_all(&self.node, &changes, self.dry_run, self.consent, self.format).await
    }

    async fn delete_images(&self) -> anyhow::Result<()> {
        let images = self.find_images().await.context("Nothing was deleted")?;
        let is_asked = !self.consent.yes && images.iter().any(|image| !image.tags.is_empty());
        if self.dry_run {
            for image in &images {
                check_changeable(&self.node, &image.repository).await?;
                check_deletion(&self.node, &image.repository, &image.tags).await?;
            }
        }
        if self.dry_run || is_asked {
            images.iter().for_each(|image| say(format_args!("This would delete {}.", image.described())));
        }
        let mut deletions = BTreeMap::<RepositoryName, PlannedDeletion>::new();
        for image in &images {
            deletions.entry(image.repository.clone()).or_default().digests.push(image.digest);
        }
        let has_warnings = warn_of_deletions(&self.node, deletions).await;
        if self.dry_run {
            complain("note: a dry run does not check whether an image is blocked, or is a platform of an index");
            return self.format.report(&json!({ "images": images, "dry_run": true }));
        }
        if is_asked {
            confirm::require("Delete the tags, too?", "Nothing was deleted").await?;
        } else if has_warnings && !self.consent.yes {
            confirm::require("Delete it anyway?", "Nothing was deleted").await?;
        }

        let mut has_kept_platforms = false;
        let progress = ProgressBar::start("deleted", Amount::Count(images.len() as u64, "image"));
        for image in &images {
            let ImageDeletion { repository, digest, tags, .. } = image;
            let path = format!("/v2/{repository}/manifests/{digest}");
            let response = self.node.send(Method::DELETE, &path, |request| request).await;
            let response = response.with_context(|| format!("cannot delete {repository}@{digest}"))?;
            progress.add(1);
            has_kept_platforms |= response.headers().contains_key(PLATFORMS_KEPT.as_str());
            say(format_args!("Deleted {}.", image.described()));
            match tags.first() {
                Some(tag) => say(format_args!(
                    "Within `history`, a rollback restores a tag with the image: `flotilla tag rollback {repository}:{tag}`"
                )),
                None => say(
                    "Within `history`, you can restore it in the web UI. An administrator can also use `flotilla undo`.",
                ),
            }
        }
        self.format.report(&json!({ "images": images }))?;
        ensure!(
            !has_kept_platforms,
            "the platforms stay without a tag, because the node cannot tell which images run. Delete them by their digests \
             later, or let a retention rule do that"
        );
        Ok(())
    }

    async fn find_images(&self) -> anyhow::Result<Vec<ImageDeletion>> {
        let mut images = Vec::<ImageDeletion>::new();
        let mut listed = BTreeMap::<RepositoryName, Vec<TagOfImage>>::new();
        let mut repositories = Vec::new();
        for name in &self.names {
            repositories.push(image_names::repository_to_change(&self.node, name).await?);
        }
        let resolved = image_names::resolve_all(&self.node, &Vec::from_iter(&self.names)).await?;
        let progress = ProgressBar::start("checked", Amount::Count(resolved.len() as u64, "image"));
        for (repository, found) in repositories.into_iter().zip(resolved) {
            progress.add(1);
            if images.iter().any(|image| image.repository == repository && image.digest == found.digest) {
                continue;
            }
            if !listed.contains_key(&repository) {
                listed.insert(repository.clone(), tags_in(&self.node, &repository).await?);
            }
            let tags = listed[&repository].iter().filter(|one| one.digest == found.digest);
            let tags = tags.map(|one| one.tag.to_string()).collect();
            let inspection = self.node.get(&format!("/api/v1/inspection?image={repository}@{}", found.digest)).await;
            // The deletion must also work for an image that cannot be read.
            let platforms = inspection.map(|(found, _): (Inspection, _)| found.platforms).unwrap_or_default();
            images.push(ImageDeletion { repository, digest: found.digest, tags, platforms });
        }
        Ok(images)
    }
}

impl ImageDeletion {
    fn described(&self) -> String {
        let Self { repository, digest, tags, platforms } = self;
        let parts = match platforms.len() {
            0 | 1 => String::new(),
            count => format!(", and those of its {count} platforms that nothing else names or runs"),
        };
        if tags.is_empty() {
            return format!("{repository}@{digest}, which has no tag{parts}");
        }
        let named = tags[..tags.len().min(NAMED_MAX)].join(", ");
        let more = if tags.len() > NAMED_MAX { ", …" } else { "" };
        format!("{repository}@{digest} with {} ({named}{more}){parts}", counted(tags.len(), "tag"))
    }
}

/// The tags of a repository.
pub(in crate::cli) async fn tags_in(node: &Node, repository: &RepositoryName) -> anyhow::Result<Vec<TagOfImage>> {
    let mut tags = Vec::new();
    let mut next = Some(format!("/api/v1/images?repository={repository}{}", ListedContent::Tags.parameter()));
    while let Some(path) = next {
        let (page, after): (Images, _) = node.get(&path).await?;
        tags.extend(page.tags);
        next = after;
    }
    Ok(tags)
}
