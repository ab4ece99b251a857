//! The events that watchers receive.

use bytes::Bytes;
use flotilla_raft::{Change, Changed, Place, RepositoryName};
use serde::{Deserialize, Serialize};

use crate::registry::view::View;
use crate::values::timestamp::rfc3339;

/// A change of a tag or manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Event {
    /// The id of the event. Use it as `since` to continue after this event.
    pub(crate) id: String,
    /// `tag.put`, `tag.delete`, `manifest.put` or `manifest.delete`.
    pub(crate) event: String,
    /// The details of the change.
    pub(crate) data: EventData,
}

/// The details of the change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct EventData {
    /// The revision of the change.
    revision: u64,
    repository: String,
    /// The tag; null if a manifest changed.
    tag: Option<String>,
    /// The manifest; null if a tag was deleted.
    digest: Option<String>,
    /// The manifest that the tag pointed at before.
    previous: Option<String>,
    /// The user who made the change.
    actor: String,
    /// The time of the change, in RFC 3339 format.
    time: String,
}

/// An event that is ready to be sent. Each event is serialized only once for all watchers.
pub(crate) struct Message {
    pub(crate) place: Place,
    pub(crate) repository: RepositoryName,
    content: MessageContent,
}

/// The content of a [`Message`], in both forms in which watchers receive it.
pub(crate) struct MessageContent {
    pub(crate) event: Event,
    /// The event, encoded as a server-sent event.
    pub(crate) text: Bytes,
}

impl Message {
    pub(crate) fn new(place: Place, change: Change) -> Self {
        let event = match change.what {
            Changed::TagPut | Changed::TagRenew => "tag.put",
            Changed::TagDelete => "tag.delete",
            Changed::ManifestPut | Changed::LateBlob => "manifest.put",
            Changed::ManifestDelete => "manifest.delete",
        };
        let data = EventData {
            revision: place.revision,
            repository: change.repository.clone().into(),
            tag: change.tag.map(String::from),
            digest: change.digest.map(|digest| digest.to_string()),
            previous: change.previous.map(|digest| digest.to_string()),
            actor: change.actor,
            time: rfc3339(change.time_ms),
        };
        let json = serde_json::to_string(&data).expect("text and numbers are always JSON");
        let text = format!("id: {place}\nevent: {event}\ndata: {json}\n\n").into();
        let event = Event { id: place.to_string(), event: event.to_owned(), data };
        Self { place, repository: change.repository, content: MessageContent { event, text } }
    }

    /// The content of the message; `None` if the client may not pull from the message's repository.
    pub(crate) fn seen_by(&self, view: &View) -> Option<&MessageContent> {
        view.sees(&self.repository).then_some(&self.content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_one_change_with_its_place() {
        let change = Change {
            what: Changed::TagPut,
            repository: "a/b".parse().unwrap(),
            tag: Some("v1".parse().unwrap()),
            digest: Some(format!("sha256:{}", "1".repeat(64)).parse().unwrap()),
            previous: None,
            actor: "eve\nid: 9".into(),
            time_ms: 1000,
            notes: Default::default(),
        };
        let message = Message::new(Place { revision: 7, number: 2 }, change);
        let text = String::from_utf8(message.content.text.to_vec()).unwrap();
        assert!(text.starts_with("id: 7.2\nevent: tag.put\ndata: {") && text.ends_with("}\n\n"));
        assert_eq!(text.lines().filter(|line| !line.is_empty()).count(), 3, "nothing in it makes a line of its own");
        assert!(text.contains(r#""previous":null,"actor":"eve\nid: 9","time":"1970-01-01T00:00:01.000Z""#), "{text}");
    }
}
