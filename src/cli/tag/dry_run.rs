//! Checks for the dry runs of requests that have none of their own. Each is the dry run of a transaction, which no release
//! carries out.

use anyhow::bail;
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use reqwest::Method;

use super::change;
use super::name::TagName;
use crate::api::transaction::{Change as TagChange, Transaction};
use crate::client::api::Node;

/// How many tags one dry run checks.
const CHECKED_TOGETHER: usize = 500;

/// A tag that is not expected to exist. A node checks the repository before it looks for the tag.
const ABSENT_TAG: &str = "flotilla-dry-run";

/// Checks that the client may manage a repository, and that it does not follow another site. It need not exist.
pub(in crate::cli) async fn check_changeable(node: &Node, repository: &RepositoryName) -> anyhow::Result<()> {
    let change = TagChange { repository: repository.to_string(), tag: ABSENT_TAG.to_owned(), ..TagChange::default() };
    check_one(node, change).await.map(drop)
}

/// Checks that a tag could be moved if it points at `expected`. Returns whether the repository has the image.
pub(super) async fn check_move(
    node: &Node,
    name: &TagName,
    digest: &str,
    expected: Option<Digest>,
) -> anyhow::Result<bool> {
    let change = TagChange {
        original: None,
        repository: name.repository.to_string(),
        tag: name.tag.to_string(),
        digest: Some(digest.to_owned()),
        if_match: expected.map(|digest| format!("\"{digest}\"")),
        if_none_match: None,
    };
    check_one(node, change).await
}

/// Returns `false` if all that speaks against a change is that its repository, tag or image does not exist.
async fn check_one(node: &Node, change: TagChange) -> anyhow::Result<bool> {
    let body = Transaction { changes: vec![change], dry_run: true };
    let Err(error) = node.send(Method::POST, "/api/v1/transactions", |request| request.json(&body)).await else {
        return Ok(true);
    };
    let text = error.to_string();
    match text.strip_prefix("changes[0]: ") {
        Some(reason) if reason.ends_with("(MANIFEST_UNKNOWN)") || reason.ends_with("(NAME_UNKNOWN)") => Ok(false),
        Some(reason) => bail!("{reason}"),
        None => Err(error),
    }
}

/// Checks that these tags could be deleted, and changes nothing.
pub(in crate::cli) async fn check_deletion(
    node: &Node,
    repository: &RepositoryName,
    tags: &[String],
) -> anyhow::Result<()> {
    let deletion =
        |tag: &String| TagChange { repository: repository.to_string(), tag: tag.clone(), ..TagChange::default() };
    for some in tags.chunks(CHECKED_TOGETHER) {
        let body = Transaction { changes: some.iter().map(deletion).collect(), dry_run: true };
        change::send(node, &body).await?;
    }
    Ok(())
}
