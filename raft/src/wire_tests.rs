//! Golden bytes: every later version must read what is written today, and write the same bytes.
//!
//! `testdata/golden/*.hex` never change. A new type gets a new file: `UPDATE_GOLDEN=1` writes the missing ones.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use flotilla_storage::{Algorithm, Digest, StorageError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::answer::{Answer, Outcome, Refusal};
use crate::clock::{ClockAction, ClockGap, ClockHistory, ClockReset};
use crate::command::{AccountsChange, DocumentBatch, FirstRole, FollowAction, FollowCommand, FollowStart};
use crate::command::{
    Body, Command, Condition, DocumentChange, DocumentCondition, ManifestPut, Proposal, Pulled, TagChange, UndoAction,
    UndoStep,
};
use crate::command::{ImportedTag, RestoreAction, RestoreStart, RestoreStep};
use crate::cursor::Place;
use crate::fitness::{Ailment, Diagnosis, Fitness, Vitals, WorkingMajority};
use crate::level::Levels;
use crate::member::NodeRecord;
use crate::network::{
    AnnounceReply, Announcement, BlobCounts, Identity, Introduction, JoinRequest, LogReport, MoveState, Pong,
    ProposeReply, ReadIndexReply, Testimony,
};
use crate::other_clusters::{ClusterFacts, ReportChange, ReportHead, ReportedImage};
use crate::provenance::{ChangeNotes, CopyOrigin, OriginalChange, Provenance};
use crate::pull_counts::{DailyPulls, ManifestRequests, PullCounts, PullReport, RequestedManifest};
use crate::records::{
    BlobRecord, Change, Changed, DocumentVersion, FormerManifest, Holders, Lineage, LinkRecord, ManifestRecord,
    Parents, Referrer, Remains, RepositoryDeletion, RepositoryRecord, RepositorySize, RulesRecord, ShelvedBlob,
    SpaceRecord, TagRecord, TagVersion, TotalSize,
};
use crate::restore::{BackupId, RestoreRecord, RestoreStage};
use crate::rules::{Quota, Retained, RuleSet, SpaceRules};
use crate::second_site::{
    CopiedChange, Era, FollowLag, FollowRecord, FollowRole, FollowScope, HistoryMark, Lead, Mirrored, MissingTags,
    PrimaryPosition, ReplicaIdentity, ReplicaRecord, ReplicasAction, SavedRole, Standing,
};
use crate::second_site_records::FollowRecords;
use crate::secrets::{
    AccountOrigin, AccountSecret, Fingerprint, HeldSecrets, RevocationRecord, RevocationRecords, SecretTerms,
};
use crate::state_machine::long_rows::Head;
use crate::state_machine::redating::Redating;
use crate::state_store::AppliedRow;
use crate::types::Vote;
use crate::wire::forms::{
    AppendForm, AppendedForm, ElectedForm, ElectionForm, EntryForm, LogIdForm, MembershipForm, PayloadForm,
    StoredMembershipForm, TransferForm, TransferredForm, VoteForm,
};
use crate::wire::{self, Kind};

fn golden<T: Serialize + DeserializeOwned + Debug>(name: &str, kind: Kind, value: &T) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/golden").join(format!("{name}.hex"));
    let written = wire::encode(kind, value).expect("encodes");
    if !path.exists() && std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, hex::encode(&written) + "\n").expect("written");
    }
    let text = std::fs::read_to_string(&path).unwrap_or_else(|problem| panic!("{}: {problem}", path.display()));
    let released = hex::decode(text.trim()).expect("hexadecimal digits");
    let read: T = wire::decode(kind, &released).expect("released bytes are read");
    assert_eq!(format!("{read:?}"), format!("{value:?}"), "{name} is read as something else");
    assert_eq!(written, released, "{name} is written in another form");
}

fn digest(text: &str) -> Digest {
    Digest::of(Algorithm::Sha256, text.as_bytes())
}

fn record() -> NodeRecord {
    NodeRecord { name: "n1".into(), peer_address: "n1.peers:7000".into(), url: "http://n1:5000".into() }
}

const VOTE: VoteForm = VoteForm { term: 3, node: 0xabc, committed: true };

fn log_id(index: u64) -> LogIdForm {
    LogIdForm { term: 3, leader: 0xabc, index }
}

fn membership() -> MembershipForm {
    MembershipForm { voters: vec![[1].into()], nodes: BTreeMap::from([(1, record()), (2, record())]) }
}

fn proposal(command: Command) -> Proposal {
    Proposal {
        request_id: Uuid::from_u128(0x1234),
        base_index: 77,
        time_ms: 1_790_000_000_000,
        actor: "alice".into(),
        command,
    }
}

fn rules() -> RuleSet {
    let text = r#"{
        "immutable_tags": [{"name": "releases", "repositories": "prod/**", "tags": "v*"}],
        "missing_content": [{"repositories": "mirror/**", "mode": "children"}],
        "collect_untagged": [{"repositories": "ci/**", "after_ms": 60000}],
        "history_ms": 70000,
        "garbage_grace_ms": 80000,
        "replicas": [{"repositories": "mirror/**", "replicas": 1}],
        "replace_lost_nodes": true
    }"#;
    serde_json::from_str(text).expect("rules")
}

fn space() -> SpaceRules {
    SpaceRules {
        retained: vec![Retained { repositories: "ci/**".into(), history_ms: Some(60_000) }],
        quotas: vec![Quota { repositories: "ci/**".into(), bytes: 1 << 40 }],
    }
}

