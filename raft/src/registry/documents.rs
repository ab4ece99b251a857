//! Documents, with their earlier versions.

use flotilla_storage::{Digest, StorageError};

use super::Registry;
use crate::cursor::Cursor;
use crate::document_kind::DocumentKind;
use crate::names::DocumentName;
use crate::records::DocumentVersion;
use crate::state_machine::keys;

impl Registry {
    /// The revision at which a document of this kind was last put or deleted; 0 if there never was one.
    pub fn kind_revision(&self, kind: DocumentKind) -> Result<u64, StorageError> {
        Ok(self.row(&keys::kind_revision(kind))?.unwrap_or(0))
    }

    /// The digest of the declared documents that were applied last; `None` if none is recorded.
    pub fn declared(&self) -> Result<Option<Digest>, StorageError> {
        self.row(&keys::declared())
    }

    /// The position up to which a hook has processed the changes; `None` if there is no such hook.
    pub fn cursor(&self, document: &DocumentName) -> Result<Option<Cursor>, StorageError> {
        self.row(&keys::cursor(document))
    }

    /// One of the blocks that apply to a manifest; `None` if the manifest is not blocked.
    pub fn blocked_by(&self, digest: &Digest) -> Result<Option<DocumentName>, StorageError> {
        Ok(self.blocks_of(digest)?.into_iter().next())
    }

    /// All blocks that apply to a manifest.
    pub fn blocks_of(&self, digest: &Digest) -> Result<Vec<DocumentName>, StorageError> {
        Ok(self.row(&keys::blocked(digest))?.unwrap_or_default())
    }

    /// The names of all documents in byte order, including deleted ones whose history is kept.
    pub fn document_names(&self) -> Result<Vec<DocumentName>, StorageError> {
        self.document_names_within(&keys::documents())
    }

    /// As [`Self::document_names`], for one kind.
    pub fn document_names_of(&self, kind: DocumentKind) -> Result<Vec<DocumentName>, StorageError> {
        self.document_names_within(&keys::documents_of(kind))
    }

    fn document_names_within(&self, range: &[u8]) -> Result<Vec<DocumentName>, StorageError> {
        let prefix = keys::documents();
        let mut names = Vec::new();
        let mut after = None;
        while let Some((key, _)) = self.stored_rows(range, after.as_deref(), 1)?.pop() {
            let name: DocumentName = keys::name_of_version(&key, prefix.len())?;
            after = Some(keys::after_versions(&prefix, name.as_str()));
            names.push(name);
        }
        Ok(names)
    }

    /// The version of a document at a revision, with the revision at which it began; `None` if the document did not
    /// exist.
    pub fn document_at(
        &self,
        name: &DocumentName,
        revision: u64,
    ) -> Result<Option<(u64, DocumentVersion)>, StorageError> {
        let version = self.document_version(name, revision.checked_add(1))?;
        Ok(version.filter(|(_, version)| version.text.is_some()))
    }

    /// The newest version of a document that began before a revision, with the revision at which it began.
    pub fn document_version(
        &self,
        name: &DocumentName,
        before: Option<u64>,
    ) -> Result<Option<(u64, DocumentVersion)>, StorageError> {
        let after = before.map(|before| keys::document_version(name, before));
        let Some((key, _)) = self.stored_rows(&keys::document(name), after.as_deref(), 1)?.pop() else {
            return Ok(None);
        };
        let revision = keys::revision_of_version(&key)?;
        // If the row has been deleted since the scan, it was too old to be kept.
        Ok(self.row(&key)?.map(|version| (revision, version)))
    }
}
