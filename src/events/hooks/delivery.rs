//! Sends the events of one hook, one after the other (I37).
//!
//! An event is only sent once all earlier events were accepted, and the cursor never passes an event that was not
//! accepted. So events first arrive in order, even while a former leader is still sending. The only exception is a
//! message that a [`chat`](super::chat) keeps refusing.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{Command, Cursor, DocumentKind, DocumentName, Place, RevisionGap, Stall, WholeState as _};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::chat::{ChatRefusals, TagSummary, record_drop};
use super::events::{self, HookEvent, Pending};
use super::formats::Notification;
use super::sender::{Sender, Undelivered};
use super::{EventSource, Hooks};
use crate::documents::hook::{Hook, HookFormat};
use crate::documents::in_force::Versioned;
use crate::peers::supervisor::Worker;
use crate::process::backoff::Backoff;
use crate::process::blocking::blocking;
use crate::values::timestamp::duration;

/// The pause after the first failure. The pause doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_millis(250);

/// The longest pause after a failure, unless the receiver asks for a longer one.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The longest pause that a receiver can ask for. A receiver may recover long before the time that it has announced.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(5 * 60);

/// How soon the cursor is stored after a delivery. The next leader repeats the events after the stored cursor.
const SAVED_WITHIN: Duration = Duration::from_secs(1);

/// How soon the cursor is stored if only the reason of a failure has changed. A reason may contain the time, and then
/// changes with each attempt.
const REASON_SAVED_WITHIN: Duration = Duration::from_secs(30);

/// How soon the cursor is stored after changes that the hook does not want. If it were never stored, the next leader
/// would take those changes for a gap.
const SKIPPED_SAVED_WITHIN: Duration = Duration::from_secs(60 * 60);

/// How often a busy registry is read for a hook that wants none of its changes.
const READ_EVERY: Duration = Duration::from_millis(20);

/// The work of one hook on the leader.
pub(super) struct Delivery {
    hooks: Hooks,
    name: DocumentName,
    hook: Arc<Hook>,
    /// The revision of the hook's document.
    revision: u64,
    /// The cursor in memory, which may be ahead of the stored cursor.
    cursor: Cursor,
    /// When the cursor has to be stored; `None` if there is nothing to store.
    save_at: Option<Instant>,
    /// The pauses after failures.
    backoff: Backoff,
    /// No event is sent before this time.
    retry_at: Instant,
    /// The changes that a chat is about to get. The cursor stays before them, so the next leader reads them again.
    summary: Option<TagSummary>,
    refusals: ChatRefusals,
}

impl Worker for Delivery {
    const KIND: DocumentKind = DocumentKind::Hook;
    type Version = u64;
    type Kept = ();

    fn document(&self) -> &DocumentName {
        &self.name
    }

    fn version(&self) -> u64 {
        self.revision
    }

    async fn work(&mut self, (): &()) -> anyhow::Result<()> {
        self.deliver().await
    }
}

impl Delivery {
    /// Creates the delivery of a hook. The stored cursor is only read when the work begins.
    pub(super) fn new(hooks: Hooks, name: DocumentName, hook: Versioned<Hook>) -> Self {
        Self {
            hooks,
            name,
            hook: hook.content,
            revision: hook.revision,
            cursor: Cursor::at(Place::default()),
            save_at: None,
            backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
            retry_at: Instant::now(),
            summary: None,
            refusals: ChatRefusals::default(),
        }
    }

    /// Sends events until the hook is deleted.
    async fn deliver(&mut self) -> anyhow::Result<()> {
        let sender = Sender::new(self.hook.clone(), &self.hooks.config.secrets_dir).await?;
        loop {
            let applied = self.hooks.consensus.applied_index();
            let pending = self.read(applied).await?;
            let Some(stored) = &pending.stored else { return Ok(()) };
            // The stored cursor is ahead at the start, after a skip, or if another node has been the leader.
            if stored.place > self.cursor.place {
                self.continue_from(stored);
                // The events were read from the end of the summary, which may have been skipped only in part.
                if self.summary.take().is_some() {
                    continue;
                }
            }
            self.note_gap(pending.floor);
            self.note_forgotten_blocks(pending.blocks_floor);

            let is_done = Instant::now() >= self.retry_at && self.send_all(&sender, &pending).await?;
            self.save_if_due().await;
            if !is_done {
                // Wake up before the pause ends, because an operator may skip the event.
                let remaining_pause = self.retry_at.saturating_duration_since(Instant::now());
                sleep(remaining_pause.min(SAVED_WITHIN)).await;
            } else if !pending.has_more {
                let pause = if pending.events.is_empty() { READ_EVERY } else { Duration::ZERO };
                sleep(pause).await;
                self.hooks.consensus.wait_applied(applied + 1, SAVED_WITHIN).await;
            }
        }
    }

