//! Checks all the time that the follower has the source's tags at the revision that it reports, and can serve them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::SitePair;
use super::judges::{BLOCKED, SIGNED};
use super::position::{TIMEOUT, differences, reported, tags_at};
use crate::checkers::none_of;
use crate::client::{Client, Outcome, RequestError};
use crate::fixture::each;
use crate::wait::{until, with_retries};

const PACE: Duration = Duration::from_millis(100);

/// With fewer revisions or pulls, the checks prove nothing.
const ENOUGH: usize = 10;

/// Asks the nodes of the follower in turn.
pub(super) struct PromiseWatch {
    source: Client,
    nodes: Vec<Client>,
    /// Since when all nodes of the follower have been running.
    whole_since: Cell<Option<Instant>>,
    /// The revisions at which the tags were equal.
    compared: RefCell<BTreeSet<u64>>,
    is_over: Cell<bool>,
}

impl PromiseWatch {
    pub(super) fn new(sites: &SitePair) -> Self {
        let whole_since = Cell::new(Some(Instant::now()));
        Self {
            source: sites.a.client(),
            nodes: each(&sites.b),
            whole_since,
            compared: RefCell::default(),
            is_over: Cell::new(false),
        }
    }

    /// Checks until the work is done.
    pub(super) async fn during<T>(&self, work: impl Future<Output = Result<T>>) -> Result<()> {
        let work = async { work.await.map(|_| self.is_over.set(true)) };
        tokio::try_join!(work, self.compare_tags(), self.pull_tags()).map(drop)
    }

    /// During an outage of the follower, requests may go unanswered. Wrong answers still count.
    pub(super) async fn excusing<T>(&self, outage: impl Future<Output = T>) -> T {
        self.whole_since.set(None);
        let result = outage.await;
        self.whole_since.set(Some(Instant::now()));
        result
    }

    /// Waits until further revisions were compared. Behind a large blob, the follower stays at one.
    pub(super) async fn sees_progress(&self) -> Result<()> {
        let count = || self.compared.borrow().len();
        let wanted = count() + ENOUGH;
        until(TIMEOUT, "further revisions are compared", async || (count() >= wanted).then_some(())).await
    }

    async fn compare_tags(&self) -> Result<()> {
        for node in self.turns() {
            let revision = self.unless_excused(self.compare(node)).await?.flatten();
            self.compared.borrow_mut().extend(revision);
            tokio::time::sleep(PACE).await;
        }
        println!("the tags equal the source's at all {} revisions that were compared", self.compared.borrow().len());
        Ok(())
    }

    /// Returns the revision, unless the node reports none or has advanced during the listing.
    async fn compare(&self, node: &Client) -> Result<Option<u64>> {
        let before = reported(node).await?;
        ensure!(before.state != "stopped", "the follower has stopped: {:?}", before.error);
        let found = tags_at(node, None).await?;
        let after = reported(node).await?;
        let Some(revision) = before.revision.filter(|_| before.revision == after.revision) else { return Ok(None) };
        let listing = async || tags_at(&self.source, Some(revision)).await;
        let expected = with_retries(TIMEOUT, "the source lists its tags", listing).await?;
        none_of(&format!("tag that differs at revision {revision}"), &differences(&expected, &found))?;
        Ok(Some(revision))
    }

    /// Pulls each tag as soon as it appears or moves, and one of the older ones in each turn.
    async fn pull_tags(&self) -> Result<()> {
        let mut pulled = BTreeSet::new();
        for (turn, node) in self.turns().enumerate() {
            let tags = self.unless_excused(tags_at(node, None)).await?.unwrap_or_default();
            let (old, new): (Vec<_>, Vec<_>) = tags.into_iter().partition(|entry| pulled.contains(entry));
            for entry @ (name, digest) in new.iter().chain(old.get(turn % old.len().max(1))) {
                if self.unless_excused(pull_listed(node, name, digest)).await? == Some(true) {
                    pulled.insert(entry.clone());
                }
            }
            tokio::time::sleep(PACE).await;
        }
        println!("{} tags were pulled completely when they appeared", pulled.len());
        ensure!(pulled.len() >= ENOUGH, "only {} tags were pulled, which proves nothing", pulled.len());
        Ok(())
    }

    fn turns(&self) -> impl Iterator<Item = &Client> {
        self.nodes.iter().cycle().take_while(|_| !self.is_over.get())
    }

    async fn unless_excused<T>(&self, check: impl Future<Output = Result<T>>) -> Result<Option<T>> {
        let began = Instant::now();
        check.await.map(Some).or_else(|error| {
            let is_unanswered = error.downcast_ref().map(RequestError::outcome) == Some(Outcome::Unknown);
            let met_outage = self.whole_since.get().is_none_or(|since| since > began);
            if is_unanswered && met_outage { Ok(None) } else { Err(error) }
        })
    }
}

/// Returns false if the tag is blocked, or has changed since it was listed. No tag returns to an earlier image.
async fn pull_listed(node: &Client, name: &(String, String), digest: &str) -> Result<bool> {
    let (repository, tag) = name;
    let Err(error) = pull_tag(node, repository, tag, digest).await else { return Ok(true) };
    let is_blocked = tag.starts_with(BLOCKED) && error.downcast_ref().and_then(RequestError::status) == Some(403);
    if is_blocked || tags_at(node, None).await?.get(name).is_none_or(|now| now != digest) {
        return Ok(false);
    }
    Err(error.context(format!("the follower lists {repository}:{tag}, but cannot serve it")))
}

async fn pull_tag(node: &Client, repository: &str, tag: &str, digest: &str) -> Result<()> {
    let manifest = node.pull_manifest(repository, tag, digest).await?.json();
    if tag.starts_with(SIGNED) {
        let referrers = node.get(&format!("/v2/{repository}/referrers/{digest}")).await?.expect(&[200])?.json();
        referrers["manifests"].get(0).context("its signature is missing")?;
        pull_below(node, repository, &referrers).await?;
    }
    pull_below(node, repository, &manifest).await
}

async fn pull_below(node: &Client, repository: &str, manifest: &Value) -> Result<()> {
    let digests =
        |field: &str| manifest[field].as_array().into_iter().flatten().filter_map(|one| one["digest"].as_str());
    for digest in digests("manifests") {
        let child = node.pull_manifest(repository, digest, digest).await?.json();
        Box::pin(pull_below(node, repository, &child)).await?;
    }
    for digest in digests("layers").chain(manifest["config"]["digest"].as_str()) {
        node.pull_blob(repository, digest).await?;
    }
    Ok(())
}
