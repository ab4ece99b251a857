//! `flotilla export list`: the exports that an archive has.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::layout::{CREATED, DOCUMENTS, Destination, EXPORTS, Index, LOST, PART};
use super::store::Archive;
use crate::terminal::output::{say_answer, say_empty, table};

#[derive(Serialize, Deserialize)]
struct ListedExports {
    exports: Vec<ListedExport>,
}

#[derive(Serialize, Deserialize)]
struct ListedExport {
    time: String,
    revision: u64,
    /// The glob of `--repository`.
    repositories: String,
    tags: usize,
    /// Whether it has users, access rules, policies and settings.
    everything: bool,
    /// How many blobs and manifests the registry had lost. Exports of releases before 0.13 do not say.
    lost: Option<u64>,
    /// The exports of one cluster, as long as it does not go back in time.
    branch: String,
}

/// Prints the exports of the archive in a place, newest first.
pub(crate) async fn print_exports(place: &str, json: bool) -> anyhow::Result<()> {
    let archive = Archive::open(place)?;
    let mut exports = Vec::new();
    for file in archive.list(EXPORTS).await? {
        exports.extend(ListedExport::of(&archive.index(file.location.as_ref()).await?));
    }
    if exports.is_empty() {
        let reason = format!("{archive} has no exports: name exactly the place that `flotilla export` was given");
        return say_empty(&ListedExports { exports }, json, reason);
    }
    exports.sort_by(|one, other| one.time.cmp(&other.time));
    let last_times = BTreeMap::from_iter(exports.iter().map(|export| (export.branch.clone(), export.time.clone())));
    exports.sort_by_key(|export| (last_times.get(&export.branch), export.revision));
    exports.reverse();
    say_answer(&ListedExports { exports }, json, |ListedExports { exports }| {
        let of_branch = |exports: &[ListedExport]| {
            let mut table = table(["time", "revision", "repositories", "tags", "everything", "lost blobs"]);
            table.add_rows(exports.iter().map(ListedExport::row));
            match exports.first() {
                Some(first) if last_times.len() > 1 => format!("Branch {}\n{}", first.branch, table.trim_fmt()),
                _ => table.trim_fmt(),
            }
        };
        Vec::from_iter(exports.chunk_by(|one, other| one.branch == other.branch).map(of_branch)).join("\n\n")
    })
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

    fn row(&self) -> [String; 6] {
        [
            self.time.clone(),
            self.revision.to_string(),
            self.repositories.clone(),
            self.tags.to_string(),
            if self.everything { "yes" } else { "no" }.to_owned(),
            self.lost.map_or("?".to_owned(), |lost| lost.to_string()),
        ]
    }
}
