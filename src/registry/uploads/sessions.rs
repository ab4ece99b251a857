//! The upload sessions of this node: found by id and repository, limited in number, memory and open files, and ended
//! when they expire or their room is needed.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_raft::{RepositoryName, Tasks, actor};
use flotilla_storage::StorageError;
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use rustix::process::{Resource, getrlimit};
use uuid::Uuid;

use super::session::{Session, SessionContent, UploadError};
use super::{Uploads, upload_id};
use crate::access::fairness::crowding::{self, Holding, PAUSE_MAX};
use crate::access::fairness::turns::Turns;
use crate::access::fairness::{Holder, Pool, Shortage};
use crate::http::memory::Budget;

/// The most memory for all sessions together, in bytes. Beyond that, bytes are written to files at once.
const MEMORY_MAX: usize = 16 * 1024 * 1024;

/// How often to look for expired sessions and copies.
const SWEEP_EVERY: Duration = Duration::from_secs(15);

/// The shortest pause between two searches for expired sessions, however short the configured timeouts are.
const SWEEP_PAUSE_MIN: Duration = Duration::from_millis(100);

/// For how many sessions a node remembers which other node has taken them over.
const MOVED_MAX: usize = 10_000;

/// The sessions that this node owns.
pub(super) struct Sessions {
    table: Mutex<HashMap<Uuid, Arc<Session>>>,
    /// The new ids of sessions that other nodes have taken over, for clients that keep using the first one.
    moved: Cache<Uuid, Uuid>,
    memory: Budget,
    /// Whether bytes were refused for lack of space since the last sweep.
    was_disk_full: AtomicBool,
    /// For new sessions while the table is full.
    turns: Turns,
    shortage: Shortage,
}

impl Default for Sessions {
    fn default() -> Self {
        let shortage = Shortage::of(Pool::Uploads);
        Self {
            table: Mutex::default(),
            moved: Cache::new(MOVED_MAX),
            memory: Budget::new(MEMORY_MAX),
            was_disk_full: AtomicBool::default(),
            turns: Turns::up_to(1, shortage.clone()),
            shortage,
        }
    }
}

/// The most abandoned sessions that may have a file. Together with sessions that only pause, twice as many may have
/// one. The limit is low because each session keeps its file open, a large file even twice, and connections may use
/// three quarters of the limit for open files.
fn idle_files_max() -> usize {
    let open_files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(open_files_max / 16).unwrap_or(usize::MAX)
}

/// Ends a session, unless a request has just begun to use it. Its file and its copies on other nodes are deleted.
/// Returns whether the session was ended.
fn end_idle_session(table: &mut HashMap<Uuid, Arc<Session>>, session: &Session) -> bool {
    let Some(content) = session.end_if_idle() else { return false };
    table.remove(&session.id);
    tracing::debug!(upload = %session.id, repository = %session.repository, "ended an idle upload");
    if matches!(content, SessionContent::File(_)) {
        tokio::task::spawn_blocking(move || drop(content));
    }
    true
}

/// An upload session for a single request. Once this is dropped, the session can no longer be found, but a finish that
/// is in progress continues.
pub(crate) struct OneRequest(pub(crate) Arc<Session>);

impl Drop for OneRequest {
    fn drop(&mut self) {
        self.0.uploads.close_session(self.0.id);
    }
}

impl Uploads {
    /// The number of open sessions.
    pub(crate) fn len(&self) -> usize {
        self.sessions.table.lock().len()
    }

    /// The clients that have lately had too many sessions.
    pub(crate) fn shortage(&self) -> &Shortage {
        &self.sessions.shortage
    }

    /// Opens an upload session for the current actor. If too many sessions are open, ends a session of the client that
    /// has the most.
    ///
    /// # Errors
    /// `TooMany` if too many sessions are open, and none can be ended.
    pub(crate) async fn open_session(
        &self,
        repository: &RepositoryName,
        uploader: Holder,
    ) -> Result<Arc<Session>, UploadError> {
        if self.len() < self.blobs.config().max_uploads {
            return self.insert_session(repository, uploader);
        }
        // Making room compares all sessions. So clients take turns at it, and other requests are served in between.
        let _turn = self.sessions.turns.take(&uploader).await.map_err(|_| UploadError::TooMany)?;
        tokio::task::yield_now().await;
        self.insert_session(repository, uploader)
    }

    fn insert_session(&self, repository: &RepositoryName, uploader: Holder) -> Result<Arc<Session>, UploadError> {
        let mut table = self.sessions.table.lock();
        if table.len() >= self.blobs.config().max_uploads {
            let sessions: Vec<_> = table.values().collect();
            let open: Vec<_> = sessions.iter().map(|session| session.as_holding()).collect();
            // Clients may share an account or an address, but rarely a repository as well.
            let is_other_push = |position: usize| sessions[position].repository != *repository;
            let position = crowding::displaced(&open, &uploader, is_other_push, self.shortage());
            let position = position.ok_or(UploadError::TooMany)?;
            let displaced = Arc::clone(sessions[position]);
            if !end_idle_session(&mut table, &displaced) {
                displaced.fail_request();
                table.remove(&displaced.id);
            }
        }

        let id = upload_id::new(self.blobs.consensus().node_id());
        let session = Session::new(self.clone(), id, repository.clone(), uploader, self.sessions.memory.clone());
        let session = Arc::new(session);
        table.insert(id, Arc::clone(&session));
        Ok(session)
    }

