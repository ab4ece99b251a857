//! Requests to Harbor's own API, version 2.0.

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::RemoteError;
use super::response::{ANSWER_MAX, read};
use super::sending::RemoteClient;
use crate::documents::upstreams::Upstream;
use crate::process::outgoing::header;

/// The largest page of a list, in bytes. Each artifact comes with the configuration of its image.
const PAGE_BYTES: usize = 64 << 20;

/// A page of one of Harbor's lists.
pub(crate) struct HarborPage<T> {
    pub(crate) items: Vec<T>,
    /// The number of items on all pages, if Harbor says it.
    pub(crate) total: Option<usize>,
}

impl RemoteClient {
    /// Whether a registry is Harbor 2 or later.
    ///
    /// # Errors
    /// That is not known, because it does not answer at the moment.
    pub(crate) async fn is_harbor(&self, upstream: &Upstream) -> Result<bool, RemoteError> {
        let get = async |path: &str| read(self.get_outside(upstream, path, None).await?, upstream, ANSWER_MAX).await;
        let (ping, info) = futures::future::join(get("/api/v2.0/ping"), get("/api/v2.0/systeminfo")).await;
        for body in [ping, info] {
            let body = match body {
                Err(error) if error.is_temporary() => return Err(error),
                body => body.unwrap_or_default(),
            };
            let info: Value = serde_json::from_slice(&body).unwrap_or_default();
            if body.trim_ascii() == b"Pong"
                || info == "Pong"
                || info.get("auth_mode").or(info.get("harbor_version")).is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Reads a path outside the Distribution API. The credentials are those for `image`.
    pub(crate) async fn get_json<T: DeserializeOwned>(
        &self,
        upstream: &Upstream,
        path: &str,
        image: &str,
    ) -> Result<T, RemoteError> {
        let body = read(self.get_outside(upstream, path, Some(image)).await?, upstream, PAGE_BYTES).await?;
        serde_json::from_slice(&body).map_err(|error| RemoteError::invalid(format!("{path} is damaged: {error}")))
    }

    /// Reads a page at a path below `/api/v2.0/`. The credentials are those for `image`.
    pub(crate) async fn harbor_page<T: DeserializeOwned>(
        &self,
        upstream: &Upstream,
        path: &str,
        image: &str,
    ) -> Result<HarborPage<T>, RemoteError> {
        let answer = self.get_outside(upstream, &format!("/api/v2.0/{path}"), Some(image)).await?;
        let total = header(&answer, "x-total-count");
        let items: Option<Vec<T>> = serde_json::from_slice(&read(answer, upstream, PAGE_BYTES).await?)
            .map_err(|error| RemoteError::invalid(format!("a list of {} is damaged: {error}", upstream.registry())))?;
        Ok(HarborPage { items: items.unwrap_or_default(), total })
    }
}