pub(crate) fn commands() -> Vec<(&'static str, Command)> {
    let repository: crate::RepositoryName = "library/redis".parse().expect("a name");
    let put = ManifestPut {
        repository: repository.clone(),
        digest: Digest::of(Algorithm::Sha512, b"manifest"),
        media_type: "application/vnd.oci.image.manifest.v1+json".into(),
        size: 8,
        body: Body::Inline("manifest".into()),
        tags: vec!["latest".parse().expect("a tag")],
        blobs: vec![digest("config")],
        manifests: vec![digest("child")],
        either: vec![digest("cache")],
        subject: Some(digest("subject")),
        artifact_type: Some("application/example".into()),
        annotations: [("a", "b")].into_iter().collect(),
        condition: Some(Condition::At(digest("before"))),
        mentions: vec![digest("mentioned")],
    };
    vec![
        ("found", Command::Found { cluster_id: Uuid::from_u128(9) }),
        (
            "link-inline",
            Command::LinkBlob {
                repository: repository.clone(),
                digest: digest("a"),
                size: 1,
                body: Body::Inline("a".into()),
            },
        ),
        (
            "link-file",
            Command::LinkBlob {
                repository: repository.clone(),
                digest: digest("b"),
                size: 1 << 40,
                body: Body::File { holders: vec![1, 2], min_copies: 2, promised: 70 },
            },
        ),
        (
            "mount",
            Command::MountBlob { repository: repository.clone(), from: Some(repository.clone()), digest: digest("a") },
        ),
        ("put-manifest", Command::PutManifest(Box::new(put.clone()))),
        ("fetch-manifest", Command::FetchManifest(Box::new(put.clone()))),
        ("restore-partial-manifest", Command::RestorePartialManifest { put: Box::new(put), is_fetched: true }),
        (
            "delete-tag",
            Command::DeleteTag {
                repository: repository.clone(),
                tag: "latest".parse().expect("a tag"),
                condition: Some(Condition::Present),
            },
        ),
        (
            "move-tags",
            Command::MoveTags(vec![TagChange {
                repository: repository.clone(),
                tag: "latest".parse().expect("a tag"),
                digest: Some(digest("manifest")),
                condition: Some(Condition::Absent),
            }]),
        ),
        ("delete-manifest", Command::DeleteManifest { repository: repository.clone(), digest: digest("m") }),
        ("unlink", Command::UnlinkBlob { repository: repository.clone(), digest: digest("a") }),
        ("touch", Command::TouchBlob { repository: repository.clone(), digest: digest("a") }),
        ("collect-untagged", Command::CollectUntagged { repository, digests: vec![digest("m")] }),
        (
            "change-documents",
            Command::ChangeDocuments {
                changes: vec![
                    DocumentChange { name: "settings".parse().expect("a name"), text: Some("kind: settings".into()) },
                    DocumentChange { name: "policy/prod".parse().expect("a name"), text: None },
                ],
                condition: Some(DocumentCondition::At(3)),
                rules: Some(Box::new(rules())),
            },
        ),
        (
            "change-unchanged-documents",
            Command::ChangeDocuments {
                changes: Vec::new(),
                condition: Some(DocumentCondition::UnchangedSince(3)),
                rules: None,
            },
        ),
        ("place-node", Command::PlaceNode { node: 0xabc, zone: "eu-1a".into() }),
        ("drain-node", Command::DrainNode { node: 0xabc, draining: true }),
        ("collect", Command::Collect { orphans: vec![digest("a")], limit: 200 }),
        ("raise-level", Command::RaiseLevel { level: 2 }),
        (
            "change-retention",
            Command::ChangeRetention {
                changes: vec![DocumentChange { name: "retention".parse().expect("a name"), text: None }],
                condition: None,
                rules: None,
                space: Box::new(space()),
            },
        ),
        ("delete-repository", Command::DeleteRepository { repository: "library/redis".parse().expect("a name") }),
        (
            "record-pulls",
            Command::RecordPulls(vec![Pulled {
                repository: "library/redis".parse().expect("a name"),
                digest: digest("m"),
                time_ms: 5,
            }]),
        ),
        (
            "change-blocks",
            Command::ChangeBlocks {
                changes: vec![DocumentChange { name: "block/a".parse().expect("a name"), text: Some("text".into()) }],
                condition: None,
                rules: None,
                space: Some(Box::new(space())),
                blocks: vec![("block/a".parse().expect("a name"), vec![digest("m")])],
            },
        ),
        ("move-cursor", Command::MoveCursor { document: "hook/a".parse().expect("a name"), cursor: cursor() }),
        (
            "change-delegated",
            Command::ChangeDelegated {
                changes: vec![DocumentChange { name: "retention/a".parse().expect("a name"), text: None }],
                condition: None,
                rules: None,
                space: Box::new(space()),
                blocks: Vec::new(),
                retention_revision: 4,
            },
        ),
        ("shelve-repository", Command::ShelveRepository { repository: "library/redis".parse().expect("a name") }),
        ("resume-deletion", Command::ResumeDeletion { repository: "library/redis".parse().expect("a name") }),
        ("undo", Command::Undo(undo_steps())),
        ("change-report", Command::ChangeReport(Box::new(report_change()))),
        (
            "roll-back-tag",
            Command::RollBackTag(Box::new(crate::TagRollback {
                repository: "library/redis".parse().expect("a name"),
                tag: "latest".parse().expect("a tag"),
                digest: digest("m"),
                condition: Some(Condition::Present),
                deleted: vec![digest("m")],
                referrers: Vec::new(),
            })),
        ),
        (
            "delete-unneeded-manifest",
            Command::DeleteUnneededManifest {
                repository: "library/redis".parse().expect("a name"),
                digest: digest("m"),
                retention_revision: 4,
            },
        ),
        ("request-reports", Command::RequestReports),
        ("release-blobs", Command::ReleaseBlobs(vec![("library/redis".parse().expect("a name"), digest("b"))])),
        (
            "evict-manifest",
            Command::EvictManifest { repository: "library/redis".parse().expect("a name"), digest: digest("m") },
        ),
    ]
}

fn undo_steps() -> Vec<UndoStep> {
    let revert = UndoAction::Revert { tag: "v1".parse().expect("a tag"), from: 9, to: 4 };
    let actions =
        [UndoAction::Revive(digest("m")), revert, UndoAction::Withdraw(digest("s")), UndoAction::ForgetDeletion(7)];
    actions.map(|action| UndoStep { repository: "app".parse().expect("a name"), action }).into()
}