    fn continue_from(&mut self, stored: &Cursor) {
        self.cursor = stored.clone();
        self.refusals = ChatRefusals::default();
        self.backoff.reset();
        self.retry_at = Instant::now();
    }

    /// The place up to which all events have been sent, or are in the summary.
    fn read_until(&self) -> Place {
        self.summary.as_ref().map_or(self.cursor.place, |summary| summary.end)
    }

    async fn read(&self, applied: u64) -> anyhow::Result<Pending> {
        let _permit = self.hooks.reading.acquire().await?;
        let hooks = self.hooks.clone();
        let name = self.name.clone();
        let hook = self.hook.clone();
        let after = self.read_until();
        let read = move || events::pending(hooks.consensus.registry(), &hooks.documents, &name, &hook, after, applied);
        Ok(blocking(read).await??)
    }

    /// Records a gap, and moves the cursor past it, if the history has forgotten changes that the hook has not sent.
    fn note_gap(&mut self, floor: u64) {
        if self.read_until() >= Place::after(floor) {
            return;
        }
        let next = self.next_revision();
        let first = match self.cursor.gap {
            // While the receiver is down, the last gap grows.
            Some(gap) if gap.last + 1 == next => gap.first,
            _ => next,
        };
        tracing::error!(hook = self.hook.name, first, last = floor, "a hook has fallen behind the history");
        self.cursor.gap = Some(RevisionGap { first, last: floor, time_ms: self.hooks.consensus.now_ms() });
        self.cursor.place = Place::after(floor);
        self.summary = None;
        self.save_within(SAVED_WITHIN);
    }

    /// The first revision that the cursor has not passed completely.
    fn next_revision(&self) -> u64 {
        let place = self.cursor.place;
        if place == Place::after(place.revision) { place.revision + 1 } else { place.revision }
    }

    /// Reports events that were lost with old versions of blocks. The cursor stays, because the other events are still
    /// there.
    fn note_forgotten_blocks(&mut self, floor: u64) {
        let is_reported = self.cursor.gap.is_some_and(|gap| gap.last >= floor);
        if self.read_until() >= Place::after(floor) || is_reported {
            return;
        }
        let first = self.next_revision();
        tracing::error!(hook = self.hook.name, first, last = floor, "a hook has missed changes of blocks");
        self.cursor.gap = Some(RevisionGap { first, last: floor, time_ms: self.hooks.consensus.now_ms() });
        self.save_within(SAVED_WITHIN);
    }

    /// Sends the pending events in order. Returns whether all of them have been sent, or are in the summary.
    async fn send_all(&mut self, sender: &Sender, pending: &Pending) -> anyhow::Result<bool> {
        let already_read = pending.events.partition_point(|event| event.place <= self.read_until());
        let events = &pending.events[already_read..];
        if events.is_empty() && self.summary.is_none() {
            self.finish_batch(pending);
            return Ok(true);
        }

        let source = self.hooks.event_source(&self.hook).await?;
        for (index, event) in events.iter().enumerate() {
            let following = &events[index + 1..];
            if self.summary.as_mut().is_some_and(|summary| summary.add(event)) {
                continue;
            }
            // Any other event ends the summary at once, so that the notice of a block does not wait for more deletions.
            if !self.send_summary(sender, &source, Some(event)).await {
                return Ok(false);
            }
            if self.hook.format == HookFormat::Slack
                && let Some(summary) = TagSummary::begin(event, following)
            {
                self.summary = Some(summary);
                continue;
            }

            let waiting = match following.first() {
                Some(next) => Some(next),
                // The next batch has not been read yet, so this event stands in for its first event.
                None if pending.has_more => Some(event),
                None => None,
            };
            let notification = Notification::new(self.hook.format, event, source.id(event), &source.registry);
            if !self.send(sender, event, &notification, waiting).await {
                return Ok(false);
            }
        }

        if let Some(summary) = &mut self.summary {
            summary.end = summary.end.max(pending.end);
            if !summary.is_due(pending.has_more, Instant::now()) {
                return Ok(true);
            }
        }
        if !self.send_summary(sender, &source, None).await {
            return Ok(false);
        }
        self.finish_batch(pending);
        Ok(true)
    }

    /// Sends the summary, if there is one. Returns whether to continue with the batch.
    async fn send_summary(&mut self, sender: &Sender, source: &EventSource, waiting: Option<&HookEvent>) -> bool {
        let Some(summary) = &self.summary else { return true };
        let event = summary.event.clone();
        let notification = Notification::of_summary(summary, source.id(&event), &source.registry);
        self.send(sender, &event, &notification, waiting).await
    }

