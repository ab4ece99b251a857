//! The watchers of this node, indexed by the repositories that they watch, so that a change only costs time for the
//! watchers that asked for it.

use std::collections::HashMap;
use std::sync::Arc;

use flotilla_raft::rules::GlobMatcher;
use flotilla_raft::{Change, Place, RepositoryName};
use parking_lot::Mutex;
use tokio::sync::mpsc::{self, Receiver, Sender};

use super::event::Message;
use crate::values::patterns;

/// How many events a slow watcher may fall behind before it has to read from the state again.
const EVENTS_MAX: usize = 1024;

/// The repositories that a watcher asked for.
#[derive(Clone)]
pub(crate) enum RepositoryFilter {
    /// One repository, by its name.
    Repository(RepositoryName),
    /// All repositories that match a glob.
    Pattern(String, GlobMatcher),
}

impl RepositoryFilter {
    /// Parses a glob for repositories. A glob without wildcards is the name of one repository.
    pub(crate) fn parse(pattern: &str) -> Result<Self, String> {
        match pattern.parse() {
            Ok(name) => Ok(Self::Repository(name)),
            Err(_) => Ok(Self::Pattern(pattern.into(), patterns::filter(pattern)?)),
        }
    }

    pub(crate) fn is_match(&self, repository: &RepositoryName) -> bool {
        match self {
            Self::Repository(name) => name == repository,
            Self::Pattern(_, glob) => glob.is_match(repository.as_str()),
        }
    }
}

/// Watchers that asked for the same repositories, by their numbers.
type Group = HashMap<u64, Sender<Arc<Message>>>;

/// The watchers that asked for the same glob.
struct PatternGroup {
    glob: GlobMatcher,
    group: Group,
}

#[derive(Default)]
struct Subscriptions {
    /// All changes up to this place have been sent to the watchers.
    place: Place,
    /// The number that the next watcher gets.
    next_number: u64,
    watchers: usize,
    repositories: HashMap<RepositoryName, Group>,
    /// The watchers that asked for a glob, by the text of the glob.
    patterns: HashMap<String, PatternGroup>,
}

/// All watchers of this node. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Subscribers(Arc<Mutex<Subscriptions>>);

impl Subscribers {
    /// Adds a watcher, which receives all matching changes from now on.
    pub(crate) fn subscribe(&self, wanted: RepositoryFilter) -> Subscription {
        let mut subscriptions = self.0.lock();
        let (sender, events) = mpsc::channel(EVENTS_MAX);
        let number = subscriptions.next_number;
        subscriptions.next_number += 1;
        subscriptions.watchers += 1;
        let group = match &wanted {
            RepositoryFilter::Repository(name) => subscriptions.repositories.entry(name.clone()).or_default(),
            RepositoryFilter::Pattern(text, glob) => {
                let new_pattern = || PatternGroup { glob: glob.clone(), group: Group::new() };
                &mut subscriptions.patterns.entry(text.clone()).or_insert_with(new_pattern).group
            }
        };
        group.insert(number, sender);
        drop(subscriptions);
        Subscription { subscribers: self.clone(), wanted, number, events }
    }

    /// The current number of watchers.
    pub(crate) fn watchers(&self) -> usize {
        self.0.lock().watchers
    }

    /// The place up to which all changes have been sent to the watchers.
    pub(crate) fn place(&self) -> Place {
        self.0.lock().place
    }

    /// Skips all changes up to this place if there are no watchers. Returns whether it did.
    pub(crate) fn skip_to(&self, place: Place) -> bool {
        let mut subscriptions = self.0.lock();
        if subscriptions.watchers == 0 {
            subscriptions.place = place;
        }
        subscriptions.watchers == 0
    }

    /// Records that all changes up to `place` have been sent, because none lies between the last sent change and
    /// `place`.
    pub(crate) fn advance_to(&self, place: Place) {
        let mut subscriptions = self.0.lock();
        subscriptions.place = subscriptions.place.max(place);
    }

    /// Closes the channels of all watchers, because some changes were deleted from the history before they were sent.
    /// The watchers then read from the state, and notice there if a change is missing.
    pub(crate) fn interrupt(&self) {
        let mut subscriptions = self.0.lock();
        subscriptions.repositories.values_mut().for_each(Group::clear);
        subscriptions.patterns.values_mut().for_each(|pattern| pattern.group.clear());
    }

