//! The exports of an archive, and how they descend from each other (docs/adr/0037).

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{bail, ensure};
use flotilla_raft::restore::BackupId;

use super::layout::{ANCESTORS, BRANCH, CREATED, EXPORTS, INDEX};
use super::store::{Archive, DamagedIndex};
use crate::process::progress::{Amount, ProgressBar};

/// An export, without its images.
#[derive(Debug, Clone)]
pub(super) struct ExportSummary {
    /// The file with its index.
    pub(super) path: String,
    pub(super) id: BackupId,
    annotations: BTreeMap<String, String>,
}

impl ExportSummary {
    pub(super) fn annotation(&self, name: &str) -> Option<&str> {
        self.annotations.get(name).map(String::as_str)
    }

    /// The exports that its cluster and the predecessors of that were restored from.
    pub(super) fn ancestors(&self) -> BTreeSet<BackupId> {
        self.annotation(ANCESTORS).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// Orders the exports of a branch. Revisions come first, because a machine may have had the wrong date.
    fn age(&self) -> (u64, Option<&str>) {
        (self.id.revision, self.annotation(CREATED))
    }
}

/// All exports of an archive.
#[derive(Default)]
pub(super) struct Catalog {
    /// In the order of their files. `index.json` comes last.
    pub(super) exports: Vec<ExportSummary>,
    /// The indexes that are damaged, each with the reason.
    pub(super) damaged: BTreeMap<String, anyhow::Error>,
    /// Whether another tool has written `index.json`.
    pub(super) is_foreign: bool,
    /// Whether the archive was begun with `--after`, so that it only lists some images.
    pub(super) has_images_elsewhere: bool,
}

impl Catalog {
    /// Reads all indexes.
    pub(super) async fn of(archive: &Archive) -> anyhow::Result<Self> {
        Self::read(archive, anyhow::Error::is::<DamagedIndex>).await
    }

    /// The same, but an index that cannot be read counts as damaged. An import may not need it.
    pub(super) async fn of_readable(archive: &Archive) -> anyhow::Result<Self> {
        Self::read(archive, |_| true).await
    }

    async fn read(archive: &Archive, is_damage: fn(&anyhow::Error) -> bool) -> anyhow::Result<Self> {
        let has_index = archive.has(INDEX).await?;
        let mut paths = Vec::from_iter(archive.list(EXPORTS).await?.iter().map(|file| file.location.to_string()));
        paths.sort();
        if has_index {
            paths.push(INDEX.to_owned());
        }
        let mut catalog = Self::default();
        let mut first_branch = None;
        let progress = ProgressBar::start("read", Amount::Count(paths.len() as u64, "export"));
        for path in paths.into_iter().inspect(|_| progress.add(1)) {
            let index = match archive.index_head(&path).await {
                Err(error) if is_damage(&error) => {
                    // An archive that is away is not damaged.
                    archive.has(INDEX).await?;
                    catalog.damaged.insert(path, error);
                    continue;
                }
                index => index?,
            };
            match index.revision() {
                None => catalog.is_foreign |= path == INDEX,
                Some(_) if index.is_elsewhere() => catalog.has_images_elsewhere = true,
                Some(revision) => {
                    // Exports of releases before 0.8 belong to the cluster that continued them.
                    if first_branch.is_none()
                        && let Some(branch) = index.branch()
                    {
                        catalog.exports.iter_mut().for_each(|export| branch.clone_into(&mut export.id.branch));
                        first_branch = Some(branch.to_owned());
                    }
                    let branch = index.branch().or(first_branch.as_deref()).unwrap_or_default().to_owned();
                    let id = BackupId { branch, revision };
                    catalog.exports.push(ExportSummary { path, id, annotations: index.annotations });
                }
            }
        }
        Ok(catalog)
    }

    /// Whether there is no index at all.
    pub(super) fn is_empty(&self) -> bool {
        self.exports.is_empty() && self.damaged.is_empty() && !self.is_foreign && !self.has_images_elsewhere
    }

