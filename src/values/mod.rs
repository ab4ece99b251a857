//! Text that people write and read. There is one reader for each kind of value, which files, environment variables, options, documents
//! and requests all use (docs/value-formats.md). In the other direction, [`timestamp`] writes times, and [`escape`] makes foreign text
//! safe to show.
//!
//! A value also does what only it can: a [`public_key`] or a [`sigstore`] root verifies a signature, and a [`credential_helper`] runs
//! its program.
//!
//! `parse` reads everything that any release has accepted, with the same meaning. `check` is for new text: it refuses what
//! can have no effect or is probably a mistake, and says what to write instead.
//!
//! It **never** reads the state, and uses no other folder.

pub(crate) mod credential_helper;
pub(crate) mod credentials;
pub(crate) mod duration;
pub(crate) mod escape;
pub(crate) mod json;
pub(crate) mod lenient;
pub(crate) mod name;
pub(crate) mod password;
pub(crate) mod path;
pub(crate) mod patterns;
pub(crate) mod pem;
pub(crate) mod public_key;
pub(crate) mod regex_habits;
pub(crate) mod registry_host;
pub(crate) mod secret_file;
pub(crate) mod sigstore;
pub(crate) mod size;
pub(crate) mod syntax;
#[cfg(test)]
mod tests;
pub(crate) mod text;
pub(crate) mod timestamp;
pub(crate) mod tree;
pub(crate) mod url;
pub(crate) mod version;
pub(crate) mod witness;