fn report_change() -> ReportChange {
    ReportChange {
        cluster: "cluster/eu".parse().expect("a name"),
        base: 4,
        facts: ClusterFacts {
            identity: "uid".into(),
            platforms: vec!["linux/amd64".into()],
            unchecked_namespaces: vec!["system".into()],
        },
        added: vec![ReportedImage {
            image: "app:v2".into(),
            namespace: Some("shop".into()),
            digest: Some(digest("m")),
        }],
        removed: vec![ReportedImage { image: "app:v1".into(), namespace: None, digest: None }],
    }
}

#[test]
fn rows_for_undoing_and_for_reports_keep_their_form() {
    let tag = TagRecord {
        digest: digest("m"),
        revision: 9,
        time_ms: 5,
        actor: "alice".into(),
        restored_from: Some(4),
        imported_ms: 0,
    };
    golden("row-tag-restored", Kind::Row, &tag);
    let lineage = Lineage { push: Some(tag.push()), repeats: Some(4), provenance: Provenance::Own };
    golden(
        "row-version-restored",
        Kind::Row,
        &TagVersion { digest: Some(tag.digest), time_ms: 8, actor: "bob".into(), lineage },
    );
    golden(
        "row-blob-shelved",
        Kind::Row,
        &BlobRecord { holders: Holders { shelved: 2, ..Holders::default() }, ..BlobRecord::default() },
    );
    golden("row-shelved", Kind::Row, &ShelvedBlob { inline: true, uses: 2 });
    golden(
        "row-deletion",
        Kind::Row,
        &RepositoryDeletion { began: 4, ended: 6, time_ms: 5, actor: "alice".into(), at_source: None },
    );
    let ReportChange { facts, added, .. } = report_change();
    golden(
        "row-report-head",
        Kind::Row,
        &ReportHead { revision: 9, time_ms: 5, declared: 4, entries: 3, images: 2, facts: Some(facts) },
    );
    golden("row-reported", Kind::Row, &added);
}

#[test]
fn commands_and_rows_for_following_keep_their_form() {
    let name = "follow/a".parse::<crate::DocumentName>().expect("a name");
    let primary = Uuid::from_u128(9);
    let scope = FollowScope(vec!["prod/**".into()]);
    let position = Some(PrimaryPosition { revision: 8, changed_ms: 5 });
    let put = commands()
        .into_iter()
        .find_map(|(_, command)| if let Command::PutManifest(put) = command { Some(put) } else { None })
        .expect("a manifest");
    let push = crate::TagPush { time_ms: 5, revision: 7, actor: "alice".into() };
    let changes =
        [Mirrored::Manifest(digest("m"), true), Mirrored::Tag(put.tags[0].clone(), Some((digest("m"), push)))];
    let lag = FollowLag {
        contact_ms: 6,
        waiting_until: 9,
        waiting_since_ms: 4,
        bytes: 3,
        error: Some("no answer".into()),
        is_denied: false,
    };
    let actions = [
        FollowAction::Declare { document: 3, scope: scope.clone(), leads: false },
        FollowAction::Bind(primary),
        FollowAction::Stop("restored".into()),
        FollowAction::Lead,
        FollowAction::HandOver(primary),
        FollowAction::Resume { primary, position },
        FollowAction::Advance {
            base: 2,
            changes: changes.map(|change| (put.repository.clone(), change)).into(),
            postpones: true,
            position,
        },
        FollowAction::Sweep(vec![(put.repository.clone(), digest("m"))]),
        FollowAction::Store { put, time_ms: 5, is_partial: false },
        FollowAction::Note { lag, coming: Some(vec![(1, 9)]) },
        FollowAction::Copied(vec![(name.clone(), digest("text"))]),
    ];
    golden(
        "commands-follow",
        Kind::Entry,
        &actions.map(|action| Command::Follow(Box::new(FollowCommand { name: name.clone(), since: 4, action }))),
    );
    let records =
        [FollowRole::Following, FollowRole::Stopped("restored".into()), FollowRole::HandingOver, FollowRole::Leading]
            .map(|role| FollowRecord {
                name: name.clone(),
                document: 3,
                scope: scope.clone(),
                role,
                since: 4,
                since_ms: 5,
                primary: Some(primary),
                position,
                is_exact: true,
                may_delete: false,
                advanced: 6,
                reached_ms: 7,
                standing: Standing::default(),
            });
    golden("row-follows", Kind::Row, &FollowRecords(records.to_vec()));
}

fn lead() -> Lead {
    Lead { number: 3, is_take_over: true, time_ms: 5, site: Uuid::from_u128(9), by: "user:root".into() }
}

fn copy_origin() -> CopyOrigin {
    let original = OriginalChange { site: Uuid::from_u128(9), place: Place { revision: 4, number: 1 }, time_ms: 5 };
    let notes = ChangeNotes { provenance: Provenance::Copied(original), deletion: Some(4) };
    CopyOrigin { actor: Some("robot:ci".into()), notes }
}

fn follower() -> ReplicaIdentity {
    let scope = FollowScope(vec!["prod/**".into()]);
    ReplicaIdentity { cluster: Uuid::from_u128(8), account: "robot:b".into(), groups: vec!["sites".into()], scope }
}

pub(crate) fn replica_commands() -> Vec<Command> {
    let ReportChange { added, removed, .. } = report_change();
    let report = ReplicasAction::Report { key: "b".into(), replica: follower(), base: 2, added, removed };
    let actions = [report, ReplicasAction::Forget("b".into()), ReplicasAction::Ask];
    actions.map(|action| Command::ChangeReplicas(Box::new(action))).into()
}

