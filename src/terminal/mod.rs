//! What commands and tools print, and what they ask the person who runs them.
//!
//! It **never** sends a request.

pub(crate) mod confirm;
pub(crate) mod deletions;
pub(crate) mod input;
pub(crate) mod output;
pub(crate) mod progress;
mod table;
