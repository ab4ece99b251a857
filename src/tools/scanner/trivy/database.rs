//! Trivy's two databases: their dates, whether they are whole, and the distributions that they have.
//!
//! For a release that the database lacks, Trivy reports no findings and no error. So this reads the names of the top-level
//! buckets of its bbolt file, such as `alpine 3.23`. With a damaged Java index, it would skip JAR files just as silently.

use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use serde::Deserialize;

use crate::values::{duration, timestamp};

const METADATA: &str = "metadata.json";

/// The layout of bbolt: the sizes of a page's header and of each of its elements, and the flag of a branch.
const HEADER_BYTES: u64 = 16;
const ELEMENT_BYTES: u64 = 16;
const BRANCH: u64 = 1;
const MAGIC: u64 = 0xED0C_DAED;

/// The most elements that are read, and the longest name.
const ELEMENTS_MAX: u64 = 10_000;
const NAME_MAX: u64 = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DatabaseKind {
    Advisories,
    /// Says which library a JAR file is.
    Java,
}

impl DatabaseKind {
    pub(super) const ALL: [Self; 2] = [Self::Advisories, Self::Java];

    /// Its folder in Trivy's directory.
    pub(super) fn folder(self) -> &'static str {
        match self {
            Self::Advisories => "db",
            Self::Java => "java-db",
        }
    }

    fn file(self) -> &'static str {
        match self {
            Self::Advisories => "trivy.db",
            Self::Java => "trivy-java.db",
        }
    }

    pub(super) fn download_option(self) -> &'static str {
        match self {
            Self::Advisories => "--download-db-only",
            Self::Java => "--download-java-db-only",
        }
    }
}

impl fmt::Display for DatabaseKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Advisories => "database",
            Self::Java => "Java index",
        })
    }
}

pub(super) struct TrivyDatabase {
    /// In milliseconds since the Unix epoch.
    pub(super) built_ms: u64,
    next_update: Duration,
    buckets: Vec<String>,
}

/// A download is older than the database in use, for example because its mirror was restored from a backup.
#[derive(Debug, thiserror::Error)]
#[error("what has arrived is from {}, and older than the one in use", timestamp::to_second(self.built_ms / 1000))]
pub(super) struct OlderDatabase {
    built_ms: u64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DatabaseMetadata {
    updated_at: String,
    next_update: String,
}

impl TrivyDatabase {
    /// Reads a database in Trivy's directory. That takes a few pages, and starts no Trivy.
    pub(super) fn read(cache_dir: &Path, kind: DatabaseKind) -> anyhow::Result<Self> {
        let folder = cache_dir.join(kind.folder());
        let read = || {
            let metadata: DatabaseMetadata =
                serde_json::from_slice(&fs::read(folder.join(METADATA)).context(METADATA)?)?;
            let file = File::open(folder.join(kind.file())).context(kind.file())?;
            anyhow::Ok(Self {
                built_ms: duration::since_epoch(&metadata.updated_at).map_err(anyhow::Error::msg)?.as_millis() as u64,
                next_update: duration::since_epoch(&metadata.next_update).unwrap_or_default(),
                buckets: match kind {
                    DatabaseKind::Advisories => bucket_names(&file)?,
                    DatabaseKind::Java => check_sqlite(&file).map(|()| Vec::new())?,
                },
            })
        };
        read().with_context(|| format!("Trivy has no usable {kind} in {} yet", folder.display()))
    }

    /// Moves a downloaded database into place. Its date comes last, so that no scan claims a newer one than it had.
    pub(super) fn install(downloaded: &Path, cache_dir: &Path, kind: DatabaseKind) -> anyhow::Result<()> {
        let arrived = Self::read(downloaded, kind)
            .map_err(|error| anyhow!("what has arrived is not usable: {}", error.root_cause()))?;
        // One that is dated in the future must stay replaceable.
        if let Ok(current) = Self::read(cache_dir, kind)
            && arrived.built_ms < current.built_ms
            && current.built_ms <= timestamp::now_ms()
        {
            return Err(OlderDatabase { built_ms: arrived.built_ms }.into());
        }
        let [from, to] = [downloaded, cache_dir].map(|directory| directory.join(kind.folder()));
        fs::create_dir_all(&to)?;
        for name in [kind.file(), METADATA] {
            File::open(from.join(name))?.sync_all()?;
            fs::rename(from.join(name), to.join(name))?;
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

    /// Whether it has a bucket with exactly this name.
    pub(super) fn has(&self, bucket: &str) -> bool {
        self.buckets.iter().any(|known| known == bucket)
    }
}

/// The header of SQLite has the size of pages at 16, where 1 stands for 64 KiB, and their number at 28.
fn check_sqlite(file: &File) -> anyhow::Result<()> {
    let mut header = [0; 32];
    file.read_exact_at(&mut header, 0).context("it is incomplete")?;
    ensure!(header.starts_with(b"SQLite format 3\0"), "it has an unknown format");
    let page_bytes = match u16::from_be_bytes([header[16], header[17]]) {
        1 => 1 << 16,
        bytes => u64::from(bytes),
    };
    let page_count = u32::from_be_bytes([header[28], header[29], header[30], header[31]]);
    ensure!(u64::from(page_count) * page_bytes <= file.metadata()?.len(), "it is incomplete");
    Ok(())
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
    use tempfile::TempDir;

    use super::*;

    fn java_index(year: u32) -> TempDir {
        let cache_dir = tempfile::tempdir().unwrap();
        let folder = cache_dir.path().join(DatabaseKind::Java.folder());
        let time = format!("{year}-01-01T00:00:00Z");
        fs::create_dir(&folder).unwrap();
        fs::write(folder.join(METADATA), serde_json::json!({"UpdatedAt": time, "NextUpdate": time}).to_string())
            .unwrap();
        fs::write(folder.join(DatabaseKind::Java.file()), [b"SQLite format 3\0".as_slice(), &[0; 16]].concat())
            .unwrap();
        cache_dir
    }

    #[test]
    fn an_older_download_only_replaces_a_database_that_is_dated_in_the_future() {
        let install = |arrived, current| {
            TrivyDatabase::install(java_index(arrived).path(), java_index(current).path(), DatabaseKind::Java)
        };
        assert!(install(2020, 2021).unwrap_err().is::<OlderDatabase>());
        install(2021, 2021).unwrap();
        install(2022, 2021).unwrap();
        install(2020, 2099).unwrap();
    }
}
