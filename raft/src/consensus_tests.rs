//! A cluster with a single node.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use flotilla_storage::{Log as _, StorageError};
use uuid::Uuid;

use crate::WholeState as _;
use crate::actor;
use crate::command::{Body, Command, ManifestPut};
use crate::consensus::{Consensus, Options, StartError};
use crate::level::{FLOOR, Levels};
use crate::member::NodeRecord;
use crate::names::{RepositoryName, Tag};
use crate::wire::{Kind, VERSION};

async fn start(dir: &Path) -> Consensus {
    start_with(dir, Levels::SUPPORTED).await.expect("starts")
}

async fn start_with(dir: &Path, levels: Levels) -> Result<Consensus, StartError> {
    start_with_options(options(dir, levels)).await
}

fn options(dir: &Path, levels: Levels) -> Options {
    Options {
        data_dir: dir.to_path_buf(),
        min_free_bytes: 0,
        node_id: 7,
        record: NodeRecord { name: "n1".into(), peer_address: "127.0.0.1:1".into(), url: "http://127.0.0.1:2".into() },
        snapshot_every: 20_000,
        keep: 5_000,
        heartbeat: Duration::from_millis(20),
        election_min: Duration::from_millis(100),
        election_max: Duration::from_millis(200),
        peers: Vec::new(),
        cluster_id: None,
        former_cluster: None,
        awaits_restore: false,
        voters_max: 5,
        replicas: 3,
        min_copies: 2,
        replace_lost_nodes: false,
        upgrade_after: Some(Options::UPGRADE_AFTER),
        version: "test".into(),
        levels,
    }
}

async fn start_with_options(options: Options) -> Result<Consensus, StartError> {
    // reqwest needs it even without TLS. Another test may have installed it.
    #[expect(deprecated, reason = "the registry uses ring, too")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    Consensus::start(options, &crate::network::Dialer::new(reqwest::Client::builder)).await
}

async fn ready(node: &Consensus) {
    let ready = async {
        while node.read_barrier().await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), ready).await.expect("leads within ten seconds");
}

fn link(content: &'static str) -> Command {
    let digest = flotilla_storage::Digest::of(flotilla_storage::Algorithm::Sha256, content.as_bytes());
    let body = Body::Inline(content.into());
    Command::LinkBlob { repository: "r".parse().expect("a name"), digest, size: content.len() as u64, body }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_leader_stands_for_election_again_and_has_what_it_acknowledged() {
    let dir = tempfile::tempdir().expect("a folder");
    let first = start(dir.path()).await;
    assert!(first.is_empty());
    first.found(BTreeMap::from([(first.node_id(), first.record().clone())])).await.expect("founded");
    ready(&first).await;
    let answer = first.propose(Uuid::new_v4(), link("content")).await.expect("applied");
    let term = first.status().term;
    first.shutdown().await;
    drop(first);

    let second = start(dir.path()).await;
    ready(&second).await;
    // If it continued to lead in its old term, it could reuse the index of an entry that others already have.
    assert!(second.status().term > term, "term {} after term {term}", second.status().term);
    assert!(second.applied_index() >= answer.revision);
    let digest = flotilla_storage::Digest::of(flotilla_storage::Algorithm::Sha256, b"content");
    assert!(second.registry().link(&"r".parse().expect("a name"), &digest).expect("read").is_some());
    second.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_is_recorded_with_the_actor_that_its_task_works_for() {
    let dir = tempfile::tempdir().expect("a folder");
    let node = start(dir.path()).await;
    node.found(BTreeMap::from([(node.node_id(), node.record().clone())])).await.expect("founded");
    ready(&node).await;
    let repository: RepositoryName = "r".parse().expect("a name");
    let tag: Tag = "v1".parse().expect("a tag");
    let put = ManifestPut {
        repository: repository.clone(),
        digest: flotilla_storage::Digest::of(flotilla_storage::Algorithm::Sha256, b"{}"),
        media_type: "application/json".into(),
        size: 2,
        body: Body::Inline("{}".into()),
        tags: vec![tag.clone()],
        blobs: Vec::new(),
        manifests: Vec::new(),
        either: Vec::new(),
        subject: None,
        artifact_type: None,
        annotations: Default::default(),
        condition: None,
        mentions: Vec::new(),
    };
    let proposed = node.propose(Uuid::new_v4(), Command::PutManifest(Box::new(put)));
    let answer = actor::on_behalf_of("user:alice".into(), proposed).await.expect("applied");
    assert!(answer.result.is_ok(), "{answer:?}");
    let history = node.registry().tag_history(&repository, &tag, None, 1).expect("read");
    assert_eq!(history[0].1.actor, "user:alice");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_raises_the_level_and_an_older_release_refuses_to_start_then() {
    let dir = tempfile::tempdir().expect("a folder");
    let node = start_with(dir.path(), Levels::SUPPORTED).await.expect("starts");
    node.found(BTreeMap::from([(node.node_id(), node.record().clone())])).await.expect("founded");
    ready(&node).await;
    assert!(node.reaches_level(FLOOR).await);
    assert_eq!(node.level(), FLOOR, "nobody asked for more, and the node has just started");
    node.upgrade().await.expect("raised");
    assert_eq!(node.level(), Levels::SUPPORTED.highest);
    node.shutdown().await;
    drop(node);
    // Whether the level is already in the stored rows or only in the log.
    let refused = start_with(dir.path(), Levels { lowest: 1, highest: FLOOR }).await.err();
    assert!(matches!(refused, Some(StartError::Storage(StorageError::Incompatible { .. }))), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_completes_no_upgrade_before_it_has_checked_the_reasons_to_wait() {
    let dir = tempfile::tempdir().expect("a folder");
    let due = Options { upgrade_after: Some(Duration::ZERO), ..options(dir.path(), Levels::SUPPORTED) };
    let node = start_with_options(due).await.expect("starts");
    node.hold_upgrade("an upstream is down", false);
    node.found(BTreeMap::from([(node.node_id(), node.record().clone())])).await.expect("founded");
    ready(&node).await;
    assert!(node.reaches_level(FLOOR).await);
    node.upgrade_if_stable().await;
    assert_eq!(node.level(), FLOOR, "it has only checked before it led");

    node.hold_upgrade("an upstream is down", false);
    node.upgrade_if_stable().await;
    assert!(node.reaches_level(Levels::SUPPORTED.highest).await);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_that_a_newer_release_wrote_is_no_damage() {
    let dir = tempfile::tempdir().expect("a folder");
    let node = start(dir.path()).await;
    node.found(BTreeMap::from([(node.node_id(), node.record().clone())])).await.expect("founded");
    ready(&node).await;
    node.shutdown().await;
    drop(node);
    {
        let log = flotilla_storage::LogStore::open(dir.path()).expect("the log");
        let next = log.last_index().expect("read").expect("has entries") + 1;
        let entry = flotilla_storage::format::seal(Kind::Entry as u8, VERSION + 1, b"a form of tomorrow");
        let (done, synced) = std::sync::mpsc::channel();
        log.append(vec![(next, entry.into())], Box::new(move |result| drop(done.send(result))));
        synced.recv().expect("an answer").expect("written");
    }
    let refused = start_with(dir.path(), Levels::SUPPORTED).await.err();
    assert!(matches!(refused, Some(StartError::Storage(StorageError::Incompatible { .. }))), "{refused:?}");
}
