//! The retention rules in force. They depend on the retention documents, and on the teams of the access document.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_raft::rules::SpaceRules;
use flotilla_raft::{DocumentKind, DocumentName, Registry};
use flotilla_storage::StorageError;

use super::{DocumentError, InForce, NOW, UnreadableDocument, Versioned};
use crate::documents::Document;
use crate::documents::content::DocumentContent;
use crate::documents::delegation::{self, has_teams, is_retention};
use crate::documents::retention::RetentionRules;
use crate::documents::teams::{Paths, Teams};

/// What a change of documents does to the rules about space, which come from several documents.
pub(in crate::documents) struct SpaceChange {
    /// The rules after the change; `None` if they stay as they are.
    pub(in crate::documents) rules: Option<SpaceRules>,
    /// The revision of the last change to retention that this is based on.
    pub(in crate::documents) revision: u64,
}

type RetentionDocuments = BTreeMap<DocumentName, Result<Arc<RetentionRules>, UnreadableDocument>>;

impl InForce {
    /// The retention rules of all documents together. The time is that of the last change that concerns all
    /// repositories; [`Self::retention_changes`] has the others.
    pub(crate) fn retention(&self, registry: &Registry) -> Result<Versioned<RetentionRules>, DocumentError> {
        let revision = registry.kind_revision(DocumentKind::Retention)?;
        let default = registry.document_version(&DocumentName::default_of(DocumentKind::Retention), None)?;
        let since_ms = registry.space_rules_since_ms()?.max(default.map_or(0, |(_, version)| version.time_ms));
        Ok(Versioned { content: self.retention_with(registry, &[], &[])?.into(), revision, since_ms })
    }

    /// The teams for which retention waits until an administrator confirms their copied rules.
    pub(crate) fn paused_retention(&self, registry: &Registry) -> Result<Vec<String>, StorageError> {
        if !self.0.retention.readable(registry)?.iter().any(|rules| rules.content.is_copy()) {
            return Ok(Vec::new());
        }
        match self.retention_with(registry, &[], &[]) {
            Ok(rules) => Ok(rules.paused.into_iter().map(|team| team.name).collect()),
            // Nothing is deleted then, and that is a problem of its own.
            Err(DocumentError::Unreadable(_)) => Ok(Vec::new()),
            Err(DocumentError::Storage(error)) => Err(error),
        }
    }

    /// The paths of each named retention document, with the time at which it was last applied or deleted, in
    /// milliseconds since the Unix epoch.
    pub(crate) fn retention_changes(&self, registry: &Registry) -> Result<Vec<(Paths, u64)>, StorageError> {
        let teams = self.retention_teams(registry)?;
        let mut changes = Vec::new();
        for name in registry.document_names_of(DocumentKind::Retention)? {
            if let Some(team) = teams.get(name.name())
                && let Some((_, version)) = registry.document_version(&name, None)?
            {
                changes.push((team.paths.clone(), version.time_ms));
            }
        }
        Ok(changes)
    }

    /// The retention rules once some documents have been applied, and others deleted.
    pub(crate) fn retention_with(
        &self,
        registry: &Registry,
        new: &[Document],
        deleted: &[DocumentName],
    ) -> Result<RetentionRules, DocumentError> {
        // Without the rules of an unreadable document, tags might be deleted that it keeps.
        let all = self.retention_documents(registry, new, deleted)?.into_values().collect::<Result<Vec<_>, _>>()?;
        let teams = match self.teams_with(registry, new, deleted)? {
            Ok(teams) => teams,
            Err(unreadable) if all.iter().any(|rules| rules.part.name.is_some()) => return Err(unreadable.into()),
            Err(_) => Teams::default(),
        };
        Ok(RetentionRules::merged(&Vec::from_iter(all.iter().map(Arc::as_ref)), &teams))
    }

