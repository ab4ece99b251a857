//! Shares out what all clients of a node use, so that the client that causes a shortage is the one that pays.
//!
//! Everything in a pool counts towards a [`Holder`]. A holder that is alone may use the whole pool. Under pressure, the one
//! that has the most gives way: it loses what it keeps without using it ([`crowding`]), or it waits ([`turns`]). Each
//! pool reports that holder through its [`Shortage`].

pub(crate) mod connections;
pub(crate) mod crowding;
mod holder;
pub(crate) mod pace;
mod shortage;
mod socket;
pub(crate) mod turns;
pub(crate) mod watchers;

pub(crate) use holder::{Holder, PoolUsage};
pub(crate) use shortage::{Pool, Shortage};

use crate::process::problems::Problem;
use connections::Connections;
use turns::{Refused, Turn, Turns};
use watchers::Watchers;

tokio::task_local! {
    static CURRENT: PoolClient;
}

/// The pools of the client port. Uploads and the audit log keep their own. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Pools {
    pub(crate) connections: Connections,
    pub(crate) lists: Turns,
    pub(crate) watchers: Watchers,
}

impl Pools {
    /// Pools that suit the processors of this machine and the limit of open files.
    pub(crate) fn new() -> Self {
        let connections = Connections::new();
        Self { watchers: Watchers::within(connections.limit()), lists: Turns::for_processors(), connections }
    }

    /// One problem for each client that has lately filled a pool.
    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        let pools = [self.connections.shortage(), self.lists.shortage(), &self.watchers.shortage];
        pools.map(Shortage::problems).into_iter().flatten()
    }
}

/// The client of a request, as the pools see it.
#[derive(Clone)]
pub(crate) struct PoolClient {
    pub(crate) holder: Holder,
    /// Where its blocking work waits. `None` for pulls and pushes, which never wait for lists.
    pub(crate) turns: Option<Turns>,
}

impl PoolClient {
    /// The client that this task works for; `None` outside of a request on the client port.
    pub(crate) fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// Runs `work` for this client.
    pub(crate) fn scope<T>(self, work: impl Future<Output = T>) -> impl Future<Output = T> {
        CURRENT.scope(self, work)
    }

    /// Waits until it may do work that blocks. It must not ask for a second turn while it has one.
    ///
    /// # Errors
    /// It has waited for too long, or too many are waiting.
    pub(crate) async fn turn(&self) -> Result<Option<Turn>, Refused> {
        match &self.turns {
            Some(turns) => turns.take(&self.holder).await.map(Some),
            None => Ok(None),
        }
    }
}

/// Runs work that must not be refused, because the request has already changed something.
pub(crate) async fn without_turns<T>(work: impl Future<Output = T>) -> T {
    match PoolClient::current() {
        Some(pool_client) => PoolClient { turns: None, ..pool_client }.scope(work).await,
        None => work.await,
    }
}

/// [`PoolClient::turn`] for the client that this task works for, if there is one.
pub(crate) async fn turn() -> Result<Option<Turn>, Refused> {
    match PoolClient::current() {
        Some(pool_client) => pool_client.turn().await,
        None => Ok(None),
    }
}
