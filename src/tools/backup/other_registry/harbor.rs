//! Lists a Harbor by its own API, which also has the images without a tag and the times of pushes.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::{Context, anyhow, ensure};
use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;
use futures::{StreamExt, stream};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{LOOKUPS, OtherRegistry, RemoteContents};
use crate::cache::client::{Fault, HarborPage};
use crate::values::duration::plausible_date;
use crate::values::text::counted;

/// The most pages of a list. Harbor puts up to 100 items on each.
const PAGES_MAX: usize = 20_000;

/// How often a list is read if it changes between its pages, and how often a registry is asked whether it is Harbor.
const ATTEMPTS: u32 = 4;

/// How long a registry may take to say whether it is Harbor, and the pause before it is asked again.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
const PROBE_PAUSE: Duration = Duration::from_millis(250);

/// A project or a repository.
#[derive(Deserialize)]
struct NamedItem {
    name: String,
    /// The upstream of a proxy cache project; missing or 0 for others.
    registry_id: Option<i64>,
}

#[derive(Deserialize)]
struct HarborArtifact {
    digest: Digest,
    push_time: Option<String>,
    tags: Option<Vec<HarborTag>>,
    /// Its signatures and SBOMs, which the list itself leaves out.
    accessories: Option<Vec<HarborAccessory>>,
}

#[derive(Deserialize)]
struct HarborTag {
    name: String,
    push_time: Option<String>,
}

#[derive(Deserialize)]
struct HarborAccessory {
    digest: Digest,
}

impl OtherRegistry {
    /// Whether it says that it is Harbor. Other registries may answer with any error, so none ends the import.
    pub(super) async fn is_harbor(&self) -> bool {
        let ask = async {
            for attempt in 0..ATTEMPTS {
                tokio::time::sleep(PROBE_PAUSE * attempt).await;
                match self.client.is_harbor(&self.upstream).await {
                    Ok(is_harbor) => return Some(is_harbor),
                    Err(error) if error.fault() == Fault::Node => return Some(false),
                    Err(error) => tokio::time::sleep(error.retry_after().unwrap_or_default()).await,
                }
            }
            None
        };
        let answer = tokio::time::timeout(PROBE_TIMEOUT, ask).await.ok().flatten();
        if answer.is_none() {
            let reason = anyhow!(
                "{self} fails to answer /api/v2.0/ping, so it may be a Harbor, whose API lists them: import again later"
            );
            self.missing.note("whatever has no tag", &reason);
        }
        answer.unwrap_or(false)
    }

    /// At least the repositories whose names begin with `prefix`, without proxy caches that it does not name; `None` if no project can be listed.
    pub(super) async fn harbor_repositories(&self, prefix: &str) -> Option<Vec<String>> {
        let by_name = |item: &NamedItem| item.name.clone();
        let mut projects = Vec::new();
        let mut has_caches = false;
        if let Some((project, _)) = prefix.split_once('/') {
            projects.push(project.to_owned());
        } else {
            let all =
                self.harbor_list("the list of projects", "projects?with_detail=false&", "_catalog", by_name).await;
            let to_whom = if self.upstream.credentials.is_some() { "to this login" } else { "without --credentials" };
            self.console.warn(&format!(
                "note: Harbor shows {} {to_whom}. Only its administrators see all",
                counted(all.len(), "project")
            ));
            for NamedItem { name, registry_id } in all.into_values().filter(|item| item.name.starts_with(prefix)) {
                if registry_id.is_some_and(|id| id > 0) {
                    self.console.warn(&format!(
                        "note: {name} is left out, because it is a proxy cache. To copy it, use --repository '{name}/**'"
                    ));
                    has_caches = true;
                } else {
                    projects.push(name);
                }
            }
        }
        let lists = stream::iter(projects).map(async |project| {
            let path = format!("projects/{project}/repositories?");
            self.harbor_list(&format!("{project}: the list of its repositories"), &path, &project, by_name).await
        });
        let names: Vec<String> =
            lists.buffer_unordered(LOOKUPS).flat_map(|list| stream::iter(list.into_keys())).collect().await;
        if names.is_empty() && !has_caches { None } else { Some(names) }
    }

