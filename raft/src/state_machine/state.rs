//! The state as a command sees it: the stored rows, with the writes of the current chunk on top. A chunk is a run of
//! log entries whose writes are stored in one batch.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use flotilla_storage::{Digest, PresentRows, Rows, StorageError};
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::{ClusterLayout, Reader, RowSource, keys, long_rows};
use crate::actor::{self, Actor};
use crate::answer::Refusal;
use crate::command::Proposal;
use crate::level;
use crate::linked_file::LinkedFile;
use crate::member::NodeId;
use crate::names::{DocumentName, RepositoryName};
use crate::paging;
use crate::provenance::{ChangeNotes, CopyOrigin, Provenance};
use crate::records::{BlobRecord, Parents, RepositoryRecord};
use crate::restore::RestoreRecord;
use crate::rules::Rules;
use crate::wire::{self, Kind};

/// Once an entry has written this many rows, it deletes nothing more that its command does not name. So the work for
/// one entry depends on its command, not on the size of the state.
const ENTRY_ROWS: usize = 10_000;

/// A key and its stored value.
pub(super) type Row = (Vec<u8>, Vec<u8>);

/// What the chunk had written to some rows before they were overwritten; `None` for a row that it had not written.
pub(super) type Overwritten = BTreeMap<Vec<u8>, Option<Option<Vec<u8>>>>;

/// The requests that the state remembers. They are also kept in memory, because almost every lookup finds nothing.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Requests {
    /// The index at which each request was applied.
    pub(super) applied: BTreeMap<Uuid, u64>,
    /// The lowest base index for which requests are remembered.
    pub(super) floor: u64,
}

/// The stored rows, and the writes of the commands in one chunk.
pub(crate) struct State<'a> {
    reader: &'a dyn Reader,
    /// The rows that this chunk has written. `None` marks a deleted row.
    writes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The rows with a bearing on quotas that were written since the quotas were last counted.
    overwritten: Overwritten,
    members: BTreeSet<NodeId>,
    index: u64,
    /// How many changes of tags and manifests the current entry has made.
    changes: u32,
    /// How many times the current entry has put or deleted a row.
    written: usize,
    time_ms: u64,
    /// The time of the current proposal, which is earlier than `time_ms` after a jump of the clocks.
    proposed_ms: u64,
    actor: String,
    notes: ChangeNotes,
    /// The origins of the documents that the current entry copies.
    document_origins: Vec<(DocumentName, CopyOrigin)>,
    rules: Arc<Rules>,
    layout: ClusterLayout,
    requests: &'a mut Requests,
    /// The files that this chunk has collected, each with the log index of its collection.
    collected: Vec<(u64, Digest)>,
    /// The files that have entered repositories while a rule sets the number of copies.
    linked: Vec<LinkedFile>,
}

impl<'a> State<'a> {
    /// Starts a chunk. `members` are the current members, and `time_ms` is the clock of the state. `rules`, `layout`
    /// and `requests` must match the stored rows.
    pub(crate) fn new(
        reader: &'a dyn Reader,
        members: BTreeSet<NodeId>,
        time_ms: u64,
        rules: Arc<Rules>,
        layout: ClusterLayout,
        requests: &'a mut Requests,
    ) -> Self {
        Self {
            reader,
            writes: BTreeMap::new(),
            overwritten: BTreeMap::new(),
            members,
            index: 0,
            changes: 0,
            written: 0,
            time_ms,
            proposed_ms: time_ms,
            actor: String::new(),
            notes: ChangeNotes::default(),
            document_origins: Vec::new(),
            rules,
            layout,
            requests,
            collected: Vec::new(),
            linked: Vec::new(),
        }
    }

    /// The log index of the entry that is being applied.
    pub(crate) fn index(&self) -> u64 {
        self.index
    }

    /// Moves on to the entry with this log index.
    pub(crate) fn set_index(&mut self, index: u64) {
        self.index = index;
        self.changes = 0;
        self.written = 0;
    }

