//! `flotilla scanner init` and `retire-key`.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use flotilla_raft::DocumentKind;
use reqwest::header::{IF_MATCH, IF_NONE_MATCH};
use reqwest::{Method, RequestBuilder};

use crate::api::documents::DocumentVersions;
use crate::cli::options::NoQuestion;
use crate::client::api::Node;
use crate::client::documents::text_at;
use crate::documents::scanner::ScannerKeys;
use crate::terminal::output::say;
use crate::trust::scanning::key::ScannerKey;
use crate::values::path;

/// Where the scanner's private key is.
#[derive(Debug, clap::Args)]
pub(super) struct KeyFile {
    /// File with the scanner's private key
    #[arg(long, value_name = "FILE", default_value = "/etc/flotilla/scanner.key", value_parser = path::option())]
    pub(super) key_file: PathBuf,
}

/// Create the scanner's key, and register it as its account and signer.
///
/// An existing file is used as it is, as for a replica site. The Helm chart does all this with scanner.enabled.
///
/// Example: `flotilla scanner init --key-file scanner.key`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct InitScanner {
    #[command(flatten)]
    key: KeyFile,

    #[command(flatten)]
    node: Node,
}

/// Retire the scanner's key, so that it can get a new one. The scans that it has signed still count. Sites that share their
/// accounts and this key both lose it
///
/// Example: `flotilla scanner retire-key`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RetireKey {
    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    node: Node,
}

impl InitScanner {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let (known, revision) = registered(&self.node).await?;
        let file = &self.key.key_file;
        let registration = read_or_create(file, &known).and_then(|key| key.registration(&known));
        if let Some(text) = registration.with_context(|| format!("cannot use {}", file.display()))? {
            store(&self.node, text, revision).await?;
        }
        say(format_args!("The scanner's key is in {}. Keep a copy: backups do not contain it.", file.display()));
        Ok(())
    }
}

impl RetireKey {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let (mut known, revision) = registered(&self.node).await?;
        if known.login.is_some() || known.awaits_key {
            known.retire_key();
            store(&self.node, known.text(known.level())?, revision).await?;
            say("The key is retired, also at any site that shares its accounts with this one.");
        }
        say(
            "The scanner has no key now. For a new one, delete its Secret, or delete its file and run `flotilla scanner init`.",
        );
        Ok(())
    }
}

fn read_or_create(file: &Path, known: &ScannerKeys) -> anyhow::Result<ScannerKey> {
    match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        read => return ScannerKey::parse(&read?),
    }
    let pem = ScannerKey::generate(known)?;
    let folder = std::path::absolute(file)?.parent().context("it is a directory")?.to_owned();
    fs::create_dir_all(&folder)?;
    let mut created = File::options().write(true).create_new(true).mode(0o600).open(file)?;
    created.write_all(pem.as_bytes())?;
    created.sync_all()?;
    File::open(folder)?.sync_all()?;
    ScannerKey::parse(pem.as_bytes())
}

/// The keys that a registry knows, with the revision of their document if there is one.
pub(in crate::cli) async fn registered(node: &Node) -> anyhow::Result<(ScannerKeys, Option<u64>)> {
    let (DocumentVersions { revision, versions }, _) = node.get("/api/v1/documents").await?;
    let Some(version) = versions.iter().find(|version| version.document.kind() == DocumentKind::Scanner) else {
        return Ok((ScannerKeys::default(), None));
    };
    Ok((ScannerKeys::parse(&text_at(node, &version.document, revision).await?)?, Some(version.revision)))
}

async fn store(node: &Node, text: String, revision: Option<u64>) -> anyhow::Result<()> {
    let fill = |request: RequestBuilder| match revision {
        Some(revision) => request.body(text).header(IF_MATCH, format!("\"{revision}\"")),
        None => request.body(text).header(IF_NONE_MATCH, "*"),
    };
    node.send(Method::PUT, "/api/v1/documents", fill).await.map(drop)
}
