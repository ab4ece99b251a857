//! `flotilla tag move`, and the transactions that change tags.

use std::collections::BTreeMap;
use std::str::FromStr;

use anyhow::{Context as _, ensure};
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use reqwest::Method;

use super::name::{TagArgument, TagName};
use crate::api::image_names::unknown_host;
use crate::api::transaction::{Change as TagChange, TagsChanged, Transaction};
use crate::cli::image_names::{self, has_host};
use crate::cli::options::{Consent, Format};
use crate::cli::preview::warn_of_deletions;
use crate::client::api::Node;
use crate::registry::image::{ImageName, Pointer};
use crate::registry::maintenance::PlannedDeletion;
use crate::terminal::confirm;
use crate::terminal::input;

/// How many names are looked up at a time.
const LOOKUPS_MAX: usize = 16;

/// Change several tags at once: all of them or none
///
/// Example: `flotilla tag move prod/api:live=v1.9 prod/web:live=v1.9`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Move {
    /// A tag and its new image in the same repository: another tag, or a digest of at least 12 digits. `-` deletes the tag
    #[arg(value_name = "REPOSITORY:TAG=IMAGE", required = true)]
    changes: Vec<Change>,

    /// Only check the changes, and show them
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    consent: Consent,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// `repository:tag=image`
#[derive(Debug, Clone)]
pub(super) struct Change {
    pub(super) tag: TagArgument,
    /// `None` deletes the tag.
    pub(super) image: Option<ImageName>,
}

impl FromStr for Change {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (tag, image) = text.split_once('=').ok_or("must have the form repository:tag=image")?;
        let tag: TagArgument = tag.parse()?;
        let path = tag.image.path.clone();
        let is_digest = image.starts_with("sha256:") || image.starts_with("sha512:");
        let image = match input::digest(image) {
            _ if image == "-" => return Ok(Self { tag, image: None }),
            Ok(digest) => ImageName { path, tag: None, digest: Some(Pointer::Digest(digest)) },
            Err(_) if is_digest || !image.contains([':', '@', '/']) => match image.parse::<Pointer>()? {
                Pointer::Tag(other) => ImageName { path, tag: Some(other), digest: None },
                digest => ImageName { path, tag: None, digest: Some(digest) },
            },
            Err(_) => image_names::local(image)?,
        };
        let may_be_beside = image.path == tag.image.path || has_host(&image) || has_host(&tag.image);
        if !may_be_beside || image.pointer().is_none() {
            return Err(elsewhere(&image, &tag.image));
        }
        Ok(Self { tag, image: Some(image) })
    }
}

fn elsewhere(image: &ImageName, tag: &ImageName) -> String {
    format!("{image} is not an image of {}: use `flotilla promote {image} {tag}`", tag.path)
}

impl Change {
    /// The new image, if the node has to find its digest.
    fn image_to_resolve(&self) -> Option<&ImageName> {
        self.image.as_ref().filter(|image| !matches!(image.digest, Some(Pointer::Digest(_))))
    }
}

/// The tag of each change, and its new manifest.
async fn resolve(node: &Node, changes: &[Change]) -> anyhow::Result<Vec<(Option<Digest>, TagName)>> {
    let lookups = stream::iter(changes).map(|change| change.tag.resolve_to_change(node));
    let names: Vec<_> = lookups.buffered(LOOKUPS_MAX).try_collect().await?;
    let images = Vec::from_iter(changes.iter().filter_map(Change::image_to_resolve));
    let mut images = image_names::resolve_all(node, &images).await?.into_iter();
    let mut resolved = Vec::new();
    for (change, name) in changes.iter().zip(names) {
        let digest = match &change.image {
            None => None,
            Some(ImageName { digest: Some(Pointer::Digest(digest)), .. }) => Some(*digest),
            Some(image) => {
                let found = images.next().context("the node has left out an image")?;
                ensure!(found.repository == name.repository.as_str(), "{}", elsewhere(image, &change.tag.image));
                Some(found.digest)
            }
        };
        resolved.push((digest, name));
    }
    Ok(resolved)
}

