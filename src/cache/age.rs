//! How long an upstream has had an image. New ones can be held back, because malicious images are usually found within
//! days (`min_age`).

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use actix_web::http::StatusCode;
use flotilla_storage::Digest;
use serde::Deserialize;

use super::{Cached, Fetcher};
use crate::cache::client::RemoteError;
use crate::process::blocking::blocking;
use crate::registry::image::{Descent, Manifest};
use crate::registry::oci::extract::Reference;
use crate::values::timestamp;

/// The largest configuration of an image that is read for a date, in bytes.
const DATED_BYTES: usize = 4 << 20;

/// The most parts of an artifact, and images of an index, whose dates are read.
const DATED_MAX: usize = 20;

/// The configuration of an image.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    created: Option<String>,
    rootfs: Option<RootFs>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RootFs {
    diff_ids: Vec<serde::de::IgnoredAny>,
}

impl Fetcher {
    /// Checks that the upstream has had an image for long enough; of an index, all images that its previous version does
    /// not have.
    ///
    /// # Errors
    /// It is too new, or its age is not known. Then clients get 403.
    pub(super) async fn check_age(
        &self,
        cached: &Cached,
        reference: &Reference,
        digest: Digest,
        manifest: &Manifest,
        previous: &[Digest],
    ) -> Result<(), RemoteError> {
        if cached.upstream.min_age.is_zero() {
            return Ok(());
        }
        // They have no date, and their image was old enough.
        if self.is_statement(cached, reference, digest, manifest).await? {
            return Ok(());
        }
        let attestations: HashSet<Digest> = manifest.attestations().map(|(attestation, _)| attestation).collect();
        let images: Vec<_> = manifest.manifests.iter().filter(|image| !attestations.contains(&image.digest)).collect();
        let mut newest = None;
        let mut undated = None;
        for image in images.iter().filter(|image| !previous.contains(&image.digest)).take(DATED_MAX) {
            match self.uploaded_image(cached, &image.digest).await {
                Ok(uploaded) => newest = newest.max(Some(uploaded)),
                Err(problem) if problem.is_temporary() => return Err(problem),
                // A platform that the upstream does not have, or a record of how the image was built. If a client pulls it,
                // it is checked separately.
                Err(problem) => undated = Some(problem),
            }
        }
        let uploaded = match newest {
            Some(newest) => newest,
            None if !images.iter().any(|image| previous.contains(&image.digest)) && undated.is_some() => {
                return undated.map_or(Ok(()), Err);
            }
            // An index with fewer images than before.
            None if !images.is_empty() => return Ok(()),
            None => self.uploaded(cached, manifest).await?,
        };
        self.0.manifests.uploaded.insert((cached.repository.clone(), digest), uploaded);
        old_enough(cached, uploaded)
    }

    /// As [`Fetcher::check_age`], if the manifest has been checked before.
    pub(super) fn check_known_age(&self, cached: &Cached, digest: &Digest) -> Result<(), RemoteError> {
        let known = self.0.manifests.uploaded.get(&(cached.repository.clone(), *digest));
        known.map_or(Ok(()), |uploaded| old_enough(cached, uploaded))
    }

    async fn uploaded_image(&self, cached: &Cached, digest: &Digest) -> Result<SystemTime, RemoteError> {
        let mut descent = Descent::new([*digest]);
        let mut newest = None;
        for _ in 0..DATED_MAX {
            let Some(digest) = descent.next() else { break };
            let body = self.remote(cached)?.manifest(&Reference::Digest(digest)).await?.body;
            let manifest = blocking(move || Manifest::read(&body)).await?;
            let added = descent.added();
            descent.add(manifest.manifests.iter().filter(|entry| entry.attested().is_none()).map(|entry| entry.digest));
            if descent.added() == added {
                newest = newest.max(Some(self.uploaded(cached, &manifest).await?));
            }
        }
        newest.ok_or_else(|| unknown_age(cached))
    }

    /// When the newest part was uploaded.
    async fn uploaded(&self, cached: &Cached, dated: &Manifest) -> Result<SystemTime, RemoteError> {
        let unknown = || unknown_age(cached);
        let config = dated.config.as_ref().ok_or_else(unknown)?;
        let answer = self.remote(cached)?.blob(&config.digest, 0).await?;
        let mut newest = answer.modified;
        let config: Config =
            serde_json::from_slice(&answer.read(&cached.upstream, DATED_BYTES).await?).unwrap_or_default();
        // The configuration of an image contains the digests of its layers, so its date is enough.
        if !dated.layers.is_empty() && config.rootfs.is_some_and(|rootfs| rootfs.diff_ids.len() == dated.layers.len()) {
            // Without its time zone, because ages are days.
            let created = || match config.created.as_ref()?.get(..19)? {
                // Some tools write the year 1 instead of omitting the date.
                text if text < "1970" => Some(SystemTime::UNIX_EPOCH),
                text => humantime::parse_rfc3339_weak(text).ok(),
            };
            return newest.or_else(created).ok_or_else(unknown);
        }
        if dated.layers.len() > DATED_MAX {
            return Err(unknown());
        }
        for layer in &dated.layers {
            let answer = self.remote(cached)?.blob(&layer.digest, 0).await?;
            newest = newest.max(Some(answer.modified.ok_or_else(unknown)?));
        }
        newest.ok_or_else(unknown)
    }
}

fn unknown_age(cached: &Cached) -> RemoteError {
    let registry = cached.upstream.registry();
    let message = format!("cannot find out how long {registry} has had this image, which min_age requires");
    RemoteError::new(StatusCode::FORBIDDEN, message)
}

fn old_enough(cached: &Cached, uploaded: SystemTime) -> Result<(), RemoteError> {
    let age = uploaded.elapsed().unwrap_or_default();
    let min_age = cached.upstream.min_age;
    if age >= min_age {
        return Ok(());
    }
    let registry = cached.upstream.registry();
    let age = timestamp::duration(Duration::from_secs(age.as_secs()));
    let min_age = timestamp::duration(min_age);
    let message = format!("this image has only been at {registry} for {age}, but min_age is {min_age}");
    Err(RemoteError::new(StatusCode::FORBIDDEN, message))
}
