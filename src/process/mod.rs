//! What the program needs as a process, whichever feature runs: its [`config`], its [`log`], the list of its [`problems`], [`signals`],
//! threads for [`blocking`] work, and [`outgoing`] HTTP connections.
//!
//! It **never** reads or changes an image, a repository or a document.

pub(crate) mod backoff;
pub(crate) mod blocking;
pub(crate) mod config;
pub(crate) mod log;
pub(crate) mod name_service;
pub(crate) mod outgoing;
pub(crate) mod platform;
pub(crate) mod problems;
pub(crate) mod progress;
pub(crate) mod request_id;
pub(crate) mod signals;
