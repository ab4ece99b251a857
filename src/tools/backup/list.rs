//! `flotilla export list`: the exports that an archive has.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::layout::{CREATED, DOCUMENTS, Destination, EXPORTS, Index, LOST, PART};
use super::store::Archive;

#[derive(Serialize, Deserialize)]
pub(crate) struct ListedExports {
    pub(crate) exports: Vec<ListedExport>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct ListedExport {
    pub(crate) time: String,
    pub(crate) revision: u64,
    /// The glob of `--repository`.
    pub(crate) repositories: String,
    pub(crate) tags: usize,
    /// Whether it has users, access rules, policies and settings.
    pub(crate) everything: bool,
    /// How many blobs and manifests the registry had lost. Exports of releases before 0.13 do not say.
    pub(crate) lost: Option<u64>,
    /// The exports of one cluster, as long as it does not go back in time.
    pub(crate) branch: String,
}

/// The exports of the archive in a place, newest first. Also returns the name of the archive.
pub(crate) async fn list_exports(place: &str) -> anyhow::Result<(ListedExports, String)> {
    let archive = Archive::open(place)?;
    let mut exports = Vec::new();
    for file in archive.list(EXPORTS).await? {
        exports.extend(ListedExport::of(&archive.index(file.location.as_ref()).await?));
    }
    exports.sort_by(|one, other| one.time.cmp(&other.time));
    let last_times = BTreeMap::from_iter(exports.iter().map(|export| (export.branch.clone(), export.time.clone())));
    exports.sort_by_key(|export| (last_times.get(&export.branch), export.revision));
    exports.reverse();
    Ok((ListedExports { exports }, archive.to_string()))
}

impl ListedExport {
    /// `None` if the index only lists what `--after` has left out.
    fn of(index: &Index) -> Option<Self> {
        if index.is_elsewhere() {
            return None;
        }
        let names = index.manifests.iter().filter_map(|entry| Destination::parse(entry.reference()?));
        Some(Self {
            branch: index.branch().unwrap_or_default().to_owned(),
            time: index.annotations.get(CREATED).cloned().unwrap_or_default(),
            revision: index.revision()?,
            repositories: index.annotations.get(PART).map_or("**", String::as_str).to_owned(),
            tags: names.filter(|name| name.tag.is_some()).count(),
            everything: index.manifests.iter().any(|entry| entry.media_type == DOCUMENTS),
            lost: index.annotations.get(LOST).and_then(|lost| lost.parse().ok()),
        })
    }
}
