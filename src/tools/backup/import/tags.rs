//! Changes the tags of an import.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::UNIX_EPOCH;

use anyhow::Context as _;
use flotilla_raft::restore::BackupId;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use reqwest::Method;

use super::options::Import;
use super::present::Present;
use super::provider::Provider;
use super::source::{EarlierTags, ImportSource};
use super::tag_order::{PresentTag, TagPut, with_times};
use crate::api::images::{ListedContent, TagOfImage};
use crate::api::tags::{TagHistory, TagVersion};
use crate::api::transaction::Transaction;
use crate::cache::follows_upstream;
use crate::client::api::{self, Failure};
use crate::http::DOCKER_CONTENT_DIGEST;
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::oci::restore::Restore;
use crate::tools::backup::layout::{ANCESTORS, Descriptor, Destination, EXPORTS, PUSHED};
use crate::tools::backup::listing::list_images;
use crate::tools::backup::store::{Archive, DamagedIndex};
use crate::values::text::counted;

const TRANSACTIONS: &str = "/api/v1/transactions";

/// How many tags are changed together, in one log entry.
const TOGETHER: usize = 500;

/// The tags that were changed, and the reason for each that was not.
#[derive(Default)]
pub(super) struct Changed {
    pub(super) count: usize,
    pub(super) conflicts: Vec<String>,
    /// The documents that the whole import replaces.
    pub(super) replaced: Vec<String>,
}

impl Changed {
    pub(super) fn add(&mut self, other: Self) {
        self.count += other.count;
        self.conflicts.extend(other.conflicts);
    }
}

/// The tags of the registry here, by repository.
pub(super) type PresentTags = HashMap<RepositoryName, HashMap<Tag, PresentTag>>;

impl Import {
    /// Changes the tags of complete images. `present` must have the current tags of their repositories.
    pub(super) async fn change_tags(
        &self,
        source: &ImportSource,
        registry: &Present,
        images: Vec<(Destination, Descriptor)>,
        mut present: PresentTags,
    ) -> anyhow::Result<Changed> {
        let mut puts = BTreeMap::<_, Vec<TagPut>>::new();
        let mut changed = Changed::default();
        let mut cached = HashSet::new();
        for (Destination { repository, tag }, image) in images {
            if registry.fetched.lock().contains(&(repository.clone(), image.digest)) {
                cached.insert(repository.clone());
            }
            let Some(tag) = tag else { continue };
            let here = present.get_mut(&repository).and_then(|tags| tags.remove(&tag));
            let pushed = image.annotations.get(PUSHED).and_then(|time| humantime::parse_rfc3339(time).ok());
            let put = TagPut { tag, digest: image.digest, pushed, present: here, original: None };
            if let Some(current) = put.present.clone().filter(|current| current.digest != put.digest) {
                let reason = match self.overwrite || self.keep_tags {
                    true => None,
                    false => self.conflict(source, &repository, &put, &current.digest).await?,
                };
                // A rollback after the backup points at an image of an earlier export, so it is no conflict.
                let is_later = current.pushed > Some(UNIX_EPOCH + Duration::from_millis(source.made_ms));
                let may_stay =
                    reason.is_some() || (source.is_restore && is_later && !self.overwrite && !self.keep_tags);
                let stays = may_stay && self.is_superseded(source, registry, &repository, &put, current.digest).await?;
                if !stays {
                    changed.conflicts.extend(reason.clone());
                }
                if self.keep_tags || stays || reason.is_some() {
                    present.entry(repository).or_default().insert(put.tag, current);
                    continue;
                }
            }
            puts.entry(repository).or_default().push(put);
        }

        let in_order = puts.into_iter().map(|(repository, puts)| {
            let others = present.remove(&repository).unwrap_or_default().into_iter();
            let others: Vec<_> = others
                .map(|(tag, here)| TagPut {
                    tag,
                    digest: here.digest,
                    pushed: here.pushed,
                    present: Some(here),
                    original: None,
                })
                .collect();
            (repository, with_times(puts, &others, source.made_ms, source.is_restore))
        });
        let mut is_guessed = false;
        let in_order: Vec<(RepositoryName, Vec<TagPut>)> = in_order
            .inspect(|(_, puts)| is_guessed |= puts.len() > 1 && puts.iter().any(|put| put.pushed.is_none()))
            .collect();
        if is_guessed && !source.has_guessed_order.swap(true, Ordering::Relaxed) {
            self.console.warn(
                "warning: the source does not say when its tags were pushed, so higher numbers count as newer. If you use \
                 keep_newest, check `flotilla retention plan`",
            );
        }
        if self.dry_run {
            for (repository, puts) in &in_order {
                for TagPut { tag, digest, .. } in puts.iter().filter(|put| !put.is_again()) {
                    self.console.say(&format!("{repository}:{tag} would point at {digest}"));
                    changed.count += 1;
                }
            }
            return Ok(changed);
        }
        self.put_all(source, in_order, &cached, &mut changed).await?;
        Ok(changed)
    }

