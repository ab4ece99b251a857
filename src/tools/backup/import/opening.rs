//! Opens the source of an import, chooses an export, and lists what is wanted of it.

use std::collections::HashSet;
use std::path::Path;

use anyhow::{Context as _, ensure};
use flotilla_raft::RepositoryName;
use flotilla_raft::restore::BackupId;
use flotilla_raft::rules::glob;

use super::documents::ArchivedDocuments;
use super::options::Import;
use super::provider::Provider;
use super::source::{ImportSource, RestoredExport};
use crate::tools::backup::cache_notes;
use crate::tools::backup::catalog::{Catalog, choices};
use crate::tools::backup::layout::{Descriptor, Destination, INDEX, PART, WantedImage};
use crate::tools::backup::missing::Missing;
use crate::tools::backup::other_registry::OtherRegistry;
use crate::tools::backup::store::Archive;
use crate::values::url::without_login;

/// What an import is to copy.
pub(super) struct ImportPlan {
    pub(super) source: ImportSource,
    pub(super) images: Vec<WantedImage>,
    pub(super) documents: ArchivedDocuments,
    /// Whether the source is the export of a whole registry.
    pub(super) is_whole: bool,
}

impl Import {
    /// Opens another registry, without listing it yet.
    pub(super) fn open_registry(&self, missing: &Missing) -> anyhow::Result<ImportPlan> {
        ensure!(self.into.is_none(), "--into only works with archives: images from another registry keep their names");
        let other = OtherRegistry::open(&self.archive, self.credentials.clone(), missing.clone(), self.console)?;
        let source = ImportSource::new(Provider::Registry(Box::new(other)), missing);
        Ok(ImportPlan { source, images: Vec::new(), documents: ArchivedDocuments::default(), is_whole: false })
    }

    pub(super) fn open_archive(&self) -> anyhow::Result<Archive> {
        ensure!(
            self.archive.contains("://") || Path::new(&self.archive).is_dir(),
            "there is no directory {}. For a registry, use a URL that begins with https://",
            without_login(&self.archive)
        );
        Archive::open(&self.archive)
    }

    /// Reads the export that the options name. By default, that is the `unfinished` one of a restore, or else the newest.
    pub(super) async fn read_archive(
        &self,
        archive: Archive,
        catalog: &Catalog,
        unfinished: Option<&BackupId>,
        missing: &Missing,
    ) -> anyhow::Result<ImportPlan> {
        ensure!(
            !catalog.is_empty(),
            "{archive} is not an archive: it has no {INDEX}. Name exactly the place that `flotilla export` was given"
        );
        catalog.damaged.values().for_each(|error| self.console.warn(&format!("warning: {error:#}")));
        let is_default = self.branch.is_none() && self.revision.is_none();
        let chosen = match catalog.newest(|id| Some(id) == unfinished).pop() {
            Some(export) if is_default => Some(export),
            _ if is_default && catalog.is_foreign => None,
            _ => Some(catalog.choose(&archive, self.branch.as_deref(), self.revision)?),
        };
        if let Some(chosen) = chosen {
            self.check_choice(catalog, &chosen.id, unfinished)?;
        }
        let index = archive.index(chosen.map_or(INDEX, |export| &export.path)).await?;
        let export = match chosen {
            Some(chosen) if self.into.is_none() => Some(RestoredExport::of(&archive, &index, chosen.id.clone()).await),
            _ => None,
        };
        let documents = ArchivedDocuments::read(&archive, &index, self.everything, self.console).await?;
        let notes = cache_notes::read(&archive, &index, self.console).await?;
        let is_whole = export.is_some()
            && !catalog.has_images_elsewhere
            && index.annotations.get(PART).is_none_or(|part| part == "**");

        let blobs = archive.blobs().await?.into_keys().collect();
        let mut source = ImportSource { export, ..ImportSource::new(Provider::Archive(archive, blobs), missing) };
        if chosen.is_some()
            && let Some(created_ms) = index.created_ms()
        {
            source.made_ms = created_ms;
        }
        let images = self.wanted_images(&source, index.manifests)?;
        source.cache_notes = cache_notes::for_import(notes, &images, self.everything);
        Ok(ImportPlan { source, images, documents, is_whole })
    }

    /// Refuses an export that is probably not the one that was meant, or warns about it.
    fn check_choice(&self, catalog: &Catalog, chosen: &BackupId, unfinished: Option<&BackupId>) -> anyhow::Result<()> {
        let revision = chosen.revision;
        // Somebody may have taken images out of it.
        ensure!(
            self.everything || self.revision.is_some() || !catalog.damaged.contains_key(INDEX),
            "{INDEX} is damaged or was edited. To import the whole export instead, add --revision {revision}"
        );
        let tips = catalog.tips();
        if Some(chosen) == unfinished {
            if tips.iter().all(|tip| tip.id != *chosen) {
                self.console.warn(&format!(
                    "warning: this only completes the restore of revision {revision}. For the newest export, import again with {}",
                    choices(&tips)
                ));
            }
        } else if self.if_awaited && !self.rehearsal {
            // The option may have stayed in Git since the last disaster.
            let successors = Vec::from_iter(tips.into_iter().filter(|tip| tip.ancestors().contains(chosen)));
            ensure!(
                successors.is_empty(),
                "revision {revision} has been restored before, and there are newer backups: choose {}, or use --restore",
                choices(&successors)
            );
        }
        Ok(())
    }

    fn wanted_images(&self, source: &ImportSource, entries: Vec<Descriptor>) -> anyhow::Result<Vec<WantedImage>> {
        let wanted = glob(&self.repository).with_context(|| format!("{} is not a valid pattern", self.repository))?;
        let mut images = Vec::new();
        let mut repositories = HashSet::<RepositoryName>::new();
        for image in entries.into_iter().filter(Descriptor::is_manifest) {
            let to = self.reference(&image)?;
            if wanted.is_match(to.repository.as_str()) {
                repositories.extend(image.repository());
                source.media_types.lock().insert(image.digest, image.media_type.clone());
                images.push((to, Some(image)));
            }
        }
        ensure!(
            self.into.is_none() || repositories.len() < 2,
            "{} has images of {} repositories, so they cannot all be imported into one",
            source.provider,
            repositories.len()
        );
        Ok(images)
    }

    /// Where an image belongs.
    pub(super) fn reference(&self, image: &Descriptor) -> anyhow::Result<Destination> {
        let name = image.reference();
        let found = name.and_then(Destination::parse);
        let Some(repository) = self.into.clone() else {
            return found.with_context(|| {
                format!("{} names no repository: choose one with --into", name.unwrap_or("an image in the archive"))
            });
        };
        // Other tools may add the name of a registry.
        let last = || name?.rsplit(':').next()?.parse().ok();
        let tag = found.map_or_else(last, |found| found.tag);
        Ok(Destination { repository, tag })
    }
}
