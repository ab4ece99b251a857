//! What is different for a chat, which people read: it gets one message for many changes of tags, and a message that it
//! refuses is dropped.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_raft::{Cursor, Place, RepositoryName, RevisionGap, Stall, Tag};
use tokio::time::Instant;

use super::events::{About, HookEvent};
use super::status::is_reported;

/// How long a summary waits for a further deletion. Retention and the deletion of a repository take many revisions.
const QUIET_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a summary waits at most, while the deletions continue.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(60);

/// How many tags a summary names. Discord refuses more than 2,000 characters.
const NAMED_MAX: usize = 3;

/// The most repositories in one summary.
const REPOSITORIES_MAX: usize = 10_000;

/// How often in a row a chat must refuse a message before it is dropped.
const REFUSALS_MAX: u32 = 4;

/// What has happened to the tags of a summary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TagVerb {
    Created,
    Moved,
    Deleted,
    /// Not the same to all of them.
    Changed,
}

impl TagVerb {
    fn of(event: &HookEvent) -> Option<Self> {
        match event.about {
            About::Tag { digest: None, .. } => Some(Self::Deleted),
            About::Tag { previous: None, .. } => Some(Self::Created),
            About::Tag { .. } => Some(Self::Moved),
            About::Block { .. } => None,
        }
    }
}

/// Changes of tags that one account made without another event between them, and that have not been sent yet: either
/// deletions, or the changes of one revision.
pub(super) struct TagSummary {
    /// The last change, with the time of the first. Its place and its id stand for all of them.
    pub(super) event: HookEvent,
    pub(super) first_revision: u64,
    pub(super) verb: TagVerb,
    /// The first tags.
    pub(super) named: Vec<(RepositoryName, Tag)>,
    pub(super) tags: usize,
    pub(super) repositories: BTreeSet<RepositoryName>,
    /// The place up to which the hook has no other events.
    pub(super) end: Place,
    first_added: Instant,
    last_added: Instant,
}

impl TagSummary {
    /// Begins a summary if the event deletes a tag, or if its revision changes more tags than a summary names, as a
    /// restore or an undo does. `following` are the events after it.
    pub(super) fn begin(event: &HookEvent, following: &[HookEvent]) -> Option<Self> {
        let verb = TagVerb::of(event)?;
        let is_one_of_many =
            following.get(NAMED_MAX - 1).is_some_and(|later| later.place.revision == event.place.revision);
        if verb != TagVerb::Deleted && !is_one_of_many {
            return None;
        }
        let now = Instant::now();
        let mut summary = Self {
            event: event.clone(),
            first_revision: event.place.revision,
            verb,
            named: Vec::new(),
            tags: 0,
            repositories: BTreeSet::new(),
            end: event.place,
            first_added: now,
            last_added: now,
        };
        if summary.add(event) { Some(summary) } else { None }
    }

    /// Adds the next event if it belongs to this summary, and returns whether it does.
    pub(super) fn add(&mut self, event: &HookEvent) -> bool {
        let About::Tag { repository, tag, .. } = &event.about else { return false };
        let has_same_verb = TagVerb::of(event) == Some(self.verb);
        let belongs =
            if self.verb == TagVerb::Deleted { has_same_verb } else { event.place.revision == self.first_revision };
        if !belongs || event.actor != self.event.actor || self.repositories.len() >= REPOSITORIES_MAX {
            return false;
        }
        if !has_same_verb {
            self.verb = TagVerb::Changed;
        }
        if self.named.len() < NAMED_MAX {
            self.named.push((repository.clone(), tag.clone()));
        }
        self.tags += 1;
        self.repositories.insert(repository.clone());
        self.event = HookEvent { time: self.event.time, ..event.clone() };
        self.end = event.place;
        self.last_added = Instant::now();
        true
    }

    /// Whether it is time to send the summary although no other event has followed. `has_more` says whether there are
    /// changes that have not been read yet.
    pub(super) fn is_due(&self, has_more: bool, now: Instant) -> bool {
        let is_quiet = !has_more && now >= self.last_added + QUIET_TIMEOUT;
        is_quiet || now >= self.first_added + SUMMARY_TIMEOUT
    }
}

/// Decides when to give up a message that a chat refuses.
#[derive(Default)]
pub(super) struct ChatRefusals {
    in_a_row: u32,
}

impl ChatRefusals {
    /// Counts a failed attempt with the status of its response, if it had one. Returns whether to drop the message.
    pub(super) fn gives_up(&mut self, event: &HookEvent, status: Option<u16>, cursor: &Cursor) -> bool {
        // Any other status says nothing about the message, and the next one would get it as well.
        let is_refused = matches!(status, Some(400 | 413 | 422));
        // The notice of a block is too important to lose, and too short to be refused for its size.
        let is_block = matches!(event.about, About::Block { .. });
        // Some chats also answer 400 to a wrong URL or key, and must not lose every message then.
        if !is_refused || is_block || has_lost_since_last_delivery(cursor) {
            self.in_a_row = 0;
            return false;
        }
        self.in_a_row += 1;
        self.in_a_row >= REFUSALS_MAX
    }
}

/// Records that the message about these revisions was dropped. The gap outlasts later failures and deliveries.
pub(super) fn record_drop(cursor: &mut Cursor, first: u64, last: u64, reason: String, now_ms: u64) {
    let mut gap = RevisionGap { first, last, time_ms: now_ms };
    if let Some(earlier) = cursor.gap
        && is_reported(&earlier, now_ms)
    {
        gap.first = first.min(earlier.first);
        gap.last = last.max(earlier.last);
    }
    cursor.gap = Some(gap);
    cursor.stall = Some(Stall::dropped(last, now_ms, reason));
}

