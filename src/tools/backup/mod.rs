//! `flotilla export` and `flotilla import`: backups, and copies for sites without a network.
//!
//! An archive is an OCI image layout. Its `index.json` names every tag and manifest as `repository:tag` and
//! `repository@digest`. `exports/` has one such index for each export, and `index.json` is a copy of the last one.
//!
//! They never print or ask: they return their results, and report everything else to a [`Console`].

mod cache_notes;
mod catalog;
mod console;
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

pub(crate) use console::Console;
pub(crate) use export::{Export, Exported};
pub(crate) use import::{Import, Imported, warn_of_abandoning};
pub(crate) use list::{ListedExport, ListedExports, list_exports};
pub(crate) use prune::prune_at;
pub(crate) use verify::{Verification, verify};