    /// Says how many manifests and tags were imported.
    pub(super) fn tell_result(&self, source: &ImportSource, registry: &Present, changed: &Changed) {
        let manifests = counted(registry.imported.lock().len(), "manifest");
        let tags = counted(changed.count, "tag");
        if self.dry_run {
            // The platforms and signatures in another registry are only found while they are copied.
            let least = if matches!(source.provider, Provider::Registry(_)) { "at least " } else { "" };
            self.console.say(&format!("This would import {least}{manifests}, and change {tags}."));
        } else {
            self.console.say(&format!("Imported {manifests}; changed {tags}."));
        }
    }

    /// Whether a tag points at `current` for a reason that would also have moved it after the import.
    async fn is_superseded(
        &self,
        source: &ImportSource,
        registry: &Present,
        repository: &RepositoryName,
        put: &TagPut,
        current: Digest,
    ) -> anyhow::Result<bool> {
        let is_fetched = source.export.is_some() && registry.fetched.lock().contains(&(repository.clone(), current));
        if is_fetched && self.has_followed_upstream(repository, &put.tag).await? {
            return Ok(true);
        }
        if !source.is_restore || put.present.as_ref().is_some_and(|present| present.pushed < put.pushed) {
            return Ok(false);
        }
        // If the tag is immutable, the later push should have been refused.
        let trial = Transaction { changes: vec![put.change(repository)], dry_run: true };
        let is_mutable = self.transact(TRANSACTIONS, &trial).await?.is_none();
        if is_mutable {
            self.console.say(&format!(
                "{repository}:{} stays, because it was pushed after the backup. --overwrite replaces it.",
                put.tag
            ));
        }
        Ok(is_mutable)
    }

    /// Sends a transaction, and returns the reason if it is refused.
    async fn transact(&self, path: &str, body: &Transaction) -> anyhow::Result<Option<anyhow::Error>> {
        api::with_retries(async || {
            let post = self.node.attempt(Method::POST, path, |request| request.json(body).timeout(api::RETRY_TIMEOUT));
            match post.await {
                Ok(_) => Ok(None),
                Err(Failure::Final(reason)) => Ok(Some(reason)),
                Err(temporary) => Err(temporary),
            }
        })
        .await
        .context("cannot change tags: run the import again")
    }

    /// Whether the cache moved a tag last. If an earlier import did, nothing else will bring it up to date.
    async fn has_followed_upstream(&self, repository: &RepositoryName, tag: &Tag) -> anyhow::Result<bool> {
        Ok(self.history(repository, tag).await?.first().is_some_and(|version| follows_upstream(&version.actor)))
    }

