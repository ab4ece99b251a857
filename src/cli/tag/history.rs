//! `flotilla tag history` and `tag rollback`: the earlier images of a tag.

use anyhow::Context as _;
use flotilla_storage::Digest;
use reqwest::header::{IF_MATCH, IF_NONE_MATCH};
use reqwest::{Method, RequestBuilder};
use serde_json::json;

use super::dry_run::{check_changeable, check_move};
use super::name::{TagArgument, TagName};
use crate::api::images::ListedContent;
use crate::api::tags::{Rollback as RollbackTo, RolledBack, TagHistory, TagVersion};
use crate::cli::image_names::if_unknown_host;
use crate::cli::options::{Format, NoQuestion, Query};
use crate::client::api::Node;
use crate::terminal::input;
use crate::terminal::output::{complain, table};

/// Print the history of a tag, newest first
///
/// Example: `flotilla tag history team/app:live`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct History {
    /// The tag, as `repository:tag`
    #[arg(value_name = "REPOSITORY:TAG")]
    tag: TagArgument,

    #[command(flatten)]
    query: Query,
}

/// Point a tag back at an earlier image, or restore a deleted tag
///
/// Without --to, the tag returns to its previous image. So a second rollback undoes the first one.
///
/// Example: `flotilla tag rollback team/app:live`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Rollback {
    /// The tag, as `repository:tag`
    #[arg(value_name = "REPOSITORY:TAG")]
    tag: TagArgument,

    /// The revision to return to, as shown by `flotilla tag history`; default: that of the previous image
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    to: Option<u64>,

    /// Only change the tag if it points at this digest now
    #[arg(long, value_name = "DIGEST")]
    if_match: Option<Digest>,

    /// Only show the image that the tag would point at
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

impl History {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let name = self.tag.resolve(&self.query.node).await?;
        let mut all = TagHistory { history: Vec::new() };
        let mut next = Some(format!("{}/history", name.path()));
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
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let name = self.tag.resolve_to_change(&self.node).await?;
        let mut condition = self.if_match.or(name.expected).map(|digest| (IF_MATCH, format!("\"{digest}\"")));
        let revision = match self.to {
            Some(revision) => revision,
            None => {
                let (TagHistory { history }, _) = self.node.get(&format!("{}/history", name.path())).await?;
                // After a push in the meantime, another image would be the previous one.
                condition.get_or_insert(match history.first().and_then(|current| current.digest.as_ref()) {
                    Some(digest) => (IF_MATCH, format!("\"{digest}\"")),
                    None => (IF_NONE_MATCH, "*".to_owned()),
                });
                previous(&history).with_context(|| {
                    format!(
                        "the history of {name} has no earlier image. To choose one, use `flotilla tag move {name}=IMAGE`"
                    )
                })?
            }
        };
        if self.dry_run {
            return self.show_plan(&name, revision).await;
        }

        let fill = |request: RequestBuilder| {
            let request = request.json(&RollbackTo { revision });
            match condition {
                Some((header, value)) => request.header(header, value),
                None => request,
            }
        };
        let response = self.node.send(Method::POST, &format!("{}/rollback", name.path()), fill).await;
        let done: RolledBack = response.map_err(|error| if_unknown_host(error, &name))?.json().await?;
        self.format.show(&done, |done| format!("{name} now points at {} (revision {})", done.digest, done.revision))?;
        for warning in &done.warnings {
            complain(format!("warning: {warning}"));
        }
        Ok(())
    }

    /// Never sends the rollback itself, which has no dry run.
    async fn show_plan(&self, name: &TagName, revision: u64) -> anyhow::Result<()> {
        let node = &self.node;
        let repository = &name.repository;
        check_changeable(node, repository).await?;
        // These fail if the repository does not exist, and if the revision does not or is no longer kept.
        let tags = format!("/v2/{repository}/tags/list?stored=true&n=1");
        node.send(Method::GET, &tags, |request| request).await.map_err(|error| if_unknown_host(error, name))?;
        let past =
            format!("/api/v1/images?repository={repository}&revision={revision}{}", ListedContent::Tags.parameter());
        node.send(Method::GET, &past, |request| request).await?;

        let path = format!("{}/history?before={}", name.path(), revision.saturating_add(1));
        let (TagHistory { history }, _) = node.get(&path).await?;
        let digest = history.into_iter().next().and_then(|version| version.digest);
        let digest = digest.with_context(|| format!("{name} did not exist at revision {revision}"))?;
        let is_present = check_move(node, name, &digest, self.if_match.or(name.expected)).await?;

        let plan = json!({ "digest": digest, "to": revision, "dry_run": true });
        self.format.show(&plan, |_| format!("{name} would point at {digest}, as at revision {revision}"))?;
        if !is_present {
            complain(
                "note: this image was deleted. A dry run does not check whether it is still kept, and fits into the quota",
            );
        }
        Ok(())
    }
}

/// The last revision at which a tag pointed at its previous image. The one at which it began to may no longer be kept.
fn previous(history: &[TagVersion]) -> Option<u64> {
    let current = &history.first()?.digest;
    let mut pairs = history.iter().zip(history.iter().skip(1));
    let (newer, _) = pairs.find(|(_, older)| older.digest.is_some() && older.digest != *current)?;
    newer.revision.checked_sub(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An empty digest stands for a deletion.
    fn previous_of(versions: &[(u64, &str)]) -> Option<u64> {
        let version = |(revision, digest): &(u64, &str)| TagVersion {
            revision: *revision,
            digest: if digest.is_empty() { None } else { Some((*digest).to_owned()) },
            time: String::new(),
            actor: String::new(),
        };
        previous(&Vec::from_iter(versions.iter().map(version)))
    }

    #[test]
    fn the_previous_image_is_the_newest_other_one() {
        assert_eq!(previous_of(&[(30, "c"), (20, "b"), (10, "a")]), Some(29));
        assert_eq!(previous_of(&[(30, ""), (20, "b"), (10, "a")]), Some(29));
        assert_eq!(previous_of(&[(40, "b"), (30, ""), (20, "b"), (10, "a")]), Some(19));
        assert_eq!(previous_of(&[(30, "a"), (20, ""), (10, "a")]), None);
        assert_eq!(previous_of(&[]), None);
    }
}