    /// Sends a change to all watchers that asked for it. If a watcher has fallen too far behind, its channel is closed.
    pub(crate) fn publish(&self, place: Place, change: Change) {
        // Locks for each change and not for a whole batch, so that new watchers need not wait.
        let mut subscriptions = self.0.lock();
        let Subscriptions { repositories, patterns, .. } = &mut *subscriptions;
        let mut groups: Vec<&mut Group> = Vec::new();
        if let Some(group) = repositories.get_mut(&change.repository) {
            groups.push(group);
        }
        for pattern in patterns.values_mut() {
            if pattern.glob.is_match(change.repository.as_str()) {
                groups.push(&mut pattern.group);
            }
        }
        if !groups.is_empty() {
            let message = Arc::new(Message::new(place, change));
            for group in &mut groups {
                group.retain(|_, watcher| watcher.try_send(message.clone()).is_ok());
            }
        }
        subscriptions.place = place;
    }

    fn unsubscribe(&self, wanted: &RepositoryFilter, number: u64) {
        let mut subscriptions = self.0.lock();
        subscriptions.watchers -= 1;
        match wanted {
            RepositoryFilter::Repository(name) => {
                if let Some(group) = subscriptions.repositories.get_mut(name) {
                    group.remove(&number);
                    if group.is_empty() {
                        subscriptions.repositories.remove(name);
                    }
                }
            }
            RepositoryFilter::Pattern(text, _) => {
                if let Some(PatternGroup { group, .. }) = subscriptions.patterns.get_mut(text) {
                    group.remove(&number);
                    if group.is_empty() {
                        subscriptions.patterns.remove(text);
                    }
                }
            }
        }
    }
}

/// The subscription of one watcher. Dropping it removes the watcher.
pub(crate) struct Subscription {
    subscribers: Subscribers,
    pub(crate) wanted: RepositoryFilter,
    number: u64,
    /// The watcher's events. The channel is closed if the watcher does not keep up.
    pub(crate) events: Receiver<Arc<Message>>,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.subscribers.unsubscribe(&self.wanted, self.number);
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft::Changed;

    use super::*;

    fn publish(subscribers: &Subscribers, revision: u64, repository: &str) {
        let change = Change {
            notes: Default::default(),
            what: Changed::TagPut,
            repository: repository.parse().unwrap(),
            tag: Some("v1".parse().unwrap()),
            digest: None,
            previous: None,
            actor: "".into(),
            time_ms: 0,
        };
        subscribers.publish(Place { revision, number: 0 }, change);
    }

    fn told(subscription: &mut Subscription) -> Vec<u64> {
        std::iter::from_fn(|| subscription.events.try_recv().ok()).map(|message| message.place.revision).collect()
    }

    #[test]
    fn a_watcher_hears_what_it_asked_for_and_nothing_else() {
        let subscribers = Subscribers::default();
        let mut subscriptions: Vec<_> = ["a/b", "a/*", "**", "**", "c"]
            .map(|pattern| subscribers.subscribe(RepositoryFilter::parse(pattern).unwrap()))
            .into_iter()
            .collect();
        for (revision, repository) in [(1, "a/b"), (2, "a/c"), (3, "a/b/c"), (4, "c")] {
            publish(&subscribers, revision, repository);
        }
        let heard: Vec<_> = subscriptions.iter_mut().map(told).collect();
        assert_eq!(heard, [vec![1], vec![1, 2], vec![1, 2, 3, 4], vec![1, 2, 3, 4], vec![4]]);
        assert_eq!(subscribers.place(), Place { revision: 4, number: 0 });
        assert!(!subscribers.skip_to(Place { revision: 9, number: 0 }), "there are watchers");
        drop(subscriptions);
        assert!(subscribers.skip_to(Place { revision: 9, number: 0 }));
        let subscriptions = subscribers.0.lock();
        assert!(
            subscriptions.repositories.is_empty() && subscriptions.patterns.is_empty(),
            "watchers that left use no memory"
        );
    }

    #[test]
    fn a_watcher_that_does_not_keep_up_hears_the_end() {
        let subscribers = Subscribers::default();
        let mut subscription = subscribers.subscribe(RepositoryFilter::parse("a").unwrap());
        for revision in 1..=EVENTS_MAX as u64 + 2 {
            publish(&subscribers, revision, "a");
        }
        assert_eq!(told(&mut subscription).len(), EVENTS_MAX);
        assert!(matches!(subscription.events.try_recv(), Err(mpsc::error::TryRecvError::Disconnected)));
        assert_eq!(subscribers.watchers(), 1, "it is still counted");
    }
}