    /// Ends an idle session if too many idle sessions keep a file open. Called before another file is opened.
    pub(super) fn make_room_for_file(&self) {
        let limit = idle_files_max();
        let mut table = self.sessions.table.lock();
        if table.len() <= limit {
            return;
        }
        let with_files: Vec<_> = table.values().filter(|session| session.has_idle_file()).cloned().collect();
        if with_files.len() < limit {
            return;
        }

        let open: Vec<_> = with_files.iter().map(|session| session.as_holding()).collect();
        // A push that is under way only loses its file if that is urgent.
        let is_urgent = open.len() / 2 >= limit;
        let may_end = |upload: &Holding<'_>, has_large_share: bool| {
            let is_abandoned = upload.idle.is_some_and(|idle| idle >= PAUSE_MAX);
            is_urgent || (has_large_share && is_abandoned)
        };
        for position in crowding::surplus(&open, 1, may_end) {
            self.shortage().note(open[position].holder);
            end_idle_session(&mut table, &with_files[position]);
        }
    }

    /// Finds an open session of this node. A session of another repository or client counts as unknown.
    pub(crate) fn find_session(&self, repository: &RepositoryName, id: Uuid) -> Result<Arc<Session>, UploadError> {
        let table = self.sessions.table.lock();
        let is_own = |session: &&Arc<Session>| session.repository == *repository && session.actor == actor::current();
        let session = table.get(&id).filter(is_own);
        session.cloned().ok_or(UploadError::Unknown)
    }

    /// Ends a session that has no bytes yet, because another node continues it under the id `successor`. Returns whether
    /// it did.
    pub(crate) fn hand_over(&self, session: &Session, successor: Uuid) -> bool {
        let mut table = self.sessions.table.lock();
        let is_ended = !session.is_busy() && session.offset() == 0 && end_idle_session(&mut table, session);
        if is_ended {
            self.sessions.moved.insert(session.id, successor);
        }
        is_ended
    }

    /// The id under which another node continues a session of this one.
    pub(crate) fn successor_of(&self, id: Uuid) -> Option<Uuid> {
        self.sessions.moved.get(&id)
    }

    /// Whether a client has used a session of this node in the last few seconds. A stopping node only waits for
    /// sessions that were used so recently.
    pub(crate) fn is_uploaded_to(&self) -> bool {
        let table = self.sessions.table.lock();
        table.values().any(|session| session.idle() < PAUSE_MAX)
    }

    /// Removes a session that was finished or cancelled.
    pub(super) fn close_session(&self, id: Uuid) {
        self.sessions.table.lock().remove(&id);
    }

    /// Starts the task that ends expired sessions and copies.
    pub(crate) fn start(&self, tasks: &Tasks) {
        let shortest = self.blobs.config().upload_ttl.min(self.blobs.copy_stall());
        let pause = SWEEP_EVERY.min(shortest / 2).max(SWEEP_PAUSE_MIN);
        tasks.every("expired uploads", pause, self, |uploads| async move {
            uploads.sweep_sessions();
            uploads.blobs.copies().expire(uploads.blobs.copy_stall());
            uploads.free_disk().await;
            anyhow::Ok(())
        });
    }

    /// Remembers if an upload failed for lack of space. Its bytes are discarded, so the disk does not look full
    /// afterwards.
    pub(super) fn note_failure(&self, error: &UploadError) {
        if matches!(error, UploadError::Storage(StorageError::Full { .. }) | UploadError::NoRoom { .. }) {
            self.sessions.was_disk_full.store(true, Ordering::Relaxed);
        }
    }

    /// If the disk is too full for pushes, ends the abandoned sessions of the client whose idle sessions take the most
    /// space.
    async fn free_disk(&self) {
        let was_full = self.sessions.was_disk_full.swap(false, Ordering::Relaxed);
        let sessions = self.largest_idle_files();
        if sessions.is_empty() {
            return;
        }
        if !was_full && !matches!(self.blobs.require_room().await, Err(StorageError::Full { .. })) {
            return;
        }

        let mut table = self.sessions.table.lock();
        let mut ended: usize = 0;
        for session in &sessions {
            let is_abandoned = session.idle() >= self.blobs.copy_stall();
            if is_abandoned && end_idle_session(&mut table, session) {
                ended += 1;
            }
        }
        if ended > 0 {
            tracing::warn!(ended, "ended abandoned upload sessions because the disk is nearly full");
        }
    }

    /// The idle sessions with a file, of the client that has the most bytes in such sessions.
    fn largest_idle_files(&self) -> Vec<Arc<Session>> {
        let mut by_uploader = HashMap::<Holder, Vec<_>>::new();
        for session in self.sessions.table.lock().values().filter(|session| session.has_idle_file()) {
            by_uploader.entry(session.uploader.clone()).or_default().push(Arc::clone(session));
        }
        let bytes = |sessions: &Vec<Arc<Session>>| sessions.iter().map(|session| session.offset()).sum::<u64>();
        by_uploader.into_values().max_by_key(bytes).unwrap_or_default()
    }

    fn sweep_sessions(&self) {
        let limit = self.blobs.config().upload_ttl;
        let mut table = self.sessions.table.lock();
        let before = table.len();
        table.retain(|_, session| session.is_busy() || session.idle() < limit);
        let ended = before - table.len();
        let open = table.len();
        if ended > 0 {
            tracing::info!(ended, open, "ended expired upload sessions");
        }
    }
}
