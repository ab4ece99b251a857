//! The upload sessions of this node: found by id and repository, limited in number and memory, and ended when they
//! expire.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{RepositoryName, Tasks, actor};
use parking_lot::Mutex;
use uuid::Uuid;

use super::session::{Session, UploadError};
use super::{Uploads, upload_id};
use crate::http::memory::Budget;

/// The most memory for all sessions together, in bytes. Beyond that, bytes are written to files at once.
const MEMORY_MAX: usize = 16 * 1024 * 1024;

/// How often to look for expired sessions and copies.
const SWEEP_EVERY: Duration = Duration::from_secs(15);

/// A client that continues its upload does so within this time. A stopping node does not wait longer than that.
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// The sessions that this node owns.
pub(super) struct Sessions {
    table: Mutex<HashMap<Uuid, Arc<Session>>>,
    memory: Budget,
}

impl Default for Sessions {
    fn default() -> Self {
        Self { table: Mutex::default(), memory: Budget::new(MEMORY_MAX) }
    }
}

/// Ends the session without bytes that has been idle for the longest time. Thousands of these can be opened in seconds,
/// and would block pushes until they expire.
fn make_room(table: &mut HashMap<Uuid, Arc<Session>>) -> bool {
    let empty = table.values().filter(|session| session.offset() == 0 && !session.is_busy());
    let oldest = empty.min_by_key(|session| session.touched()).cloned();
    oldest.is_some_and(|oldest| oldest.end_if_empty() && table.remove(&oldest.id()).is_some())
}

/// An upload session for a single request. Once this is dropped, the session can no longer be found, but a finish that
/// is in progress continues.
pub(crate) struct OneRequest(pub(crate) Arc<Session>);

impl Drop for OneRequest {
    fn drop(&mut self) {
        self.0.uploads().close_session(self.0.id());
    }
}

impl Uploads {
    /// The number of open sessions.
    pub(crate) fn len(&self) -> usize {
        self.sessions.table.lock().len()
    }

    /// Opens an upload session. If there are too many, ends the oldest one without bytes.
    ///
    /// # Errors
    /// Too many sessions are open, and all of them have bytes.
    pub(crate) fn open_session(&self, repository: &RepositoryName) -> Result<Arc<Session>, UploadError> {
        let mut table = self.sessions.table.lock();
        if table.len() >= self.blobs.config().max_uploads && !make_room(&mut table) {
            return Err(UploadError::TooMany);
        }
        let id = upload_id::new(self.blobs.consensus().node_id());
        let session = Session::new(self.clone(), id, repository.clone(), self.sessions.memory.clone());
        let session = Arc::new(session);
        table.insert(id, Arc::clone(&session));
        Ok(session)
    }

    /// Finds an open session of this node. A session of another repository or client counts as unknown.
    ///
    /// # Errors
    /// `Unknown`.
    pub(crate) fn find_session(&self, repository: &RepositoryName, id: Uuid) -> Result<Arc<Session>, UploadError> {
        let table = self.sessions.table.lock();
        let is_own =
            |session: &&Arc<Session>| session.repository() == repository && *session.actor() == actor::current();
        let session = table.get(&id).filter(is_own);
        session.cloned().ok_or(UploadError::Unknown)
    }

    /// Whether a client has used a session of this node in the last few seconds.
    pub(crate) fn is_uploaded_to(&self) -> bool {
        let table = self.sessions.table.lock();
        table.values().any(|session| session.idle() < PAUSE_MAX)
    }

    /// Whether a session with this id is open here.
    pub(crate) fn has_session(&self, id: Uuid) -> bool {
        self.sessions.table.lock().contains_key(&id)
    }

    /// Removes a session that was finished or cancelled.
    pub(super) fn close_session(&self, id: Uuid) {
        self.sessions.table.lock().remove(&id);
    }

    /// Starts the task that ends expired sessions and copies.
    pub(crate) fn start(&self, tasks: &Tasks) {
        let pause = SWEEP_EVERY.min(self.blobs.config().upload_ttl / 2).max(Duration::from_millis(100));
        tasks.every("expired uploads", pause, self, |uploads| async move {
            uploads.sweep_sessions();
            uploads.blobs.copies().expire(uploads.blobs.copy_stall());
            anyhow::Ok(())
        });
    }

    fn sweep_sessions(&self) {
        let limit = self.blobs.config().upload_ttl;
        let mut table = self.sessions.table.lock();
        let before = table.len();
        table.retain(|_, session| session.is_busy() || session.idle() < limit);
        let (ended, open) = (before - table.len(), table.len());
        if ended > 0 {
            tracing::info!(ended, open, "ended expired upload sessions");
        }
    }
}