    /// The newest export of each branch, among those that pass a test.
    pub(super) fn newest(&self, test: impl Fn(&BackupId) -> bool) -> Vec<&ExportSummary> {
        let mut newest = BTreeMap::<&str, &ExportSummary>::new();
        for export in self.exports.iter().filter(|export| test(&export.id)) {
            let known = newest.entry(&export.id.branch).or_insert(export);
            if export.age() >= known.age() {
                *known = export;
            }
        }
        newest.into_values().collect()
    }

    /// The newest exports that no other branch continues. With more than one, the history has forked.
    pub(super) fn tips(&self) -> Vec<&ExportSummary> {
        // Before 0.17, only an accident put two clusters into one archive, and `index.json` decided between them.
        if let Some(copy) = self.copy()
            && self.exports.iter().all(|export| export.annotation(BRANCH).is_none())
        {
            return self.newest(|id| id.branch == copy.id.branch);
        }
        let mut tips = self.newest(|_| true);
        let continued = BTreeSet::from_iter(tips.iter().flat_map(|tip| tip.ancestors()));
        tips.retain(|tip| !continued.contains(&tip.id));
        tips
    }

    /// The export in `index.json`.
    fn copy(&self) -> Option<&ExportSummary> {
        self.exports.last().filter(|export| export.path == INDEX)
    }

    /// Whether `index.json` is missing, or another export continues it.
    pub(super) fn has_outdated_copy(&self) -> bool {
        let Some(copy) = self.copy() else { return !self.is_foreign && !self.damaged.contains_key(INDEX) };
        self.exports.iter().any(|export| {
            (export.id.branch == copy.id.branch && export.id.revision > copy.id.revision)
                || export.ancestors().contains(&copy.id)
        })
    }

    /// The export that an import uses.
    ///
    /// # Errors
    /// None fits, or a person has to choose.
    pub(super) fn choose(
        &self,
        archive: &Archive,
        branch: Option<&str>,
        revision: Option<u64>,
    ) -> anyhow::Result<&ExportSummary> {
        let is_wanted = |id: &BackupId| {
            branch.is_none_or(|branch| branch == id.branch) && revision.is_none_or(|revision| revision == id.revision)
        };
        let found = if branch.is_none() && revision.is_none() { self.tips() } else { self.newest(is_wanted) };
        let list = format!("`flotilla export list {}` prints all", archive.argument());
        let chosen = match (found.as_slice(), branch, revision) {
            ([only], ..) => *only,
            ([], _, Some(revision)) => bail!("{archive} has no export of revision {revision}; {list}"),
            ([], Some(branch), _) => bail!("{archive} has no branch {branch}; {list}"),
            ([], ..) => bail!("{archive} has no export that can be read"),
            (several, ..) => bail!("the history of {archive} has forked, so choose one: {}", choices(several)),
        };
        // The names of the files are times.
        let chosen_file = file_name(chosen.annotation(CREATED).unwrap_or_default(), "");
        let is_later = |path: &&String| path.starts_with(&format!("{EXPORTS}/2")) && **path > chosen_file;
        if let Some(later) = self.damaged.keys().find(is_later) {
            ensure!(
                revision.is_some(),
                "{archive}/{later} is damaged, and may be the newest export. For the one before, add --revision {}",
                chosen.id.revision
            );
        }
        Ok(chosen)
    }
}

/// The file for an export of this time.
pub(super) fn file_name(time: &str, suffix: &str) -> String {
    format!("{EXPORTS}/{}{suffix}.json", time.replace(['-', ':'], ""))
}

/// The options that choose each of some exports.
pub(super) fn choices(exports: &[&ExportSummary]) -> String {
    let choice = |export: &&ExportSummary| {
        let time = export.annotation(CREATED).unwrap_or_default();
        format!("--branch={} (revision {}, from {time})", export.id.branch, export.id.revision)
    };
    Vec::from_iter(exports.iter().map(choice)).join(" or ")
}
