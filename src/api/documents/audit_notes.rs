//! Tells the audit log which documents a request changes.

use actix_web::HttpRequest;
use flotilla_raft::WholeState as _;
use flotilla_raft::{DocumentKind, DocumentName, Registry};
use flotilla_storage::StorageError;

use super::{ChangedDocument, DocumentResult};
use crate::access::audit::{AccountEffects, AuditOperation, AuditVerb};
use crate::documents::Document;
use crate::http::operations::OperationNotes;
use crate::node::Node;
use crate::process::blocking::blocking;

/// Notes the documents that a request brings or deletes, in case it is refused or fails.
pub(super) fn sent(request: &HttpRequest, documents: &[Document], deleted: &[DocumentName]) {
    let applied = documents.iter().map(|document| AuditOperation::new(AuditVerb::ApplyDocument, &document.name));
    let deleted = deleted.iter().map(|name| AuditOperation::new(AuditVerb::DeleteDocument, name));
    OperationNotes::of(request).set(applied.chain(deleted));
}

/// Notes that a request rolls a document back.
pub(in crate::api) fn rollback(request: &HttpRequest, name: &DocumentName, revision: u64) {
    let operation = AuditOperation::new(AuditVerb::RollBackDocument, name);
    OperationNotes::of(request).set([AuditOperation { to_revision: Some(revision), ..operation }]);
}

/// Notes what has become of the documents of a request.
pub(in crate::api) async fn results(node: &Node, request: &HttpRequest, changes: &[ChangedDocument]) {
    let notes = OperationNotes::of(request);
    let to_revision = notes.rollback_revision();
    let mut operations = Vec::new();
    let mut accounts = Vec::new();
    for change in changes {
        let verb = match change.result {
            DocumentResult::Skipped if change.revokes_secrets => AuditVerb::EndSecrets,
            DocumentResult::Unchanged | DocumentResult::Skipped => continue,
            _ if to_revision.is_some() => AuditVerb::RollBackDocument,
            DocumentResult::Created => AuditVerb::CreateDocument,
            DocumentResult::Changed => AuditVerb::ChangeDocument,
            DocumentResult::Deleted => AuditVerb::DeleteDocument,
        };
        if matches!(change.document.kind(), DocumentKind::Robot | DocumentKind::User) && !notes.is_dry_run() {
            let before = if change.result.is_made() { change.revision.saturating_sub(1) } else { change.revision };
            accounts.push(ChangedAccount {
                position: operations.len(),
                name: change.document.clone(),
                revisions: [before, change.revision],
            });
        }
        let to_revision = if change.result.is_made() { to_revision } else { None };
        operations.push(AuditOperation { to_revision, ..AuditOperation::new(verb, &change.document) });
    }
    if operations.is_empty() {
        operations.push(AuditOperation::unnamed(AuditVerb::KeepDocuments));
    }
    notes.set(operations.clone());
    if accounts.is_empty() {
        return;
    }

    let registry = node.consensus.registry().clone();
    let with_details = blocking(move || {
        for account in accounts {
            account.describe(&registry, &mut operations)?;
        }
        Ok::<_, StorageError>(operations)
    });
    match with_details.await {
        Ok(Ok(operations)) => notes.set(operations),
        _ => tracing::warn!(
            "cannot read changed accounts, so the audit log will not mention their tokens and passwords, or show this to owners"
        ),
    }
}

struct ChangedAccount {
    /// Its place among the operations.
    position: usize,
    name: DocumentName,
    /// Just before the change, and after it.
    revisions: [u64; 2],
}

impl ChangedAccount {
    /// Adds the teams of a robot to its operation, and appends what happened to tokens or the password. Does blocking I/O.
    fn describe(&self, registry: &Registry, operations: &mut Vec<AuditOperation>) -> Result<(), StorageError> {
        let before = self.text_at(registry, self.revisions[0])?;
        let after = self.text_at(registry, self.revisions[1])?;
        let AccountEffects { teams, verbs } = AccountEffects::between(&self.name, before.as_deref(), after.as_deref());
        for verb in verbs {
            operations.push(AuditOperation { teams: teams.clone(), ..AuditOperation::new(verb, &self.name) });
        }
        operations[self.position].teams = teams;
        Ok(())
    }

    fn text_at(&self, registry: &Registry, revision: u64) -> Result<Option<String>, StorageError> {
        Ok(registry.document_at(&self.name, revision)?.and_then(|(_, version)| version.text))
    }
}
