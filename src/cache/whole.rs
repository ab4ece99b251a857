//! Whole images, for operators and reviews: stores one before any client asks for it, or finds out what it consists of.

use std::collections::HashSet;

use flotilla_raft::{DocumentKind, RepositoryName, WholeState as _};
use flotilla_storage::Digest;

use super::{Cached, Fetcher};
use crate::cache::client::RemoteError;
use crate::process::blocking::blocking;
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::image::{Companion, Descent, Manifest, Platform};
use crate::registry::oci::extract::Reference;

/// The most manifests of one image that are fetched. An upstream could nest indexes without end.
const MANIFESTS_MAX: usize = 1000;

/// The most indexes inside one image that are fetched for a review.
const NESTED_MAX: usize = 16;

impl Fetcher {
    /// Stores the indexes inside an image that is here, if there are blocks. Otherwise, a review would not see a blocked
    /// manifest in one of them. Returns why one of them could not be read, if that is so.
    pub(super) async fn store_nested_indexes(
        &self,
        cached: &Cached,
        reference: &str,
    ) -> Result<Option<String>, RemoteError> {
        let consensus = &self.0.consensus;
        let registry = self.0.consensus.registry();
        // Without a quorum, the review has a warning anyway.
        if registry.kind_revision(DocumentKind::Block)? == 0 || !consensus.is_in_touch() {
            return Ok(None);
        }
        // Another node may have stored it a moment ago.
        let _ = consensus.read_barrier().await;
        let mut descent = Descent::new(match Reference::parse(reference) {
            Ok(Reference::Digest(digest)) => Some(digest),
            Ok(Reference::Tag(tag)) => registry.tag(&cached.repository, &tag)?.map(|record| record.digest),
            Err(_) => None,
        });
        let mut asked = HashSet::new();
        let mut unread = None;
        while let Some(digest) = descent.next() {
            if registry.manifest(&cached.repository, &digest)?.is_none_or(|record| record.manifests.is_empty()) {
                continue;
            }
            let index = self.document(cached, &digest).await?;
            for entry in index.manifests.iter().filter(|entry| entry.is_nested_index()) {
                if !asked.insert(entry.digest) {
                    continue;
                }
                if asked.len() > NESTED_MAX {
                    return Ok(Some(format!("it has more than {NESTED_MAX} nested indexes")));
                }
                // One that cannot be read must not hide the others.
                match self.kept(cached, &Reference::Digest(entry.digest)).await {
                    Ok(_) => descent.add([entry.digest]),
                    // Nobody can pull what is gone, and a blocked index is denied.
                    Err(error) if error.is_missing() || registry.blocked_by(&entry.digest)?.is_some() => {}
                    Err(error) => unread = Some(error.to_string()),
                }
            }
        }
        Ok(unread)
    }

    /// Stores an image with all layers of these platforms, and its signatures. Does nothing if its repository has no upstream.
    ///
    /// # Errors
    /// Fetching from the upstream fails. What was stored until then stays.
    pub(crate) async fn store_image(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        platforms: &[Platform],
    ) -> Result<(), RemoteError> {
        let Some(cached) = self.cached(repository)? else { return Ok(()) };
        let (digest, _) = self.kept(&cached, reference).await?;
        let mut descent = Descent::new([digest]);
        let mut blobs = Vec::new();
        while let Some(next) = descent.next() {
            blobs.extend(self.kept(&cached, &Reference::Digest(next)).await?.1.blobs);
            descent.add(self.document(&cached, &next).await?.entries_for(platforms).map(|entry| entry.digest));
            if descent.added() > MANIFESTS_MAX {
                return Err(RemoteError::invalid(format!("the image has more than {MANIFESTS_MAX} manifests")));
            }
        }
        self.keep_blobs(&cached, blobs).await?;
        if self.wants_signatures()? { self.signatures_of_image(&cached, digest).await } else { Ok(()) }
    }

