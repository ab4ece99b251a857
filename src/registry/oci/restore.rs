//! Requests of `flotilla import` that put back what an export recorded, even where no client could push it.

use actix_web::HttpRequest;

use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::request::{client, query};

/// An administrator's request with `?restore=true`. It may write to the repository of an upstream.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Restore {
    /// `fetched=true`: the manifest came from an upstream, so it may be evicted.
    pub(crate) is_fetched: bool,
    /// `partial=true`: the exported repository did not hold everything that the manifest names.
    pub(crate) is_partial: bool,
    /// `time_ms=…`: the request is part of a restore of the cluster, and this is the original time of its content.
    pub(crate) time_ms: Option<u64>,
}

impl Restore {
    /// Reads the restore parameters of a request. Returns `None` for an ordinary push. An import by a user who is not
    /// an administrator is an ordinary push, so such users may import whatever they may push.
    ///
    /// # Errors
    /// 500 if the client was not identified.
    pub(crate) fn of(request: &HttpRequest) -> Result<Option<Self>, HttpError> {
        let is_set = |name| query(request, name).is_some_and(|value| value == "true");
        if !is_set("restore") || !client(request)?.may(Permission::Admin, None) {
            return Ok(None);
        }
        let time_ms = query(request, "time_ms").and_then(|text| text.parse().ok());
        Ok(Some(Self { is_fetched: is_set("fetched"), is_partial: is_set("partial"), time_ms }))
    }

    /// Appends the restore parameters to the query of a path.
    pub(crate) fn added_to(self, path: &str) -> String {
        let separator = if path.contains('?') { '&' } else { '?' };
        let fetched = if self.is_fetched { "&fetched=true" } else { "" };
        let partial = if self.is_partial { "&partial=true" } else { "" };
        let time = self.time_ms.map(|time_ms| format!("&time_ms={time_ms}")).unwrap_or_default();
        format!("{path}{separator}restore=true{fetched}{partial}{time}")
    }
}
