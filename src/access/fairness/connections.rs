//! The connections of the client port.
//!
//! Nobody knows whose a connection is before it has been accepted. So the port accepts a reserve beyond its limit, and
//! clients that have many connections are kept out of it: probes and all other clients always get through. A connection
//! counts towards the client of its last request, which also tells clients behind one proxy apart.

use std::collections::HashMap;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use flotilla_raft::{SHORT_ROUND, Task, Tasks};
use flotilla_storage::StorageError;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use tokio::net::TcpStream;
use tokio::sync::Notify;

use super::crowding::{self, Holding};
use super::holder::{Holder, PoolUsage};
use super::shortage::{Pool, Shortage};
use super::socket::WeakSocket;
use crate::process::blocking::blocking;

/// The most client connections at a time, without the reserve.
const CONNECTIONS_MAX: usize = 50_000;

/// How often to close connections while there are too many.
const CLOSED_EVERY: Duration = Duration::from_millis(100);

/// How often to check whether there are too many, although no new connection has reported it.
const CHECKED_EVERY: Duration = Duration::from_secs(5);

/// A connection that was opened or used more recently than this is probably about to carry a request.
const IDLE_MIN: Duration = Duration::from_millis(250);

/// For this long, a connection is not idle if the node has not got round to its request, or to the login in it.
const UNSERVED_MAX: Duration = Duration::from_secs(10);

/// The open connections. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Connections(Arc<ConnectionPool>);

struct ConnectionPool {
    limit: usize,
    table: Mutex<ConnectionTable>,
    /// The size of the table, which requests read without its lock.
    open: AtomicUsize,
    /// How many carry a request.
    busy: AtomicUsize,
    /// Notified by each new connection beyond the limit.
    crowded: Notify,
    shortage: Shortage,
}

#[derive(Default)]
struct ConnectionTable {
    seats: HashMap<u64, Arc<SeatState>>,
    pool_usage: PoolUsage,
    next: u64,
}

struct SeatState {
    socket: WeakSocket,
    /// Its holder only changes under the lock of the table, which is taken first.
    usage: Mutex<Usage>,
}

#[derive(Clone)]
struct Usage {
    holder: Holder,
    requests: usize,
    used: Instant,
    /// Whether a request has arrived and has no response yet.
    is_asking: bool,
}

/// The place of one connection in the pool, until this is dropped.
pub(crate) struct ConnectionSlot {
    pool: Arc<ConnectionPool>,
    number: u64,
    state: Arc<SeatState>,
}

/// A request on a connection, until this is dropped.
pub(crate) struct InUse {
    pool: Arc<ConnectionPool>,
    state: Arc<SeatState>,
}

impl Connections {
    /// As many as the limit of open files allows. A download needs two more files. The rest is for storage and the other
    /// ports.
    pub(super) fn new() -> Self {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 4;
        Self::up_to(usize::try_from(files).unwrap_or(usize::MAX).min(CONNECTIONS_MAX))
    }

    fn up_to(limit: usize) -> Self {
        Self(Arc::new(ConnectionPool {
            limit,
            table: Mutex::default(),
            open: AtomicUsize::new(0),
            busy: AtomicUsize::new(0),
            crowded: Notify::new(),
            shortage: Shortage::of(Pool::Connections),
        }))
    }

    /// How many connections one client may have.
    pub(crate) fn limit(&self) -> usize {
        self.0.limit
    }

    /// How many connections the port accepts.
    pub(crate) fn with_reserve(&self) -> usize {
        self.0.limit + self.0.limit / 8
    }

    pub(super) fn shortage(&self) -> &Shortage {
        &self.0.shortage
    }

    /// Counts a new connection towards its address. `None` if it is already broken.
    pub(crate) fn seat(&self, connection: &TcpStream) -> Option<ConnectionSlot> {
        Some(self.seat_socket(WeakSocket { descriptor: connection.as_raw_fd(), peer: connection.peer_addr().ok()? }))
    }

    fn seat_socket(&self, socket: WeakSocket) -> ConnectionSlot {
        let holder = Holder::Address(socket.peer.ip().to_canonical());
        let mut table = self.0.table.lock();
        table.pool_usage.add(&holder, 1);
        let state = Arc::new(SeatState {
            socket,
            usage: Mutex::new(Usage { holder, requests: 0, used: Instant::now(), is_asking: false }),
        });
        let number = table.next;
        table.next += 1;
        table.seats.insert(number, state.clone());
        self.0.open.store(table.seats.len(), Ordering::Relaxed);
        if self.0.is_crowded() {
            self.0.crowded.notify_one();
        }
        ConnectionSlot { pool: self.0.clone(), number, state }
    }

