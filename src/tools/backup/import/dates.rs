//! Dates the tags of another registry: by their pushes if it says these, and else by the creation of their images. The
//! dates only order the tags. Their ages count from the import.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use futures::{StreamExt, TryStreamExt, future, stream};
use reqwest::Method;
use serde::Deserialize;

use super::deleted::warn;
use super::options::Import;
use super::present::Present;
use super::tag_order::{PresentTag, by_number};
use super::tags::PresentTags;
use super::window::PUSHES;
use crate::api::deleted_images::{ASKED_MAX, AbsentImage, AbsentImages};
use crate::api::images::ListedContent;
use crate::client::api::{self, Failure};
use crate::registry::image::Manifest;
use crate::tools::backup::console::Console;
use crate::tools::backup::inventory::ImageKey;
use crate::tools::backup::layout::CREATED;
use crate::tools::backup::layout::{Descriptor, Destination, PUSHED};
use crate::tools::backup::listing::list_images;
use crate::tools::backup::other_registry::OtherRegistry;
use crate::values::duration::plausible_date;

/// The largest configuration that is read for its date, in bytes.
const CONFIG_MAX: u64 = 4 << 20;

/// How many levels of indexes are searched for an image.
const DEPTH_MAX: usize = 4;

/// Where the date of a manifest can be found.
struct DateClues {
    config: Option<Digest>,
    first_entry: Option<Digest>,
    annotated: Option<SystemTime>,
}

#[derive(Deserialize)]
struct DatedConfig {
    created: String,
}

impl Import {
    /// Gives each tag a time, and puts those with the same time in order. The images must have been copied. Returns the
    /// tags here that the times were compared with.
    pub(super) async fn add_dates(
        &self,
        other: &OtherRegistry,
        registry: &Present,
        images: &mut [(Destination, Descriptor)],
    ) -> anyhow::Result<PresentTags> {
        images.sort_by_cached_key(|(to, _)| to.tag.as_ref().map(|tag| by_number(tag.as_str())));
        let now = SystemTime::now();
        let known = |to: &Destination, digest: Digest| {
            let Some(tag) = &to.tag else { return Some(now) };
            // A tag that has moved since the last import is new, even if its image is old.
            let has_moved =
                registry.tags.get(&(to.repository.clone(), tag.clone())).is_some_and(|here| *here != digest);
            let needs_no_date = has_moved || tag.companion_of().is_some() || self.dry_run;
            other.pushed(&to.repository, tag, digest).or(needs_no_date.then_some(now))
        };
        let changed = BTreeSet::from_iter(
            images.iter().filter(|(to, image)| !registry.has(to, image.digest)).map(|(to, _)| &to.repository),
        );
        let unknown =
            images.iter().filter(|(to, image)| changed.contains(&to.repository) && known(to, image.digest).is_none());
        let unknown = unknown.map(|(to, image)| (to.repository.clone(), image.digest)).collect();
        let (created, present) = future::try_join(self.creation_dates(unknown), self.present_tags()).await?;
        warn_of_guesses(&created, self.console);

        let mut guessed = BTreeMap::<RepositoryName, Vec<(Tag, Option<SystemTime>)>>::new();
        for (to, image) in images.iter().filter(|(to, image)| known(to, image.digest).is_none()) {
            if let Some(tag) = &to.tag
                && let Some(date) = created.get(&(to.repository.clone(), image.digest))
            {
                guessed.entry(to.repository.clone()).or_default().push((tag.clone(), *date));
            }
        }
        let no_tags = HashMap::new();
        let mut times = HashMap::new();
        for (repository, tags) in guessed {
            let here = present.get(&repository).unwrap_or(&no_tags);
            let deleted = self.deleted_here(&repository, &tags, here).await?;
            let found = times_of(&tags, here, &deleted, now);
            times.extend(tags.into_iter().map(|(tag, _)| (repository.clone(), Some(tag))).zip(found));
        }

        for (to, image) in images {
            let time = known(to, image.digest).or_else(|| times.remove(&(to.repository.clone(), to.tag.clone())));
            image
                .annotations
                .insert(PUSHED.to_owned(), humantime::format_rfc3339_millis(time.unwrap_or(now)).to_string());
        }
        Ok(present)
    }

    /// Those of the tags that an earlier import has brought, and that were deleted since.
    async fn deleted_here(
        &self,
        repository: &RepositoryName,
        tags: &[(Tag, Option<SystemTime>)],
        here: &HashMap<Tag, PresentTag>,
    ) -> anyhow::Result<BTreeSet<Tag>> {
        let mut deleted = BTreeSet::new();
        if here.is_empty() {
            return Ok(deleted);
        }
        let absent = Vec::from_iter(tags.iter().map(|(tag, _)| tag).filter(|tag| !here.contains_key(*tag)).cloned());
        for part in absent.chunks(ASKED_MAX) {
            let image = |tag: &Tag| AbsentImage {
                repository: repository.clone(),
                tag: Some(tag.clone()),
                digest: None,
                time_ms: None,
            };
            let asked = AbsentImages { cluster: None, backup: None, images: part.iter().map(image).collect() };
            let answers = self.ask_deleted(&asked).await?;
            deleted.extend(part.iter().zip(answers.deleted).filter(|(_, is)| *is).map(|(tag, _)| tag.clone()));
        }
        Ok(deleted)
    }

