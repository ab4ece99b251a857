//! Lets clients take turns at work that keeps a processor busy: lists, pages, searches, and making room for an upload.
//!
//! A turn only covers the work itself. A request that waits for a quorum or an upstream holds none.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::holder::{Holder, PoolUsage};
use super::shortage::{Pool, Shortage};

/// Further turns for clients that have none, so that slow requests of others do not hold them up.
const RESERVE: usize = 8;

/// The most requests that wait.
const WAITING_MAX: usize = 20_000;

/// How long a request waits, and from which delay on its client is reported.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const NOTICEABLE: Duration = Duration::from_secs(2);

/// A request got no turn.
#[derive(Debug, thiserror::Error)]
#[error("too many lists and pages are in progress; send fewer at a time, or try again later")]
pub(crate) struct Refused;

/// The turns of a node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Turns(Arc<TurnPool>);

struct TurnPool {
    limit: usize,
    queues: Mutex<Queues>,
    shortage: Shortage,
}

#[derive(Default)]
struct Queues {
    running: PoolUsage,
    /// The requests of each client that has some. A client goes to the back when it gets a turn.
    waiting: VecDeque<(Holder, VecDeque<oneshot::Sender<Turn>>)>,
    count: usize,
}

/// The permission to work, until this is dropped.
pub(crate) struct Turn {
    /// `None` if it has been returned.
    turns: Option<Turns>,
    holder: Holder,
}

impl Turns {
    /// Two for each processor, which keeps them busy while a turn is handed on.
    pub(super) fn for_processors() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self::up_to(2 * processors, Shortage::of(Pool::Lists))
    }

    /// Gives `limit` turns at a time, and reports to `shortage` who causes long waits.
    pub(crate) fn up_to(limit: usize, shortage: Shortage) -> Self {
        Self(Arc::new(TurnPool { limit, queues: Mutex::default(), shortage }))
    }

    pub(super) fn shortage(&self) -> &Shortage {
        &self.0.shortage
    }

    /// Waits for a turn. The next one goes to the client that has the fewest.
    pub(crate) async fn take(&self, holder: &Holder) -> Result<Turn, Refused> {
        let given = {
            let mut queues = self.0.queues.lock();
            if queues.may_start(holder, self.0.limit) {
                queues.running.add(holder, 1);
                return Ok(Turn { turns: Some(self.clone()), holder: holder.clone() });
            }
            queues.join(holder)
        };
        let began = Instant::now();
        let turn = tokio::time::timeout(WAIT_TIMEOUT, given).await.ok().and_then(Result::ok);
        if turn.is_none() || began.elapsed() >= NOTICEABLE {
            self.0.queues.lock().longest().iter().for_each(|(holder, _)| self.0.shortage.note(holder));
        }
        turn.ok_or(Refused)
    }

    /// Passes a turn that has ended to the next request that still waits.
    fn hand_on(&self, mut ended: Holder) {
        loop {
            let Some((holder, request)) = self.0.queues.lock().next(&ended, self.0.limit) else { return };
            let Err(mut unwanted) = request.send(Turn { turns: Some(self.clone()), holder }) else { return };
            unwanted.turns = None;
            ended = unwanted.holder.clone();
        }
    }
}

impl Queues {
    fn may_start(&self, holder: &Holder, limit: usize) -> bool {
        self.running.total() < limit + if self.running.of(holder) == 0 { RESERVE } else { 0 }
    }

    /// Adds a request. If there are too many, refuses the last one of the client that has the most.
    fn join(&mut self, holder: &Holder) -> oneshot::Receiver<Turn> {
        let (request, given) = oneshot::channel();
        match self.waiting.iter_mut().find(|(known, _)| known == holder) {
            Some((_, requests)) => requests.push_back(request),
            None => self.waiting.push_back((holder.clone(), [request].into())),
        }
        self.count += 1;
        if self.count > WAITING_MAX {
            self.longest().and_then(|(_, requests)| requests.pop_back());
            self.waiting.retain(|(_, requests)| !requests.is_empty());
            self.count -= 1;
        }
        given
    }