    /// How many changes of tags and manifests the current entry has made.
    pub(super) fn changes(&self) -> u32 {
        self.changes
    }

    /// Whether the current entry has written so much that it must leave the remaining work to a later entry.
    pub(super) fn is_full(&self) -> bool {
        self.written >= ENTRY_ROWS
    }

    /// Assigns a number to the next change of the current entry, starting at 0.
    pub(super) fn next_change(&mut self) -> u32 {
        let number = self.changes;
        self.changes += 1;
        number
    }

    /// Records a change of the membership. Nodes that are no longer members lose their seats.
    pub(crate) fn set_members(&mut self, members: BTreeSet<NodeId>) -> Result<(), StorageError> {
        if self.members == members {
            return Ok(());
        }
        self.members = members;
        let mut layout = self.layout.clone();
        layout.seats.retain(|node, _| self.members.contains(node));
        layout.revision = self.index;
        self.put_layout(layout)
    }

    /// The current members.
    pub(super) fn members(&self) -> &BTreeSet<NodeId> {
        &self.members
    }

    /// The layout, by which blobs are placed.
    pub(crate) fn layout(&self) -> &ClusterLayout {
        &self.layout
    }

    pub(super) fn put_layout(&mut self, layout: ClusterLayout) -> Result<(), StorageError> {
        self.delete_long(keys::layout())?;
        self.put(keys::layout(), &layout)?;
        self.layout = layout;
        Ok(())
    }

    /// Whether a copy of a blob on this node counts: the node is a member and is not being drained.
    pub(super) fn may_hold(&self, node: NodeId) -> bool {
        self.is_member(node) && !self.layout.is_draining(node)
    }

    /// The level by whose rules the next entry is applied.
    pub(crate) fn level(&self) -> Result<u32, StorageError> {
        Ok(self.get(&keys::level())?.unwrap_or(level::FIRST))
    }

    /// The clock of the state, in milliseconds since the Unix epoch. Only a reset sets it back.
    pub(crate) fn time_ms(&self) -> u64 {
        self.time_ms
    }

    pub(super) fn set_time_ms(&mut self, time_ms: u64) {
        self.time_ms = time_ms;
    }

    /// When the leader received the current proposal, in milliseconds since the Unix epoch.
    pub(super) fn proposed_ms(&self) -> u64 {
        self.proposed_ms
    }

    /// Starts to apply a proposal: sets the actor, and advances the clock to the proposal's time.
    pub(super) fn begin(&mut self, proposal: &Proposal) {
        self.time_ms = self.time_ms.max(proposal.time_ms);
        self.proposed_ms = proposal.time_ms;
        self.actor.clone_from(&proposal.actor);
        self.notes = ChangeNotes::default();
        self.document_origins.clear();
    }

    /// The current rules.
    pub(crate) fn rules(&self) -> &Rules {
        &self.rules
    }

    pub(super) fn set_rules(&mut self, rules: Rules) {
        self.rules = Arc::new(rules);
    }

    /// The actor who made the change that is being applied.
    pub(super) fn actor(&self) -> &str {
        &self.actor
    }

    /// Attributes the remaining changes of this entry to another actor.
    pub(super) fn act_as(&mut self, actor: &str) {
        actor.clone_into(&mut self.actor);
    }

    /// The notes that are recorded with the next changes.
    pub(super) fn notes(&self) -> ChangeNotes {
        self.notes
    }

    /// Records the next changes as copies that the document `follow` has made.
    pub(super) fn copy_from(&mut self, origin: &CopyOrigin, follow: &DocumentName) {
        let replica = Actor::Replica(follow.name()).to_string();
        self.actor = match &origin.actor {
            Some(original) => actor::copied(original, &replica),
            None => replica,
        };
        self.notes = origin.notes;
    }

    /// Records the remaining changes of this entry as restored from a backup, so that they cause no events.
    pub(super) fn note_as_restored(&mut self) {
        self.notes.provenance = Provenance::FirstComparison;
    }