    pub(super) async fn present_tags(&self) -> anyhow::Result<PresentTags> {
        let mut present = HashMap::<_, HashMap<_, _>>::new();
        let pattern = self.into.as_ref().map_or(self.repository.as_str(), RepositoryName::as_str);
        list_images(&self.node, None, pattern, ListedContent::Tags, async |page| {
            for listed in page.tags {
                let TagOfImage { repository, tag, digest, pushed, .. } = listed;
                let pushed = pushed.and_then(|time| humantime::parse_rfc3339(&time).ok());
                present.entry(repository).or_default().insert(tag, PresentTag { digest, pushed });
            }
            Ok(())
        })
        .await?;
        Ok(present)
    }

    /// Why a tag that points at another image must not be changed.
    async fn conflict(
        &self,
        source: &ImportSource,
        repository: &RepositoryName,
        put: &TagPut,
        current: &Digest,
    ) -> anyhow::Result<Option<String>> {
        let TagPut { tag, digest, .. } = put;
        let name = format!("{repository}:{tag}");
        match &source.provider {
            Provider::Archive(archive, _) => {
                let earlier = source.earlier.get_or_try_init(|| self.earlier(source, archive)).await?;
                let Some(of_current) = earlier.get(&(name.clone(), *current)) else {
                    return Ok(Some(format!("{name} points at {current}, which no export in this archive contains")));
                };
                // Then the tag has gone back at the source, and has only followed here.
                if earlier.get(&(name.clone(), *digest)).is_some_and(|wanted| wanted.start() < of_current.end()) {
                    return Ok(None);
                }
                let was_rolled_back = was_rolled_back(&self.history(repository, tag).await?, put);
                Ok(was_rolled_back.then(|| format!("{name} was rolled back from {digest}, and would return to it")))
            }
            // If it has the image, the tag was moved there and not here.
            Provider::Registry(other) => Ok(match other.has(repository, current).await {
                Ok(true) if self.has_left(repository, tag, digest).await? => {
                    Some(format!("{name} would return to an earlier image"))
                }
                Ok(true) => None,
                Ok(false) => Some(format!("{name} points at {current}, which {other} does not have")),
                Err(error) => {
                    Some(format!("{name} points at {current}, and it is unknown whether {other} has it: {error:#}"))
                }
            }),
        }
    }

    /// Whether a tag pointed at a manifest before.
    async fn has_left(&self, repository: &RepositoryName, tag: &Tag, digest: &Digest) -> anyhow::Result<bool> {
        let digest = digest.to_string();
        Ok(self.history(repository, tag).await?.iter().any(|version| version.digest.as_ref() == Some(&digest)))
    }

    /// The newest versions of a tag here, the current one first.
    async fn history(&self, repository: &RepositoryName, tag: &Tag) -> anyhow::Result<Vec<TagVersion>> {
        let path = format!("/api/v1/repositories/{repository}/tags/{tag}/history");
        let (TagHistory { history }, _) = api::with_retries(async || self.node.page(&path).await).await?;
        Ok(history)
    }

    /// The images of the chosen export and of those that it descends from, by name.
    async fn earlier(&self, source: &ImportSource, archive: &Archive) -> anyhow::Result<EarlierTags> {
        let ancestors = source.annotation(ANCESTORS).and_then(|text| serde_json::from_str(text).ok());
        let mut limits: Vec<BackupId> = ancestors.unwrap_or_default();
        limits.extend(source.export.as_ref().map(|export| export.id.clone()));
        let mut earlier = EarlierTags::new();
        for export in archive.list(EXPORTS).await? {
            let index = match archive.index(export.location.as_ref()).await {
                Err(error) if error.is::<DamagedIndex>() => continue,
                index => index?,
            };
            let is_up_to = |last: u64| index.revision().is_some_and(|revision| revision <= last);
            let precedes =
                |id: &BackupId| index.branch().is_none_or(|branch| branch == id.branch) && is_up_to(id.revision);
            let is_earlier =
                if limits.is_empty() { self.revision.is_none_or(is_up_to) } else { limits.iter().any(precedes) };
            if !is_earlier {
                continue;
            }
            let revision = index.revision().unwrap_or_default();
            for image in index.manifests {
                if let Ok(Destination { repository, tag: Some(tag) }) = self.reference(&image) {
                    let seen =
                        earlier.entry((format!("{repository}:{tag}"), image.digest)).or_insert(revision..=revision);
                    *seen = revision.min(*seen.start())..=revision.max(*seen.end());
                }
            }
        }
        Ok(earlier)
    }

