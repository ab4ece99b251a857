//! Remembers which clients have filled a pool, and reports them as problems.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::holder::Holder;
use crate::process::problems::{Problem, ProblemKind};

/// How long a shortage counts as a problem.
const REMEMBERED: Duration = Duration::from_secs(10 * 60);

/// The most clients that are remembered for one pool.
const HOLDERS_MAX: usize = 5;

/// Something that all clients of a node share.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Pool {
    Connections,
    Uploads,
    Lists,
    Watchers,
    AuditLog,
}

impl Pool {
    /// Its name, what happened to the client, and what helps if the client does nothing wrong.
    fn texts(self) -> [&'static str; 3] {
        match self {
            Self::Connections => [
                "connections",
                "has the most connections and the node is at its limit, so some of them were closed",
                "raise the limit of open files, or add nodes",
            ],
            Self::Uploads => [
                "uploads",
                "has the most open uploads and the node is at its limit, so some of them were ended or refused",
                "raise `max_uploads` and the limit of open files",
            ],
            Self::Lists => [
                "lists",
                "asks for more lists and pages than the node can produce, so they were delayed or refused",
                "give the node more processors",
            ],
            Self::Watchers => [
                "watchers",
                "has the most watchers and the node is at its limit, so some of them were ended or refused",
                "let it watch patterns instead of single repositories",
            ],
            Self::AuditLog => [
                "audit log",
                "fills the audit log, so its oldest records were deleted before `audit.max_age`",
                "raise `audit.max_size`",
            ],
        }
    }
}

/// The clients that have lately had to give way in one pool. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Shortage {
    pool: Pool,
    recent: Arc<Mutex<HashMap<Holder, Instant>>>,
}

impl Shortage {
    /// Starts without any.
    pub(crate) fn of(pool: Pool) -> Self {
        Self { pool, recent: Arc::default() }
    }

    /// Takes note that a client had to give way. The first ones stay, so that changing clients do not fill the log.
    pub(crate) fn note(&self, holder: &Holder) {
        let mut recent = self.recent.lock();
        if recent.len() < HOLDERS_MAX || recent.contains_key(holder) {
            recent.insert(holder.clone(), Instant::now());
        }
    }

    /// One problem for each of them.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let [pool, what, otherwise] = self.pool.texts();
        let mut recent = self.recent.lock();
        recent.retain(|_, noted| noted.elapsed() < REMEMBERED);
        let problem = |holder| {
            let remedy = format!("Check that client for a loop. If its load is intended, {otherwise}");
            Problem::new(ProblemKind::ClientOverShare, format!("{holder} ({pool})"), format!("{holder} {what}"), remedy)
        };
        recent.keys().map(problem).collect()
    }
}