#[test]
fn commands_for_two_sites_keep_their_form() {
    let name: crate::DocumentName = "follow/a".parse().expect("a name");
    let primary = Uuid::from_u128(9);
    let scope = FollowScope(vec!["prod/**".into()]);
    let position = PrimaryPosition { revision: 8, changed_ms: 5 };
    let known = Some(HistoryMark { position, era: 7 });
    let Some((_, Command::PutManifest(put))) = commands().into_iter().find(|(_, it)| it.name() == "put-manifest")
    else {
        panic!("no manifest");
    };
    let Some(Command::ChangeAccounts(change)) = account_commands().pop() else { panic!("no accounts") };
    let repository = put.repository.clone();
    let copied = CopiedChange {
        repository: repository.clone(),
        change: Mirrored::Manifest(digest("m"), false),
        origin: copy_origin(),
        is_running: true,
    };
    let clusters = vec!["eu".to_owned()];
    let role = FollowRole::Leading;
    let saved =
        SavedRole { scope: scope.clone(), role, lead: lead(), primary: Some(primary), clusters: clusters.clone() };
    let mut actions = vec![
        FollowAction::Restore(saved),
        FollowAction::Learn { lead: lead(), clusters, caches: scope.clone(), is_other_older: true },
        FollowAction::TakeOver { above: 2 },
        FollowAction::Succeed { number: 3 },
        FollowAction::KeepLeading,
        FollowAction::Yield { scope: scope.clone(), to: lead() },
        FollowAction::LeaveOut(repository.clone()),
        FollowAction::StoreCopy { put, time_ms: 5, is_partial: true, origin: copy_origin() },
        FollowAction::Repeat { base: 2, changes: vec![copied], position: Some(position), known },
        FollowAction::Documents { change, origins: vec![(name.clone(), copy_origin())], known },
        FollowAction::Progress {
            lag: FollowLag::default(),
            coming: None,
            missing: MissingTags { names: vec!["prod/app:v1".into()], total: 2 },
        },
        FollowAction::Erase(repository),
    ];
    for first in [FirstRole::Leading, FirstRole::Joining, FirstRole::Following] {
        let caches = FollowScope(vec!["prod/hub/**".into()]);
        actions.push(FollowAction::Define { document: 3, scope: scope.clone(), caches, copies_accounts: true, first });
    }
    for start in [FollowStart::At(position), FollowStart::Comparing, FollowStart::Discarding] {
        actions.push(FollowAction::Begin { primary, lead: lead(), caches: scope.clone(), known, start });
    }
    let command = |action| Command::Follow(Box::new(FollowCommand { name: name.clone(), since: 4, action }));
    golden("commands-sites", Kind::Entry, &Vec::from_iter(actions.into_iter().map(command)));
    let give_way = FollowAction::GiveWay { scope, caches: FollowScope(vec!["prod/hub/**".into()]), to: lead() };
    golden("commands-give-way", Kind::Entry, &vec![command(give_way)]);
    golden("commands-followers", Kind::Entry, &replica_commands());
}

pub(crate) fn declared_commands() -> Vec<Command> {
    vec![Command::SetSurplus(vec![0xabc]), Command::RecordDeclared(digest("d"))]
}

#[test]
fn surplus_members_and_declared_documents_keep_their_form() {
    golden("commands-declared", Kind::Entry, &declared_commands());
    let record = crate::SurplusRecord { since_ms: 5, is_drained_by_hand: true };
    golden("row-surplus", Kind::Row, &crate::SurplusRecords::from([(0xabc, record)]));
}

pub(crate) fn owner_commands() -> Vec<Command> {
    let Some(Command::ChangeAccounts(change)) = account_commands().pop() else { panic!("no accounts") };
    let forgotten = vec!["robot/old".parse().expect("a name")];
    vec![Command::ChangeAsOwner(Box::new(crate::command::OwnerChange { change: *change, decided_at: 7, forgotten }))]
}

#[test]
fn changes_by_owners_keep_their_form() {
    golden("commands-owners", Kind::Entry, &owner_commands());
    golden("row-later-patterns", Kind::Row, &crate::rules::LaterPatterns::from([("pay/**".to_owned(), 5)]));
}

pub(crate) fn undo_as_owner() -> Command {
    let repository = "app".parse().expect("a name");
    Command::UndoAsOwner(vec![UndoStep { repository, action: UndoAction::Revive(digest("m")) }])
}

#[test]
fn an_undo_by_an_owner_keeps_its_form() {
    golden("command-undo-as-owner", Kind::Entry, &undo_as_owner());
}

fn daily_pulls() -> DailyPulls {
    DailyPulls { repository: "library/redis".parse().expect("a name"), digest: digest("m"), time_ms: 5, pulls: 4 }
}

pub(crate) fn pull_commands() -> Vec<Command> {
    let DailyPulls { repository, digest, .. } = daily_pulls();
    let manifests = vec![RequestedManifest { repository, digest, requests: ManifestRequests { gets: 2, heads: 3 } }];
    vec![
        Command::CountPulls(PullReport::Node { time_ms: 5, manifests }),
        Command::CountPulls(PullReport::Replica { cluster: Uuid::from_u128(7), totals: vec![daily_pulls()] }),
        Command::ChangeReplicas(Box::new(ReplicasAction::SetUnsure { key: "b".into(), is_unsure: true })),
    ]
}

#[test]
fn counts_of_pulls_keep_their_form() {
    golden("commands-pull-counts", Kind::Entry, &pull_commands());
    let mut counts = PullCounts::default();
    counts.add_requests(100_000_000, ManifestRequests { gets: 2, heads: 3 });
    counts.add_total(Uuid::from_u128(7), &daily_pulls(), 100_000_000);
    golden("row-pull-counts", Kind::Row, &counts);
}

pub(crate) fn unchanged_commands() -> Vec<Command> {
    let condition = crate::UnchangedRepository { repository: "library/redis".parse().expect("a name"), since: 7 };
    vec![Command::ShelveIfUnchanged(condition.clone()), Command::UndoIfUnchanged(condition, undo_steps())]
}

