//! openraft's own test suite for our stores, and what it does not cover: restarts, and snapshots while entries are
//! applied.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_storage::{Algorithm, Digest};
use futures::stream;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{EntryPayload, Membership, RaftLogReader, RaftSnapshotBuilder, StorageError};
use tempfile::TempDir;
use uuid::Uuid;

use crate::command::{Body, Command, INLINE_BODY_MAX, ManifestPut, Proposal};
use crate::cursor::Place;
use crate::level::Levels;
use crate::member::NodeRecord;
use crate::raft_log::RaftLog;
use crate::registry::Registry;
use crate::state_store::snapshot::{Received, SnapshotRows};
use crate::state_store::{Applied, AppliedBlob, StateStore};
use crate::types::{Entry, LogId, TypeConfig};

struct Builder;

impl StoreBuilder<TypeConfig, RaftLog, StateStore, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, RaftLog, StateStore), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().expect("a folder");
        let log = RaftLog::open(dir.path()).expect("a log");
        let (state, _, _) = StateStore::open(dir.path(), Levels::SUPPORTED, 0).expect("a state");
        Ok((dir, log, state))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openrafts_storage_suite_passes() {
    Suite::test_all(Builder).await.expect("the suite");
}

fn log_id(index: u64) -> LogId {
    LogId::new(openraft::vote::RaftLeaderId::new(1, 1), index)
}

pub(crate) fn link(index: u64) -> Entry {
    let content = format!("blob {index}");
    let command = Command::LinkBlob {
        repository: format!("r{}", index % 7).parse().expect("a name"),
        digest: Digest::of(Algorithm::Sha256, content.as_bytes()),
        size: content.len() as u64,
        body: Body::Inline(content.into()),
    };
    let proposal = Proposal {
        request_id: Uuid::from_u128(index.into()),
        base_index: 0,
        time_ms: index,
        actor: String::new(),
        command,
    };
    Entry { log_id: log_id(index), payload: EntryPayload::Normal(Arc::new(proposal)) }
}

pub(crate) fn manifest(index: u64) -> Entry {
    let content = format!("manifest {index}");
    let Entry { log_id, payload } = link(index);
    let EntryPayload::Normal(proposal) = payload else { panic!("a proposal") };
    let put = ManifestPut {
        repository: "r".parse().expect("a name"),
        digest: Digest::of(Algorithm::Sha256, content.as_bytes()),
        media_type: "application/example".into(),
        size: content.len() as u64,
        body: Body::Inline(content.into()),
        tags: Vec::new(),
        blobs: Vec::new(),
        manifests: Vec::new(),
        either: Vec::new(),
        subject: None,
        artifact_type: None,
        annotations: Default::default(),
        condition: None,
        mentions: Vec::new(),
    };
    let command = Command::PutManifest(Box::new(put));
    Entry { log_id, payload: EntryPayload::Normal(Arc::new(Proposal { command, ..(*proposal).clone() })) }
}

/// A manifest that is too large for the log, pushed or fetched from another registry.
fn large_manifest(index: u64, command: fn(Box<ManifestPut>) -> Command) -> Entry {
    let Entry { log_id, payload } = manifest(index);
    let EntryPayload::Normal(proposal) = payload else { panic!("a proposal") };
    let Command::PutManifest(mut put) = proposal.command.clone() else { panic!("a manifest") };
    put.size = INLINE_BODY_MAX + index;
    put.body = Body::File { holders: vec![1], min_copies: 1, promised: 0 };
    let command = command(put);
    Entry { log_id, payload: EntryPayload::Normal(Arc::new(Proposal { command, ..(*proposal).clone() })) }
}

pub(crate) fn founding() -> Entry {
    let nodes = BTreeMap::from([(1, NodeRecord::default()), (2, NodeRecord::default())]);
    let membership = Membership::new(vec![[1, 2].into()], nodes).expect("a membership");
    Entry { log_id: log_id(0), payload: EntryPayload::Membership(membership) }
}

pub(crate) async fn apply(state: &mut StateStore, entries: impl IntoIterator<Item = Entry>) {
    let entries: Vec<_> = entries.into_iter().map(|entry| Ok((entry, None))).collect();
    state.apply(stream::iter(entries)).await.expect("applied");
}

