//! The date of Trivy's database, and the distributions in it.
//!
//! For a release that the database lacks, Trivy reports no findings and no error. So this reads the names of the top-level
//! buckets of its bbolt file, such as `alpine 3.23`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::Deserialize;

use crate::values::{duration, timestamp};

const DATA: &str = "db/trivy.db";
const METADATA: &str = "db/metadata.json";

/// The layout of bbolt: the sizes of a page's header and of each of its elements, and the flag of a branch.
const HEADER_BYTES: u64 = 16;
const ELEMENT_BYTES: u64 = 16;
const BRANCH: u64 = 1;
const MAGIC: u64 = 0xED0C_DAED;

/// The most elements that are read, and the longest name.
const ELEMENTS_MAX: u64 = 10_000;
const NAME_MAX: u64 = 200;

/// The families of Trivy's reports whose buckets have other names.
const RENAMED: [(&str, &str); 3] =
    [("centos", "Red Hat"), ("sles", "SUSE Linux Enterprise"), ("slem", "SUSE Linux Enterprise Micro")];

pub(super) struct TrivyDatabase {
    /// In milliseconds since the Unix epoch.
    pub(super) built_ms: u64,
    next_update: Duration,
    buckets: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DatabaseMetadata {
    updated_at: String,
    next_update: String,
}

impl TrivyDatabase {
    /// Reads the database in Trivy's directory. That takes a few pages, and starts no Trivy.
    pub(super) fn read(cache_dir: &Path) -> anyhow::Result<Self> {
        let read = || {
            let metadata: DatabaseMetadata = serde_json::from_slice(&fs::read(cache_dir.join(METADATA))?)?;
            anyhow::Ok(Self {
                built_ms: duration::since_epoch(&metadata.updated_at).map_err(anyhow::Error::msg)?.as_millis() as u64,
                next_update: duration::since_epoch(&metadata.next_update).unwrap_or_default(),
                buckets: bucket_names(&File::open(cache_dir.join(DATA))?)?,
            })
        };
        read().with_context(|| format!("Trivy has no usable database in {} yet", cache_dir.join("db").display()))
    }

    /// Moves a downloaded database into place. Its date comes last, so that no scan claims a newer one than it had.
    pub(super) fn install(downloaded: &Path, cache_dir: &Path) -> anyhow::Result<()> {
        Self::read(downloaded)?;
        fs::create_dir_all(cache_dir.join("db"))?;
        for name in [DATA, METADATA] {
            File::open(downloaded.join(name))?.sync_all()?;
            fs::rename(downloaded.join(name), cache_dir.join(name))?;
        }
        Ok(())
    }

    /// Whether a newer one should exist by now.
    pub(super) fn is_due(&self) -> bool {
        self.next_update <= timestamp::now()
    }

    /// Whether it has advisories for any programming language. Their buckets have names such as `npm::SOURCE`.
    pub(super) fn knows_languages(&self) -> bool {
        self.buckets.iter().any(|bucket| bucket.contains("::"))
    }

    /// Whether it has advisories for a release of a distribution. A bucket without a version is for all releases.
    pub(super) fn knows(&self, family: &str, release: &str) -> bool {
        let letters = |text: &str| text.replace(|letter: char| !letter.is_ascii_alphabetic(), "").to_lowercase();
        let family = letters(RENAMED.iter().find(|(known, _)| *known == family).map_or(family, |(_, name)| name));
        self.buckets.iter().any(|bucket| {
            let (name, version) =
                bucket.split_at(bucket.find(|letter: char| letter.is_ascii_digit()).unwrap_or(bucket.len()));
            let has_name = letters(name).strip_prefix(&family).is_some_and(|rest| matches!(rest, "" | "linux" | "os"));
            let rest = release.strip_prefix(version);
            has_name
                && (version.is_empty() || rest.is_some_and(|rest| !rest.starts_with(|it: char| it.is_ascii_digit())))
        })
    }
}

fn bucket_names(file: &File) -> anyhow::Result<Vec<String>> {
    let number = |offset: u64, length: usize| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes[..length], offset).map(|()| u64::from_le_bytes(bytes))
    };
    // A meta page has the magic number at 16, the size of pages at 24, the root at 32, the number of pages at 56, and the
    // transaction at 64. Of the two, the later one counts.
    ensure!(number(16, 4)? == MAGIC, "it has an unknown format");
    let page_bytes = number(24, 4)?;
    let meta = if number(page_bytes + 64, 8)? > number(64, 8)? { page_bytes } else { 0 };
    let page_count = number(meta + 56, 8)?;
    ensure!(page_count.saturating_mul(page_bytes) <= file.metadata()?.len(), "it is incomplete");

    let mut pages = vec![number(meta + 32, 8)?];
    let mut names = Vec::new();
    let mut elements = 0;
    while let Some(page) = pages.pop() {
        ensure!(page < page_count && elements < ELEMENTS_MAX, "it is damaged");
        let start = page * page_bytes;
        let is_branch = number(start + 8, 2)? == BRANCH;
        for index in 0..number(start + 10, 2)? {
            elements += 1;
            let element = start + HEADER_BYTES + index * ELEMENT_BYTES;
            if is_branch {
                pages.push(number(element + 8, 8)?);
                continue;
            }
            let mut name = vec![0; number(element + 8, 4)?.min(NAME_MAX) as usize];
            file.read_exact_at(&mut name, element + number(element + 4, 4)?)?;
            names.push(String::from_utf8_lossy(&name).into_owned());
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_is_only_known_if_it_has_a_bucket() {
        let buckets =
            "alpine 3.2,alpine edge,debian 12,ubuntu 22.04,amazon linux 2,Red Hat,wolfi,CBL-Mariner 2.0,Photon OS 5.0";
        let database = TrivyDatabase {
            built_ms: 0,
            next_update: Duration::ZERO,
            buckets: buckets.split(',').map(String::from).collect(),
        };
        let knows = |text: &str| text.split_once(' ').is_some_and(|(family, release)| database.knows(family, release));
        for known in
            "alpine 3.2.1,debian 12.9,ubuntu 22.04,amazon 2 (Karoo),centos 7,wolfi 2023,cbl-mariner 2.0.1,photon 5.0"
                .split(',')
        {
            assert!(knows(known), "{known}");
        }
        for unknown in ["alpine 3.23.0", "debian trixie/sid", "amazon 2023", "fedora 42", "none "] {
            assert!(!knows(unknown), "{unknown}");
        }
    }
}
