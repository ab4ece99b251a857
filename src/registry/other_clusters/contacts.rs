//! When this site last heard from the sites that it follows, and from those that follow it (docs/adr/0030).
//!
//! Contacts are only kept in the memory of the nodes, which exchange them, so that idle sites write nothing to their
//! logs. Nodes exchange ages and not times, so no clock can make a silent site look alive.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_raft::second_site::ReplicaIdentity;
use flotilla_raft::{Consensus, DocumentName};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::peers::client::PeerClient;

/// After this long without a contact, a site counts as silent. A replica asks every five seconds.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(20);

/// The most replicas that a site knows.
pub(crate) const REPLICAS_MAX: usize = 1000;

/// How long a node waits for the contacts of the other nodes.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// How long a contact is remembered. Replicas that have reported are listed for longer.
const KEPT_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// The last answer of the site that a `follow` document names.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PrimaryContact {
    /// The revision at which the document got the role that it had when the source was asked.
    pub(crate) role_since: u64,
    /// A revision of the source that the tags here equal, and that was not worth a log entry.
    pub(crate) reached: Option<u64>,
    /// By how much the clock of the source is ahead, in milliseconds.
    pub(crate) clock_ahead_ms: i64,
    /// The documents of the source that this release can only read in part, or not at all.
    pub(crate) unreadable: Vec<DocumentName>,
    /// The robots of the source's teams that are not copied, each with the reason.
    pub(crate) refused_robots: Vec<(DocumentName, String)>,
    /// Whether each site copies the accounts of the other, so that neither can change them.
    pub(crate) is_account_circle: bool,
}

/// The last request of a replica.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ReplicaContact {
    #[serde(rename = "follower")]
    pub(crate) replica: ReplicaIdentity,
    /// The revision of this site that the replica's tags equal.
    pub(crate) revision: Option<u64>,
    /// How far the replica is behind, according to the replica.
    pub(crate) lag_seconds: u64,
    /// The revision up to which the replica has the blocks.
    pub(crate) blocks_revision: u64,
    /// The revision of the last request for a report that the replica has answered.
    pub(crate) reported: u64,
    /// Always false. Nodes of the previous release require the field.
    #[serde(default)]
    pub(crate) is_older: bool,
}

/// A contact, and how long ago it was.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Aged<T> {
    pub(crate) contact: T,
    pub(crate) age: Duration,
}

/// All contacts that a node knows, as it sends them to the others.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct KnownContacts {
    sources: BTreeMap<DocumentName, Aged<PrimaryContact>>,
    #[serde(rename = "followers")]
    replicas: BTreeMap<String, Aged<ReplicaContact>>,
}

/// A contact in the memory of this node.
struct StoredContact<T> {
    heard: Aged<T>,
    /// The moment at which the contact had the age in `heard`.
    stored_at: Instant,
}

impl<T> StoredContact<T> {
    /// The current age of the contact.
    fn age(&self) -> Duration {
        self.heard.age + self.stored_at.elapsed()
    }
}

/// The newest contact for each key.
struct Newest<K, T>(BTreeMap<K, StoredContact<T>>);

impl<K: Ord + Clone, T: Clone> Newest<K, T> {
    fn add(&mut self, key: K, heard: Aged<T>) {
        if self.get(&key).is_some_and(|known| known.age < heard.age) {
            return;
        }
        self.0.insert(key, StoredContact { heard, stored_at: Instant::now() });
        if self.0.len() > REPLICAS_MAX {
            let oldest = self.0.iter().max_by_key(|(_, stored)| stored.age());
            if let Some(key) = oldest.map(|(key, _)| key.clone()) {
                self.0.remove(&key);
            }
        }
    }

    fn get(&self, key: &K) -> Option<Aged<T>> {
        let stored = self.0.get(key)?;
        let age = stored.age();
        if age < KEPT_FOR { Some(Aged { contact: stored.heard.contact.clone(), age }) } else { None }
    }

    fn all(&self) -> BTreeMap<K, Aged<T>> {
        self.0.keys().filter_map(|key| Some((key.clone(), self.get(key)?))).collect()
    }
}

/// The contacts with other sites that this node knows of. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Contacts {
    consensus: Consensus,
    peers: PeerClient,
    sources: Arc<Mutex<Newest<DocumentName, PrimaryContact>>>,
    replicas: Arc<Mutex<Newest<String, ReplicaContact>>>,
}

impl Contacts {
    /// Creates an empty set of contacts.
    pub(crate) fn new(consensus: Consensus, peers: PeerClient) -> Self {
        let sources = Arc::new(Mutex::new(Newest(BTreeMap::new())));
        let replicas = Arc::new(Mutex::new(Newest(BTreeMap::new())));
        Self { consensus, peers, sources, replicas }
    }

    /// Notes that the other site of a document has just answered.
    pub(crate) fn hear_primary(&self, document: DocumentName, contact: PrimaryContact) {
        self.sources.lock().add(document, Aged { contact, age: Duration::ZERO });
    }

    /// Notes that a replica has just asked.
    pub(crate) fn hear_replica(&self, key: String, contact: ReplicaContact) {
        self.replicas.lock().add(key, Aged { contact, age: Duration::ZERO });
    }

    /// The last answer of the site that a `follow` document names.
    pub(crate) fn primary(&self, document: &DocumentName) -> Option<Aged<PrimaryContact>> {
        self.sources.lock().get(document)
    }

    /// The last request of the replica with this key.
    pub(crate) fn replica(&self, key: &String) -> Option<Aged<ReplicaContact>> {
        self.replicas.lock().get(key)
    }

    /// The last request of each replica, by its key.
    pub(crate) fn replicas(&self) -> BTreeMap<String, Aged<ReplicaContact>> {
        self.replicas.lock().all()
    }

    /// All contacts, in the form in which they are sent to another node.
    pub(crate) fn known(&self) -> KnownContacts {
        KnownContacts { sources: self.sources.lock().all(), replicas: self.replicas() }
    }

    /// Adds what the other nodes know, as far as they answer.
    pub(crate) async fn refresh(&self) {
        let members = self.consensus.members();
        let others = members.iter().filter(|it| it.id != self.consensus.node_id() && self.consensus.reachable(it.id));
        let asked = others.map(|member| async move {
            let began = Instant::now();
            let known: KnownContacts = self.peers.read(member, "/contacts", ANSWER_WITHIN).await.ok()?;
            Some((began, known))
        });
        for (began, known) in futures::future::join_all(asked).await.into_iter().flatten() {
            // The duration of the request is added, so that a contact that has been passed around never replaces a
            // newer contact.
            for (document, heard) in known.sources {
                self.sources.lock().add(document, Aged { age: heard.age + began.elapsed(), ..heard });
            }
            for (key, heard) in known.replicas {
                self.replicas.lock().add(key, Aged { age: heard.age + began.elapsed(), ..heard });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_youngest_contact_stays_and_the_oldest_makes_room() {
        let aged = |contact: &'static str, seconds| Aged { contact, age: Duration::from_secs(seconds) };
        let mut newest = Newest(BTreeMap::new());
        for heard in [aged("old", 900), aged("new", 300), aged("older", 600)] {
            newest.add(0, heard);
        }
        assert_eq!(newest.get(&0).unwrap().contact, "new");
        for key in 1..=REPLICAS_MAX {
            newest.add(key, aged("other", 0));
        }
        assert!(newest.get(&0).is_none() && newest.all().len() == REPLICAS_MAX);
    }
}