/// Whether the hook has lost a message, and delivered none since. A drop leaves a stall with the time of its gap, and
/// further failures keep that time until a delivery ends the stall.
fn has_lost_since_last_delivery(cursor: &Cursor) -> bool {
    let Some(gap) = cursor.gap else { return false };
    cursor.stall.as_ref().is_some_and(|stall| stall.since_ms <= gap.time_ms)
}

#[cfg(test)]
mod tests {
    use flotilla_raft::Provenance;
    use flotilla_storage::{Algorithm, Digest};

    use super::*;
    use crate::documents::hook::EventType;

    fn deletion(revision: u64, actor: &str) -> HookEvent {
        let repository = "app".parse().unwrap();
        let tag = format!("v{revision}").parse().unwrap();
        HookEvent {
            place: Place { revision, number: 0 },
            kind: EventType::TagDelete,
            about: About::Tag { repository, tag, digest: None, previous: None },
            actor: actor.to_owned(),
            time: Duration::from_secs(revision),
            provenance: Provenance::Own,
        }
    }

    fn creation(revision: u64) -> HookEvent {
        let repository = "app".parse().unwrap();
        let digest = Some(Digest::of(Algorithm::Sha256, b""));
        let about = About::Tag { repository, tag: "v1".parse().unwrap(), digest, previous: None };
        HookEvent { kind: EventType::TagPut, about, ..deletion(revision, "") }
    }

    /// The attempt after which the message of an event is dropped.
    fn dropped_after(event: &HookEvent, status: Option<u16>, cursor: &Cursor) -> Option<u32> {
        let mut refusals = ChatRefusals::default();
        (1..=20).find(|_| refusals.gives_up(event, status, cursor))
    }

    #[test]
    fn new_tags_are_only_summed_up_if_one_revision_has_many() {
        assert!(TagSummary::begin(&creation(1), &[1, 1, 2].map(creation)).is_none());
        let mut summary = TagSummary::begin(&creation(1), &[1, 1, 1].map(creation)).unwrap();
        assert!(summary.add(&creation(1)));
        assert_eq!(summary.verb, TagVerb::Created);
        assert!(summary.add(&deletion(1, "")));
        assert_eq!(summary.verb, TagVerb::Changed);
        assert!(!summary.add(&creation(2)) && !summary.add(&deletion(2, "")));
        assert!(!TagSummary::begin(&deletion(1, ""), &[]).unwrap().add(&creation(1)));
    }

    #[test]
    fn a_summary_only_takes_the_deletions_of_one_account() {
        let mut summary = TagSummary::begin(&deletion(1, "retention"), &[]).unwrap();
        for revision in 2..=5 {
            assert!(summary.add(&deletion(revision, "retention")));
        }
        let block = HookEvent { about: About::Block { name: "a".into(), block: None }, ..deletion(6, "retention") };
        assert!(!summary.add(&block) && !summary.add(&deletion(6, "user:eve")));
        assert!(TagSummary::begin(&block, &[]).is_none());
        assert_eq!((summary.tags, summary.named.len(), summary.end.revision), (5, NAMED_MAX, 5));
        assert_eq!((summary.event.place, summary.event.time), (summary.end, Duration::from_secs(1)));
    }

    #[test]
    fn a_summary_waits_for_further_deletions_but_not_for_ever() {
        let summary = TagSummary::begin(&deletion(1, ""), &[]).unwrap();
        let now = summary.last_added;
        assert!(!summary.is_due(false, now) && summary.is_due(false, now + QUIET_TIMEOUT));
        assert!(!summary.is_due(true, now + QUIET_TIMEOUT) && summary.is_due(true, now + SUMMARY_TIMEOUT));
    }

    #[test]
    fn only_a_refusal_of_the_message_drops_it_and_never_the_notice_of_a_block() {
        let cursor = Cursor::at(Place::default());
        for status in [400, 413, 422] {
            assert_eq!(dropped_after(&creation(1), Some(status), &cursor), Some(REFUSALS_MAX));
        }
        for status in [None, Some(401), Some(403), Some(404), Some(410), Some(429), Some(500)] {
            assert_eq!(dropped_after(&creation(1), status, &cursor), None, "{status:?}");
        }
        let block = HookEvent { about: About::Block { name: "a".into(), block: None }, ..creation(1) };
        assert_eq!(dropped_after(&block, Some(400), &cursor), None);
    }

    #[test]
    fn the_cursor_alone_prevents_a_second_drop_until_a_message_is_delivered() {
        let next = creation(5);
        let mut cursor = Cursor::at(Place::after(3));
        record_drop(&mut cursor, 2, 3, "it answers 400".into(), 1_000);
        assert_eq!(dropped_after(&next, Some(400), &cursor), None);

        // Only a delivery lets a failure begin later than the drop.
        cursor.stall = Some(Stall { place: next.place, since_ms: 2_000, reason: "it answers 400".into() });
        assert_eq!(dropped_after(&next, Some(400), &cursor), Some(REFUSALS_MAX));
    }

    #[test]
    fn a_drop_extends_a_gap_that_is_still_reported() {
        let mut cursor = Cursor::at(Place::default());
        record_drop(&mut cursor, 2, 3, String::new(), 0);
        record_drop(&mut cursor, 5, 5, String::new(), 1_000);
        assert_eq!(cursor.gap, Some(RevisionGap { first: 2, last: 5, time_ms: 1_000 }));
        record_drop(&mut cursor, 7, 7, String::new(), 90_000_000);
        assert_eq!(cursor.gap, Some(RevisionGap { first: 7, last: 7, time_ms: 90_000_000 }));
    }
}
