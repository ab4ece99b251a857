//! Durable storage on one node's disk: the ordered log, the rows of the registry's state, and blobs by digest.
//!
//! This crate **never** knows what an entry, a row or a blob means: it has no Raft types, no HTTP and no OCI documents.
//! It never reports data as durable before the disk has confirmed it, and never treats a read error as missing data.
//! Everything here blocks, so callers use their own threads. Only this crate uses sled.
//!
//! An append to the log: `Log::append` → queue → writer thread → rows in sled → one `fdatasync` for all → `done`.
//! A row: `Metadata::write` → memtable → one atomic sled batch for many writes → durable with the next
//! `Metadata::flush`.
//! A blob: `BlobStore::stage` → `Staging::write` → `Staging::seal` (verify, fsync, rename, fsync the directory).

#![deny(unsafe_code)]

mod blob_store;
pub mod data_dir;
mod database;
mod digest;
pub mod durable_file;
mod error;
pub mod format;
mod keyspace;
mod latency;
mod log_store;
mod metadata_store;
pub mod planted;
mod pulse;
pub mod reserve;
mod self_test;
mod sled_lock;
pub mod sync;

pub use blob_store::{
    BlobFile, BlobStore, PassingFile, PassingFiles, PassingWriter, SUMMED_BYTES, SealError, StagedDigests, Staging,
    Summing, Sums,
};
pub use data_dir::DATA_FORMAT;
pub use database::set_failure_hook;
pub use digest::{Algorithm, Digest, Hasher, ParseDigestError};
pub use durable_file::{Lock, create_dir_durably, lock_folder, sync_folder, write_atomically};
pub use error::StorageError;
pub use keyspace::Keyspace;
pub use latency::Latency;
pub use log_store::{Done, Log, LogMeta, LogStore};
pub use metadata_store::{
    Install, MAX_KEY_BYTES, MAX_VALUE_BYTES, Metadata, MetadataStore, PresentRows, RowStream, Rows, StateDiskUsage,
    WritePosition, stored_row_bytes,
};
pub use self_test::self_test;
pub use sled_lock::reads_blocked_for;
