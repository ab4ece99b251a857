//! Changes to documents that are copies of those at another site. Apply refuses them, but a secret can always be revoked (I41).

use std::collections::BTreeMap;

use flotilla_raft::second_site::FollowRecord;
use flotilla_raft::secrets::{Fingerprint, SecretIndex as _};
use flotilla_raft::{DocumentKind, DocumentName, Refusal, Registry, WholeState as _};
use flotilla_storage::StorageError;

use super::{ChangedDocument, DocumentResult};
use crate::documents::Document;
use crate::documents::account::{Robot, is_account};
use crate::documents::content::DocumentContent;
use crate::documents::merge::Origin;
use crate::documents::plan::Terms;
use crate::documents::retention_copy;
use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;

/// What a request does about a copy that it would change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyHandling {
    /// It is left alone with a warning, because the same run from Git reaches the other site as well.
    Skip,
    /// It is left alone with a warning, because the other site has a newer version than a backup.
    Restore,
    /// The secrets that it would lose are revoked. Other changes are left out with a warning.
    RevokeOrSkip,
    /// The secrets that it would lose are revoked. Other changes are refused.
    RevokeOrRefuse,
}

impl CopyHandling {
    /// A command that has read a document to change it must not print a password that does not work.
    pub(super) fn on(terms: Terms) -> Self {
        match terms.origin {
            Origin::Git => Self::Skip,
            Origin::Backup | Origin::Restore { .. } => Self::Restore,
            Origin::Edit if !terms.is_dry_run => Self::RevokeOrRefuse,
            _ if terms.expected.is_some() => Self::RevokeOrRefuse,
            _ => Self::RevokeOrSkip,
        }
    }
}

/// The part of a request that concerns copies.
#[derive(Default)]
pub(super) struct CopyChanges {
    /// What the client is told about each.
    pub(super) results: Vec<ChangedDocument>,
    /// The secrets to revoke.
    pub(super) revoked: Vec<Fingerprint>,
}

impl CopyChanges {
    /// Takes the copies out of a request.
    ///
    /// # Errors
    /// 403 if a change is refused.
    pub(super) async fn take(
        node: &Node,
        put: &mut Vec<Document>,
        deleted: &mut Vec<DocumentName>,
        handling: CopyHandling,
    ) -> Result<Self, HttpError> {
        let has_accounts =
            put.iter().map(|document| &document.name).chain(deleted.iter()).any(DocumentName::is_mirrored);
        if !has_accounts {
            return Ok(Self::default());
        }
        let follows = node.second_sites.clone();
        let registry = node.consensus.registry().clone();
        let read = move || Ok::<_, StorageError>((follows.copies()?, registry.follows()?));
        let (mut copies, mut records) = blocking_http(read).await?;
        records.retain(FollowRecord::receives_accounts);
        // Rules that the primary lacks would delete its images after a switch. Those of a backup are paused instead.
        for Document { name, content, .. } in put.iter() {
            if let DocumentContent::Retention(rules) = content
                && handling != CopyHandling::Restore
                && let Some(record) = records.iter().find(|record| rules.may_reach(&record.scope))
            {
                copies.entry(name.clone()).or_insert_with(|| record.name.clone());
            }
        }
        copies.retain(|name, _| name.is_mirrored());
        let mut changes = BTreeMap::new();
        for document in put.extract_if(.., |document| copies.contains_key(&document.name)) {
            changes.insert(document.name.clone(), Some(document));
        }
        changes.extend(deleted.extract_if(.., |name| copies.contains_key(name)).map(|name| (name, None)));
        let registry = node.consensus.registry().clone();
        blocking_http(move || {
            let mut found = Self::default();
            for (name, follow) in copies {
                if let Some(new) = changes.remove(&name) {
                    found.add(&registry, name, follow, new, handling)?;
                }
            }
            Ok::<_, HttpError>(found)
        })
        .await
    }

    /// Decides about a new version of a copy, or its deletion. Does blocking I/O.
    fn add(
        &mut self,
        registry: &Registry,
        name: DocumentName,
        follow: DocumentName,
        new: Option<Document>,
        handling: CopyHandling,
    ) -> Result<(), HttpError> {
        let stored = registry.document_at(&name, u64::MAX)?;
        let (revision, current) = stored.map_or((0, None), |(revision, version)| (revision, version.text));
        if new.as_ref().map(|new| retention_copy::bare(&new.text)) == current.as_deref().map(retention_copy::bare) {
            self.results.push(ChangedDocument::new(name, revision, DocumentResult::Unchanged));
            return Ok(());
        }
        let lost = match handling {
            CopyHandling::Skip | CopyHandling::Restore => Vec::new(),
            _ => lost_secrets(registry, &name, current.as_deref(), new.as_ref())?,
        };
        if lost.is_empty() && handling == CopyHandling::RevokeOrRefuse {
            return Err(Refusal::DocumentCopied { name, follow }.into());
        }
        let effect = match name.kind() {
            _ if lost.is_empty() => "it is left alone",
            DocumentKind::User => "the password has been revoked, and no longer works; the document stays",
            _ if new.is_some() => {
                "the tokens that were left out have been revoked, and no longer work; the document stays"
            }
            _ => "its tokens have been revoked, and no longer work; the document stays",
        };
        let mut result = ChangedDocument::new(name, revision, DocumentResult::Skipped);
        result.warnings.push(format!("{effect}, because {follow} copies it from another site: change it there"));
        result.revokes_secrets = !lost.is_empty();
        self.results.push(result);
        self.revoked.extend(lost);
        Ok(())
    }
}

/// The secrets that an account would lose, if a change does nothing else. Does blocking I/O.
fn lost_secrets(
    registry: &Registry,
    name: &DocumentName,
    current: Option<&str>,
    new: Option<&Document>,
) -> Result<Vec<Fingerprint>, StorageError> {
    let mut lost = if is_account(name) { registry.held_by(name)? } else { Vec::new() };
    if let Some(Document { content, .. }) = new {
        let (DocumentContent::Robot(new), Some(Ok(old))) = (content, current.map(Robot::parse)) else {
            return Ok(Vec::new());
        };
        if new.groups != old.groups || !new.tokens.iter().all(|token| old.tokens.contains(token)) {
            return Ok(Vec::new());
        }
        lost.retain(|secret| !new.secrets().contains(secret));
    }
    Ok(lost.iter().map(|secret| secret.named).collect())
}