    /// Stores an image with all platforms and attachments. Returns its digest, and why attachments may be missing; `None` if its
    /// repository has no upstream.
    ///
    /// # Errors
    /// A part of the image itself cannot be fetched. What was stored until then stays.
    pub(crate) async fn store_whole(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Option<(Digest, Option<RemoteError>)>, RemoteError> {
        let Some(cached) = self.cached(repository)? else { return Ok(None) };
        let (image, _) = self.kept(&cached, reference).await?;
        let mut subjects = Descent::new(self.store_tree(&cached, &Reference::Digest(image)).await?);
        let mut stored = 0;
        let mut failure = None;
        while failure.is_none()
            && let Some(subject) = subjects.next()
        {
            // It may have been signed since it was last pulled.
            self.forget_referrers(&cached, subject);
            let referrers = self.list(&cached, Some(subject)).await;
            let digests = referrers.names.iter().filter_map(|name| name.parse().ok());
            let mut attachments: Vec<Reference> = digests.map(Reference::Digest).collect();
            // cosign's tags are for images, and each costs a request.
            let is_attachment =
                self.0.consensus.registry().manifest(repository, &subject)?.is_some_and(|it| it.subject.is_some());
            if !is_attachment {
                let kinds = [Companion::Signatures, Companion::Attestations, Companion::Sbom];
                attachments.extend(kinds.into_iter().filter_map(|kind| kind.tag(&subject)).map(Reference::Tag));
            }

            failure.clone_from(&referrers.error);
            for attachment in attachments {
                stored += 1;
                if let Reference::Tag(tag) = &attachment {
                    self.forget_tag(&cached, tag.clone());
                }
                match self.store_tree(&cached, &attachment).await {
                    Ok(_) if stored > MANIFESTS_MAX => failure = Some(RemoteError::invalid("there are too many")),
                    Ok(manifests) if matches!(attachment, Reference::Digest(_)) => subjects.add(manifests),
                    Ok(_) => {}
                    Err(error) if error.is_missing() => {}
                    Err(error) => failure = Some(error),
                }
                if failure.is_some() {
                    break;
                }
            }
        }
        let of_signers = self.signatures_of_signers(&cached, image).await;
        // Other nodes may have stored the blobs.
        self.0.consensus.read_barrier().await.map_err(|error| RemoteError::unavailable(error.to_string()))?;
        Ok(Some((image, failure.or(of_signers.err()))))
    }

    /// Stores a manifest and all below it, with their blobs. Returns their digests.
    async fn store_tree(&self, cached: &Cached, reference: &Reference) -> Result<Vec<Digest>, RemoteError> {
        let mut descent = Descent::new([self.kept(cached, reference).await?.0]);
        let mut stored = Vec::new();
        while let Some(next) = descent.next() {
            let (_, record) = self.kept(cached, &Reference::Digest(next)).await?;
            descent.add(record.manifests);
            if descent.added() > MANIFESTS_MAX {
                return Err(RemoteError::invalid(format!("the image has more than {MANIFESTS_MAX} manifests")));
            }
            self.keep_blobs(cached, record.blobs).await?;
            stored.push(next);
        }
        Ok(stored)
    }

    async fn keep_blobs(&self, cached: &Cached, blobs: Vec<Digest>) -> Result<(), RemoteError> {
        let progress = ProgressBar::start("fetched", Amount::Count(blobs.len() as u64, "blob"));
        for blob in blobs {
            self.keep_blob(cached, blob).await?;
            progress.add(1);
        }
        Ok(())
    }

    /// The manifest that the upstream of a repository has for a reference now; `None` if it has none, or if there is no upstream.
    /// Stores nothing.
    pub(crate) async fn manifest_at_upstream(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Option<(Digest, Manifest)>, RemoteError> {
        let Some(cached) = self.cached(repository)? else { return Ok(None) };
        let found = match self.remote(&cached)?.manifest(reference).await {
            Err(error) if error.is_missing() => return Ok(None),
            found => found?,
        };
        Ok(Some((found.digest, blocking(move || Manifest::read(&found.body)).await?)))
    }
}
