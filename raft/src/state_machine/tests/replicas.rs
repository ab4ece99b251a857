//! The table of copies follows the links that apply announces, without another walk.

use std::sync::Arc;

use openraft::EntryPayload;
use tempfile::TempDir;

use super::scenario::{command, digest};
use crate::command::Proposal;
use crate::level::Levels;
use crate::linked_file::LinkedFile;
use crate::registry::{Registry, Replicas};
use crate::state_store::{AppliedBlob, StateStore, StateWatches};
use crate::store_tests::{apply, founding, link};

/// The number of copies where no rule applies.
const DEFAULT: usize = 3;

const RULES: &str =
    r#"rules - {"replicas":[{"repositories":"few/*","replicas":1},{"repositories":"many/*","replicas":5}]}"#;

struct AppliedLog {
    state: StateStore,
    registry: Registry,
    watches: StateWatches,
    index: u64,
    _dir: TempDir,
}

impl AppliedLog {
    async fn new() -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let (mut state, store, watches) = StateStore::open(dir.path(), Levels::SUPPORTED, 0).expect("a state");
        apply(&mut state, [founding()]).await;
        let mut log = Self { state, registry: Registry::new(store), watches, index: 0, _dir: dir };
        log.play("level 7").await;
        log
    }

    /// Applies commands, and returns the links that were announced.
    async fn play(&mut self, lines: &str) -> Vec<LinkedFile> {
        let mut announced = self.watches.blobs.subscribe();
        for line in lines.split("; ") {
            self.index += 1;
            let mut entry = link(self.index);
            let EntryPayload::Normal(proposal) = &entry.payload else { panic!("a proposal") };
            let proposal = Proposal { command: command(line), ..Proposal::clone(proposal) };
            entry.payload = EntryPayload::Normal(Arc::new(proposal));
            apply(&mut self.state, [entry]).await;
        }
        let mut files = Vec::new();
        while let Ok(event) = announced.try_recv() {
            if let AppliedBlob::Linked(file) = event {
                files.push(file);
            }
        }
        files
    }

    fn walk(&self) -> Replicas {
        let rules = self.watches.rules.borrow().clone();
        self.registry.replicas(&rules, DEFAULT).expect("sound rows")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_gets_its_number_of_copies_however_it_enters_a_repository() {
    let mut log = AppliedLog::new().await;
    log.play(RULES).await;
    let mut table = log.walk();
    for (lines, name, copies) in [
        ("link few/a one file:1,2", "one", 1),
        ("link few/b one file:1,2", "one", 1),
        ("mount plain one few/a", "one", 3),
        ("link few/c one file:1,2", "one", 3),
        ("mount many/a one", "one", 5),
        // The number of a file's earlier life does not count.
        ("link many/a two file:1,2; unlink many/a two; link few/a two file:1,2", "two", 1),
        // A deleted repository still needs its copies.
        ("link many/b three file:1,2; put many/b m v1 three; shelve many/b; resume many/b", "three", 5),
        ("link few/a three file:1,2", "three", 5),
        // This manifest is named, and so stored, as a file.
        ("put few/a file:1,2 v1 -", "file:1,2", 1),
        ("put plain file:1,2 v1 -", "file:1,2", 3),
    ] {
        for file in log.play(lines).await {
            table.linked(&file, DEFAULT);
        }
        assert_eq!(table.of(&digest(name), DEFAULT), copies, "{lines}");
        assert_eq!(log.walk().of(&digest(name), DEFAULT), copies, "the walk after {lines}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_announces_the_files_that_it_brings_back() {
    let mut log = AppliedLog::new().await;
    log.play(RULES).await;
    log.play("link many/a layer file:1,2; put many/a file:1,2 - layer").await;
    log.play("delete-manifest many/a file:1,2; unlink many/a layer").await;
    let mut table = Replicas::default();
    for file in log.play("revive many/a file:1,2").await {
        table.linked(&file, DEFAULT);
    }
    assert_eq!(["layer", "file:1,2"].map(|name| table.of(&digest(name), DEFAULT)), [5, 5]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_under_older_rules_does_not_overrule_a_later_walk() {
    let mut log = AppliedLog::new().await;
    log.play(RULES).await;
    let late = log.play("link few/a one file:1,2").await;
    log.play("rules - {}").await;
    let mut table = log.walk();
    table.linked(&late[0], DEFAULT);
    assert_eq!(table.of(&digest("one"), DEFAULT), DEFAULT);
}