    /// The last restore.
    pub(super) fn restore(&self) -> Result<RestoreRecord, StorageError> {
        Ok(self.get(&keys::restore())?.unwrap_or_default())
    }

    /// Whether the running restore has named a repository, and has not completed it.
    pub(super) fn is_pending(&self, repository: &RepositoryName) -> Result<bool, StorageError> {
        Ok(self.exists(&keys::pending(repository.as_str()))? && self.restore()?.is_running())
    }

    /// Records the remaining changes of this entry as parts of the repository deletion with this number.
    pub(super) fn delete_repository_as(&mut self, number: u64) -> Result<(), StorageError> {
        if self.level()? >= level::SITES {
            self.notes.deletion = Some(number);
        }
        Ok(())
    }

    pub(super) fn set_document_origins(&mut self, origins: &[(DocumentName, CopyOrigin)]) {
        self.document_origins = origins.to_vec();
    }

    /// Where this entry's change of a document was first made; `None` if it was made here or its origin is unknown.
    pub(super) fn document_origin(&self, document: &DocumentName) -> Option<&CopyOrigin> {
        self.document_origins.iter().find(|(name, _)| name == document).map(|(_, origin)| origin)
    }

    pub(super) fn requests(&self) -> &Requests {
        self.requests
    }

    pub(super) fn requests_mut(&mut self) -> &mut Requests {
        self.requests
    }

    pub(super) fn is_member(&self, node: NodeId) -> bool {
        self.members.contains(&node)
    }

    pub(super) fn exists(&self, key: &[u8]) -> Result<bool, StorageError> {
        match self.writes.get(key) {
            Some(value) => Ok(value.is_some()),
            None => Ok(self.reader.get(key)?.is_some()),
        }
    }

    /// Reads and decodes a row, which may be a long row.
    pub(super) fn get<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StorageError> {
        let Some(stored) = self.stored(key)? else { return Ok(None) };
        let whole = long_rows::join(key, stored, |part| Ok(self.stored(part)?.map(Cow::into_owned)))?;
        wire::decode(Kind::Row, &whole).map(Some)
    }

