//! What is different for a chat, which people read: it gets one message for many deletions, and a message that it
//! refuses is dropped.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_raft::{Place, RepositoryName, Tag};
use tokio::time::Instant;

use super::events::{About, HookEvent};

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

/// Deletions of tags that one account made without another event between them, and that have not been sent yet.
pub(super) struct DeletionSummary {
    /// The last deletion, with the time of the first. Its place and its id stand for all of them.
    pub(super) event: HookEvent,
    /// The first tags.
    pub(super) named: Vec<(RepositoryName, Tag)>,
    pub(super) tags: usize,
    pub(super) repositories: BTreeSet<RepositoryName>,
    /// The place up to which the hook has no other events.
    pub(super) end: Place,
    first_added: Instant,
    last_added: Instant,
}

impl DeletionSummary {
    /// Begins a summary; `None` unless the event is the deletion of a tag.
    pub(super) fn begin(event: &HookEvent) -> Option<Self> {
        let now = Instant::now();
        let mut summary = Self {
            event: event.clone(),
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
        let About::Tag { repository, tag, digest: None, .. } = &event.about else { return false };
        if event.actor != self.event.actor || self.repositories.len() >= REPOSITORIES_MAX {
            return false;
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
    /// Whether a message was dropped, and none has been accepted since. Some chats also answer 400 to a wrong URL or
    /// key, and must not lose every message then.
    has_dropped: bool,
}

impl ChatRefusals {
    /// Counts a failed attempt with the status of its response, if it had one. Returns whether to drop the message.
    pub(super) fn gives_up(&mut self, status: Option<u16>) -> bool {
        // Any other status says nothing about the message, and the next one would get it as well.
        if self.has_dropped || !matches!(status, Some(400 | 413 | 422)) {
            self.in_a_row = 0;
            return false;
        }
        self.in_a_row += 1;
        self.has_dropped = self.in_a_row >= REFUSALS_MAX;
        self.has_dropped
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft::Provenance;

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

    #[test]
    fn a_summary_only_takes_the_deletions_of_one_account() {
        let mut summary = DeletionSummary::begin(&deletion(1, "retention")).unwrap();
        for revision in 2..=5 {
            assert!(summary.add(&deletion(revision, "retention")));
        }
        let block = HookEvent { about: About::Block { name: "a".into(), block: None }, ..deletion(6, "retention") };
        assert!(!summary.add(&block) && !summary.add(&deletion(6, "user:eve")));
        assert!(DeletionSummary::begin(&block).is_none());
        assert_eq!((summary.tags, summary.named.len(), summary.end.revision), (5, NAMED_MAX, 5));
        assert_eq!((summary.event.place, summary.event.time), (summary.end, Duration::from_secs(1)));
    }

    #[test]
    fn a_summary_waits_for_further_deletions_but_not_for_ever() {
        let summary = DeletionSummary::begin(&deletion(1, "")).unwrap();
        let now = summary.last_added;
        assert!(!summary.is_due(false, now) && summary.is_due(false, now + QUIET_TIMEOUT));
        assert!(!summary.is_due(true, now + QUIET_TIMEOUT) && summary.is_due(true, now + SUMMARY_TIMEOUT));
    }

    #[test]
    fn only_a_refusal_of_the_message_drops_it_and_never_two_in_a_row() {
        let drops = |status: Option<u16>| {
            let mut refusals = ChatRefusals::default();
            let mut attempts = Vec::new();
            for attempt in 1..=20_u32 {
                if refusals.gives_up(status) {
                    attempts.push(attempt);
                }
            }
            attempts
        };
        for status in [400, 413, 422] {
            assert_eq!(drops(Some(status)), [REFUSALS_MAX]);
        }
        for status in [None, Some(401), Some(403), Some(404), Some(410), Some(429), Some(500)] {
            assert!(drops(status).is_empty(), "{status:?}");
        }
    }
}