#[test]
fn conditions_on_repositories_keep_their_form() {
    golden("commands-unchanged", Kind::Entry, &unchanged_commands());
}

pub(crate) fn restore_tags() -> Command {
    Command::RestoreTags(vec![crate::TagRollback {
        repository: "library/redis".parse().expect("a name"),
        tag: "latest".parse().expect("a tag"),
        digest: digest("m"),
        condition: Some(Condition::Absent),
        deleted: vec![digest("m")],
        referrers: Vec::new(),
    }])
}

#[test]
fn a_restoration_of_tags_keeps_its_form() {
    golden("command-restore-tags", Kind::Entry, &restore_tags());
}

pub(crate) fn restore_commands() -> Vec<Command> {
    let is_put = |(_, command)| if let Command::PutManifest(put) = command { Some(put) } else { None };
    let put = commands().into_iter().find_map(is_put).expect("a manifest");
    let repository = put.repository.clone();
    let change = TagChange {
        repository: repository.clone(),
        tag: "v1".parse().expect("a tag"),
        digest: Some(put.digest),
        condition: None,
    };
    let tags = vec![ImportedTag { change, pushed_ms: 5, rank: 6 }];
    let backup = BackupId { branch: "old".into(), revision: 7 };
    let mut actions = vec![
        RestoreAction::Found { cluster_id: Uuid::from_u128(9), awaits: true },
        RestoreAction::Begin(RestoreStart {
            backup,
            made_ms: 8,
            key: digest("k"),
            is_forced: true,
            is_rehearsal: false,
        }),
        RestoreAction::Documents { change: Box::default(), made_ms: 3 },
        RestoreAction::Manifest { put, time_ms: 4, is_fetched: false, is_partial: true },
        RestoreAction::Tags(tags.clone()),
    ];
    let steps = [
        RestoreStep::Expect(vec![repository.clone()]),
        RestoreStep::Open { has_documents: true },
        RestoreStep::Complete(vec![repository]),
        RestoreStep::Finish { is_incomplete: true },
        RestoreStep::NoBackup,
        RestoreStep::Abandon,
    ];
    actions.extend(steps.map(|step| RestoreAction::Step { run: 0, step }));
    actions.into_iter().map(|action| Command::Restore(Box::new(action))).chain([Command::ImportTags(tags)]).collect()
}

pub(crate) fn sighting() -> Command {
    Command::RecordSighting { repository: "hub/app".parse().expect("a name"), digest: digest("seen") }
}

pub(crate) fn visibility_and_logout() -> Vec<Command> {
    let visibility = crate::UpstreamVisibility { source: digest("source"), is_public: true };
    vec![
        Command::RecordVisibility { repository: "hub/app".parse().expect("a name"), visibility },
        Command::EndSession { account: "user:alice".to_owned(), issued_ms: 1_800_000_000_000 },
        Command::AddCacheNotes(crate::CacheNotes {
            sightings: vec![crate::Sighting {
                id: crate::command::SightingId::of(&"hub/app".parse().expect("a name"), &digest("seen")),
                time_ms: 5,
            }],
            ..crate::CacheNotes::for_repository("hub/app".parse().expect("a name"), visibility)
        }),
    ]
}

pub(crate) fn quota_and_copy_commands() -> Vec<Command> {
    let copy = crate::HistoryCopy {
        from: "library/redis".parse().expect("a name"),
        to: "library/valkey".parse().expect("a name"),
        tags: vec!["latest".parse().expect("a tag")],
        manifests: vec![digest("m")],
        pulled: vec![digest("other")],
    };
    vec![Command::CountQuotas, Command::CopyHistory(Box::new(copy))]
}

#[test]
fn counts_of_quotas_and_copies_of_history_keep_their_form() {
    use crate::state_machine::quota_counts::{CountedDigest, QuotaCount};
    golden("commands-quota-copy", Kind::Entry, &quota_and_copy_commands());
    let count = QuotaCount {
        number: 1,
        in_use_bytes: 2,
        set_aside_bytes: 3,
        largest_bytes: 4,
        counted_until: vec![5],
        reviewed_until: vec![6],
    };
    golden("row-quota-count", Kind::Row, &count);
    golden("row-counted-digest", Kind::Row, &CountedDigest { size: 1, in_use: 2, set_aside: 3 });
}

#[test]
fn visibilities_and_logouts_keep_their_form() {
    golden("commands-visibility-logout", Kind::Entry, &visibility_and_logout());
    golden("row-logouts", Kind::Row, &crate::state_machine::logouts::tests::sample());
}

#[test]
fn sightings_keep_their_form() {
    golden("command-sighting", Kind::Entry, &sighting());
}

#[test]
fn restores_keep_their_form() {
    golden("commands-restore", Kind::Entry, &restore_commands());
    let record = RestoreRecord {
        stage: RestoreStage::Images,
        founded_ms: 1,
        was_awaited: true,
        backup: Some(BackupId { branch: "old".into(), revision: 2 }),
        is_rehearsal: false,
        began: 3,
        has_documents: true,
        is_listed: true,
        run: 5,
        by: "alice".into(),
        key: Some(digest("k")),
        time_ms: 6,
        complete: 7,
        pending: 8,
        is_incomplete: true,
    };
    golden("row-restore", Kind::Row, &record);
    let tag = TagRecord {
        digest: digest("m"),
        revision: 9,
        time_ms: 5,
        actor: "alice".into(),
        restored_from: Some(4),
        imported_ms: 6,
    };
    golden("row-tag-imported", Kind::Row, &tag);
}

pub(crate) fn clock_commands() -> Vec<Command> {
    let gaps = vec![ClockGap { from_ms: 5, until_ms: 100_000_000 }];
    [ClockAction::RecordGaps(gaps), ClockAction::Reset, ClockAction::Resume].map(Command::ChangeClock).into()
}

