//! Reads the files of a Helm chart, within the memory and the time of a request.

use std::sync::Arc;

use flotilla_storage::Digest;

use super::{Examiner, Unread};
use crate::registry::view::{Handout, Item, Purpose, Repository};
use crate::trust::helm::{ARCHIVE_TYPE, HelmFiles};

/// The largest archive that is read, in bytes. Kubernetes cannot store the release of a chart of more than 1 MiB.
const ARCHIVE_MAX: u64 = 4 << 20;

/// The memory for reading an archive, as a multiple of its size. It is unpacked as a stream.
const ARCHIVE_MEMORY: usize = 4;

/// The memory for parsing a README, in bytes. It does not depend on the size of the archive.
const README_MEMORY: u64 = 32 << 20;

impl Examiner {
    /// The README and the values of the chart with this manifest. `purpose` says what the caller does with them.
    ///
    /// # Errors
    /// Why the files cannot be read, in words that follow "because".
    pub(crate) fn helm_files(
        &self,
        repository: &Repository,
        chart: Digest,
        purpose: Purpose,
    ) -> Result<Arc<HelmFiles>, String> {
        self.read_helm_files(repository, chart, purpose).map_err(|Unread(reason)| reason)
    }

    fn read_helm_files(
        &self,
        repository: &Repository,
        chart: Digest,
        purpose: Purpose,
    ) -> Result<Arc<HelmFiles>, Unread> {
        let because = |reason: &str| Unread(reason.to_owned());
        // The view is asked before the memo, which all repositories and clients share.
        if repository.content(Item::Manifest(chart), Purpose::Describe)?.and_then(Handout::granted).is_none() {
            return Err(because("the chart is blocked or was deleted"));
        }
        let manifest = self.manifest(repository.name(), &chart)?.unwrap_or_default();
        let layer = manifest.layers.iter().find(|layer| layer.media_type == ARCHIVE_TYPE);
        let archive = layer.ok_or_else(|| because("the chart has no archive"))?.digest;
        if repository.content(Item::Blob(archive), purpose)?.is_none() {
            return Err(because("the chart's archive is not stored here"));
        }
        self.shared.helm_files.get(&archive, &self.waiter, || {
            let factor = ARCHIVE_MEMORY + (README_MEMORY / self.size(repository.name(), &archive)?.max(1)) as usize;
            let files = self.with_blob(repository.name(), &archive, ARCHIVE_MAX, factor, HelmFiles::read)?;
            let files = files.ok_or_else(|| because("the chart's archive is too large"))?;
            let bytes = files.bytes();
            Ok((files, bytes))
        })
    }
}