    /// Makes one attempt to send the summary, or else an event, and moves the cursor unless it has to be retried.
    /// `waiting` is the event after it. Returns whether to continue with the batch.
    async fn send(
        &mut self,
        sender: &Sender,
        event: &HookEvent,
        notification: &Notification,
        waiting: Option<&HookEvent>,
    ) -> bool {
        let mut sending = pin!(sender.send(notification));
        let (sent, is_slow) = match timeout(SAVED_WITHIN, &mut sending).await {
            Ok(sent) => (sent, false),
            Err(_) => {
                let (sent, ()) = tokio::join!(sending, self.report_waiting(event));
                (sent, true)
            }
        };
        match sent {
            Ok(_) => {
                if self.cursor.stall.take().is_some() {
                    tracing::info!(hook = self.hook.name, "the receiver of a hook accepts events again");
                }
            }
            Err(undelivered) => {
                let is_given_up = self.hook.format == HookFormat::Slack
                    && self.refusals.gives_up(event, undelivered.status, &self.cursor);
                if !is_given_up {
                    self.stall(event, undelivered);
                    return false;
                }
                self.give_up(event, undelivered.reason);
            }
        }

        self.cursor.place = self.summary.take().map_or(event.place, |summary| summary.end);
        self.refusals = ChatRefusals::default();
        self.backoff.reset();
        self.cursor.waiting_since_ms = waiting.map(|waiting| waiting.time.as_millis() as u64);
        self.save_within(SAVED_WITHIN);

        // With a slow receiver, the batch may take long, and an operator may skip the rest of it.
        let was_save_due = self.save_if_due().await;
        !was_save_due && !is_slow
    }

    /// Stores that an event is waiting, so that the lag is visible while the receiver has not answered yet.
    async fn report_waiting(&mut self, event: &HookEvent) {
        let was_waiting = self.cursor.waiting_since_ms.is_some();
        self.cursor.waiting_since_ms = Some(event.time.as_millis() as u64);
        if !was_waiting {
            self.save_within(Duration::ZERO);
        }
        self.save_if_due().await;
    }

    /// Moves the cursor to the end of a batch that has no more events to send.
    fn finish_batch(&mut self, pending: &Pending) {
        self.cursor.place = self.cursor.place.max(pending.end);
        // The filters may no longer include the event that was waiting.
        if !pending.has_more && self.cursor.waiting_since_ms.take().is_some() {
            self.cursor.stall = self.cursor.dropped().cloned();
            self.save_within(SAVED_WITHIN);
        }
        if pending.has_changes {
            let history = Duration::from_millis(self.hooks.consensus.rules().history_ms());
            self.save_within(SKIPPED_SAVED_WITHIN.min(history / 4));
        }
    }

    /// Records that the receiver has not accepted an event, and schedules the retry.
    fn stall(&mut self, event: &HookEvent, Undelivered { reason, retry_after, .. }: Undelivered) {
        let requested_pause = retry_after.unwrap_or_default().min(RETRY_AFTER_MAX);
        let reason = if requested_pause > PAUSE_MAX {
            format!("{reason} (retried after {} because of Retry-After)", duration(requested_pause))
        } else {
            reason
        };
        let before = self.cursor.stall.take();
        match &before {
            Some(before) if before.place == event.place && before.reason == reason => {}
            Some(before) if before.place == event.place => self.save_within(REASON_SAVED_WITHIN),
            _ => {
                tracing::warn!(hook = self.hook.name, event = %event.place, reason, "cannot deliver an event; retrying");
                self.save_within(SAVED_WITHIN);
            }
        }
        // After a drop, this time keeps a chat from losing the next message as well.
        let since_ms = before.map_or(self.hooks.consensus.now_ms(), |before| before.since_ms);
        self.cursor.stall = Some(Stall { place: event.place, since_ms, reason });
        self.cursor.waiting_since_ms = Some(event.time.as_millis() as u64);
        self.retry_at = Instant::now() + self.backoff.advance().max(requested_pause);
    }

    /// Records that a chat does not get the message of an event. The loss is stored together with the place after it.
    fn give_up(&mut self, event: &HookEvent, reason: String) {
        tracing::error!(hook = self.hook.name, event = %event.place, reason, "dropped a message that a chat refuses");
        let last = event.place.revision;
        let first = self.summary.as_ref().map_or(last, |summary| summary.first_revision);
        record_drop(&mut self.cursor, first, last, reason, self.hooks.consensus.now_ms());
        self.save_within(Duration::ZERO);
    }

    /// Schedules the cursor to be stored after `time`, unless it is scheduled for earlier.
    fn save_within(&mut self, time: Duration) {
        let at = Instant::now() + time;
        self.save_at = Some(self.save_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Stores the cursor if that is due, and returns whether it was due. Without a quorum, the cursor is stored later.
    async fn save_if_due(&mut self) -> bool {
        let is_due = self.save_at.take_if(|at| *at <= Instant::now()).is_some();
        if is_due {
            let command = Command::MoveCursor { document: self.name.clone(), cursor: self.cursor.clone() };
            if self.hooks.consensus.propose(Uuid::new_v4(), command).await.is_err() {
                self.save_within(SAVED_WITHIN);
            }
        }
        is_due
    }
}