impl Move {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        change_all(&self.node, &self.changes, self.dry_run, self.consent, self.format).await
    }
}

/// Changes tags together, and prints that.
pub(super) async fn change_all(
    node: &Node,
    changes: &[Change],
    dry_run: bool,
    consent: Consent,
    format: Format,
) -> anyhow::Result<()> {
    let mut body = Transaction { changes: Vec::new(), dry_run };
    let mut deletions = BTreeMap::<RepositoryName, PlannedDeletion>::new();
    for (digest, name) in resolve(node, changes).await.context("No tag was changed")? {
        if digest.is_none() {
            deletions.entry(name.repository.clone()).or_default().tags.push(name.tag.clone());
        }
        body.changes.push(TagChange {
            original: None,
            repository: name.repository.to_string(),
            tag: name.tag.to_string(),
            digest: digest.map(|digest| digest.to_string()),
            if_match: name.expected.map(|digest| format!("\"{digest}\"")),
            if_none_match: None,
        });
    }
    if warn_of_deletions(node, deletions).await && !dry_run && !consent.yes {
        confirm::require("Delete it anyway?", "No tag was changed").await?;
    }
    format.show(&send(node, &body).await?, |TagsChanged { revision, .. }| {
        let line = |TagChange { repository, tag, digest, .. }: &TagChange| match digest {
            Some(digest) if dry_run => format!("{repository}:{tag} would point at {digest}"),
            Some(digest) => format!("{repository}:{tag} now points at {digest} (revision {revision})"),
            None if dry_run => format!("{repository}:{tag} would be deleted"),
            None => format!("{repository}:{tag} was deleted (revision {revision})"),
        };
        Vec::from_iter(body.changes.iter().map(line)).join("\n")
    })
}

/// Sends a transaction. All releases refuse a field that they do not know, so none can take a dry run for a change.
pub(super) async fn send(node: &Node, body: &Transaction) -> anyhow::Result<TagsChanged> {
    match node.send(Method::POST, "/api/v1/transactions", |request| request.json(body)).await {
        Ok(response) => Ok(response.json().await?),
        Err(error) => match explained(body, &error.to_string()) {
            Some(reason) => Err(anyhow::Error::msg(reason)),
            None => Err(error),
        },
    }
}

/// Names the tag in a refusal that only has its position.
fn explained(body: &Transaction, refusal: &str) -> Option<String> {
    let (number, reason) = refusal.strip_prefix("changes[")?.split_once("]: ")?;
    let TagChange { repository, tag, digest, .. } = body.changes.get(number.parse::<usize>().ok()?)?;
    let name = ImageName { path: repository.clone(), tag: tag.parse().ok(), digest: None };
    let advice = match unknown_host(&name) {
        Some(advice) if reason.ends_with("(NAME_UNKNOWN)") => format!("; {advice}"),
        _ if digest.is_some() && reason.ends_with("(MANIFEST_UNKNOWN)") => {
            format!("; push the image to {repository} first")
        }
        _ => String::new(),
    };
    Some(format!("{repository}:{tag}: {reason}{advice}. No tag was changed"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_names_a_tag_and_an_image_in_its_repository() {
        let digest = format!("sha256:{}", "a".repeat(64));
        assert_eq!("a:b=-".parse::<Change>().unwrap().image, None);
        for (text, image) in [
            ("v2", "a:v2".to_owned()),
            ("a:v2", "a:v2".to_owned()),
            ("reg.example/a:v2", "reg.example/a:v2".to_owned()),
            (digest.as_str(), format!("a@{digest}")),
            (&digest[..19], format!("a@{}", &digest[..19])),
        ] {
            assert_eq!(format!("a:b={text}").parse::<Change>().unwrap().image.unwrap().to_string(), image);
        }
        for odd in ["a:b", "a=b", "A:b=-", "a:b=sha256:1", "a:b=", "a:b=other:v2", "a:b=team/app"] {
            assert!(odd.parse::<Change>().is_err(), "{odd}");
        }
    }
}
