//! Waiting for a condition, with a deadline.

use std::time::{Duration, Instant};

use anyhow::anyhow;

/// The shortest and the longest pause between two probes.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Asks `probe` again and again until it has an answer; an error that says `what` did not come after `within`.
pub async fn until<T>(within: Duration, what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> anyhow::Result<T> {
    let mut attempts = Attempts::begin(within, what);
    loop {
        match probe().await {
            Some(answer) => return Ok(answer),
            None => attempts.pause_after(anyhow!("no answer")).await?,
        }
    }
}

/// [`until`] for a probe that can say why it is not satisfied: the last reason becomes part of the error.
pub async fn until_ok<T>(
    within: Duration,
    what: &str,
    mut probe: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut attempts = Attempts::begin(within, what);
    loop {
        match probe().await {
            Ok(answer) => return Ok(answer),
            Err(reason) => attempts.pause_after(reason).await?,
        }
    }
}

/// [`until_ok`] for a probe that is too expensive to be repeated fifty times a second.
pub async fn with_retries<T>(
    within: Duration,
    what: &str,
    mut probe: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    until_ok(within, what, async || {
        let answer = probe().await;
        if answer.is_err() {
            tokio::time::sleep(10 * PAUSE_MIN).await;
        }
        answer
    })
    .await
}

/// The probes for one condition.
struct Attempts<'a> {
    what: &'a str,
    within: Duration,
    first_began: Instant,
    last_began: Instant,
}

impl<'a> Attempts<'a> {
    fn begin(within: Duration, what: &'a str) -> Self {
        Self { what, within, first_began: Instant::now(), last_began: Instant::now() }
    }

    /// Waits for the time of the next probe, or fails with `reason` after the deadline.
    async fn pause_after(&mut self, reason: anyhow::Error) -> anyhow::Result<()> {
        let waited = self.first_began.elapsed();
        if waited > self.within {
            return Err(reason.context(format!("not within {:?}: {}", self.within, self.what)));
        }
        // A probe that runs a command would otherwise keep a processor busy. The answer is at most a tenth late.
        let pause = (10 * self.last_began.elapsed()).min(waited / 10);
        tokio::time::sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX)).await;
        self.last_began = Instant::now();
        Ok(())
    }
}