#[test]
fn gaps_and_resets_of_the_clock_keep_their_form() {
    golden("commands-clock", Kind::Entry, &clock_commands());
    let mut history = ClockHistory::default();
    history.add_gap(ClockGap { from_ms: 5, until_ms: 100_000_000 });
    history.add_reset(ClockReset { revision: 7, from_ms: 900_000_000, to_ms: 200_000_000 });
    golden("row-clock", Kind::Row, &history);
    let redating = Redating { from_ms: 900_000_000, right_until_ms: 5, table: 6, after: Some(b"tapp".to_vec()) };
    golden("row-redating", Kind::Row, &redating);
}

#[test]
fn rows_for_two_sites_keep_their_form() {
    let scope = FollowScope(vec!["prod/**".into()]);
    let standing = Standing {
        lead: lead(),
        caches: Some(scope.clone()),
        copies_accounts: true,
        primary_caches: scope.clone(),
        known: Some(HistoryMark { position: PrimaryPosition { revision: 8, changed_ms: 5 }, era: 7 }),
        clusters: vec!["eu".into()],
        is_other_older: true,
        has_own_images: false,
        left_out: Some("prod/hub/redis".parse().expect("a name")),
    };
    let roles = [
        FollowRole::Joining(Some("it has other images".into())),
        FollowRole::Superseded { scope: scope.clone(), by: lead() },
        FollowRole::Released,
    ];
    let records = roles.map(|role| FollowRecord {
        standing: standing.clone(),
        ..FollowRecord::new("follow/a".parse().expect("a name"), scope.clone(), role)
    });
    golden("row-follows-standing", Kind::Row, &FollowRecords(records.into()));
    golden("row-eras", Kind::Row, &vec![Era { began: 4, id: 7, previous_ms: 5 }]);
    golden("row-follower", Kind::Row, &ReplicaRecord { replica: follower(), revision: 4, time_ms: 5 });

    let notes = copy_origin().notes;
    let change = Change {
        what: Changed::LateBlob,
        repository: "library/redis".parse().expect("a name"),
        tag: None,
        digest: Some(digest("m")),
        previous: None,
        actor: "alice".into(),
        time_ms: 5,
        notes,
    };
    golden("row-change-copied", Kind::Row, &(Place { revision: 4, number: 1 }, change));
    for (name, provenance) in [
        ("row-version-copied-0", notes.provenance),
        ("row-version-copied-1", Provenance::Compared),
        ("row-version-copied-2", Provenance::FirstComparison),
    ] {
        let lineage = Lineage { provenance, ..Lineage::default() };
        golden(name, Kind::Row, &TagVersion { digest: None, time_ms: 5, actor: "alice".into(), lineage });
    }
    let document = DocumentVersion { text: None, time_ms: 5, actor: "alice".into(), provenance: notes.provenance };
    golden("row-document-copied", Kind::Row, &document);
    let deletion = RepositoryDeletion { began: 4, ended: 6, time_ms: 5, actor: "alice".into(), at_source: Some(3) };
    golden("row-deletion-copied", Kind::Row, &deletion);
}

#[test]
fn commands_and_rows_for_accounts_keep_their_form() {
    golden("row-held-secrets", Kind::Row, &account_secrets());
    golden("row-ended", Kind::Row, &revocation_record());
    golden("commands-accounts", Kind::Entry, &account_commands());
}

fn account_secrets() -> Vec<AccountSecret> {
    vec![AccountSecret { plain: Fingerprint([1; 8]), named: Fingerprint([2; 8]) }]
}

fn revocation_record() -> RevocationRecord {
    RevocationRecord { revoked_ms: 5, fingerprints: vec![Fingerprint([3; 8])] }
}

pub(crate) fn account_commands() -> Vec<Command> {
    let account: crate::DocumentName = "robot/ci".parse().expect("a name");
    let held = vec![HeldSecrets { account: account.clone(), secrets: account_secrets() }];
    let ended = RevocationRecords::from([("user/alice".to_owned(), revocation_record())]);
    let documents = DocumentBatch {
        changes: vec![DocumentChange { name: account, text: Some("text".into()) }],
        condition: Some(DocumentCondition::At(3)),
        rules: None,
        space: Some(Box::new(space())),
        blocks: vec![("block/a".parse().expect("a name"), vec![digest("m")])],
        retention_revision: Some(4),
    };
    let mut commands = vec![Command::AdoptAccounts { revocations: ended.clone(), held: Some(held.clone()) }];
    for origin in [AccountOrigin::Applied, AccountOrigin::Restored, AccountOrigin::Copied] {
        commands.push(Command::ChangeAccounts(Box::new(AccountsChange {
            documents: documents.clone(),
            held: held.clone(),
            terms: SecretTerms { origin, revives: true },
            revoked: vec!["issuer/corp".into()],
            now_ms: 6,
            revocations: ended.clone(),
            disabled: vec![Fingerprint([4; 8])],
        })));
    }
    commands
}

fn cursor() -> crate::Cursor {
    let place = crate::Place { revision: 9, number: 2 };
    let stall = Some(crate::Stall { place, since_ms: 5, reason: "no answer".into() });
    crate::Cursor {
        place,
        waiting_since_ms: Some(4),
        stall,
        gap: Some(crate::RevisionGap { first: 2, last: 3, time_ms: 6 }),
    }
}

#[test]
fn entries_of_the_log_keep_their_form() {
    for (name, command) in commands() {
        golden(
            &format!("entry-{name}"),
            Kind::Entry,
            &EntryForm { log_id: log_id(5), payload: PayloadForm::Proposal(Arc::new(proposal(command))) },
        );
    }
    golden("entry-blank", Kind::Entry, &EntryForm { log_id: log_id(6), payload: PayloadForm::Blank });
    golden(
        "entry-membership",
        Kind::Entry,
        &EntryForm { log_id: log_id(7), payload: PayloadForm::Membership(membership()) },
    );
    golden("vote", Kind::Vote, &VOTE);
    golden("log-id", Kind::LogId, &log_id(8));
}

