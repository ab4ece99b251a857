//! Whether this node can use the files that documents name. A feature only reads its file when it needs it, which may be long after
//! the document was applied, or only once this node leads.
//!
//! Only the files of documents in force are opened, and no reason repeats a secret.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use flotilla_raft::{DocumentName, WholeState as _};
use flotilla_storage::StorageError;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::documents::named_files::{FileContent, NamedFile};
use crate::events::hooks::{parse_authorization, parse_signing_key};
use crate::node::Node;
use crate::process::blocking::blocking;
use crate::process::problems::{Problem, ProblemKind};
use crate::second_site::check_site_login;
use crate::values::{credentials, secret_file, url};

/// How often the files are read while nobody asks. There may be hundreds.
const READ_EVERY: Duration = Duration::from_secs(5);

/// How long a node may take to apply the documents that it is asked about.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// A file that a node cannot use.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UnusableFile {
    pub(crate) document: DocumentName,
    /// The field that names it.
    pub(crate) field: String,
    pub(crate) reason: String,
}

/// The problems that the last check has found, and when that was.
#[derive(Default)]
pub(crate) struct FileProblems(Mutex<Option<(Instant, Vec<Problem>)>>);

impl FileProblems {
    /// Makes the next look read the files again.
    pub(super) fn forget(&self) {
        *self.0.lock() = None;
    }

    fn recent(&self) -> Option<Vec<Problem>> {
        let last = self.0.lock();
        let (checked, problems) = last.as_ref()?;
        (checked.elapsed() < READ_EVERY).then(|| problems.clone())
    }
}

/// The documents in force that name a file.
pub(crate) async fn documents_with_files(node: &Node) -> Result<BTreeSet<DocumentName>, StorageError> {
    let registry = node.consensus.registry().clone();
    let documents = node.documents.clone();
    let files = blocking(move || documents.named_files(&registry)).await??;
    Ok(files.into_iter().map(|(document, _)| document).collect())
}

/// The files that this node cannot use once it has applied a revision; `None` if it does not get that far in time.
pub(crate) async fn unusable_files(node: &Node, revision: u64) -> Result<Option<Vec<UnusableFile>>, StorageError> {
    if !node.consensus.wait_applied(revision, APPLY_TIMEOUT).await {
        return Ok(None);
    }
    node.file_problems.forget();
    let registry = node.consensus.registry().clone();
    let documents = node.documents.clone();
    let config = node.config.clone();
    blocking(move || {
        let mut found = Vec::new();
        for (document, file) in documents.named_files(&registry)? {
            if let Err(error) = check(&file, &config.secrets_dir) {
                found.push(UnusableFile { document, field: file.field, reason: format!("{error:#}") });
            }
        }
        Ok(Some(found))
    })
    .await?
}

/// The problems of this node's files. Does blocking I/O.
pub(super) fn of_files(node: &Node) -> Vec<Problem> {
    if let Some(problems) = node.file_problems.recent() {
        return problems;
    }
    let secrets_dir = &node.config.secrets_dir;
    // If the state cannot be read, `of_state` reports that.
    let files = node.documents.named_files(node.consensus.registry()).unwrap_or_default();
    let problems = Vec::from_iter(files.iter().filter_map(|(document, file)| problem(document, file, secrets_dir)));
    *node.file_problems.0.lock() = Some((Instant::now(), problems.clone()));
    problems
}

fn problem(document: &DocumentName, file: &NamedFile, secrets_dir: &Path) -> Option<Problem> {
    let reason = check(file, secrets_dir).err()?;
    if let FileContent::Credentials { registry, .. } = &file.content {
        let message = format!("the credentials for {registry} are unusable: {reason:#}");
        let remedy = "Provide them on every node, or remove `credentials` from the upstream. Until then, requests that need a \
                      login or a token fail";
        let subject = if file.hidden_part().is_some() { registry } else { &file.name };
        return Some(Problem::new(ProblemKind::UpstreamFailing, subject, message, remedy));
    }
    let field = &file.field;
    let remedy = if file.is_pasted_secret(secrets_dir) {
        "If it is the secret, replace it with a new one, because the document's history keeps it. Write the new one into a \
         file on every node, and name that file in the document"
    } else {
        "Provide the file on every node, readable by the node's user, or correct the document. The nodes need no restart"
    };
    let message = format!("{document}: {field} is unusable: {reason:#}");
    Some(Problem::new(ProblemKind::FileUnusable, format!("{document} {field}"), message, remedy))
}

/// Reads a file as its feature would. It runs no credential helper. Does blocking I/O.
fn check(file: &NamedFile, secrets_dir: &Path) -> anyhow::Result<()> {
    let path = file.path(secrets_dir);
    // Reading a pipe could take forever, and would use up its content.
    if path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()) {
        return Ok(());
    }
    let parsed = match &file.content {
        FileContent::Credentials { host, .. } => return credentials::why_unreadable(&path, host).map_or(Ok(()), Err),
        FileContent::SiteLogin => return content(&path).and_then(|_| check_site_login(&path)),
        FileContent::ClientSecret if content(&path)?.contains('\n') => {
            Err("expected only the client secret, in one line".to_owned())
        }
        FileContent::ClientSecret => Ok(()),
        // The parser's own error may repeat the host.
        FileContent::HookUrl => match url::receiver(&content(&path)?) {
            Ok(_) => Ok(()),
            Err(_) => Err("expected a URL with http:// or https://, whose address is not link-local".to_owned()),
        },
        FileContent::HookAuthorization => parse_authorization(&content(&path)?).map(drop),
        FileContent::HookSigningKey => parse_signing_key(&content(&path)?).map(drop),
    };
    parsed.map_err(|reason| anyhow!("{}: {reason}", path.display()))
}

/// The text of a file, without the white space around it.
fn content(path: &Path) -> anyhow::Result<String> {
    let text = secret_file::read(path)?;
    ensure!(!text.trim().is_empty(), "{} is empty", path.display());
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_file_is_unusable_until_it_has_the_right_content_and_no_reason_repeats_that() {
        let key = format!("whsec_{}", "A".repeat(32));
        for (content, malformed, valid) in [
            (FileContent::ClientSecret, "hunter2\nhunter2", "hunter2"),
            (FileContent::HookUrl, "hunter2", "https://a.example/hunter2"),
            (FileContent::HookAuthorization, "Bearer\nhunter2", "Bearer hunter2"),
            (FileContent::HookSigningKey, "whsec_hunter2", key.as_str()),
            (FileContent::SiteLogin, "hunter2", "site:hunter2"),
        ] {
            let secrets = tempfile::tempdir().unwrap();
            let file = NamedFile { field: "field".to_owned(), name: "name".to_owned(), content };
            let path = file.path(secrets.path());
            let reason = || format!("{:#}", check(&file, secrets.path()).unwrap_err());
            assert!(reason().contains("No such file"), "{}", reason());

            fs::create_dir_all(&path).unwrap();
            assert!(reason().contains("Is a directory"), "{}", reason());
            fs::remove_dir(&path).unwrap();

            fs::write(&path, "\n").unwrap();
            assert!(reason().ends_with("is empty"), "{}", reason());
            fs::write(&path, malformed).unwrap();
            assert!(reason().contains("expected") && !reason().contains("hunter2"), "{}", reason());
            fs::write(&path, format!("{valid}\n")).unwrap();
            check(&file, secrets.path()).unwrap();
        }
    }
}