    /// Starts the task that keeps the reserve free.
    pub(crate) fn start(&self, tasks: &Tasks) {
        tasks.spawn("surplus connections", |task| self.clone().keep_reserve_free(task));
    }

    async fn keep_reserve_free(self, task: Task) {
        loop {
            if self.0.is_crowded() {
                task.begin(SHORT_ROUND);
                task.report(self.close_surplus().await);
                tokio::time::sleep(CLOSED_EVERY).await;
            } else {
                task.succeeded();
                let _ = tokio::time::timeout(CHECKED_EVERY, self.0.crowded.notified()).await;
            }
        }
    }

    async fn close_surplus(&self) -> Result<(), StorageError> {
        let this = self.clone();
        blocking(move || this.surplus(Instant::now()).iter().for_each(|(seat, seen)| seat.close(seen))).await
    }

    /// The connections to close, and how they were used when they were chosen.
    fn surplus(&self, now: Instant) -> Vec<(Arc<SeatState>, Usage)> {
        let read = |seat: &Arc<SeatState>| (seat.clone(), seat.usage.lock().clone());
        let seats: Vec<_> = self.0.table.lock().seats.values().map(read).collect();
        let open = seats.iter().map(|(_, usage)| {
            let idle = now.saturating_duration_since(usage.used);
            let idle = if usage.is_asking && idle < UNSERVED_MAX { Duration::ZERO } else { idle };
            Holding::new(&usage.holder, (usage.requests == 0).then_some(idle))
        });
        let open: Vec<_> = open.collect();
        let limit = self.0.limit;
        let half_reserve = self.0.limit / 16;
        let is_urgent = open.len() > limit + half_reserve;
        // A little more than needed, so that the next connections find room.
        let mut ended = crowding::surplus(&open, open.len().saturating_sub(limit - half_reserve), |seat, is_large| {
            seat.idle >= Some(IDLE_MIN) && (is_large || is_urgent)
        });
        // Requests of large clients are refused at the limit, so these are only ended when smaller ones need the room.
        let busy = open.iter().filter(|seat| seat.idle.is_none()).count();
        ended
            .extend(crowding::surplus(&open, busy.saturating_sub(limit + half_reserve), |seat, _| seat.idle.is_none()));
        if !ended.is_empty() {
            crowding::largest(&open).iter().for_each(|holder| self.0.shortage.note(holder));
        }
        ended.into_iter().map(|position| seats[position].clone()).collect()
    }
}

impl SeatState {
    /// Closes the connection, unless it was chosen as an idle one and a request has arrived since.
    fn close(&self, seen: &Usage) {
        let is_wanted = || {
            let has_bytes = seen.used.elapsed() < UNSERVED_MAX && self.socket.has_unread_bytes();
            let usage = self.usage.lock();
            has_bytes || usage.used != seen.used
        };
        if seen.requests > 0 || !is_wanted() {
            self.socket.shut_down();
        }
    }
}

impl ConnectionPool {
    fn is_crowded(&self) -> bool {
        self.open.load(Ordering::Relaxed) > self.limit
    }
}

impl ConnectionSlot {
    /// Takes note that a request has arrived, whose client is not known yet, or that it has its response.
    pub(crate) fn set_asking(&self, is_asking: bool) {
        let mut usage = self.state.usage.lock();
        usage.is_asking = is_asking;
        usage.used = Instant::now();
    }

    /// Begins a request of this client. `None` if requests use all connections, and it has at least its share of them.
    pub(crate) fn begin(&self, holder: &Holder) -> Option<InUse> {
        if self.state.usage.lock().holder != *holder {
            let mut table = self.pool.table.lock();
            table.pool_usage.remove(&std::mem::replace(&mut self.state.usage.lock().holder, holder.clone()), 1);
            table.pool_usage.add(holder, 1);
        }
        if self.pool.busy.load(Ordering::Relaxed) >= self.pool.limit && self.must_close() {
            return None;
        }
        self.pool.busy.fetch_add(1, Ordering::Relaxed);
        self.state.usage.lock().requests += 1;
        Some(InUse { pool: self.pool.clone(), state: self.state.clone() })
    }

