//! Work for upstreams that runs once, however many clients wait for it, and continues if they all disconnect.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use actix_web::http::StatusCode;
use futures::FutureExt as _;
use futures::future::{self, BoxFuture, Shared};
use parking_lot::Mutex;

use super::Cached;
use crate::cache::client::RemoteError;
use crate::process::request_id;

/// One upstream may use this part of the limit. A silent one must not block the others.
const UPSTREAM_PART: usize = 4;

type Awaited<T> = Shared<BoxFuture<'static, Result<T, RemoteError>>>;

/// By the registry that is asked, and by a key.
type ByKey<T> = HashMap<(String, String), Awaited<T>>;

/// The work of one kind that is in progress.
pub(super) struct RunningOnce<T> {
    all: Arc<Mutex<ByKey<T>>>,
    limit: usize,
}

impl<T: Clone + Send + Sync + 'static> RunningOnce<T> {
    pub(super) fn up_to(limit: usize) -> Self {
        Self { all: Arc::default(), limit }
    }

    /// Starts `work` for something in a repository, unless the same is already running.
    pub(super) fn start(
        &self,
        cached: &Cached,
        what: &str,
        work: impl Future<Output = Result<T, RemoteError>> + Send + 'static,
    ) -> Awaited<T> {
        self.start_as((cached.upstream.registry().to_owned(), format!("{} {what}", cached.repository)), work)
    }

    fn start_as(
        &self,
        key: (String, String),
        work: impl Future<Output = Result<T, RemoteError>> + Send + 'static,
    ) -> Awaited<T> {
        let mut all = self.all.lock();
        if let Some(running) = all.get(&key) {
            return running.clone();
        }
        let of_upstream = all.keys().filter(|(registry, _)| *registry == key.0).count();
        if all.len() >= self.limit || of_upstream >= self.limit / UPSTREAM_PART {
            let message = "too many images are being looked up; try again later";
            return future::err(RemoteError::new(StatusCode::TOO_MANY_REQUESTS, message)).boxed().shared();
        }
        let shared = self.all.clone();
        let own = key.clone();
        let work = work.boxed();
        let running = tokio::spawn(request_id::keep(async move {
            // After a panic, the next request must be able to begin again.
            let found = AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|_| Err(RemoteError::panicked()));
            shared.lock().remove(&own);
            found
        }));
        let stopped = |_| Err(RemoteError::unavailable("the request was interrupted; try again"));
        let running = running.map(move |found| found.unwrap_or_else(stopped)).boxed().shared();
        all.insert(key, running.clone());
        running
    }
}

#[cfg(test)]
mod tests {
    use actix_web::ResponseError as _;

    use super::*;

    #[tokio::test]
    async fn work_that_has_panicked_is_answered_with_500_and_can_be_started_again() {
        let running = RunningOnce::<u8>::up_to(8);
        let key = || ("hub".to_owned(), "app v1".to_owned());
        let error = running.start_as(key(), async { panic!("on purpose") }).await.unwrap_err();
        assert_eq!(crate::http::error::HttpError::from(error).status_code(), StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(running.start_as(key(), async { Ok(7) }).await.unwrap(), 7);
    }
}
