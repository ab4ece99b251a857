//! `flotilla export` and `flotilla import`: backups, and copies for sites without a network.
//!
//! An archive is an OCI image layout. Its `index.json` names every tag and manifest as `repository:tag` and
//! `repository@digest`. `exports/` has one such index for each export, and `index.json` is a copy of the last one.

mod cache_notes;
mod catalog;
mod export;
mod holdings;
mod import;
mod inventory;
mod layout;
mod lineage;
mod list;
mod listing;
mod missing;
mod other_registry;
mod prune;
mod revoked;
mod roles;
mod store;
mod summary;
mod verify;

pub(crate) use export::Export;
pub(crate) use import::{Import, abandon_restore};
pub(crate) use list::print_exports;
pub(crate) use prune::prune_at;
pub(crate) use verify::verify;