    /// Whether the connection must end after its response, because it keeps others out.
    pub(crate) fn must_close(&self) -> bool {
        if !self.pool.is_crowded() {
            return false;
        }
        let holder = self.state.usage.lock().holder.clone();
        let is_large = self.pool.table.lock().pool_usage.is_large(&holder);
        if is_large {
            self.pool.shortage.note(&holder);
        }
        is_large
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut table = self.pool.table.lock();
        table.seats.remove(&self.number);
        table.pool_usage.remove(&self.state.usage.lock().holder, 1);
        self.pool.open.store(table.seats.len(), Ordering::Relaxed);
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.pool.busy.fetch_sub(1, Ordering::Relaxed);
        let mut usage = self.state.usage.lock();
        usage.requests -= 1;
        usage.used = Instant::now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account(name: &str) -> Holder {
        Holder::Account(name.into())
    }

    /// Connections through one proxy with a request of this account each. They are told apart by their port.
    fn connect(pool: &Connections, name: &str, port: u16, count: usize) -> (Vec<ConnectionSlot>, Vec<InUse>) {
        let socket = WeakSocket { descriptor: -1, peer: ([192, 0, 2, 1], port).into() };
        let seats: Vec<_> = (0..count).map(|_| pool.seat_socket(socket)).collect();
        let requests = seats.iter().filter_map(|seat| seat.begin(&account(name))).collect();
        (seats, requests)
    }

    fn closed(pool: &Connections) -> Vec<u16> {
        pool.surplus(Instant::now() + IDLE_MIN).iter().map(|(seat, _)| seat.socket.peer.port()).collect()
    }

    #[test]
    fn a_client_alone_may_use_all_connections_but_not_the_reserve() {
        let pool = Connections::up_to(32);
        let (seats, requests) = connect(&pool, "ci", 1, 32);
        assert!(requests.len() == 32 && !seats[0].must_close() && pool.shortage().problems().is_empty());
        let (more, refused) = connect(&pool, "ci", 1, 1);
        assert!(refused.is_empty() && more[0].must_close());
        let (other, served) = connect(&pool, "alice", 2, 1);
        assert!(served.len() == 1 && !other[0].must_close());
        assert_eq!(pool.shortage().problems()[0].subject, "ci (connections)");
    }

    #[test]
    fn only_a_connection_beyond_the_limit_wakes_the_task() {
        let pool = Connections::up_to(32);
        let is_woken = || futures::FutureExt::now_or_never(pool.0.crowded.notified()).is_some();
        let _held = connect(&pool, "ci", 1, 32);
        assert!(!is_woken());
        let _more = connect(&pool, "ci", 1, 1);
        assert!(is_woken());
    }

    #[test]
    fn idle_connections_of_the_client_with_the_most_are_closed() {
        let pool = Connections::up_to(32);
        let _seats = [connect(&pool, "alice", 2, 3).0, connect(&pool, "ci", 1, 30).0];
        assert_eq!(closed(&pool), [1; 3]);
    }

    #[tokio::test]
    async fn a_connection_is_not_idle_while_its_request_waits_for_the_node() -> std::io::Result<()> {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let pool = Connections::up_to(0);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let mut client = TcpStream::connect(listener.local_addr()?).await?;
        let (mut accepted, _) = listener.accept().await?;
        let seat = pool.seat(&accepted).expect("a seat");
        let close = || pool.surplus(Instant::now() + IDLE_MIN).iter().for_each(|(seat, seen)| seat.close(seen));
        client.write_u8(1).await?;
        accepted.peek(&mut [0]).await?;
        close();
        accepted.read_u8().await?;
        seat.set_asking(true);
        close();
        accepted.write_u8(2).await?;
        seat.set_asking(false);
        close();
        let mut received = Vec::new();
        client.read_to_end(&mut received).await?;
        assert_eq!(received, [2]);
        Ok(())
    }

    #[test]
    fn requests_are_only_ended_for_smaller_clients() {
        let pool = Connections::up_to(32);
        let _held = [connect(&pool, "ci", 1, 32), connect(&pool, "alice", 2, 2)];
        assert!(closed(&pool).is_empty());
        let _more = connect(&pool, "alice", 2, 2);
        assert_eq!(closed(&pool), [1; 2]);
    }
}
