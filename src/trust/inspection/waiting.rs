//! Lets a request wait for a file that another request is reading, without blocking the lists and pages of other
//! clients.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::access::fairness::turns::Turn;

/// How many requests may have given up their turns in order to wait. Each occupies a thread of the blocking pool.
pub(super) const WAITING_MAX: usize = 32;

/// A request that may have to wait for other requests.
pub(super) struct Waiter {
    /// After this time, the request reads no file and waits for no other request.
    pub(super) deadline: Instant,
    places: Arc<Semaphore>,
    held: RefCell<Held>,
}

/// What allows a request to use a thread.
#[expect(dead_code, reason = "both are returned when they are dropped")]
enum Held {
    Turn(Option<Turn>),
    /// A place among the waiting requests. The request keeps the place until it ends, so that it does not have to wait
    /// for a second turn.
    Place(OwnedSemaphorePermit),
}

impl Waiter {
    /// Creates a waiter that holds `turn`. `places` has one permit for each request that may wait.
    pub(super) fn new(turn: Option<Turn>, places: Arc<Semaphore>, deadline: Instant) -> Self {
        Self { deadline, places, held: RefCell::new(Held::Turn(turn)) }
    }

    /// Gives up the request's turn, and returns how long the request may wait. Returns zero, and keeps the turn, if the
    /// deadline has passed or too many requests are waiting.
    pub(super) fn step_aside(&self) -> Duration {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let mut held = self.held.borrow_mut();
        if !left.is_zero() && matches!(*held, Held::Turn(_)) {
            let Ok(place) = self.places.clone().try_acquire_owned() else { return Duration::ZERO };
            *held = Held::Place(place);
        }
        left
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::super::Unread;
    use super::super::memo::Memo;
    use super::*;
    use crate::access::fairness::{Holder, PoolClient, Pools};

    fn waiter(turn: Option<Turn>, places: usize, timeout: Duration) -> Waiter {
        Waiter::new(turn, Arc::new(Semaphore::new(places)), Instant::now() + timeout)
    }

    #[tokio::test]
    async fn a_request_waits_for_another_without_its_turn_and_only_until_its_own_deadline() {
        const LONG: Duration = Duration::from_secs(600);
        let client = PoolClient { holder: Holder::Account("alice".into()), turns: Some(Pools::new().lists) };
        let mut turns = Vec::new();
        let next_turn = loop {
            let mut asked = Box::pin(client.turn());
            match futures::poll!(&mut asked) {
                std::task::Poll::Ready(turn) => turns.push(turn.unwrap()),
                std::task::Poll::Pending => break asked,
            }
        };
        let memo = Arc::new(Memo::<u8, &str>::new(1 << 20));
        let ask = |waiter: Waiter| {
            let memo = memo.clone();
            std::thread::spawn(move || memo.get(&1, &waiter, || Ok::<_, Unread>(("read again", 0))))
        };
        let (began, has_begun) = mpsc::channel();
        let (end, may_end) = mpsc::channel();
        let shared = memo.clone();
        std::thread::spawn(move || {
            shared.get(&1, &waiter(None, 1, LONG), || {
                began.send(()).unwrap();
                may_end.recv().unwrap();
                Ok::<_, Unread>(("read once", 0))
            })
        });
        has_begun.recv().unwrap();

        assert!(ask(waiter(None, 1, Duration::from_millis(10))).join().unwrap().is_err(), "its deadline has passed");
        assert!(ask(waiter(None, 0, LONG)).join().unwrap().is_err(), "too many are waiting");
        let patient = ask(waiter(turns.pop().unwrap(), 1, LONG));
        assert!(next_turn.await.is_ok());
        end.send(()).unwrap();
        assert_eq!(*patient.join().unwrap().unwrap(), "read once");
    }
}
