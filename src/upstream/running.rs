//! Work for upstreams that runs once, however many clients wait for it, and continues if they all disconnect.

use std::collections::HashMap;
use std::sync::Arc;

use actix_web::http::StatusCode;
use futures::FutureExt as _;
use futures::future::{self, BoxFuture, Shared};
use parking_lot::Mutex;

use super::Cached;
use crate::remote::RemoteError;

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
        let key = (cached.upstream.registry().to_owned(), format!("{} {what}", cached.repository));
        let mut all = self.all.lock();
        if let Some(running) = all.get(&key) {
            return running.clone();
        }
        let of_upstream = all.keys().filter(|(registry, _)| *registry == key.0).count();
        if all.len() >= self.limit || of_upstream >= self.limit / UPSTREAM_PART {
            let message = "too many images are being looked up; try again later";
            return future::err(RemoteError::new(StatusCode::TOO_MANY_REQUESTS, message)).boxed().shared();
        }
        let (shared, own, work) = (self.all.clone(), key.clone(), work.boxed());
        let running = tokio::spawn(async move {
            let found = work.await;
            shared.lock().remove(&own);
            found
        });
        let stopped = |_| Err(RemoteError::unavailable("the request was interrupted; try again"));
        let running = running.map(move |found| found.unwrap_or_else(stopped)).boxed().shared();
        all.insert(key, running.clone());
        running
    }
}