    /// Puts the tags of each repository in order. Different repositories share log entries. `cached` has the
    /// repositories with images of an upstream.
    async fn put_all(
        &self,
        source: &ImportSource,
        puts: Vec<(RepositoryName, Vec<TagPut>)>,
        cached: &HashSet<RepositoryName>,
        changed: &mut Changed,
    ) -> anyhow::Result<()> {
        let all = puts.iter().flat_map(|(name, puts)| puts.iter().map(move |put| (name, put)));
        let (fetched, pushed): (Vec<_>, Vec<_>) = all.partition(|(name, _)| cached.contains(*name));
        let progress = ProgressBar::start("set", Amount::Count((pushed.len() + fetched.len()) as u64, "tag"));
        for (puts, is_fetched) in [(pushed, false), (fetched, true)] {
            let path = source.path(TRANSACTIONS.to_owned(), Restore { is_fetched, ..source.terms(None) });
            for together in puts.chunks(TOGETHER) {
                self.put(&path, together, changed).await?;
                progress.add(together.len() as u64);
            }
        }
        Ok(())
    }

    /// Puts tags in one log entry, or in several if some are refused.
    async fn put(&self, path: &str, puts: &[(&RepositoryName, &TagPut)], changed: &mut Changed) -> anyhow::Result<()> {
        let mut batches = vec![puts];
        while let Some(batch) = batches.pop() {
            let changes = batch.iter().map(|(repository, put)| put.change(repository)).collect();
            let body = Transaction { changes, dry_run: false };
            let refusal = self.transact(path, &body).await?;
            match (refusal, batch) {
                (None, _) => changed.count += batch.iter().filter(|(_, put)| !put.is_again()).count(),
                // Somebody else moved or deleted it.
                (Some(_), [(_, put)]) if put.is_again() => {}
                (Some(reason), [(repository, TagPut { tag, digest, .. })]) => {
                    // The answer to an earlier attempt may have been lost.
                    let path = format!("/v2/{repository}/manifests/{tag}");
                    let now =
                        self.node.open(Method::HEAD, &path, |request| request.timeout(api::RETRY_TIMEOUT)).await?;
                    match now.headers().get(DOCKER_CONTENT_DIGEST.as_str()).and_then(|now| now.to_str().ok()) {
                        Some(now) if now == digest.to_string() => changed.count += 1,
                        // A cache keeps working during a restore.
                        Some(_) if self.has_followed_upstream(repository, tag).await? => {}
                        _ => changed.conflicts.push(format!("{repository}:{tag}: {reason:#}")),
                    }
                }
                // A refused tag must not keep the others from being changed.
                (Some(_), _) => {
                    let (first, second) = batch.split_at(batch.len() / 2);
                    batches.extend([second, first]);
                }
            }
        }
        Ok(())
    }
}

/// Whether a tag has gone back from the image of `put` to an earlier one, after the source last pushed that image.
fn was_rolled_back(history: &[TagVersion], put: &TagPut) -> bool {
    let wanted = Some(put.digest.to_string());
    let (Some(current), Some(left)) = (history.first(), history.iter().position(|version| version.digest == wanted))
    else {
        return false;
    };
    let has_gone_back = history[left..].iter().any(|version| version.digest == current.digest);
    has_gone_back && put.pushed <= humantime::parse_rfc3339(&current.time).ok()
}
