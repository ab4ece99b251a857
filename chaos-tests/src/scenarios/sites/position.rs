//! How far a follower says that it is, and which tags a site has.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use crate::client::Client;
use crate::wait::with_retries;

/// The repositories that are followed.
pub(super) const FOLLOWED: &str = "prod/**";

/// How long anything may take that has no limit of its own.
pub(super) const TIMEOUT: Duration = Duration::from_secs(90);

/// Digests by repository and tag.
pub(super) type SiteTags = BTreeMap<(String, String), String>;

/// What a site says about its only `follow` document.
#[derive(Debug, Deserialize)]
pub(super) struct ReportedPosition {
    pub(super) state: String,
    pub(super) revision: Option<u64>,
    pub(super) error: Option<String>,
}

pub(super) async fn reported(site: &Client) -> Result<ReportedPosition> {
    let response = site.get("/api/v1/follows").await?.expect(&[200])?;
    ReportedPosition::deserialize(&response.json()["follows"][0]).with_context(|| response.text())
}

pub(super) async fn reaches_state(site: &Client, state: &str) -> Result<()> {
    with_retries(TIMEOUT, &format!("the site is {state}"), async || {
        let position = reported(site).await?;
        ensure!(position.state == state, "{position:?}");
        Ok(())
    })
    .await
}

/// Waits until the follower has all that the source has now. Returns that revision.
pub(super) async fn caught_up(source: &Client, follower: &Client) -> Result<u64> {
    let revision = with_retries(TIMEOUT, "the source names its revision", async || {
        let response = source.get("/api/v1/images?repository=none").await?.expect(&[200])?;
        response.json()["revision"].as_u64().context("a revision")
    })
    .await?;
    with_retries(TIMEOUT, &format!("the follower reaches revision {revision}"), async || {
        let position = reported(follower).await?;
        ensure!(position.revision >= Some(revision), "{position:?}");
        Ok(revision)
    })
    .await
}

/// The followed tags at a revision of this site, or now.
pub(super) async fn tags_at(site: &Client, revision: Option<u64>) -> Result<SiteTags> {
    let at = revision.map(|revision| format!("&revision={revision}")).unwrap_or_default();
    let mut next = Some(format!("/api/v1/images?manifests=false&repository={FOLLOWED}{at}"));
    let mut tags = SiteTags::new();
    while let Some(path) = next {
        let page = site.get(&path).await?.expect(&[200])?;
        for row in page.json()["tags"].as_array().context("a list of tags")? {
            let text = |field: &str| row[field].as_str().map(str::to_owned).with_context(|| row.to_string());
            let earlier = tags.insert((text("repository")?, text("tag")?), text("digest")?);
            ensure!(earlier.is_none(), "{row} is listed twice");
        }
        next = page.header("link").and_then(|link| Some(link.strip_prefix('<')?.split_once('>')?.0.to_owned()));
    }
    Ok(tags)
}

/// A line for each tag that the two do not have alike.
pub(super) fn differences(source: &SiteTags, follower: &SiteTags) -> Vec<String> {
    let names: BTreeSet<_> = source.keys().chain(follower.keys()).collect();
    let describe = |name: &(String, String)| {
        let [expected, found] = [source, follower].map(|tags| tags.get(name).map_or("missing", String::as_str));
        (expected != found)
            .then(|| format!("{}:{} is {expected} at the source, {found} at the follower", name.0, name.1))
    };
    names.into_iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_a_surplus_and_a_moved_tag_are_differences() {
        let tags = |rows: [(&str, &str); 3]| {
            SiteTags::from(rows.map(|(tag, digest)| (("app".to_owned(), tag.to_owned()), digest.to_owned())))
        };
        let source = tags([("same", "1"), ("moved", "2"), ("new", "3")]);
        let follower = tags([("same", "1"), ("moved", "1"), ("deleted", "4")]);
        assert_eq!(differences(&source, &follower).len(), 3);
        assert!(differences(&source, &source).is_empty());
    }
}