    /// Adds the tags and the images without one, and remembers the times of pushes.
    pub(super) async fn add_artifacts(&self, contents: &mut RemoteContents) {
        let lists = stream::iter(&contents.repositories).map(async |repository| {
            let (project, name) = repository.as_str().split_once('/')?;
            // Harbor wants the slashes in a name to be encoded twice.
            let path = format!(
                "projects/{project}/repositories/{}/artifacts?with_tag=true&with_accessory=true&",
                name.replace('/', "%252F")
            );
            let what = format!("{repository}: the list of its images");
            Some((
                repository,
                self.harbor_list(&what, &path, repository.as_str(), |item: &HarborArtifact| item.digest).await,
            ))
        });
        let mut lists = lists.buffer_unordered(LOOKUPS);
        while let Some(list) = lists.next().await {
            let Some((repository, artifacts)) = list else { continue };
            for HarborArtifact { digest, push_time, tags, accessories } in artifacts.into_values() {
                contents
                    .untagged
                    .extend(accessories.iter().flatten().map(|accessory| (repository.clone(), accessory.digest)));
                if tags.as_ref().is_none_or(Vec::is_empty) {
                    contents.untagged.insert((repository.clone(), digest));
                }
                for listed in tags.into_iter().flatten() {
                    let tag = listed.name.parse::<Tag>().map_err(Into::into);
                    let Some(tag) = self.missing.or_note(format_args!("{repository}:{}", listed.name), tag) else {
                        continue;
                    };
                    contents.tags.insert((repository.clone(), tag.clone()));
                    if let Some(time) = listed.push_time.iter().chain(&push_time).find_map(|time| plausible_date(time))
                    {
                        self.pushes.lock().insert((repository.clone(), tag), (digest, time));
                    }
                }
            }
        }
    }

    /// The image that a tag had when Harbor was listed.
    pub(in crate::tools::backup) fn listed_image(&self, repository: &RepositoryName, tag: &Tag) -> Option<Digest> {
        self.pushes.lock().get(&(repository.clone(), tag.clone())).map(|(digest, _)| *digest)
    }

    /// When a tag was pushed, if Harbor has said it. One that has moved since then is new.
    pub(in crate::tools::backup) fn pushed(
        &self,
        repository: &RepositoryName,
        tag: &Tag,
        image: Digest,
    ) -> Option<SystemTime> {
        let (listed, time) = *self.pushes.lock().get(&(repository.clone(), tag.clone()))?;
        Some(if listed == image { time } else { SystemTime::now() })
    }

    /// The items of a list by their keys. If they may not be all, that is noted under the name `what`.
    async fn harbor_list<K: Ord, T: DeserializeOwned>(
        &self,
        what: &str,
        path: &str,
        image: &str,
        key_of: impl Fn(&T) -> K,
    ) -> BTreeMap<K, T> {
        let mut all = BTreeMap::new();
        let mut was_complete = false;
        let mut failure = anyhow!("it keeps changing, or some of its pages are missing");
        for _ in 0..ATTEMPTS {
            let mut found = BTreeMap::new();
            let pages = self.read_pages(path, image, &key_of, &mut found).await;
            all.append(&mut found);
            match pages {
                Ok(Some(pages)) if pages == 1 || was_complete => return all,
                // A deletion and a push between two pages leave the total as it was, so one pass is not enough.
                Ok(pages) => was_complete |= pages.is_some(),
                Err(error) => {
                    failure = error;
                    break;
                }
            }
        }
        self.missing.or_note::<()>(what, self.judged(image.parse().ok().as_ref(), Err(failure)).await);
        all
    }

    /// Reads all pages once, and returns their number; `None` if the totals show that an item may have been skipped.
    async fn read_pages<K: Ord, T: DeserializeOwned>(
        &self,
        path: &str,
        image: &str,
        key_of: impl Fn(&T) -> K,
        found: &mut BTreeMap<K, T>,
    ) -> anyhow::Result<Option<usize>> {
        let mut totals = Vec::new();
        let mut listed = 0;
        let mut number = 0;
        loop {
            number += 1;
            ensure!(number <= PAGES_MAX, "it does not end");
            let path = format!("{path}page_size=100&page={number}");
            let page = self
                .with_retries(&self.list_pace, async || self.client.harbor_page(&self.upstream, &path, image).await)
                .await;
            let HarborPage { items, total } = page.with_context(|| format!("cannot read page {number}"))?;
            totals.extend(total);
            listed += items.len();
            let is_last = items.is_empty() || total.is_some_and(|total| listed >= total);
            let before = found.len();
            found.extend(items.into_iter().map(|item| (key_of(&item), item)));
            if is_last {
                break;
            }
            if found.len() == before {
                return Ok(None);
            }
        }
        let is_complete = totals.is_sorted() && totals.first().is_none_or(|total| found.len() >= *total);
        Ok(is_complete.then_some(number))
    }
}