    /// What apply needs to know about retention for a change of documents; `None` if the change has no bearing on it.
    pub(in crate::documents) fn space_change(
        &self,
        registry: &Registry,
        new: &[Document],
        deleted: &[DocumentName],
    ) -> Result<Option<SpaceChange>, DocumentError> {
        let names = || new.iter().map(|document| &document.name).chain(deleted);
        let revision = registry.kind_revision(DocumentKind::Retention)?;
        if names().any(is_retention) {
            return Ok(Some(SpaceChange { rules: Some(self.retention_with(registry, new, deleted)?.space), revision }));
        }
        if !names().any(has_teams) {
            return Ok(None);
        }

        let before = self.retention_teams(registry)?;
        let access = self.teams_with(registry, new, deleted)?.unwrap_or_default();
        let after = delegation::of_retention(&self.retention_delegations(registry, &[], &[])?, &access);
        let terms = |teams: &Teams, name: &str| teams.get(name).map(|team| (team.paths.clone(), team.owners.is_some()));
        // The deleted documents count as well: their notice would end with their delegation.
        let stored = registry.document_names_of(DocumentKind::Retention)?;
        if stored.iter().all(|name| terms(&before, name.name()) == terms(&after, name.name())) {
            return Ok(Some(SpaceChange { rules: None, revision }));
        }
        match self.retention_with(registry, new, deleted) {
            Ok(rules) => Ok(Some(SpaceChange { rules: Some(rules.space), revision })),
            // Access must be revocable in any case. Nothing is deleted until the unreadable document is replaced.
            Err(DocumentError::Unreadable(_)) => Ok(Some(SpaceChange { rules: None, revision })),
            Err(error) => Err(error),
        }
    }

    /// The teams once some documents have been applied, and others deleted.
    pub(in crate::documents) fn teams_with(
        &self,
        registry: &Registry,
        new: &[Document],
        deleted: &[DocumentName],
    ) -> Result<Result<Teams, UnreadableDocument>, StorageError> {
        let stored = self.0.access.at(registry, NOW)?;
        let parsed = match new.iter().find(|document| has_teams(&document.name)) {
            Some(Document { content: DocumentContent::Access(rules), .. }) => Some(Ok(rules.clone())),
            _ if deleted.iter().any(has_teams) => None,
            _ => stored.iter().find(|stored| has_teams(&stored.name)).map(|stored| stored.parsed.clone()),
        };
        Ok(parsed.transpose().map(|rules| rules.map(|rules| rules.teams().clone()).unwrap_or_default()))
    }

    /// The delegations of the default retention document itself, once some documents have been applied and others deleted.
    pub(in crate::documents) fn retention_delegations(
        &self,
        registry: &Registry,
        new: &[Document],
        deleted: &[DocumentName],
    ) -> Result<Teams, StorageError> {
        let mut documents = self.retention_documents(registry, new, deleted)?;
        let default = documents.remove(&DocumentName::default_of(DocumentKind::Retention)).and_then(Result::ok);
        Ok(default.map(|rules| rules.part.teams.clone()).unwrap_or_default())
    }

    /// The delegations of retention that are in force.
    pub(in crate::documents) fn retention_teams(&self, registry: &Registry) -> Result<Teams, StorageError> {
        Ok(delegation::of_retention(&self.retention_delegations(registry, &[], &[])?, self.access(registry)?.teams()))
    }

    fn retention_documents(
        &self,
        registry: &Registry,
        new: &[Document],
        deleted: &[DocumentName],
    ) -> Result<RetentionDocuments, StorageError> {
        let stored = self.0.retention.at(registry, NOW)?;
        let mut all = BTreeMap::from_iter(stored.iter().map(|stored| (stored.name.clone(), stored.parsed.clone())));
        all.retain(|name, _| !deleted.contains(name));
        for Document { name, content, .. } in new {
            if let DocumentContent::Retention(rules) = content {
                all.insert(name.clone(), Ok(rules.clone()));
            }
        }
        Ok(all)
    }
}