    fn longest(&mut self) -> Option<&mut (Holder, VecDeque<oneshot::Sender<Turn>>)> {
        self.waiting.iter_mut().max_by_key(|(_, requests)| requests.len())
    }

    /// Ends a turn, and begins the next one if there is room for it.
    fn next(&mut self, ended: &Holder, limit: usize) -> Option<(Holder, oneshot::Sender<Turn>)> {
        self.running.remove(ended, 1);
        let running = || self.waiting.iter().map(|(holder, _)| self.running.of(holder)).enumerate();
        let (position, _) =
            running().find(|(_, turns)| *turns == 0).or_else(|| running().min_by_key(|(_, turns)| *turns))?;
        if !self.may_start(&self.waiting[position].0, limit) {
            return None;
        }
        let (holder, mut requests) = self.waiting.remove(position)?;
        let request = requests.pop_front()?;
        if !requests.is_empty() {
            self.waiting.push_back((holder.clone(), requests));
        }
        self.count -= 1;
        self.running.add(&holder, 1);
        Some((holder, request))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(turns) = self.turns.take() {
            turns.hand_on(self.holder.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::LocalBoxFuture;

    use super::*;

    fn ask<'a>(turns: &'a Turns, name: &str) -> LocalBoxFuture<'a, Result<Turn, Refused>> {
        let holder = Holder::Account(name.into());
        tokio::task::unconstrained(async move { turns.take(&holder).await }).boxed_local()
    }

    fn at_once(turns: &Turns, name: &str) -> Turn {
        ask(turns, name).now_or_never().expect("no wait").expect("a turn")
    }

    fn waiting<'a>(turns: &'a Turns, name: &str) -> LocalBoxFuture<'a, Result<Turn, Refused>> {
        let mut asked = ask(turns, name);
        assert!((&mut asked).now_or_never().is_none(), "{name} did not wait");
        asked
    }

    #[tokio::test]
    async fn the_client_with_the_fewest_turns_gets_the_next_one() {
        let turns = Turns::up_to(4, Shortage::of(Pool::Lists));
        let mut of_ci: Vec<_> = (0..4).map(|_| at_once(&turns, "ci")).collect();
        let mut earlier = waiting(&turns, "ci");
        let _reserved = at_once(&turns, "alice");
        let later = waiting(&turns, "alice");
        of_ci.truncate(2);
        let given = later.now_or_never().expect("no wait").expect("a turn");
        assert!((&mut earlier).now_or_never().is_none());
        drop(given);
        assert!(earlier.now_or_never().is_some_and(|turn| turn.is_ok()));
    }

    #[tokio::test]
    async fn the_reserve_is_bounded_and_requests_that_left_are_passed_over() {
        let turns = Turns::up_to(1, Shortage::of(Pool::Lists));
        let mut held: Vec<_> = (0..=RESERVE).map(|number| at_once(&turns, &number.to_string())).collect();
        drop(waiting(&turns, "gone"));
        let last = waiting(&turns, "alice");
        held.pop();
        assert!(last.now_or_never().is_some_and(|turn| turn.is_ok()));
        held.clear();
        assert_eq!(turns.0.queues.lock().running.total(), 0);
    }

    #[tokio::test]
    async fn a_full_queue_refuses_the_client_with_the_most_requests() {
        let turns = Turns::up_to(1, Shortage::of(Pool::Lists));
        let _held = [at_once(&turns, "ci"), at_once(&turns, "alice")];
        let mut of_ci: Vec<_> = (0..WAITING_MAX).map(|_| waiting(&turns, "ci")).collect();
        let _other = waiting(&turns, "alice");
        assert!(of_ci.pop().expect("the last").now_or_never().is_some_and(|turn| turn.is_err()));
        assert_eq!(turns.shortage().problems()[0].subject, "ci (lists)");
    }
}
