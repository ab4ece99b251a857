//! One result of an expensive question to the API server, which all callers share.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::FAILURE_LIFETIME;

/// How long a result counts as recent after it has arrived.
const RECENT_FOR: Duration = Duration::from_secs(10);

/// From how long on a question is too expensive to be asked again for each command.
const EXPENSIVE: Duration = Duration::from_secs(1);

/// Which results a caller accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Age {
    /// A result that is on its way, or that arrived within [`RECENT_FOR`].
    Recent,
    /// Only a result for which the API server is asked after the call.
    New,
    /// A new result where that is cheap, so that a command sees the pod that was created just before it. Otherwise a
    /// recent result.
    NewIfCheap,
}

impl Age {
    /// Whether a caller that came at `called` takes the result of an attempt, as long as that is recent.
    fn accepts(self, called: Instant, began: Instant, ended: Instant) -> bool {
        began >= called || self == Self::Recent || (self == Self::NewIfCheap && ended - began >= EXPENSIVE)
    }
}

/// The last result, or the one that is on its way. The question is never asked twice at the same time.
pub(super) struct Recent<T>(Mutex<Option<Attempt<T>>>);

struct Attempt<T> {
    began: Instant,
    outcome: Awaited<T>,
}

type Awaited<T> = watch::Receiver<Option<(Result<Arc<T>, String>, Instant)>>;

impl<T> Default for Recent<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Send + Sync + 'static> Recent<T> {
    /// Returns a result of this age. `ask` runs in a task of its own, so it continues if the caller stops waiting.
    ///
    /// # Errors
    /// That of `ask`, for whichever caller it ran. It is repeated for [`FAILURE_LIFETIME`].
    pub(super) async fn get<F>(&self, age: Age, ask: impl Fn() -> F) -> anyhow::Result<Arc<T>>
    where
        F: Future<Output = anyhow::Result<T>> + Send + 'static,
    {
        let called = Instant::now();
        loop {
            let (began, mut outcome) = self.join_or_begin(age, called, &ask);
            let ended = outcome.wait_for(Option::is_some).await.ok().and_then(|ended| ended.clone());
            let (value, ended) = ended.context("the request was aborted")?;
            let value = value.map_err(|reason| anyhow!(reason))?;
            if age.accepts(called, began, ended) {
                return Ok(value);
            }
        }
    }

    fn join_or_begin<F>(&self, age: Age, called: Instant, ask: impl Fn() -> F) -> (Instant, Awaited<T>)
    where
        F: Future<Output = anyhow::Result<T>> + Send + 'static,
    {
        let mut last = self.0.lock();
        if let Some(Attempt { began, outcome }) = &*last {
            let is_running = outcome.has_changed().is_ok();
            let counts = match &*outcome.borrow() {
                None => is_running,
                Some((Err(_), ended)) => ended.elapsed() < FAILURE_LIFETIME,
                Some((Ok(_), ended)) => ended.elapsed() < RECENT_FOR && age.accepts(called, *began, *ended),
            };
            if counts {
                return (*began, outcome.clone());
            }
        }
        let began = Instant::now();
        let asked = ask();
        let (sender, outcome) = watch::channel(None);
        tokio::spawn(async move {
            let result = asked.await.map(Arc::new).map_err(|error| format!("{error:#}"));
            sender.send_replace(Some((result, Instant::now())));
        });
        *last = Some(Attempt { began, outcome: outcome.clone() });
        (began, outcome)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// Returns the number of the attempt that has answered.
    async fn get(recent: &Recent<u32>, attempts: &AtomicU32, age: Age) -> u32 {
        let ask = || std::future::ready(Ok(attempts.fetch_add(1, Ordering::Relaxed) + 1));
        *recent.get(age, ask).await.expect("a number")
    }

    #[tokio::test]
    async fn callers_that_need_a_new_result_share_the_attempt_after_the_one_that_is_running() {
        let recent = Recent::default();
        let attempts = AtomicU32::new(0);
        let ages = [Age::Recent, Age::New, Age::Recent, Age::New];
        let numbers = futures::future::join_all(ages.map(|age| get(&recent, &attempts, age))).await;
        assert_eq!(numbers, [1, 2, 1, 2]);
        assert_eq!(get(&recent, &attempts, Age::Recent).await, 2);
        assert_eq!(get(&recent, &attempts, Age::New).await, 3);
    }

    #[test]
    fn a_command_only_takes_an_earlier_result_that_was_expensive() {
        let began = Instant::now();
        let takes = |began, took| Age::NewIfCheap.accepts(began + 2 * EXPENSIVE, began, began + took);
        assert!(takes(began, EXPENSIVE) && !takes(began, EXPENSIVE / 2));
    }

    #[tokio::test]
    async fn a_failure_is_shared_and_every_outcome_expires() {
        let recent = Recent::default();
        let attempts = AtomicU32::new(0);
        let ended_before = |time: Duration, result: Result<Arc<u32>, String>| {
            let began = Instant::now() - time;
            *recent.0.lock() = Some(Attempt { began, outcome: watch::channel(Some((result, began))).1 });
        };
        assert!(recent.get(Age::Recent, || async { Err(anyhow!("busy")) }).await.is_err());
        assert_eq!(recent.get(Age::New, || async { Ok(0) }).await.expect_err("shared").to_string(), "busy");
        ended_before(FAILURE_LIFETIME, Err("busy".to_owned()));
        assert_eq!(get(&recent, &attempts, Age::Recent).await, 1);
        ended_before(RECENT_FOR, Ok(Arc::new(0)));
        assert_eq!(get(&recent, &attempts, Age::Recent).await, 2);
    }
}