    /// Reads the dates from the copies here, because the other registry may limit requests. This counts as no pull.
    async fn creation_dates(
        &self,
        images: BTreeSet<ImageKey>,
    ) -> anyhow::Result<HashMap<ImageKey, Option<SystemTime>>> {
        if images.is_empty() {
            return Ok(HashMap::new());
        }
        let mut clues = HashMap::new();
        list_images(&self.node, None, &self.repository, ListedContent::Images, async |page| {
            for listed in page.manifests {
                let manifest = Manifest::read(&STANDARD.decode(listed.content.unwrap_or_default())?);
                let is_readable = |config: &Digest| {
                    listed.blobs.iter().any(|blob| blob.digest == *config && blob.bytes <= CONFIG_MAX)
                };
                let found = DateClues {
                    config: manifest.config.map(|config| config.digest).filter(is_readable),
                    first_entry: manifest
                        .manifests
                        .iter()
                        .find(|entry| entry.attested().is_none())
                        .map(|entry| entry.digest),
                    annotated: manifest.annotations.get(CREATED).and_then(plausible_date),
                };
                clues.insert(listed.digest, found);
            }
            Ok(())
        })
        .await?;

        let dates = stream::iter(images).map(async |(repository, digest)| {
            // An image may inherit either date from its base, so the later one counts.
            let mut date = None;
            for found in
                std::iter::successors(clues.get(&digest), |index| clues.get(&index.first_entry?)).take(DEPTH_MAX)
            {
                date = date.max(found.annotated);
                if let Some(config) = &found.config {
                    date = date.max(self.date_in(&repository, config).await?);
                }
            }
            Ok(((repository, digest), date))
        });
        dates.buffer_unordered(PUSHES).try_collect().await
    }

    async fn date_in(&self, repository: &RepositoryName, config: &Digest) -> anyhow::Result<Option<SystemTime>> {
        let path = format!("/v2/{repository}/blobs/{config}");
        api::with_retries(async || {
            let response = match self.request(Method::GET, &path, |request| request).await {
                Err(Failure::Final(_)) => return Ok(None),
                response => response?,
            };
            let body = response.bytes().await.map_err(|error| Failure::Temporary(error.into()))?;
            Ok(serde_json::from_slice::<DatedConfig>(&body).ok().and_then(|config| plausible_date(&config.created)))
        })
        .await
    }
}

/// The times of the tags of a repository, which come in the order of their numbers, each with the date of its image.
fn times_of(
    tags: &[(Tag, Option<SystemTime>)],
    here: &HashMap<Tag, PresentTag>,
    deleted: &BTreeSet<Tag>,
    now: SystemTime,
) -> Vec<SystemTime> {
    let dates_here = BTreeSet::from_iter(tags.iter().filter(|(tag, _)| here.contains_key(tag)).map(|(_, date)| *date));
    let oldest_here = here.values().filter_map(|tag| tag.pushed?.checked_sub(Duration::from_millis(1))).min();
    let mut neighbour = tags.iter().find_map(|(_, date)| *date);
    let mut times = Vec::new();
    for (tag, date) in tags {
        neighbour = date.or(neighbour);
        let has_own_date = date.is_some() && !dates_here.contains(date);
        let time = if has_own_date || dates_here.is_empty() || here.contains_key(tag) {
            neighbour
        } else if deleted.contains(tag) {
            oldest_here
        } else {
            // It was pushed since the last import.
            Some(now)
        };
        times.push(time.unwrap_or(now));
    }
    times
}

/// Names the repositories in which the dates do not order the images.
fn warn_of_guesses(created: &HashMap<ImageKey, Option<SystemTime>>, console: &dyn Console) {
    let mut dates = BTreeMap::<&RepositoryName, Vec<Option<SystemTime>>>::new();
    for ((repository, _), date) in created {
        dates.entry(repository).or_default().push(*date);
    }
    dates.retain(|_, dates| dates.len() > 1 && BTreeSet::from_iter(dates.iter().flatten()).len() < dates.len());
    let what = "some images have no plausible date of their own, so higher numbers count as newer. If you use \
                keep_newest, check `flotilla retention plan` for";
    warn(console, what, &Vec::from_iter(dates.keys().map(ToString::to_string)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_without_a_date_of_their_own_displace_no_newer_build() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let tag = |name: &str| name.parse::<Tag>().unwrap();
        let tags = [("a", None), ("b", Some(3)), ("c", Some(5)), ("d", None), ("e", Some(3))]
            .map(|(name, date)| (tag(name), date.map(at)));
        assert_eq!(times_of(&tags, &HashMap::new(), &BTreeSet::new(), at(9)), [3, 3, 5, 5, 3].map(at));

        let digest = Digest::of(flotilla_storage::Algorithm::Sha256, b"");
        let here = HashMap::from([(tag("b"), PresentTag { digest, pushed: Some(at(3)) })]);
        let caught_up = times_of(&tags, &here, &BTreeSet::from([tag("a")]), at(9));
        assert!(caught_up[0] < at(3));
        assert_eq!(caught_up[1..], [3, 5, 9, 9].map(at));
    }
}
