//! Consensus: the registry's replicated state machine, and the Raft group that orders its commands.
//!
//! A change starts at [`Consensus::propose`]. openraft orders it and makes it durable on a majority, using
//! [`raft_log`]. [`state_store`] applies it with the pure [`state_machine`]. A read starts at
//! [`Consensus::read_barrier`] and then uses [`Registry`].
//!
//! This crate never serves HTTP, talks to Kubernetes or chooses an OCI status code. `src/` mounts the handlers of
//! [`network`] and translates answers for clients.
#![forbid(unsafe_code)]
// The rest of the crate may use clocks and randomness; `state_machine` denies them for itself.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod actor;
mod annotations;
mod answer;
pub mod clock;
pub mod command;
pub mod consensus;
#[cfg(test)]
mod consensus_tests;
mod cursor;
mod document_kind;
mod fitness;
pub mod json;
pub mod level;
mod linked_file;
pub mod machine;
pub mod marks;
mod member;
mod named_enum;
pub mod names;
pub mod network;
mod other_clusters;
pub mod paging;
mod promises;
mod provenance;
pub mod pull_counts;
mod raft_log;
mod receipts;
mod records;
pub mod recovery;
mod referrer;
pub mod registry;
pub mod restore;
mod row_cache;
pub mod rules;
pub mod second_site;
mod second_site_records;
pub mod secrets;
mod sharing;
pub mod state_machine;
mod state_store;
#[cfg(test)]
mod store_tests;
mod tag_push;
mod tasks;
mod types;
pub mod wire;
#[cfg(test)]
mod wire_tests;

pub use actor::Actor;
pub use annotations::Annotations;
pub use answer::{Answer, Collected, ExpectedRoom, Outcome, Refusal};
pub use command::{
    Body, Command, Condition, DocumentChange, DocumentCondition, HistoryCopy, ManifestPut, Proposal, Pulled, TagChange,
    TagRollback, UnchangedRepository, UndoAction, UndoStep,
};
pub use command::{CacheNotes, Sighting, UpstreamVisibility};
pub use consensus::{
    Absence, AppliedBlob, BlobCounts, Caller, Consensus, Latencies, Options, ProposeError, RaftStatus, ReadError,
    Removal, RemoveError, Search, ServeError, StartError, StateSpace, Stopped, WholeState, replaced_by,
};
pub use cursor::{Cursor, Place, RevisionGap, Stall};
pub use document_kind::DocumentKind;
pub use fitness::{Ailment, Diagnosis, Fitness};
pub use level::Levels;
pub use linked_file::LinkedFile;
pub use member::{Member, NodeId, NodeRecord, Seat, SurplusRecord, SurplusRecords, ZONE_MAX};
pub use names::{DocumentName, InvalidName, RepositoryName, Tag};
pub use other_clusters::{ClusterFacts, ReportChange, ReportHead, ReportedImage};
pub use promises::{Pin, Promises};
pub use provenance::{ChangeNotes, CopyOrigin, OriginalChange, Provenance};
pub use receipts::{Receipt, ReceiptObserver};
pub use records::{
    Candidate, Change, Changed, DocumentVersion, FormerManifest, LinkRecord, ManifestRecord, Referrer,
    RepositoryDeletion, RepositorySize, TagPush, TagRecord, TagVersion, TotalSize,
};
pub use registry::{BlockedUsesVersion, Holding, PostponedManifest, Registry, Replicas, Untagged, Whereabouts};
pub use registry::{FreedContent, PathSpace, RoomGain, Space};
pub use sharing::Sharing;
pub use state_machine::logouts::Logouts;
pub use state_machine::quotas::QuotaContent;
pub use state_machine::{BLOCKS_MAX, DELEGABLE_MAX, DOCUMENTS_MAX, DocumentRoom, OWNED_MAX, VERSIONS_MAX};
pub use tasks::{LONG_ROUND, RoundFailure, SHORT_ROUND, Task, TaskRecord, Tasks};