    /// The bytes at a key, including the writes of this chunk. For a long row, these are only the head.
    fn stored(&self, key: &[u8]) -> Result<Option<Cow<'_, [u8]>>, StorageError> {
        match self.writes.get(key) {
            Some(value) => Ok(value.as_deref().map(Cow::Borrowed)),
            None => Ok(self.reader.get(key)?.map(Cow::Owned)),
        }
    }

    /// Up to `limit` rows with the prefix, in key order after `after`. Includes the writes of this chunk, so that the
    /// result does not depend on where chunks begin.
    pub(super) fn scan_some(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<PresentRows, StorageError> {
        let mut found = PresentRows::new();
        let mut after = after.map(<[u8]>::to_vec);
        loop {
            let page = self.reader.scan(prefix, after.as_deref(), limit)?;
            let is_last = page.len() < limit;
            // Writes beyond the end of this page are merged with the next page.
            let end = if is_last { None } else { page.last().map(|(key, _)| key.clone()) };

            let mut rows: BTreeMap<_, _> = page.into_iter().collect();
            let begin = match &after {
                Some(after) => Bound::Excluded(after.clone()),
                None => Bound::Included(prefix.to_vec()),
            };
            let written = self.writes.range((begin, Bound::Unbounded));
            let is_in_page = |key: &[u8]| key.starts_with(prefix) && end.as_deref().is_none_or(|end| key <= end);
            for (key, value) in written.take_while(|(key, _)| is_in_page(key)) {
                match value {
                    Some(value) => rows.insert(key.clone(), value.clone()),
                    None => rows.remove(key),
                };
            }

            found.extend(rows);
            if is_last || found.len() >= limit {
                found.truncate(limit);
                return Ok(found);
            }
            after = end;
        }
    }

    /// All rows with the prefix, in key order. Reads `page_rows` rows at a time.
    pub(super) fn scan_all(&self, prefix: &[u8], page_rows: usize) -> impl Iterator<Item = Result<Row, StorageError>> {
        paging::rows(move |last: Option<&Row>| self.scan_some(prefix, last.map(|(key, _)| key.as_slice()), page_rows))
    }

    /// Whether any row has the prefix.
    pub(super) fn has_rows(&self, prefix: &[u8]) -> Result<bool, StorageError> {
        Ok(self.first_after(prefix, None)?.is_some())
    }

    /// The first row with the prefix after `after`. Callers that forget old rows read them one by one with this:
    /// usually the first row is not old enough, and rows that have not been read for a long time must be read from
    /// disk.
    pub(super) fn first_after(&self, prefix: &[u8], after: Option<&[u8]>) -> Result<Option<Row>, StorageError> {
        Ok(self.scan_some(prefix, after, 1)?.pop())
    }

    /// Encodes and puts a row. A value that is too long for one row is split into parts.
    pub(super) fn put<T: Serialize>(&mut self, key: Vec<u8>, value: &T) -> Result<(), StorageError> {
        let encoded = wire::encode(Kind::Row, value)?;
        for (key, value) in long_rows::split(key, encoded)? {
            self.put_raw(key, value);
        }
        Ok(())
    }

    /// Puts a row, after deleting the parts of its previous value if that was a long row.
    pub(super) fn replace<T: Serialize>(&mut self, key: Vec<u8>, value: &T) -> Result<(), StorageError> {
        self.delete_long(key.clone())?;
        self.put(key, value)
    }

    /// The stored value of a row, without decoding it.
    pub(super) fn raw(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.stored(key)?.map(Cow::into_owned))
    }

    pub(super) fn put_raw(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.write(key, Some(value));
    }

    pub(super) fn delete(&mut self, key: Vec<u8>) {
        self.write(key, None);
    }

    fn write(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.written += 1;
        if self.rules.all_quotas().is_empty() || keys::holding_of(&key).is_none() {
            self.writes.insert(key, value);
            return;
        }
        let earlier = self.writes.insert(key.clone(), value);
        self.overwritten.entry(key).or_insert(earlier);
    }

    /// Takes the rows with a bearing on quotas that were written since the last call.
    pub(super) fn take_overwritten(&mut self) -> Overwritten {
        std::mem::take(&mut self.overwritten)
    }

    /// The stored value that a row had before some rows were overwritten.
    pub(super) fn raw_before(&self, overwritten: &Overwritten, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        match overwritten.get(key) {
            Some(Some(written)) => Ok(written.clone()),
            Some(None) => self.reader.get(key),
            None => self.raw(key),
        }
    }

    /// Deletes a row, and its parts if it is a long row.
    pub(super) fn delete_long(&mut self, key: Vec<u8>) -> Result<(), StorageError> {
        let parts = match self.stored(&key)? {
            Some(stored) => long_rows::part_keys(&key, &stored)?,
            None => Vec::new(),
        };
        for part in parts {
            self.delete(part);
        }
        self.delete(key);
        Ok(())
    }

    /// Changes the number of blobs in a repository.
    pub(super) fn count_blobs(&mut self, repository: &RepositoryName, change: i64) -> Result<(), StorageError> {
        let mut record = self.repository(repository)?;
        record.blobs = record.blobs.saturating_add_signed(change);
        self.store_counts(repository, &record)?;
        if change < 0 {
            self.forget_visibility_if_gone(repository)?;
        }
        Ok(())
    }

    /// Changes the number of manifests in a repository.
    pub(super) fn count_manifests(&mut self, repository: &RepositoryName, change: i64) -> Result<(), StorageError> {
        let mut record = self.repository(repository)?;
        record.manifests = record.manifests.saturating_add_signed(change);
        self.store_counts(repository, &record)
    }

    /// The record of a repository, which is empty if the repository does not exist.
    fn repository(&self, repository: &RepositoryName) -> Result<RepositoryRecord, StorageError> {
        Ok(self.get(&keys::repository(repository))?.unwrap_or_default())
    }

    /// Stores the record of a repository, or deletes it if the repository has neither blobs nor manifests.
    fn store_counts(&mut self, repository: &RepositoryName, record: &RepositoryRecord) -> Result<(), StorageError> {
        let key = keys::repository(repository);
        if record.blobs > 0 || record.manifests > 0 {
            return self.put(key, record);
        }
        self.delete(key);
        let original = keys::original(repository.as_str());
        if self.exists(&original)? {
            self.delete(original);
        }
        Ok(())
    }

    /// Deletes the visibility of a repository that has neither content nor deleted manifests.
    pub(super) fn forget_visibility_if_gone(&mut self, repository: &RepositoryName) -> Result<(), StorageError> {
        let key = keys::visibility(repository);
        if self.exists(&key)?
            && !self.exists(&keys::repository(repository))?
            && !self.has_rows(&keys::formers(repository))?
        {
            self.delete(key);
        }
        Ok(())
    }

    /// How many indexes of a repository list a manifest.
    pub(super) fn parents(&self, repository: &RepositoryName, digest: &Digest) -> Result<Parents, StorageError> {
        Ok(self.get(&keys::child(repository, digest))?.unwrap_or_default())
    }

    /// Whether an index that has not been deleted lists a manifest.
    pub(super) fn is_in_index(&self, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
        Ok(self.parents(repository, digest)?.present > 0)
    }

    /// Whether any tag points at a manifest.
    pub(super) fn is_tagged(&self, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
        self.has_rows(&keys::tags_of(repository, digest))
    }

    /// The refusal for something that a repository lacks: `what`, or `RepositoryUnknown` if the repository itself does
    /// not exist.
    pub(super) fn unknown(&self, repository: &RepositoryName, what: Refusal) -> Result<Refusal, StorageError> {
        Ok(if self.exists(&keys::repository(repository))? { what } else { Refusal::RepositoryUnknown })
    }

    /// The refusal if the repository is being deleted.
    pub(super) fn being_deleted(&self, repository: &RepositoryName) -> Result<Option<Refusal>, StorageError> {
        Ok(self.exists(&keys::deleting(repository))?.then_some(Refusal::RepositoryDeleting))
    }

    /// Records that the current entry collects the file of this digest.
    pub(super) fn file_collected(&mut self, digest: Digest) {
        self.collected.push((self.index, digest));
    }

    /// Records that a repository begins to hold a digest, which may change its number of copies. `blob` must count the
    /// new holder already.
    pub(super) fn holder_added(&mut self, repository: &RepositoryName, digest: &Digest, blob: &BlobRecord) {
        if blob.file && self.rules.sets_replicas() {
            let mut file = LinkedFile::new(&self.rules, repository, *digest, blob.size);
            file.is_only_holder = blob.holdings() == 1;
            self.linked.push(file);
        }
    }

    /// Takes the files that have entered repositories so far, in order.
    pub(crate) fn take_linked(&mut self) -> Vec<LinkedFile> {
        std::mem::take(&mut self.linked)
    }

    /// The rules for the next chunk.
    pub(crate) fn current_rules(&self) -> Arc<Rules> {
        self.rules.clone()
    }

    /// Takes the files that were collected so far, each with the log index of its collection.
    pub(crate) fn take_collected(&mut self) -> Vec<(u64, Digest)> {
        std::mem::take(&mut self.collected)
    }

    /// How many rows the chunk has written so far.
    pub(crate) fn rows(&self) -> usize {
        self.writes.len()
    }

    /// The writes of the chunk, to be stored in one atomic batch.
    pub(crate) fn into_rows(self) -> Rows {
        self.writes.into_iter().collect()
    }
}

impl RowSource for State<'_> {
    fn read<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StorageError> {
        self.get(key)
    }

    fn first_rows(&self, prefix: &[u8], limit: usize) -> Result<PresentRows, StorageError> {
        self.scan_some(prefix, None, limit)
    }
}