#[test]
fn rows_of_state_keep_their_form() {
    golden(
        "row-applied",
        Kind::Row,
        &AppliedRow {
            log_id: Some(log_id(9)),
            membership: StoredMembershipForm { log_id: Some(log_id(7)), membership: membership() },
            time_ms: 5,
        },
    );
    golden(
        "row-tag",
        Kind::Row,
        &TagRecord {
            digest: digest("m"),
            revision: 9,
            time_ms: 5,
            actor: "alice".into(),
            restored_from: None,
            imported_ms: 0,
        },
    );
    let link = LinkRecord { size: 5, inline: true, revision: 3, uses: 2, unused_since_ms: 6, former_uses: 0 };
    golden("row-cursor", Kind::Row, &cursor());
    golden("row-link", Kind::Row, &link);
    golden("row-link-former", Kind::Row, &LinkRecord { former_uses: 1, ..link });
    golden("row-total", Kind::Row, &TotalSize { bytes: 9, shared_bytes: 4 });
    let blob = BlobRecord {
        size: 5,
        body: Some("bytes".into()),
        file: false,
        links: 2,
        manifests: 1,
        unused_since_ms: 6,
        ..BlobRecord::default()
    };
    golden("row-blob", Kind::Row, &blob);
    let holders = Holders { count: 1, names: "library/redis".into(), shelved: 0 };
    golden("row-blob-held", Kind::Row, &BlobRecord { holders, ..blob });
    golden("row-file", Kind::Row, &5_u64);
    // The same bytes, written at level 1.
    golden("row-file", Kind::Row, &Parents { present: 5, former: 0 });
    golden("row-parents", Kind::Row, &Parents { present: 5, former: 1 });
    let document = DocumentVersion {
        text: Some("kind: policy".into()),
        time_ms: 5,
        actor: "alice".into(),
        provenance: Provenance::Own,
    };
    golden("row-document", Kind::Row, &document);
    golden("row-rules", Kind::Row, &RulesRecord { rules: rules(), revision: 4, time_ms: 5 });
    let repository = RepositoryRecord { blobs: 3, manifests: 2, ..RepositoryRecord::default() };
    golden("row-repository", Kind::Row, &repository);
    let size = RepositorySize {
        deleted_bytes: 0,
        bytes: 9,
        shared_bytes: 4,
        day: 20_000,
        growth_bytes: -3,
        earlier_growth_bytes: 7,
        pushed_ms: 0,
    };
    golden("row-repository-sized", Kind::Row, &RepositoryRecord { size, ..repository });
    let size = RepositorySize { pushed_ms: 1_760_000_000_000, ..size };
    golden("row-repository-pushed", Kind::Row, &RepositoryRecord { size, ..repository });
    golden("row-space", Kind::Row, &SpaceRecord { rules: space(), time_ms: 5 });
    let manifest = ManifestRecord {
        media_type: "application/example".into(),
        size: 8,
        inline: false,
        revision: 4,
        blobs: vec![digest("config")],
        manifests: vec![digest("child")],
        either: vec![digest("cache")],
        subject: Some(digest("subject")),
        time_ms: 6,
        mentions: vec![digest("mentioned")],
    };
    golden("row-manifest", Kind::Row, &manifest);
    let former = FormerManifest { record: manifest, deleted_ms: 6, deleted_at: 5, queued_ms: 0, remains: None };
    golden("row-former", Kind::Row, &former);
    let remains =
        Some(Remains { referrer: None, pulled_ms: Some(3), is_fetched: true, is_partial: false, is_withdrawn: true });
    golden("row-former-remains", Kind::Row, &FormerManifest { queued_ms: 4, remains, ..former.clone() });
    golden("row-former-queued", Kind::Row, &FormerManifest { queued_ms: 4, ..former });
    let answer = Answer { revision: 4, result: Ok(Outcome::Mounted { size: 5 }) };
    golden("row-request", Kind::Row, &(Uuid::from_u128(4), answer));
    golden(
        "row-version",
        Kind::Row,
        &TagVersion { digest: Some(digest("m")), time_ms: 5, actor: "alice".into(), lineage: Lineage::default() },
    );
    let change = Change {
        what: Changed::TagPut,
        repository: "library/redis".parse().expect("a name"),
        tag: Some("latest".parse().expect("a tag")),
        digest: Some(digest("m")),
        previous: None,
        actor: "alice".into(),
        time_ms: 5,
        notes: ChangeNotes::default(),
    };
    golden("row-change", Kind::Row, &(Place { revision: 4, number: 1 }, change));
    let referrer = Referrer {
        media_type: "application/example".into(),
        size: 8,
        artifact_type: None,
        annotations: [("a", "b")].into_iter().collect(),
    };
    golden("row-referrer", Kind::Row, &referrer);
    golden("row-long", Kind::LongRow, &Head { parts: 163 });
    golden("row-cluster", Kind::Row, &Uuid::from_u128(9));
    golden("row-level", Kind::Row, &1_u32);
}

