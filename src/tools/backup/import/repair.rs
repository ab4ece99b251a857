//! `flotilla import --repair`: uploads the bytes that the registry lists but has lost, and changes nothing else.

use std::collections::HashMap;

use anyhow::ensure;
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use futures::{StreamExt as _, stream};
use reqwest::{Method, StatusCode};

use super::blob_schedule::{BlobSize, PushedBlob};
use super::options::Import;
use super::provider::Provider;
use super::source::{ImportSource, Unavailable, name_of};
use super::window::PUSHES;
use crate::api::images::{ImageManifest, ListedContent};
use crate::client::api::{self, Failure, GaveUp};
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::oci::restore::Restore;
use crate::tools::backup::listing::list_images;
use crate::tools::backup::missing::Missing;
use crate::tools::backup::store::Archive;
use crate::values::text::counted;

impl Import {
    /// Returns how many manifests were repaired. Any export may have the bytes, so no index is read.
    pub(super) async fn repair(&self, archive: Archive, missing: &Missing) -> anyhow::Result<usize> {
        let offered = archive.blobs().await?;
        ensure!(!offered.is_empty(), "{archive} has no blobs: name exactly the place that `flotilla export` was given");
        let provider = Provider::Archive(archive, offered.into_keys().collect());
        let source = &ImportSource { is_repair: true, ..ImportSource::new(provider, missing) };
        self.check_url().await?;

        let mut blobs = HashMap::new();
        let mut manifests = 0;
        list_images(&self.node, None, &self.repository, ListedContent::Images, async |page| {
            for manifest in page.manifests {
                blobs.extend(manifest.blobs.iter().map(|blob| (blob.digest, manifest.repository.clone())));
                if manifest.content.is_none() {
                    let name = name_of(&(manifest.repository.clone(), manifest.digest), &[]);
                    let repaired = missing.or_note(name, self.repair_manifest(source, manifest).await);
                    manifests += usize::from(repaired.is_some());
                }
            }
            Ok(())
        })
        .await?;

        let repair =
            async |(digest, repository)| (self.repair_blob(source, &repository, &digest).await, digest, repository);
        let progress = ProgressBar::start("checked", Amount::Count(blobs.len() as u64, "blob"));
        let mut results = stream::iter(blobs).map(repair).buffer_unordered(PUSHES).inspect(|_| progress.add(1));
        let mut blobs = 0;
        while let Some((result, digest, repository)) = results.next().await {
            match result {
                Ok(was_lost) => blobs += usize::from(was_lost),
                Err(error) if error.is::<GaveUp>() && source.has_ended(&repository, &error).await => return Err(error),
                Err(error) => missing.note(format_args!("the lost blob {digest} of {repository}"), &error),
            }
        }
        let verb = if self.dry_run { "This would repair" } else { "Repaired" };
        self.console.say(&format!("{verb} {} and {}.", counted(blobs, "blob"), counted(manifests, "manifest")));
        self.console.say(
            "This covers the losses that the nodes have noticed. To find all, let `flotilla scrub run` finish first.",
        );
        Ok(manifests)
    }

    async fn repair_manifest(&self, source: &ImportSource, manifest: ImageManifest) -> anyhow::Result<()> {
        let ImageManifest { repository, digest, media_type, fetched, .. } = manifest;
        let bytes = source.provider.manifest(&repository, &digest).await?;
        // It may have been deleted since it was listed.
        if self.dry_run || self.is_missing(&format!("/v2/{repository}/manifests/{digest}")).await? {
            return Ok(());
        }
        let terms = Restore { is_fetched: fetched == Some(true), is_partial: true, time_ms: None };
        self.put_manifest(source, &(repository, digest), &media_type, bytes, terms).await
    }

    /// Returns whether the blob was lost.
    async fn repair_blob(
        &self,
        source: &ImportSource,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> anyhow::Result<bool> {
        let path = format!("/v2/{repository}/blobs/{digest}");
        let is_lost = api::with_retries(async || {
            let head = self.node.open(Method::HEAD, &path, |request| request.timeout(api::RETRY_TIMEOUT));
            let response = head.await.map_err(|error| Failure::Temporary(error.context(Unavailable)))?;
            if response.status() == StatusCode::NOT_FOUND {
                return Ok(true);
            }
            api::succeeded(response).await.map(|_| false)
        });
        if !is_lost.await? {
            return Ok(false);
        }
        let pushed = match self.dry_run {
            true if source.provider.may_have(digest) => PushedBlob::Uploaded,
            true => PushedBlob::Nowhere,
            false => self.push_blob(source, repository, digest, BlobSize::Large).await?,
        };
        ensure!(pushed != PushedBlob::Nowhere, "{} does not have it either: push its image again", source.provider);
        Ok(pushed == PushedBlob::Uploaded)
    }

    async fn is_missing(&self, path: &str) -> anyhow::Result<bool> {
        let response = self.node.open(Method::GET, path, |request| request.timeout(api::RETRY_TIMEOUT)).await?;
        Ok(response.status() == StatusCode::NOT_FOUND)
    }
}
