//! Makes sled reuse the space of replaced pages, instead of growing its file (ADR 0041).
//!
//! sled only reuses a segment of its file after it has moved all live pages out of it. It moves one such page whenever
//! it replaces a page, which is too few, and it has no call for more. So this module has it replace a tiny page again
//! and again.

use crate::database::Database;
use crate::error::StorageError;

/// The tree with the tiny page. It is no part of the state, and earlier releases ignore it.
const SCRATCH_TREE: &str = "scratch";
const SCRATCH_KEY: &[u8] = b"";

/// sled appends changes to a page, and replaces it with every tenth.
const WRITES_PER_REPLACEMENT: u8 = 10;

/// One page is moved for this much growth of the file. A file that has free segments does not grow, and costs nothing.
const GROWTH_BYTES_PER_PAGE: u64 = 1024;

/// A smaller file is not cleaned. It grows quickly at first, but has few pages to move.
const CLEANED_FROM_BYTES: u64 = 32 << 20;

/// The most pages that are moved in one step, so that the next drain does not wait long.
const STEP_PAGES_MAX: u64 = 1024;

/// Cleans one database, in proportion to its growth.
pub(super) struct Cleaner {
    /// The length of the file up to which pages have been moved; `None` before the first step.
    cleaned_bytes: Option<u64>,
}

impl Cleaner {
    /// Reads the tiny page, because the verification of the state would not find damage there.
    pub(super) fn new(database: &Database) -> Result<Self, StorageError> {
        database.run("opening", |db| {
            if db.tree_names().iter().any(|name| *name == SCRATCH_TREE) {
                db.open_tree(SCRATCH_TREE)?.get(SCRATCH_KEY)?;
            }
            Ok(())
        })?;
        Ok(Self { cleaned_bytes: None })
    }

    /// Moves some pages if the file has grown. Does blocking I/O.
    pub(super) fn step(&mut self, database: &Database) -> Result<(), StorageError> {
        let file_bytes = database.file_bytes()?;
        let cleaned_bytes = self.cleaned_bytes.unwrap_or(file_bytes).min(file_bytes);
        let pages = ((file_bytes - cleaned_bytes) / GROWTH_BYTES_PER_PAGE).min(STEP_PAGES_MAX);
        self.cleaned_bytes = Some(cleaned_bytes + pages * GROWTH_BYTES_PER_PAGE);
        if pages == 0 || file_bytes < CLEANED_FROM_BYTES {
            return Ok(());
        }

        database.run("moving pages", |db| {
            let scratch = db.open_tree(SCRATCH_TREE)?;
            for _ in 0..pages {
                // Unlike a batch, single writes do not lock out the log and the readers.
                for value in 0..WRITES_PER_REPLACEMENT {
                    scratch.insert(SCRATCH_KEY, &[value])?;
                }
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::database::Options;

    /// The size of the file after the rows of some images: large and small ones, all over the tree.
    fn file_bytes(cleans: bool) -> u64 {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), Options { cache_bytes: 16 << 20 }).unwrap();
        let mut cleaner = Cleaner::new(&database).unwrap();
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..100 {
            let mut batch = sled::Batch::default();
            for row in 0..400 {
                let size: usize = if row % 4 == 0 { 4000 } else { 50 };
                let key = format!("{size}-{:x}", random.random::<u128>());
                batch.insert(key.as_bytes(), vec![1; size]);
            }
            database.apply("writing", || batch.clone(), 400).unwrap();
            if cleans {
                cleaner.step(&database).unwrap();
            }
            database.run("flushing", |db| db.flush()).unwrap();
        }
        assert_eq!(database.run("counting", |db| Ok(db.len())).unwrap(), 40_000);
        database.file_bytes().unwrap()
    }

    #[test]
    fn cleaning_keeps_the_file_small() {
        let [cleaned, uncleaned] = [true, false].map(file_bytes);
        assert!(cleaned < uncleaned * 85 / 100, "{cleaned} bytes with cleaning, {uncleaned} without");
    }
}
