//! What `flotilla login` remembers. Addresses and certificate authorities are in a file of ours, passwords and tokens in
//! docker's store.

mod docker;
mod registries;

use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::{env, fmt, fs};

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_storage::durable_file;

use crate::values::text;
pub(crate) use docker::DockerStore;
pub(crate) use registries::{Address, KnownRegistry, Registries};

/// A name with its password or token.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Credentials {
    pub(crate) name: String,
    pub(crate) password: String,
}

impl Credentials {
    /// As Basic authentication and docker's file write them.
    pub(crate) fn encoded(&self) -> String {
        STANDARD.encode(format!("{}:{}", self.name, self.password))
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Credentials").finish_non_exhaustive()
    }
}

/// Whether this is a personal token or that of a robot. Any name may go with it.
pub(crate) fn is_token(text: &str) -> bool {
    ["flotilla-user-", "flotilla-robot-"].iter().any(|prefix| text.starts_with(prefix))
}

/// The directory that a variable names, or else this one in the home directory.
fn directory(variable: &str, in_home: &str) -> Option<PathBuf> {
    let named = |variable| env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from);
    named(variable).or_else(|| Some(named("HOME")?.join(in_home)))
}

/// The text of a file; empty if this user has none. After `su`, `HOME` may still be that of somebody else.
fn read(file: &Path) -> anyhow::Result<String> {
    match fs::metadata(file).map_err(|error| error.kind()) {
        Err(ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied) => Ok(String::new()),
        _ => text::read(file),
    }
}

/// Replaces a file atomically with one that only this user can read. A symbolic link to it stays a link.
fn write(file: &Path, text: &str) -> anyhow::Result<()> {
    let file = fs::canonicalize(file).unwrap_or_else(|_| file.to_owned());
    if let Some(parent) = file.parent() {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(parent);
        created.with_context(|| format!("cannot create {}", parent.display()))?;
    }
    Ok(durable_file::write_secret_atomically(&file, text.as_bytes())?)
}