#[tokio::test(flavor = "multi_thread")]
async fn entries_are_there_after_a_restart_and_across_memory_and_disk() {
    let dir = tempfile::tempdir().expect("a folder");
    {
        let mut log = RaftLog::open(dir.path()).expect("a log");
        log.blocking_append([founding()].into_iter().chain((1..1000).map(link))).await.expect("appended");
        log.save_committed(Some(log_id(500))).await.expect("saved");
        log.blocking_append((1000..1100).map(link)).await.expect("appended");
        log.truncate_after(Some(log_id(1049))).await.expect("truncated");
        log.purge(log_id(99)).await.expect("purged");
    }
    let mut log = RaftLog::open(dir.path()).expect("a log");
    assert_eq!(log.read_committed().await.expect("read"), Some(log_id(500)));
    log.blocking_append((1050..1060).map(link)).await.expect("appended");
    let all = log.try_get_log_entries(..).await.expect("read");
    assert_eq!(all.iter().map(|entry| entry.log_id.index).collect::<Vec<_>>(), (100..1060).collect::<Vec<_>>());
    assert_eq!(all[1], link(101));
    let some = log.limited_get_log_entries(1040, 1060).await.expect("read");
    assert!(!some.is_empty() && some[0] == link(1040));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_manifest_is_announced_whether_it_was_pushed_or_fetched() {
    let dir = tempfile::tempdir().expect("a folder");
    let (mut state, _, watches) = StateStore::open(dir.path(), Levels::SUPPORTED, 0).expect("a state");
    let mut announced = watches.blobs.subscribe();
    apply(&mut state, [founding(), large_manifest(1, Command::PutManifest), large_manifest(2, Command::FetchManifest)])
        .await;
    for index in [1, 2] {
        let expected = Digest::of(Algorithm::Sha256, format!("manifest {index}").as_bytes());
        match announced.try_recv() {
            Ok(AppliedBlob::Linked(file)) => {
                assert_eq!((file.digest, file.size), (expected, INLINE_BODY_MAX + index));
            }
            other => panic!("manifest {index}: {other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_is_the_state_at_the_log_id_that_it_names_while_applies_go_on() {
    let from = tempfile::tempdir().expect("a folder");
    let to = tempfile::tempdir().expect("a folder");
    let (mut source, _, _) = StateStore::open(from.path(), Levels::SUPPORTED, 0).expect("a state");
    apply(&mut source, [founding()].into_iter().chain((1..200).map(link))).await;
    assert!(source.get_current_snapshot().await.expect("none yet").is_none());
    source.try_create_snapshot_builder(true).await.expect("a builder").build_snapshot().await.expect("built");
    let snapshot = source.get_current_snapshot().await.expect("read").expect("there is one");
    assert_eq!(snapshot.meta.last_log_id, Some(log_id(199)));
    let SnapshotRows::State(state) = snapshot.snapshot else { panic!("a state") };

    let (mut target, store, watches) = StateStore::open(to.path(), Levels::SUPPORTED, 0).expect("a state");
    apply(&mut target, [founding()]).await;
    let mut rows = state.stream().expect("rows");
    let mut install = store.begin_install().expect("a generation");
    let mut next = 200;
    while let Some(chunk) = rows.next_chunk(2000).expect("rows") {
        install.put(&chunk).expect("written");
        apply(&mut source, [link(next)]).await;
        next += 1;
    }
    let applied = Applied::load(|key| install.get(key)).expect("read");
    let last = applied.log_id.expect("a log id").index;
    assert!((201..next).contains(&last), "the copy goes to {last}");
    target.install_snapshot(&applied.meta(), SnapshotRows::Received(Received::new(install))).await.expect("installed");
    assert_eq!(target.applied_state().await.expect("read").0, Some(log_id(last)));
    assert_eq!(watches.progress.borrow().members.len(), 2);
    let registry = Registry::new(store);
    let there = |index: u64| {
        let digest = Digest::of(Algorithm::Sha256, format!("blob {index}").as_bytes());
        registry.link(&format!("r{}", index % 7).parse().expect("a name"), &digest).expect("read").is_some()
    };
    assert!((1..=last).all(there) && !(last + 1..next).any(there));

    apply(&mut target, (last + 1..next).map(link)).await;
    assert!((1..next).all(there));
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_found_after_every_position_in_blocks_of_many_rows() {
    let dir = tempfile::tempdir().expect("a folder");
    let (mut state, store, _) = StateStore::open(dir.path(), Levels::SUPPORTED, 0).expect("a state");
    let with_many_tags = |index: u64| {
        let Entry { log_id, payload } = manifest(index);
        let EntryPayload::Normal(proposal) = payload else { panic!("a proposal") };
        let mut proposal = Proposal::clone(&proposal);
        let Command::PutManifest(put) = &mut proposal.command else { panic!("a manifest") };
        put.tags = (0..index % 4 * 20).map(|number| format!("t{index}-{number}").parse().expect("a tag")).collect();
        Entry { log_id, payload: EntryPayload::Normal(Arc::new(proposal)) }
    };
    apply(&mut state, [founding()].into_iter().chain((1..=40).map(with_many_tags))).await;

    let registry = Registry::new(store);
    let places = |after: Place, limit: usize| {
        Vec::from_iter(registry.all_changes(after, limit).expect("read").into_iter().map(|(place, _)| place))
    };
    let all = places(Place::default(), usize::MAX);
    assert!(all.len() >= 1200, "{}", all.len());
    for after in all.iter().copied().chain((0..=41).map(Place::after)) {
        let expected = Vec::from_iter(all.iter().copied().filter(|place| *place > after).take(3));
        assert_eq!(places(after, 3), expected, "after {after:?}");
    }
}

/// Changes are spread over many rows, which a reader sees one after the other.
#[tokio::test(flavor = "multi_thread")]
async fn changes_are_read_without_a_gap_while_applies_go_on() {
    const LAST: u64 = 3000;
    let dir = tempfile::tempdir().expect("a folder");
    let (mut state, store, _) = StateStore::open(dir.path(), Levels::SUPPORTED, 0).expect("a state");
    apply(&mut state, [founding()]).await;
    let readers: Vec<_> = (0..3)
        .map(|_| {
            let registry = Registry::new(store.clone());
            std::thread::spawn(move || {
                let mut place = Place::default();
                let mut next = 1;
                while next <= LAST {
                    for (at, _) in registry.changes(place, 500).expect("read") {
                        assert_eq!(at.revision, next, "a change was passed over");
                        place = at;
                        next += 1;
                    }
                }
            })
        })
        .collect();
    for index in 1..=LAST {
        apply(&mut state, [manifest(index)]).await;
    }
    for reader in readers {
        tokio::task::spawn_blocking(|| reader.join()).await.expect("a thread").expect("no gap");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_release_stores_nothing_past_a_level_that_it_does_not_support() {
    let dir = tempfile::tempdir().expect("a folder");
    let former = Levels { lowest: 1, highest: 1 };
    let next = Levels { lowest: 1, highest: 2 };
    let raise = {
        let Entry { log_id, payload } = link(3);
        let EntryPayload::Normal(proposal) = payload else { panic!("a proposal") };
        let command = Command::RaiseLevel { level: 2 };
        Entry { log_id, payload: EntryPayload::Normal(Arc::new(Proposal { command, ..(*proposal).clone() })) }
    };
    let entries = [link(2), raise, link(4)];
    {
        let (mut state, store, watches) = StateStore::open(dir.path(), former, 0).expect("a state");
        apply(&mut state, [founding(), link(1)]).await;
        let refused = state.apply(stream::iter(entries.clone().map(|entry| Ok((entry, None))))).await;
        assert!(refused.is_err_and(|problem| problem.to_string().contains("state is at level 2")));
        assert!(watches.incompatible.get().is_some());
        assert_eq!(watches.progress.borrow().index, 1);
        store.flush().expect("flushed");
    }
    {
        let (mut state, store, watches) = StateStore::open(dir.path(), next, 0).expect("a state");
        assert_eq!(state.applied_state().await.expect("read").0, Some(log_id(1)));
        apply(&mut state, entries).await;
        assert_eq!(watches.progress.borrow().level, 2);
        store.flush().expect("flushed");
    }
    let refused = StateStore::open(dir.path(), former, 0).err();
    assert!(refused.is_some_and(|problem| problem.to_string().contains("supports levels 1 to 1")));
}
