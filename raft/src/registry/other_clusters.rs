//! What other Kubernetes clusters have reported.

use flotilla_storage::StorageError;

use super::Registry;
use crate::names::DocumentName;
use crate::other_clusters::{ReportHead, ReportedImage};
use crate::state_machine::keys;

impl Registry {
    /// The report heads of all clusters that a document declares, even if this release cannot read that document.
    pub fn report_heads(&self) -> Result<Vec<(DocumentName, ReportHead)>, StorageError> {
        let prefix = keys::report_heads();
        let mut heads = Vec::new();
        self.each_row(&prefix, |key, stored| {
            let name = keys::text_after(key, prefix.len())?;
            if let Some(head) = self.scanned::<ReportHead>(key, stored)? {
                heads.push((name, head));
            }
            Ok(())
        })?;
        Ok(heads)
    }

    /// The entries in the report of a cluster.
    pub fn reported_images(&self, cluster: &DocumentName) -> Result<Vec<ReportedImage>, StorageError> {
        let mut entries = Vec::new();
        for bucket in 0..=u8::MAX {
            if let Some(images) = self.row::<Vec<ReportedImage>>(&keys::reported(cluster, bucket))? {
                entries.extend(images);
            }
        }
        Ok(entries)
    }

    /// The revision at which all clusters were last asked for a report; 0 if never.
    pub fn reports_requested(&self) -> Result<u64, StorageError> {
        Ok(self.row(&keys::reports_requested())?.unwrap_or(0))
    }
}
