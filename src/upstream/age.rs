//! How long an upstream has had an image. New ones can be held back, because malicious images are usually found within
//! days (`min_age`).

use std::time::{Duration, SystemTime};

use actix_web::http::StatusCode;
use actix_web::http::header::HttpDate;
use flotilla_storage::Digest;
use reqwest::header::LAST_MODIFIED;
use reqwest::{Method, Response};
use serde::Deserialize;

use super::client::read;
use super::{Cached, Fetcher, UpstreamError};
use crate::timestamp;

/// The largest configuration of an image and the largest manifest that are read for a date, in bytes.
const DATED_BYTES: usize = 4 << 20;

/// The most parts of an artifact, and images of an index, whose dates are read.
const DATED_MAX: usize = 20;

/// The parts of a manifest or an index that lead to a date.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Dated {
    manifests: Vec<Part>,
    config: Option<Part>,
    layers: Vec<Part>,
}

#[derive(Deserialize)]
struct Part {
    digest: Digest,
}

/// The configuration of an image.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    created: Option<String>,
    rootfs: RootFs,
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
        digest: Digest,
        manifest: &str,
        previous: &[Digest],
    ) -> Result<(), UpstreamError> {
        if cached.upstream.min_age.is_zero() {
            return Ok(());
        }
        let dated: Dated = serde_json::from_str(manifest).unwrap_or_default();
        let (mut newest, mut undated) = (None, None);
        for image in dated.manifests.iter().filter(|image| !previous.contains(&image.digest)).take(DATED_MAX) {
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
            None if !dated.manifests.iter().any(|image| previous.contains(&image.digest)) && undated.is_some() => {
                return undated.map_or(Ok(()), Err);
            }
            // An index with fewer images than before.
            None if !dated.manifests.is_empty() => return Ok(()),
            None => self.uploaded(cached, dated).await?,
        };
        self.0.manifests.uploaded.insert((cached.repository.clone(), digest), uploaded);
        old_enough(cached, uploaded)
    }

    /// As [`Fetcher::check_age`], if the manifest has been checked before.
    pub(super) fn check_known_age(&self, cached: &Cached, digest: &Digest) -> Result<(), UpstreamError> {
        let known = self.0.manifests.uploaded.get(&(cached.repository.clone(), *digest));
        known.map_or(Ok(()), |uploaded| old_enough(cached, uploaded))
    }

    async fn uploaded_image(&self, cached: &Cached, digest: &Digest) -> Result<SystemTime, UpstreamError> {
        let image = self.request(Method::GET, cached, &format!("manifests/{digest}")).await?;
        let image = read(image, DATED_BYTES).await.map_err(unreadable)?;
        self.uploaded(cached, serde_json::from_slice(&image).unwrap_or_default()).await
    }

    /// When the newest part was uploaded.
    async fn uploaded(&self, cached: &Cached, dated: Dated) -> Result<SystemTime, UpstreamError> {
        let unknown = || {
            let registry = cached.upstream.registry();
            let message = format!("cannot find out how long {registry} has had this image, which min_age requires");
            UpstreamError::new(StatusCode::FORBIDDEN, message)
        };
        let config = dated.config.ok_or_else(unknown)?;
        let answer = self.request(Method::GET, cached, &format!("blobs/{}", config.digest)).await?;
        let mut newest = modified(&answer);
        let config: Config =
            serde_json::from_slice(&read(answer, DATED_BYTES).await.map_err(unreadable)?).unwrap_or_default();
        // The configuration of an image contains the digests of its layers, so its date is enough.
        if !dated.layers.is_empty() && config.rootfs.diff_ids.len() == dated.layers.len() {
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
        for layer in dated.layers {
            let answer = self.request(Method::GET, cached, &format!("blobs/{}", layer.digest)).await?;
            newest = newest.max(Some(modified(&answer).ok_or_else(unknown)?));
        }
        newest.ok_or_else(unknown)
    }
}

fn modified(answer: &Response) -> Option<SystemTime> {
    let modified: HttpDate = answer.headers().get(LAST_MODIFIED)?.to_str().ok()?.parse().ok()?;
    Some(modified.into())
}

fn unreadable(error: anyhow::Error) -> UpstreamError {
    UpstreamError::unavailable(format!("cannot find out the age of the image: {error:#}"))
}

fn old_enough(cached: &Cached, uploaded: SystemTime) -> Result<(), UpstreamError> {
    let (age, min_age) = (uploaded.elapsed().unwrap_or_default(), cached.upstream.min_age);
    if age >= min_age {
        return Ok(());
    }
    let (registry, age) = (cached.upstream.registry(), timestamp::duration(Duration::from_secs(age.as_secs())));
    let min_age = timestamp::duration(min_age);
    let message = format!("this image has only been at {registry} for {age}, but min_age is {min_age}");
    Err(UpstreamError::new(StatusCode::FORBIDDEN, message))
}