#[test]
fn calls_of_the_peer_port_keep_their_form() {
    let entries = vec![EntryForm { log_id: log_id(5), payload: PayloadForm::Blank }];
    let append = AppendForm { vote: VOTE, previous: Some(log_id(4)), entries, committed: Some(log_id(3)) };
    golden("call-append", Kind::Request, &append);
    golden("reply-append", Kind::Response, &AppendedForm::HigherVote(VOTE));
    golden("call-vote", Kind::Request, &ElectionForm { vote: VOTE, last: Some(log_id(5)), handed_over: true });
    golden("reply-vote", Kind::Response, &ElectedForm { vote: VOTE, granted: true, last: Some(log_id(5)) });
    golden("call-transfer", Kind::Request, &TransferForm { from: VOTE, to: 0xdef, last: Some(log_id(5)) });
    let behind = TransferredForm::Behind { expected: Some(log_id(5)), actual: None };
    golden("reply-transfer", Kind::Response, &behind);
    let join = JoinRequest {
        id: 0xabc,
        record: record(),
        cluster_id: Uuid::from_u128(9),
        levels: Levels { lowest: 1, highest: 2 },
    };
    golden("call-join", Kind::Request, &join);
    let introduction = Introduction { id: 0xabc, address: "n1:7000".into(), process: Uuid::from_u128(7) };
    golden("call-introduce", Kind::Request, &introduction);
    let announcement = Announcement { id: 0xabc, record: record(), state: MoveState::Confirmed, term: 3, log_end: 12 };
    golden("call-announce", Kind::Request, &announcement);
    golden("reply-announce", Kind::Response, &AnnounceReply::Stop("a copy".into()));
    golden("call-log-report", Kind::Request, &LogReport { id: 0xabc, index: 12, is_lost: true });
    for (name, command) in commands().into_iter().take(1) {
        golden(&format!("call-propose-{name}"), Kind::Request, &vec![proposal(command)]);
    }
    let refused = Answer { revision: 4, result: Err(Refusal::ContentMissing(vec![digest("layer")])) };
    golden("reply-propose", Kind::Response, &vec![ProposeReply::Answered(refused)]);
    golden("reply-read-index", Kind::Response, &ReadIndexReply::Index(12));
    golden(
        "reply-ping",
        Kind::Response,
        &Pong {
            id: 0xabc,
            applied_index: 12,
            version: "0.1.0".into(),
            blobs: BlobCounts {
                layout_revision: 9,
                rules_revision: 8,
                held: 3,
                held_bytes: 300,
                missing: 1,
                missing_bytes: 100,
                nowhere: 1,
                nowhere_bytes: 100,
                surplus: 2,
                repair_rate: 1000,
            },
            time_ms: 5,
            knows_caller: true,
            secret: 7,
            process: Uuid::from_u128(2),
            level: 1,
            levels: Levels { lowest: 1, highest: 2 },
        },
    );
    let vitals = Vitals {
        diagnosis: Diagnosis { fitness: Fitness::Unfit, ailment: Some(Ailment::SlowLink) },
        is_dependable: false,
        could_lead: true,
        sync_time: std::time::Duration::from_millis(1200),
        majority: Some(WorkingMajority { leader: 1, voters: [1, 3].into(), needed: 2, applied_index: 12 }),
        unreachable: [4].into(),
        slow_links: [5].into(),
    };
    golden("call-vitals", Kind::Request, &(0xabc_u64, vitals));
    golden(
        "reply-testify",
        Kind::Response,
        &Testimony { is_gone: true, could_lead: false, fitness: Fitness::Slow, last_log: None },
    );
    golden(
        "reply-identity",
        Kind::Response,
        &Identity { id: 0xabc, record: record(), cluster_id: Some(Uuid::from_u128(9)), empty: false, time_ms: 5 },
    );
}

#[test]
fn damaged_and_unknown_bytes_are_refused() {
    let good = wire::encode(Kind::LogId, &log_id(8)).expect("encodes");
    for position in 0..good.len() {
        let mut bad = good.clone();
        bad[position] ^= 0x40;
        assert!(wire::decode::<LogIdForm>(Kind::LogId, &bad).is_err(), "a flipped bit in byte {position}");
    }
    assert!(wire::decode::<LogIdForm>(Kind::Vote, &good).is_err(), "another kind");
    assert!(wire::decode::<LogIdForm>(Kind::LogId, &good[..good.len() - 1]).is_err(), "a cut tail");
}

/// Tests both directions, because a test that writes and reads with our own type would not notice if the conversion
/// lost a field.
#[test]
fn what_openraft_hands_over_comes_back_the_same() {
    let form = EntryForm { log_id: log_id(7), payload: PayloadForm::Membership(membership()) };
    let entry = form.clone().into_entry().expect("a sound membership");
    assert_eq!(EntryForm::from(&entry), form);
    assert_eq!(wire::decode_entry(&wire::encode_entry(&entry).expect("encodes")).expect("decodes"), entry);
    assert_eq!(VoteForm::from(Vote::from(VOTE)), VOTE);
    let unsound = MembershipForm { voters: vec![[9].into()], nodes: BTreeMap::new() };
    assert!(EntryForm { log_id: log_id(7), payload: PayloadForm::Membership(unsound) }.into_entry().is_err());
}

#[test]
fn a_form_of_another_release_is_not_called_damage() {
    let unknown = flotilla_storage::format::seal(Kind::Entry as u8, wire::VERSION, &[0xff; 60]);
    let problem = wire::decode_entry(&unknown).expect_err("no such payload");
    assert!(matches!(&problem, StorageError::Incompatible { what } if what.contains("another release")), "{problem}");
}

#[test]
fn every_golden_file_is_read_by_a_test() {
    let tests = include_str!("wire_tests.rs");
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/golden");
    for file in std::fs::read_dir(folder).expect("golden files") {
        let name = file.expect("a file").file_name().into_string().expect("a name");
        let name = name.strip_suffix(".hex").expect("a golden file");
        let of_command = name.strip_prefix("entry-").or_else(|| name.strip_prefix("call-propose-")).unwrap_or(name);
        let is_read = [name, of_command].iter().any(|name| tests.contains(&format!("\"{name}\"")));
        assert!(is_read, "{name}.hex is read by no test: released bytes must stay readable");
    }
}

#[test]
fn a_handover_only_overrides_the_lease_of_the_leader_before_the_candidate() {
    let leader = |term| crate::types::Vote::from(VoteForm { term, node: 1, committed: true });
    let candidate = VoteForm { term: 8, node: 2, committed: false };
    let allowed_by = |handed_over, own| {
        ElectionForm { vote: candidate, last: None, handed_over }.into_request(own).leadership_transfer_from
    };
    assert_eq!(allowed_by(true, leader(7)), Some(leader(7)));
    assert_eq!(allowed_by(true, leader(8)), None);
    assert_eq!(allowed_by(false, leader(7)), None);
}
